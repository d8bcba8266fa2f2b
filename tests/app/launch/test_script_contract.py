"""What a script may expect of torchrun and of a backend, and what is refused at its first step."""

import json
import os
import random
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import torch
import torch.distributed as dist

from tests.app.launch.test_scripts import cluster, folder_with  # noqa: F401
from thinwire.app.cli.start import _extract_script
from thinwire.app.config.config import Config, ConfigError
from thinwire.app.launch.script import entry_point, placing, store
from thinwire.app.launch.transfer.inputs import fingerprint

# ruff: noqa: F811  The fixture is imported.
HEAD = """
import atexit, datetime, json, os, signal, sys, time, torch, torch.distributed as dist
from pathlib import Path
from torch.nn.parallel import DistributedDataParallel as DDP
rank = int(os.environ["RANK"])
torch.manual_seed(0)
net = torch.nn.Linear(2, 1)
def step(model, optimizer):
    optimizer.zero_grad()
    model(torch.full((2, 2), rank + 1.0)).square().mean().backward()
    optimizer.step()
"""
CONTRACT = """
import torch.distributed.checkpoint as dcp
dist.init_process_group("gloo")
found = {"variables": sorted(n for n in os.environ if n.startswith(("TORCHELASTIC", "ROLE_")))}
store = dist.distributed_c10d._get_default_store()
store.set(f"of {rank}", bytes([200 + rank]))
found["stored"] = [*store.get(f"of {1 - rank}")]
found["deleted"] = store.add(f"own {rank}", 3), store.delete_key(f"own {rank}"), store.check(["x"])
model = torch.compile(DDP(torch.nn.Sequential(net, torch.nn.BatchNorm1d(1))), backend="aot_eager")
for _ in range(3):
    step(model, torch.optim.SGD(model.parameters(), 0.1))
model = DDP(other := torch.nn.Linear(2, 1))
with model.join(divide_by_initial_world_size=False):
    for _ in range(2 + rank):
        step(model, torch.optim.SGD(model.parameters(), 0.01))
found["weights"] = net.weight.tolist(), other.weight.tolist()
outputs = [[torch.zeros(1), torch.zeros(2)] for _ in range(2)]
dist.all_gather_coalesced(outputs, [torch.ones(1) * rank, torch.ones(2) + rank])
found["gathered"] = [[x.tolist() for x in xs] for xs in outputs]
dcp.async_save({"x": torch.ones(3)}, checkpoint_id=sys.argv[1]).result()
dist.monitored_barrier()
apart = dist.new_group()
try:
    rank or dist.monitored_barrier(apart, datetime.timedelta(seconds=0.2))
except RuntimeError as error:
    found["late"] = "Rank 1 failed to pass monitoredBarrier" in str(error)
atexit.register(dist.destroy_process_group)
atexit.register(dist.barrier)
Path(f"found-{rank}").write_text(json.dumps(found))
"""
ENDING = """
dist.init_process_group("gloo")
model, log = DDP(net), open("log", "w")
atexit.register(Path("atexit").touch)
def handler(*_):
    dist.all_reduce(x := torch.ones(1))
    log.write(f"{x.item()} ")
    sys.exit()
if sys.argv[1] == "handler":
    signal.signal(signal.SIGTERM, handler)
try:
    dist.barrier()
    print("running")
    if sys.argv[1] == "error":
        1 / (1 - rank), dist.barrier()
    time.sleep(200)
except KeyboardInterrupt:
    log.write("interrupted ")
finally:
    time.sleep(3)
    log.write("saved")
"""


def launched(cluster, body, *words):
    (cluster.folder / "first/own.py").write_text(HEAD + body)
    return cluster.start("own.py", *words), cluster.join()


PIPELINE = """
import thinwire as tw
from torch.distributed.pipelining import PipelineStage, ScheduleGPipe
dist.init_process_group("gloo")
x = torch.randn(8, 16, 64)
stage = PipelineStage(torch.nn.Linear(64, 64), rank, 2, torch.device("cpu"))
schedule = ScheduleGPipe(stage, 2, torch.nn.MSELoss())
links = tw.compress_pipeline(schedule)
for _ in range(20):
    schedule.step(*([] if rank else [x]), target=x)
found = links.report() | {"transport": type(links._transport).__name__}
Path(f"found-{rank}").write_text(json.dumps(found))
"""


@pytest.mark.long
def test_the_links_of_a_scripts_own_pipeline_are_encrypted_and_counted(cluster, tmp_path):
    first, second = launched(cluster, PIPELINE, "--json")
    cluster.completes(first, second)
    reports = [json.loads(path.read_text()) for path in tmp_path.glob("*/found-*")]
    assert [report["transport"] for report in reports] == ["SealedTransport"] * 2
    kinds = json.loads(first.out.read_text())["traffic"]["kinds"]
    sent = {row["kind"]: row["sent_bytes"] for row in kinds}
    assert sent["activations"] == sum(report["forward_bytes"] for report in reports)


@pytest.mark.long
def test_a_module_finds_what_it_finds_under_torchrun(cluster, tmp_path):
    files = {"own/__init__.py": "", "own/train.py": HEAD + CONTRACT}
    for name in ("first", "gloo"):
        folder_with(tmp_path / name, files)
    line = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]
    line += ["--local-addr=127.0.0.1", "-m", "own.train", "saved"]
    subprocess.run(line, cwd=tmp_path / "gloo", check=True, timeout=150)
    words = ["-m", "own.train", "--send=code", "--gradients=raw", "--", str(tmp_path / "saved")]
    cluster.completes(cluster.start(*words), cluster.join())
    for rank, name in enumerate(("first", "second")):
        ours, theirs = ((tmp_path / x / f"found-{rank}").read_text() for x in (name, "gloo"))
        assert json.loads(ours) == json.loads(theirs)


@pytest.mark.long
@pytest.mark.parametrize(
    ("case", "target", "number", "log"),
    [
        ("handler", 0, signal.SIGTERM, "2.0 saved"),
        ("plain", 0, signal.SIGTERM, "saved"),
        ("plain", 1, signal.SIGINT, "interrupted saved"),
        ("error", 1, None, "saved"),
    ],
)
def test_a_script_ends_in_order_on_every_machine(cluster, tmp_path, case, target, number, log):
    machines = launched(cluster, ENDING, "--", case)
    cluster.until(lambda: all("running" in machine.out.read_text() for machine in machines))
    if number:
        os.killpg(machines[target].pid, number)  # as a terminal sends it
    codes = [machine.wait(28) for machine in machines]
    assert codes == [128 + number if number else 1] * 2, cluster.shown()
    assert number or "ZeroDivisionError" in machines[0].err.read_text()
    for name in ("first", "second"):
        assert (tmp_path / name / "log").read_text() == log, cluster.shown()
        assert (tmp_path / name / "atexit").exists()


UNEVEN = """
dist.init_process_group("gloo")
model, optimizer = DDP(net), torch.optim.SGD(net.parameters(), 0.01)
try:
    for number in range(9):
        if (rank, number) == (1, 3):  # Rank 0 now waits in its all-reduce, or for the exchange.
            time.sleep(2)
            print("running")
            time.sleep(200)
        step(model, optimizer)
except KeyboardInterrupt:
    torch.save(net.state_dict(), "saved")
finally:
    dist.destroy_process_group()
"""


@pytest.mark.long
@pytest.mark.parametrize("option", ["--nproc=1", "--gradients=int4", "--parallel.sync-every=5"])
def test_a_rank_that_waits_for_another_saves_the_common_model_on_ctrl_c(cluster, tmp_path, option):
    first, second = launched(cluster, UNEVEN, option)
    cluster.until(lambda: "running" in second.out.read_text())
    first.send_signal(signal.SIGINT)
    assert [first.wait(28), second.wait(28)] == [130, 130], cluster.shown()
    ours, theirs = (torch.load(tmp_path / name / "saved") for name in ("first", "second"))
    torch.testing.assert_close(ours, theirs, rtol=0, atol=0)


ALONE = """
step(net if rank else dist.init_process_group() or DDP(net), torch.optim.SGD(net.parameters()))
"""
SHARDED = """
from torch.distributed.optim import ZeroRedundancyOptimizer
dist.init_process_group()
step(DDP(net), ZeroRedundancyOptimizer(net.parameters(), torch.optim.SGD))
"""
RESUMED = """
dist.init_process_group()
optimizer = torch.optim.Adam(net.parameters())
for _ in range(0 if rank else 3):
    step(net, optimizer)
model = DDP(net)
for _ in range(9):
    step(model, optimizer)
"""
SHORTER = """
dist.init_process_group()
model, optimizer = DDP(net), torch.optim.SGD(net.parameters(), 0.01 + 0.01 * rank)
for _ in range(6 + rank):
    step(model, optimizer)
"""


@pytest.mark.long
@pytest.mark.parametrize(
    ("body", "options", "code", "causes"),
    [
        (ALONE, [], 2, ["error: rank 1 on", "trains alone"]),
        (SHARDED, ["--parallel.sync-every=2"], 2, ["ZeroRedundancyOptimizer is sharded"]),
        (RESUMED, [], 2, ["different checkpoints", "has taken 3 steps"]),
        (SHORTER, [], 1, ["drifting apart, since their learning rates", "has ended on rank 0"]),
    ],
    ids=["alone", "sharded", "resumed", "shorter"],
)
def test_every_machine_is_told_why_the_ranks_train_no_common_model(
    cluster, body, options, code, causes
):
    for machine in launched(cluster, body, *options):
        assert machine.wait(100) == code, cluster.shown()
        assert all(cause in machine.err.read_text() for cause in causes), cluster.shown()
    assert "Traceback" not in cluster.shown()


def test_the_store_answers_as_torchs_own_does():
    entries = store.StoreServer()
    shared = store.SharedStore(lambda kind, **request: entries.handle_request(**request))
    stores = [dist.PrefixStore("a", store) for store in (shared, dist.HashStore())]
    draw = random.Random(0)
    for _ in range(300):
        key = draw.choice("xyé")
        value = str(draw.randrange(3))
        calls = [("set", key, value), ("add", key, 1), ("delete_key", key), ("check", [key])]
        calls += [("compare_set", key, draw.choice(["", "1"]), value), ("num_keys",)]
        calls += [("get", key), ("append", key, value)] if stores[1].check([key]) else []
        name, *arguments = draw.choice(calls)
        ours, theirs = (getattr(store, name)(*arguments) for store in stores)
        assert ours == theirs, name


@pytest.mark.parametrize(
    ("line", "script"),
    [
        ("--nodes 3 -m json.tool", ["-m json.tool", "x"]),
        ("trl sft --nodes 3", ["-m trl.scripts.sft", "x"]),
        (f"{Path(sys.executable).parent}/pytest --nodes 3 y", ["-e pytest", "y", "x"]),
    ],
    ids=["module", "trl", "path of a command"],
)
def test_modules_and_commands_are_found(line, script):
    assert _extract_script(line.split(), ["x"]) == (script, ["--nodes=3"])
    assert entry_point.check_program(script[0], Config()) == []


@pytest.mark.parametrize(
    ("line", "why"),
    [
        ("-m json.nothing", "no module json.nothing"),
        ("-m .a", "no module"),
        ("-m", "needs the name"),
        ("accelerate launch a.py", "takes the place of accelerate"),
    ],
)
def test_a_missing_module_and_another_launcher_are_refused(line, why):
    with pytest.raises(ConfigError, match=why):
        entry_point.check_program(_extract_script(line.split(), [])[0][0], Config())


def test_sent_files_replace_their_earlier_copies_but_never_a_machines_own(tmp_path, monkeypatch):
    home = tmp_path / "home"
    folder_with(home, {"own/data.txt": "mine"})
    monkeypatch.chdir(home)
    names = ["a.py", "data.txt", "out/model"]
    for version in ("one", "two"):
        folder_with(tmp_path / version, dict.fromkeys(names, version))
        files = {name: fingerprint(tmp_path / version / name) for name in names}
        assert placing.install_files(files, tmp_path / version, "own") == Path("own")
        if version == "one":
            (home / "own/out/model").write_text("trained here")
    assert [(home / "own" / name).read_text() for name in names] == ["two", "mine", "trained here"]
    placing.install_files({}, tmp_path / "three", "own")
    assert [(home / "own" / name).exists() for name in names] == [False, True, True]

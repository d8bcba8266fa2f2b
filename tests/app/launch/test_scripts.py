"""Scripts that were written for torchrun, under ``thinwire start`` and ``thinwire join``."""

import json
import os
import signal
import subprocess
import sys

import pytest
import torch
from safetensors.torch import load_file

from tests import forks
from tests.blocks import ROOT
from tests.chaos import Cluster
from tests.models import saved
from thinwire.app.config import by_name
from thinwire.app.config.config import ConfigError
from thinwire.app.launch.script import checks, code

EXAMPLES = ROOT / "examples"
MACHINES = ("first", "second")
LOOP = """
import copy, os, sys, time, torch, torch.distributed as dist
from safetensors.torch import save_file
steps, batch, pause = int(sys.argv[-3]), int(sys.argv[-2]), float(sys.argv[-1])
dist.init_process_group("nccl")
rank, model = dist.get_rank(), torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
ddp = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.SGD(ddp.parameters(), 1.0)
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1.0)
scheduler.optimizer = copy.copy(optimizer)  # like the wrapper of Accelerate
for step in range(steps):
    x = torch.full((batch, 1), rank + 1.0, requires_grad=True)
    loss = ddp(x).mean()  # The weight's gradient is rank + 1.
    if pause:
        dist.all_reduce(one := torch.ones(1))
        assert one == dist.get_world_size()
    loss.backward()
    optimizer.step(), optimizer.zero_grad(), scheduler.step()
    if (rank, step) == (0, 7):
        model.state_dict()  # while the other rank is between its two passes
    if pause:
        print("step", scheduler.last_epoch, flush=True)
        time.sleep(0 if os.path.exists("../hurry") else pause)
dist.barrier()
save_file(model.state_dict(), f"rank-{rank}.safetensors")
torch.save(ddp, os.devnull)
dist.destroy_process_group()
"""
MEAN = ("--gradients=raw", "--parallel.outer-lr=1", "--parallel.outer-momentum=0")


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    with Cluster(tmp_path) as made:
        (tmp_path / "first").mkdir()
        (tmp_path / "first/loop.py").write_text(LOOP)
        yield made


def weights(folder):
    files = sorted(folder.glob("*/rank-*.safetensors"))
    return [load_file(file)["weight"].item() for file in files]


def pairs_in(folder):
    texts = [" ".join(text.split()[:6]) for text in saved.texts(120)]
    rows = (
        {"prompt": a, "chosen": f" {b}", "rejected": f" {c}"}
        for a, b, c in [texts[k : k + 3] for k in range(0, 120, 3)]
    )
    (folder / "pairs.jsonl").write_text("\n".join(map(json.dumps, rows)))
    return str(saved.save(folder / "model")), str(folder / "pairs.jsonl")


RESULTS = {
    "ddp.py": "ddp.safetensors",
    "lightning_fit.py": "lightning.safetensors",
    "dpo.py": "runs/dpo/adapter_model.safetensors",
}


def under_torchrun(folder, name):
    """Return the arguments of an example, and the weights that it ends with over gloo."""
    (gloo := folder / "gloo").mkdir()
    words = [*pairs_in(folder), "--steps=3"] if name == "dpo.py" else []
    line = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]
    line += ["--local-addr=127.0.0.1", str(EXAMPLES / name), *words]
    subprocess.run(
        line, cwd=gloo, env=os.environ | {"OMP_NUM_THREADS": "1"}, check=True, timeout=150
    )
    return words, load_file(gloo / RESULTS[name])


@pytest.mark.long
@pytest.mark.parametrize("name", ["lightning_fit.py", "dpo.py"])
def test_a_librarys_trainer_takes_local_steps(cluster, tmp_path, name):
    words = [*pairs_in(tmp_path), "--steps=5"] if name == "dpo.py" else []
    first = cluster.start(str(EXAMPLES / name), "--parallel.sync-every=3", "--", *words)
    cluster.completes(first, cluster.join())
    assert "between replicas" in first.out.read_text()
    ours, theirs = (load_file(tmp_path / machine / RESULTS[name]) for machine in MACHINES)
    torch.testing.assert_close(ours, theirs, rtol=0, atol=0)


SHARDED = """
import torch, torch.distributed as dist
from safetensors.torch import save_file
from torch.distributed.fsdp import fully_shard
dist.init_process_group()
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(9, 301), torch.nn.Tanh(), torch.nn.Linear(301, 77))
fully_shard(model[0]), fully_shard(model)
optimizer = torch.optim.AdamW(model.parameters())
torch.manual_seed(dist.get_rank())
for step in range(3):
    model(torch.randn(4, 9)).square().mean().backward()
    torch.nn.utils.clip_grad_norm_(model.parameters(), 0.1)
    optimizer.step(), optimizer.zero_grad()
whole = {name: x.full_tensor() for name, x in model.state_dict().items()}
save_file(whole, f"rank-{dist.get_rank()}.safetensors")
dist.destroy_process_group()
"""


@pytest.mark.long
def test_fsdp2_ends_with_the_weights_of_torchrun(cluster, tmp_path):
    (script := tmp_path / "sharded.py").write_text(SHARDED)
    forks.as_ranks(forks.script(str(script)), 2, tmp_path)
    cluster.completes(cluster.start(str(script)), cluster.join())
    ours, theirs = (
        load_file(one / "rank-1.safetensors") for one in (tmp_path / "second", tmp_path)
    )
    torch.testing.assert_close(ours, theirs, rtol=0, atol=0)


@pytest.mark.long
def test_gradients_are_weighted_by_each_machines_samples(cluster, tmp_path):
    first = cluster.start("loop.py", "--gradients=raw", "--json", "--out=run", "--", "4", "3", "0")
    cluster.completes(first, cluster.join("second", "--", "4", "1", "0"))
    assert weights(tmp_path) == [-4 * (3 * 1 + 1 * 2) / 4] * 2
    kinds = [row["kind"] for row in json.loads(first.out.read_text())["traffic"]["kinds"]]
    assert "between replicas" in kinds
    assert "between replicas" in (tmp_path / "first/run/report.html").read_text()


@pytest.mark.long
def test_machines_with_two_ranks_take_different_numbers_of_local_steps(cluster, tmp_path):
    words = ["--nproc=2", "--parallel.sync-every=4", *MEAN, "--", "2", "6", "0"]
    cluster.completes(cluster.start("loop.py", *words), cluster.join("second", "--", "7", "1", "0"))
    # 2 steps of 6 samples stand beside 4 steps of 1; then the second machine takes 3 more alone.
    first_round = (12 * 2 * (1 + 2) + 4 * 4 * (3 + 4)) / (2 * 12 + 2 * 4)
    assert weights(tmp_path) == [-first_round - 3 * 3.5] * 4


@pytest.mark.long
def test_with_local_steps_the_others_go_on_and_a_newcomer_catches_up(cluster, tmp_path):
    words = ["--parallel.sync-every=5", *MEAN, "--", "403", "1", "0.3"]
    first, second = cluster.start("loop.py", *words), cluster.join()
    cluster.until(lambda: "step 12" in second.out.read_text())
    os.killpg(second.pid, signal.SIGKILL)
    cluster.until(lambda: "step 20" in first.out.read_text())
    third = cluster.join("third")
    cluster.until(lambda: "step" in third.out.read_text(), 100)
    (tmp_path / "hurry").touch()
    cluster.completes(first, third)
    assert int(third.out.read_text().split()[1]) > 20
    ours, theirs = weights(tmp_path)
    assert -403 * 1.5 < ours == theirs < -403 - 50 * 0.5  # Steps of both count 1.5.


@pytest.mark.long
def test_without_local_steps_a_lost_rank_ends_all_with_one_line(cluster):
    first, second = cluster.start("loop.py", "--", "9999", "1", "0.01"), cluster.join()
    cluster.until(lambda: "step 12" in second.out.read_text())
    os.kill(min(forks.descendants(second.pid)), signal.SIGKILL)
    assert [machine.wait(20) for machine in (first, second)] == [1, 1]
    for machine in (first, second):
        assert (
            "SIGKILL, whose usual cause is a lack of RAM; type"
            in machine.err.read_text().splitlines()[-1]
        )
    assert "Traceback" not in cluster.shown()


@pytest.mark.long
def test_an_error_on_rank_0_is_no_success_though_the_others_finish(cluster, tmp_path):
    (tmp_path / "first/loop.py").write_text(LOOP.replace("model.state_dict()  #", "1 / 0  #"))
    machines = (
        cluster.start("loop.py", "--parallel.sync-every=5", "--", "20", "1", "0"),
        cluster.join(),
    )
    assert [machine.wait(100) for machine in machines] == [1, 1]
    assert "ZeroDivisionError" in machines[1].err.read_text().splitlines()[-1]
    assert len(weights(tmp_path)) == 1


def folder_with(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


@pytest.mark.long
def test_the_folder_comes_over_and_each_machine_reads_its_own_data(cluster, tmp_path):
    main = "import sys\nfrom own.words import WORD\n"
    main += "print(WORD, open(sys.argv[1]).read(), open('data.txt').read())"
    files = {"main.py": main, "own/words.py": "WORD = 'shared'", ".a.toml": "settings"}
    folder_with(tmp_path / "first", files | {".gitignore": "data.txt", "data.txt": "one"})
    folder_with(tmp_path / "second", {"data.txt": "two"})
    machines = cluster.start("main.py", "--send=code,.a.toml", "--", ".a.toml"), cluster.join()
    cluster.completes(*machines)
    lines = [machine.out.read_text().splitlines()[0] for machine in machines]
    assert lines == ["shared settings one", "shared settings two"]
    assert "code to send: 4 files" in cluster.shown().partition("thinwire join")[0]
    assert not [*(tmp_path / "second/thinwire-received").rglob("data.txt")]


def test_keys_environments_and_ignored_files_are_never_sent(tmp_path):
    names = ["a.py", "ü b/c.py", "runs/one/key", ".venv/x.py", "ü b/__pycache__/c.pyc", "x.log"]
    folder_with(tmp_path, dict.fromkeys(names, "") | {".gitignore": "*.log\r\n"})
    (tmp_path / "link.txt").symlink_to("x.log")
    listed = [
        path.relative_to(tmp_path).as_posix() for path in code.list_code_files(tmp_path / "a.py")
    ]
    assert listed == ["a.py", "ü b/c.py"]


PRIVATE = dict.fromkeys([".env.local", ".ssh/id", "own/.netrc", "one/key", "one/rank-0/a"], "")
PRIVATE["one/run.json"] = '{"run": "1"}'


def sent_of(folder, *asked):
    found = code.list_code_files(folder / "a.py", [folder / name for name in asked])
    return [path.relative_to(folder).as_posix() for path in found]


@pytest.mark.parametrize("git", ["tracks them", "has no repository", "is missing"])
def test_hidden_files_and_run_folders_stay_and_are_named(tmp_path, monkeypatch, capsys, git):
    folder_with(tmp_path, PRIVATE | {"a.py": "", "own/run.json": "{}"})
    (tmp_path / "link.txt").symlink_to(".env.local")
    if git == "tracks them":
        for words in (["init", "-q"], ["add", "-f", "."]):
            subprocess.run(["git", *words], cwd=tmp_path, check=True)
    elif git == "is missing":
        monkeypatch.setattr(code.shutil, "which", lambda name: None)
    assert sent_of(tmp_path) == ["a.py", "own/run.json"]
    assert "folders: .env.local, .ssh, one and 1 more" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("asked", "sent"),
    [
        ("own/.netrc", ["own/.netrc"]),
        (".ssh", [".ssh/id"]),
        ("one", ["one/rank-0/a", "one/run.json"]),
        ("x.log", ["x.log"]),
        (".", []),
    ],
)
def test_a_path_that_is_asked_for_is_sent_but_no_key_in_it(tmp_path, asked, sent):
    folder_with(tmp_path, PRIVATE | {"a.py": "", "x.log": "", ".gitignore": "*.log"})
    assert {*sent_of(tmp_path, asked)} == {"a.py", *sent}


@pytest.mark.parametrize(("asked", "why"), [("lost", "there is no"), ("../b.py", "is outside")])
def test_a_path_that_is_not_in_the_folder_of_the_script_is_refused(tmp_path, asked, why):
    folder_with(tmp_path, {"own/a.py": "", "b.py": ""})
    with pytest.raises(ConfigError, match=why):
        sent_of(tmp_path / "own", asked)


@pytest.mark.parametrize("word", ["own/a.toml", "./own/a.toml", "--in=/home/one/own/a.toml"])
def test_an_argument_names_the_received_copy_of_its_file(tmp_path, word):
    folder_with(tmp_path, {"a.toml": ""})
    found = code.localize_argument(word, ["/home/one/own", "own"], tmp_path)
    assert found == "--in=" * word.startswith("--") + str(tmp_path / "a.toml")


@pytest.mark.parametrize(
    ("source", "settings", "reason"),
    [
        ("x = 1\ndef f(:", {}, "line 2"),
        ("import not_installed.part", {}, "imports not_installed, which is missing"),
        ("from torch.distributed import rpc", {}, "connections of its own"),
        ("mp.spawn(main, nprocs=2)", {}, "its own processes"),
        ("tw.compress_ddp(model)", {"plan.gradients": "int4"}, "averages by itself"),
        ("fully_shard(model)", {"parallel.sync_every": 5}, "only DDP"),
        ("", {"plan.gradients": "int44"}, "--gradients"),
        ("", {"parallel.elastic": True}, "only with --parallel.sync-every"),
        ("", {"nprocs": "1,2,3"}, "one number of processes for each machine"),
    ],
)
def test_what_cannot_be_served_is_refused_before_anybody_joins(tmp_path, source, settings, reason):
    (script := tmp_path / "own.py").write_text(source)
    with pytest.raises(ConfigError, match=reason):
        checks.check_script(script, checks.resolve_config(by_name.build(settings), 2, print))

"""The backup on a machine that has joined, and what a complete run leaves on the disks."""

import asyncio
import json
import math
import random
import shutil
import socket
import time
from functools import partial
from types import SimpleNamespace

import pytest
from safetensors.torch import load_file

from tests import forks
from tests.app.generate.test_chat import (
    FINETUNE,
    QUESTIONS,
    chat,
    expected_turns,
    prepare,
    turns_of,
)
from tests.app.launch.scripted import write_shards
from tests.app.launch.test_copies import Machine
from tests.chaos import Cluster
from thinwire.app.config import by_name
from thinwire.app.launch.coordinator import backups
from thinwire.app.launch.transfer import backup
from thinwire.app.runs import result
from thinwire.app.runs.checkpoint import checkpoint_part
from thinwire.app.runs.run_info import RunInfo


def send(source, target, step, more=None, facts=None):
    async def transfer():
        sender = Machine(source, 1e9)
        sender.offered = backup.list_backup_files(source, source, step, 2) | (more or {})
        store = backup.BackupStore(target, target, step, 2)
        sizes = {name: path.stat().st_size for name, path in sender.offered.items()}
        await sender.hub.fetch(store.plan_requests(sizes))
        await store.commit(facts or {})

    asyncio.run(asyncio.wait_for(transfer(), 30))


@pytest.fixture
def joined(tmp_path):
    """The folder of a machine that has the backup of step 3."""
    folder = tmp_path / "joined"
    (folder / ".joined").mkdir(parents=True)
    RunInfo.create(folder, "id")
    RunInfo.update(folder, steps=9, committed=6)
    write_shards(tmp_path, 3)
    send(tmp_path, folder, 3)
    return folder


def values_in(folder):
    shards = result.find_shards(folder)
    return [int(x[0]) for s in shards for x in load_file(s.folder / "model.safetensors").values()]


def test_a_backup_replaces_the_last_one_and_has_only_weights(tmp_path, joined, capsys):
    write_shards(tmp_path, 5)
    send(tmp_path, joined, 5)
    send(tmp_path, joined, 5)
    assert values_in(joined) == [5, 5]
    assert "the model of step 5 of 9" in capsys.readouterr().err
    names = [path.name for path in joined.glob("backup/rank-*/*/*")]
    assert sorted(names) == ["manifest.json"] * 2 + ["model.safetensors"] * 2


def test_weights_that_were_sent_early_are_not_sent_again(tmp_path, joined):
    write_shards(tmp_path, 5, ranks=[0])
    store = backup.BackupStore(joined, joined, 5, 2)
    early = backup.list_early_files(tmp_path, 5, 2)
    sizes = {name: path.stat().st_size for name, path in early.items()}

    async def transfer():
        sender = Machine(tmp_path, 1e9)
        sender.offered = early
        await sender.hub.fetch(store.plan_requests(sizes, is_early=True))

    with pytest.raises(OSError, match="other files"):
        store.plan_requests(sizes)
    asyncio.run(asyncio.wait_for(transfer(), 30))
    store.keep_early_files()
    assert values_in(joined) == [3, 3]  # A part of a backup replaces nothing.

    write_shards(tmp_path, 5, ranks=[1])
    files = backup.list_backup_files(tmp_path, tmp_path, 5, 2)
    requests = store.plan_requests({name: path.stat().st_size for name, path in files.items()})
    (name,) = sizes
    _, _, earlier = requests[name]
    assert earlier.read_bytes() == files[name].read_bytes()
    send(tmp_path, joined, 5)
    assert values_in(joined) == [5, 5]


@pytest.mark.parametrize("phase", ["training", "closing"])
def test_the_early_backup_leaves_half_of_the_link_until_the_ranks_are_done(
    tmp_path, monkeypatch, phase
):
    write_shards(tmp_path, 5, ranks=[0])
    RunInfo.create(tmp_path, bandwidth=8e6)
    monkeypatch.setattr(backups, "TICK_S", 0.001)
    limits = []

    async def request(kind, **order):
        limits.append(machine.upload_limit)
        agent.phase_name = phase
        await asyncio.sleep(0.02)
        limits.append(machine.upload_limit)

    machine = SimpleNamespace(host="b", request=request, upload_limit=math.inf)
    agent = SimpleNamespace(phase_name="training")
    roster = SimpleNamespace(config=by_name.build({}), slots={1: machine})
    run = SimpleNamespace(agent=agent, roster=roster, is_revoked=lambda _: False)

    async def send_early():
        sender = backups.BackupSender(run, tmp_path)
        sender.start_early(5, tmp_path)
        await sender._sending_early

    asyncio.run(asyncio.wait_for(send_early(), 30))
    half = 8e6 / 8 / 2
    assert limits == [half, half if phase == "training" else math.inf]
    assert machine.upload_limit == math.inf


def test_files_are_sent_no_faster_than_the_limit(tmp_path):
    content = random.Random(0).randbytes(400_000)
    (tmp_path / "sent").write_bytes(content)

    async def transfer():
        sender = Machine(tmp_path, 1e9)
        sender.offered = {"file": tmp_path / "sent"}
        sender.upload_limit = 4e6
        await sender.hub.fetch({"file": (tmp_path / "received", len(content), None)})

    began = time.monotonic()
    asyncio.run(asyncio.wait_for(transfer(), 30))
    assert time.monotonic() - began >= len(content) / 4e6
    assert (tmp_path / "received").read_bytes() == content


def test_a_backup_leaves_what_the_user_has_copied_into_its_folder(tmp_path, joined):
    write_shards(joined / "backup", 2)
    (joined / "backup/rank-0/tuned").mkdir()
    write_shards(tmp_path, 5)
    send(tmp_path, joined, 5)
    names = sorted(path.name for path in joined.glob("backup/rank-0/*"))
    assert names == ["step-00000002", "step-00000005", "tuned"]


@pytest.mark.parametrize("fault", ["weights", "manifest", "run", "name", "rows", "facts"])
def test_a_faulty_backup_is_refused_and_the_last_one_stays(tmp_path, joined, fault):
    write_shards(tmp_path, 5, "other" if fault == "run" else "id")
    shard = tmp_path / "rank-1/step-00000005"
    damaged = {"weights": shard / "model.safetensors", "manifest": shard / "manifest.json"}
    if fault in damaged:
        damaged[fault].write_bytes(damaged[fault].read_bytes()[:-2] + b"00")
    if fault == "rows":
        (tmp_path / "base-rows.safetensors").write_text("no tensors")
    more = {"backup/../config.toml": shard / "manifest.json"} if fault == "name" else {}
    with pytest.raises((OSError, checkpoint_part.DamagedError)):
        send(tmp_path, joined, 5, more, {"parts": ["/"]} if fault == "facts" else {})
    assert values_in(joined) == [3, 3]


def finetune(cluster, *words):
    """Run ``finetune`` or ``chat`` on the first machine, and let the second one join."""
    address = f"127.0.0.1:{cluster.port}"
    first = cluster.typed("first", *words, "--nodes=2", "--address=127.0.0.1")
    machines = first, cluster.typed("second", "join", address)
    cluster.completes(*machines)
    return [machine.err.read_text() for machine in machines]


@pytest.fixture(scope="module")
def complete(tmp_path_factory):
    """A complete run with trained tokens and AQ-SGD, whose second machine has only its stage."""
    folder = tmp_path_factory.mktemp("complete")
    prepare(folder / "first", tie_word_embeddings=False)
    words = [word for word in FINETUNE if "steps" not in word]
    words += [
        "--pipeline.cuts=1",
        "--train.epochs=2",
        "--lora.tokens=2,5",
        "--forward=delta(int4)",
    ]
    with Cluster(folder) as cluster:
        cluster.screens = finetune(cluster, *words)
    return cluster


@pytest.fixture
def second(complete, tmp_path):
    """The folder of the second machine, with its run in ``run``."""
    shutil.copytree(complete.folder / "second/runs/run-joined", tmp_path / "run")
    return tmp_path


@pytest.mark.long
def test_the_log_and_the_second_screen_say_where_the_backup_is(complete):
    log = (complete.run / "details.log").read_text()
    assert f"backups of the adapter go to {socket.gethostname()}" in log
    assert "thinwire export runs/run-joined --to adapter" in complete.screens[1]


@pytest.mark.long
def test_the_other_machine_exports_the_same_adapter_without_the_base(complete, second):
    shown = forks.done("export", "run", "--to=adapter", "--out=adapter", cwd=second).stderr
    best = json.loads((complete.run / "summary.json").read_text())["best_step"]
    assert f"the model of step {best} of" in shown
    for name in ("adapter_model.safetensors", "chat_template.jinja", "README.md"):
        assert (second / "adapter" / name).read_bytes() == (
            complete.run / "adapter" / name
        ).read_bytes()


@pytest.mark.long
def test_the_other_machine_chats_once_it_is_given_the_base(complete, second):
    base = f"--model.path={complete.folder / 'first/base'}"
    with forks.Fork(partial(chat, QUESTIONS, base), second) as process:
        answers = [turn["text"] for turn in turns_of(process)]
    assert answers == [text for text, _ in expected_turns(complete.folder / "first", QUESTIONS)]


@pytest.mark.long
@pytest.mark.parametrize("line", ["export run --to=hf", "generate run red --nproc=1"])
def test_without_the_base_one_line_says_how_to_name_it(second, line):
    shown = forks.done(*line.split(), cwd=second, code=2).stderr
    assert "name the whole model with --model.path" in shown.splitlines()[-1]


@pytest.mark.long
def test_a_complete_run_has_no_references_left_and_still_trains_longer(complete):
    def list_references():
        return [*complete.folder.rglob("*.rows"), *complete.folder.rglob("link-*")]

    assert not list_references()
    with Cluster(complete.folder) as cluster:
        finetune(cluster, "finetune", "--resume=run", "--train.epochs=3", "--checkpoint.every=50")
    assert {path.relative_to(complete.folder).parts[0] for path in list_references()} == {
        "first",
        "second",
    }

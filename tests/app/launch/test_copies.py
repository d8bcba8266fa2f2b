"""What the starting machine copies of the others' checkpoints, and what it can do with a copy."""

import asyncio
import collections
import os
import shutil
import signal

import pytest

from tests import forks
from tests.app.pooled_runs import TINY, Ending, run, text_in
from tests.chaos import SOON_REPLACED, Cluster
from thinwire.app.config import by_name
from thinwire.app.launch.protocol.conversation import RpcEndpoint
from thinwire.app.launch.transfer import blocks, copies
from thinwire.app.runs import run_folder
from thinwire.app.runs.checkpoint import checkpoint_part
from thinwire.app.runs.checkpoint.checkpoint_part import CopyLevel
from thinwire.app.runs.checkpoint.latest import scan_shards
from thinwire.app.runs.run_info import RunInfo

WORDS = ("--steps=80", "--checkpoint.every=5", "--checkpoint.copy-references=never")
NOT_EXACT = "no longer equals an undisturbed one to the bit"
ROWS = 32 << 20


class Wire:
    """One direction of a link to ``peer`` that carries ``rate`` bytes a second."""

    ended, unconfirmed_bytes, sent, _free_at = "", 0, 0, 0.0
    received_bytes = unsent_bytes = 0
    yielding = property(lambda self: None, lambda self, window: None)

    def __init__(self, peer, rate):
        self._peer, self._rate = peer, rate

    def send(self, channel, data):
        loop = asyncio.get_running_loop()
        self.sent += len(data)
        self.unconfirmed_bytes += len(data)
        self._free_at = max(self._free_at, loop.time()) + 1e-6 + len(data) / self._rate
        loop.call_at(self._free_at, self._deliver, channel, data)

    def _deliver(self, channel, data):
        self.unconfirmed_bytes -= len(data)
        self._peer.link.received_bytes += len(data)
        self._peer._handle_message(channel, data)


class Machine(RpcEndpoint):
    """Offers the shards of a ``rank`` in ``folder`` to the conversation ``hub``."""

    def __init__(self, folder, rate, rank=0):
        super().__init__()
        self._rank = rank
        self._folder, self.hub = folder, RpcEndpoint()
        self.link, self.hub.link = Wire(self.hub, rate), Wire(self, rate)

    def on_files(self, step, attempt):
        paths = self._folder.glob(f"rank-{self._rank}/*/*")
        self.offered = {path.relative_to(self._folder).as_posix(): path for path in paths}
        return {name: path.stat().st_size for name, path in self.offered.items()}

    def on_release(self):
        pass


@pytest.fixture
def stopped(pool, tmp_path):
    """A run of two stages with a checkpoint of step 3, whose second rank has 32 MiB of rows."""
    words, folder = [*TINY, f"--data.path={text_in(tmp_path)}"], tmp_path / "run"
    pool.run(run, words, str(folder), False, Ending(stop_at=3), world_size=2)
    (folder / "rank-1/references").mkdir(exist_ok=True)
    (folder / "rank-1/references/more.rows").write_bytes(os.urandom(ROWS))
    return folder


def copied(folder, setting, rate):
    """Copy the checkpoint in ``folder``; returns its second part, and the bytes sent for that."""
    (step,) = checkpoint_part.step_folders(folder / "rank-1")

    async def renew():
        machines = Machine(folder, 1e9), Machine(folder, rate, rank=1)
        config = by_name.build({"checkpoint.copy_references": setting, "nproc": 1})
        await copies.CheckpointCopy(folder, config).refresh(
            step, [machine.hub for machine in machines]
        )
        return machines[1].link.sent

    sent = asyncio.run(asyncio.wait_for(renew(), 30))
    (part,) = checkpoint_part.iter_shards(folder / "copy/rank-1")
    checkpoint_part.verify_files(part)
    return part, sent


@pytest.mark.long_except("auto-0.1-3")
@pytest.mark.parametrize(
    ("setting", "seconds", "content"),
    [
        ("auto", 0.1, CopyLevel.WHOLE),
        ("auto", 8, CopyLevel.TRAINING),
        ("always", 2.5, CopyLevel.WHOLE),
        ("never", 0.1, CopyLevel.TRAINING),
    ],
)
def test_references_are_copied_if_they_come_in_time(
    stopped, monkeypatch, setting, seconds, content
):
    monkeypatch.setattr(copies, "_REFERENCES_S", 2.0)
    monkeypatch.setattr(copies, "_GRACE_S", 0.5)
    part, sent = copied(stopped, setting, ROWS / seconds)
    is_whole = content is CopyLevel.WHOLE
    assert (part.content, (part.folder.parent / "references").exists()) == (content, is_whole)
    assert sent > ROWS if is_whole else sent < ROWS / 4


@pytest.mark.long
@pytest.mark.parametrize(
    ("options", "twins"),
    [
        (["--parallel.data=2"], ("model", "optimizer")),
        (["--forward=delta(int4,by=token)", "--checkpoint.every=3"], ("learned-", ".rows")),
    ],
    ids=["replicas", "link"],
)
def test_what_the_first_machine_has_in_its_own_shard_is_not_sent(
    pool, tmp_path, monkeypatch, options, twins
):
    words = [*TINY, f"--data.path={text_in(tmp_path)}", *options]
    pool.run(run, words, str(tmp_path / "run"), False, Ending(stop_at=3), world_size=2)
    monkeypatch.setattr(blocks, "BLOCK", 256)  # The files of so small a model are one block each.
    sizes = collections.defaultdict(list)

    def note(self, name, nbytes, sent, is_received):
        if not is_received and name.startswith("rank-1/"):
            sizes[name].append(sent)

    monkeypatch.setattr(Machine, "count_transferred_bytes", note)
    copied(tmp_path / "run", "always", 1e9)
    for kind in twins:
        sent = [size for name in sizes if kind in name for size in sizes[name]]
        assert sent.count(len(blocks.SAME)) > 0.8 * len(sent), (kind, sizes)


@pytest.mark.long
def test_a_whole_part_is_preferred_to_a_copy_without_references(stopped):
    copied(stopped, "never", 1e9)
    # Earlier places of checkpoints are looked at after the run folder.
    shutil.move(stopped / "copy", stopped / "elsewhere")
    identity = RunInfo.read(stopped).run
    home = run_folder.RunFolder(stopped, stopped / "elsewhere", identity, "", 0)
    (parts,) = scan_shards(home).shards.values()
    assert [part.content for part in parts.values()] == [CopyLevel.WHOLE] * 2


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("undisturbed")) as cluster:
        cluster.completes(cluster.train(*WORDS), cluster.join())
    return cluster


@pytest.fixture
def finished(undisturbed, tmp_path):
    """The machines of a complete run, with their folders."""
    shutil.copytree(undisturbed.folder, tmp_path, dirs_exist_ok=True)
    with Cluster(tmp_path) as cluster:
        yield cluster


@pytest.mark.long
@pytest.mark.parametrize(("machine", "is_exact"), [("second", True), ("third", False)])
def test_only_a_stand_in_loses_references_and_says_so(undisturbed, tmp_path, machine, is_exact):
    with Cluster(tmp_path) as cluster:
        first, second = cluster.train(*WORDS, *SOON_REPLACED), cluster.join()
        cluster.until((cluster.run / "copy").exists)
        os.killpg(second.pid, signal.SIGKILL)
        cluster.completes(first, cluster.join(machine))
        assert (NOT_EXACT not in first.communicate(10)[0]) == is_exact
        assert (cluster.result() == undisturbed.result()) == is_exact


@pytest.mark.long
def test_the_end_of_a_run_fetches_only_weights(undisturbed):
    files = {path.name for path in (undisturbed.run / "rank-1").rglob("*") if path.is_file()}
    assert files == {"manifest.json", "model.safetensors"}


@pytest.mark.long
@pytest.mark.parametrize(
    "line",
    [
        "export run --to=safetensors --out=model",
        "eval run",
        "generate run the --tokens=2",
    ],
)
def test_the_weights_suffice_to_use_the_model(finished, line):
    forks.done(*line.split(), cwd=finished.run.parent)


@pytest.mark.long
def test_inspect_says_that_the_links_were_encrypted(finished):
    assert ", encrypted\n" in forks.done("inspect", "run", cwd=finished.run.parent).stdout


@pytest.mark.long
def test_a_complete_run_trains_longer_when_the_same_machine_joins(finished):
    first = finished.start("--resume=run", "--steps=82")
    finished.completes(first, finished.join())
    shown = first.communicate(10)[0]
    assert ("goes on after step 80" in shown, "dropped" in shown) == (True, False), shown


@pytest.mark.long
def test_without_that_machine_one_line_says_what_is_missing(finished):
    first = finished.start("--resume=run", "--steps=82", "--pipeline.deadline=12")
    machines = first, finished.join("third")
    assert [machine.wait(60) for machine in machines] == [2, 2], finished.shown()
    assert "optimizer state of rank-1 is missing" in first.err.read_text().splitlines()[-1]


@pytest.mark.long
def test_one_whole_replica_is_enough_to_train_longer(pool, tmp_path):
    words, folder = [*TINY, f"--data.path={text_in(tmp_path)}", "--parallel.data=2"], tmp_path / "r"
    pool.run(run, [*words, "--steps=3"], str(folder), world_size=2)
    checkpoint_part.trim_copy(folder / "rank-1/step-00000003", CopyLevel.COUNTERS)
    outcome = pool.run(run, ["--steps=4"], str(folder), True, world_size=2)[0]
    assert (outcome.how, "replica 0 has the model" in outcome.shown) == ("complete", True)

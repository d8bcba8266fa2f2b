"""``thinwire start`` and ``thinwire join``; tests/chaos.py has the faults of whole machines."""

import asyncio
import contextlib
import functools
import random
import re
import shutil
import subprocess
import time

import pytest

import thinwire
from tests import forks
from tests.app.launch.hosts import hosts
from tests.app.pooled_runs import TINY, Ending, digests, run, text_in
from tests.app.train_line import read_arguments
from tests.chaos import KEY, Cluster
from thinwire.app.launch.transfer import inputs
from thinwire.utils.console.screen import console


@pytest.fixture
def cluster(tmp_path):
    with Cluster(tmp_path) as made:
        yield made


@pytest.mark.long
def test_a_run_cut_a_hundred_times_equals_one_over_gloo(cluster, pool, tmp_path):
    words = ["--forward=raw", "--backward=raw", "--steps=130", "--checkpoint.every=20"]
    machines, draw, cuts = (cluster.train(*words), cluster.join()), random.Random(0), 0
    cluster.until(cluster.losses)
    while cuts < 100 and machines[0].poll() is None:
        time.sleep(draw.uniform(0, 0.05))
        cuts += cluster.proxy.cut()
    cluster.completes(*machines)
    plain = tmp_path / "plain"
    pool.run(run, [*TINY, *words[:3], f"--data.path={text_in(tmp_path)}"], str(plain), world_size=2)
    assert (cuts, cluster.result()[1]) == (100, digests(plain, ("model", "optimizer")))


@pytest.mark.long
def test_three_machines_of_which_two_cannot_reach_each_other(tmp_path):
    with hosts(tmp_path, "office", "cloud", "home") as (office, cloud, home):
        cloud.port.run(f"ip route add blackhole {home.port.address}")
        text_in(office.folder)
        words = [
            "--data.path=text.txt",
            "--send=data",
            "--nodes=3",
            "--forward=off",
            "--backward=off",
            "--steps=400",  # Ranks report their paths every two seconds.
        ]
        first = office.start("start", *TINY, *words)
        office.shows("--key")
        line = re.search("thinwire (join .*)", office.shown)[1].split()
        codes = [p.wait(100) for p in (first, cloud.start(*line), home.start(*line))]
        assert codes == [0, 0, 0], office.shown
        assert all("can't reach each other" in host.shown for host in (office, cloud, home))


def _otherwise(words, version, ahead):
    now, thinwire.__version__ = time.time, version
    time.time = lambda: now() + ahead
    return forks.command(words)


def test_a_mistake_is_one_line_where_it_was_made_and_the_run_waits(cluster, tmp_path):
    first = cluster.train("--steps=2")

    def joining(*words, version=thinwire.__version__, ahead=0):
        words = ("join", f"127.0.0.1:{cluster.port}", f"--key={KEY}", *words)
        run = functools.partial(_otherwise, words, version, ahead)
        return cluster.enter_context(forks.Fork(run, tmp_path))

    cluster.until(lambda: "--key" in cluster.shown())
    (tmp_path / "other.txt").write_text("another text")
    for process, why in (
        (joining("--key=" + "b" * 24), "another key"),
        (joining(version="0.0.1"), "thinwire is 0.0.1-"),
        (joining("--data.path=lost.txt"), "there is no lost.txt here"),
        (joining("--data.path=other.txt"), "other.txt differs here"),
    ):
        (line,) = process.communicate(60)[1].splitlines()
        assert (process.returncode, why in line) == (2, True), line
    cluster.completes(first, late := joining(ahead=3600))
    assert "this clock is +60 minutes" in late.err.read_text()


def texts_on(machine, *names):
    (machine / "texts").mkdir(parents=True, exist_ok=True)
    for name in names:
        (machine / "texts" / name).write_text(f"This is the text {name}. " * 60)


@pytest.mark.long
def test_a_pattern_comes_over_with_commas_in_names(cluster, tmp_path):
    texts_on(tmp_path / "first", "a b.txt", "c,d.txt")
    first = cluster.start(*TINY, "--data.path=texts/*.txt", "--send=data", "--steps=2")
    cluster.completes(first, cluster.join())


def test_paths_with_two_slashes_are_received_inside_the_folder(tmp_path, monkeypatch):
    async def receive(name, wanted, *_):
        written.extend(expected.path for expected in wanted.values())

    texts_on(tmp_path, "a.txt", "b.txt")
    config = read_arguments([f"--data.path=/{tmp_path}/texts/a.txt,/{tmp_path}/texts/b.txt"])
    sources, written = inputs.list_sources(config, None, ["data"], console(True)), []
    (tmp_path / "texts/a.txt").write_text("the joining machine's own file")
    monkeypatch.setattr(inputs, "receive_files", receive)
    asyncio.run(inputs.localize_inputs(sources, {}, None, console(True)))
    assert [path.parts[0] for path in written] == ["thinwire-received"] * 2


def test_data_are_compared_by_what_is_read_and_found_again_after_a_resume(tmp_path, monkeypatch):
    def localized():
        return asyncio.run(inputs.localize_inputs(sources, {}, None, console(True)))

    texts_on(tmp_path / "first", "a.txt")
    texts_on(tmp_path / "second", "a.txt", "Thumbs.db")
    monkeypatch.chdir(tmp_path / "first")
    resumed = read_arguments([f"--data.path={tmp_path}/first/texts"])
    sources = inputs.list_sources(resumed, None, (), console(True))
    shutil.rmtree(tmp_path / "first")
    monkeypatch.chdir(tmp_path / "second")
    assert localized() == {"data.path": "texts"}
    texts_on(tmp_path / "second", "b.txt")
    with pytest.raises(ValueError, match=r"b\.txt is here, but not on the starting machine"):
        localized()


@pytest.mark.long
@pytest.mark.timeout(300)
@pytest.mark.parametrize(("machine", "limit"), [("second", "0"), ("first", "5min")])
def test_a_full_disk_is_one_line_also_where_temporary_files_are_on_it(
    cluster, tmp_path, machine, limit
):
    (disk := tmp_path / machine).mkdir()
    if subprocess.run(
        ["mount", "-t", "tmpfs", "-o", "size=8m", "none", disk], check=False
    ).returncode:
        pytest.skip("can't mount a small disk")
    cluster.callback(subprocess.run, ["umount", "--lazy", disk], check=True)
    words = ["--steps=30000", "--checkpoint.every=10", f"--pipeline.pause-limit={limit}"]
    first = cluster.train(*words, TMPDIR=str(tmp_path / "first"))
    second = cluster.join(TMPDIR=str(tmp_path / "second"))
    cluster.until(lambda: len(cluster.losses()) > 25)
    cluster.until(lambda: _fill(disk) or "No space left" in second.err.read_text())
    if limit == "0":
        assert (first.wait(60), second.wait(60)) == (1, 1), cluster.shown()
        assert all("No space left" in m.err.read_text().splitlines()[-1] for m in (first, second))
    else:
        cluster.until(lambda: cluster.shown().count("; waiting for disk space on") == 2)
        steps = len(cluster.losses())
        (disk / "filling").unlink()
        cluster.until(lambda: len(cluster.losses()) > steps + 10, 100)
    assert "Traceback" not in cluster.shown()


def _fill(disk):
    with contextlib.suppress(OSError), (disk / "filling").open("ab", buffering=0) as file:
        file.write(bytes(8 << 20))


@pytest.mark.long
def test_a_run_resumes_without_the_folder_of_a_replica(pool, tmp_path):
    words, folder = (
        [*TINY, f"--data.path={text_in(tmp_path)}", "--parallel.data=2"],
        tmp_path / "run",
    )
    pool.run(run, words, str(folder), False, Ending(stop_at=3), world_size=2)
    shutil.rmtree(folder / "rank-0")
    outcome = pool.run(run, [], str(folder), True, world_size=2)[0]
    assert (outcome.how, "replica 1 has the model" in outcome.shown) == ("complete", True)

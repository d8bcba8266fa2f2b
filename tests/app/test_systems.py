"""What needs no more than Python and torch works on other systems than Linux."""

from __future__ import annotations

import functools
import os
import signal
import subprocess
import sys
import tarfile
import time
from pathlib import Path, PureWindowsPath
from types import SimpleNamespace
from unittest import mock

import pytest

from tests import forks, systems
from tests.app import pooled_runs as runs
from tests.app.pooled_runs import TINY, text_in
from tests.chaos import KEY, Cluster
from thinwire.app.data import files, places
from thinwire.app.data.record import Record
from thinwire.app.data.stored import Writer
from thinwire.app.launch.protocol import conversation
from thinwire.app.runs.metrics import read_metrics
from thinwire.app.tools.check import requirement
from thinwire.utils import disk

TRAIN = (
    "train --model.layers 2 --model.dim 16 --model.heads 2 --model.context 16 --train.batch 8 "
    "--train.steps 2 --parallel.inprocess --link.rate none --forward delta(int4) "
    "--checkpoint.every 1 --ref.budget 20kb --data.path text.txt --out run"
)
#: Exit codes and what is said, by command.
COMMANDS = {
    "--help": (0, "Train PyTorch models"),
    "selftest": (0, "ok"),
    "check --spec int4": (0, "0 failed"),
    "bench codecs --sizes 64K --codecs int4 --ops encode --rounds 1": (0, "kernels: eager"),
    "bench pipeline": (2, "thinwire: error: thinwire bench pipeline needs Linux"),
    TRAIN: (0, "thinwire: note: Windows was tested only under Wine"),
}


@pytest.mark.long
def test_commands_on_windows(tmp_path: Path) -> None:
    (tmp_path / "text.txt").write_text("A text of some words.\n" * 60)
    torchrun = {"RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": "1", "MASTER_ADDR": "127.0.0.1"}
    result = subprocess.run(
        [sys.executable, "-m", "tests.systems", "win32", *COMMANDS],
        cwd=tmp_path,
        env={**os.environ, **torchrun, "MASTER_PORT": "0", "PYTHONPATH": os.pathsep.join(sys.path)},
        capture_output=True,
        text=True,
        timeout=230,
        check=False,
    )
    shown = result.stdout + result.stderr
    assert "Traceback" not in shown
    for words, (code, says) in COMMANDS.items():
        assert f"{words}: {code}\n" in result.stderr, shown
        assert says in shown


@pytest.mark.long
def test_what_macos_lacks_is_not_asked_for() -> None:
    result = subprocess.run(
        [sys.executable, "-m", "tests.systems", "darwin", "check --spec int4", "bench pipeline"],
        env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert "check --spec int4: 0\n" in result.stderr
    assert "needs Linux, whose kernel shapes its link\nbench pipeline: 2\n" in result.stderr


def on(system: str, folder: Path, *words: str) -> forks.Fork:
    folder.mkdir(exist_ok=True)
    run = functools.partial(systems.command, system, *words)
    return forks.Fork(run, folder, {"THINWIRE_KEY": KEY})


@pytest.mark.long
@pytest.mark.parametrize("system", ["win32", "darwin"])
def test_one_process_resumes_a_run_and_deletes_the_checkpoint_that_it_read(system, tmp_path):
    text_in(tmp_path)
    forks.done(*TRAIN.split(), cwd=tmp_path)
    with on(system, tmp_path, "train", "--resume=run", "--train.steps=5") as process:
        _, err = process.communicate(100)
    assert process.returncode == 0, err
    assert read_metrics(tmp_path / "run")[-1]["step"] == 5
    assert not (tmp_path / "run/rank-0/step-00000002").exists()


@pytest.mark.parametrize(("starts", "joins"), [("win32", "darwin"), ("darwin", "win32")])
@pytest.mark.long
def test_start_and_join_train_on_sent_data_and_save_at_ctrl_c(starts, joins, tmp_path):
    with Cluster(tmp_path) as cluster:
        with tarfile.open(tmp_path / "texts.tar", "w") as archive:
            archive.add(text_in(tmp_path), "text.txt")
        (tmp_path / "first").mkdir()
        (tmp_path / "texts.tar").rename(tmp_path / "first/texts.tar")
        address = f"127.0.0.1:{cluster.port}"
        words = [*TINY, "--data.path=texts.tar", "--send=data", "--steps=100000", "--out=run"]
        words += ["--link.interface=lo", f"--address={address}"]
        words += ["--pipeline.pause-limit=0"]  # Otherwise the run waits for a machine that stops.
        cluster.started += [
            cluster.enter_context(on(starts, tmp_path / "first", "start", *words)),
            cluster.enter_context(on(joins, tmp_path / "second", "join", address)),
        ]
        cluster.until(cluster.losses, 100)
        for _ in range(2):  # A wrapper such as uv passes on what the terminal has sent already.
            cluster.started[starts == "win32"].send_signal(signal.SIGINT)
            time.sleep(0.02)
        assert [machine.wait(60) for machine in cluster.started] == [130, 130], cluster.shown()
        assert "Traceback" not in cluster.shown()
        assert [*cluster.run.glob("copy/rank-1/step-*/manifest.json")], cluster.shown()


def _trained_on(rank, size, system, words, folder):
    with mock.patch("thinwire.network.gloo.sys", SimpleNamespace(platform=system)):
        return runs.run(rank, size, words, folder).how


@pytest.mark.long
def test_two_replicas_of_two_stages_train_alike_with_lengths_sent_apart(pool, tmp_path):
    words = [*TINY, f"--data.path={text_in(tmp_path)}", "--parallel.data=2", "--train.steps=8"]
    for system in ("linux", "darwin"):
        ends = pool.run(_trained_on, system, words, str(tmp_path / system), world_size=4)
        assert ends == ["complete"] * 4
    runs.assert_equal_runs(tmp_path / "darwin", tmp_path / "linux")


def test_archives_and_stored_records_are_read_without_pread(tmp_path, monkeypatch):
    monkeypatch.delattr(os, "pread")
    with tarfile.open(tmp_path / "texts.tar.gz", "w:gz") as archive:
        archive.add(text := text_in(tmp_path), "text.txt")
    (file,) = files.find(str(tmp_path / "texts.tar.gz"), files.LeftOver())
    assert file.head(100) == Path(text).read_bytes()[:100]
    writer = Writer(tmp_path / "stored")
    for content in ("one\r\n", "two"):
        writer.append(Record(content, None, "a.txt"))
    stored = writer.close()
    assert (stored.text(1), stored.text(0)) == (b"two", b"one\r\n")


def test_a_rename_waits_for_readers_on_windows_only(monkeypatch):
    refusals = [PermissionError()] * 3

    def rename():
        if refusals:
            raise refusals.pop()
        return "renamed"

    with pytest.raises(PermissionError):
        disk.patiently(rename)
    monkeypatch.setattr(sys, "platform", "win32")
    assert disk.patiently(rename) == "renamed"


def test_files_of_windows_have_the_same_order_and_classes(monkeypatch):
    paths = sorted(map(PureWindowsPath, ["apple.txt", "Zebra.txt"]), key=disk.by_name)
    assert [path.name for path in paths] == ["Zebra.txt", "apple.txt"]
    with monkeypatch.context() as windows:
        windows.setattr(os, "sep", "\\")
        found = places.split_below("C:/texts/good/a.txt", "C:\\texts")
    assert found == ("good", "a.txt")


@pytest.mark.parametrize("name", ["/a", "C:a", "C:/a", "a\\..\\..\\b", "//host/share/a"])
def test_another_machine_names_no_file_outside_a_folder_of_windows(name, monkeypatch):
    monkeypatch.setattr(conversation, "Path", PureWindowsPath)
    with pytest.raises(OSError, match="the other machine names a file"):
        conversation.safe_join(PureWindowsPath("received"), name)


def test_a_check_has_a_time_limit_without_sigalrm(monkeypatch):
    monkeypatch.setattr(requirement, "LIMIT_S", 0.05)
    endless = requirement.Requirement("ends", "an end", lambda _: any(False for _ in iter(int, 1)))
    with monkeypatch.context() as windows:
        windows.delattr(signal, "SIGALRM")
        windows.delattr(signal, "setitimer")
        result = requirement.evaluate(endless, None)
    assert result.found == "it still ran after 0.05 s"

"""The command as a user calls it, in a process of its own."""

from __future__ import annotations

import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.forks import thinwire
from thinwire.app.cli import main


def test_help_all_lists_every_section_and_exits_with_0(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as caught:
        main(["train", "--help-all"])
    shown = capsys.readouterr().out
    assert caught.value.code == 0
    for part in ("--nproc", "--link.rate", "--forward", "--pipeline.schedule", "torchrun"):
        assert part in shown


def test_version_is_shown(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as caught:
        main(["--version"])
    assert caught.value.code == 0
    (line,) = capsys.readouterr().out.splitlines()
    assert line.startswith("thinwire ")
    assert "commit" in line


def test_without_a_command_the_help_is_shown(capsys: pytest.CaptureFixture[str]) -> None:
    assert main([]) == 0
    assert "thinwire finetune" in capsys.readouterr().out


MISTAKES = {
    "a wrong command": (["trian"], "unknown command 'trian'; did you mean 'train'?"),
    "a wrong option": (["--versoin"], "unknown option --versoin; did you mean '--version'?"),
    "two dashes alone": (["--"], "unknown option --"),
    "a wrong codec": (["train", "--forward", "delta(itn4)"], "did you mean 'int4'"),
    "a bad rate": (["train", "--link.rate", "fast"], "link.rate"),
    "a missing text": (["train", "--data.path", "nowhere.txt"], "there is no nowhere.txt"),
    "too many stages": (["train", "--nproc", "9"], "9 stages but model.layers is 4"),
    "a rate without unit": (["train", "--link.rate", "30"], "write 30mbit"),
    "a codec of the gradients": (["train", "--backward", "int99"], "--backward: "),
    "a long folder": (["train", "--out", "x" * 5000], "too long"),
    "an empty path": (["train", "--data.path", ""], "--data.path is empty"),
    "a full folder": (["train", "--out", "full"], "not empty"),
    "resuming nothing": (["train", "--resume", "full"], "full is not a run folder"),
    "resuming without a name": (["train", "--resume"], "expected one argument"),
    "resuming a file of settings": (
        ["train", "run.toml", "--resume", "full"],
        "leave run.toml out",
    ),
    "no interval": (["train", "--checkpoint.every", "0"], "checkpoint.every is 0"),
}


@pytest.mark.parametrize("mistake", MISTAKES)
def test_a_mistake_is_one_line_and_exit_code_2(
    mistake: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "full").mkdir()
    (tmp_path / "full" / "kept").touch()
    arguments, message = MISTAKES[mistake]
    assert main(arguments) == 2
    captured = capsys.readouterr()
    assert captured.out == ""
    assert captured.err.startswith("thinwire: error: ")
    assert captured.err.count("\n") == 1
    assert message in captured.err
    assert [p.name for p in tmp_path.iterdir()] == ["full"]  # no run folder was begun


def test_a_mistake_ends_the_process_with_exit_code_2_and_no_traceback(tmp_path: Path) -> None:
    result = subprocess.run(
        [sys.executable, "-m", "thinwire", "train", "--data.path", "nowhere.txt"],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert result.returncode == 2
    assert result.stdout == ""
    assert result.stderr.startswith("thinwire: error: ")
    assert result.stderr.count("\n") == 1


def test_what_needs_no_torch_is_told_before_it_is_imported(tmp_path: Path) -> None:
    mistakes = [
        ["train", "--data.path", "nowhere.txt"],
        ["plan", "--links", "nowhere.toml"],
        ["bench", "pipeline", "--rate", "1,5gbyt"],
        ["data", "nowhere.csv"],
    ]
    program = (
        "import sys; from thinwire.app.cli import main; "
        f"print([main(words) for words in {mistakes}], 'torch' in sys.modules)"
    )
    result = subprocess.run(
        [sys.executable, "-c", program], cwd=tmp_path, capture_output=True, text=True, check=True
    )
    assert result.stdout == "[2, 2, 2, 2] False\n"


@pytest.mark.long
@pytest.mark.parametrize("words", [["selftest", "--json"], ["selftest"]])
def test_a_command_whose_output_nobody_reads_ends_without_traceback(
    words: list[str], tmp_path: Path
) -> None:
    with thinwire(*words, cwd=tmp_path, unread=True) as process:
        _, errors = process.communicate(timeout=100)
    assert (process.returncode, errors) == (141, "")


@pytest.mark.long
@pytest.mark.parametrize("delay", [0.3, 1.0])
def test_an_interrupt_while_starting_is_exit_code_130_without_traceback(
    delay: float, tmp_path: Path
) -> None:
    code = (  # Python itself is still starting at first, for long on busy cores
        "import runpy, thinwire.app.cli; print('begun', flush=True); "
        "runpy.run_module('thinwire', run_name='__main__')"
    )
    process = subprocess.Popen(
        [sys.executable, "-c", code, "train", "--quick"],
        cwd=tmp_path,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    assert process.stdout is not None
    assert process.stdout.readline() == "begun\n"
    time.sleep(delay)
    process.send_signal(signal.SIGINT)
    _, errors = process.communicate(timeout=30)
    assert process.returncode == 130
    assert errors == "thinwire: stopped\n"


@pytest.mark.parametrize("command", ["eval", "generate", "export", "compensate", "start", "join"])
def test_a_command_that_repeats_the_help_of_settings_shows_it(command, capsys):
    with pytest.raises(SystemExit, match="0"):
        main([command, "--help"])
    assert f"thinwire {command}" in capsys.readouterr().out

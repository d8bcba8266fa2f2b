"""With ``--json``, a command that trains prints exactly one document, also if it fails."""

import json
import signal

import pytest

from tests import forks
from tests.app.pooled_runs import TINY, text_in
from thinwire.app.cli import main
from thinwire.app.launch import launcher
from thinwire.app.launch.local import workers


@pytest.mark.parametrize(
    "line",
    [
        "train --json --no-such-option",
        "train --data.path nowhere.txt --json true",
        "train run.toml",
        "finetune run.toml --json=true",
        "finetune --config run.toml",
        "start --json --nodes none",
    ],
)
def test_a_mistake_is_a_document_with_the_line_of_stderr(line, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "run.toml").write_text('json = true\n[data]\npath = "nowhere.txt"\n')
    assert main(line.split()) == 2
    out, err = capsys.readouterr()
    error = err.removeprefix("thinwire: error: ").rstrip()
    assert json.loads(out) == {"error": error, "exit_code": 2}


@pytest.mark.parametrize(
    "line",
    [
        "train --json false --no-such-option",
        "start nowhere.py -- --json",
        "start doctor --json --nodes none",
        "eval nowhere --json",
    ],
)
def test_other_commands_leave_stdout_empty(line, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    assert main(line.split()) == 2
    assert capsys.readouterr().out == ""


def test_an_exception_that_nobody_expects_is_a_document_too(monkeypatch, capsys):
    monkeypatch.setattr(launcher, "launch", lambda *_: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        main(["train", "--json"])
    document = json.loads(capsys.readouterr().out)
    assert document == {"error": "ZeroDivisionError: division by zero", "exit_code": 1}


@pytest.mark.long
def test_the_failure_of_a_rank_is_one_document(tmp_path):
    words = [*TINY, f"--data.path={text_in(tmp_path)}", "--train.lr=1e30", "--steps=12", "--json"]
    failed = forks.done("train", *words, cwd=tmp_path, code=1)
    document = json.loads(failed.stdout)
    assert document["exit_code"] == 1
    assert failed.stderr.endswith(f"thinwire: error: {document['error']}\n")


def interrupted_at_the_end():
    close = workers.Workers.close

    def close_and_interrupt(self):
        close(self)
        signal.raise_signal(signal.SIGINT)

    workers.Workers.close = close_and_interrupt
    return main(["train", *TINY, "--data.path=text.txt", "--steps=2", "--json"])


@pytest.mark.long
def test_a_signal_after_the_summary_adds_no_second_document(tmp_path):
    text_in(tmp_path)
    with forks.Fork(interrupted_at_the_end, tmp_path) as process:
        out, _ = process.communicate(100)
    assert (process.returncode, json.loads(out)["steps"]) == (130, 2)

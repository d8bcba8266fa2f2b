"""A screen that stands still says what the run is doing."""

import os
import re
import sys
import time
from functools import partial

import pytest
from rich.console import Console

from tests import forks
from tests.app.tasks.pretrained import finetuning
from thinwire.app.launch import messages
from thinwire.utils.console import status_line
from thinwire.utils.console.bar import Bar


@pytest.fixture
def shown(tmp_path, monkeypatch):
    """The file that stands for stdout."""
    monkeypatch.setattr(status_line, "_TICK_S", 0.01)
    monkeypatch.setattr(status_line, "STATE", status_line._State())
    with (tmp_path / "out").open("w") as file:
        monkeypatch.setattr(sys, "__stdout__", file)
        yield tmp_path / "out"


def test_a_forked_worker_does_not_keep_the_alert_that_its_parent_takes_back(shown):
    status_line.alert("laptop is silent")
    child = os.fork()
    if not child:
        os._exit(len(status_line.STATE.alert))
    assert os.waitpid(child, 0) == (child, 0)


def test_a_still_screen_gets_the_progress_of_the_innermost_work(shown):
    with (
        status_line.pulsing(Console(file=sys.__stdout__), 0.05),
        status_line.doing("building"),
        Bar("loading", 8) as bar,
    ):
        bar.advance(2)
        end = time.monotonic() + 20
        while "loading: 25 %" not in shown.read_text():
            assert time.monotonic() < end
            time.sleep(0.01)
    assert not status_line.STATE.text


def test_the_output_of_another_process_of_the_command_counts(shown, tmp_path):
    status_line.STATE.shared = tmp_path / "shared"
    status_line.STATE.shared.touch()
    assert status_line._last_output() == status_line.STATE.shared.stat().st_mtime
    status_line.note_output()
    assert status_line._last_output() == pytest.approx(
        status_line.STATE.shared.stat().st_mtime, abs=1e-5
    )


def test_the_end_of_an_inner_command_does_not_bring_the_first_activity_back(shown):
    with messages.show_activity(False, "starting", is_verbose=False):
        with messages.show_activity(False, "starting", is_verbose=False):
            messages.report_finishing()
        assert status_line.STATE.text == "finishing"


def run_slowly(*words):
    """Run a command whose log gets a line at each tick, and which is slow to end."""
    from thinwire.app.cli import finetune

    status_line.STILL_S = -2
    status_line._TICK_S = 0.1
    finetune.print_next_commands = lambda *_: time.sleep(0.5)
    return forks.command(words)


@pytest.mark.long
def test_the_log_of_a_slow_run_does_not_end_as_it_began(tmp_path):
    finetuning.prepare(tmp_path)
    words = ["finetune", "base", "chats.jsonl", "--out=run", "--train.epochs=1", "--arrange=none"]
    with forks.Fork(partial(run_slowly, *words, *finetuning.ALONE), tmp_path) as run:
        log, errors = run.communicate(100)
    assert run.returncode == 0, log + errors
    activities = re.findall(r"^\[\d+:\d+\] (.*)", log, re.MULTILINE)
    assert activities[-1] == "finishing"
    assert "starting" not in activities[activities.index("finishing") :]

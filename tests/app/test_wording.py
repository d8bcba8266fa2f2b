"""A message can be reworded without a change in behaviour, since types and fields decide."""

from __future__ import annotations

import dataclasses
import json
from types import SimpleNamespace

import msgspec
import pytest

from thinwire.app.config.config import Config, ConfigError
from thinwire.app.launch import messages
from thinwire.app.launch.error_reports import make_failure
from thinwire.app.launch.failures import Failure
from thinwire.app.train import out_of_memory
from thinwire.app.train.report import overview
from thinwire.utils.console import outcome
from thinwire.utils.console.errors import DoesNotFitError, RunCompleteError
from thinwire.utils.console.screen import notify
from thinwire.utils.console.words import Detail, find_details, mark_details


def describe_failure(error):
    """Return the failure as the starting process reads it from a worker's file."""
    failure = make_failure(error, 0, "--model.dim", config=Config())
    return msgspec.convert(json.loads(json.dumps(dataclasses.asdict(failure))), Failure)


def test_the_type_of_a_refusal_says_that_memory_is_lacking():
    failure = describe_failure(DoesNotFitError("too large; by far", "take a smaller model"))
    assert failure.memory == out_of_memory.WEIGHTS
    assert failure.cause == "too large; by far"
    assert not describe_failure(ConfigError("the run does not fit")).memory


def test_the_type_of_a_refusal_says_that_a_run_is_complete():
    assert not describe_failure(RunCompleteError("nothing is left")).is_resumable
    assert describe_failure(ConfigError("there is no room to train longer")).is_resumable


def test_a_note_stays_a_detail_on_its_way_through_json_to_the_screen():
    notes = [Detail("as usual"), "conversations in 'messages'"]
    received = mark_details(*json.loads(json.dumps([notes, find_details(notes)])))
    data = SimpleNamespace(notes=received, left_out=(), skipped={})
    assert find_details(overview._format_model_data_notes(SimpleNamespace(notes=()), data)) == [0]


@pytest.mark.parametrize("line", ["halted", "the link is gone"])
def test_the_json_document_has_the_last_line_in_any_words(line, capsys):
    outcome.expect(True)
    messages.print_exit_reason(line)
    notify("stopped waiting")
    outcome.print_failure(1)
    assert json.loads(capsys.readouterr().out)["error"] == line

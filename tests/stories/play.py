"""Plays the story of a seed in a folder, and reports what it has found."""

import contextlib
import dataclasses
import functools
import os
import shlex
import traceback

from tests.stories import dry, questions, references, sequels
from tests.stories.choices import Story, draw_asking_story, draw_story
from tests.stories.commands import Terminal
from tests.stories.inputs import Inputs
from tests.stories.ledger import Ledger
from tests.stories.refusals import check_refusal
from tests.stories.taps import SMALL_LIMIT
from tests.stories.verdicts import BrokenClaimError, RefusedError, expect

_START = "finetune"


@dataclasses.dataclass
class Report:
    """The outcome of a story.

    Attributes:
        lines: Its command lines.
        faults: The broken claim of each part that has failed: ``finetune`` or a sequel.
        refusals: The message of each part that was refused for a good reason.
    """

    story: Story
    mode: str
    lines: list[str] = dataclasses.field(default_factory=list)
    faults: dict[str, str] = dataclasses.field(default_factory=dict)
    refusals: dict[str, str] = dataclasses.field(default_factory=dict)
    cpu_seconds: float = 0

    @property
    def is_refused(self):
        return _START in self.refusals

    def describe(self):
        story = self.story
        lines = [f"seed {story.seed}: python -m tests.stories {self.mode} {story.seed}"]
        lines.append(f"  choices: {story.describe()}")
        if story.is_large:
            lines.append(f"  with thinwire.app.data.large.TOKENIZED = {SMALL_LIMIT}")
        lines += [f"  $ {line}" for line in self.lines]
        lines += [f"  {part} is refused: {message}" for part, message in self.refusals.items()]
        lines += [f"  {part} BREAKS: {claim}" for part, claim in self.faults.items()]
        return "\n".join(lines)


def play_story(mode, seed, folder):
    """Play a ``dry``, ``whole`` or ``asking`` story in an empty folder, and return its report."""
    story = draw_asking_story(seed) if mode == "asking" else draw_story(seed, mode == "dry")
    report = Report(story, mode)
    began = sum(os.times()[:4])
    inputs = Inputs(story, folder)
    if mode == "dry":
        _play_dry(inputs, report)
    else:
        _play_whole(inputs, report)
    report.cpu_seconds += sum(os.times()[:4]) - began
    return report


def _play_dry(inputs, report):
    words = [*inputs.model_and_data, *inputs.options, "--train.examples=3"]
    report.lines.append(shlex.join(["thinwire", "finetune", *words]))
    with _judge(inputs, report, _START):
        check = functools.partial(questions.check_answers, inputs)
        output = dry.draw_batches(words, inputs.folder, inputs.story.is_large, check)
        _check_samples(inputs, output.document, output.log)


def _play_whole(inputs, report):
    terminal = Terminal(inputs.story, inputs.folder)
    report.lines = terminal.lines
    with _judge(inputs, report, _START):
        run = sequels.Run(inputs, terminal)
        _check_samples(inputs, run.summary, run.log)
        with _judge(inputs, report, "loss"):
            run.check_loss(run.summary, run.log)
        for name in inputs.story.sequels:
            with _judge(inputs, report, name):
                sequels.SEQUELS[name](run)
    report.cpu_seconds = terminal.cpu_seconds


def _check_samples(inputs, summary, log):
    story = inputs.story
    claim = "a file with too many bad rows is refused"
    expect(not story.has_too_many_bad_rows, claim, summary["data"]["left_out"])
    Ledger(inputs, summary, log, inputs.files.trained).check()
    references.check_prompts(inputs, summary, log)


@contextlib.contextmanager
def _judge(inputs, report, part):
    """Enter into the report how a part of the story has ended, unless all went well."""
    try:
        try:
            yield
        except RefusedError as refusal:
            message = str(refusal)
            if part == _START:
                check_refusal(inputs, message)
            else:
                expect(part in sequels.REFUSABLE, "a later command is not refused", message)
            report.refusals[part] = message
    except BrokenClaimError as error:
        report.faults[part] = str(error)
    except Exception:  # noqa: BLE001  A crash must not hide its seed, or end the other stories.
        report.faults[part] = f"nothing raises an error:\n{traceback.format_exc(limit=-4)}"

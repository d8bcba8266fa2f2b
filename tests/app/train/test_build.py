"""What a run is made of: the scheme that suits it, and what is said of that."""

from __future__ import annotations

import dataclasses

import pytest
import torch

from tests.app.train_line import read_arguments
from thinwire.app.config.config import Config
from thinwire.app.planning.resolve import consistency
from thinwire.app.planning.resolve.choosing import choose_defaults
from thinwire.app.tasks import batches
from thinwire.app.tasks.gpt import text as data
from thinwire.app.tasks.gpt.model import Gpt
from thinwire.app.tasks.gpt.text import ChunkSamples
from thinwire.app.train.report import overview

TEXT = data.Text(bytes(128 * 16 * 4), bytes(1024), "0" * 64, "a text")  # 4 steps an epoch
TILE = "predicted(tile,by=token+previous)"
HALF = "--train.frozen=2"


def config(*words: str) -> Config:
    return consistency.complete_config(read_arguments(words))


@pytest.mark.parametrize(
    ("words", "line"),
    [
        ((), "forward delta(int4), since 3 epochs are planned"),
        (
            ("--train.epochs=1",),
            f"forward {TILE}, since 1 epoch is planned",
        ),
        (("--steps=6",), f"forward {TILE}, since 1.5 epochs are planned"),
        (
            (HALF, "--train.epochs=2"),
            "forward delta(int4), since 2 epochs are planned and frozen stages can be skipped",
        ),
        (
            (HALF, "--steps=7"),
            f"forward {TILE}, since 1.75 epochs are planned",
        ),
        (
            (HALF, "--steps=8", "--skip-frozen=false"),
            f"forward {TILE}, since 2 epochs are planned",
        ),
        (
            (HALF, "--steps=8", "--model.dropout=0.1"),
            f"forward {TILE}, since 2 epochs are planned",
        ),
        # no stage is frozen as a whole
        (
            ("--train.frozen=1", "--steps=8"),
            f"forward {TILE}, since 2 epochs are planned",
        ),
    ],
)
def test_the_default_scheme_is_told_with_the_reason(words: tuple[str, ...], line: str) -> None:
    told: list[str] = []
    made = choose_defaults(config(*words), TEXT, told.append)
    assert told == [line]
    assert line.startswith(f"forward {made.plan.forward}, ")


def test_nothing_is_told_of_a_scheme_that_was_given() -> None:
    told: list[str] = []
    given = config("--forward=int4")
    assert choose_defaults(given, TEXT, told.append).draft() == given
    assert not told


def opening(*words: str, steps: int = 8) -> str:
    made = config(*words)
    samples = batches.Splits(
        ChunkSamples(bytes(128 * 64 + 1), 128), ChunkSamples(bytes(128 * 8 + 1), 128)
    )
    return "\n".join(overview.format_overview(made, TEXT, samples, Gpt(made), steps))


def test_few_steps_are_warned_of_unless_they_were_asked_for() -> None:
    samples = batches.Splits(ChunkSamples(bytes(128 * 13 + 1), 128), ChunkSamples(bytes(129), 128))
    made = config()
    line = overview.few_steps_warning(made, samples, 3)
    assert "only 3 optimizer steps, from 13 samples in batches of 16 for 3 epochs" in line
    assert line.endswith("; lower --train.batch or raise --train.epochs")
    assert overview.few_steps_warning(made, samples, 20) is None
    assert overview.few_steps_warning(config("--steps=3"), samples, 3) is None
    assert overview.few_steps_warning(config("--quick"), samples, 3) is None
    causal = dataclasses.replace(made, model=dataclasses.replace(made.model, kind="causal-lm"))
    line = overview.few_steps_warning(causal, samples, 3)
    assert all(part in line for part in ("13 packed", "--data.pack false", "thinwire finetune"))


def test_frozen_stages_that_cannot_rest_are_told() -> None:
    note = "note: no frozen stage is skipped: tile caches no samples"
    assert note in opening(HALF, "--forward=tile")
    assert note not in opening(HALF, "--forward=tile", steps=4)  # nothing recurs
    assert note not in opening("--train.frozen=1", "--forward=tile")
    assert note not in opening(HALF, "--forward=delta(int4)")


def test_one_of_a_kind_is_not_told_as_several() -> None:
    shown = opening("--link.transport=memory", "--pipeline.stages=1", "--link.rate=None", steps=1)
    assert "in 1 stage on 1 process; Interleaved1F1B, 8 micro-batches" in shown
    assert "links: memory, not emulated\n" in shown  # and no schemes, for want of a link
    assert "training: 1 step of 16 samples" in shown


def test_throughput_counts_no_padding() -> None:
    samples = ChunkSamples(torch.ones(11), 8)
    both = torch.arange(2)
    assert (samples.count_targets(both), samples.count_tokens(both)) == (10, 10)
    assert batches.Samples.count_tokens(samples, both) == 10

"""Where the stages of a model lie whose embedding is its head too."""

from __future__ import annotations

import pytest

from tests.app.train_line import read_arguments
from thinwire.app.config.config import ConfigError
from thinwire.app.planning.resolve import consistency
from thinwire.app.planning.resolve.choosing import choose_defaults
from thinwire.app.tasks.gpt import text as data
from thinwire.pipeline import plan

TEXT = data.Text(bytes(16 * 16 * 4), bytes(1024), "0" * 64, "a text")
#: A step's activations are few beside the matrix that both ends share.
TIED = ("--model.tied", "--model.context=16", "--train.batch=8", "--model.dim=512", "--quick")
#: A named exchange sums its whole gradient.
SHORT = (*TIED, f"--plan.tied={plan.TIED}")


def scheduled(*words: str) -> tuple[str, int, str | None]:
    """The schedule, the stages, and what is said of them."""
    told: list[str] = []
    config = choose_defaults(consistency.complete_config(read_arguments(words)), TEXT, told.append)
    lines = [line for line in told if line.startswith("schedule")]
    return config.pipeline.schedule, config.num_stages, lines[0] if lines else None


def test_the_used_rows_of_an_embedding_are_no_reason_for_a_v() -> None:
    assert scheduled(*TIED) == ("Ahead1F1B", 2, None)


def test_both_ends_of_a_tied_model_are_in_one_process_where_less_is_sent() -> None:
    schedule, stages, line = scheduled(*SHORT)
    assert (schedule, stages) == ("V1F1B", 4)
    assert line == (
        "schedule V1F1B, since the first stage and the last share a matrix: in two processes they "
        "send 135 kB of its gradient a step, in one 101 kB more of activations"
    )


@pytest.mark.parametrize(
    "words",
    [
        ("--train.batch=16",),  # more activations than gradient
        ("--plan.tied=powersgd:1",),  # less of a gradient
    ],
)
def test_they_are_in_two_where_that_sends_less(words: tuple[str, ...]) -> None:
    schedule, stages, line = scheduled(*SHORT, *words)
    assert (schedule, stages) == ("Ahead1F1B", 2)
    assert line is not None
    assert line.startswith("schedule Ahead1F1B, since")


@pytest.mark.parametrize(
    ("words", "schedule", "stages"),
    [
        (("--pipeline.schedule=GPipe",), "GPipe", 2),
        (("--pipeline.schedule=Interleaved1F1B",), "Interleaved1F1B", 2),
        (("--pipeline.stages=2",), "Ahead1F1B", 2),
        (("--pipeline.cuts=1",), "Ahead1F1B", 2),
        (("--train.frozen=1",), "Ahead1F1B", 2),
        (("--model.tied=false",), "Ahead1F1B", 2),
        (("--nproc=3",), "Ahead1F1B", 3),  # four blocks are no six stages
        (("--parallel.inprocess",), "Interleaved1F1B", 2),
    ],
)
def test_nothing_changes_where_a_v_was_not_asked_for_or_has_no_use(
    words: tuple[str, ...], schedule: str, stages: int
) -> None:
    assert scheduled(*SHORT, *words) == (schedule, stages, None)


def test_replicas_of_tied_models_train_by_themselves_on_a_v_alone() -> None:
    words = (*TIED, "--parallel.data=2", "--parallel.pipeline=2", "--parallel.sync-every=5")
    words += ("--pipeline.microbatches=4",)
    assert scheduled(*words)[:2] == ("V1F1B", 4)
    with pytest.raises(ConfigError, match=r"leave out --model\.tied"):
        scheduled(*words, "--pipeline.schedule=Interleaved1F1B")

"""The jobs that the ranks of a run can do instead of training."""

from __future__ import annotations

import dataclasses
import enum
from collections.abc import Mapping, Sequence
from typing import Any, get_args

import msgspec

from thinwire.app.config.choices import Arrangement, Recipe, compose
from thinwire.app.config.config import Config
from thinwire.app.config.given import Given

OFF, AS_TRAINED = "off", "as-trained"
#: The bases into which an adapter can be merged: that of the files, and that of the run's stages.
ORIGINAL, HELD = BASES = ("original", "held")
#: By default, an answer of ``eval`` may have so many tokens, and twice those of the expected one.
ANSWER_TOKENS = 256


@dataclasses.dataclass(frozen=True)
class EvalRequest:
    """A request to evaluate a run.

    ``codecs``: each ``off``, ``as-trained`` or a spec. ``split``: ``val`` or ``test``.
    ``statistics``: a file written by ``recalibrate``. ``recalibrate``: the number of training
    samples on which to estimate running statistics again for each codec; 0 keeps the trained ones.
    ``save``: write the estimates to the run's folder. ``generate``: the most prompts that are
    answered. ``tokens``: the most tokens of an answer, or 0 for the default. ``thinking``: the
    value of ``data.thinking`` for these prompts.
    ``system``: the system prompt that the user has given instead of the run's.
    ``base``: also score the model without the run's weights.
    ``shows_codecs``: whether each codec is scored, or else ``off`` stands for all.
    ``names_codecs``: whether the user has asked for them, so that each gets a row.
    ``lists_all_codecs``: whether those without a row are scored too, as for ``--json``.
    ``finds_own_data``: whether the ranks check if the named data are the run's own.
    ``dtypes``: the types of the GGUF exports that are scored too. ``merge_into``: their base.
    ``data_name``, ``data_sha256``: the data's path and the digest of their files, under which the
    scores are stored; without a name they are not. ``is_own_file``: whether the run was trained
    on them. ``learned_by``: an earlier run without hashes of its records that was trained on them,
    and that this one continues. ``others``: the runs that are scored after this one.
    """

    codecs: tuple[str, ...] = (OFF, AS_TRAINED)
    split: str = "val"
    statistics: str | None = None
    recalibrate: int = 0
    save: bool = False
    generate: int = 0
    tokens: int = 0
    thinking: str | None = None
    system: str | None = None
    base: bool = False
    shows_codecs: bool = True
    names_codecs: bool = False
    lists_all_codecs: bool = True
    finds_own_data: bool = True
    dtypes: tuple[str, ...] = ()
    merge_into: str = HELD
    data_name: str = ""
    data_sha256: str = ""
    is_own_file: bool = False
    learned_by: str = ""
    others: tuple[OtherRun, ...] = ()


@dataclasses.dataclass(frozen=True)
class OtherRun:
    """A further run to evaluate: its folder, its id, its resolved settings and its request."""

    folder: str
    run: str
    settings: Mapping[str, Any]
    request: EvalRequest


@dataclasses.dataclass(frozen=True)
class GenerateRequest:
    """A request to continue a text, or to answer messages.

    Attributes:
        tokens: The most new tokens.
        codec: The codec on the links, or None for the default.
        top_p: None is the model's own.
        chat: Whether the prompt is a user's message, or a text to continue. None asks the model as
            it was trained.
        system: The system prompt; "" is none. For a message, None is that of the training data.
        base: Whether the base model answers, without the adapters.
        converses: Whether the messages come from stdin, one after the other, instead of ``prompt``.
        serves: Whether they come from the HTTP server of ``thinwire serve`` instead of stdin.
        images: The paths of the images that the message shows.
    """

    prompt: str
    tokens: int = 100
    codec: str | None = None
    temperature: float = 0.0
    top_p: float | None = None
    seed: int = 0
    chat: bool | None = None
    system: str | None = None
    base: bool = False
    converses: bool = False
    serves: bool = False
    images: Sequence[str] = ()


@dataclasses.dataclass(frozen=True)
class DoctorRequest:
    """A request to measure the machines, links and stages of a run without training."""


class Reason(enum.StrEnum):
    """The labels of a preset's lines that only give reasons, which only ``--verbose`` shows.

    ``run.json`` stores the lines as plain strings, so a label stands in for the mark of a detail.
    """

    METHOD = "method:"
    DATA = "data:"
    STEPS = "steps:"
    RESULT = "result:"
    EXPORT = "export:"
    ARRANGEMENT = "arrangement:"


@dataclasses.dataclass(frozen=True)
class Rearrangement:
    """What a run that has begun asks of its next arrangement.

    Attributes:
        uses_all: Whether each machine takes part if it can, and not only if that is faster.
        replicas: The number of replicas to keep if the machines allow it.
        stages: The processes of a replica to keep instead, if the machines allow it.
        steps_left: If the last machine is on trial, the steps in which it has to save time.
        is_returning: Whether the machine on trial has trained in the run before.
        routes: The links that are measured already: two machines, and the fields of a ``Route``.
    """

    uses_all: bool = True
    replicas: int | None = None
    stages: int | None = None
    steps_left: int = 0
    is_returning: bool = False
    routes: Sequence[Sequence[Any]] = dataclasses.field(default_factory=list)


@dataclasses.dataclass(frozen=True)
class ArrangeRequest:
    """A request to measure the machines, and to choose the settings with which they train.

    Attributes:
        given: What the user has written.
        recipe: The recipe, whose dtype, targets and batch may still depend on the machines.
        arrangement: The choices that are made already. With ``nprocs``, nothing is measured.
        again: The wishes of a run that has begun.
        sent_folder: The folder of the model, if stages are sent from it.
        has_own_head: Whether the checkpoint in that folder unties the model's head.
    """

    given: Given
    recipe: Recipe
    arrangement: Arrangement
    again: Rearrangement | None = None
    sent_folder: str | None = None
    has_own_head: bool | None = None

    def compose_survey(self) -> Config:
        """Return the settings of the job itself."""
        return compose(self.given, self.recipe, self.arrangement.for_survey(bool(self.again)))


#: The jobs that read a trained run, and leave it as it is.
StoredRunRequest = EvalRequest | GenerateRequest
#: None stands for training.
Request = StoredRunRequest | DoctorRequest | ArrangeRequest | None


def is_training(request: Request) -> bool:
    """Return whether a job trains, at once or after its machines are arranged."""
    return request is None or isinstance(request, ArrangeRequest)


def as_json(request: Request) -> dict[str, Any] | None:
    """Return a request as JSON values, for ``from_json``."""
    return (
        None if request is None else {"does": type(request).__name__, **dataclasses.asdict(request)}
    )


def from_json(values: Mapping[str, Any] | None) -> Request:
    """Return the request that ``as_json`` has converted."""
    if values is None:
        return None
    kinds = {kind.__name__: kind for kind in get_args(Request)}
    request: Request = msgspec.convert(values, kinds[values["does"]])
    return request

"""The jobs that the ranks of a run can do instead of training."""

from __future__ import annotations

import dataclasses
import enum
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

OFF, AS_TRAINED = "off", "as-trained"
_CHOSEN = ("parallel.", "plan.gradients", "pipeline.schedule", "pipeline.ahead", "pipeline.micro")


@dataclasses.dataclass(frozen=True)
class EvalRequest:
    """A request to evaluate a run.

    ``codecs``: each ``off``, ``as-trained`` or a spec. ``split``: ``val`` or ``test``.
    ``statistics``: a file written by ``recalibrate``. ``recalibrate``: the number of training
    samples on which to estimate running statistics anew for each codec; 0 keeps the trained ones.
    ``save``: write the estimates to the run's folder. ``generate``: the number of prompts whose
    generated answers are scored. ``base``: also score the model without the run's weights.
    ``shows_codecs``: whether each codec is scored, or else ``off`` stands for all.
    ``finds_own_data``: whether the ranks check if the named data are the run's own.
    """

    codecs: tuple[str, ...] = (OFF, AS_TRAINED)
    split: str = "val"
    statistics: str | None = None
    recalibrate: int = 0
    save: bool = False
    generate: int = 0
    base: bool = False
    shows_codecs: bool = True
    finds_own_data: bool = True


@dataclasses.dataclass(frozen=True)
class GenerateRequest:
    """A request to continue a text, or to answer messages.

    Attributes:
        tokens: The most new tokens.
        codec: The codec on the links, or None for the default.
        chat: Whether the prompt is a user's message.
        system: The system prompt; "" is none. For a message, None is that of the training data.
        base: Whether the base model answers, without the adapters.
        converses: Whether the messages come from stdin, one after the other, instead of ``prompt``.
    """

    prompt: str
    tokens: int = 100
    codec: str | None = None
    temperature: float = 0.0
    top_p: float = 1.0
    seed: int = 0
    chat: bool = False
    system: str | None = None
    base: bool = False
    converses: bool = False


@dataclasses.dataclass(frozen=True)
class DoctorRequest:
    """A request to measure the machines, links and stages of a run without training."""


class Reason(enum.StrEnum):
    """The labels of a preset's lines that only give reasons, which a calm screen leaves out.

    ``run.json`` stores the lines as plain strings, so a label stands in for the mark of a detail.
    """

    METHOD = "method:"
    DATA = "data:"
    STEPS = "steps:"
    RESULT = "result:"
    EXPORT = "export:"
    ARRANGEMENT = "arrangement:"


class Rearrangement(NamedTuple):
    """What a run that has begun asks of its next arrangement.

    Attributes:
        uses_all: Whether each machine takes part if it can, and not only if that is faster.
        replicas: The number of replicas to keep if the machines allow it.
        stages: The processes of a replica to keep instead, if the machines allow it.
        processes: The processes of each machine, if the settings are a whole layout already.
        steps_left: If the last machine is on trial, the steps in which it has to save time.
        is_returning: Whether the machine on trial has trained in the run before.
    """

    uses_all: bool = True
    replicas: int | None = None
    stages: int | None = None
    processes: Sequence[int] = ()
    steps_left: int = 0
    is_returning: bool = False


@dataclasses.dataclass(frozen=True)
class ArrangeRequest:
    """A request to measure the machines, and to choose the settings with which they train.

    Attributes:
        values: The settings by name, as the user and a preset have given them.
        prefers_bf16: Whether frozen weights are in bfloat16 if 16 bits are faster on any GPU.
        lines: The choices of a preset, which are shown before the others.
        sent: The folder of the model and whether its head is untied, if stages are sent from it.
        fewer_targets: The ``lora.targets`` to take if adapters on a model's experts are too large.
        open_batch: The fields of a preset's ``OpenBatch``, if a deep pipeline may enlarge it.
        again: The fields of a ``Rearrangement``, if the run has begun.
        uses_all: Whether every machine has to take part in the first arrangement.
    """

    values: dict[str, Any]
    prefers_bf16: bool = False
    lines: Sequence[str] = ()
    sent: Sequence[Any] = ()
    fewer_targets: str | None = None
    open_batch: Sequence[Any] = ()
    again: Sequence[Any] = ()
    uses_all: bool = False

    @property
    def of_survey(self) -> dict[str, Any]:
        """The settings of the job itself, which has one process on each machine."""
        return {n: x for n, x in self.values.items() if not n.startswith(_CHOSEN)} | {"nproc": 1}


#: The jobs that read a trained run, and leave it as it is.
StoredRunRequest = EvalRequest | GenerateRequest
#: None stands for training.
Request = StoredRunRequest | DoctorRequest | ArrangeRequest | None


def as_json(request: Request) -> dict[str, Any] | None:
    """Return a request as JSON values, for ``from_json``."""
    return None if request is None else {"does": type(request).__name__, **vars(request)}


def from_json(values: Mapping[str, Any] | None) -> Request:
    """Return the request that ``as_json`` has converted."""
    if values is None:
        return None
    fields = {name: value for name, value in values.items() if name != "does"}
    if values["does"] == GenerateRequest.__name__:
        return GenerateRequest(**fields)
    if values["does"] == DoctorRequest.__name__:
        return DoctorRequest()
    if values["does"] == ArrangeRequest.__name__:
        return ArrangeRequest(**fields)
    return EvalRequest(**{**fields, "codecs": tuple(fields["codecs"])})

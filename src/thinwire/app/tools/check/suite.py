"""Run all requirements on a codec, scheme, exchange or optimizer, and collect the results."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from types import ModuleType
from typing import Any, NoReturn

from thinwire.app.tools.check import (
    codec_bytes,
    codec_values,
    exchanges,
    optimizers,
    scheme_ends,
    scheme_state,
    training,
)
from thinwire.app.tools.check.requirement import NotApplicable, Requirement, Result, evaluate
from thinwire.codecs import Codec
from thinwire.data_parallel.exchanges import Exchange
from thinwire.optim import OptimizerSpec, optimizer
from thinwire.schemes import Scheme
from thinwire.utils import spec
from thinwire.utils.errors import SpecError

#: The kinds of objects that can be checked.
Subject = Codec | Scheme | Exchange | OptimizerSpec
_KINDS: dict[type, str] = {
    Codec: "codec",
    Scheme: "scheme",
    Exchange: "exchange",
    OptimizerSpec: "optimizer",
}


def _defined_in(*modules: ModuleType) -> tuple[Requirement[Any], ...]:
    """Return the requirements of these modules, in the order of their definitions."""
    values = (value for module in modules for value in vars(module).values())
    return tuple(value for value in values if isinstance(value, Requirement))


OF_CODECS = (*_defined_in(codec_values, codec_bytes), training.delta, training.of_codec)
OF_SCHEMES = (*_defined_in(scheme_ends, scheme_state), training.of_scheme)


@dataclasses.dataclass(frozen=True)
class Report:
    """The results of all requirements on one codec, scheme, exchange or optimizer."""

    spec: str
    kind: str
    results: tuple[Result, ...]

    @property
    def failed(self) -> list[str]:
        """The names of the violated requirements."""
        return [result.requirement for result in self.results if result.status == "failed"]


def read(text: str) -> Subject:
    """Parse a spec string. Raises SpecError; for an unknown name, with suggestions from codecs and
    schemes."""
    try:
        value: Subject = spec.parse(text)
    except SpecError:
        if text.partition("(")[0].strip() not in spec.names("optimizer"):
            raise
        value = optimizer(text)
    return value


def get_requirements(value: Subject) -> tuple[Requirement[Any], ...]:
    """Return the requirements that apply to ``value``."""
    if isinstance(value, OptimizerSpec):
        return _defined_in(optimizers)
    if isinstance(value, Exchange):
        takes_local_steps = value.averages == "progress"
        return exchanges.OF_PROGRESS if takes_local_steps else _defined_in(exchanges)
    if isinstance(value, Scheme):
        return OF_SCHEMES
    return OF_CODECS if value.alone else tuple(map(_left_out, OF_CODECS))


def _left_out(requirement: Requirement[Codec]) -> Requirement[Codec]:
    """Return a requirement that reports itself as not applicable, for codecs that need another
    link's frames."""

    def why(codec: Codec) -> NoReturn:
        raise NotApplicable("it codes no tensor by itself: it needs another link's frames")

    return (
        requirement
        if requirement is codec_values.spec
        else Requirement(requirement.name, requirement.says, why)
    )


def examine(text: str, progress: Callable[[str], None] = lambda requirement: None) -> Report:
    """Check all requirements on the object that a spec string names.

    ``progress`` is called with the name of each requirement before it is checked. Raises SpecError
    if the string is invalid.
    """
    value = read(text)
    results = []
    for current in get_requirements(value):
        progress(current.name)
        results.append(evaluate(current, value))
    kind = next(name for base, name in _KINDS.items() if isinstance(value, base))
    return Report(text, kind, tuple(results))

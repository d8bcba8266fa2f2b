"""The registry of optimizers: any torch optimizer, by a spec such as ``adamw(betas=0.9/0.999)``.

The options of a spec are the arguments of the optimizer's constructor.
"""

from __future__ import annotations

import dataclasses
import functools
import inspect
import operator
import types
import typing
from collections.abc import Callable, Iterable, Mapping
from typing import Any, ClassVar, TypeVar

import torch

from thinwire.utils.spec import Named, parse, register

#: Creates an optimizer from parameters or groups of them, a learning rate and options.
Make = Callable[..., torch.optim.Optimizer]
T = TypeVar("T", bound=Make)

#: Arguments that the run supplies to optimizers that take them.
_OF_THE_RUN = (
    "params",
    "lr",
    "weight_decay",
    "transport",
    "group",
    "seed",
    "deadline",
    "steps_of_epoch",
)
_PLAIN = (bool, int, float, str)


@dataclasses.dataclass(frozen=True)
class OptimizerSpec(Named):
    """A registered optimizer with its options; derived classes have a field for each."""

    make: ClassVar[Make]
    takes: ClassVar[frozenset[str]]

    @property
    def exchanges(self) -> bool:
        """Whether it averages over replicas itself, for which it takes a transport."""
        return "transport" in self.takes

    @property
    def takes_closures(self) -> bool:
        """Whether it computes gradients itself, by ``step(closure, full)``, as HALP does."""
        return "steps_of_epoch" in self.takes

    def over(self, params: Iterable[Any], lr: float, **given: Any) -> torch.optim.Optimizer:
        """Create the optimizer for ``params``, as torch's optimizers take them.

        ``given`` holds arguments from the run, such as ``transport``, for those that take them.
        """
        options = {field.name: getattr(self, field.name) for field in dataclasses.fields(self)}
        given = {name: value for name, value in given.items() if name in self.takes}
        return type(self).make(params, lr=lr, **given, **options)


def optimizer(spec: str) -> OptimizerSpec:
    """Return the optimizer that a string names, such as ``sgd(momentum=0.8)``; raises SpecError."""
    value: OptimizerSpec = parse(spec, "optimizer")
    return value


def register_optimizer(name: str, *, yields: bool = False, **defaults: Any) -> Callable[[T], T]:
    """Return a decorator that registers an optimizer for use in spec strings.

    Decorate a subclass of ``torch.optim.Optimizer``, or a function that returns an optimizer. It
    must take ``params`` and ``lr``. Its other arguments become options of the spec string if they
    are numbers, strings, booleans, tuples of numbers or codecs. The exceptions are those that the
    training run supplies: ``weight_decay``, ``transport``, ``group``, ``seed``, ``deadline`` and
    ``steps_of_epoch``. An optimizer that takes ``transport`` communicates with the other replicas
    by itself; see docs/library/plugins.md.

    Args:
        name: The name in spec strings, of the form ``[a-z][a-z0-9_-]*``.
        yields: Whether an optimizer that is registered later may take over the name.
        **defaults: Values that replace the defaults of some options.

    Returns:
        A decorator that registers the class or function and returns it unchanged.

    Raises:
        ValueError: If the name is invalid, reserved or taken, if the optimizer does not take
            ``lr``, if it has a required argument that a string cannot express, or if ``defaults``
            names an unknown option.

    Example::

        @tw.register_optimizer("heavy-ball", momentum=0.95)
        def heavy_ball(params, lr, momentum=0.9):
            return torch.optim.SGD(params, lr=lr, momentum=momentum)

        spec = tw.parse("heavy-ball(momentum=0.8)", "optimizer")
    """

    def add(make: T) -> T:
        arguments = _arguments(make)
        if "lr" not in arguments:
            raise ValueError(f"{make.__name__} does not take lr, which every optimizer needs")
        hints = _hints(make)
        fields = []
        for argument in arguments.values():
            if argument.name in _OF_THE_RUN:
                continue
            default = defaults.get(argument.name, argument.default)
            kind = _kind(hints.get(argument.name), default)
            if kind is Named and isinstance(default, str):
                default = parse(default)
            if kind is not None:
                fields.append(_field(argument.name, kind, default))
            elif default is inspect.Parameter.empty:
                raise ValueError(
                    f"{make.__name__}: a string cannot express {argument.name}; give it a default"
                )
        unknown = sorted(set(defaults) - {field[0] for field in fields})
        if unknown:
            raise ValueError(f"{make.__name__} has no option {unknown[0]!r}")
        spec_class = dataclasses.make_dataclass(
            make.__name__,
            sorted(fields, key=lambda field: field[2].default is not dataclasses.MISSING),
            bases=(OptimizerSpec,),
            namespace={"make": staticmethod(make), "takes": frozenset(arguments)},
            frozen=True,
        )
        spec_class.__module__, spec_class.__qualname__ = make.__module__, make.__qualname__
        register("optimizer", name, yields=yields)(spec_class)
        return make

    return add


def _field(name: str, kind: Any, default: Any) -> tuple[str, Any, Any]:
    missing = default is inspect.Parameter.empty
    return name, kind, dataclasses.field(default=dataclasses.MISSING if missing else default)


def _sources(make: Make) -> list[Any]:
    """Return the functions whose arguments ``make`` takes.

    For a class these are its constructor and those of its bases, as far as each passes on
    ``**kwargs``.
    """
    if not isinstance(make, type):
        return [make]
    constructors = []
    for base in make.__mro__:
        if "__init__" in vars(base):
            constructors.append(vars(base)["__init__"])
            parameters = inspect.signature(constructors[-1]).parameters.values()
            if inspect.Parameter.VAR_KEYWORD not in {p.kind for p in parameters}:
                break
    return constructors


def _arguments(make: Make) -> Mapping[str, inspect.Parameter]:
    """Return the arguments that ``make`` takes by name."""
    arguments: dict[str, inspect.Parameter] = {}
    for function in _sources(make):
        for name, argument in inspect.signature(function).parameters.items():
            if name != "self" and argument.kind in (
                argument.POSITIONAL_OR_KEYWORD,
                argument.KEYWORD_ONLY,
            ):
                arguments.setdefault(name, argument)
    return arguments


def _hints(make: Make) -> dict[str, Any]:
    """Return the type hints of the arguments, where these can be resolved."""
    merged: dict[str, Any] = {}
    for function in _sources(make):
        try:
            hints = typing.get_type_hints(function)
        except (NameError, TypeError, AttributeError):  # names imported for type checkers only
            continue
        merged = hints | merged
    return merged


def _kind(hint: Any, default: Any) -> Any:
    """Return the type of an option as specs know it; None if a string cannot express it."""
    if typing.get_origin(hint) is tuple or isinstance(default, tuple):
        return tuple[float, ...]
    is_union = typing.get_origin(hint) in (typing.Union, types.UnionType)
    leaves = typing.get_args(hint) if is_union else (hint,)
    if any(isinstance(leaf, type) and issubclass(leaf, Named) for leaf in leaves):
        return Named
    if typing.get_origin(hint) is typing.Literal:
        return hint
    plain = [kind for kind in _PLAIN if kind in leaves] or [k for k in _PLAIN if type(default) is k]
    return functools.reduce(operator.or_, plain) if plain else None

"""Sources of predictions: ids, which index tables, and vectors, the inputs of linear maps.

A source of ids names the tensors that it takes from the step's ``context``, and computes an id for
each position of each row. Positions are the second dimension of a tensor [rows, positions, width],
or the pixels of one [rows, channels, height, width].
"""

from __future__ import annotations

import dataclasses
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping

import torch
from torch import Tensor

from thinwire.utils import spec
from thinwire.utils.errors import SpecError

Context = Mapping[str, Tensor]

#: The inputs of maps: for a change, its reference; for a gradient, its activation as both ends have
#: it.
DRIFT, ACTIVATION = "drift", "activation"
_VECTORS = (DRIFT, ACTIVATION)
OFF = "off"


class Source(ABC):
    """Base class of prediction sources, which assign an id to each position of a tensor.

    Both ends of a link use the ids to index their prediction tables. A subclass implements ``ids``
    and is registered with ``register_source``, which has an example.

    Attributes:
        required_context: The names of the tensors in the step's ``context`` that the source uses.
    """

    required_context: tuple[str, ...] = ()

    @abstractmethod
    def ids(self, context: Context, rows: int, positions: int) -> Tensor:
        """Compute the id of each position.

        Use only integer arithmetic, so that both ends of a link get the same result.

        Args:
            context: The tensors of the step's context for these rows, by name. Each is int64, of
                shape [rows] or [rows, at least ``positions``].
            rows: The number of rows.
            positions: The number of positions in each row.

        Returns:
            The ids, int64 [rows, positions]. A negative value means that the position has no id.
        """


_SOURCES: dict[str, Source] = {}


def register_source(name: str) -> Callable[[type[Source]], type[Source]]:
    """Return a class decorator that registers a custom prediction source.

    The class derives from ``thinwire.Source`` and is instantiated once, without arguments.

    Args:
        name: The name of the source in the ``by`` option of a scheme, as in ``by=name+token``.

    Returns:
        A decorator that registers the class and returns it.

    Raises:
        ValueError: If the name is ``off``, ``drift`` or ``activation``, which are reserved.
        TypeError: If ``required_context`` of the class is not a tuple of strings.

    Example::

        @tw.register_source("pair")
        class Pair(tw.Source):
            required_context = ("token",)

            def ids(self, context, rows, positions):
                token = context["token"][:, :positions]
                return (257 * token + token.roll(1, dims=1)) % 4096

        scheme = tw.scheme("predicted(int2,by=pair)")
    """

    def add(cls: type[Source]) -> type[Source]:
        if name in (OFF, *_VECTORS):
            raise ValueError(f"{name!r} is the name of a built-in source")
        names: object = cls.required_context
        if not isinstance(names, tuple) or not all(isinstance(x, str) for x in names):
            raise TypeError(
                f"required_context of {cls.__name__} must be a tuple of names such as ('token',)"
            )
        _SOURCES[name] = cls()
        spec.note(cls.__module__, name)
        return cls

    return add


@dataclasses.dataclass(frozen=True)
class SourceSet:
    """The parsed ``by=`` option of a scheme, which lists the sources that it predicts from."""

    ids: tuple[Source, ...] = ()
    vectors: frozenset[str] = frozenset()

    def __bool__(self) -> bool:
        return bool(self.ids or self.vectors)

    @property
    def required_context(self) -> frozenset[str]:
        """The names of the tensors in ``context`` that the sources need."""
        return frozenset(name for source in self.ids for name in source.required_context)


def is_source(name: str) -> bool:
    """Return whether a source of ids is registered by this name."""
    return name in _SOURCES


def sources(text: str) -> SourceSet:
    """Parse names of sources such as ``target+token``; ``off``: none. Raises SpecError."""
    names = text.split("+")
    if names == [OFF]:
        return SourceSet()
    for name in names:
        if name not in _SOURCES and name not in _VECTORS:
            available = ", ".join([*sorted([*_SOURCES, *_VECTORS]), OFF])
            raise SpecError(f"nothing is predicted by {name!r}; known: {available}")
        if names.count(name) > 1:
            raise SpecError(f"by={text}: {name} is named twice")
    vectors = frozenset(names) & frozenset(_VECTORS)
    return SourceSet(tuple(_SOURCES[name] for name in names if name not in vectors), vectors)


def tables_of(text: str) -> str:
    """Return the names in a ``by=`` option, such as ``token+drift``, that stand for lookup tables.

    The names are joined by ``+``. If there are none, the result is ``off``.
    """
    return "+".join(name for name in text.split("+") if name not in _VECTORS) or OFF


def _spread(ids: Tensor, positions: int) -> Tensor:
    """Expand ids [rows], or cut ids [rows, at least ``positions``], to [rows, positions]."""
    if ids.dim() == 1:
        return ids[:, None].expand(-1, positions)
    return ids if ids.shape[1] == positions else ids[:, :positions]


@register_source("token")
class Token(Source):
    """The token at a position."""

    required_context = ("token",)

    def ids(self, context: Context, rows: int, positions: int) -> Tensor:
        return _spread(context["token"], positions)


@register_source("previous")
class Previous(Source):
    """The token before the position."""

    required_context = ("token",)

    def ids(self, context: Context, rows: int, positions: int) -> Tensor:
        token = _spread(context["token"], positions)
        return torch.nn.functional.pad(token, (1, -1), value=-1) if positions else token


@register_source("target")
class Target(Source):
    """The token to be predicted at the position, or an image's class."""

    required_context = ("target",)

    def ids(self, context: Context, rows: int, positions: int) -> Tensor:
        return _spread(context["target"], positions)


@register_source("position")
class Position(Source):
    """The position's index."""

    def ids(self, context: Context, rows: int, positions: int) -> Tensor:
        return torch.arange(positions).expand(rows, -1)


@register_source("mean")
class Mean(Source):
    """The same id for all positions."""

    def ids(self, context: Context, rows: int, positions: int) -> Tensor:
        return torch.zeros(rows, positions, dtype=torch.int64)

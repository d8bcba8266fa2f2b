"""The inputs for all requirements: tensors and steps that are the same each time."""

from __future__ import annotations

import functools
import random
from collections.abc import Iterator, Mapping, Sequence

import torch
from torch import Tensor

from thinwire.codecs import Codec
from thinwire.schemes import Visit

FLOATS = (torch.float32, torch.bfloat16, torch.float16, torch.float64)

#: The smallest first: without dimensions, empty, odd, longer than a group or a block of codes.
SHAPES = (
    (),
    (0,),
    (0, 5),
    (5, 0),
    (2, 3, 0),
    (1,),
    (3, 1),
    (7,),
    (3, 5, 7),
    (2, 3, 5, 7),
    (1, 257),
)

#: The positions and features of a tensor at an edge.
POSITIONS, FEATURES = 6, 4
WIDTH = POSITIONS * FEATURES


def normal(*shape: int, seed: int = 0) -> Tensor:
    """Return standard normal float32 values, without using torch's global generator."""
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed), dtype=torch.float32)


def describe(x: Tensor, **options: object) -> str:
    """Return a tensor's dtype and shape as text, with those options of the call that are not
    None."""
    given = {name: value for name, value in options.items() if value is not None}
    suffix = "".join(f", {name} {value}" for name, value in given.items())
    return f"{str(x.dtype).removeprefix('torch.')} {tuple(x.shape)}{suffix}"


def seeds(count: int) -> Tensor:
    """Return one seed for each row."""
    return torch.arange(count, dtype=torch.int64) * 11 + 3


def encode(
    codec: Codec, x: Tensor, lengths: Sequence[int] | None = None, seed: int | Tensor = 0
) -> Tensor:
    """Return the payload of a copy of ``x``; another requirement checks that the input is
    unchanged."""
    return codec.encode(x.clone(memory_format=torch.contiguous_format), None, lengths, seed)


def round_trip(codec: Codec, x: Tensor, seed: int | Tensor = 0) -> Tensor:
    """Encode ``x`` and return the decoded values."""
    return codec.decode(encode(codec, x, seed=seed), x.shape, x.dtype)


def relative_error(x: Tensor, y: Tensor) -> float:
    """Return the norm of the error relative to that of ``x``."""
    x, y = x.double(), y.double()
    return float((x - y).norm() / x.norm())


class Everything(Mapping[str, Tensor]):
    """A context with any tensor that a scheme may take: int64 [rows, POSITIONS]."""

    def __init__(self, rows: int) -> None:
        self._ids = torch.arange(rows * POSITIONS).view(rows, POSITIONS) % 5

    def __getitem__(self, name: str) -> Tensor:
        return self._ids

    def __iter__(self) -> Iterator[str]:
        return iter(())

    def __len__(self) -> int:
        return 0


def make_visit(keys: Sequence[int] | None, lengths: Sequence[int], number: int = 0) -> Visit:
    """Return the visit of rows of ``WIDTH`` values."""
    context = Everything(len(lengths))
    sample_ids = torch.tensor(
        [1000 * number + row for row in range(len(lengths))], dtype=torch.int64
    )
    padded = any(n != WIDTH for n in lengths)
    return Visit(None if keys is None else tuple(keys), tuple(lengths), sample_ids, padded, context)


Step = list[tuple[Visit, Tensor]]


@functools.cache
def steps(count: int) -> list[Step]:
    """Return steps of several micro-batches; their tensors [rows, POSITIONS, FEATURES] are
    read-only.

    They include samples that recur, also within a step, rows of different lengths, and sudden
    changes.
    """
    return [_step(number) for number in range(count)]


def _step(number: int) -> Step:
    chance = random.Random(number)
    step = []
    for _ in range(1 if number == 0 else chance.choice([1, 2, 3])):
        rows = 1 if number == 0 else chance.choice([1, 2, 3])
        keys = [chance.randrange(8) - 2 for _ in range(rows)]
        is_whole = number < 2 or chance.random() < 0.5
        positions = [POSITIONS if is_whole else chance.randrange(POSITIONS + 1) for _ in keys]
        visit = make_visit(keys, [n * FEATURES for n in positions], number)
        step.append((visit, _values(keys, chance)))
    return step


def _values(keys: Sequence[int], chance: random.Random) -> Tensor:
    """Return one row for each sample: values of its own, with some drift."""
    rows = []
    for key in keys:
        generator = random.Random(key)
        drift = 10.0 if chance.random() < 0.05 else 0.1
        rows.append(
            [generator.uniform(-1, 1) + drift * chance.uniform(-1, 1) for _ in range(WIDTH)]
        )
    return torch.tensor(rows, dtype=torch.float32).view(len(keys), POSITIONS, FEATURES)


def describe_microbatch(visit: Visit, x: Tensor) -> str:
    """Return a micro-batch's shape, samples and lengths as text."""
    lengths = list(visit.lengths) if visit.padded else "whole"
    keys = "none" if visit.keys is None else list(visit.keys)
    return describe(x, samples=keys, lengths=lengths)

"""The arithmetic of the codec ``entropy``: the torch twin of ``csrc/entropy.h``.

A value becomes the symbol ``round(x / step)``. Its class, the sum of its token's and its channel's,
selects one of 20 fixed distributions: Student's t with 8 degrees of freedom, whose mean magnitude
is ``2 ** (class / 2 - 4)`` steps. A symbol that is too rare in its class is an escape, and the
value is sent as a float32.

Symbols are coded by rANS (Duda 2013, arXiv 1311.2540) with 4,096 slots. Value ``i`` of a block of
tokens uses state ``i % 32``. States lie in [2**15, 2**31), and begin and end at 2**15. A block's
16-bit words are its 32 states, then the words that refill them, in the order of decoding.
"""

from __future__ import annotations

import functools
import math
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from thinwire.native.tokens import GROUP, OCTAVE, logarithm, power, store

CLASSES, UNIT_CLASS = 20, 8  # the latter has a mean magnitude of one step
#: The units of ``cost`` in a bit.
BIT = 2 * OCTAVE
STATE_WORDS = 2 * GROUP

_SLOT_BITS, _SLOTS, _LEAST_STATE = 12, 1 << 12, 1 << 15
_ESCAPE = -128
_BLOCK_VALUES = 1 << 16  # the twin codes all blocks side by side
_MEAN_MAGNITUDE = 0.8839  # of the distribution at a scale of 1


class Model(NamedTuple):
    """The classes of a message's tokens and channels, both int32, and its step."""

    tokens: NDArray[np.int32]
    channels: NDArray[np.int32]
    step: float


def inverse(step: float) -> float:
    """Return the factor that turns values into steps, or 0 if float32 cannot hold it."""
    return float(np.float32(1 / step)) if step <= 2.0**126 else 0.0


class Streams(NamedTuple):
    """The words of all blocks, the number of words in each, and the escaped values."""

    words: NDArray[np.uint16]
    block_words: NDArray[np.int64]
    escapes: NDArray[np.float32]


class Tables(NamedTuple):
    """The int32 tables of all classes.

    Attributes:
        codes: For each symbol from -128 to 128, its first slot, its number of slots from bit 12
            on, and the sign bit if it is an escape.
        costs: For each symbol, its size in units of ``BIT``.
        symbols: For each slot, its offset among the slots of its symbol, their number from bit 12
            on, and the symbol from bit 24 on.
    """

    codes: NDArray[np.int32]
    costs: NDArray[np.int32]
    symbols: NDArray[np.int32]


def block_tokens(width: int) -> int:
    """Return the number of tokens in a block."""
    return max(1, _BLOCK_VALUES // width)


def _frequencies(index: int) -> NDArray[np.int64]:
    """Return a class's slots for the symbols from -128, the escape, to 127."""
    t = np.arange(-127.5, 128) * _MEAN_MAGNITUDE / power((index - UNIT_CLASS) * OCTAVE // 2)
    sine = t / np.sqrt(8 + t * t)
    rest = 1 - sine * sine
    expected = np.diff(sine * (1 + rest * (1 / 2 + rest * (3 / 8 + rest * 5 / 16)))) * _SLOTS / 2
    expected[expected < 0.25] = 0
    expected = np.concatenate([[max(_SLOTS - math.fsum(expected), 0.25)], expected])
    # Each symbol has one slot, and the others are shared in proportion to what it still lacks.
    has_slot, lacking = expected > 0, np.maximum(expected - 1, 0).cumsum()
    shared = np.rint(lacking / lacking[-1] * (_SLOTS - has_slot.sum())).astype(np.int64)
    frequencies: NDArray[np.int64] = has_slot + np.diff(shared, prepend=0)
    return frequencies


@functools.cache
def tables() -> Tables:
    """Return the tables, which are equal on all machines."""
    codes, costs, symbols = [], [], []
    for index in range(CLASSES):
        slots = _frequencies(index)
        starts = slots.cumsum() - slots
        coded_as = np.append(np.where(slots > 0, np.arange(256), 0), 0)
        is_escape = coded_as == 0
        codes.append((starts | slots << _SLOT_BITS)[coded_as] - (is_escape * (1 << 31)))
        # The logarithm of the square has twice the units, and rounds the cost up.
        costs.append(-logarithm(np.square(slots[coded_as] / _SLOTS)) + is_escape * 32 * BIT)
        owner = np.arange(256).repeat(slots)
        offsets = np.arange(_SLOTS) - starts[owner]
        symbols.append(offsets | slots[owner] << _SLOT_BITS | (owner + _ESCAPE) << 24)
    return Tables(*(np.stack(table).astype(np.int32) for table in (codes, costs, symbols)))


def magnitudes(
    x: Tensor, factors: NDArray[np.float32]
) -> tuple[NDArray[np.int32], NDArray[np.int32]]:
    """Return the sums of ``256 * |x| * factors``, at most 4,095 each, by token and by channel."""
    units = (x.float().abs() * torch.from_numpy(factors)[:, None] * 256).clamp(max=4095).round()
    whole = units.int()
    return whole.sum(1).int().numpy(), whole[: 1 << 19].sum(0).int().numpy()


def _classes(model: Model) -> Tensor:
    return torch.from_numpy(model.tokens[:, None] + model.channels).clamp(0, CLASSES - 1)


def _entries(x: Tensor, classes: Tensor, model: Model, table: NDArray[np.int32]) -> Tensor:
    symbols = (x.float() * inverse(model.step)).clamp(-128, 128).round().int()
    return torch.from_numpy(table)[classes, symbols + 128]


def cost(x: Tensor, model: Model, stride: int) -> int:
    """Return the size of every ``stride``-th group of 32 values, in units of ``BIT``."""
    values, classes = (whole.view(-1, GROUP)[::stride] for whole in (x, _classes(model)))
    return int(_entries(values, classes, model, tables().costs).sum())


def _to_steps(values: Tensor, padding: int) -> Tensor:
    """Lay out ``values`` [tokens, width] as [steps, blocks, 32], with ``padding`` at the end."""
    count, width = values.shape
    tokens = min(count, block_tokens(width))
    padded = torch.nn.functional.pad(values, (0, 0, 0, -count % tokens), value=padding)
    return padded.view(-1, tokens * width // GROUP, GROUP).transpose(0, 1).contiguous()


def encode(x: Tensor, model: Model, capacity: int) -> Streams | None:
    """Code the tokens ``x``; the result may be None if it takes more than ``capacity`` bytes."""
    entries = _entries(x, _classes(model), model, tables().codes)
    frequencies = _to_steps(entries >> _SLOT_BITS & _SLOTS - 1, _SLOTS).long()  # keeps a state
    starts = _to_steps(entries & _SLOTS - 1, 0)
    limits = frequencies << 31 - _SLOT_BITS
    states = torch.full(starts.shape[1:], _LEAST_STATE)
    words = torch.empty_like(frequencies)
    for step in reversed(range(len(starts))):
        words[step] = states
        states = torch.where(states >= limits[step], states >> 16, states)
        frequency = frequencies[step]
        states = states + states // frequency * (_SLOTS - frequency) + starts[step]
    heads = torch.stack([states & 0xFFFF, states >> 16], 2).flatten(1)
    is_sent = torch.cat([heads >= 0, (words >= limits).transpose(0, 1).flatten(1)], 1)
    sent = torch.cat([heads, words.transpose(0, 1).flatten(1) & 0xFFFF], 1)[is_sent]
    escapes = x[entries < 0].float()
    return Streams(sent.numpy().astype(np.uint16), is_sent.sum(1).numpy(), escapes.numpy())


def decode(streams: Streams, model: Model, y: Tensor) -> bool:
    """Decode into the tokens ``y``, and return whether the streams were consistent."""
    words = torch.from_numpy(np.append(streams.words, 0).astype(np.int64))
    ends = torch.from_numpy(streams.block_words.cumsum())[:, None]
    first = ends - torch.from_numpy(streams.block_words)[:, None] + 2 * torch.arange(GROUP)
    states, last = words[first] | words[first + 1] << 16, first[:, -1:] + 1
    if bool(((states < _LEAST_STATE) | (states >= 1 << 31)).any()):
        return False
    table, classes = torch.from_numpy(tables().symbols).flatten().long(), _classes(model)
    offsets = _to_steps(classes << _SLOT_BITS, -1)
    is_padding = offsets < 0
    entries = torch.empty(offsets.shape, dtype=torch.int64)
    for step in range(len(offsets)):
        entries[step] = entry = table[offsets[step] + (states & _SLOTS - 1)]
        after = (entry >> _SLOT_BITS & _SLOTS - 1) * (states >> _SLOT_BITS) + (entry & _SLOTS - 1)
        states = torch.where(is_padding[step], states, after)
        is_low = states < _LEAST_STATE
        places = (last + is_low.cumsum(1)).clamp(max=len(words) - 1)
        states, last = torch.where(is_low, states << 16 | words[places], states), places[:, -1:]
    symbols = (entries >> 24).transpose(0, 1).flatten()[: y.numel()].view(y.shape)
    is_escape = symbols == _ESCAPE
    is_complete = torch.equal(last + 1, ends) and bool((states == _LEAST_STATE).all())
    if not is_complete or int(is_escape.sum()) != len(streams.escapes):
        return False
    values = symbols.float() * model.step
    values[is_escape] = torch.from_numpy(streams.escapes)
    store(values, y)
    return True

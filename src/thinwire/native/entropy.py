"""The arithmetic of the codec ``entropy``: the torch twin of ``csrc/entropy.h``.

A value becomes the symbol ``round(x / step)``. Its class, the sum of its token's and its channel's,
selects one of 20 fixed distributions: Student's t with 8 degrees of freedom, whose mean magnitude
is ``2 ** (class / 2 - 4)`` steps. A symbol that is too rare in its class is an escape, and the
value is sent as a float32.

With dither, the symbol is ``round(x / step + u)`` for uniform noise ``u`` between -1/2 and 1/2, and
decodes to ``(symbol - share * u) * step``. Each token has its own step and share. The distributions
are then those of such symbols, and go on to the class -8, since small values often become 1 or -1.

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

from thinwire.native import noise
from thinwire.native.tokens import GROUP, OCTAVE, logarithm, power, store

CLASSES, UNIT_CLASS = 20, 8  # the latter has a mean magnitude of one step
#: The classes below 0 that dithered symbols have.
LOWER_CLASSES = 8
#: The units of ``cost`` in a bit.
BIT = 2 * OCTAVE
STATE_WORDS = 2 * GROUP

_SLOT_BITS, _SLOTS, _LEAST_STATE = 12, 1 << 12, 1 << 15
_ESCAPE = -128
_FAR = 256  # steps, from which a value is an escape whatever its noise is
_BLOCK_VALUES = 1 << 16  # the twin codes all blocks side by side
_MEAN_MAGNITUDE = 0.8839  # of the distribution at a scale of 1


class Dither(NamedTuple):
    """The 32-bit seed of a message's noise, and each token's step and share, both float32."""

    seed: int
    steps: NDArray[np.float32]
    shares: NDArray[np.float32]

    @property
    def inverses(self) -> NDArray[np.float32]:
        """The ``inverse`` of each step."""
        inverses = np.where(self.steps <= 2.0**126, 1 / self.steps.astype(np.float64), 0)
        return inverses.astype(np.float32)

    def draw_noise(self, width: int) -> Tensor:
        """Return the noise of all tokens; a token's seed has its index in the lower 32 bits."""
        upper = (self.seed + 2**31) % 2**32 - 2**31  # as int32
        return noise.uniform((upper << 32) + torch.arange(len(self.steps)), width).sub_(0.5)

    def to_values(self, symbols: Tensor) -> Tensor:
        """Return the values for which the float32 ``symbols`` of all tokens stand."""
        subtracted = self.draw_noise(symbols.shape[1]) * torch.from_numpy(self.shares)[:, None]
        return (symbols - subtracted) * torch.from_numpy(self.steps)[:, None]


class Model(NamedTuple):
    """The classes of a message's tokens and channels, both int32, its step, and its dither."""

    tokens: NDArray[np.int32]
    channels: NDArray[np.int32]
    step: float
    dither: Dither | None = None

    @property
    def tables(self) -> Tables:
        """The tables of its symbols."""
        return tables(self.dither is not None)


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


def _probability_within(t: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return the probability between ``-t`` and ``t`` at a scale of 1, with the sign of ``t``."""
    sine = t / np.sqrt(8 + t * t)
    rest = 1 - sine * sine
    return sine * (1 + rest * (1 / 2 + rest * (3 / 8 + rest * 5 / 16)))


def _probabilities(index: int, is_dithered: bool) -> NDArray[np.float64]:
    """Return a class's probabilities of the symbols from -127 to 127."""
    magnitude = power((index - UNIT_CLASS) * OCTAVE // 2)
    if not is_dithered:
        t = np.arange(-127.5, 128) * _MEAN_MAGNITUDE / magnitude
        return np.diff(_probability_within(t)) / 2
    # A value goes to its two neighbours in proportion to its closeness. A symbol's probability is
    # therefore half the second difference of the mean distance between the values and a symbol.
    t = np.arange(-128, 129) * _MEAN_MAGNITUDE / magnitude
    rest = 8 / (8 + t * t)
    distances = t * _probability_within(t) + _MEAN_MAGNITUDE * rest * rest * rest * np.sqrt(rest)
    probabilities: NDArray[np.float64] = np.diff(distances, 2) * magnitude / _MEAN_MAGNITUDE / 2
    return probabilities


def _frequencies(index: int, is_dithered: bool) -> NDArray[np.int64]:
    """Return a class's slots for the symbols from -128, the escape, to 127."""
    expected = _probabilities(index, is_dithered) * _SLOTS
    expected[expected < 0.25] = 0
    expected = np.concatenate([[max(_SLOTS - math.fsum(expected), 0.25)], expected])
    # Each symbol has one slot, and the others are shared in proportion to what it still lacks.
    has_slot, lacking = expected > 0, np.maximum(expected - 1, 0).cumsum()
    shared = np.rint(lacking / lacking[-1] * (_SLOTS - has_slot.sum())).astype(np.int64)
    frequencies: NDArray[np.int64] = has_slot + np.diff(shared, prepend=0)
    return frequencies


@functools.cache
def tables(is_dithered: bool) -> Tables:
    """Return the tables from the lowest class on, which are equal on all machines."""
    codes, costs, symbols = [], [], []
    for index in range(-LOWER_CLASSES if is_dithered else 0, CLASSES):
        slots = _frequencies(index, is_dithered)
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
    """Return the row of the tables for each value."""
    lowest = 0 if model.dither is None else -LOWER_CLASSES
    classes = torch.from_numpy(model.tokens[:, None] + model.channels)
    return classes.clamp(lowest, CLASSES - 1) - lowest


def _to_units(x: Tensor, model: Model) -> Tensor:
    """Return the tokens ``x`` in steps, with their noise."""
    if model.dither is None:
        return x.float() * inverse(model.step)
    inverses = torch.from_numpy(model.dither.inverses)[:, None]
    return x.float() * inverses + model.dither.draw_noise(x.shape[1])


def _entries(units: Tensor, classes: Tensor, table: NDArray[np.int32]) -> Tensor:
    symbols = units.clamp(-128, 128).round().int()
    return torch.from_numpy(table)[classes, symbols + 128]


def _escape_values(x: Tensor, units: Tensor, model: Model) -> Tensor:
    """Return the float32 that is sent for each value of ``x`` if it is an escape."""
    if model.dither is None:
        return x.float()
    # Where the noise decides between a symbol and an escape, an exact escape would be a bias.
    is_near = (x.float() * torch.from_numpy(model.dither.inverses)[:, None]).abs() < _FAR
    rounded = model.dither.to_values(units.round() + 0.0)  # without -0
    largest = torch.finfo(torch.float32).max
    return torch.where(is_near, rounded.clamp(-largest, largest), x.float())


def cost(x: Tensor, model: Model, stride: int) -> int:
    """Return the size of every ``stride``-th group of 32 values, in units of ``BIT``."""
    units = _to_units(x, model).view(-1, GROUP)[::stride]
    classes = _classes(model).view(-1, GROUP)[::stride]
    return int(_entries(units, classes, model.tables.costs).sum())


def _to_steps(values: Tensor, padding: int) -> Tensor:
    """Lay out ``values`` [tokens, width] as [steps, blocks, 32], with ``padding`` at the end."""
    count, width = values.shape
    tokens = min(count, block_tokens(width))
    padded = torch.nn.functional.pad(values, (0, 0, 0, -count % tokens), value=padding)
    return padded.view(-1, tokens * width // GROUP, GROUP).transpose(0, 1).contiguous()


def encode(x: Tensor, model: Model, capacity: int) -> Streams | None:
    """Code the tokens ``x``; the result may be None if it takes more than ``capacity`` bytes."""
    units = _to_units(x, model)
    entries = _entries(units, _classes(model), model.tables.codes)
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
    escapes = _escape_values(x, units, model)[entries < 0]
    return Streams(sent.numpy().astype(np.uint16), is_sent.sum(1).numpy(), escapes.numpy())


def decode(streams: Streams, model: Model, y: Tensor) -> bool:
    """Decode into the tokens ``y``, and return whether the streams were consistent."""
    words = torch.from_numpy(np.append(streams.words, 0).astype(np.int64))
    ends = torch.from_numpy(streams.block_words.cumsum())[:, None]
    first = ends - torch.from_numpy(streams.block_words)[:, None] + 2 * torch.arange(GROUP)
    states, last = words[first] | words[first + 1] << 16, first[:, -1:] + 1
    if bool(((states < _LEAST_STATE) | (states >= 1 << 31)).any()):
        return False
    table, classes = torch.from_numpy(model.tables.symbols).flatten().long(), _classes(model)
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
    if model.dither is None:
        values = symbols.float() * model.step
    else:
        values = model.dither.to_values(symbols.float())
    values[is_escape] = torch.from_numpy(streams.escapes)
    store(values, y)
    return True

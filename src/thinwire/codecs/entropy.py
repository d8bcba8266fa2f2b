"""``entropy:BITS``: one step size for a whole message, and entropy coding; for activations.

1. The mean magnitudes of the tokens and of the channels are measured. They are sent in half
   octaves, and select the distribution by which each value is coded.
2. The finest step that keeps the message within its budget is searched for, on a sample.
3. Each value is rounded to the nearest multiple of the step, and coded by rANS.

No value is off by more than half a step. A value that is far beyond its token's and its channel's
magnitude, as in an attention sink, is sent apart as a float32, so it does not affect the step.
About half of the energy of activations lies in the channels' means, which
``predicted(entropy:BITS,by=mean)`` subtracts first. ``thinwire.native.entropy`` defines the
arithmetic.

``entropy:BITS,dither`` is for gradients. It rounds without a bias, as ``thinwire.codecs.dither``
explains, and gives the gradients of attention sinks finer steps.
"""

from __future__ import annotations

import dataclasses
import itertools
import math
import struct
from typing import Any, ClassVar

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from thinwire.codecs.budget import WIDTH_FIELD, BudgetCodec, Reader, hash_seeds, nibbles
from thinwire.codecs.dither import DitherFields, compute_shares, find_zero_vectors
from thinwire.native import entropy, token_kernels
from thinwire.native.entropy import BIT, CLASSES, STATE_WORDS, UNIT_CLASS, Dither, Model, Streams
from thinwire.native.tokens import GROUP, LOG_ZERO, OCTAVE, Norms, logarithm, power
from thinwire.utils.spec import register

_HEADER = struct.Struct("<iI")  # the logarithm of the step, and the number of escapes
_FINEST, _COARSEST = -126 * OCTAVE, 140 * OCTAVE  # steps; at the latter, all values become zero
_CLASS = OCTAVE // 2
_USUAL_CHANNEL = 5  # the class of a channel of average magnitude
_UNIT_TOKEN = UNIT_CLASS - _USUAL_CHANNEL  # the class of a token whose mean magnitude is one step
_ZERO_TOKEN = -16  # the lowest class of a token, at which all channels have the lowest distribution
_ZERO_DITHERED_TOKEN = _ZERO_TOKEN - entropy.LOWER_CLASSES
_LARGEST_SINK = _UNIT_TOKEN + 8  # 16 steps; with finer ones, many values would be escapes
_FEW_TOKENS = 16  # below which the classes of channels cost more than they save, and are not sent
_SAMPLE = 1 << 15  # values, at least
_MARGIN = 0.995  # of the budget, for the error of the sample


@register("codec", "entropy")
@dataclasses.dataclass(frozen=True)
class Entropy(BudgetCodec):
    """``bits`` for each value of a message at most, from 1 to 6, with all scales and headers.

    With ``dither``, the decoded values are unbiased.
    """

    dither: bool = False

    invalid_reason: ClassVar[str] = "damaged codes"

    @property
    def stochastic(self) -> bool:
        return self.dither

    @property
    def weighs_sinks(self) -> bool:
        return self.dither

    def encode_tokens(self, x: Tensor, norms: Norms, budget: int, seeds: Tensor) -> list[Any]:
        message = _Message(x, norms, self._plan_dither(x, seeds) if self.dither else None)
        count, width = x.shape
        blocks = -(-count // entropy.block_tokens(width))
        channel_bytes = width // 2 if count >= _FEW_TOKENS else 0
        side = _HEADER.size + count + channel_bytes + 4 * blocks
        states = 2 * STATE_WORDS * blocks
        capacity = max(budget - side, states + budget // 2 + 32)  # for a very small message
        if message.dither is not None:
            capacity -= message.dither.nbytes
        step = message.finest_step(capacity - states)
        for attempt in itertools.count():
            model = message.model(step)
            streams = token_kernels.entropy_encode(x, model, capacity)
            if streams is not None and streams.words.nbytes + streams.escapes.nbytes <= capacity:
                break
            assert step < _COARSEST
            step = min(step + (1 << attempt), _COARSEST)
        assert streams is not None
        header = _HEADER.pack(step, len(streams.escapes))
        channels = [nibbles(model.channels)] if count >= _FEW_TOKENS else []
        dither = [] if message.dither is None else message.limit_refinements(step).pack()
        sizes = streams.block_words.astype(np.uint32)
        return [
            header,
            model.tokens.astype(np.int8),
            *channels,
            sizes,
            streams.words,
            streams.escapes,
            *dither,
        ]

    def _plan_dither(self, x: Tensor, seeds: Tensor) -> DitherFields:
        """Return the dither for the tokens ``x``, with the refinements that its sinks deserve."""
        refinements = (logarithm(np.atleast_1d(self.sink_weights)) + _CLASS // 2) // _CLASS
        sinks = np.flatnonzero(refinements).astype(np.uint32)
        zero_vectors = find_zero_vectors(x, self.vector_width, self.token_width)
        seed, _ = hash_seeds(seeds)
        return DitherFields(seed, sinks, refinements[sinks].astype(np.uint8), *zero_vectors)

    def decode_tokens(self, reader: Reader, y: Tensor) -> bool:
        count, width = y.shape
        step, escaped = reader.unpack(_HEADER)
        tokens = reader.take(np.int8, count).astype(np.int32)
        channels = reader.nibbles(width) if count >= _FEW_TOKENS else np.full(width, _USUAL_CHANNEL)
        sizes = reader.take(np.uint32, -(-count // entropy.block_tokens(width))).astype(np.int64)
        words = reader.view(np.uint16, int(sizes.sum()))
        escapes = reader.take(np.float32, escaped)
        is_valid = _FINEST <= step <= _COARSEST and sizes.min() >= STATE_WORDS
        if not is_valid or not np.isfinite(escapes).all():
            return False
        model = Model(tokens, channels.astype(np.int32), _step_size(step))
        streams = Streams(words, sizes, escapes)
        if not self.dither:
            return token_kernels.entropy_decode(streams, model, y)
        dither = DitherFields.read(reader, count, width)
        if dither is None:
            return False
        model = model._replace(dither=_expand_dither(dither, step, tokens))
        if not token_kernels.entropy_decode(streams, model, y):
            return False
        dither.clear_zero_vectors(y)
        return True


def round_to_step(values: Tensor, payload: Tensor) -> Tensor:
    """Round float32 ``values`` to the step of a valid payload.

    The result is the same for values that were encoded into it and for those that it decodes to.
    """
    step = read_step_size(payload)
    return (values * entropy.inverse(step)).round_().add_(0.0).mul_(step)  # without -0


def read_step_size(payload: Tensor) -> float:
    """Return the step size of a valid payload."""
    header = payload[WIDTH_FIELD.size : WIDTH_FIELD.size + _HEADER.size]
    return _step_size(_HEADER.unpack(bytes(header.tolist()))[0])


def _step_size(step: int) -> float:
    """Return the float32 whose logarithm is ``step``, or 2**127 from there on."""
    return float(np.float32(power(min(step, 127 * OCTAVE))))


def _expand_dither(fields: DitherFields, step: int, classes: NDArray[np.int32]) -> Dither:
    """Return the dither of each token, from the logarithm of the step and the tokens' classes."""
    steps = np.full(len(classes), _step_size(step), np.float32)
    refined = step - _CLASS * fields.refinements.astype(np.int64)
    steps[fields.sinks] = power(refined.clip(_FINEST, 127 * OCTAVE))
    shares = compute_shares(_CLASS * (classes.astype(np.int64) - _UNIT_TOKEN))
    shares[classes <= _ZERO_DITHERED_TOKEN] = 0
    return Dither(fields.seed, steps, shares)


class _Message:
    """The tokens of a message, with the logarithms of their mean magnitudes."""

    def __init__(self, x: Tensor, norms: Norms, dither: DitherFields | None = None) -> None:
        self._x, (count, width) = x, x.shape
        self.dither = dither
        rms = norms.rms(width)
        factors = (1 / rms.clip(2.0**-126, 2.0**126)).astype(np.float32)
        by_token, by_channel = token_kernels.magnitudes(x, factors)
        self._magnitudes = logarithm(by_token / (256 * width * factors.astype(np.float64)))
        self._channels = np.full(width, _USUAL_CHANNEL, np.int32)
        if count >= _FEW_TOKENS:
            shares = by_channel / max(by_channel.sum(dtype=np.int64) / width, 1)
            classes = (logarithm(shares) + _CLASS // 2) // _CLASS + _USUAL_CHANNEL
            self._channels = classes.clip(0, 15).astype(np.int32)

    def model(self, step: int) -> Model:
        """Return the classes for the step whose logarithm is ``step``."""
        classes = self._classify_tokens(step)
        if self.dither is None:
            classes = classes.clip(_ZERO_TOKEN, CLASSES)
            return Model(classes.astype(np.int32), self._channels, _step_size(step))
        fields = self.limit_refinements(step)
        classes[fields.sinks] += fields.refinements
        tokens = classes.clip(_ZERO_DITHERED_TOKEN, CLASSES).astype(np.int32)
        return Model(tokens, self._channels, _step_size(step), _expand_dither(fields, step, tokens))

    def _classify_tokens(self, step: int) -> NDArray[np.int64]:
        return (self._magnitudes + (_CLASS // 2 - step)) // _CLASS + _UNIT_TOKEN

    def limit_refinements(self, step: int) -> DitherFields:
        """Return the dither without refinements of ``step`` that the symbols could not hold."""
        assert self.dither is not None
        limits = _LARGEST_SINK - self._classify_tokens(step)[self.dither.sinks]
        limits = np.minimum(limits, (step - _FINEST) // _CLASS)
        if not entropy.inverse(_step_size(step)):  # The last resort makes all values zero.
            limits[:] = 0
        refinements = limits.clip(0, self.dither.refinements).astype(np.uint8)
        return dataclasses.replace(self.dither, refinements=refinements)

    def finest_step(self, nbytes: int) -> int:
        """Return the logarithm of the finest step at which the symbols should fit ``nbytes``."""
        values, width = self._x.numel(), self._x.shape[1]
        stride = max(1, values // _SAMPLE)
        while math.gcd(stride, width // GROUP) > 1:  # so that all channels are sampled alike
            stride -= 1
        sampled = GROUP * len(range(0, values // GROUP, stride))
        bits = 8 * nbytes / values * (_MARGIN if stride > 1 else 1)
        found = self._magnitudes[self._magnitudes > LOG_ZERO]
        if not len(found):
            return _COARSEST
        # A normal value takes about 2.4 bits more than the logarithm of its magnitude in steps.
        step = int(found.sum()) // len(found) + round((2.4 - bits) * OCTAVE)
        too_fine, fitting = _FINEST - 1, _COARSEST
        for attempt in itertools.count():
            step = min(max(step, too_fine + 1), fitting - 1)
            cost = token_kernels.entropy_cost(self._x, self.model(step), stride)
            excess = (cost / BIT / sampled - bits) * OCTAVE  # in units of the step
            too_fine, fitting = (step, fitting) if excess > 0 else (too_fine, step)
            if -1 < excess <= 0 or fitting - too_fine == 1:
                break
            # At low rates a step gains less than that, so later attempts go further, then bisect.
            step += math.ceil(excess) << max(0, attempt - 1)
            step = step if too_fine < step < fitting else (too_fine + fitting) // 2
        return fitting

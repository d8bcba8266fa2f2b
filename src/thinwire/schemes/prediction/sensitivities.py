"""How much the loss feels an error in each token and in each channel, learned from gradients.

An error e changes the loss by about sum((g e)^2), for the gradient g. At a given number of bits,
that is least if step sizes are inversely proportional to the expected magnitudes of g.

Only the sender learns this, and it sends the weights that follow. The arithmetic gives the same
bits on every machine all the same, so that the bytes of a run do not depend on where it is coded.

A token's weight comes from tables by its id and its role. A linear probe of its activation would
need another pass over each message, and would save at most 0.05 bits more.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from thinwire.codecs.budget import to_tokens
from thinwire.native import token_kernels
from thinwire.native.tokens import OCTAVE, logarithm, power

#: Weights are sent as codes from 0 to 15. This one stands for a weight of 1.
NEUTRAL = 8
#: The logarithms of the ratios between neighbouring weights.
TOKEN_UNIT = 3 * OCTAVE // 8
CHANNEL_UNIT = OCTAVE // 4

#: The roles of a position. A shared prefix has no target in its row, and the first position of a
#: row is often an attention sink.
PROMPT, ANSWER, PREFIX, FIRST = range(4)
#: The squared norms of gradients that each role is taken to have at first, in octaves.
_INITIAL = (-1.0, 1.0, -1.0, -1.0)

_FLOOR = 0.01  # of the mean squared norm, since no token is taken to be worthless
_SURPRISE = 8.0  # The ratio to the expected squared norm is limited, since its tail is heavy.
_MOST_OCTAVES = 16.0
#: The observations that an entry seems to have at first, and the most that it counts.
_OF_ROLES = (16, 1024)
_OF_TOKENS = (4, 64)
_SMALL = 4  # A token is small if it is so many times smaller than the median.
_MAX_SHIFT = 5  # codes
_CHANNEL_STEPS = 16  # over which the magnitudes of the channels are averaged


class Observation(NamedTuple):
    """The roles, slots and gradient energies of tokens, and the magnitudes of their channels."""

    roles: NDArray[np.int64]
    slots: NDArray[np.int64]
    energies: NDArray[np.float64]
    channels: NDArray[np.int64]


def find_roles(target: NDArray[np.int64]) -> NDArray[np.int64]:
    """Return the role of each position from the targets [rows, positions]."""
    counts = target >= 0
    roles = np.where(counts, ANSWER, PROMPT).astype(np.int64)
    roles[~counts.any(1)] = PREFIX
    roles[:, 0] = np.where(counts[:, 0], ANSWER, FIRST)
    return roles


def observe(
    gradient: Tensor, places: NDArray[np.int64], roles: NDArray[np.int64], slots: NDArray[np.int64]
) -> Observation | None:
    """Measure the gradient of the tokens at ``places``; None if it is zero or not finite."""
    width = gradient.shape[-1]
    chosen = gradient.reshape(-1, width).index_select(0, torch.tensor(places))
    tokens = to_tokens(chosen.view(-1), width)
    norms = token_kernels.norms(tokens)
    if norms is None:
        return None
    rms = norms.rms(width)
    if not rms.any():
        return None
    # A token counts by the root of its norm, or a few would decide on all channels.
    factors = 1 / np.sqrt(rms * rms.max()).clip(2.0**-126, 2.0**126)
    _, channels = token_kernels.magnitudes(tokens, factors.astype(np.float32))
    return Observation(roles, slots, rms * rms, channels[:width].astype(np.int64))


class Sensitivity:
    """A model of the gradients' magnitudes. Its attributes are its state, all of them float64.

    The logarithm of a token's squared norm is taken to be the sum of an entry for its role, and of
    one for its slot in that role. The entries are the first rows of their tables, and their
    numbers of observations the second.
    """

    def __init__(self, slots: int, width: int) -> None:
        self.by_role = np.array([_INITIAL, [0.0] * len(_INITIAL)])
        self.by_token = np.zeros((2, slots * len(_INITIAL)))
        self.by_channel = np.ones(width)
        self.steps = np.zeros(1)

    def _levels(self, roles: NDArray[np.int64], slots: NDArray[np.int64]) -> NDArray[np.int64]:
        """Return the logarithms of the expected squared norms."""
        octaves = self.by_role[0, roles] + self.by_token[0, slots * len(_INITIAL) + roles]
        levels: NDArray[np.int64] = np.rint(OCTAVE * octaves).astype(np.int64)
        return levels

    def token_codes(self, roles: NDArray[np.int64], slots: NDArray[np.int64]) -> NDArray[np.uint8]:
        """Return the codes of the weights of a message's tokens."""
        return _codes(self._levels(roles, slots) // 2, TOKEN_UNIT)

    def channel_codes(self) -> NDArray[np.uint8]:
        """Return the codes of the weights of the channels."""
        return _codes(logarithm(self.by_channel + _FLOOR), CHANNEL_UNIT)

    def learn(self, observations: Sequence[Observation]) -> None:
        """Take a step of gamma regression. The scale of the gradients has no effect on it."""
        *of_tokens, of_channels = zip(*observations, strict=True)
        roles, slots, energies = map(np.concatenate, of_tokens)
        ratios = (energies / _mean(energies) + _FLOOR) / power(self._levels(roles, slots))
        ratios = np.minimum(ratios / _mean(ratios), _SURPRISE)
        errors = 1.5 * (ratios - _mean(ratios))  # A small relative error is 1.44 times its octaves.
        _update(self.by_role, roles, errors, *_OF_ROLES)
        _update(self.by_token, slots * len(_INITIAL) + roles, errors, *_OF_TOKENS)

        self.steps += 1
        magnitudes = np.sum(of_channels, 0) + 1
        shares = magnitudes * (len(magnitudes) / magnitudes.sum())
        self.by_channel += (shares - self.by_channel) / self.steps.clip(1, _CHANNEL_STEPS)


def protect_small_tokens(codes: NDArray[np.uint8], tokens: Tensor) -> NDArray[np.uint8]:
    """Raise the ``codes`` of those ``tokens`` [tokens, channels] that are far smaller than most.

    A step that suits the others would round such a token to zeros, such as a ViT's class token.
    The next normalization would then multiply its gradient by up to a million.
    """
    sizes = tokens.abs().amax(1).double().numpy()
    median = np.sort(sizes)[len(sizes) // 2]
    is_small = (sizes > 0) & (_SMALL * sizes < median)
    if not is_small.any():
        return codes
    shortfalls = logarithm(median / (2 * sizes[is_small]))
    raised = codes.astype(np.int64)
    raised[is_small] = np.maximum(raised[is_small], NEUTRAL + shortfalls // TOKEN_UNIT)
    # Only the ratios of the weights count, so all codes may be shifted down.
    shift = (raised.max() - 15).clip(0, _MAX_SHIFT)
    fitted: NDArray[np.uint8] = (raised - shift).clip(0, 15).astype(np.uint8)
    return fitted


def to_weights(codes: NDArray[np.uint8], unit: int) -> NDArray[np.float32]:
    """Return the weights of ``codes``, or their inverses if ``unit`` is negative."""
    return _weights_by_code(unit).take(codes)


@functools.cache
def _weights_by_code(unit: int) -> NDArray[np.float32]:
    weights: NDArray[np.float32] = power((np.arange(16) - NEUTRAL) * unit).astype(np.float32)
    return weights


def _codes(levels: NDArray[np.int64], unit: int) -> NDArray[np.uint8]:
    centered = levels - int(levels.sum()) // len(levels)
    return ((centered + unit // 2) // unit + NEUTRAL).clip(0, 15).astype(np.uint8)


def _mean(values: NDArray[np.float64]) -> float:
    return math.fsum(values.tolist()) / len(values)  # This sum does not depend on the machine.


def _update(
    table: NDArray[np.float64],
    places: NDArray[np.int64],
    errors: NDArray[np.float64],
    prior: int,
    memory: int,
) -> None:
    entries, counts = table
    counts[:] = counts.clip(0, memory) + np.bincount(places, minlength=len(counts))
    entries += np.bincount(places, errors, len(entries)) / (counts + prior)
    entries.clip(-_MOST_OCTAVES, _MOST_OCTAVES, out=entries)

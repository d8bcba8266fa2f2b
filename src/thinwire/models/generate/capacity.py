"""Finds out how many tokens the free memory of a stage holds."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from thinwire.models.generate import cache_layers
from thinwire.models.generate.pieces import PIECE_TOKENS
from thinwire.utils import devices
from thinwire.utils.allocation import SuppressOom

#: With a single key, attention is an outer product, for which torch would compile a kernel.
SAMPLE_POSITIONS = 2
_TRIED_SHARE = 0.9  # of the free memory; the rest is for held casts and the allocator's gaps
_COUNTED_SHARE = 0.5  # of the free memory, if only the cache is counted
_MAX_TRIALS = 8  # Each takes about a second with a large model.
_GROWTH = 3  # The next trial has at most so many times the tokens that are known to fit.
_PRECISION = 1.15  # The search ends once so many times these tokens are known to fail.


def count_positions(layers: list[Any], device: torch.device, most: int) -> int:
    """Return how many positions of these filled layers fit, leaving room for activations."""
    position_bytes = sum(map(cache_layers.count_position_bytes, layers))
    free = devices.count_free_bytes(device)
    if not position_bytes or free is None:
        return most
    return min(most, max(PIECE_TOKENS, int(_COUNTED_SHARE * free / position_bytes)))


def find_context(
    compute: Callable[[Tensor, Any], object],
    new_cache: Callable[[], Any],
    sample: Tensor,
    device: torch.device,
    most: int,
) -> int:
    """Return how many tokens of one text fit an accelerator, by passes behind a filled cache.

    Memory grows at most in proportion to the length. So a pass that takes only a share of the free
    memory proves a longer context, and most models need one or two trials.

    Args:
        compute: Runs the stage on some positions with a cache.
        new_cache: Returns an empty cache, which must take pieces.
        sample: The stage's input for ``SAMPLE_POSITIONS`` positions.
        device: The stage's device.
        most: The longest context that is wanted.
    """

    def measure_bytes(length: int) -> int:
        cache = new_cache()
        compute(sample, cache)
        _fill_cache(cache, length - PIECE_TOKENS)
        compute(sample.repeat_interleave(PIECE_TOKENS // SAMPLE_POSITIONS, dim=1), cache)
        return _read_memory(device).peak - before.used

    devices.release_memory(device)
    before = _read_memory(device)
    budget = _TRIED_SHARE * before.free
    fitting = PIECE_TOKENS  # If even this fails, so does only its answer.
    failing = math.inf
    length = min(2 * PIECE_TOKENS, most)
    for _ in range(_MAX_TRIALS):
        taken = math.inf
        with SuppressOom():
            taken = max(1, measure_bytes(length))
        devices.release_memory(device)
        if taken <= budget:
            fitting = int(min(length * budget / taken, failing))
        else:
            failing = length
        if fitting >= most or failing <= _PRECISION * fitting:
            break
        length = int(min(_GROWTH * fitting, math.sqrt(fitting * failing), most))
    return min(fitting, most)


def _read_memory(device: torch.device) -> devices.Memory:
    memory = devices.memory(device)
    assert memory is not None
    return memory


def _fill_cache(cache: Any, length: int) -> None:
    """Extend a cache of the sample to ``length``, without computing."""
    library_cache = cache_layers.find_library_cache(cache)
    for layer in filter(cache_layers.count_position_bytes, library_cache.layers):
        # A window is a view of its last update, and holds the memory of all of that.
        step = PIECE_TOKENS if layer.is_sliding else length
        for first in range(SAMPLE_POSITIONS, length, step):
            cache_layers.repeat_position(layer, min(step, length - first))
    library_cache.past_positions = length

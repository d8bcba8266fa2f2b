"""Copies, cuts and measures the layers of a cache of the transformers library.

A plain layer has the keys and values of all positions, and can be cut anywhere. Any other layer,
such as a sliding window or a recurrent state, returns to an earlier position only from a copy.
"""

from __future__ import annotations

import copy
import sys
from typing import Any

from thinwire.models.tracing.caches import StageCache
from thinwire.utils._torch_internals import list_tensors
from thinwire.utils.host_copies import restore_from_host, save_to_host

_PLAIN = "DynamicLayer"
_SLIDING = "DynamicSlidingWindowLayer"


def find_library_cache(cache: Any) -> Any:
    """Return transformers' cache in that of a stage, or None unless it can take pieces."""
    if isinstance(cache, StageCache):
        return cache.library_cache
    library = sys.modules.get("transformers.cache_utils")  # Its import would take a second.
    if library is None or not isinstance(cache, library.DynamicCache):
        return None
    kinds = {type(layer).__name__ for layer in cache.layers}
    return cache if kinds and kinds <= {_PLAIN, _SLIDING} else None


def list_layers(cache: Any) -> list[Any]:
    """Return the known layers of a stage's cache, or of a tuple of several stages' caches."""
    if isinstance(cache, tuple):
        return [layer for part in cache for layer in list_layers(part)]
    library_cache = find_library_cache(cache)
    return [] if library_cache is None else library_cache.layers


def takes_pieces(cache: Any) -> bool:
    """Return whether a cache that is not empty is known to take several positions at once."""
    if isinstance(cache, tuple):
        return all(map(takes_pieces, cache))
    return cache is None or find_library_cache(cache) is not None


def is_plain(layer: Any) -> bool:
    """Return whether a layer can be cut at any position."""
    return type(layer).__name__ == _PLAIN


def cut_plain_layers(library_cache: Any, length: int) -> None:
    """Let a cache continue at the position ``length``; its other layers must be there already."""
    for layer in filter(is_plain, library_cache.layers):
        surplus = layer.get_seq_length() - length
        if surplus > 0:
            layer.crop(-surplus)
    library_cache.past_positions = length


def count_layer_bytes(layer: Any) -> int:
    """Return the bytes of a layer's tensors."""
    return sum(x.nbytes for x in list_tensors(vars(layer)))


def count_position_bytes(layer: Any) -> int:
    """Return the bytes that a further position takes in a layer, unless its window is full."""
    if getattr(layer, "keys", None) is None:
        return 0
    return int(layer.keys[..., -1:, :].nbytes + layer.values[..., -1:, :].nbytes)


def repeat_position(layer: Any, count: int) -> None:
    """Add ``count`` copies of its last position to a layer that has keys and values."""
    shape = -1, -1, count, -1
    layer.update(layer.keys[..., -1:, :].expand(shape), layer.values[..., -1:, :].expand(shape))


class SavedLayer:
    """A copy of a layer in the host's memory, which can be restored any number of times."""

    def __init__(self, layer: Any) -> None:
        self._copies = not is_plain(layer)  # A plain layer never writes into its tensors.
        self._layer = copy.copy(layer)
        vars(self._layer).update(save_to_host(vars(layer), copy=self._copies))

    def restore(self) -> Any:
        """Return a new layer on the device of the original."""
        layer = copy.copy(self._layer)
        vars(layer).update(restore_from_host(vars(layer), copy=self._copies))
        return layer

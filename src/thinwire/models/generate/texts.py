"""The texts that a stage remembers, so that a later prompt can continue one of them.

The current text has its cache on the device. Texts that other prompts have displaced wait in the
host's memory. All stages keep the same texts under the same numbers, since they decide from the
lengths alone. How much of a text a stage can restore without computing it depends on its layers and
its memory.
"""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from thinwire.models.generate import cache_layers
from thinwire.models.generate.cache_layers import SavedLayer, is_plain
from thinwire.models.generate.messages import Opening, narrow_exactly
from thinwire.utils.ram import available_memory

#: A template opens an answer with fewer tokens than these, and may change them in the next turn.
OPENING_TOKENS = 32
#: A displaced text is kept until later ones have twice its tokens and so many more. All texts
#: together then have little more than three times the tokens of the longest.
_GRACE_TOKENS = 1024
_LEAST_TOKENS = 256  # A shorter text counts as so many, since its recurrent states are as large.
_MAX_STATES = 4  # of a text; a half of Gemma 4 31B has 0.4 GB in each
_RAM_SHARE = 0.25  # of the available memory, which one copy of layers may take
_Layers = dict[int, SavedLayer]  # by their index in the cache


@dataclasses.dataclass(eq=False)
class Text:
    """A batch of texts on one stage.

    Attributes:
        opening: The message that has begun it.
        variant: The weights with which it is computed.
        length: The positions that the stage has got.
        computed: How many of them are in the cache.
        inputs: The stage's inputs for these positions, if texts are kept.
        dtype: The dtype of the inputs, which may be stored in a narrower one.
        states: The layers that can't be cut, as they were at some positions.
        plain_layers: The other layers, once the text is displaced.
        credit: The tokens that texts displaced after this one may have before it is dropped.
    """

    opening: Opening = dataclasses.field(default_factory=lambda: Opening(rows=0, length=0))
    variant: int = 0
    length: int = 0
    computed: int = 0
    inputs: list[Tensor] = dataclasses.field(default_factory=list)
    dtype: torch.dtype = torch.int64
    states: dict[int, _Layers] = dataclasses.field(default_factory=dict)
    plain_layers: _Layers = dataclasses.field(default_factory=dict)
    credit: int = 0

    def store_inputs(self, inputs: Tensor) -> None:
        """Keep the inputs of the next positions."""
        self.inputs.append(narrow_exactly(inputs).clone())  # A view would keep all of a prompt.
        self.dtype = inputs.dtype

    def slice_inputs(self, start: int, stop: int) -> list[Tensor]:
        """Return the stored inputs of these positions, in parts."""
        firsts = itertools.accumulate((x.shape[1] for x in self.inputs), initial=0)
        return [
            x[:, max(0, start - first) : stop - first]
            for x, first in zip(self.inputs, firsts, strict=False)
            if start - x.shape[1] < first < stop
        ]

    def read_inputs(self, start: int, stop: int) -> Tensor:
        """Return the stored inputs of these positions, as the stage takes them."""
        return torch.cat(self.slice_inputs(start, stop), 1).to(self.dtype)

    def count_shared(self, prompt: Tensor) -> int:
        """On the first stage, return with how many tokens of a prompt this text begins."""
        if not self.inputs or self.opening.rows != 1:
            return 0
        count = min(self.length, len(prompt) - 1)  # The last position gives the next token.
        is_equal = torch.cat(self.inputs, 1)[0, :count] == prompt[:count]
        return int(is_equal.cumprod(0).sum())

    def count_lost(self, shared: int) -> int:
        """Return how many useful positions a prompt would drop that shares so many."""
        # No prompt continues a batch, nor an answer that its next turn has changed.
        if self.opening.rows != 1 or shared >= self.opening.message_end:
            return 0
        return self.length - shared

    def forget_cache(self) -> None:
        """Keep only the inputs."""
        self.computed = 0
        self.states = {}
        self.plain_layers = {}


class Texts:
    """The current text of a stage with its ``cache``, and the displaced ones.

    Attributes:
        are_kept: Whether texts are kept for later prompts.
        variant: The weights with which the next text is computed.
    """

    def __init__(self, new_cache: Callable[[], Any]) -> None:
        self.current = Text()
        self.cache: Any = None
        self.are_kept = False
        self.variant = 0
        self._new_cache = new_cache
        self._displaced: list[Text] = []

    def list_sources(self) -> list[Text]:
        """Return the texts that an opening can continue, by their numbers."""
        return [self.current, *self._displaced]

    def begin(self, opening: Opening) -> None:
        """Begin a text, and rewind the cache to as many of its shared positions as it can have."""
        source = self.list_sources()[opening.source]
        shared = opening.shared
        text = Text(opening, self.variant, shared, dtype=source.dtype)
        text.inputs = source.slice_inputs(0, shared)
        text.states = {at: layers for at, layers in source.states.items() if at <= shared}
        if opening.source and source.count_lost(shared) <= OPENING_TOKENS:
            self._displaced.remove(source)  # The new text replaces it.
        self._displace_current(0 if opening.source else shared)
        self.current = text
        if opening.source or not shared:
            self.renew_cache()
        text.computed = self._rewind(source, is_displaced=bool(opening.source))
        if shared and not text.computed:
            self.renew_cache()

    def renew_cache(self) -> None:
        """Give the current text an empty cache."""
        self.cache = None  # A stage may need the memory for the trial of its cache.
        self.cache = self._new_cache()

    def clear(self) -> None:
        """Drop all texts, and free the cache."""
        self._displaced = []
        self.current = Text()
        self.cache = None

    def save_state(self) -> None:
        """Copy the layers that can't be cut, so that the text can be rewound to this position."""
        text = self.current
        layers = self._copy_layers(plain=False)
        if not layers:
            return
        text.states[text.computed] = layers
        if len(text.states) > _MAX_STATES:
            # Drop the state that saves the fewest positions, but not the newest one.
            positions = sorted(text.states)[:-1]
            pairs = itertools.pairwise([0, *positions])
            del text.states[min(pairs, key=lambda pair: pair[1] - pair[0])[1]]

    def _rewind(self, source: Text, is_displaced: bool) -> int:
        """Bring the cache to the latest shared position that it can reach, and return that."""
        text = self.current
        cache = cache_layers.find_library_cache(self.cache)
        if cache is None:
            return 0
        position = min(text.length, source.computed)
        saved = dict(source.plain_layers) if is_displaced else {}
        if (is_displaced or position < source.computed) and not all(map(is_plain, cache.layers)):
            position = max(text.states, default=0)
            saved |= text.states.get(position, {})
        if position:
            for index, layer in saved.items():
                cache.layers[index] = layer.restore()
            cache_layers.cut_plain_layers(cache, position)
        return position

    def _displace_current(self, shared: int) -> None:
        """Keep the current text, unless the next one continues it, and let the older ones age."""
        text = self.current
        lost = text.count_lost(shared)
        if not self.are_kept or lost <= OPENING_TOKENS:
            return
        for older in self._displaced:
            older.credit -= max(lost, _LEAST_TOKENS)
        text.credit = 2 * lost + _GRACE_TOKENS
        self._displaced = [x for x in (*self._displaced, text) if x.credit > 0]
        self.save_state()
        plain_layers = self._copy_layers(plain=True)
        if plain_layers is None:
            text.forget_cache()
        else:
            text.plain_layers = plain_layers

    def _copy_layers(self, plain: bool) -> _Layers | None:
        """Return copies of the plain layers or of the others, or None if the host lacks memory."""
        layers = enumerate(cache_layers.list_layers(self.cache))
        chosen = {index: layer for index, layer in layers if is_plain(layer) == plain}
        available = available_memory()
        nbytes = sum(map(cache_layers.count_layer_bytes, chosen.values()))
        if available is not None and nbytes > _RAM_SHARE * available:
            return None
        return {index: SavedLayer(layer) for index, layer in chosen.items()}

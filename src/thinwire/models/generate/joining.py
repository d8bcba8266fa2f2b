"""Joins the caches of texts of unequal lengths to one batch, in which all get their next token.

The prompts are computed without padding, in groups of equal length that continue one copy of their
common beginning. Their caches are then padded on the left, as transformers pads a batch, and a mask
hides the padding. A trial on a small copy of the model tells whether that changes its outputs.
"""

from __future__ import annotations

import copy
import functools
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from thinwire.models.flattening.small_copy import MAX_TOKENS, build_small_copy
from thinwire.models.flattening.trial import is_close, isolate_trial
from thinwire.models.generate import cache_layers
from thinwire.models.generate.messages import MAX_ROWS
from thinwire.models.tracing.caches import LayerCache
from thinwire.models.tracing.inputs import find_cache_name
from thinwire.utils import devices
from thinwire.utils._torch_internals import tree_map

_SPARE_POSITIONS = 32  # that keys and values can gain before they are copied
_KEYS_AND_VALUES = ("keys", "values")


class _Group(NamedTuple):
    """The cache of some texts that have the same length."""

    cache: Any
    rows: int
    length: int


class JoinedTexts:
    """A batch on one stage. Its texts begin with the ``length`` positions of a one-row ``cache``.

    Attributes:
        cache: The cache that the next pass continues.
        padding: Once the groups are joined, the positions before each row's first token.
    """

    def __init__(self, cache: Any, length: int) -> None:
        self._beginning = _Group(cache, 1, length)
        self._groups: list[_Group] = []
        self.cache: Any = None
        self.padding: list[int] = []

    def begin_group(self, rows: int, length: int, last_length: int) -> int:
        """Begin a group that passes will bring to ``length``, and return the length that it has.

        Raises ValueError unless the last group is finished, and no longer than this one.
        """
        total = rows + sum(group.rows for group in self._groups)
        if self.padding or not (rows and total <= MAX_ROWS and length >= max(1, last_length)):
            raise ValueError(f"{rows} rows of {length} positions can't follow")
        self._check_finished(last_length)
        self.cache = copy.deepcopy(self._beginning.cache)
        for layer in _iter_filled_layers(self.cache, self._beginning.length):
            _map_rows(layer, lambda x: x.repeat_interleave(rows, dim=0))
        self._groups.append(_Group(self.cache, rows, length))
        return self._beginning.length

    def _check_finished(self, length: int) -> None:
        if self._groups and self._groups[-1].length != length:
            raise ValueError(f"a group has {length} of its {self._groups[-1].length} positions")

    def _join_groups(self, length: int) -> None:
        self._check_finished(length)
        groups = self._groups
        self.padding = [length - group.length for group in groups for _ in range(group.rows)]
        for layers in zip(*(cache_layers.list_layers(x.cache) for x in groups), strict=True):
            if _is_filled(layers[-1], length):
                _join_layers(layers)
        self._groups = []

    def keep_rows(self, rows: Sequence[int], length: int) -> None:
        """Join the groups unless they are joined, and keep these rows in this order.

        Only the rows that change their place are copied. Raises ValueError for unknown ones.
        """
        if self._groups:
            self._join_groups(length)
        if not (0 < len(rows) <= len(self.padding) and max(rows) < len(self.padding)):
            raise ValueError(f"{len(rows)} rows are not among the {len(self.padding)} joined ones")
        moves = [(place, row) for place, row in enumerate(rows) if place != row]
        upload = functools.cache(functools.partial(devices.upload, torch.tensor(moves).view(-1, 2)))

        def move_rows(x: Tensor) -> Tensor:
            if moves:
                places, sources = upload(x.device).T
                x[places] = x[sources]
            return x[: len(rows)]

        for layer in _iter_filled_layers(self.cache, length):
            _map_rows(layer, move_rows)
        self.padding = [self.padding[row] for row in rows]

    def make_arguments(self, length: int, device: torch.device) -> dict[str, Tensor]:
        """Return the arguments of a model for the pass of one position that ends at ``length``."""
        padding = devices.upload(torch.tensor(self.padding), device)[:, None]
        mask = torch.arange(length, device=device) >= padding
        return {"attention_mask": mask.long(), "position_ids": length - 1 - padding}


def _iter_filled_layers(cache: Any, length: int) -> Iterator[Any]:
    return (layer for layer in cache_layers.list_layers(cache) if _is_filled(layer, length))


def _is_filled(layer: Any, length: int) -> bool:
    """Return False for a layer that only has placeholders for the keys of another stage."""
    return getattr(layer, "keys", None) is None or layer.get_seq_length() == length


def _has_rows(value: Any) -> bool:
    return isinstance(value, Tensor) and value.dim() > 1


def _map_rows(layer: Any, function: Callable[[Tensor], Tensor]) -> None:
    vars(layer).update(tree_map(lambda x: function(x) if _has_rows(x) else x, vars(layer)))


def _join_layers(layers: Sequence[Any]) -> None:
    """Give the last layer the rows of all, and empty the others, so that little is held twice."""

    def join_states(*states: Any) -> Any:
        return torch.cat(states) if _has_rows(states[-1]) else states[-1]

    last = layers[-1]
    for name, value in vars(last).items():
        parts = [getattr(layer, name) for layer in layers]
        if name in _KEYS_AND_VALUES and value is not None:
            setattr(last, name, _pad_and_join(parts))
        else:
            setattr(last, name, tree_map(join_states, *parts))
    for layer in layers[:-1]:
        vars(layer).clear()
    if cache_layers.is_plain(last) and last.keys is not None:
        kind: type = type(last)
        last.__class__ = _make_growing_class(kind)


def _pad_and_join(parts: Sequence[Tensor]) -> Tensor:
    """Join tensors [rows, heads, positions, features], as a view that has spare positions."""
    _, heads, length, features = parts[-1].shape
    rows = [len(part) for part in parts]
    joined = parts[-1].new_zeros(sum(rows), heads, length + _SPARE_POSITIONS, features)
    for target, part in zip(joined.split(rows), parts, strict=True):
        target[:, :, length - part.shape[2] : length] = part
    return joined[:, :, :length]


@functools.cache
def _make_growing_class(kind: Any) -> type:
    """Return the class of a plain layer that writes into its spare positions.

    transformers copies all keys and values for each token, which takes as long as attention.
    """

    def update(layer: Any, keys: Tensor, values: Tensor, *_: Any, **__: Any) -> Any:
        layer.keys = _append_position(layer.keys, keys)
        layer.values = _append_position(layer.values, values)
        return layer.keys, layer.values

    return type(kind.__name__, (kind,), {"update": update})


def _append_position(x: Tensor, new: Tensor) -> Tensor:
    """Return a result of ``_pad_and_join`` with one more position."""
    rows, heads, length, features = x.shape
    if length * features == x.stride(1):
        x = _pad_and_join([x])
    x = x.as_strided((rows, heads, length + 1, features), x.stride())
    x[:, :, length:] = new
    return x


def can_join(stage: Any) -> bool:
    """Return whether a stage of a transformers model computes joined texts as separate ones."""
    try:
        with isolate_trial():
            return _run_trial(build_small_copy(stage.whole_class, stage.model_config))
    except Exception:  # noqa: BLE001  An unusual model fails in any way.
        return False


def _run_trial(model: Any) -> bool:
    """Take two texts through all steps, and compare their last outputs with those of one pass."""

    def run(texts: Tensor, cache: LayerCache, **arguments: Tensor) -> Tensor:
        def step(x: Tensor, library_cache: Any) -> Tensor:
            named = {find_cache_name(type(model)): library_cache, **arguments}
            logits: Tensor = model(x, use_cache=True, **named).logits
            return logits

        return cache.extend(step, texts)[:, -1]

    # Special tokens lie at either end of a vocabulary.
    vocabulary = model.config.get_text_config().vocab_size
    long = vocabulary // 4 + torch.arange(MAX_TOKENS)[None] % max(vocabulary // 2, 1)
    short = torch.cat([long[:, :1], long[:, -4:]], dim=1)
    cache = LayerCache(model.config, takes_several=True)
    run(long[:, :1], cache)
    texts = JoinedTexts(cache, 1)
    length = 1
    for text in (short, long):
        texts.begin_group(1, text.shape[1] - 2, length)
        run(text[:, 1:-2], texts.cache)
        length = text.shape[1] - 2
    texts.keep_rows([1, 0], length)
    for back in (2, 1):
        arguments = texts.make_arguments(MAX_TOKENS + 1 - back, long.device)
        tokens = torch.stack([long[:, -back], short[:, -back]])
        output = run(tokens, texts.cache, **arguments)
    expected = [model(text, use_cache=False).logits[:, -1] for text in (long, short)]
    return is_close(output, torch.cat(expected))

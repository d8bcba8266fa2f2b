"""Finds the tokens that a run is to teach, but that adapters alone can't make a model write.

Pretraining never sees the tokens of a chat template. Their rows of the head get the same updates as
those of all other unused tokens, and end up nearly equal. No hidden state then tells them apart.
"""

from __future__ import annotations

import contextlib
import itertools
import math
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from thinwire.app.config.config import Config
from thinwire.app.tasks.pretrained.adapters import add_adapters
from thinwire.app.tasks.pretrained.meta_model import build_meta_model, untie_head, wrap_model_errors
from thinwire.app.tasks.pretrained.token_lists import Tokens
from thinwire.app.tasks.pretrained.tokens import Tokenizer
from thinwire.models.files import Files
from thinwire.models.ranged_file import RangedTensor
from thinwire.models.stored_weights import StoredWeights
from thinwire.utils.console.bar import Bar, tracked
from thinwire.utils.hub_file import NoRanges

#: A row is untrained if another is nearer than this share of its median distance to all rows. For
#: <|im_end|>, the share is 0.016 in SmolLM2-135M, and 0.15 in its instruct model.
_NEAR = 0.1
_CHUNK_ROWS = 4096  # of the head that are in float32 at a time
#: Of a head that has not been downloaded, a sample is read unless it has at most these bytes.
_SMALL_HEAD_BYTES = 1 << 24
#: The sample has this many evenly spaced runs of this many rows. The mean of 1,024 rows is off by
#: about a 32nd of the usual distance, which is well below ``_NEAR``.
_NUM_RUNS = 32
_RUN_ROWS = 32
#: It also has this many rows at both ends, and on both sides of each token in question. Unused
#: tokens stand there: bytes that no text has, reserved tokens, and the padding of the vocabulary.
_MARGIN_ROWS = 128


class _Head(NamedTuple):
    """Some or all rows of a head.

    Attributes:
        weight: The rows, as [rows, width].
        tokens: The token of each row, in ascending order.
        is_typical: Whether each row is among those that represent the whole vocabulary.
    """

    weight: Tensor
    tokens: Tensor
    is_typical: Tensor


def find_untrained_tokens(config: Config, tokenizer: Tokenizer, tokens: Tokens) -> dict[int, str]:
    """Return the added tokens that count in the loss and were never trained, with their texts.

    There are none if the run trains or adapts the head itself. Raises ConfigError.
    """
    counted = tokens.ids if tokens.loss_mask is None else tokens.ids[tokens.loss_mask]
    added = tokenizer.hf.added_tokens_decoder
    model = build_meta_model(config)
    untie_head(model, config)
    head = model.get_output_embeddings()
    if not isinstance(head, nn.Linear):
        return {}
    ids = [token for token in counted.unique().tolist() if token in added]
    ids = [token for token in ids if token < head.out_features]  # Others are refused later.
    stored = _read_head_rows(model, config, ids) if ids else None
    if stored is None:
        return {}
    are_untrained = _untrained_mask(stored, ids)
    lora = config.lora
    # PEFT takes seconds for a large model, and its "all-linear" leaves the head out.
    if are_untrained.any() and (
        lora.targets != "all-linear" or lora.modules_to_save or lora.layout
    ):
        add_adapters(model, config)
    if model.get_output_embeddings() is not head:  # PEFT has wrapped it.
        return {}
    return {token: added[token].content for token in torch.tensor(ids)[are_untrained].tolist()}


def _read_head_rows(model: Any, config: Config, ids: list[int]) -> _Head | None:
    """Return the rows of the head with which ``ids`` are compared; None if the model is unfit."""
    head = model.get_output_embeddings()
    name = next(f"{name}.weight" for name, layer in model.named_modules() if layer is head)
    files = Files(config.model.source)
    try:
        shards = files.weights()
    except (OSError, ValueError):  # The run reports that, together with its need of memory.
        return None
    with wrap_model_errors(config.model.source):
        stored = StoredWeights(model, files)
        sources = [*stored.sources([name], ())]
        # A quantized head has several tensors, and can only be read as a whole.
        remote = files.open_remote(shards[sources[0]]) if len(sources) == 1 else None
        if remote is not None:
            tensor = remote.get_slice(sources[0])
            with contextlib.suppress(NoRanges):  # Then the shard has to be downloaded after all.
                fits = tensor.shape == [*head.weight.shape]
                return _sample_head_rows(tensor, ids) if fits else None
        stored.fetch([name])
        weight = dict(stored.read([name])).get(name)
    if weight is None or weight.shape != head.weight.shape:
        return None
    return _Head(weight, torch.arange(len(weight)), torch.ones(len(weight), dtype=torch.bool))


def _sample_head_rows(tensor: RangedTensor, ids: list[int]) -> _Head:
    """Read a few megabytes of a head that is on the hub."""
    count = tensor.shape[0]
    is_typical = torch.full((count,), tensor.end - tensor.start <= _SMALL_HEAD_BYTES)
    for run in range(_NUM_RUNS):
        first = (2 * run + 1) * count // (2 * _NUM_RUNS)
        is_typical[first : first + _RUN_ROWS] = True
    is_read = is_typical.clone()
    for token in (0, *ids, count - 1):
        is_read[max(0, token - _MARGIN_ROWS) : token + _MARGIN_ROWS + 1] = True
    # Each run of neighbouring rows takes one request.
    runs = []
    first = 0
    for is_wanted, rows in itertools.groupby(is_read.tolist()):
        stop = first + len([*rows])
        if is_wanted:
            runs.append((first, stop))
        first = stop
    parts = [tensor.rows(*run) for run in tracked("reading the output layer", runs, len(runs))]
    return _Head(torch.cat(parts), is_read.nonzero().flatten(), is_typical[is_read])


def _untrained_mask(head: _Head, ids: list[int]) -> Tensor:
    """Return for each of ``ids`` whether its row is nearly a copy of another."""
    indices = torch.searchsorted(head.tokens, torch.tensor(ids))
    rows = head.weight[indices].float()
    total = torch.zeros(head.weight.shape[1])
    parts = []
    with Bar("looking for untrained tokens", len(head.weight)) as bar:
        for first in range(0, len(head.weight), _CHUNK_ROWS):
            chunk = head.weight[first : first + _CHUNK_ROWS].float()
            total += chunk[head.is_typical[first : first + _CHUNK_ROWS]].sum(0)
            parts.append(torch.cdist(rows, chunk))
            bar.advance(len(chunk))
    distances = torch.cat(parts, dim=1)
    median = distances[:, head.is_typical].median(dim=1).values
    distances[torch.arange(len(ids)), indices] = math.inf
    # A token that was added later may be alone at the mean of all rows, or at zero.
    starts = torch.stack([total / head.is_typical.sum(), torch.zeros_like(total)])
    nearest = torch.cat([distances, torch.cdist(rows, starts)], dim=1).amin(dim=1)
    return nearest < _NEAR * median

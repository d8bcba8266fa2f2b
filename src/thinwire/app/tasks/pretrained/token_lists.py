"""Holds the tokens of many texts in a few tensors."""

from __future__ import annotations

import array
import collections
import dataclasses
import itertools
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from thinwire.app.tasks.pretrained.chats.rows import Row


@dataclasses.dataclass(frozen=True)
class Tokens:
    """The concatenated tokens of some texts.

    Attributes:
        ids: The token ids, int32.
        starts: The start of each text and the end of the last one, int64.
        loss_mask: Whether the loss counts each token, bool. None means that it counts all.
        targets: The target of each token, int32, if that is not the next token.
        branches: For a token that begins a branch of a chat, the number of tokens that the branch
            shares, and otherwise -1, int32. None means that there are no branches.
        tally: The sums of ``Row.tally``.
    """

    ids: Tensor
    starts: Tensor
    loss_mask: Tensor | None = None
    targets: Tensor | None = None
    branches: Tensor | None = None
    tally: collections.Counter[str] = dataclasses.field(default_factory=collections.Counter)

    def __len__(self) -> int:
        return len(self.starts) - 1


def tokens_from_lists(
    texts: Sequence[Sequence[int]],
    masks: Sequence[Sequence[bool]] | None = None,
    targets: Tensor | None = None,
) -> Tokens:
    """Concatenate texts that are given as lists of token ids."""
    starts = [*itertools.accumulate(map(len, texts), initial=0)]
    # These read a list many times as fast as torch does.
    ids = array.array("i")
    for text in texts:
        ids.fromlist(list(text))
    mask = None
    if masks is not None:
        mask = torch.from_numpy(np.frombuffer(bytearray().join(map(bytes, masks)), np.bool_))
    return Tokens(
        torch.from_numpy(np.frombuffer(ids, np.int32)), torch.tensor(starts), mask, targets
    )


def tokens_from_rows(rows: Sequence[Row], has_mask: bool = True) -> Tokens:
    """Concatenate rows. Without ``has_mask``, they have a mask only if a token does not count."""
    has_mask = has_mask or not all(all(row.mask) for row in rows)
    masks = [row.mask for row in rows] if has_mask else None
    tokens = tokens_from_lists([row.ids for row in rows], masks)
    branches = None
    for row, start in zip(rows, tokens.starts.tolist(), strict=False):
        tokens.tally.update(row.tally)
        for index, shared in row.branches.items():
            if branches is None:
                branches = torch.full_like(tokens.ids, -1)
            branches[start + index] = shared
    return dataclasses.replace(tokens, branches=branches)


def concat_tokens(chunks: Sequence[Tokens]) -> Tokens:
    """Concatenate the texts of several ``Tokens``."""

    def concat(parts: Sequence[Tensor | None], default: Tensor) -> Tensor | None:
        if all(part is None for part in parts):
            return None
        pairs = zip(parts, chunks, strict=True)
        return torch.cat([default.expand_as(x.ids) if part is None else part for part, x in pairs])

    sizes = torch.cat([chunk.starts.diff() for chunk in chunks])
    targets = [chunk.targets for chunk in chunks if chunk.targets is not None]
    return Tokens(
        torch.cat([chunk.ids for chunk in chunks]),
        torch.cat([sizes.new_zeros(1), sizes.cumsum(0)]),
        concat([chunk.loss_mask for chunk in chunks], torch.tensor(True)),
        torch.cat(targets) if targets else None,
        concat([chunk.branches for chunk in chunks], torch.tensor(-1, dtype=torch.int32)),
        sum((chunk.tally for chunk in chunks), collections.Counter()),
    )


def spans_to_texts(tokens: Tokens, spans: Sequence[tuple[int, int]]) -> Tokens:
    """Return the tokens of each ``(start, end)`` span as a separate text."""

    def gather_spans(values: Tensor) -> Tensor:
        return torch.cat([values[:0], *(values[first:end] for first, end in spans)])

    starts = torch.tensor([0, *(end - first for first, end in spans)]).cumsum(0)
    if [*itertools.pairwise(tokens.starts.tolist())] == spans:  # as is usual, and much faster
        return tokens
    mask = None if tokens.loss_mask is None else gather_spans(tokens.loss_mask)
    branches = None if tokens.branches is None else gather_spans(tokens.branches)
    ids = gather_spans(tokens.ids)
    return dataclasses.replace(tokens, ids=ids, starts=starts, loss_mask=mask, branches=branches)


def prepend_tokens(tokens: Tokens, leads: Mapping[int, int]) -> Tokens:
    """Return the texts with one more token before each one whose index ``leads`` has."""
    if not leads:
        return tokens
    starts = tokens.starts.numpy()
    places = starts[[*leads]]

    def insert(values: Tensor | None, new: Any) -> Any:
        return None if values is None else torch.from_numpy(np.insert(values.numpy(), places, new))

    added_before = np.searchsorted(sorted(leads), np.arange(len(starts)))
    return dataclasses.replace(
        tokens,
        ids=insert(tokens.ids, [*leads.values()]),
        starts=torch.from_numpy(starts + added_before),
        loss_mask=insert(tokens.loss_mask, True),
        branches=insert(tokens.branches, -1),
    )

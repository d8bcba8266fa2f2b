"""Identify samples by a hash of the model's input, and send what is known of them in a frame.

A wrong id costs precision and never correctness, since both ends of a link hold the same reference
under the same id.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import torch
import xxhash
from torch import Tensor

from thinwire.data_parallel.placements import local
from thinwire.frame import Kind, Section
from thinwire.pipeline.drop_in.budget import is_weighted
from thinwire.pipeline.drop_in.padding import (
    Padding,
    find_mask,
    make_padding,
    mark_masked,
    mark_unmasked,
    read_lengths,
)
from thinwire.pipeline.tensors import is_mask, to_host
from thinwire.schemes import Scheme
from thinwire.schemes.base import RAW
from thinwire.utils._torch_internals import list_tensors
from thinwire.utils.errors import FrameError

#: The indices among the tensors of a frame. The values have 0.
_IDS = 1
_TOKENS = 2
_SENT_PADDING = 3
_UNSENT_PADDING = 4
#: Tokens travel in the first of these that holds them.
_TOKEN_DTYPES = (torch.uint8, torch.uint16, torch.int32)


class Samples(NamedTuple):
    """The rows of a micro-batch, which travel with its activations to all later stages.

    Attributes:
        ids: The hash of each row without its padding, int64 [rows].
        tokens: The rows themselves if the scheme predicts from them, [rows, positions].
        padding: The padding of the rows, if any is known.
    """

    ids: Tensor
    tokens: Tensor | None = None
    padding: Padding | None = None

    def keep_padding(self) -> Samples:
        """Return these samples for activations that may be of others, and so must lose nothing."""
        if self.padding is None or self.padding.is_sent:
            return self
        return self._replace(padding=self.padding._replace(is_sent=True))


def needs_samples(scheme: Scheme) -> bool:
    """Return whether a scheme has any use for the samples."""
    return scheme.needs_keys or bool(scheme.required_context)


class Identifier:
    """Finds the samples in the first stage's inputs, as far as ``scheme`` has a use for them."""

    def __init__(self, scheme: Scheme) -> None:
        self._scheme = scheme
        #: By the hash of a whole row, its length and the positions that are needed. A schedule
        #: divides the batch that the caller has seen, and a simulation may be given parts of it.
        self._needed: dict[int, tuple[Tensor, Tensor]] = {}

    def forget_lengths(self) -> None:
        """Send the padding of all rows again."""
        self._needed = {}

    def set_lengths(self, inputs: Any, lengths: Any) -> None:
        """Replace the lengths of rows. Raises ValueError if they don't suit ``inputs``."""
        self.forget_lengths()
        if lengths is None:
            return
        tensors, mask = _read_inputs(inputs)
        if not tensors:
            raise ValueError("lengths need the model's input, a tensor of [rows, positions, ...]")
        first = tensors[0]
        lengths = read_lengths(lengths, *first.shape[:2])
        marks = mark_unmasked(first, lengths) if mask is None else mark_masked(mask, lengths)
        for key, length, row in zip(_hash_first(first), lengths, marks, strict=True):
            # Equal rows get all that any of them needs.
            other_length, other_row = self._needed.get(key, (length, row))
            self._needed[key] = length.maximum(other_length), row | other_row

    def identify(self, inputs: Any, keywords: Mapping[str, Any] | None = None) -> Samples | None:
        """Hash the rows of the tensors in ``inputs``, or else of those in ``keywords``.

        Raises:
            ValueError: If the scheme needs tokens, and the first tensor has none.
        """
        if not (needs_samples(self._scheme) or self._needed):
            return None
        tensors, mask = _read_inputs(inputs, keywords)
        if not tensors:
            return None
        padding = self._find_padding(tensors[0], mask)
        ids = torch.tensor(_hash_rows(tensors, padding), dtype=torch.int64)
        return Samples(ids, self._find_tokens(tensors[0]), padding)

    def _find_padding(self, first: Tensor, mask: Tensor | None) -> Padding | None:
        keys = _hash_first(first) if self._needed else []
        found = [self._needed[key] for key in keys if key in self._needed]
        if len(found) != len(first) or len(found[0][1]) != first.shape[1]:
            return None if mask is None else make_padding(mask, is_sent=True)
        lengths, marks = map(torch.stack, zip(*found, strict=True))
        return make_padding(marks if mask is None else mark_masked(mask, lengths), is_sent=False)

    def _find_tokens(self, first: Tensor) -> Tensor | None:
        scheme = self._scheme
        if not scheme.required_context:
            return None
        if first.is_floating_point() and not is_weighted(scheme):
            raise ValueError(
                f"{scheme} predicts from tokens, but the model's first input is {first.dtype}; "
                "use by=mean"
            )
        if first.is_floating_point() or first.is_complex() or first.dim() != 2:
            return None
        tokens = first.long().contiguous()
        narrowed = [tokens.to(dtype) for dtype in _TOKEN_DTYPES]
        return next((x for x in narrowed if torch.equal(x.long(), tokens)), narrowed[-1])


def _read_inputs(
    inputs: Any, keywords: Mapping[str, Any] | None = None
) -> tuple[list[Tensor], Tensor | None]:
    """Return the tensors that identify a sample, on the CPU, and their attention mask.

    The first tensor decides on the number of rows. If it has one dimension, it is one packed row.
    """
    named = inputs if isinstance(inputs, Mapping) else keywords or {}
    if isinstance(inputs, Mapping) or not list_tensors(inputs):
        # Beside other arguments, keywords often change between the visits, such as a weight.
        inputs = [named[key] for key in sorted(named, key=lambda key: key != "input_ids")]
    tensors = [local(x) for x in list_tensors(inputs)]
    tensors = [torch.atleast_2d(x) for x in tensors if x.dim() and x.numel()]
    if not tensors:
        return [], None
    first = to_host(tensors[0])
    like_first = [to_host(x) for x in tensors[1:] if x.shape == first.shape[:2]]
    mask = find_mask(first, like_first, named.get("attention_mask"))
    # A mask is large, and its first dimension may equal the rows by chance.
    others = [to_host(x) for x in tensors[1:] if len(x) == len(first) and not is_mask(x)]
    return [first, *others], mask


def _hash_first(first: Tensor) -> list[int]:
    """Hash the rows of the first input, whose tokens a script may convert after ``see``."""
    return _hash_rows([first if first.is_floating_point() else first.long()])


def _hash_rows(tensors: Sequence[Tensor], padding: Padding | None = None) -> list[int]:
    hashers = [xxhash.xxh3_64() for _ in range(len(tensors[0]))]
    for x in tensors:
        # A copy has no stride of 0, which keeps an expanded tensor from being viewed as bytes.
        copy = x.reshape(*x.shape[:2], -1).clone(memory_format=torch.contiguous_format)
        rows = list(copy.view(torch.uint8).numpy())
        if padding is not None and x.shape[:2] == padding.shape:
            spans = zip(rows, padding.counts.tolist(), strict=True)
            rows = [row[before : before + length] for row, (before, length, _) in spans]
        for hasher, row in zip(hashers, rows, strict=True):
            hasher.update(row)
    return [hasher.intdigest() >> 1 for hasher in hashers]


def to_sections(samples: Samples | None, padding: Padding | None) -> list[Section]:
    """Return the sections that carry samples in a frame. ``padding`` replaces theirs."""
    tensors: dict[int, Tensor | None] = {}
    if samples is not None:
        tensors = {_IDS: samples.ids, _TOKENS: samples.tokens}
        padding = padding or samples.padding
    if padding is not None:
        tensors[_SENT_PADDING if padding.is_sent else _UNSENT_PADDING] = padding.counts.int()
    return [
        Section(Kind.VALUE, str(RAW), x.dtype, tuple(x.shape), RAW.encode(x), tensor=index)
        for index, x in tensors.items()
        if x is not None
    ]


def read_samples(sections: Sequence[Section]) -> tuple[Samples | None, Padding | None]:
    """Invert ``to_sections``. Raises FrameError if the sections are invalid."""
    found = [section for section in sections if section.tensor]
    indices = [section.tensor for section in found]
    if indices != sorted(set(indices)) or not all(_is_valid(one, found[0]) for one in found):
        raise FrameError("the sample ids, the tokens or the padding are invalid")
    tensors = {s.tensor: RAW.decode(s.payload.clone(), s.shape, s.dtype) for s in found}
    padding = None
    for index in tensors.keys() & {_SENT_PADDING, _UNSENT_PADDING}:
        padding = Padding(tensors[index].long(), is_sent=index == _SENT_PADDING)
        _check_padding(padding, tensors.get(_TOKENS))
    samples = Samples(tensors[_IDS], tensors.get(_TOKENS), padding) if _IDS in tensors else None
    return samples, padding


def _is_valid(section: Section, first: Section) -> bool:
    shape = section.shape
    if not shape or 0 in shape or shape[:1] != first.shape[:1]:
        return False
    if section.tensor == _IDS:
        return section.dtype == torch.int64 and len(shape) == 1
    if section.tensor == _TOKENS:
        return section.dtype in _TOKEN_DTYPES and len(shape) == 2
    return section.tensor <= _UNSENT_PADDING and section.dtype == torch.int32 and shape[1:] == (3,)


def _check_padding(padding: Padding, tokens: Tensor | None) -> None:
    counts = padding.counts
    lengths = counts[:, 1]
    positions = padding.shape[1]
    are_rows = (counts >= 0).all() and (counts.sum(1) == positions).all()
    has_tokens = tokens is None or tokens.shape == padding.shape
    if not (are_rows and has_tokens and 0 < lengths.min() < positions):
        raise FrameError("the padding is not that of the rows")

"""Identify samples by a hash of the model's input, and find their rows in an activation.

A wrong id or a wrong guess of the layout costs precision and never correctness, since both ends of
a link hold the same reference under the same id.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
import xxhash
from torch import Tensor

from thinwire.data_parallel.synchronize import local
from thinwire.frame import Kind, Section
from thinwire.pipeline.tensors import has_masked_ends, is_compressible, is_mask, to_host
from thinwire.schemes import Scheme
from thinwire.schemes.base import RAW, keys_digest
from thinwire.utils._torch_internals import list_tensors
from thinwire.utils.errors import FrameError

#: The indices of the ids and of the tokens among the tensors of a frame. The values have 0.
_IDS = 1
_TOKENS = 2


class Samples(NamedTuple):
    """The rows of a micro-batch, which travel with its activations to all later stages.

    Attributes:
        ids: The hash of each row, int64 [rows].
        tokens: The rows themselves if the scheme predicts from them, int32 [rows, positions].
    """

    ids: Tensor
    tokens: Tensor | None = None

    def get_keys(self, rows: int) -> tuple[int, ...]:
        """Return the keys of an activation's rows. A single row may hold all samples."""
        ids = tuple(self.ids.tolist())
        return ids if len(ids) == rows else (keys_digest(ids) >> 1,)

    def get_context(self, rows: int, positions: int) -> dict[str, Tensor]:
        """Return the ``Visit.context`` of an activation."""
        if self.tokens is None:
            return {}
        tokens = self.tokens.long().reshape(rows, -1)
        # A model may add or drop positions. Those without a token are not predicted.
        missing = positions - tokens.shape[1]
        return {"token": torch.nn.functional.pad(tokens, (0, missing), value=-1)}

    def to_sections(self) -> list[Section]:
        """Return the sections that carry the samples in a frame."""
        tensors = {_IDS: self.ids, _TOKENS: self.tokens}
        return [
            Section(Kind.VALUE, str(RAW), x.dtype, tuple(x.shape), RAW.encode(x), tensor=index)
            for index, x in tensors.items()
            if x is not None
        ]


def needs_samples(scheme: Scheme) -> bool:
    """Return whether a scheme has any use for the samples."""
    return scheme.needs_keys or bool(scheme.required_context)


def identify_samples(inputs: Any, scheme: Scheme) -> Samples | None:
    """Hash the rows of the tensors in ``inputs``, unless ``scheme`` has no use for that.

    The first tensor decides on the number of rows. If it has one dimension, it is one packed row.

    Raises:
        ValueError: If the scheme predicts from tokens, and the first tensor has none.
    """
    tensors = [local(x) for x in list_tensors(inputs)]
    tensors = [torch.atleast_2d(x) for x in tensors if x.dim() and x.numel()]
    if not (tensors and needs_samples(scheme)):
        return None
    first, *others = tensors
    # A mask is large, and its first dimension may equal the rows by chance.
    others = [x for x in others if len(x) == len(first) and not is_mask(x)]
    tensors = [to_host(x).flatten(1) for x in (first, *others)]
    # A copy has no stride of 0, which keeps an expanded tensor from being viewed as bytes.
    copies = [x.clone(memory_format=torch.contiguous_format).view(torch.uint8) for x in tensors]
    hashes = [xxhash.xxh3_64_intdigest(row) >> 1 for row in torch.cat(copies, 1).numpy()]
    ids = torch.tensor(hashes, dtype=torch.int64)
    if not scheme.required_context:
        return Samples(ids)
    if first.is_floating_point():
        raise ValueError(
            f"{scheme} predicts from tokens, but the model's first input is {first.dtype}; "
            "use by=mean"
        )
    return Samples(ids, tensors[0].to(torch.int32))


def read_samples(sections: Sequence[Section]) -> Samples | None:
    """Return the samples of a frame, if it has any. Raises FrameError if they are invalid."""
    found = [section for section in sections if section.tensor]
    if not found:
        return None
    forms = [(section.tensor, section.dtype, len(section.shape)) for section in found]
    is_valid = forms == [(_IDS, torch.int64, 1), (_TOKENS, torch.int32, 2)][: len(forms)]
    if not is_valid or found[0].shape[0] != found[-1].shape[0] or 0 in found[-1].shape:
        raise FrameError("the sample ids or the tokens are invalid")
    return Samples(*[RAW.decode(s.payload.clone(), s.shape, s.dtype) for s in found])


def has_positions_first(x: Tensor, samples: Samples | None) -> bool:
    """Return whether an activation is [positions, rows, ...], as in Megatron."""
    if samples is None or x.dim() < 3:
        return False
    return x.shape[0] != len(samples.ids) == x.shape[1]


def looks_like_mask(x: Tensor, samples: Samples | None, is_second: bool) -> bool:
    """Return whether a tensor that ``is_second`` to an activation, or may be one, holds a mask."""
    if not is_compressible(x):
        return False
    x = local(x.detach())
    # Only with the rows first can an attention sink be told from a position of padding.
    may_be_padded = x.dim() > 1 and (is_second or samples is not None)
    return is_mask(x) or (may_be_padded and has_masked_ends(put_rows_first(x, samples)))


def put_rows_first(x: Tensor, samples: Samples | None) -> Tensor:
    """Return ``x`` with a row for each sample, or as a single row if they can't be told apart."""
    if has_positions_first(x, samples):
        return x.transpose(0, 1)
    if x.dim() < 2:
        return x.reshape(1, -1)
    if samples is None or len(x) == len(samples.ids):
        return x
    # The rows and positions are folded, as in [tokens, width].
    rows = 1 if len(x) % len(samples.ids) else len(samples.ids)
    return x.reshape(rows, -1, x.shape[-1])

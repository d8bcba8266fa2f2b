"""Carries token ids in the one tensor that stages hand over in generation.

The ids are its last columns, as digits of one byte, which every floating-point type holds exactly.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from thinwire.codecs import Codec
from thinwire.utils.errors import FrameError

DIGITS = 3  # for a vocabulary of up to 16 million tokens
_BASE = 256


def to_digits(ids: Tensor, dtype: torch.dtype) -> Tensor:
    """Return the digits [rows, positions, DIGITS] of ``ids`` [rows, positions]."""
    digits = [ids // _BASE**place % _BASE for place in range(DIGITS)]
    return torch.stack(digits, dim=2).to(dtype)


def from_digits(digits: Tensor) -> Tensor:
    """Return the ids of the result of ``to_digits``."""
    values = [digit * _BASE**place for place, digit in enumerate(digits.long().unbind(2))]
    return torch.stack(values).sum(0)


class CodecBesideIds:
    """Sends the digits of such a tensor as bytes, followed by its other columns in ``codec``."""

    def __init__(self, codec: Codec, vocab_size: int) -> None:
        self._codec = codec
        self._vocab_size = vocab_size

    def max_nbytes(self, shape: Sequence[int], dtype: torch.dtype) -> int:
        """Return the most bytes that ``encode`` returns for a tensor of ``shape``."""
        rows, positions, _ = shape
        return rows * positions * DIGITS + self._codec.max_nbytes(_strip_ids(shape), dtype)

    def encode(self, x: Tensor) -> Tensor:
        """Return the bytes of ``x`` [rows, positions, width]."""
        digits = x[..., -DIGITS:].to(torch.uint8).flatten()
        return torch.cat([digits, self._codec.encode(x[..., :-DIGITS].contiguous())])

    def decode(self, payload: Tensor, shape: Sequence[int], dtype: torch.dtype) -> Tensor:
        """Return the tensor of the result of ``encode``. Raises FrameError if that is invalid."""
        rows, positions, _ = shape
        size = rows * positions * DIGITS
        if len(payload) < size:
            raise FrameError(f"{len(payload)} bytes are too few for {rows * positions} token ids")
        digits = payload[:size].view(rows, positions, DIGITS)
        highest = int(from_digits(digits).max())
        if highest >= self._vocab_size:
            raise FrameError(f"the text has token {highest} of only {self._vocab_size}")
        values = self._codec.decode(payload[size:].clone(), _strip_ids(shape), dtype)
        return torch.cat([values, digits.to(dtype)], dim=2)


def _strip_ids(shape: Sequence[int]) -> tuple[int, int, int]:
    rows, positions, width = shape
    if width <= DIGITS:
        raise FrameError(f"{width} values are too few for a hidden state and a token id")
    return rows, positions, width - DIGITS

"""The base of codecs that spend a budget of bits on all tokens of a message together.

A token is a vector along the tensor's last dimension. The valid values of all rows are laid end to
end and cut into tokens, so a row's bytes and decoded values depend on the other rows.
"""

from __future__ import annotations

import copy
import dataclasses
import math
import struct
from abc import abstractmethod
from collections.abc import Sequence
from typing import Any, Self

import numpy as np
import torch
import xxhash
from numpy.typing import NDArray
from torch import Tensor

from thinwire.codecs.base import Codec, Lengths, saturated
from thinwire.codecs.valid import fill_valid, valid_values
from thinwire.native import token_kernels
from thinwire.native.tensors import DTYPES
from thinwire.native.tokens import Norms
from thinwire.utils.errors import SpecError

WIDTH_FIELD = struct.Struct("<I")
_UNIT, _WIDEST = 64, 1 << 16  # the kernels take widths that are multiples of the former
_PIECE = 1024  # the width of tokens that are cut from longer vectors
#: The bytes by which a very small message may exceed its budget, for its headers.
_SLACK = 192
_SINK = 5  # times the median root mean square of the activations
_LEVELS = (6, 5, 4, 3, 2.5, 2, 1.5, 1)


@dataclasses.dataclass(frozen=True)
class BudgetCodec(Codec):
    """``bits`` for each value of a message at most, from 1 to 6, with all scales and headers."""

    bits: float = dataclasses.field(metadata={"positional": "2.5"})
    token_width: int = dataclasses.field(default=0, init=False, repr=False, compare=False)
    #: The last dimension of the tensor, of which a token may join several vectors.
    vector_width: int = dataclasses.field(default=0, init=False, repr=False, compare=False)
    #: For each token, how many times the usual activation it has if it is a sink, and else 1.
    sink_weights: Any = dataclasses.field(default=1.0, init=False, repr=False, compare=False)

    encodes_rows_jointly = True
    fixed_size = False

    def __post_init__(self) -> None:
        if not 1 <= self.bits <= 6:
            name = type(self).__name__.lower()
            raise SpecError(f"{name}: {self.bits:g} is not a budget of 1 to 6 bits for each value")

    def variants(self) -> Sequence[Codec]:
        levels = sorted({*_LEVELS, self.bits}, reverse=True)
        return [dataclasses.replace(self, bits=float(bits)) for bits in levels]

    def row_nbytes(self, n: int, dtype: torch.dtype) -> int:
        return math.ceil(self.bits * n / 8) + _SLACK if n else 0

    def check_payload_size(
        self, payload: Tensor, shape: Sequence[int], least: int, total: int
    ) -> None:
        # No value adds more than 1 + _SLACK to the total, and each token takes half a byte.
        super().check_payload_size(payload, shape, total // ((1 + _SLACK) * 2 * _WIDEST), total)

    def for_shape(self, shape: Sequence[int]) -> Self:
        has_vectors = len(shape) > 1 and shape[-1] <= _WIDEST
        vector_width = max(1, shape[-1]) if has_vectors else _PIECE
        width = vector_width
        if math.lcm(width, _UNIT) <= 8 * _UNIT:  # narrow tokens are joined instead of padded
            width = math.lcm(width, _UNIT)
        token_width = width * math.ceil(_UNIT / width)
        return self.copy_with(token_width=token_width, vector_width=vector_width)

    def for_activations(self, activations: Tensor) -> Self:
        # The gradient of an attention sink is tiny, but is multiplied by huge activations on its
        # way to the weights. It is therefore coded as if it were as many times larger.
        if not self.weighs_sinks:
            return self
        tokens = to_tokens(activations, min(self.token_width, len(activations)))
        norms = token_kernels.norms(tokens)
        if norms is None:
            return self
        rms = norms.rms(tokens.shape[1])
        ratios = rms / max(np.sort(rms)[(len(rms) - 1) // 2], 2.0**-20 * rms.max(), 1e-300)
        return self.copy_with(sink_weights=np.where(ratios > _SINK, ratios, 1.0))

    def copy_with(self, **hidden: Any) -> Self:
        """Return an equal codec with other values of the fields that are not options."""
        other = copy.copy(self)
        for name, value in hidden.items():
            object.__setattr__(other, name, value)
        return other

    def encode(
        self,
        x: Tensor,
        rows: int | None = None,
        lengths: Lengths | None = None,
        seed: int | Tensor = 0,
        out: Tensor | None = None,
    ) -> Tensor:
        coder = self.for_shape(x.shape) if torch.is_tensor(x) and not self.token_width else self
        return Codec.encode(coder, x, rows, lengths, seed, out)

    def _encode_all(
        self, x2: Tensor, sizes: list[int] | None, seeds: Tensor, out: Tensor
    ) -> int | None:
        values = valid_values(x2, sizes)
        width = min(self.token_width or _PIECE, len(values))
        tokens = to_tokens(values, width)
        norms = token_kernels.norms(tokens)
        if norms is None:
            return None
        budget = int(self.bits * len(values) / 8) - WIDTH_FIELD.size
        parts = [WIDTH_FIELD.pack(width), *self.encode_tokens(tokens, norms, budget, seeds)]
        parts = [np.frombuffer(part, np.uint8) for part in parts]
        payload = out[: sum(map(len, parts))]
        if payload.is_cpu:
            np.concatenate(parts, out=payload.numpy())
        else:
            payload.copy_(torch.from_numpy(np.concatenate(parts)))
        return len(payload)

    def _decode_all(self, payload: Tensor, y2: Tensor, sizes: list[int] | None) -> bool:
        total = y2.numel() if sizes is None else sum(sizes)
        reader = Reader(payload.cpu().contiguous().numpy())
        try:
            width = int(reader.take(np.uint32, 1)[0])
            if not min(_UNIT, total) <= width <= min(_WIDEST, total):
                return False
            shape = -(-total // width), width + -width % _UNIT
            dtype = y2.dtype if y2.dtype in DTYPES else torch.float32
            in_place = (y2.is_cpu, y2.dtype, y2.numel()) == (True, dtype, math.prod(shape))
            in_place = in_place and sizes is None and y2.is_contiguous()
            tokens = y2.view(shape) if in_place else torch.empty(shape, dtype=dtype)
            if not self.decode_tokens(reader, tokens) or reader.left:
                return False
        except EOFError:
            return False
        if not in_place:
            fill_valid(y2, sizes, saturated(tokens[:, :width].flatten()[:total], y2.dtype))
        return True

    def row_energies(self, x: Tensor) -> list[float]:
        tokens = to_tokens(valid_values(x, None), x.shape[1]) if x.numel() else None
        norms = None if tokens is None else token_kernels.norms(tokens)
        return super().row_energies(x) if norms is None else np.square(norms.rms(1)).tolist()

    @abstractmethod
    def encode_tokens(self, x: Tensor, norms: Norms, budget: int, seeds: Tensor) -> list[Any]:
        """Return the buffers that code the finite tokens ``x`` in ``budget`` bytes."""

    @abstractmethod
    def decode_tokens(self, reader: Reader, y: Tensor) -> bool:
        """Decode into the tokens ``y``, and return whether the payload is valid."""


def to_tokens(values: Tensor, width: int) -> Tensor:
    """Cut 1-D ``values`` into tokens for the kernels, which are padded with zeros if necessary."""
    values = values if values.dtype in DTYPES else values.to(torch.float32)
    if len(values) % width:
        values = torch.nn.functional.pad(values, (0, -len(values) % width))
    tokens = values.view(-1, width)
    return torch.nn.functional.pad(tokens, (0, -width % _UNIT)) if width % _UNIT else tokens


def hash_seeds(seeds: Tensor) -> tuple[int, int]:
    """Return two seeds of 32 bits for a message, from the seeds of its rows."""
    return divmod(xxhash.xxh64_intdigest(seeds.cpu().numpy().tobytes()), 1 << 32)


def nibbles(values: NDArray[Any]) -> NDArray[np.uint8]:
    """Pack numbers from 0 to 15 in pairs, the first of each in the low bits."""
    padded = np.append(values, [0] * (len(values) % 2)).astype(np.uint8)
    return (padded[::2] | padded[1::2] << 4).astype(np.uint8)


class Reader:
    """Reads a payload from its start. Its methods raise EOFError at the end."""

    def __init__(self, payload: NDArray[np.uint8]) -> None:
        self._rest = payload

    @property
    def left(self) -> int:
        """The number of bytes that have not been read."""
        return len(self._rest)

    def take(self, dtype: Any, count: int) -> NDArray[Any]:
        """Return a copy of the next ``count`` numbers of a numpy ``dtype``."""
        return self.view(dtype, count).copy()

    def view(self, dtype: Any, count: int) -> NDArray[Any]:
        """Do the same as ``take`` without a copy, so the numbers may not be aligned."""
        nbytes = count * np.dtype(dtype).itemsize
        if nbytes > self.left:
            raise EOFError
        part, self._rest = self._rest[:nbytes], self._rest[nbytes:]
        return np.frombuffer(part, dtype)

    def unpack(self, fields: struct.Struct) -> tuple[Any, ...]:
        """Return the next ``fields``."""
        return fields.unpack(self.take(np.uint8, fields.size).tobytes())

    def nibbles(self, count: int) -> NDArray[np.uint8]:
        """Return the next ``count`` numbers that ``nibbles`` has packed."""
        pairs = self.take(np.uint8, -(-count // 2))
        return np.stack([pairs & 15, pairs >> 4], 1).ravel()[:count]

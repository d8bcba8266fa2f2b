"""``int1`` … ``int8``: groups of values on a grid of 2**b levels, packed to b bits each.

Error of the range scale (the default from 3 bits): at most half a step of the group's range, plus
0.8 % for the bfloat16 scale (rounded up, so that the extremes stay on the grid) and half a unit in
the last place of the value in float32. At 1 and 2 bits the default scale is the mean and standard
deviation with Lloyd-Max levels, which is 3 to 5 dB better there unless values are one-sided.
Stochastic rounding is unbiased; on Gaussian values its relative error stays below the 0.707 of the
AQ-SGD theorem (Wang et al. 2022) from 3 bits on and, at 2 bits, in the affine format with groups of
at most 64 (0.64), not in the symmetric one (1.04) nor at 1 bit (2.1).

With ``hadamard`` these bounds apply to the rotated values. With ``zstd`` the codes of all rows
share a frame: only then do a row's bytes depend on its neighbours and on a library's version.
Decoded values never do.
"""

from __future__ import annotations

import dataclasses
import functools
import itertools
from collections.abc import Sequence
from typing import Literal

import torch
from torch import Tensor

from thinwire import native
from thinwire.codecs import zstd
from thinwire.codecs.base import Codec, Energies, RowQuantizer, row_seeds, row_sizes, unfit_value
from thinwire.codecs.stored_rows import StoredRows
from thinwire.native import planes
from thinwire.native.delta_reference import StorageFormat
from thinwire.utils.errors import SpecError
from thinwire.utils.spec import register

_MIN_GROUP = 8
_MAX_GROUP = 1 << 20


def _default_group(codec: Integer) -> int:
    return 64 if codec.round == "stochastic" and codec.bits <= 2 else 128


def _default_scale(codec: Integer) -> str:
    return "range" if codec.bits > 2 or codec.round == "stochastic" else "std"


@dataclasses.dataclass(frozen=True)
class Integer(Codec):
    """A codec that quantizes groups of values to integers.

    Attributes:
        bits: The bits per value, from 1 to 8.
        group: The number of values that share a scale, or ``"row"`` for the whole row. Default:
            128, or 64 with stochastic rounding at 1 or 2 bits.
        symmetric: Whether the grid is symmetric around zero.
        round: The rounding mode.
        scale: Whether a group's scale follows from its range or its standard deviation. Default:
            ``"range"`` from 3 bits on and with stochastic rounding, else ``"std"``.
        hadamard: Whether to rotate each group first, which spreads an outlier over its neighbours.
        zstd: Whether to compress the codes with zstd.
    """

    bits: int
    group: int | Literal["row", ""] = dataclasses.field(
        default="", metadata={"derive": _default_group}
    )
    symmetric: bool = False
    round: Literal["nearest", "stochastic"] = "nearest"
    scale: Literal["range", "std", ""] = dataclasses.field(
        default="", metadata={"derive": _default_scale}
    )
    hadamard: bool = False
    zstd: bool = False

    def __post_init__(self) -> None:
        if self.group == "":
            object.__setattr__(self, "group", _default_group(self))
        if self.scale == "":
            object.__setattr__(self, "scale", _default_scale(self))
        self._validate_options()

    def _validate_options(self) -> None:
        if not 1 <= self.bits <= 8:
            raise SpecError(f"an integer codec has 1 to 8 bits, not {self.bits}")
        if self.round not in ("nearest", "stochastic"):
            raise SpecError(f"int{self.bits}: round={self.round} is not nearest or stochastic")
        if self.scale not in ("range", "std"):
            raise SpecError(f"int{self.bits}: scale={self.scale} is not range or std")
        if self.group != "row" and not _MIN_GROUP <= self._group_size <= _MAX_GROUP:
            raise SpecError(
                f"int{self.bits}: group={self.group} is not 'row' or within "
                f"{_MIN_GROUP} … {_MAX_GROUP}"
            )
        if self.round == "stochastic" and self.scale == "std":
            raise SpecError(
                f"int{self.bits}: stochastic rounding needs scale=range (a std scale clips, "
                "which no rounding makes unbiased)"
            )
        if self.round == "stochastic" and self.bits <= 2 and not 0 < self._group_size <= 64:
            raise SpecError(
                f"int{self.bits}: stochastic rounding at {self.bits} bits needs group=64 or less, "
                f"not {self.group} (its error grows with the group's range)"
            )
        if self.bits == 1 and self.symmetric and self.scale == "range":
            raise SpecError("int1: a symmetric range scale has a single level; use scale=std")

    @property
    def _group_size(self) -> int:
        """The number of values that share a scale; 0 for the whole row."""
        return self.group if isinstance(self.group, int) else 0

    @property
    def stochastic(self) -> bool:
        return self.round == "stochastic"

    @property
    def fixed_size(self) -> bool:
        return not self.zstd

    @property
    def encodes_rows_jointly(self) -> bool:
        return self.zstd

    def variants(self) -> Sequence[Codec]:
        scale = "" if self.scale == _default_scale(self) else self.scale
        # stochastic rounding errs with the range of a group, which has to be small at 2 bits
        min_bits = 3 if self.stochastic and self._group_size not in range(1, 65) else 2
        widths = sorted({*range(min_bits, 9), self.bits}, reverse=True)
        return [dataclasses.replace(self, bits=bits, scale=scale) for bits in widths]

    @functools.cached_property
    def format(self) -> native.IntegerFormat:
        """The format's parameters for the kernels."""
        return native.IntegerFormat(
            bits=self.bits,
            group=self._group_size,
            symmetric=self.symmetric,
            stochastic=self.round == "stochastic",
            std=self.scale == "std",
            hadamard=self.hadamard,
        )

    def row_nbytes(self, n: int, dtype: torch.dtype) -> int:
        nbytes = native.row_nbytes(n, self.format)
        return nbytes + 1 if self.zstd and n > 0 else nbytes

    def min_row_nbytes(self, n: int, dtype: torch.dtype) -> int:
        # only codes are compressed, not parameters
        return native.row_nbytes(n, self.format) - planes.packed_nbytes(n, self.bits)

    def _encode_all(
        self, x2: Tensor, sizes: list[int] | None, seeds: Tensor, out: Tensor
    ) -> int | None:
        if self.zstd:
            return self._encode_zstd(x2, sizes, seeds, out)
        x = x2.to(torch.float32) if x2.dtype == torch.float64 else x2
        kernels = native.kernels_for(x, self.format)
        if kernels is None:
            return super()._encode_all(x2, sizes, seeds, out)
        bad_index = kernels.encode(x, sizes, self.format, seeds, out)
        # A negative result tells the caller the index of a value that could not be encoded.
        return out.numel() if bad_index < 0 else -1 - bad_index

    def _decode_all(self, payload: Tensor, y2: Tensor, sizes: list[int] | None) -> bool:
        if self.zstd:
            return self._decode_zstd(payload, y2, sizes)
        kernels = native.kernels_for(y2, self.format)
        if kernels is None:
            return super()._decode_all(payload, y2, sizes)
        return kernels.decode(payload.contiguous(), sizes, self.format, y2)

    @functools.cached_property
    def _plain_codec(self) -> Integer:
        return dataclasses.replace(self, zstd=False)

    def _encode_zstd(
        self, x2: Tensor, sizes: list[int] | None, seeds: Tensor, out: Tensor
    ) -> int | None:
        """Encode the rows, and compress their codes with zstd if that makes the payload smaller.

        The payload is either a byte 0 and the plain payload, or a byte 1, the parameters of all
        rows, and one zstd frame with the codes of all rows.
        """
        count, n = x2.shape
        total = self._plain_codec.total_nbytes(count, n, sizes, x2.dtype)
        plain = out.new_empty(total)
        written = self._plain_codec._encode_all(x2, sizes, seeds, plain)
        if written is None or written < 0:
            return written
        rows = self._split_payload(plain, count, n, sizes)
        parameters = torch.cat([part.flatten() for part, _ in rows])
        frame = zstd.compress(torch.cat([codes.flatten() for _, codes in rows]))
        is_smaller = parameters.numel() + frame.numel() < total
        parts = [parameters, frame] if is_smaller else [plain]
        out[0] = int(is_smaller)
        offset = 1
        for part in parts:
            out[offset : offset + part.numel()] = part
            offset += part.numel()
        return offset

    def _decode_zstd(self, payload: Tensor, y2: Tensor, sizes: list[int] | None) -> bool:
        count, n = y2.shape
        total = self._plain_codec.total_nbytes(count, n, sizes, y2.dtype)
        flag, body = int(payload[0]), payload[1:]
        if flag == 1:
            plain = body.new_empty(total)
            self._decompress_rows(body, total, self._split_payload(plain, count, n, sizes))
            body = plain
        if flag not in (0, 1) or body.numel() != total:
            raise ValueError(
                f"codec {self}: a payload of {payload.numel()} bytes that starts with {flag}; "
                f"expected 0 and {total} bytes, or 1 and compressed ones"
            )
        return self._plain_codec._decode_all(body, y2, sizes)

    def _decompress_rows(self, body: Tensor, total: int, rows: list[tuple[Tensor, Tensor]]) -> None:
        """Fill the ``rows`` of a plain payload of ``total`` bytes from a compressed one."""
        offset, code_offset = 0, 0
        codes_start = sum(parameters.numel() for parameters, _ in rows)
        try:
            unpacked = zstd.decompress(body[codes_start:], total - codes_start).to(body.device)
        except ValueError as error:
            raise ValueError(f"codec {self}: {error}") from None
        for parameters, codes in rows:
            parameters.copy_(body[offset : offset + parameters.numel()].view(parameters.shape))
            codes.copy_(unpacked[code_offset : code_offset + codes.numel()].view(codes.shape))
            offset, code_offset = offset + parameters.numel(), code_offset + codes.numel()

    def _split_payload(
        self, plain: Tensor, count: int, n: int, sizes: list[int] | None
    ) -> list[tuple[Tensor, Tensor]]:
        """Split a plain payload into views (parameters, codes) for each run of equal-sized rows."""
        runs = [(n, count)]
        if sizes is not None:
            runs = [(size, len(list(run))) for size, run in itertools.groupby(sizes)]
        views, offset = [], 0
        for size, rows in runs:
            width = native.row_nbytes(size, self.format)
            codes_start = width - planes.packed_nbytes(size, self.bits)
            block = plain[offset : offset + rows * width].view(rows, width)
            views.append((block[:, :codes_start], block[:, codes_start:]))
            offset += rows * width
        return views

    def encode_fused(
        self, x: Tensor, stored: StoredRows, q: RowQuantizer
    ) -> tuple[Tensor, Energies] | None:
        is_contiguous = q.out is None or q.out.is_contiguous()
        kernels = native.kernels_for(x, self.format) if self.fixed_size and is_contiguous else None
        if kernels is None:
            return None
        rows, n = x.shape
        sizes = row_sizes(q.lengths, rows, n)
        payload = self.payload_buffer(x, sizes, q.out)
        energies = torch.empty((rows, 2), dtype=torch.float32)
        bad_index = kernels.delta_encode(
            x.detach(),
            sizes,
            self.format,
            row_seeds(q.seeds, rows, x.device),
            payload,
            stored.before,
            stored.after,
            stored.ref_format.storage,
            energies,
        )
        if bad_index >= 0:
            raise unfit_value(x, self, q.lengths, rows, -1 - bad_index)
        return payload, [(change, value) for change, value in energies.tolist()]

    def decode_fused(self, payload: Tensor, stored: StoredRows, q: RowQuantizer, y: Tensor) -> bool:
        kernels = native.kernels_for(y, self.format) if self.fixed_size else None
        if kernels is None:
            return False
        rows, n = y.shape
        sizes = row_sizes(q.lengths, rows, n)
        total = self.total_nbytes(rows, n, sizes, y.dtype)
        self.check_payload_size(payload, y.shape, total, total)
        if not kernels.delta_decode(
            payload.contiguous(),
            (rows, n),
            sizes,
            self.format,
            stored.before,
            stored.after,
            stored.ref_format.storage,
            y,
        ):
            raise ValueError(f"codec {self}: the payload holds {self.invalid_reason}")
        return True

    def bound(
        self, dtype: torch.dtype, rows: int, n: int, how: StorageFormat = torch.float32
    ) -> native.Bound | None:
        return None if self.zstd else native.bound(self.format, dtype, rows, n, how)

    def _encode_rows(self, x: Tensor, seeds: Tensor, out: Tensor) -> bool:
        return native.encode_rows(x.to(torch.float32), self.format, seeds, out)

    def _decode_rows(self, payload: Tensor, n: int, dtype: torch.dtype) -> Tensor | None:
        return native.decode_rows(payload, n, self.format)


for _bits in range(1, 9):
    register("codec", f"int{_bits}", bits=_bits)(Integer)

# 1-bit SGD sends the sign of each value, and a scale for its group. A plugin may take this name.
register("codec", "sign", yields=True, bits=1, symmetric=True, scale="std")(Integer)

"""``zfp:16``: a fixed number of bits a value, by ZFP through the package zfpy.

Blocks of four values share an exponent, are decorrelated by a lifting transform, and lose their
lowest bit planes. It is made for smooth fields; tensors of networks do better with ``int8``.
"""

from __future__ import annotations

import dataclasses
import functools
from typing import Any, ClassVar

import torch
from torch import Tensor

from thinwire.codecs.base import Codec
from thinwire.codecs.finite import all_finite
from thinwire.utils.errors import SpecError
from thinwire.utils.spec import register

_HEADER = 12  # bytes, in fixed-rate mode
#: With blocks too small for their exponent, zfpy writes beyond its buffer.
_LEAST_RATE = 4
#: ZFP's scale overflows in float32 for blocks below 2^-98, and its errors may for the largest ones.
_TINY, _HUGE = 2.0**-96, 2.0**120


@register("codec", "zfp", yields=True)
@dataclasses.dataclass(frozen=True)
class Zfp(Codec):
    """``rate``: bits a value. Every dtype is coded as float32."""

    rate: int = dataclasses.field(metadata={"positional": "16"})

    invalid_reason: ClassVar[str] = "an exponent beyond float32"

    def __post_init__(self) -> None:
        if not _LEAST_RATE <= self.rate <= 32:
            raise SpecError(f"zfp: a rate of {self.rate} bits is not within {_LEAST_RATE} … 32")
        _zfpy()

    def _round_up(self, n: int) -> int:
        """The values of a row in whole blocks and whole bytes."""
        return n + -n % (8 if self.rate % 2 else 4)

    def row_nbytes(self, n: int, dtype: torch.dtype) -> int:
        return self._round_up(n) * self.rate // 8

    def _encode_rows(self, x: Tensor, seeds: Tensor, out: Tensor) -> bool:
        if x.numel() == 0:
            return True
        x = x.to("cpu", torch.float32)
        if not float(x.abs().max()) < _HUGE:
            return False
        padding = x[:, -1:].expand(-1, self._round_up(x.shape[1]) - x.shape[1])
        values = torch.cat([x, padding], 1).hardshrink(_TINY).view(-1)
        stream = _zfpy().compress_numpy(values.numpy(), rate=self.rate, write_header=False)
        out.copy_(
            torch.frombuffer(bytearray(stream[: out.numel()]), dtype=torch.uint8).view_as(out)
        )
        return True

    def _decode_rows(self, payload: Tensor, n: int, dtype: torch.dtype) -> Tensor | None:
        # the header is never received: ZFP would read as far as it says. It reads whole words.
        header = _header(len(payload) * self._round_up(n), self.rate)
        stream = b"".join([header, payload.cpu().numpy().tobytes(), bytes(16)])
        values = torch.from_numpy(_zfpy().decompress_numpy(stream)).view(len(payload), -1)
        return values[:, :n].to(payload.device) if all_finite(values) else None


@functools.lru_cache(maxsize=1024)
def _header(count: int, rate: int) -> bytes:
    zeros = torch.zeros(count, dtype=torch.float32, device="cpu")
    return bytes(_zfpy().compress_numpy(zeros.numpy(), rate=rate)[:_HEADER])


def _zfpy() -> Any:
    try:
        import zfpy
    except ImportError:
        raise SpecError("zfp needs the package zfpy: pip install zfpy") from None
    return zfpy

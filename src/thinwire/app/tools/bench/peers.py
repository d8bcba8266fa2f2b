"""Other libraries to compare with, each at its fastest.

A peer runs in every case that it supports; where its operation differs, its remark says how. Peers
that allocate do so from a heap that keeps its pages (``ram.keep_heap``).
"""

from __future__ import annotations

import functools
import importlib.util
import itertools
from collections.abc import Callable, Iterable, Iterator
from typing import Any, ClassVar

import torch
from torch import Tensor

from thinwire.app.tools.bench import ROW
from thinwire.app.tools.bench.codecs import BenchCase, Data, Reference, get_group, get_sparse_codec
from thinwire.codecs import Codec
from thinwire.codecs.cast import Cast
from thinwire.codecs.integer import Integer


class Peer:
    """A library compared to one codec, on the tensors of one size.

    Subclasses define a method for each of ``bench.OPS`` they support, which is timed as a whole;
    ``delta_decode_apart`` also writes the new values to a separate tensor. ``most``: the largest
    tensor, in values, that the peer runs on, because of its time or memory.
    """

    name: ClassVar[str]
    remark: ClassVar[str]
    most: ClassVar[int] = 1 << 62

    def __init__(self, coder: Codec, data: Data) -> None:
        self.codec, self.data = coder, data
        self.x, self.y = data.inputs["fp32"][0], data.outputs["fp32"]

    @classmethod
    def fits(cls, coder: Codec) -> bool:
        """Return whether the library has a counterpart of ``coder`` for fp32 tensors."""
        raise NotImplementedError

    @property
    def reference(self) -> Reference:
        return self.data.reference("fp32")


class Peers:
    """All peers for the tensors of one size."""

    def __init__(self, data: Data) -> None:
        self._data = data
        self._made: dict[tuple[type[Peer], Codec], Peer] = {}

    def tasks(self, case: BenchCase) -> Iterator[tuple[type[Peer], Callable[[], object]]]:
        """Yield the peers that support ``case``, each with its operation."""
        if case.dtype != "fp32" or case.reference not in (None, "fp32"):
            return
        op = f"{case.op}_apart" if case.in_place is False else case.op
        for cls in PEERS:
            if self._data.numel <= cls.most and hasattr(cls, op) and cls.fits(case.codec):
                key = cls, case.codec
                if key not in self._made:
                    self._made[key] = cls(case.codec, self._data)
                yield cls, getattr(self._made[key], op)


def _integer(coder: Codec, widths: Iterable[int]) -> bool:
    """Return whether a codec is plain affine quantization to one of these bit widths, rounding to
    the nearest level."""
    return (
        isinstance(coder, Integer)
        and coder.bits in widths
        and not (coder.symmetric or coder.stochastic or coder.hadamard)
        and coder.fixed_size
    )


class Fbgemm(Peer):
    name = "fbgemm"
    remark = (
        "FBGEMM's row-wise 2, 4 and 8 bit kernels, inside torch as torch.ops.quantized."
        "embedding_bag_*; rows are our groups. Min-max at every width, where our int2 has a "
        "standard deviation; an fp16 scale and offset at 2 and 4 bits. It allocates its outputs. "
        "The delta operations are composed: x - m (into a given buffer), prepack, unpack, add_"
    )

    def __init__(self, coder: Codec, data: Data) -> None:
        super().__init__(coder, data)
        assert isinstance(coder, Integer)
        width = {2: "2bit", 4: "4bit", 8: "byte"}[coder.bits]
        self.pack: Any = getattr(torch.ops.quantized, f"embedding_bag_{width}_prepack")
        self.unpack: Any = getattr(torch.ops.quantized, f"embedding_bag_{width}_unpack")

    @classmethod
    def fits(cls, coder: Codec) -> bool:
        return _integer(coder, (2, 4, 8)) and ROW % (get_group(coder) or ROW) == 0

    def grouped(self, x: Tensor) -> Tensor:
        return x.view(-1, get_group(self.codec) or -1)

    @functools.cached_property
    def packed(self) -> Tensor:
        return self.pack(self.grouped(self.x))  # type: ignore[no-any-return]

    @functools.cached_property
    def packed_changes(self) -> Iterator[Tensor]:
        change = self.grouped(self.data.change())
        return itertools.cycle((self.pack(change), self.pack(change.neg_())))

    def encode(self) -> object:
        return self.pack(self.grouped(self.x))

    def decode(self) -> object:
        return self.unpack(self.packed)

    def delta_encode(self) -> object:
        m = self.grouped(self.reference.kept)
        change = torch.sub(self.reference.next_input(), self.reference.kept, out=self.y)
        packed = self.pack(self.grouped(change))
        m.add_(self.unpack(packed))
        return packed

    def delta_decode(self) -> object:
        m = self.grouped(self.reference.kept)
        return m.add_(self.unpack(next(self.packed_changes)))

    def delta_decode_apart(self) -> object:
        self.delta_decode()
        return self.y.copy_(self.reference.kept)


class TorchCast(Peer):
    name = "torch cast"
    remark = (
        "torch's copy_ to and from the shorter dtype, into ready tensors; without the check for "
        "values that became infinite"
    )

    def __init__(self, coder: Codec, data: Data) -> None:
        super().__init__(coder, data)
        assert isinstance(coder, Cast)
        dtype = {"bf16": torch.bfloat16, "fp16": torch.float16}[coder.to]
        self.short = self.x.to(dtype)

    @classmethod
    def fits(cls, coder: Codec) -> bool:
        return isinstance(coder, Cast) and coder.to in ("bf16", "fp16")

    def encode(self) -> object:
        return self.short.copy_(self.x)

    def decode(self) -> object:
        return self.y.copy_(self.short)


class TorchTopK(Peer):
    name = "torch.topk"
    remark = (
        "torch.topk(x.abs(), k, sorted=False) into ready tensors. Favoured: it leaves magnitudes "
        "and int64 positions, where ours has coded positions and signed values. Decode is zero_ "
        "and scatter_"
    )
    most = 1 << 24

    def __init__(self, coder: Codec, data: Data) -> None:
        super().__init__(coder, data)
        selecting = get_sparse_codec(coder)
        assert selecting is not None
        self.k = selecting.kept(data.numel)
        self.values = torch.zeros(self.k)
        self.positions = torch.zeros(self.k, dtype=torch.int64)

    @classmethod
    def fits(cls, coder: Codec) -> bool:
        return get_sparse_codec(coder) is not None

    def encode(self) -> object:
        magnitudes = torch.abs(self.x, out=self.y).view(-1)
        return torch.topk(magnitudes, self.k, sorted=False, out=(self.values, self.positions))

    @functools.cached_property
    def kept(self) -> tuple[Tensor, Tensor]:
        self.encode()
        positions = self.positions.sort().values
        return positions, self.x.view(-1)[positions]

    def decode(self) -> object:
        positions, values = self.kept
        return self.y.zero_().view(-1).scatter_(0, positions, values)


class Bitsandbytes(Peer):
    name = "bitsandbytes"
    remark = (
        "its block-wise kernels for CPUs, nf4 and dynamic 8 bit, fp32 scales without offset, "
        "blocks of our groups. It allocates its outputs"
    )
    most = 1 << 24

    @classmethod
    def fits(cls, coder: Codec) -> bool:
        codes = _integer(coder, (4, 8)) and get_group(coder) in (64, 128, 256, 512, 1024)
        return codes and importlib.util.find_spec("bitsandbytes") is not None

    @functools.cached_property
    def packed(self) -> Any:
        return self.encode()

    def encode(self) -> Any:
        from bitsandbytes import functional  # type: ignore[import-not-found, unused-ignore]

        assert isinstance(self.codec, Integer)
        group = get_group(self.codec)
        if self.codec.bits == 4:
            return functional.quantize_4bit(self.x, blocksize=group, quant_type="nf4")
        return functional.quantize_blockwise(self.x, blocksize=group)

    def decode(self) -> object:
        from bitsandbytes import functional

        assert isinstance(self.codec, Integer)
        if self.codec.bits == 4:
            return functional.dequantize_4bit(*self.packed)
        return functional.dequantize_blockwise(*self.packed)


PEERS: tuple[type[Peer], ...] = (
    Fbgemm,
    TorchCast,
    TorchTopK,
    Bitsandbytes,
)

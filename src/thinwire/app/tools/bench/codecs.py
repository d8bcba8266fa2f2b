"""The benchmarked operations of thinwire, their tensors and buffers.

Tensors have rows of 1024 Gaussian values, except for ``topk`` and ``sidco``, which take them as one
row. All buffers are allocated in advance and touched in the warm-up; only codecs made of plain
torch operations allocate during a run.
"""

from __future__ import annotations

import dataclasses
import functools
import itertools
from collections.abc import Callable, Iterator, Sequence

import torch
from torch import Tensor

from thinwire.app.tools.bench import ROW
from thinwire.codecs import Codec, codec
from thinwire.codecs.cast import Cast
from thinwire.codecs.integer import Integer
from thinwire.codecs.randk import RandK
from thinwire.codecs.sidco import Sidco
from thinwire.codecs.tensors import OfTensors
from thinwire.codecs.topk import TopK
from thinwire.native import IntegerFormat, delta_reference, kernels, library, row_nbytes
from thinwire.native.delta_reference import StorageFormat

CODECS = (
    *(f"int{bits}" for bits in (1, 2, 3, 4, 6, 8)),
    "int4:group=1024",
    "int4:round=stochastic",
    "int4:symmetric",
    "int4:symmetric,round=stochastic",
    "tile",
    "topk:0.01",
    "topk:0.1",
    "topk:0.3",
    "sidco:0.01",
    "bf16",
)
#: Delta operations are measured with these; if codecs are named, with every integer codec.
CHANGES = ("int4", "int4:group=1024")
_ALSO_IN_BF16 = ("int4",)

DTYPES = {"fp32": torch.float32, "bf16": torch.bfloat16}
#: Storage formats of references, with the dtype of the values whose change is coded.
REFERENCES: dict[str, tuple[StorageFormat, str]] = {
    "fp32": (torch.float32, "fp32"),
    "bf16": (torch.bfloat16, "bf16"),
    "int8": (IntegerFormat(8, 128, False, False, False), "fp32"),
}
_ROWS_AT_ONCE = 1024  # the torch implementation needs much memory
#: Bytes per value of a tensor that all buffers take together, including those of peers.
BYTES_A_VALUE = 100


@dataclasses.dataclass(frozen=True)
class BenchCase:
    """One operation of one codec on tensors of one dtype.

    ``reference``: for delta operations, the storage format of the reference. ``in_place``: for
    ``delta_decode``, whether only the reference is updated, or a separate output is written too.
    """

    op: str
    codec: Codec
    dtype: str
    reference: str | None = None
    in_place: bool | None = None

    @property
    def level(self) -> str:
        """The instruction set of the kernel that runs; "eager" for plain torch operations."""
        by_rows = type(self.codec)._encode_all is Codec._encode_all
        if isinstance(self.codec, Cast):
            by_rows = not self.codec.compiled
        plain = by_rows or isinstance(self.codec, OfTensors)
        return library.EAGER if plain else library.level()


def get_group(coder: Codec) -> int | None:
    """Return how many values share a scale; None for codecs without groups."""
    return coder.format.group or ROW if isinstance(coder, Integer) else None


def get_sparse_codec(coder: Codec) -> TopK | Sidco | None:
    """Return the codec if it keeps a fraction of the largest values, else None."""
    return coder if isinstance(coder, TopK | Sidco) else None


def cases(codecs: Sequence[Codec] | None, ops: Sequence[str]) -> Iterator[BenchCase]:
    """Yield the cases to measure; ``codecs`` None: the default ones."""
    selected = [codec(spec) for spec in CODECS] if codecs is None else codecs
    changes = [codec(spec) for spec in CHANGES] if codecs is None else codecs
    for coder, op in itertools.product(selected, ("encode", "decode")):
        if op in ops:
            yield BenchCase(op, coder, "fp32")
            if str(coder) in _ALSO_IN_BF16:
                yield BenchCase(op, coder, "bf16")
    for coder, (reference_format, (_, dtype)) in itertools.product(changes, REFERENCES.items()):
        if not (isinstance(coder, Integer) and coder.fixed_size):
            continue
        if "delta_encode" in ops:
            yield BenchCase("delta_encode", coder, dtype, reference_format)
        if "delta_decode" in ops:
            yield BenchCase("delta_decode", coder, dtype, reference_format, in_place=True)
            yield BenchCase("delta_decode", coder, dtype, reference_format, in_place=False)


class Reference:
    """The stored references of all rows, [rows, …], and two inputs that alternate, so that there is
    always a change to code."""

    def __init__(self, how: StorageFormat, inputs: tuple[Tensor, Tensor]) -> None:
        parts = [
            delta_reference.keep_rows(part.to(torch.float32), how)
            for part in inputs[0].split(_ROWS_AT_ONCE)
        ]
        self.how, self.kept = how, torch.cat([part for part in parts if part is not None])
        self._inputs = itertools.cycle((inputs[1], inputs[0]))

    def next_input(self) -> Tensor:
        return next(self._inputs)


class Data:
    """The tensors of one size, shared by all operations."""

    def __init__(self, numel: int) -> None:
        assert numel % ROW == 0, "sizes are whole rows"
        self.rows, self.numel = numel // ROW, numel
        generator = torch.Generator().manual_seed(0)
        x = torch.randn((self.rows, ROW), generator=generator)
        change = torch.randn((self.rows, ROW), generator=generator)
        other = change.mul_(0.1).add_(x)
        self.inputs = {name: (x.to(d), other.to(d)) for name, d in DTYPES.items()}
        self.outputs = {name: torch.zeros_like(x, dtype=d) for name, d in DTYPES.items()}
        self._payloads: dict[tuple[Codec, str], tuple[Tensor, Tensor]] = {}
        self._changes: dict[Codec, tuple[Tensor, Tensor]] = {}
        self._references: dict[str, Reference] = {}
        self._payload_buffers: dict[Codec, Tensor] = {}

    def copy(self, dtype: str) -> None:
        """Copy into an existing tensor: the baseline of all times."""
        self.outputs[dtype].copy_(self.inputs[dtype][0])

    def reference(self, name: str) -> Reference:
        if name not in self._references:
            how, dtype = REFERENCES[name]
            self._references[name] = Reference(how, self.inputs[dtype])
        return self._references[name]

    def payload(self, case: BenchCase) -> tuple[Tensor, Tensor]:
        """Return a buffer for a payload, and the first input's payload in it."""
        key = (case.codec, case.dtype)
        if key not in self._payloads:
            x = self._reshape(self.inputs[case.dtype][0], case.codec)
            buffer = torch.zeros(case.codec.max_nbytes(x.shape, x.dtype), dtype=torch.uint8)
            self._payloads[key] = buffer, case.codec.encode(x, out=buffer)
        return self._payloads[key]

    def change(self) -> Tensor:
        """Return the second input minus the first."""
        x, other = self.inputs["fp32"]
        return other - x

    def payload_of_change(self, coder: Codec) -> tuple[Tensor, Tensor]:
        """Return the payloads of the change and of its negative, so that references stay
        bounded."""
        if coder not in self._changes:
            change = self.change()
            self._changes[coder] = coder.encode(change), coder.encode(change.neg_())
        return self._changes[coder]

    def _reshape(self, x: Tensor, coder: Codec) -> Tensor:
        return x.view(1, -1) if get_sparse_codec(coder) else x

    def task(self, case: BenchCase) -> Callable[[], object]:
        """Return the operation of ``case`` as a function that can be run repeatedly."""
        make: Callable[[BenchCase], Callable[[], object]] = getattr(self, f"_{case.op}")
        return make(case)

    def payload_nbytes(self, case: BenchCase) -> int:
        if case.reference is None:
            return self.payload(case)[1].numel()
        return self.rows * case.codec.row_nbytes(ROW, torch.float32)

    def kept_of_asked(self, case: BenchCase) -> float | None:
        """For sparse codecs, return the values kept as a fraction of those requested."""
        coder = case.codec
        if not isinstance(coder, TopK | Sidco | RandK) or case.reference is not None:
            return None
        x = self._reshape(self.inputs[case.dtype][0], coder)
        nonzero = coder.decode(self.payload(case)[1], x.shape, x.dtype).count_nonzero()
        return int(nonzero) / (len(x) * coder.kept(x.shape[1]))

    def _encode(self, case: BenchCase) -> Callable[[], object]:
        x = self._reshape(self.inputs[case.dtype][0], case.codec)
        return functools.partial(case.codec.encode, x, out=self.payload(case)[0])

    def _decode(self, case: BenchCase) -> Callable[[], object]:
        y = self._reshape(self.outputs[case.dtype], case.codec)
        _, payload = self.payload(case)
        return functools.partial(case.codec.decode, payload, tuple(y.shape), y.dtype, out=y)

    def _delta_encode(self, case: BenchCase) -> Callable[[], object]:
        fmt, reference = _format_and_reference(case, self)
        if case.codec not in self._payload_buffers:
            shape = self.rows, row_nbytes(ROW, fmt)
            self._payload_buffers[case.codec] = torch.zeros(shape, dtype=torch.uint8)
        out = self._payload_buffers[case.codec]
        seeds = torch.zeros(self.rows, dtype=torch.int64)
        kept, how = reference.kept, reference.how

        def run_kernel() -> None:
            x = reference.next_input()
            place = kernels.delta_encode(x, None, fmt, seeds, out, kept, kept, how)
            assert place < 0, "Gaussian changes can be coded"

        def run_twin() -> None:
            x = reference.next_input().to(torch.float32)
            before = delta_reference.read_rows(list(kept), ROW, how)
            _keep(delta_reference.delta_encode_rows(x, before, fmt, seeds, out), reference)

        return run_twin if library.library() is None else run_kernel

    def _delta_decode(self, case: BenchCase) -> Callable[[], object]:
        fmt, reference = _format_and_reference(case, self)
        payloads = itertools.cycle(self.payload_of_change(case.codec))
        kept, how = reference.kept, reference.how
        y = None if case.in_place else self.outputs[case.dtype]
        shape = (self.rows, ROW)

        def run_kernel() -> None:
            good = kernels.delta_decode(next(payloads), shape, None, fmt, kept, kept, how, y)
            assert good, "payloads of our own can be decoded"

        def run_twin() -> None:
            before = delta_reference.read_rows(list(kept), ROW, how)
            payload = next(payloads).view(self.rows, -1)
            moved = _keep(delta_reference.delta_decode_rows(payload, before, fmt), reference)
            if y is not None:
                y.copy_(moved)

        return run_twin if library.library() is None else run_kernel


def _format_and_reference(case: BenchCase, data: Data) -> tuple[IntegerFormat, Reference]:
    assert isinstance(case.codec, Integer), "changes are of integer codecs"
    assert case.reference is not None
    return case.codec.format, data.reference(case.reference)


def _keep(moved: Tensor | None, reference: Reference) -> Tensor:
    """Store new values in the reference; returns them."""
    assert moved is not None, "Gaussian changes can be coded"
    kept = delta_reference.keep_rows(moved, reference.how)
    assert kept is not None
    reference.kept.copy_(kept)
    return moved

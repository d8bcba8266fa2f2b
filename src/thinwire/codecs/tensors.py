"""``TensorCodec``: codecs of your own as two functions, from a tensor to named tensors and back.

``OfTensors`` makes a full codec of one; ``thinwire.codecs.packing`` defines the byte layout.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import inspect
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, ClassVar

import torch
from torch import Tensor

from thinwire.codecs import packing
from thinwire.codecs.base import Codec, saturated
from thinwire.codecs.packing import Bits, Form, Part, Ragged
from thinwire.native import noise
from thinwire.utils.spec import Named

__all__ = ["Bits", "OfTensors", "Ragged", "TensorCodec"]

#: Up to this length, part sizes are determined by encoding zeros. For longer rows this runs on
#: the meta device, without memory, since the length may come from a received frame.
_MOST_ZEROS = 1 << 24
#: Errors that a decode may raise on parts that no encode has produced.
_BAD_PARTS = (ValueError, ArithmeticError, LookupError, RuntimeError)


class TensorCodec(Named, ABC):
    """Base class of custom codecs that are written with PyTorch operations on rows of equal length.

    A subclass is a frozen dataclass that implements ``encode`` and ``decode``, and is registered
    with ``register_codec``. Its fields are the options of its spec string. The library handles
    rows, lengths, dtypes, padding, buffers and sizes, rejects non-finite values and invalid
    payloads, and packs ``Bits``.

    Example::

        @tw.register_codec("sign")
        @dataclasses.dataclass(frozen=True)
        class Sign(tw.TensorCodec):
            def encode(self, x):
                return {"negative": tw.Bits(x < 0, 1), "scale": x.abs().mean(1)}

            def decode(self, parts, n):
                return torch.where(parts["negative"], -1.0, 1.0) * parts["scale"][:, None]

        payload = tw.codec("sign").encode(torch.randn(4, 64))
    """

    @abstractmethod
    def encode(self, x: Tensor, *args: Any, **kwargs: Any) -> Mapping[str, Part]:
        """Encode rows as named parts.

        Implement it as ``encode(self, x)``, or as ``encode(self, x, seeds)`` for a stochastic
        codec. ``seeds`` is int64 [rows], to be passed to ``noise``.

        The result for a row must depend only on that row. The names, dtypes and shapes of the parts
        must depend only on ``n``, because the library determines them by encoding a row of zeros.

        Args:
            x: The finite values, float32 [rows, n] with ``n >= 1``. It must not be modified.

        Returns:
            The parts by name. Each is a tensor of any dtype, a ``Bits`` or a ``Ragged``, of shape
            [rows, ...].
        """

    @abstractmethod
    def decode(self, parts: Mapping[str, Any], n: int) -> Tensor:
        """Reconstruct rows from their named parts.

        The parts may come from an invalid payload. To report this, raise ``ValueError`` or return a
        non-finite value. An ``IndexError``, ``RuntimeError`` or similar error from PyTorch has the
        same effect.

        Args:
            parts: The parts that ``encode`` returned, as tensors or ``Ragged`` of tensors. ``Bits``
                arrive as bool tensors if their width is 1, and as int64 tensors otherwise.
            n: The number of values in each row.

        Returns:
            A floating-point tensor of shape [rows, n].
        """

    @property
    def stochastic(self) -> bool:
        """Whether encoding uses the seeds, which it does if ``encode`` takes them."""
        return _takes_seeds(type(self))

    def max_counts(self, n: int) -> Mapping[str, int]:
        """Return the maximum number of entries in a row for each ``Ragged`` part.

        Args:
            n: The number of values in the row. The maximum must not decrease as ``n`` grows.

        Returns:
            The maximum by the name of the part. By default it is empty, and no part is ragged.
        """
        return {}

    @staticmethod
    def noise(seeds: Tensor, n: int) -> Tensor:
        """Return reproducible uniform noise for stochastic rounding.

        Each value is a hash of its row's seed and its position, so it is the same on every machine.

        Args:
            seeds: The seeds, int64 [rows]. Add different constants to them for independent draws.
            n: The number of values in each row.

        Returns:
            A float32 tensor of shape [rows, n], with multiples of ``2**-24`` in [0, 1).
        """
        return noise.uniform(seeds, n)

    def of_spec(self) -> OfTensors:
        is_ragged = type(self).max_counts is not TensorCodec.max_counts
        return OfRagged(self) if is_ragged else OfTensors(self)


@functools.cache
def _takes_seeds(cls: type[TensorCodec]) -> bool:
    return len(inspect.signature(cls.encode).parameters) > 2


@functools.lru_cache(maxsize=4096)
def _forms(coder: TensorCodec, n: int) -> tuple[Form, ...]:
    """Return the forms of the parts of rows of ``n`` values."""
    device = "cpu" if n <= _MOST_ZEROS else "meta"
    x = torch.zeros((1, n), dtype=torch.float32, device=device)
    try:
        tensors = _encode(coder, x, torch.zeros(1, dtype=torch.int64, device=device))
    except Exception as error:
        if device == "cpu":
            raise
        raise ValueError(
            f"codec {coder}: a row of {n} values; beyond {_MOST_ZEROS} its encode must run on "
            f"torch's meta device, but {type(error).__name__}: {str(error).partition(chr(10))[0]}"
        ) from error
    return _list_forms(coder, tensors, 1, n)


def _encode(coder: TensorCodec, x: Tensor, seeds: Tensor) -> Mapping[str, Part]:
    tensors = coder.encode(x, seeds) if _takes_seeds(type(coder)) else coder.encode(x)
    if not isinstance(tensors, Mapping) or not all(isinstance(name, str) for name in tensors):
        raise ValueError(
            f"codec {coder}: encode returned {type(tensors).__name__}, not named parts"
        )
    return tensors


def _list_forms(
    coder: TensorCodec, parts_by_name: Mapping[str, Part], rows: int, n: int
) -> tuple[Form, ...]:
    most = coder.max_counts(n)
    with _naming(coder):
        return tuple(
            Form.of(name, part, rows, most.get(name)) for name, part in parts_by_name.items()
        )


@contextlib.contextmanager
def _naming(coder: object) -> Iterator[None]:
    """Prefix the codec's name to a ValueError."""
    try:
        yield
    except ValueError as error:
        raise ValueError(f"codec {coder}: {error}") from None


@dataclasses.dataclass(frozen=True)
class OfTensors(Codec):
    """The full codec for ``coder``; prints like it."""

    coder: TensorCodec

    invalid_reason: ClassVar[str] = "values that are not finite"

    @property
    def name(self) -> str:
        return self.coder.name

    def __str__(self) -> str:
        return str(self.coder)

    @property
    def stochastic(self) -> bool:
        return self.coder.stochastic

    def row_nbytes(self, n: int, dtype: torch.dtype) -> int:
        return sum(form.largest for form in self._forms(n))

    def _forms(self, n: int) -> tuple[Form, ...]:
        return _forms(self.coder, n) if n else ()

    def _encode_rows(self, x: Tensor, seeds: Tensor, out: Tensor) -> bool:
        tensors = self._parts(x, seeds)
        if tensors is None:
            return False
        with _naming(self):
            packing.put(tensors, self._forms(x.shape[1]), out)
        return True

    def _parts(self, x: Tensor, seeds: Tensor) -> Mapping[str, Part] | None:
        """Return the checked parts of ``x`` [rows, n]; None if it has a value that cannot be
        coded."""
        rows, n = x.shape
        values = x.to(torch.float32)
        if n == 0 or rows == 0:
            return {}
        if not bool(torch.isfinite(values).all()):
            return None
        tensors = _encode(self.coder, values, seeds)
        forms = _list_forms(self.coder, tensors, rows, n)
        for form, expected in zip(forms, self._forms(n), strict=False):
            if form != expected:
                raise ValueError(
                    f"codec {self}: part {form.name!r} is {form}; of zeros it was {expected.name!r}"
                    f", {expected}. Forms may depend on n = {n} alone; see tw.Ragged"
                )
        if len(forms) != len(self._forms(n)):
            raise ValueError(f"codec {self}: {len(forms)} parts, of zeros {len(self._forms(n))}")
        return tensors

    def _decode_rows(self, payload: Tensor, n: int, dtype: torch.dtype) -> Tensor | None:
        return self._run_decoder(packing.take(payload, self._forms(n)), payload.shape[0], n)

    def _run_decoder(self, named_parts: Mapping[str, Any], rows: int, n: int) -> Tensor | None:
        """Decode parts with ``coder`` and check the result; None if it is not finite."""
        try:
            y = self.coder.decode(named_parts, n)
        except _BAD_PARTS as error:
            reason = str(error).partition("\n")[0]
            raise ValueError(f"codec {self}: decode: {type(error).__name__}: {reason}") from error
        if not isinstance(y, Tensor) or not y.dtype.is_floating_point or y.shape != (rows, n):
            result = f"{y.dtype} of {tuple(y.shape)}" if isinstance(y, Tensor) else type(y).__name__
            raise ValueError(f"codec {self}: decode returned {result}, not floats of {(rows, n)}")
        values = y.detach().to(torch.float32)
        return values if bool(torch.isfinite(values).all()) else None


@dataclasses.dataclass(frozen=True)
class OfRagged(OfTensors):
    """The same for codecs whose row sizes depend on the data."""

    @property
    def fixed_size(self) -> bool:
        return False

    def min_row_nbytes(self, n: int, dtype: torch.dtype) -> int:
        return sum(form.least for form in self._forms(n))

    def _encode_all(
        self, x2: Tensor, sizes: list[int] | None, seeds: Tensor, out: Tensor
    ) -> int | None:
        count, n = x2.shape
        rows: list[Tensor] = [out[:0]] * count
        for size, index in _group_by_size(sizes, count, n).items():
            tensors = self._parts(x2[index, :size], seeds[index])
            if tensors is None:
                return None
            if not tensors:
                continue
            with _naming(self):
                data = packing.put_ragged(tensors, self._forms(size))
            for row, part in zip(index, data, strict=True):
                rows[row] = part
        written = torch.cat(rows)
        out[: written.numel()] = written
        return written.numel()

    def _decode_all(self, payload: Tensor, y2: Tensor, sizes: list[int] | None) -> bool:
        count, n = y2.shape
        host, offset = payload.contiguous().cpu().numpy().data, 0
        rows, counts = [], []
        for size in sizes or [n] * count:
            start = offset
            with _naming(self):
                offset, row_counts = packing.skip_ragged(host, offset, self._forms(size))
            rows.append(payload[start:offset])
            counts.append(row_counts)
        if offset != payload.numel():
            raise ValueError(f"codec {self}: {payload.numel() - offset} bytes follow the last row")
        y2.zero_()
        for size, index in _group_by_size(sizes, count, n).items():
            if size == 0:
                continue
            named_parts = packing.take_ragged(
                [rows[i] for i in index], [counts[i] for i in index], self._forms(size)
            )
            values = self._run_decoder(named_parts, len(index), size)
            if values is None:
                return False
            y2[index, :size] = saturated(values, y2.dtype).to(y2.dtype)
        return True


def _group_by_size(sizes: Sequence[int] | None, count: int, n: int) -> dict[int, list[int]]:
    """Return the indices of the rows of each length."""
    rows_of: dict[int, list[int]] = {}
    for row, size in enumerate([n] * count if sizes is None else sizes):
        rows_of.setdefault(size, []).append(row)
    return rows_of

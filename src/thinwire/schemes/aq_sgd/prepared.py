"""Prepared messages: the fast path for micro-batches whose rows are whole, of one kind, on the CPU.

Everything that a message needs is prepared when its step begins, so that sending it is one kernel
call, with the bits of ``algorithm.py``.
"""

from __future__ import annotations

import ctypes
import dataclasses
from typing import Any

import torch

from thinwire.codecs import Codec
from thinwire.codecs.reference_format import ReferenceFormat
from thinwire.frame import Kind, Section, entry, state
from thinwire.native import Bound
from thinwire.schemes.aq_sgd.config import is_measured, negligible_share
from thinwire.schemes.aq_sgd.spares import Rows, Spares
from thinwire.schemes.base import FastMessage, Form, keys_digest
from thinwire.store.references import ReferenceStore
from thinwire.utils.errors import NonFiniteError


@dataclasses.dataclass(slots=True)
class FastFormat:
    """The parameters for coding all micro-batches of one form.

    entry: their section's entry in the frame's table, without the references' versions.
    min_share: a change with a smaller share of its value's energy is not sent on the fast path.
    """

    form: Form
    entry: bytes
    ref_format: ReferenceFormat
    kernels: Bound
    fp32_kernels: Bound  # the same for float32
    stores_payload: bool  # the payload itself is stored as the references
    min_share: float

    @classmethod
    def of(
        cls,
        coder: Codec,
        ref_format: ReferenceFormat,
        kind: Kind,
        shape: tuple[int, ...],
        dtype: torch.dtype,
    ) -> FastFormat | None:
        """Return the format, or None if the codec has no kernels for tensors of this form."""
        form = Form(kind, shape, dtype, coder.max_nbytes(shape, dtype, shape[0]))
        size = shape[0], form.width
        kernels = coder.bound(dtype, *size, ref_format.storage)
        fp32_kernels = coder.bound(torch.float32, *size, ref_format.storage)
        if kernels is None or fp32_kernels is None:
            return None
        section = Section(kind, str(coder), dtype, shape, versions=[])
        header = entry(section, form.nbytes)
        stores_payload = ref_format.matches_codec(coder)
        min_share = negligible_share(dtype)
        return cls(form, header, ref_format, kernels, fp32_kernels, stores_payload, min_share)


class _FastVisit(FastMessage):
    def __init__(
        self, format_: FastFormat, store: ReferenceStore, spares: Spares, keys: tuple[int, ...]
    ) -> None:
        versions = state(keys_digest(keys), store.versions(keys))
        super().__init__(format_.form, format_.entry + versions)
        self._format, self._store, self._spares, self._keys = format_, store, spares, keys


class FastChange(_FastVisit):
    """A message of changes, one for each row."""

    def __init__(
        self, format_: FastFormat, store: ReferenceStore, spares: Spares, keys: tuple[int, ...]
    ) -> None:
        super().__init__(format_, store, spares, keys)
        self._held = store.held(keys)
        self._before = Rows(format_.form, store.rows(keys))

    def encode(self, x: int, payload: Any) -> bool:
        before, after = self._before, self._spares.get_rows(self.form)
        energies = self._format.kernels.delta_encode(x, before.addresses, after.addresses, payload)
        if energies is None:
            return False
        min_share = self._format.min_share
        for change, value in energies:
            if not is_measured(value) or not min_share * value < change <= value:
                return False
        self._spares.swap_references(self._held, before, after)
        return True

    def decode(self, payload: Any, y: int) -> bool:
        before, after = self._before, self._spares.get_rows(self.form)
        kernels = self._format.kernels
        if not kernels.delta_decode(payload, before.addresses, after.addresses, y):
            return False
        self._spares.swap_references(self._held, before, after)
        return True


class FastFirst(_FastVisit):
    """A message of first values, one for each row."""

    def encode(self, x: int, payload: Any) -> bool:
        return self._format.kernels.encode(x, payload) and self._keep(payload)

    def decode(self, payload: Any, y: int) -> bool:
        return self._format.kernels.decode(payload, y) and self._keep(payload)

    def _keep(self, payload: Any) -> bool:
        """Store the values of ``payload`` as references; False if it is invalid."""
        fmt, sizes = self._format, [self.form.width] * len(self._keys)
        if fmt.stores_payload:
            copy = torch.empty(self.form.nbytes, dtype=torch.uint8)
            ctypes.memmove(copy.data_ptr(), payload, self.form.nbytes)
            references = fmt.ref_format.split(copy, sizes)
            self._spares.store_references(self._store, self._keys, references, sizes)
            return True
        value = torch.empty((len(self._keys), self.form.width), dtype=torch.float32)
        if not fmt.fp32_kernels.decode(payload, value.data_ptr()):
            return False
        try:
            references = fmt.ref_format.keep(value, None)
        except NonFiniteError:
            return False
        self._spares.store_references(self._store, self._keys, references, sizes)
        return True


FAST_MESSAGES: dict[Kind, type[FastChange | FastFirst]] = {
    Kind.CHANGE: FastChange,
    Kind.SECOND: FastChange,
    Kind.FIRST: FastFirst,
    Kind.REPAIR: FastFirst,
}

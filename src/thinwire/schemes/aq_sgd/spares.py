"""Reuses the memory of replaced references for the new references of the next message."""

from __future__ import annotations

from collections.abc import Sequence

from torch import Tensor

from thinwire.codecs.reference_format import ReferenceFormat
from thinwire.native import addresses
from thinwire.schemes.base import Form
from thinwire.store.reference import Reference
from thinwire.store.references import ReferenceStore


class Rows:
    """A message's references and their addresses in memory."""

    __slots__ = ("addresses", "form", "rows")

    def __init__(self, form: Form, rows: list[Tensor]) -> None:
        self.form, self.rows, self.addresses = form, rows, addresses(rows)


class Spares:
    """The tensors in ``ref_format`` that an end has replaced, and may write to again."""

    def __init__(self, ref_format: ReferenceFormat) -> None:
        self._ref_format = ref_format
        #: Single references, by their number of elements.
        self.by_length: dict[int, list[Tensor]] = {}
        self._rows: Rows | None = None  # those of the last prepared message

    def store_references(
        self,
        store: ReferenceStore,
        keys: Sequence[int],
        rows: Sequence[Tensor],
        lengths: Sequence[int],
    ) -> None:
        """Store ``rows`` as the references of ``keys``, and keep the tensors that they replace."""
        for old in store.put(keys, rows, lengths):
            spare = self.by_length.setdefault(old.numel(), [])
            if len(spare) < len(rows):  # no message needs more
                spare.append(old)

    def get_rows(self, form: Form) -> Rows:
        """Return memory for the new references of a message of this form."""
        spare = self._rows
        if spare is None or spare.form is not form:
            rows = [self._ref_format.empty(form.width) for _ in range(form.shape[0])]
            spare = self._rows = Rows(form, rows)
        return spare

    def swap_references(self, held: Sequence[Reference], before: Rows, after: Rows) -> None:
        """Give the references ``held`` the tensors ``after``, and reuse those ``before``."""
        free = [reference.renew(row) for reference, row in zip(held, after.rows, strict=True)]
        self._rows = before if all(free) else None

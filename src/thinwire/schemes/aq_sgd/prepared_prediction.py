"""Prepared messages with prediction, for whole rows of one kind on the CPU.

A message takes one kernel call. Outliers, large offsets, changes larger than their values, and
steps that send a new map take the general path, which gives the same bytes and the same state.
"""

from __future__ import annotations

import dataclasses
import math
from typing import Any

import torch
from torch import Tensor

from thinwire.codecs.integer import Integer
from thinwire.codecs.tile import Tile
from thinwire.frame import Kind, Section, entry, state
from thinwire.native.expected import PredictedStep, takes
from thinwire.schemes.aq_sgd import harm, outliers
from thinwire.schemes.aq_sgd.config import CHANGES, is_measured
from thinwire.schemes.aq_sgd.end import AQSGDEnd
from thinwire.schemes.aq_sgd.spares import Rows
from thinwire.schemes.base import FastMessage, Form, Visit, keys_digest
from thinwire.schemes.prediction import Expectations, Prediction, RowGroup, form_of
from thinwire.schemes.prediction.outliers import count_ordinary


@dataclasses.dataclass(frozen=True)
class PredictedFormat:
    """The parameters for coding all micro-batches of one form.

    entry: their section's entry in the frame's table, without the references' versions. ordinary:
    k, where the k-th smallest magnitude separates outliers from the others; 0: there are none.
    """

    form: Form
    entry: bytes
    coder: Integer | Tile
    ordinary: int

    @classmethod
    def of(
        cls, end: AQSGDEnd, kind: Kind, shape: tuple[int, ...], dtype: torch.dtype
    ) -> PredictedFormat | None:
        """Return the format, or None if messages of this form take the general path."""
        coder, ref_format = end.get_codec(kind), end.ref_format
        laid_out = 2 <= len(shape) != 4 and math.prod(shape) > 0
        if not laid_out or ref_format.storage == torch.bfloat16:
            return None
        if dtype not in (torch.float32, torch.bfloat16):
            return None
        if not isinstance(coder, Integer | Tile) or not coder.fixed_size or not takes(coder.format):
            return None
        stateful = end.store is not None
        nbytes = shape[0] + coder.max_nbytes(shape, torch.float32, shape[0])
        section = Section(kind, str(coder), dtype, shape, versions=[] if stateful else None)
        section.predicted = True
        rows, positions, _ = form_of(shape)
        ordinary = count_ordinary(rows * positions) if outliers.max_outliers(shape) else 0
        return cls(Form(kind, shape, dtype, nbytes), entry(section, nbytes), coder, ordinary)


@dataclasses.dataclass
class _Buffers:
    """The output buffers of a message's kernel.

    observed: the values from which tables learn: changes from the references, or whole values.
    follows: whole values as well, if tables learn from both.
    """

    prediction: Prediction
    y: Tensor
    after: Rows | None
    observed: Tensor
    follows: Tensor | None

    @property
    def out(self) -> tuple[Tensor, Any, Tensor | None]:
        """The kernel's outputs; ``observed`` only if it differs from ``y``."""
        observed = None if self.observed is self.y else self.observed
        return self.y, None if self.after is None else self.after.addresses, observed


class FastPredicted(FastMessage):
    """One micro-batch's message.

    ``learned`` is the predictor of ``end``. If the end keeps values without references, the message
    leaves them in ``sent_values``.
    """

    def __init__(
        self,
        fmt: PredictedFormat,
        end: AQSGDEnd,
        learned: Expectations,
        sent_values: dict[int, Tensor],
        microbatch: int,
        visit: Visit,
    ) -> None:
        keys = end.get_keys(visit)
        versions = b""
        if end.store is not None:
            versions = state(keys_digest(keys), end.references.versions(keys))
        super().__init__(fmt.form, fmt.entry + versions)
        self._format, self._end, self._keys, self._learned = fmt, end, keys, learned
        self._sent_values = sent_values
        kind, shape = fmt.form.kind, fmt.form.shape
        rows = range(shape[0])
        self._group = RowGroup(microbatch, kind, rows, shape, visit.context, visit.scale, None)
        self._change = kind in CHANGES
        if self._change:
            self._held = end.references.held(keys)
            self._before = Rows(fmt.form, end.references.rows(keys))
        self._step = PredictedStep(
            (shape[0], fmt.form.width),
            form_of(shape)[2],
            self._learned.predict_nothing(self._group).ids,
            self._learned.tables_for(shape, self._change) or (),
            visit.scale,
            self._before.addresses if self._change else None,
            end.ref_format.storage,
        )

    def encode(self, x: int, payload: Any) -> bool:
        end, fmt, learned = self._end, self._format, self._learned
        if learned.offering:
            return False
        buffers = self._allocate()
        energies = self._step.encode(
            fmt.coder.format,
            fmt.form.dtype,
            x,
            payload,
            *buffers.out,
            fmt.ordinary,
            weighed=self._change and end.config.resends_values,
        )
        if energies is None:
            return False
        if any(left > value or not is_measured(value) for left, value in energies):
            return False
        # These values are rounded, so a lower limit leaves all doubtful rows to the general path.
        decoded = buffers.observed.view(self.form.shape[0], -1)
        if harm.has_free_offset(decoded, fmt.coder, deviations=3.5):
            return False
        self._commit(buffers)
        learned.sent(self.form.nbytes, self._change)
        return True

    def decode(self, payload: Any, y: int) -> bool:
        buffers, fmt = self._allocate(), self._format
        if not self._step.decode(fmt.coder.format, payload, fmt.form.dtype, y, *buffers.out):
            return False
        self._commit(buffers)
        return True

    def _allocate(self) -> _Buffers:
        end, group, learned, change = self._end, self._group, self._learned, self._change
        rows, width = self.form.shape[0], self.form.width
        transmitted = None
        if not change and end.activations is not None:
            transmitted = end.activations.transmitted_rows(group.microbatch, width)
        if transmitted is not None and len(transmitted[0]) != rows:
            transmitted = None
        prediction, centred_map = learned.map_for(group, change, transmitted is not None)
        if transmitted is not None and prediction.activation is not None:
            self._step.see(*transmitted, prediction.activation)
        if centred_map is not None:
            self._step.add_map(
                centred_map.centres, centred_map.linear, centred_map.every, prediction.shown
            )
        observed = learned.allocate(group, change)
        follows = learned.allocate(group, False) if change and learned.follows else None
        y = follows
        if y is None:
            as_it_is = not change and group.scale == 1.0 and not end.keeps
            y = observed if as_it_is else torch.empty((rows, width), dtype=torch.float32)
        after = None
        if change:
            after = end.spares.get_rows(self.form)
        elif end.store is not None:
            after = Rows(self.form, [end.ref_format.empty(width) for _ in range(rows)])
        return _Buffers(prediction, y, after, observed, follows)

    def _commit(self, buffers: _Buffers) -> None:
        """Update the references, and record the observations for learning."""
        end, group, learned = self._end, self._group, self._learned
        rows, width = self.form.shape[0], self.form.width
        if self._change:
            assert buffers.after is not None
            end.spares.swap_references(self._held, self._before, buffers.after)
        elif buffers.after is not None:
            end.spares.store_references(
                end.references, self._keys, buffers.after.rows, [width] * rows
            )
        elif end.keeps:
            self._sent_values[group.microbatch] = buffers.y
        learned.noted(group, buffers.prediction, buffers.observed, self._change)
        if buffers.follows is not None:
            learned.noted(group, learned.predict_nothing(group), buffers.follows, False)

"""AQ-SGD with prediction: the m of ``algorithm.py`` also has what both ends expect of a row.

Both ends learn the same predictor from the values that were sent. Let e be its prediction of a
row's change, or of its value at a first visit, and g the gain that leaves the smallest difference.
The algorithm then runs with m + g e in the place of m, and a byte beside the row holds g. The
outliers of a tensor are sent apart, as ``outliers.py`` says. With ``has_unit_gain``, g is 1. In any
case it is 0 where ``harm.py`` finds that e harms.
"""

from __future__ import annotations

import collections
import dataclasses
import math
from collections.abc import Sequence
from functools import partial
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from thinwire.codecs.base import Energies, RowQuantizer, saturated
from thinwire.codecs.reference_format import REFERENCE_FORMATS
from thinwire.codecs.stored_rows import StoredRows
from thinwire.frame import Kind, Section
from thinwire.schemes.aq_sgd import algorithm, harm
from thinwire.schemes.aq_sgd.changes import receive_changes, send_changes
from thinwire.schemes.aq_sgd.config import CHANGES, KINDS, AQSGDConfig
from thinwire.schemes.aq_sgd.end import AQSGDEnd, CodedRows
from thinwire.schemes.aq_sgd.outliers import Outliers
from thinwire.schemes.aq_sgd.prepared import FAST_MESSAGES
from thinwire.schemes.aq_sgd.prepared_prediction import FastPredicted, PredictedFormat
from thinwire.schemes.aq_sgd.receiver import AQSGDReceiver, receive_values
from thinwire.schemes.aq_sgd.sender import AQSGDSender, Message
from thinwire.schemes.base import End, FastMessage, Visit, expect_sections, limit_cache
from thinwire.schemes.prediction import Expectations, Prediction, RowGroup, as_vectors
from thinwire.schemes.prediction.ops import ops
from thinwire.schemes.rows import lengths_at, rows_at, zero_padding
from thinwire.utils.errors import FrameError

_UNIT_GAIN = 64  # Gains are sent as whole numbers, of which this one stands for 1.
_EXTRA = (Kind.MAP, Kind.APART)
_LEARNED = "learned."


@dataclasses.dataclass
class _Estimate:
    """What both ends know of some rows before they are decoded, as float32 [rows, n].

    Attributes:
        references: Their references, or None unless they are sent as changes.
        expected: The predicted values beyond the references, or None if there is no prediction.
    """

    group: RowGroup
    prediction: Prediction
    references: Tensor | None = None
    expected: Tensor | None = None

    def add_up(self, gains: Tensor | None) -> Tensor | None:
        """Return m + g e for the ``gains`` uint8 [rows], or None if nothing is known."""
        if self.expected is None:
            return self.references
        assert gains is not None
        factors = gains.to(torch.float32) / _UNIT_GAIN
        return ops(self.expected).add_scaled(self.references, self.expected, factors)

    def find_harmed_rows(self, a: Tensor) -> NDArray[np.bool_]:
        """Return which rows of ``a`` the codec ``entropy`` sends better without ``expected``."""
        assert self.expected is not None
        shape = self.group.shape
        width = shape[-1] if len(shape) > 1 else 1  # the codec's tokens, also for images
        lengths = self.group.lengths or [a.shape[1]] * len(a)
        positions = harm.choose_positions(lengths, width)

        def sample(rows: Tensor) -> NDArray[np.float32]:
            return harm.take_tokens(rows.reshape(len(rows), -1, width), positions)

        values = sample(a)
        if self.references is not None:
            values -= sample(self.references)
        return harm.find_harmed_rows(values, sample(self.expected), lengths)


class PredictingEnd(AQSGDEnd):
    """Adds the predictor, which is ``learned``."""

    learned: Expectations
    #: Whether this end fits the linear maps for predictions; the other end receives them.
    fits_maps = False

    def __init__(self, config: AQSGDConfig) -> None:
        super().__init__(config)
        self.learned = config.make_predictor(self.fits_maps)
        #: The transmitted values float32 [rows, n] that the backward link has yet to use.
        self.sent_values: dict[int, Tensor] = {}
        #: The outliers of the tensor that is being coded.
        self._outliers: Outliers | None = None
        self._predicted_formats: dict[tuple[Any, ...], PredictedFormat | None] = {}
        #: This step's rows, by whether they are changes and whether their prediction has harmed.
        self._row_counts: collections.Counter[tuple[bool, bool]] = collections.Counter()

    def begin_step(self, visits: Sequence[Visit], dense: bool = False) -> None:
        super().begin_step(visits, dense)
        self.learned.begin()
        self.sent_values.clear()
        self._row_counts.clear()
        limit_cache(self._predicted_formats)

    def end_step(self) -> None:
        for is_change in (False, True):
            # Means forget slowly, so those that have harmed most rows are replaced by this step's.
            if self._row_counts[is_change, True] > self._row_counts[is_change, False]:
                self.learned.forget_means(is_change)
        self._row_counts.clear()
        self.learned.end_step()

    def count_harmed_rows(self, is_harmed: NDArray[np.bool_], is_change: bool = False) -> None:
        """Count rows that were coded with a gain of 1, or of 0 where ``is_harmed``."""
        self._row_counts.update((is_change, flag) for flag in is_harmed.tolist())

    def inherit_state(self, other: End) -> None:
        super().inherit_state(other)
        sources = self.config.predict_from
        if isinstance(other, PredictingEnd) and other.config.predict_from == sources:
            self.learned = other.learned

    def has_tokens(self, shape: tuple[int, ...], visit: Visit) -> bool:
        """Return whether a tensor consists of whole tokens, which are compressed in this step."""
        has_tokens = len(shape) == 3 and shape[2] > 0 and visit.values > 0
        return has_tokens and not self.is_dense and not any(n % shape[2] for n in visit.lengths)

    def _estimate_rows(
        self, kind: Kind, rows: list[int], microbatch: int, visit: Visit, shape: tuple[int, ...]
    ) -> _Estimate:
        """Return what both ends know of ``rows`` before they are decoded as ``kind``."""
        lengths = lengths_at(visit, rows)
        group = RowGroup(microbatch, kind, rows, shape, visit.context, visit.scale, lengths)
        if self.is_dense:
            return _Estimate(group, self.learned.predict_nothing(group))
        references = None
        if kind in CHANGES:
            references = self.read_references(rows, visit, math.prod(shape[1:]))
            prediction = self.learned.predict(group, references, change=True)
        else:
            prediction = self.learned.predict(group, self._get_activations(group))
        return _Estimate(group, prediction, references, self.learned.rows(prediction, group))

    def _get_activations(self, group: RowGroup) -> Tensor | None:
        """Return the activations that some gradients belong to, as both ends hold them."""
        if self.activations is None:
            return None
        width = math.prod(group.shape[1:])
        activations = self.activations.transmitted(group.microbatch, width)
        if activations is None or activations.shape != (group.shape[0], width):
            return None
        return rows_at(activations, group.rows)

    def _put_outliers(self, m: Tensor, group: RowGroup) -> bool:
        """Write the outliers of some rows into ``m``, and return whether there were any."""
        outliers = self._outliers
        return outliers is not None and outliers.put(m, group.rows, group.shape, group.lengths)

    def _learn(self, estimate: _Estimate, gains: Tensor | None, m: Tensor) -> None:
        """Learn from ``m`` float32 [rows, n], which was decoded relative to ``estimate``."""
        group = estimate.group
        if gains is not None and self.config.has_unit_gain:
            self.count_harmed_rows(gains.cpu().numpy() == 0, estimate.references is not None)
        if self.keeps and self.store is None:
            self.sent_values[group.microbatch] = m
        self.learned.note(group, estimate.prediction, m, estimate.references)
        if estimate.references is not None and self.learned.follows:
            self.learned.note(group, self.learned.predict_nothing(group), m)

    def prepare_fast_path(
        self, microbatch: int, visit: Visit, shape: tuple[int, ...], dtype: torch.dtype
    ) -> FastMessage | None:
        kind = self.get_common_kind(microbatch, visit)
        if kind is None or kind not in ((Kind.VALUE,) if self.store is None else FAST_MESSAGES):
            return None
        is_change = kind in CHANGES
        is_plain = visit.scale == 1.0 or not (is_change and self.learned.follows)
        if not is_plain or not self.learned.tables_for(shape, is_change):
            return None
        key = (kind, shape, dtype)
        if key not in self._predicted_formats:
            self._predicted_formats[key] = PredictedFormat.of(self, *key)
        fast_format = self._predicted_formats[key]
        if fast_format is None:
            return None
        return FastPredicted(fast_format, self, self.learned, self.sent_values, microbatch, visit)

    def transmitted(self, microbatch: int, width: int) -> Tensor | None:
        if self.store is None:
            return self.sent_values.get(microbatch)
        return super().transmitted(microbatch, width)

    def release_transmitted(self, microbatch: int) -> None:
        self.sent_values.pop(microbatch, None)

    def digest(self) -> int:
        return (self.learned.digest() + super().digest()) % (1 << 64)

    def state_dict(self) -> dict[str, Any]:
        learned = {f"{_LEARNED}{name}": x for name, x in self.learned.state_dict().items()}
        return super().state_dict() | learned

    def load_state_dict(self, state: dict[str, Any]) -> None:
        super().load_state_dict(state)
        learned = {k.removeprefix(_LEARNED): x for k, x in state.items() if k.startswith(_LEARNED)}
        self.learned.load_state_dict(learned)


class PredictingSender(PredictingEnd, AQSGDSender):
    """Sends the error of the prediction, and beside the rows their outliers and new maps."""

    fits_maps = True

    def encode_message(self, message: Message) -> list[Section]:
        self._outliers = None
        if not self.is_dense and not self.config.has_unit_gain:
            values = zero_padding(message.values, message.visit.valid)
            self._outliers = Outliers.of(values, message.shape)
        sections = super().encode_message(message)
        extra = [] if self.is_dense else [(Kind.MAP, payload) for payload in self.learned.offers()]
        if self._outliers is not None:
            extra.append((Kind.APART, self._outliers.payload))
        return sections + [message.append_side_section(kind, payload) for kind, payload in extra]

    def encode_rows(self, kind: Kind, rows: list[int], message: Message) -> CodedRows:
        if not math.prod(message.shape):
            return super().encode_rows(kind, rows, message)
        estimate = self._estimate_rows(kind, rows, message.microbatch, message.visit, message.shape)
        group = estimate.group
        q = self.make_quantizer(kind, rows, message)
        a = rows_at(message.values, rows).to(torch.float32)
        a = self._hide_outliers(zero_padding(a, q.lengths), estimate.references, group)
        gains = self._find_gains(a, estimate, q)
        expected = estimate.add_up(gains)

        energies: Energies = []
        if expected is None:
            payload, m = algorithm.send(a, None, q)
        else:
            a = self._hide_outliers(a, expected, group)
            stored, m = _as_stored_rows(expected, q.lengths)
            if gains is not None and q.out is not None:
                q.out = q.out[len(gains) :]
            payload, energies = send_changes(a, stored, q)
        has_outliers = self._put_outliers(m, group)
        is_as_sent = expected is None and not has_outliers
        references = self.to_references(kind, m, q, payload if is_as_sent else None)
        if gains is not None:
            payload = _concat(gains, payload, message.writer.free)
        gained = []
        if self.measuring and gains is not None and expected is not None:
            change = a if estimate.references is None else a - estimate.references
            gained.append((kind, _energy(change, group), _energy(a - expected, group)))

        def learn() -> None:
            self._learn(estimate, gains, m)
            self.learned.sent(payload.numel(), kind in CHANGES)
            self.gained.extend(gained)

        coded = CodedRows(kind, rows, payload, references, m, energies, on_commit=learn)
        coded.is_predicted = gains is not None
        coded.may_skip_rows = gains is None and self._outliers is None
        return coded

    def _hide_outliers(self, a: Tensor, expected: Tensor | None, group: RowGroup) -> Tensor:
        """Return ``a`` with the ``expected`` values (None: zeros) in the place of outliers."""
        outliers = self._outliers
        return a if outliers is None else outliers.hide(a, expected, group.rows, group.shape)

    def _find_gains(self, a: Tensor, estimate: _Estimate, q: RowQuantizer) -> Tensor | None:
        """Return the gain that minimizes the difference for each row of ``a``, in uint8 steps.

        The result is None if there is no prediction.
        """
        if estimate.expected is None:
            return None
        if self.config.has_unit_gain:
            is_harmed = estimate.find_harmed_rows(a)
            return torch.from_numpy(np.where(is_harmed, 0, _UNIT_GAIN)).to(a.device, torch.uint8)
        inner, energy = ops(a).dot_products(a, estimate.references, estimate.expected).unbind(1)
        optimal = (_UNIT_GAIN * inner / energy.clamp(min=1e-300)).nan_to_num(0.0)
        gains = optimal.round().clamp(0, 255).to(torch.uint8)
        plain = a if estimate.references is None else a - estimate.references
        if harm.has_free_offset(plain, q.codec):
            expected = estimate.add_up(gains)
            assert expected is not None
            left = self._hide_outliers(a, expected, estimate.group) - expected
            gains = gains.masked_fill(_measure_errors(left, q) > _measure_errors(plain, q), 0)
        return gains


class PredictingReceiver(PredictingEnd, AQSGDReceiver):
    """Adds the prediction and the outliers, and takes over the maps that the sender has fitted."""

    def decode(self, sections: list[Section], microbatch: int, visit: Visit) -> Tensor:
        extra = [section for section in sections if section.kind in _EXTRA]
        sections = [section for section in sections if section.kind not in _EXTRA]
        self._outliers = self._read_outliers(extra, sections, visit)
        result, groups = self.decode_sections(sections, microbatch, visit)
        if maps := [section.payload for section in extra if section.kind == Kind.MAP]:
            try:
                self.learned.take(maps, result.shape)
            except ValueError as error:
                raise FrameError(str(error)) from None
        self.commit(groups, visit)
        return result

    def _read_outliers(
        self, extra: list[Section], sections: list[Section], visit: Visit
    ) -> Outliers | None:
        """Return the outliers that were sent beside the rows of a tensor, if any."""
        outliers = [section for section in extra if section.kind == Kind.APART]
        if len(outliers) > 1 or any(section.rows != [] for section in extra):
            raise FrameError("invalid sections beside the rows")
        if extra and self.is_dense:
            raise FrameError("sections beside the rows, which this end does not expect")
        if not outliers:
            return None
        shape = expect_sections(sections, KINDS, len(visit.lengths), "a delta-coded tensor")
        try:
            return Outliers.parse(outliers[0].payload, shape)
        except ValueError as error:
            raise FrameError(str(error)) from None

    def decode_rows(
        self, section: Section, rows: list[int], microbatch: int, visit: Visit, y: Tensor
    ) -> CodedRows:
        kind = section.kind
        if kind == Kind.SAME or not math.prod(section.shape):
            return super().decode_rows(section, rows, microbatch, visit, y)
        estimate = self._estimate_rows(kind, rows, microbatch, visit, section.shape)
        if section.predicted != (estimate.expected is not None):
            ends = ("the other end", "this one") if section.predicted else ("this end", "the other")
            raise ValueError("{} predicts it, {} does not".format(*ends))
        q = RowQuantizer(self.get_codec(kind), y.shape, lengths_at(visit, rows))
        payload = section.payload
        gains = None
        if section.predicted:
            if len(payload) < len(rows):
                raise ValueError(f"{len(payload)} payload bytes, fewer than its {len(rows)} gains")
            gains, payload = payload.tensor_split([len(rows)])
        expected = estimate.add_up(gains)

        if expected is None:
            m = receive_values(payload, q, y)
        else:
            stored, m = _as_stored_rows(expected, q.lengths)
            receive_changes(payload, stored, q, y)
        has_outliers = self._put_outliers(m, estimate.group)
        if has_outliers:
            y.copy_(saturated(m, y.dtype))
        is_as_sent = expected is None and not has_outliers
        references = self.to_references(kind, m, q, payload if is_as_sent else None)
        learn = partial(self._learn, estimate, gains, m)
        return CodedRows(kind, rows, payload, references, on_commit=learn)


def _as_stored_rows(expected: Tensor, lengths: Sequence[int] | None) -> tuple[StoredRows, Tensor]:
    """Return float32 [rows, n] as references, and the tensor that will hold their new values."""
    m = torch.empty_like(expected)
    before = expected.unbind(0)
    after = m.unbind(0)
    if lengths is not None:
        m.zero_()
        before = tuple(row[:length] for row, length in zip(before, lengths, strict=True))
        after = tuple(row[:length] for row, length in zip(after, lengths, strict=True))
    return StoredRows(before, after, REFERENCE_FORMATS["fp32"]), m


def _measure_errors(rows: Tensor, q: RowQuantizer) -> Tensor:
    """Return the norm of the error with which ``q`` codes each of ``rows``."""
    errors: Tensor = (q.decode(q.encode(rows)) - rows).cpu().double().norm(dim=1)
    return errors.to(torch.float32).to(rows.device)


def _concat(gains: Tensor, payload: Tensor, out: Tensor | None) -> Tensor:
    """Concatenate gains and payload, within ``out`` if the payload was written there."""
    rows = len(gains)
    if out is None or payload.data_ptr() != out[rows:].data_ptr():
        return torch.cat([gains, payload])
    out[:rows] = gains
    return out[: rows + len(payload)]


def _energy(x: Tensor, group: RowGroup) -> float:
    """Return the sum of squares of ``x`` about each position's mean, which costs few bits."""
    vectors = as_vectors(x, group.shape)
    return float((vectors - vectors.mean(1, keepdim=True)).square().sum())

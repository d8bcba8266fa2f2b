"""The ends of weighted AQ-SGD, which learn means and weights for ``weighted.py``, and call it.

All rows of a message are coded together, with one step size, within the sum of their budgets. The
payloads of its sections are therefore consecutive parts of one stream. Dense steps, and tensors
other than [rows, positions, width], take the general path.

The sender first tries each row's prediction. A row that its reference would harm is sent as
``RESEED``, which is predicted like a first visit. A row that the means would harm is not predicted.
"""

from __future__ import annotations

import functools
import itertools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from thinwire.codecs.base import saturated
from thinwire.codecs.budget import Reader, nibbles
from thinwire.codecs.entropy import Entropy
from thinwire.frame import Kind, Section
from thinwire.native.tensors import DTYPES
from thinwire.native.weighting import REFERENCE, Outputs, Prediction, References, Sample
from thinwire.schemes.aq_sgd import harm, weighted
from thinwire.schemes.aq_sgd.config import CHANGES, AQSGDConfig
from thinwire.schemes.aq_sgd.end import CodedRows
from thinwire.schemes.aq_sgd.prediction import PredictingEnd, PredictingReceiver, PredictingSender
from thinwire.schemes.aq_sgd.sender import Message
from thinwire.schemes.aq_sgd.weighted_rows import check_references, inspect_references
from thinwire.schemes.base import End, Visit, expect_sections
from thinwire.schemes.prediction import FrozenExpectations, sensitivities
from thinwire.schemes.prediction.sources import Target, Token
from thinwire.schemes.prediction.token_statistics import TokenStatistics, WeightedExpectations
from thinwire.schemes.rows import PayloadWriter, keys_at
from thinwire.utils.errors import FrameError, NonFiniteError

_KINDS = (Kind.VALUE, Kind.FIRST, Kind.REPAIR, Kind.RESEED, *CHANGES)
_FRAME_BYTES = 128  # A budget leaves this much for the headers of the frame.
_LEAST_SHARE = 0.8  # The values get this share of the budget even in a very small message.
_NARROW = 512  # Of tokens that are n times as wide, every n-th is learned from, to save time.
_MEASURED = 64  # So many channels tell the size of a token.
_CHANNELS_EVERY = 4  # The weights of the channels are sent every so many steps.
_FAR = 8  # A reference is of no use if its largest value is this many times that of its row.
_Observer = Callable[[Tensor], sensitivities.Observation | None]


class _Tokens(NamedTuple):
    """What both ends know of a message before it is coded.

    ``is_change`` and ``is_harmed`` have an entry for each row, and the latter marks those that are
    not predicted. ``ids`` and ``slots`` have one for each valid token.
    """

    microbatch: int
    visit: Visit
    kinds: list[Kind]
    is_change: NDArray[np.bool_]
    is_harmed: NDArray[np.bool_]
    ids: NDArray[np.int64]
    slots: NDArray[np.int64]
    statistics: TokenStatistics
    prediction: Prediction
    references: References


class _WeightedEnd(PredictingEnd):
    def __init__(self, config: AQSGDConfig) -> None:
        super().__init__(config)
        # Later messages take this memory again, since new pages cost much time.
        self._weighted = torch.empty(0, dtype=torch.float32)
        self._spare_samples: list[Tensor] = []
        # These take effect when the step is complete.
        self._tokens_to_learn: dict[int, tuple[NDArray[np.int64], Tensor]] = {}
        self._next_channel_codes: NDArray[np.uint8] | None = None

    @property
    def _predictor(self) -> WeightedExpectations:
        learned = self.learned
        predictor = learned.original if isinstance(learned, FrozenExpectations) else learned
        assert isinstance(predictor, WeightedExpectations)
        return predictor

    def begin_step(self, visits: Sequence[Visit], dense: bool = False) -> None:
        super().begin_step(visits, dense)
        self._tokens_to_learn.clear()
        self._next_channel_codes = None

    def end_step(self) -> None:
        super().end_step()
        samples = [self._tokens_to_learn.pop(number) for number in sorted(self._tokens_to_learn)]
        if samples:
            # Tokens of another width start new tables.
            width = samples[-1][1].shape[1]
            self._predictor.tokens = self._get_statistics(width)
            self._update_weights(self._predictor.tokens)
            self._predictor.learn_tokens([x for x in samples if x[1].shape[1] == width])
            # A message looks its tokens up first, which waits until these have been learned.
            self._spare_samples = [values for _, values in samples]

    def _update_weights(self, statistics: TokenStatistics) -> None:
        if self._next_channel_codes is not None:
            statistics.channels = self._next_channel_codes

    def prepare_fast_path(self, *arguments: Any, **named: Any) -> None:
        """There is no fast path, since the size of a message is not known in advance."""

    def transmitted(self, microbatch: int, width: int) -> Tensor | None:
        return self.sent_values.get(microbatch)

    transmitted_rows = End.transmitted_rows

    def has_tokens(self, shape: tuple[int, ...], visit: Visit) -> bool:
        # A model may hand over further tensors, whose second dimension is something else.
        context = (visit.context[name] for name in self.config.required_context)
        return super().has_tokens(shape, visit) and all(
            x.dim() == 1 or x.shape[1] >= shape[1] for x in context
        )

    def _get_statistics(self, width: int) -> TokenStatistics:
        known = self._predictor.tokens
        return known if known and known.table.width == width else TokenStatistics(width)

    def _look_up_tokens(
        self,
        shape: tuple[int, ...],
        microbatch: int,
        visit: Visit,
        kinds: list[Kind],
        is_harmed: NDArray[np.bool_],
    ) -> _Tokens:
        """Find the references of the rows that have one, and the means of the other tokens."""
        rows, positions, width = shape
        lengths = np.array(visit.lengths, np.int64)
        places = np.flatnonzero(np.arange(positions) * width < lengths[:, None]).astype(np.int64)
        ids = Token().ids(visit.context, rows, positions).numpy().ravel()[places]
        is_change = np.array([kind in CHANGES for kind in kinds])
        keys = self.get_keys(visit)
        stored: list[Tensor | None] = [None] * rows  # A reference of zeros predicts nothing.
        for row in np.flatnonzero(is_change & ~is_harmed).tolist():
            stored[row] = self._get_reference(keys[row], visit.lengths[row])
        references = References(shape, lengths, stored, self.ref_format.storage)
        statistics = self._get_statistics(width)
        slots = statistics.get_slots(ids)
        prediction = Prediction(
            places,
            np.where((is_change | is_harmed)[places // positions], REFERENCE, slots),
            statistics.table.values.numpy(),
            statistics.mean.values[0].numpy(),
        )
        of_rows = kinds, is_change, is_harmed
        return _Tokens(microbatch, visit, *of_rows, ids, slots, statistics, prediction, references)

    def _get_reference(self, key: int, length: int) -> Tensor:
        (reference,) = self.references.rows([key])
        # The kernels read it by its address.
        check_references(reference.nbytes == self.ref_format.nbytes(length))
        return reference.cpu().contiguous()

    def _allocate_outputs(
        self, tokens: _Tokens, values: Tensor | None
    ) -> tuple[Outputs, NDArray[np.int64]]:
        """Return memory for what this end needs of a message, and the ids of its sample."""
        _, positions, width = tokens.references.shape
        references = [
            None if kind == Kind.VALUE else self._allocate_reference(length)
            for kind, length in zip(tokens.kinds, tokens.visit.lengths, strict=True)
        ]
        unseen = np.flatnonzero(~tokens.is_change[tokens.prediction.places // positions])
        chosen = unseen[_choose_sample(len(unseen), width)]
        memory = self._allocate_sample(len(chosen), width)
        sample = Sample(tokens.prediction.places[chosen], memory)
        all_positions = None if values is None else values.view(-1, width)
        return Outputs(references, sample, all_positions), tokens.ids[chosen]

    def _allocate_sample(self, count: int, width: int) -> Tensor:
        if self._spare_samples and self._spare_samples[-1].shape == (count, width):
            return self._spare_samples.pop()
        self._spare_samples.clear()
        return torch.empty((count, width), dtype=torch.float32)

    def _allocate_reference(self, length: int) -> Tensor:
        numel = self.ref_format.numel(length)
        spare = self.spares.by_length.get(numel)
        if spare and spare[-1].is_cpu:
            return spare.pop()
        return torch.empty(numel, dtype=self.ref_format.dtype)

    def _count_budgets(self, tokens: _Tokens) -> dict[Kind, int]:
        """Return the bits of the rows of each kind, in the order of the sections."""
        budgets = dict.fromkeys(sorted(tokens.kinds), 0)
        for kind, length in zip(tokens.kinds, tokens.visit.lengths, strict=True):
            codec = self.get_codec(kind)
            assert isinstance(codec, Entropy)
            budgets[kind] += int(codec.bits * length)
        return budgets

    def _make_weighted_quantizer(
        self, tokens: _Tokens, token_codes: NDArray[np.uint8]
    ) -> weighted.WeightedQuantizer:
        """Return the Q with the bits that the headers and the weights leave for the values."""
        total = sum(self._count_budgets(tokens).values())
        left = max(total - 8 * _FRAME_BYTES - 4 * len(token_codes), _LEAST_SHARE * total)
        codec = Entropy(1).copy_with(bits=left / tokens.visit.values)
        channel_codes = tokens.statistics.channels
        size = len(token_codes) * len(channel_codes)
        if len(self._weighted) < size:
            self._weighted = torch.empty(size, dtype=torch.float32)
        buffer = self._weighted[:size].view(len(token_codes), len(channel_codes))
        return weighted.WeightedQuantizer(codec, token_codes, channel_codes, buffer)

    def _commit_tokens(
        self, tokens: _Tokens, outputs: Outputs, sample_ids: NDArray[np.int64]
    ) -> None:
        """Keep what later steps need of the decoded values."""
        visit = tokens.visit
        references = {row: x for row, x in enumerate(outputs.references) if x is not None}
        if references:
            keys = keys_at(self.get_keys(visit), list(references))
            lengths = [visit.lengths[row] for row in references]
            self.spares.by_length.clear()  # Rows of ever new lengths would pile up.
            self.spares.store_references(self.references, keys, list(references.values()), lengths)
        if self.keeps:
            assert outputs.values is not None
            self.sent_values[tokens.microbatch] = outputs.values.view(len(tokens.kinds), -1)
        self.count_harmed_rows(tokens.is_harmed[~tokens.is_change])
        self._tokens_to_learn[tokens.microbatch] = sample_ids, outputs.sample.values


class WeightedSender(_WeightedEnd, PredictingSender):
    """Chooses the weights from the gradients that have come back, and sends them along."""

    def __init__(self, config: AQSGDConfig) -> None:
        super().__init__(config)
        #: The shape, and the places, roles and slots of some tokens, of each message in this step.
        self._awaiting_gradient: dict[int, tuple[Any, ...]] = {}
        self._observations: dict[int, sensitivities.Observation] = {}

    def begin_step(self, visits: Sequence[Visit], dense: bool = False) -> None:
        super().begin_step(visits, dense)
        self._awaiting_gradient.clear()
        self._observations.clear()

    def make_observer(self, microbatch: int) -> _Observer | None:
        if microbatch not in self._awaiting_gradient:
            return None
        shape, *tokens = self._awaiting_gradient.pop(microbatch)
        return lambda x: sensitivities.observe(x, *tokens) if x.shape == shape else None

    def observe_gradient(self, microbatch: int, gradient: Tensor) -> None:
        observe = self.make_observer(microbatch)
        if observe and (observation := observe(gradient)):
            self._observations[microbatch] = observation

    def learn_observations(self, observations: Sequence[sensitivities.Observation]) -> None:
        statistics = self._predictor.tokens
        if statistics is None:
            return
        # Tokens of another width may have started new tables in the meantime.
        fitting = [one for one in observations if len(one.channels) == statistics.table.width]
        if fitting:
            statistics.sensitivity.learn(fitting)

    def _update_weights(self, statistics: TokenStatistics) -> None:
        super()._update_weights(statistics)
        self.learn_observations([self._observations.pop(i) for i in sorted(self._observations)])

    def encode_message(self, message: Message) -> list[Section]:
        visit = message.visit
        if not self.has_tokens(message.shape, visit):
            return super().encode_message(message)
        rows, positions, width = message.shape
        m = None
        if self.keeps or self.measuring:
            m = torch.empty((rows, positions * width), dtype=torch.float32)
        x = message.values
        a = x.to("cpu", x.dtype if x.dtype in DTYPES else torch.float32).contiguous()
        tokens = self._choose_predictions(a.view(message.shape), message)
        places = tokens.prediction.places
        sensitivity = tokens.statistics.sensitivity
        targets = Target().ids(visit.context, rows, positions).numpy()
        roles = sensitivities.find_roles(targets).ravel()[places]
        q = self._make_weighted_quantizer(tokens, _choose_codes(a.view(-1, width), roles, tokens))
        outputs, sample_ids = self._allocate_outputs(tokens, m)

        packed_codes = torch.from_numpy(nibbles(q.token_codes))
        free = message.writer.free
        if free is not None and free.is_cpu:
            q.out = free[len(packed_codes) :]
        try:
            payload = weighted.send(
                a.view(-1, width), tokens.references, tokens.prediction, q, outputs
            )
        except NonFiniteError:
            raise message.describe_unfit(self.config.first) from None
        stream = _append_stream(packed_codes, payload, message.writer)
        sections = self._divide_stream(stream, tokens, message)  # before versions advance
        self._commit_tokens(tokens, outputs, sample_ids)

        self.sent = m if self.measuring else None
        chosen = _choose_sample(len(roles), width)
        sample = places[chosen], roles[chosen], tokens.slots[chosen]
        self._awaiting_gradient[message.microbatch] = message.shape, *sample
        is_training = self.learned is self._predictor
        if is_training and message.microbatch == 0 and sensitivity.steps[0] % _CHANNELS_EVERY == 1:
            codes = sensitivity.channel_codes()
            if not np.array_equal(codes, tokens.statistics.channels):
                self._next_channel_codes = codes
                payload = torch.from_numpy(nibbles(codes))
                sections.append(message.append_side_section(Kind.MAP, payload))
        if tokens.is_harmed.any():
            payload = harm.to_payload(tokens.is_harmed)
            sections.append(message.append_side_section(Kind.APART, payload))
        return sections

    def _choose_predictions(self, a: Tensor, message: Message) -> _Tokens:
        """Look up the tokens of ``a`` [rows, positions, width], without predictions that harm."""
        microbatch, visit = message.microbatch, message.visit
        look_up = functools.partial(self._look_up_tokens, message.shape, microbatch, visit)
        kinds = self.get_kinds(microbatch, visit)
        no_rows = np.zeros(len(a), np.bool_)
        tokens = look_up(kinds, no_rows)
        is_harmed, stale_rows = _try_predictions(a, tokens)
        if stale_rows:
            for row in stale_rows:
                kinds[row] = Kind.RESEED
            tokens = look_up(kinds, no_rows)
            is_harmed, _ = _try_predictions(a, tokens)
        return look_up(kinds, is_harmed) if is_harmed.any() else tokens

    def _divide_stream(self, stream: Tensor, tokens: _Tokens, message: Message) -> list[Section]:
        """Divide the stream among the kinds of rows by their budgets, as the counters show it."""
        budgets = self._count_budgets(tokens)
        *before, total = itertools.accumulate(budgets.values())
        payloads = stream.tensor_split([len(stream) * bits // total for bits in before])
        sections = []
        for kind, payload in zip(budgets, payloads, strict=True):
            rows = [row for row, row_kind in enumerate(tokens.kinds) if row_kind == kind]
            coded = CodedRows(kind, rows, payload, is_predicted=self._predictor.tokens is not None)
            sections.append(self.make_section(coded, message))
        return sections


class WeightedReceiver(_WeightedEnd, PredictingReceiver):
    """Reads the weights from the message, so it needs no gradients."""

    def decode(self, sections: list[Section], microbatch: int, visit: Visit) -> Tensor:
        if not sections or not self.has_tokens(sections[0].shape, visit):
            return super().decode(sections, microbatch, visit)
        sections, is_harmed = harm.read_harmed_rows(sections, len(visit.lengths))
        channel_codes = None
        if sections and sections[-1].kind == Kind.MAP:
            channel_codes = _read_codes(sections[-1].payload, sections[0].shape[2])
            sections = sections[:-1]
        shape = expect_sections(sections, _KINDS, len(visit.lengths), "a weighted tensor")
        kinds = self.get_kinds(microbatch, visit)
        self._check_rows(sections, kinds, visit)
        for section in sections:
            if section.kind == Kind.RESEED:
                for row in range(len(kinds)) if section.rows is None else section.rows:
                    kinds[row] = Kind.RESEED
        tokens = self._look_up_tokens(shape, microbatch, visit, kinds, is_harmed)
        payloads = [section.payload.cpu() for section in sections]
        stream = torch.cat(payloads) if len(payloads) > 1 else payloads[0]
        packed_codes, payload = stream.tensor_split([(len(tokens.ids) + 1) // 2])
        q = self._make_weighted_quantizer(tokens, _read_codes(packed_codes, len(tokens.ids)))
        head = sections[0]
        y = self._allocate_values(shape, head.dtype)
        outputs, sample_ids = self._allocate_outputs(tokens, y)
        try:
            weighted.receive(payload, tokens.references, tokens.prediction, q, outputs)
        except (ValueError, NonFiniteError) as error:
            raise FrameError(f"a weighted tensor: {error}") from None
        self._commit_tokens(tokens, outputs, sample_ids)
        if channel_codes is not None:
            self._next_channel_codes = channel_codes
        return saturated(y, head.dtype).to(head.payload.device, head.dtype)

    def _allocate_values(self, shape: tuple[int, ...], dtype: torch.dtype) -> Tensor:
        """Return memory for the decoded values, in ``dtype`` unless they are needed in float32."""
        if self.keeps or dtype not in DTYPES:
            return torch.empty(shape, dtype=torch.float32)
        out = self.out
        if out is not None and (out.shape, out.dtype, out.is_cpu) == (shape, dtype, True):
            return out
        return torch.empty(shape, dtype=dtype)

    def _check_rows(self, sections: list[Section], planned: list[Kind], visit: Visit) -> None:
        """Refuse sections whose rows were predicted in another way than this end would."""
        self.check_sections(sections, planned, visit)
        _, positions, width = sections[0].shape
        if max(visit.lengths) > positions * width:
            raise FrameError(f"the shape {sections[0].shape} is not that of this micro-batch")
        for section in sections:
            rows = range(len(planned)) if section.rows is None else section.rows
            if section.kind == Kind.VALUE and any(planned[row] != Kind.VALUE for row in rows):
                raise FrameError("only one end of the link keeps a reference of these samples")
            if section.predicted != (self._predictor.tokens is not None):
                raise FrameError("only one end of the link has learned the means of the tokens")


def _choose_codes(a: Tensor, roles: NDArray[np.int64], tokens: _Tokens) -> NDArray[np.uint8]:
    """Return the codes of the weights of the valid tokens among ``a`` [all positions, width]."""
    codes = tokens.statistics.sensitivity.token_codes(roles, tokens.slots)
    beginnings = a[:, :_MEASURED].index_select(0, torch.from_numpy(tokens.prediction.places))
    return sensitivities.protect_small_tokens(codes, beginnings)


def _append_stream(packed_codes: Tensor, payload: Tensor, writer: PayloadWriter) -> Tensor:
    """Append the weights and then the payload, which may have been encoded in its place."""
    free = writer.free
    if free is None or payload.data_ptr() != free.data_ptr() + len(packed_codes):
        return writer.append(torch.cat([packed_codes, payload]))
    free[: len(packed_codes)] = packed_codes
    return writer.advance_past(free[: len(packed_codes) + len(payload)])


def _try_predictions(a: Tensor, tokens: _Tokens) -> tuple[NDArray[np.bool_], list[int]]:
    """Try the predictions on a sample of ``a`` [rows, positions, width].

    Returns:
        Which rows are sent better without their prediction, and the rows whose references harm.
    """
    width = a.shape[2]
    lengths = tokens.visit.lengths
    positions = harm.choose_positions(lengths, width)
    places, slots, table, mean = tokens.prediction
    sampled = positions + a.shape[1] * np.arange(len(a))[:, None]
    # An empty row has no token, and may take any other.
    slots = slots.take(places.searchsorted(sampled), mode="clip")
    expected = table[slots] + mean
    values = harm.take_tokens(a, positions)
    if not tokens.is_change.any():
        return harm.find_harmed_rows(values, expected, lengths), []
    references, largest = inspect_references(tokens.references, sampled.ravel())
    expected[tokens.is_change] = references.numpy().reshape(expected.shape)[tokens.is_change]
    is_harmed = harm.find_harmed_rows(values, expected, lengths)
    by_position = largest.numpy().reshape(len(a), -1)
    return is_harmed, _find_stale_references(a, tokens, is_harmed, by_position)


def _find_stale_references(
    a: Tensor, tokens: _Tokens, is_harmed: NDArray[np.bool_], largest: NDArray[np.float32]
) -> list[int]:
    """Return the rows whose references harm, also by a few huge tokens that a sample would miss.

    ``largest`` [rows, positions] has the largest magnitudes of the references.
    """
    width = a.shape[2]
    peaks = largest.max(1)
    # Usually a row is as large as its reference at that peak, which saves a pass over the row.
    at_peaks = np.abs(harm.take_tokens(a, largest.argmax(1)[:, None])).max((1, 2))
    stale_rows = []
    for row in np.flatnonzero(tokens.is_change).tolist():
        least = peaks[row] / _FAR
        count = tokens.visit.lengths[row] // width
        if is_harmed[row] or (at_peaks[row] < least and float(a[row, :count].abs().max()) < least):
            stale_rows.append(row)
    return stale_rows


def _choose_sample(count: int, width: int) -> slice:
    """Return those of a message's tokens from which its ends learn."""
    stride = max(1, width // _NARROW)
    return slice((count - 1) % stride, None, stride)  # The first one varies with the length.


def _read_codes(payload: Tensor, count: int) -> NDArray[np.uint8]:
    if len(payload) != (count + 1) // 2:
        raise FrameError(f"{count} weights cannot take {len(payload)} bytes")
    return Reader(payload.cpu().numpy()).nibbles(count)

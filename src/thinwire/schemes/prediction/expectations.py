"""The predictors of one tensor at one end of a link: of its values, and of their changes."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping, Sequence

import torch
import xxhash
from torch import Tensor

from thinwire.codecs.base import within
from thinwire.schemes.prediction.exact import Map
from thinwire.schemes.prediction.expectation import CentredMap, Expectation, Prediction, get_part
from thinwire.schemes.prediction.sources import ACTIVATION, DRIFT, Context, Source, SourceSet
from thinwire.schemes.prediction.table import MOST_IDS
from thinwire.utils._torch_internals import get_version


@dataclasses.dataclass(frozen=True)
class RowGroup:
    """Some rows of a micro-batch's tensor of ``shape``, with all that both ends know about them.

    ``lengths``: the number of values of each that are sent, None: all. ``scale``: the factor that
    the step applies to values. ``order``: distinguishes groups of the same micro-batch.
    """

    microbatch: int
    order: int
    rows: Sequence[int]
    shape: tuple[int, ...]
    context: Context
    scale: float
    lengths: Sequence[int] | None


class Expectations:
    """The predictor of one end of a link, which learns tables and maps from the values sent.

    With ``changes`` it also predicts how a sample has changed since its last visit. ``fits`` is
    true at the sender, which fits the linear maps and sends them.
    """

    def __init__(self, by: SourceSet, changes: bool, fits: bool) -> None:
        self._by = by
        count, drifts = len(by.ids), changes and DRIFT in by.vectors
        self._all: dict[str, Expectation] = {}
        #: The means of activations, if gradients are predicted from these.
        self._activations: Expectation | None = None
        if ACTIVATION in by.vectors:
            self._activations = self._all["activations"] = Expectation(count, None, False)
        centre = None if self._activations is None else self._activations.tables
        self.values = self._all["values"] = Expectation(count, centre, fits)
        self.changes: Expectation | None = None
        if changes:
            centre = self.values.tables if drifts else None
            self.changes = self._all["changes"] = Expectation(count, centre, fits)
        #: Whether values are also learned at visits that send a change: a map needs their means.
        self.follows = drifts
        self._ids: dict[tuple[int, int, int], list[Tensor]] = {}
        self._checked_contexts: set[object] = set()

    def most_bytes(self, ids: Mapping[str, int], width: int) -> int:
        """Return the bytes to which the tables grow, for vectors of ``width`` values.

        ``ids``: how many different values each tensor of the context has, by name.
        """
        counts = [
            max([ids.get(name, 1) for name in one.required_context], default=1)
            for one in self._by.ids
        ]
        rows = sum(min(1 << count.bit_length(), MOST_IDS) for count in counts)
        return len(self._all) * rows * width * 8  # a sum in int32, and a mean in float32

    def check_context(self, context: Context, shape: Sequence[int]) -> None:
        """Raise ValueError if ``context`` does not fit a micro-batch's tensor of ``shape``."""
        key = tuple(shape), *((name, tensor.shape) for name, tensor in context.items())
        if key not in self._checked_contexts:
            rows, positions, _ = form_of(shape)
            for source in self._by.ids:
                ids = [_check_ids(source, context, rows, positions) for _ in range(2)]
                if not torch.equal(*ids):
                    raise ValueError(
                        f"source {type(source).__name__} returns different ids for the same "
                        "context; both ends of a link need equal ones"
                    )
            self._checked_contexts.add(key)

    def begin(self) -> None:
        """Begin a step, and drop the observations of the last one if it was not completed."""
        self._ids.clear()
        for expectation in self._all.values():
            expectation.begin()

    def predict(self, group: RowGroup, source: Tensor | None, change: bool = False) -> Prediction:
        """Predict a group's values, or their changes; ``source``: the map's input, float32 [rows,
        n]."""
        vectors = None if source is None else as_vectors(source, group.shape)
        ids = self._get_ids(group)
        return self._of(change).predict(ids, vectors)

    def predict_nothing(self, group: RowGroup) -> Prediction:
        """Return an empty prediction, for values that are recorded but not predicted."""
        return Prediction(self._get_ids(group))

    def rows(self, prediction: Prediction, group: RowGroup) -> Tensor | None:
        """Return the predicted values, float32 [rows, n], zero beyond each row's length."""
        if prediction.values is None or prediction.values.shape[1] != form_of(group.shape)[2]:
            return None
        scaled = prediction.values if group.scale == 1.0 else prediction.values * group.scale
        if prediction.activation is not None:
            # A map can overflow, and not even a gain of 0 would remove that.
            scaled = scaled.nan_to_num(0.0, 0.0, 0.0)
        values = _to_rows(scaled, len(group.rows), group.shape)
        if group.lengths is not None:
            values = values.masked_fill(~within(group.lengths, values.shape[1], values.device), 0.0)
        return values

    def note(
        self, group: RowGroup, prediction: Prediction, y: Tensor, base: Tensor | None = None
    ) -> None:
        """Record ``y`` float32 [rows, n] as observed where ``prediction`` was made; with ``base``,
        y - base."""
        vectors = as_vectors(y, group.shape)
        before = None if base is None else as_vectors(base, group.shape)
        target = self._of(base is not None)
        place, kept = (group.microbatch, group.order), _travelling(group)
        target.note(place, prediction, vectors, before, 1.0 / group.scale, kept)
        self._note_activation(group, prediction, base is not None, kept)

    # The same for the fast path, on which kernels compute predictions and observations.

    def tables_for(self, shape: Sequence[int], change: bool) -> list[Tensor] | None:
        """Return the tables of values or changes for tensors of ``shape``, float32 [ids, width]
        each.

        None if there are none yet, or their width differs.
        """
        tables = self._of(change).tables
        return tables.values if tables.width == form_of(shape)[2] else None

    def map_for(
        self, group: RowGroup, change: bool, activation: bool
    ) -> tuple[Prediction, CentredMap | None]:
        """Return the map that takes group in predicting a group, if any.

        It comes with a prediction without values, with memory for the map's inputs that are kept,
        and for the ``activation`` if that is known.
        """
        rows, positions, width = form_of(group.shape)
        prediction = self.predict_nothing(group)
        if activation and self._activations is not None:
            prediction.activation = self._activations.allocate(
                rows * positions, width, torch.device("cpu")
            )
        elif not (change and self.follows):
            return prediction, None
        centred_map = self._of(change).map_for(rows * positions, width)
        if centred_map is not None and centred_map.every:
            prediction.every = centred_map.every
            count = -(-rows * positions // centred_map.every)
            prediction.shown = torch.empty(count, width, dtype=torch.float32)
        return prediction, centred_map

    @property
    def offering(self) -> bool:
        """Whether a new map is to be sent in this step."""
        return any(
            expectation.fitted is not None and expectation.passed is None
            for expectation in self._all.values()
        )

    def allocate(self, group: RowGroup, change: bool) -> Tensor:
        """Return memory for the observed values or changes of a whole group, float32 [positions,
        width]."""
        rows, positions, width = form_of(group.shape)
        return self._of(change).allocate(rows * positions, width, torch.device("cpu"))

    def noted(self, group: RowGroup, prediction: Prediction, values: Tensor, change: bool) -> None:
        """Record values, and an activation if given, that were written to the allocated memory."""
        place = group.microbatch, group.order
        self._of(change).noted(place, prediction, prediction.ids, values)
        if prediction.activation is not None:
            assert self._activations is not None
            self._activations.noted(
                place, Prediction(prediction.ids), prediction.ids, prediction.activation
            )

    def _of(self, change: bool) -> Expectation:
        expectation = self.changes if change else self.values
        assert expectation is not None
        return expectation

    def _note_activation(
        self, group: RowGroup, prediction: Prediction, change: bool, kept: Tensor | None
    ) -> None:
        if self._activations is not None and not change and prediction.activation is not None:
            place = group.microbatch, group.order
            self._activations.note(
                place, Prediction(prediction.ids), prediction.activation, kept=kept
            )

    def end_step(self) -> None:
        """Learn from the observations of a completed step."""
        for expectation in self._all.values():
            expectation.end_step()

    def forget_means(self, change: bool) -> None:
        """Reset the tables of values or of changes, but keep this step's observations."""
        self._of(change).tables.forget()

    def _get_ids(self, group: RowGroup) -> list[Tensor]:
        """Return the ids from each source, [positions of the rows], from 0 on; 0 stands for
        none."""
        rows, positions, _ = form_of(group.shape)
        key = group.microbatch, rows, positions
        all_ids = self._ids.get(key)
        if all_ids is None:
            ids_by_source = [
                _check_ids(source, group.context, rows, positions) for source in self._by.ids
            ]
            all_ids = []
            if ids_by_source:
                ids = torch.stack(ids_by_source).add_(1).clamp_(min=0).bitwise_and_(MOST_IDS - 1)
                all_ids = list(ids.flatten(1).unbind())
            self._ids[key] = all_ids
        if len(group.rows) == rows:
            return all_ids
        return [ids.view(rows, positions)[list(group.rows)].flatten() for ids in all_ids]

    # Exchange of maps.

    def sent(self, nbytes: int, change: bool) -> None:
        """Count the bytes that were sent for values or changes."""
        target = self.changes if change else self.values
        if target is not None and target.fit is not None:
            target.fit.sent(nbytes)

    def offers(self) -> list[Tensor]:
        """Return the new maps to send in this step, as payloads, uint8."""
        payloads = []
        for number, expectation in enumerate(self._all.values()):
            if expectation.fitted is not None and expectation.passed is None:
                expectation.passed = expectation.fitted
                index = torch.tensor(
                    [number], dtype=torch.uint8, device=expectation.fitted.codes.device
                )
                payloads.append(torch.cat([index, expectation.fitted.payload]))
        return payloads

    def take(self, payloads: Sequence[Tensor], shape: Sequence[int]) -> None:
        """Take over received maps; raises ValueError, with nothing changed, if one does not fit."""
        expectations, width = list(self._all.values()), form_of(shape)[2]
        maps = {}
        for payload in payloads:
            number = int(payload[0]) if len(payload) else len(expectations)
            if number >= len(expectations) or expectations[number].centre is None or number in maps:
                raise ValueError("a map for values that are predicted without one")
            maps[number] = Map.parse(payload[1:], width, width)
        for number, received in maps.items():
            expectations[number].passed = received

    def most_told(self, shape: Sequence[int]) -> int:
        """Return the most bytes of ``offers`` for tensors of ``shape``."""
        width = form_of(shape)[2]
        mapped = sum(expectation.centre is not None for expectation in self._all.values())
        return mapped * (1 + Map.nbytes(width, width))

    # State.

    def check_width(self, width: int) -> None:
        """Raise ValueError if the tables were learned from vectors of another width."""
        for expectation in self._all.values():
            if expectation.tables.width not in (None, width):
                raise ValueError(
                    f"the saved tables have {expectation.tables.width} values a vector, not {width}"
                )

    def digest(self) -> int:
        """Return a hash of the state that is the same at both ends."""
        hasher = xxhash.xxh3_64()
        states = {name: expectation.shared_state() for name, expectation in self._all.items()}
        shared = self.name_tensors(states)
        for name, tensor in sorted(shared.items()):
            hasher.update(name.encode())
            hasher.update(tensor.cpu().contiguous().numpy().tobytes())
        return hasher.intdigest()

    def forget(self) -> None:
        """Reset all that was learned."""
        self._ids.clear()
        for expectation in self._all.values():
            expectation.forget()

    def state_dict(self) -> dict[str, Tensor]:
        """Return the state between two steps."""
        states = {name: expectation.state_dict() for name, expectation in self._all.items()}
        return self.name_tensors(states)

    @staticmethod
    def name_tensors(states: Mapping[str, Mapping[str, Tensor]]) -> dict[str, Tensor]:
        return {f"{name}.{key}": t for name, state in states.items() for key, t in state.items()}

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        """Restore a state; raises ValueError, after a reset, if it does not fit."""
        self.forget()
        if not state:
            return
        try:
            self.load_tensors(state)
        except (KeyError, TypeError, ValueError, RuntimeError) as error:
            self.forget()
            raise ValueError(f"the saved predictions are not of this link: {error}") from None

    def load_tensors(self, state: Mapping[str, Tensor]) -> None:
        for name, expectation in self._all.items():
            expectation.load_state_dict(get_part(state, name))


class FrozenExpectations(Expectations):
    """The current predictions of ``of``, without learning, as for evaluation."""

    def __init__(self, of: Expectations) -> None:
        self.original = of
        self._by, self._all = of._by, of._all  # noqa: SLF001
        self._activations, self.values, self.changes = None, of.values, None
        self.follows, self._ids = False, {}

    def begin(self) -> None:
        self._ids.clear()

    def note(
        self, group: RowGroup, prediction: Prediction, y: Tensor, base: Tensor | None = None
    ) -> None:
        pass

    def sent(self, nbytes: int, change: bool) -> None:
        pass

    def end_step(self) -> None:
        pass

    def forget_means(self, change: bool) -> None:
        pass

    def offers(self) -> list[Tensor]:
        return []

    def take(self, payloads: Sequence[Tensor], shape: Sequence[int]) -> None:
        raise ValueError("a map where nothing is learned")


def _check_ids(source: Source, context: Context, rows: int, positions: int) -> Tensor:
    """Return a source's ids, which may come from a plug-in. Raises ValueError if they are
    invalid."""
    before = _versions(context)
    try:
        ids = source.ids(context, rows, positions)
    except (Exception, SystemExit) as error:  # plug-ins may raise anything
        reason = " ".join(str(error).split())
        raise ValueError(
            f"source {type(source).__name__}: {type(error).__name__}: {reason}"
        ) from error
    if _versions(context) != before:
        raise ValueError(f"source {type(source).__name__} changes its context: copy what it takes")
    is_plain = isinstance(ids, Tensor) and ids.layout == torch.strided and not ids.is_meta
    if not is_plain or ids.dtype != torch.int64 or ids.shape != (rows, positions):
        actual = (
            f"{ids.dtype} of {tuple(ids.shape)}" if isinstance(ids, Tensor) else type(ids).__name__
        )
        raise ValueError(
            f"source {type(source).__name__}: ids must be int64 of {(rows, positions)}, "
            f"not {actual}"
        )
    return ids


def _versions(context: Context) -> list[int]:
    """Return how often each tensor was written to, as far as torch counts it."""
    return [0 if tensor.is_inference() else get_version(tensor) for tensor in context.values()]


def _travelling(group: RowGroup) -> Tensor | None:
    """Return the indices of a group's positions that are sent; None: all."""
    if group.lengths is None:
        return None
    _, positions, width = form_of(group.shape)
    ends = [size // width for size in group.lengths]
    return within(ends, positions, torch.device("cpu")).flatten().nonzero()[:, 0]


def form_of(shape: Sequence[int]) -> tuple[int, int, int]:
    """Return rows, positions and width of a tensor: [rows, positions, width], [rows, channels,
    height, width], or [rows, width]."""
    if len(shape) == 4:
        return shape[0], shape[2] * shape[3], shape[1]
    if len(shape) <= 2:
        return shape[0], 1, math.prod(shape[1:])
    return shape[0], math.prod(shape[1:-1]), shape[-1]


def as_vectors(y: Tensor, shape: Sequence[int]) -> Tensor:
    """Reshape [some rows, values] of a tensor of ``shape`` to [rows * positions, width]."""
    _, positions, width = form_of(shape)
    if len(shape) == 4:
        return y.view(len(y), width, positions).transpose(1, 2).reshape(-1, width)
    return y.reshape(len(y) * positions, width)


def _to_rows(vectors: Tensor, rows: int, shape: Sequence[int]) -> Tensor:
    """Reverse ``as_vectors``."""
    _, positions, width = form_of(shape)
    if len(shape) == 4:
        return vectors.view(rows, positions, width).transpose(1, 2).reshape(rows, -1)
    return vectors.reshape(rows, -1)

"""The state that an end of a weighted scheme learns, and how it is compared and saved."""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence
from concurrent import futures

import numpy as np
import torch
import xxhash
from numpy.typing import NDArray
from torch import Tensor

from thinwire.schemes.prediction.expectation import get_part
from thinwire.schemes.prediction.expectations import Expectations, form_of
from thinwire.schemes.prediction.ops import ops
from thinwire.schemes.prediction.sensitivities import NEUTRAL, Sensitivity
from thinwire.schemes.prediction.sources import sources
from thinwire.schemes.prediction.table import Table

#: The first tokens that are observed get a slot each, which are mostly the frequent ones. Slot 0
#: stands for all others. A row for each of 150,000 ids would take 5 GB at a width of 4,096.
SLOTS = 2048
REQUIRED_CONTEXT = frozenset({"token", "target"})
_SINK = 8  # times the median of the tokens' largest magnitudes
_LARGEST = 2.0**100  # A table can't hold much more.
_MANY_VALUES = 1 << 18  # take milliseconds to learn, which is worth a thread


class _GrowingTable(Table):
    """A table that grows up to ``SLOTS`` rows in place, since copies would delay early steps."""

    def __init__(self, width: int) -> None:
        super().__init__(1, width)
        # These take no memory until they are written to.
        self._all_sums = torch.empty((SLOTS, width), dtype=torch.int32, device="cpu")
        self._all_values = torch.empty((SLOTS, width), dtype=torch.float32, device="cpu")

    def grow(self, size: int) -> None:
        for whole, rows in ((self._all_sums, self.sums), (self._all_values, self.values)):
            if rows.data_ptr() != whole.data_ptr():  # Loading or a new unit has replaced them.
                whole[: self.size] = rows
            whole[self.size : size] = 0
        self.sums = self._all_sums[:size]
        self.values = self._all_values[:size]
        self.counts = torch.nn.functional.pad(self.counts, (0, size - self.size))
        self.size = size


class TokenStatistics:
    """The tables and the weights for tokens of ``width`` values.

    Attributes:
        mean: The mean of all tokens.
        table: The mean difference from that, by slot.
        channels: The codes of the channels' weights, as the sender has last sent them.
        sensitivity: The source of all weights. It is learned by the sender alone.
    """

    def __init__(self, width: int) -> None:
        self.channels: NDArray[np.uint8] = np.full(width, NEUTRAL, np.uint8)
        self.sensitivity = Sensitivity(SLOTS, width)
        self._slots: dict[int, int] = {}
        self.forget_means()

    def forget_means(self) -> None:
        """Set the means to zero. The tokens keep their slots, on which their weights depend."""
        self.mean = Table(1, len(self.channels))
        self.table = _GrowingTable(len(self.channels))
        self.table.grow(len(self._slots) + 1)

    def get_slots(self, ids: NDArray[np.int64]) -> NDArray[np.int64]:
        """Return the slot of each token id."""
        slots = map(self._slots.get, ids.tolist(), itertools.repeat(0))
        return np.fromiter(slots, np.int64, len(ids))

    def learn(self, ids: NDArray[np.int64], values: Tensor) -> None:
        """Learn from the decoded ``values`` [tokens, width], which are overwritten."""
        largest = ops(values).largest(values)
        is_ordinary = largest <= min(_SINK * float(largest.median()), _LARGEST)
        if not is_ordinary.all():
            ids = ids[is_ordinary.numpy()]
            values = values.index_select(0, is_ordinary.nonzero()[:, 0])
            largest = largest[is_ordinary]
        self.mean.learn(torch.zeros(len(ids), dtype=torch.int64), values, largest)

        for token in ids.tolist():
            if token not in self._slots and len(self._slots) < SLOTS - 1:
                self._slots[token] = len(self._slots) + 1
        self.table.grow(len(self._slots) + 1)
        slots = torch.from_numpy(self.get_slots(ids))
        self.table.learn(slots, values.sub_(self.mean.values), largest)

    def shared_state(self) -> dict[str, Tensor]:
        """Return the state that is equal at both ends."""
        state = {"ids": torch.tensor([*self._slots], dtype=torch.int64)}
        state["channels"] = torch.tensor(self.channels)
        for name, table in (("mean", self.mean), ("table", self.table)):
            state |= {f"{name}.{key}": x for key, x in table.state_dict().items()}
        return state

    def state_dict(self) -> dict[str, Tensor]:
        """Return the whole state."""
        own = {name: torch.tensor(x) for name, x in vars(self.sensitivity).items()}
        return self.shared_state() | own

    @classmethod
    def restore(cls, state: Mapping[str, Tensor]) -> TokenStatistics:
        """Return the statistics of a ``state_dict``, which is checked."""
        ids = state["ids"].tolist()
        channels = state["channels"]
        if not len(set(ids)) == len(ids) < SLOTS:
            raise ValueError("the saved tokens are invalid")
        if channels.dtype != torch.uint8 or channels.dim() != 1 or channels.max() > 15:
            raise ValueError("the saved weights of the channels are invalid")
        found = cls(len(channels))
        found._slots = {token: slot for slot, token in enumerate(ids, 1)}
        found.channels = channels.numpy().copy()
        found.mean.load_state_dict(get_part(state, "mean"))
        found.table.grow(len(ids) + 1)
        found.table.load_state_dict(get_part(state, "table"))
        for name, array in vars(found.sensitivity).items():
            if state[name].shape != array.shape or not state[name].isfinite().all():
                raise ValueError("the saved sensitivities are invalid")
            array[...] = state[name].numpy()
        return found


class WeightedExpectations(Expectations):
    """Adds ``TokenStatistics`` to the means, which serve tensors that do not consist of tokens."""

    def __init__(self, changes: bool, fits: bool) -> None:
        super().__init__(sources("mean"), changes, fits)
        self._tokens: TokenStatistics | None = None
        self._learning: futures.Future[None] | None = None

    @property
    def tokens(self) -> TokenStatistics | None:
        """The statistics, once they have learned all that they were given."""
        if self._learning is not None:
            self._learning.result()
        return self._tokens

    @tokens.setter
    def tokens(self, statistics: TokenStatistics | None) -> None:
        if self._learning is not None:  # The memory of its samples may be reused from now on.
            futures.wait([self._learning])
        self._tokens = statistics
        self._learning = None

    def learn_tokens(self, samples: Sequence[tuple[NDArray[np.int64], Tensor]]) -> None:
        """Learn from a step's ids and values. A thread does so if they are many, since the tables
        are not needed until the next step's first forward pass has ended."""
        statistics = self.tokens
        assert statistics is not None

        def learn() -> None:
            for ids, values in samples:
                if len(ids):
                    statistics.learn(ids, values)

        if sum(values.numel() for _, values in samples) < _MANY_VALUES:
            learn()
            return
        executor = futures.ThreadPoolExecutor(1, "thinwire-tables")
        try:
            self._learning = executor.submit(learn)
        except RuntimeError:  # Python is exiting, and a thread still encodes the last messages.
            learn()
        executor.shutdown(wait=False)

    def most_bytes(self, ids: Mapping[str, int], width: int) -> int:
        return super().most_bytes(ids, width) + 8 * SLOTS * width

    def most_told(self, shape: Sequence[int]) -> int:
        rows, positions, width = form_of(shape)
        return (rows * positions + 1) // 2 + (width + 1) // 2

    def check_width(self, width: int) -> None:
        super().check_width(width)
        if self.tokens is not None and self.tokens.table.width != width:
            raise ValueError(f"the saved tokens have {self.tokens.table.width} values, not {width}")

    def digest(self) -> int:
        hasher = xxhash.xxh3_64(seed=super().digest())
        for tensor in self.tokens.shared_state().values() if self.tokens else ():
            hasher.update(tensor.numpy().tobytes())
        return hasher.intdigest()

    def forget_means(self, change: bool) -> None:
        super().forget_means(change)
        if self.tokens is not None and not change:
            self.tokens.forget_means()

    def forget(self) -> None:
        super().forget()
        self.tokens = None

    def state_dict(self) -> dict[str, Tensor]:
        own = {"tokens": self.tokens.state_dict()} if self.tokens else {}
        return super().state_dict() | self.name_tensors(own)

    def load_tensors(self, state: Mapping[str, Tensor]) -> None:
        super().load_tensors(state)
        own = get_part(state, "tokens")
        self.tokens = TokenStatistics.restore(own) if own else None

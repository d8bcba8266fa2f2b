"""A bucket whose tensors are averaged by different exchanges, which may change between two steps.

What an exchange remembers of a tensor goes along where the next one remembers the same: residuals
always do.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from thinwire.data_parallel.exchanges.base import Averaging, Call, Exchange, Member, Outcome, Steps
from thinwire.data_parallel.exchanges.peers import Peers

_CHOICE = "choice."


class MixedAveraging(Averaging):
    """``choice``: by tensor, the number of its exchange among ``options``."""

    def __init__(
        self,
        options: Sequence[Exchange],
        choice: Sequence[int],
        members: Sequence[Member],
        dtype: torch.dtype,
        device: torch.device,
        peers: Peers,
    ) -> None:
        super().__init__(members, dtype, device, peers)
        self.options, self.choice = list(options), list(choice)
        self._form()

    def _form(self) -> None:
        self._groups: dict[int, list[int]] = {}
        for index, option in enumerate(self.choice):
            self._groups.setdefault(option, []).append(index)
        self._averagings = {
            option: self.options[option].averaging(
                [self.members[index] for index in group], self.dtype, self.device, self.peers
            )
            for option, group in sorted(self._groups.items())
        }

    def choose(self, choice: Sequence[int]) -> None:
        """Average by other exchanges from the next step on."""
        if list(choice) == self.choice:
            return
        before = self.inner_state()
        self.choice = list(choice)
        self._form()
        for averaging in self._averagings.values():
            fresh = averaging.state()
            averaging.load({name: _resize(before.get(name, x), x) for name, x in fresh.items()})

    def average(self, tensors: Sequence[Tensor | None], call: Call) -> Steps:
        running = {
            option: averaging.average(
                [tensors[index] for index in self._groups[option]],
                call._replace(bucket=call.bucket * len(self.options) + option),
            )
            for option, averaging in self._averagings.items()
        }
        outcomes: dict[int, Outcome] = {}
        while running:
            for option, steps in list(running.items()):
                try:
                    next(steps)
                except StopIteration as end:
                    outcomes[option] = end.value
                    del running[option]
            if running:
                yield
        means: list[Tensor] = [torch.empty(0)] * len(tensors)
        present = [False] * len(tensors)
        for option, outcome in outcomes.items():
            for place, index in enumerate(self._groups[option]):
                present[index] = outcome.present[place]
                if outcome.means is not None:
                    means[index] = outcome.means[place]
        finite = all(outcome.means is not None for outcome in outcomes.values())
        return Outcome(means if finite else None, present)

    def commit(self) -> None:
        for averaging in self._averagings.values():
            averaging.commit()

    def discard(self) -> None:
        for averaging in self._averagings.values():
            averaging.discard()

    def inner_state(self) -> dict[str, Tensor]:
        """What the exchanges remember, residuals as ``worker.NAME``."""
        return {
            name: x
            for averaging in self._averagings.values()
            for name, x in averaging.state().items()
        }

    def state(self) -> dict[str, Tensor]:
        choice = {
            f"{_CHOICE}{member.name}": torch.tensor(float(option))
            for member, option in zip(self.members, self.choice, strict=True)
        }
        return self.inner_state() | choice

    def load(self, state: Mapping[str, Tensor]) -> None:
        names = [f"{_CHOICE}{member.name}" for member in self.members]
        for name in names:
            if name not in state or state[name].numel() != 1:
                raise ValueError(f"the state has no {name!r}")
        choice = [float(state[name]) for name in names]
        if not set(choice) <= set(range(len(self.options))):
            raise ValueError(f"the state is of other exchanges than {len(self.options)} options")
        other = MixedAveraging(
            self.options, list(map(int, choice)), self.members, self.dtype, self.device, self.peers
        )
        for averaging in other._averagings.values():
            averaging.load(state)
        self.choice, self._groups = other.choice, other._groups
        self._averagings = other._averagings


def _resize(kept: Tensor, fresh: Tensor) -> Tensor:
    """``kept`` in the shape of ``fresh``: a factor of more columns keeps those that it had."""
    if kept.shape == fresh.shape:
        return kept
    if kept.dim() != fresh.dim():
        return fresh
    fitted = fresh.clone()
    common = tuple(slice(min(a, b)) for a, b in zip(kept.shape, fresh.shape, strict=True))
    fitted[common] = kept[common].to(fresh)
    return fitted

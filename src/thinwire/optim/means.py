"""Means over replicas for an optimizer that needs some of them exact, and others in few bits."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch.distributed as dist
from torch import Tensor, nn

from thinwire.data_parallel.exchanges import Exchange, exchange_of_gradients
from thinwire.data_parallel.exchanges.requantized import EXACT
from thinwire.data_parallel.reducer import flat, make_peers
from thinwire.data_parallel.synchronize import begin_alike
from thinwire.data_parallel.trained import ParameterAverager
from thinwire.network import Transport
from thinwire.optim.exchanging import number_parameters
from thinwire.utils.errors import NonFiniteError

#: A tensor for each parameter; None where it has none.
Gradients = list[Tensor | None]


class Means:
    """Averages tensors of the shapes of ``parameters``, which all ranks take from the first.

    link: group, transport and deadline. settings: JSON values that have to be equal on all ranks.
    """

    def __init__(
        self,
        parameters: Sequence[Any],
        module: nn.Module | None,
        spec: str | Exchange,
        link: tuple[dist.ProcessGroup | None, Transport | None, float],
        seed: int,
        settings: Mapping[str, Any],
    ) -> None:
        exchange = exchange_of_gradients(spec)
        model = number_parameters(parameters, module)
        self.peers = make_peers(*link)
        self._exact = ParameterAverager(model, self.peers, EXACT, seed, settings=settings)
        self._coded = ParameterAverager(model, self.peers, exchange, seed)
        begin_alike(self.peers, model.parameters, module)

    def exact(self, tensors: Gradients) -> Gradients:
        """Return the means in the tensors' own precision (collective)."""
        return self._average(self._exact, tensors)

    def coded(self, tensors: Gradients) -> Gradients:
        """Return the means as the exchange gives them (collective)."""
        return self._average(self._coded, tensors)

    def _average(self, averager: ParameterAverager, tensors: Gradients) -> Gradients:
        averager.add_unfrozen()
        with self.peers.shared():
            averaged = averager.average(lambda n: flat(tensors[averager.positions[n]]))
        averager.settle(averaged.finite)
        if not averaged.finite:
            raise NonFiniteError("the gradient of a replica is not finite")
        means: Gradients = [None] * len(tensors)
        for number, mean in enumerate(averaged.means):
            if averaged.present[number] and mean is not None:
                means[averager.positions[number]] = mean.view(averager.parameters[number].shape)
        return means

    def state_dict(self) -> dict[str, Tensor]:
        """Return the state of this rank's exchange."""
        return self._coded.state_dict()

    def load_state_dict(self, state: Mapping[str, Tensor], fits_ranks: bool) -> None:
        """Continue from ``state_dict``; raises ValueError if it does not fit."""
        self._coded.load_state_dict(state, fits_ranks)

    def report(self) -> dict[str, Any]:
        """Return this rank's traffic, exact and compressed together."""
        return self._coded.report()

    def take_timers(self) -> dict[str, float]:
        """Return the wall-clock and CPU seconds of exchanges since the last call."""
        exact, coded = self._exact.take_timers(), self._coded.take_timers()
        return {name: exact[name] + coded[name] for name in exact}

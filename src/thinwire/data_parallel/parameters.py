"""``ParameterExchange``: replicas average their parameters after each optimizer step, as in gossip.

``StepAgreement``: the other values that such replicas exchange in a step.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import nn

from thinwire.codecs.finite import are_finite
from thinwire.data_parallel.averager import BUCKET
from thinwire.data_parallel.averages import Averages
from thinwire.data_parallel.exchanges import Exchange, Peers, exchange
from thinwire.data_parallel.group import ReplicaGroup
from thinwire.data_parallel.model import Params, is_trained, to_model
from thinwire.data_parallel.placements import local
from thinwire.data_parallel.reducer import Group, check_seed, connect, flat, put
from thinwire.data_parallel.synchronize import begin_alike
from thinwire.data_parallel.trained import ParameterAverager
from thinwire.network import Transport
from thinwire.utils.devices import refuse_graph_capture
from thinwire.utils.errors import SpecError


class ParameterExchange(Averages):
    """Call ``end_step`` after each optimizer step to average the parameters by ``spec``.

    ``spec`` names an exchange of parameters; the other arguments are those of ``GradientReducer``.
    If a value of any rank is not finite, the parameters stay as they are, and ``skipped`` is set.
    With ``keep_going``, the ranks continue without those whose processes end, and ``lost`` names
    them. Creating an instance is collective.
    """

    def __init__(
        self,
        params: Params,
        group: Group = None,
        spec: str | Exchange = "raw",
        *,
        keep_going: bool = False,
        seed: int = 0,
        bucket: int = BUCKET,
        deadline: float = 300.0,
        transport: Transport | None = None,
    ) -> None:
        parameter_exchange = exchange(spec)
        if parameter_exchange.averages != "parameters":
            raise SpecError(
                f"{parameter_exchange} averages {parameter_exchange.averages}, not parameters"
            )
        check_seed(seed)
        model = to_model(params)
        if not isinstance(group, ReplicaGroup):
            group = ReplicaGroup(connect(group, transport, deadline), deadline, keep_going)
        self._group = group
        super().__init__(ParameterAverager(model, group, parameter_exchange, seed, bucket))
        begin_alike(group, model.parameters, model.module)

    @property
    def lost(self) -> list[int]:
        """The ranks that have ended; the list is the same on all others."""
        return self._group.absent

    @property
    def reducer(self) -> StepAgreement:
        return StepAgreement(self.peers, [p for _, p in self.averager.model.parameters])

    @torch.no_grad()
    def end_step(self, last: bool = False, samples: float = 1.0) -> bool:
        refuse_graph_capture()
        with self.peers.shared():
            self.averager.model.refuse_added()
            self.averager.add_unfrozen()
            averaged = self.averager.average(lambda n: flat(self.trained_parameters[n]))
            self.skipped = not averaged.finite
            self.averager.settle(not self.skipped)
        for parameter, mean in zip(self.trained_parameters, averaged.means, strict=True):
            if not self.skipped and mean is not None:
                target = local(parameter)
                target.copy_(mean.view(target.shape))
        return True


class StepAgreement:
    """Exchanges the loss and status of a pipeline's step between replicas that do not average
    gradients.

    If a gradient is not finite at one replica, it becomes NaN at all.
    """

    def __init__(self, peers: Peers, parameters: Sequence[nn.Parameter]) -> None:
        self._peers, self._parameters = peers, list(parameters)

    @property
    def size(self) -> int:
        """The number of replicas."""
        return self._peers.slots

    def average(self, scale: float, told: Any) -> list[Any]:
        """Return what each replica has ``told``, in rank order; gradients stay as they are."""
        refuse_graph_capture()
        gradients = (flat(parameter.grad) for parameter in self._parameters)
        finite = are_finite(g for g in gradients if g is not None)

        def once() -> list[Any]:
            return self._peers.tell([finite, told])()

        with self._peers.shared():
            replies = self._peers.attempt(once)
        if not all(is_finite for is_finite, _ in replies):
            for parameter in filter(is_trained, self._parameters):
                put(parameter, None)
        return [value for _, value in replies]

    def settle(self, counts: bool) -> None:
        """Do nothing: there is no state."""

    def abort(self, kind: str, why: str) -> None:
        """Tell the other replicas that this one aborts, with the name and text of its error."""
        self._peers.abort(kind, why)

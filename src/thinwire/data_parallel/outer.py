"""The outer optimizer of local steps, and the copies of the parameters that it works on."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import torch
from torch import Tensor

from thinwire.data_parallel.averager import Averaged, work_dtype
from thinwire.data_parallel.placements import local
from thinwire.data_parallel.rank_state import add_prefix
from thinwire.data_parallel.reducer import flat
from thinwire.data_parallel.trained import ParameterAverager


class OuterOptimizer:
    """SGD with momentum for the parameters of ``averager``, or for this rank's shards of them.

    Its tensors are where the exchange is coded. On the host, its step is the same on all ranks.

    Attributes:
        anchors: By name, the parameters of the last exchange, in float32 or float64.
        momenta: By name, their momentum.
        starts: By name, the parameters as they were when an exchange began whose result is due.
    """

    def __init__(
        self, averager: ParameterAverager, lr: float, momentum: float, nesterov: bool
    ) -> None:
        self._averager = averager
        self._lr = lr
        self._momentum = momentum
        self._nesterov = nesterov
        self._gossips = averager.exchange.averages == "parameters"
        self._parameters = dict(averager.model.parameters)
        self.anchors: dict[str, Tensor] = {}
        self.momenta: dict[str, Tensor] = {}
        self.starts: dict[str, Tensor] = {}
        self._frozen: set[str] = set()

    def reset(self) -> None:
        """Start from the current parameters, without momentum."""
        self.anchors = {}
        self.momenta = {}
        self.starts = {}
        self.match_averager()

    def match_averager(self) -> None:
        """Keep tensors for the averager's parameters. New ones start from their current values."""
        names = self._averager.names
        for name, home in zip(names, self._averager.homes, strict=True):
            if name not in self.anchors:
                self.anchors[name] = self._copy_wide(name, home)
                self.momenta[name] = torch.zeros_like(self.anchors[name])
        self.anchors = {name: self.anchors[name] for name in names}
        self.momenta = {name: self.momenta[name] for name in names}

    def _get_values(self, name: str) -> Tensor:
        """Return the values that this rank holds of a parameter, without a copy."""
        return local(self._parameters[name].detach())

    def _copy_wide(self, name: str, device: torch.device) -> Tensor:
        values = self._get_values(name)
        return values.to(device, work_dtype(values.dtype), copy=True)

    def note_frozen(self) -> None:
        """Note which parameters are frozen as a round ends. That may change during its exchange."""
        self._frozen = {name for name in self.anchors if not self._parameters[name].requires_grad}

    def mark_starts(self, names: Iterable[str]) -> None:
        """Copy these parameters, so that training can go on while their progress is exchanged."""
        self.starts = {
            name: self._get_values(name).to(self.anchors[name].device, copy=True) for name in names
        }

    def compute_progress(self, name: str, weight: float) -> Tensor | None:
        """Return a parameter's change since the last exchange, or None if it has been frozen.

        Gossip sends the changed parameter instead.
        """
        anchor = self.anchors[name]
        values = self.starts[name] if name in self.starts else self._get_values(name)
        # The parameter's value then differs from the anchor in half precision.
        start = anchor.to(values.dtype).to(anchor.dtype)
        change = (start - values.to(start.device)).mul_(weight)
        if self._gossips:
            return flat(start - change)
        return None if name in self._frozen and not change.any() else flat(change)

    def step(self, averaged: Averaged) -> None:
        """Move the anchors along the averaged progress."""
        results = zip(self._averager.names, averaged.means, averaged.present, strict=True)
        for name, mean, is_present in results:
            if mean is None or not is_present:
                continue
            anchor = self.anchors[name]
            momentum = self.momenta[name]
            mean = mean.to(anchor.device).view(anchor.shape)
            progress = anchor - mean if self._gossips else mean
            momentum.mul_(self._momentum).add_(progress)
            change = progress + momentum * self._momentum if self._nesterov else momentum
            anchor.sub_(change * self._lr)

    def set_parameters(self, names: Iterable[str]) -> None:
        """Set these parameters to their anchors."""
        for name in names:
            self._get_values(name).copy_(self.anchors[name])
        self._averager.model.reshard()

    def rebase_parameters(self) -> None:
        """Set parameters to their anchors plus what was learned since ``mark_starts``."""
        for name, start in self.starts.items():
            values = self._copy_wide(name, start.device)
            self._get_values(name).copy_(values.sub_(start).add_(self.anchors[name]))
        self._averager.model.reshard()

    def get_common(self) -> dict[str, Tensor]:
        """Return the anchors and the momentum, without a copy."""
        return add_prefix("anchor.", self.anchors) | add_prefix("momentum.", self.momenta)

    def collect_state(self) -> dict[str, Tensor]:
        """Return copies of all tensors."""
        state = self.get_common() | add_prefix("start.", self.starts)
        return {name: x.clone() for name, x in state.items()}

    def restore_state(self, state: Mapping[str, Tensor], averager: ParameterAverager) -> None:
        """Continue from ``collect_state``, with the parameters of ``averager``.

        Raises ValueError, with nothing changed, if the state does not fit them.
        """
        unused = dict(state)
        anchors: dict[str, Tensor] = {}
        momenta: dict[str, Tensor] = {}
        starts: dict[str, Tensor] = {}
        for name, home in zip(averager.names, averager.homes, strict=True):
            values = self._get_values(name)
            for kind, tensors in (("anchor", anchors), ("momentum", momenta)):
                key = f"{kind}.{name}"
                x = unused.pop(key, None)
                if x is None or x.shape != values.shape:
                    raise ValueError(f"the state has no {key!r} of shape {tuple(values.shape)}")
                if x.dtype != work_dtype(values.dtype) or not x.isfinite().all():
                    raise ValueError(
                        f"{key!r} holds no finite numbers of {work_dtype(values.dtype)}"
                    )
                tensors[name] = x.to(home, copy=True)
            start = unused.pop(f"start.{name}", None)
            if start is not None:
                if start.shape != values.shape or start.dtype != values.dtype:
                    raise ValueError(f"'start.{name}' is not of the parameter's shape and dtype")
                starts[name] = start.to(home)
        if unused:
            raise ValueError(f"the state has {min(unused)!r}, which LocalSteps does not use")
        self.anchors = anchors
        self.momenta = momenta
        self.starts = starts

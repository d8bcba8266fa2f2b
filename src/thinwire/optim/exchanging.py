"""Optimizers that exchange by themselves, as ``QuantizedAdam`` does, in states and in runs."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from thinwire.data_parallel.averages import Replicating
from thinwire.data_parallel.exchanges import Peers
from thinwire.data_parallel.model import Model
from thinwire.data_parallel.parameters import StepAgreement
from thinwire.data_parallel.placements import find_mesh
from thinwire.data_parallel.rank_state import add_prefix, is_packed, pack_state, unpack_state

_TORCH_STATE = ("state", "param_groups")


class SavedOptimizer(NamedTuple):
    """A rank's state: that of torch's optimizer, and ``tensors`` such as residuals."""

    torch_state: dict[str, Any]
    tensors: Mapping[str, Tensor]
    fits_ranks: bool


def number_parameters(parameters: Sequence[Any], module: nn.Module | None) -> Model:
    """Return an optimizer's parameters under their numbers; raises ValueError for shards."""
    if find_mesh(parameters) is not None:
        raise ValueError(
            "this optimizer averages whole parameters, not the shards of FSDP2 or tensor "
            "parallelism; use tw.GradientReducer or tw.LocalSteps with one of torch's optimizers"
        )
    return Model([(str(number), parameter) for number, parameter in enumerate(parameters)], module)


def pack_optimizer(
    torch_state: dict[str, Any], key: str, tensors: Mapping[str, Tensor], peers: Peers | None
) -> dict[str, Any]:
    """Return torch's state with this rank's ``tensors`` under ``key``.

    ``peers`` is None if the tensors are equal on all ranks.
    """
    # A new optimizer has no moments, so torch.distributed.checkpoint would load none.
    content = {"tensors": dict(tensors), "state": torch_state["state"]}
    return torch_state | {key: pack_state(content, [] if peers is None else [peers])}


def unpack_optimizer(state: Mapping[str, Any], key: str, peers: Peers | None) -> SavedOptimizer:
    """Invert ``pack_optimizer``; raises ValueError if ``state`` is of another rank or optimizer."""
    torch_state = dict(state)
    own = torch_state.pop(key, None)
    if not isinstance(own, Mapping):
        raise ValueError(
            f"the state has no {key!r}: it was saved by another optimizer, or by torch's "
            "get_state_dict, which drops that entry; put the optimizer itself into the checkpoint"
        )
    content, fits_ranks = unpack_state(own, [] if peers is None else [peers])
    if not is_packed(own):
        return SavedOptimizer(torch_state, content, fits_ranks)
    # torch.distributed.checkpoint has filled the usual entries only where the optimizer had them
    # already, and has put those that are no tensors under the parameter's number as a string.
    entries: dict[int, dict[str, Any]] = {}
    for number, of_parameter in (*content["state"].items(), *torch_state.get("state", {}).items()):
        entries.setdefault(int(number), {}).update(of_parameter)
    return SavedOptimizer(torch_state | {"state": entries}, content["tensors"], fits_ranks)


def exchanges(optimizer: torch.optim.Optimizer) -> bool:
    """Return whether the optimizer averages over replicas by itself."""
    return isinstance(getattr(optimizer, "peers", None), Peers)


class OptimizerExchange(Replicating):
    """Adapts an ``optimizer`` with ``peers``, ``report``, ``take_timers`` and ``close`` to
    ``Replicating``.

    State beside the moments of parameters is in the optimizer's ``state_dict`` as dictionaries of
    tensors, or in the form of ``pack_optimizer``.
    """

    def __init__(
        self, optimizer: torch.optim.Optimizer, parameters: Sequence[nn.Parameter]
    ) -> None:
        self._optimizer: Any = optimizer
        self._parameters = parameters

    @property
    def peers(self) -> Peers:
        peers: Peers = self._optimizer.peers
        return peers

    @property
    def reducer(self) -> StepAgreement:
        return StepAgreement(self.peers, self._parameters)

    def collect_state(self) -> dict[str, Tensor]:
        saved = self._optimizer.state_dict()
        peers = getattr(self._optimizer, "peers", None)  # ``thinwire check`` has no replicas.
        state: dict[str, Tensor] = {}
        for kind in saved:
            if kind not in _TORCH_STATE:
                state |= add_prefix(f"{kind}/", unpack_optimizer(saved, kind, peers).tensors)
        return state

    def restore_state(self, state: Mapping[str, Tensor]) -> None:
        extra: dict[str, dict[str, Tensor]] = {}
        for key, x in state.items():
            kind, _, name = key.partition("/")
            extra.setdefault(kind, {})[name] = x
        self._optimizer.load_state_dict(self._optimizer.state_dict() | extra)

    def report(self) -> dict[str, Any]:
        report: dict[str, Any] = self._optimizer.report()
        return report

    def take_timers(self) -> dict[str, float]:
        seconds: dict[str, float] = self._optimizer.take_timers()
        return seconds

    def close(self) -> None:
        self._optimizer.close()

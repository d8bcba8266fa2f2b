"""The undocumented parts of FSDP2 that the exchanges use.

FSDP2's public methods take one collective for a whole module, and do not say which parameters are
in its buffer. A release of torch that changes these parts needs a change only here.
"""

from __future__ import annotations

import copy
import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.distributed._composable_state import _module_state_mapping
from torch.distributed.fsdp import FSDPModule
from torch.distributed.fsdp._fully_shard import _fsdp_param_group

#: The attribute in which FSDP2's record of a parameter has its ``ParameterGroup`` and its index.
_PLACE = "thinwire_place"


class ShardedParameter(NamedTuple):
    """A parameter, the shape that FSDP2 shards, which may be a tensor-parallel shard's, and the
    dimension along which it does so."""

    parameter: nn.Parameter
    shape: torch.Size
    dim: int


class Shard(NamedTuple):
    """The parameter that FSDP2 trains, and the module that gathers it."""

    parameter: nn.Parameter
    module: FSDPModule


class ParameterGroup:
    """Parameters that FSDP2 gathers and reduces together. A module has one for each mesh.

    Attributes:
        shard_group: The process group of the shards, or None if the mesh has no such dimension.
        replica_group: The same for the replicas.
        reduced: During a reduction, the indices of the parameters in its buffer, in that order.
    """

    def __init__(self, group: Any) -> None:
        self._group = group
        info = group.mesh_info
        dims = info.shard_mesh_dim, info.replicate_mesh_dim
        groups: list[Any] = [None if dim is None else info.mesh.get_group(dim) for dim in dims]
        self.shard_group, self.replica_group = groups
        self.reduced: list[int] = []

    def list_parameters(self) -> list[ShardedParameter]:
        """Return all parameters, in the order of the all-gather's buffer."""
        return [
            ShardedParameter(record.sharded_param, record._orig_size, record.fsdp_placement.dim)
            for record in self._group.fsdp_params
        ]

    def watch(self, before_forward: Callable[[], None]) -> None:
        """Call a function before each forward pass, and keep ``reduced`` up to date."""
        pre_forward = self._group.pre_forward

        def notify(*args: Any, **kwargs: Any) -> Any:
            before_forward()
            return pre_forward(*args, **kwargs)

        self._group.pre_forward = notify
        for index, record in enumerate(self._group.fsdp_params):
            setattr(record, _PLACE, (self, index))
        _watch_reductions()

    def set_reduce_scatter(self, collective: object) -> None:
        """Do for this group what ``set_custom_reduce_scatter`` does for a module."""
        self._group._reduce_scatter_comm = collective

    def set_all_gather(self, collective: object) -> None:
        """Do for this group what ``set_custom_all_gather`` does for a module."""
        self._group._all_gather_comm = collective

    def set_all_reduce(self, all_reduce: Callable[[Tensor, Any], None]) -> None:
        """Reduce over the replicas in place by ``all_reduce(gradients, op)``.

        torch 2.13 has no method for this, and its ``set_all_reduce_hook`` only adds a function.
        """
        info = copy.copy(self._group.mesh_info)  # Other modules may share it.
        info.replicate_process_group = _GroupProxy(self.replica_group, all_reduce)
        self._group.mesh_info = info


def list_groups(module: Any) -> list[ParameterGroup]:
    """Return the groups of an FSDP2 module's own parameters."""
    return [ParameterGroup(group) for group in module._get_fsdp_state()._fsdp_param_groups]


def map_shards() -> dict[int, Shard]:
    """Return the shards of all FSDP2 modules, by the id of each parameter that stands for one.

    While a module is gathered, as the root is after an evaluation, it shows other parameters than
    it trains.
    """
    shards = {}
    modules: list[Any] = [x for x in list(_module_state_mapping) if isinstance(x, FSDPModule)]
    for module in modules:
        for group in module._get_fsdp_state()._fsdp_param_groups:
            for record in group.fsdp_params:
                for form in ("sharded_param", "_unsharded_param", "_sharded_post_forward_param"):
                    parameter = getattr(record, form, None)
                    if parameter is not None:
                        shards[id(parameter)] = Shard(record.sharded_param, module)
    return shards


@functools.cache
def _watch_reductions() -> None:
    """Wrap the function that fills a reduction's buffer, once. Other models pass through.

    Its first argument lists the parameters. Which ones have a gradient, and their order, depend on
    accumulation, on dtypes and on the release of torch.
    """
    owner: Any = _fsdp_param_group
    reduce = owner.foreach_reduce

    @functools.wraps(reduce)
    def note_and_reduce(records: Sequence[Any], *args: Any, **kwargs: Any) -> Any:
        places = [getattr(record, _PLACE) for record in records if hasattr(record, _PLACE)]
        if not places:
            return reduce(records, *args, **kwargs)
        group, _ = places[0]
        group.reduced = [index for _, index in places]
        try:
            return reduce(records, *args, **kwargs)
        finally:
            group.reduced = []

    owner.foreach_reduce = note_and_reduce


class _GroupProxy:
    """A process group with another all-reduce.

    It equals the group, which torch looks up in its tables before it passes an error on.
    """

    def __init__(self, group: Any, all_reduce: Callable[[Tensor, Any], None]) -> None:
        self._group = group
        self._all_reduce = all_reduce

    def allreduce(self, tensors: list[Tensor], options: Any) -> None:
        self._all_reduce(tensors[0], options.reduceOp)

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_group"), name)

    def __eq__(self, other: object) -> bool:
        return other is self or other is self._group

    def __hash__(self) -> int:
        return hash(self._group)

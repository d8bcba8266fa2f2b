"""The parameters that a user has given to an exchange."""

from __future__ import annotations

import inspect
from collections.abc import Iterable, Sequence
from typing import Any

from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor

from thinwire.data_parallel.placements import find_mesh, name_shards

Params = nn.Module | Iterable[nn.Parameter] | Iterable[tuple[str, nn.Parameter]]


class Model:
    """Distinct parameters, frozen ones included, each with a name, and their module if it is known.

    Attributes:
        mesh: The ranks that share one replica of the model, or None if this rank has all of it.
        shards: Says in words which part of the model this rank holds.
    """

    def __init__(
        self, parameters: Sequence[tuple[str, nn.Parameter]], module: nn.Module | None
    ) -> None:
        self.parameters = list(parameters)
        self.module = module
        self.mesh = find_mesh(parameter for _, parameter in parameters)
        self.shards = name_shards(parameter for _, parameter in parameters)
        self._of_module = {} if module is None else dict(module.named_parameters())
        self._names_by_id = {id(parameter): name for name, parameter in self._of_module.items()}

    def get_name(self, position: int) -> str:
        """Return a parameter's name for a message; a user may have given none."""
        name, parameter = self.parameters[position]
        return self._names_by_id.get(id(parameter), name)

    def refuse_added(self) -> None:
        """Raise ValueError if the module trains a parameter that it did not have at first."""
        if self.module is None:
            return
        for name, parameter in self.module.named_parameters():
            if id(parameter) in self._names_by_id or not parameter.requires_grad:
                continue
            if not _is_gathered(parameter, self._of_module.get(name)):
                raise ValueError(
                    f"the parameter {name!r} was added or replaced after the exchange was set up, "
                    "so it is not averaged; set it up after fully_shard, and after loading with "
                    "assign=True"
                )


def _is_gathered(parameter: Tensor, shard: Tensor | None) -> bool:
    """Return whether ``parameter`` may be one that FSDP2 has gathered in the place of ``shard``."""
    if not isinstance(shard, DTensor):
        return False
    return not isinstance(parameter, DTensor) or parameter.device_mesh != shard.device_mesh


def to_model(params: Params) -> Model:
    """Return the parameters that ``params`` stands for; raises ValueError if there are none."""
    module = find_module(params)
    reshard(module)  # After a forward pass, FSDP2's root shows other parameters than it trains.
    distinct: dict[int, tuple[str, nn.Parameter]] = {}
    items = params.named_parameters() if isinstance(params, nn.Module) else params
    for number, item in enumerate(items):
        name, parameter = item if isinstance(item, tuple) else (str(number), item)
        if not isinstance(parameter, nn.Parameter):
            raise ValueError(f"{name!r} is a {type(parameter).__name__}, not a parameter")
        if parameter.is_meta and parameter.requires_grad:
            raise ValueError(
                f"{name!r} is on the meta device; initialize or load the weights first"
            )
        distinct.setdefault(id(parameter), (name, parameter))
    if not distinct:  # such as a generator that an optimizer has used up
        raise ValueError("there is no parameter")
    return Model(list(distinct.values()), module)


def find_module(params: Any) -> nn.Module | None:
    """Return the module of ``params``, which may also be the generator from its ``parameters()`` or
    ``named_parameters()``; None if it cannot be known, as for a list."""
    if inspect.isgenerator(params):
        params = inspect.getgeneratorlocals(params).get("self")
    return params if isinstance(params, nn.Module) else None


def reshard(module: nn.Module | None) -> None:
    """Free the whole parameters that FSDP2 has gathered, so that it reads its shards again."""
    if module is None:
        return
    for child in module.modules():
        if isinstance(child, FSDPModule):
            child.reshard()


def is_trained(parameter: Tensor) -> bool:
    """Return whether an optimizer may change a parameter; it looks only for a gradient."""
    return parameter.requires_grad or parameter.grad is not None

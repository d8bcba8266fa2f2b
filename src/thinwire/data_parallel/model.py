"""The parameters that a user has given to an exchange."""

from __future__ import annotations

import inspect
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from torch import Tensor, nn

from thinwire.data_parallel.fsdp_internals import Shard, map_shards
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
        shards = map_shards()
        self.parameters = _replace_gathered(parameters, shards)
        self.module = module
        self.mesh = find_mesh(parameter for _, parameter in self.parameters)
        self.shards = name_shards(parameter for _, parameter in self.parameters)
        self._fsdp_modules = {shards[id(p)].module for _, p in self.parameters if id(p) in shards}
        of_module = [] if module is None else _replace_gathered(module.named_parameters(), shards)
        self._names = {parameter: name for name, parameter in of_module}

    def get_name(self, position: int) -> str:
        """Return a parameter's name for a message; a user may have given none."""
        name, parameter = self.parameters[position]
        return self._names.get(parameter, name)

    def refuse_added(self) -> None:
        """Raise ValueError if the module trains a parameter that it did not have at first."""
        if self.module is None:
            return
        unknown = [(n, p) for n, p in self.module.named_parameters() if p not in self._names]
        if not unknown:
            return
        for name, parameter in _replace_gathered(unknown, map_shards()):
            if parameter.requires_grad and parameter not in self._names:
                raise ValueError(
                    f"the parameter {name!r} was added or replaced after this exchange was set up, "
                    "which does not average it; replace the exchange by a new one, after "
                    "fully_shard and after loading with assign=True"
                )

    def reshard(self) -> None:
        """Free the whole parameters that FSDP2 has gathered, so that it reads its shards again."""
        for module in self._fsdp_modules:
            module.reshard()


def _replace_gathered(
    parameters: Iterable[tuple[str, nn.Parameter]], shards: Mapping[int, Shard]
) -> list[tuple[str, nn.Parameter]]:
    """Put FSDP2's shards in the place of the parameters that it has gathered."""
    return [(name, shards[id(p)].parameter if id(p) in shards else p) for name, p in parameters]


def to_model(params: Params) -> Model:
    """Return the parameters that ``params`` stands for; raises ValueError if there are none."""
    module = find_module(params)  # A generator forgets it once it is used up.
    return Model(list_distinct(params), module)


def list_distinct(params: Params) -> list[tuple[str, nn.Parameter]]:
    """Return each parameter once, under its first name, or its number if it has none."""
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
    return list(distinct.values())


def find_module(params: Any) -> nn.Module | None:
    """Return the module of ``params``, which may also be the generator from its ``parameters()`` or
    ``named_parameters()``; None if it cannot be known, as for a list."""
    if inspect.isgenerator(params):
        params = inspect.getgeneratorlocals(params).get("self")
    return params if isinstance(params, nn.Module) else None


def is_trained(parameter: Tensor) -> bool:
    """Return whether an optimizer may change a parameter; it looks only for a gradient."""
    return parameter.requires_grad or parameter.grad is not None

"""Choose how replicas average, by what an exchange averages."""

from __future__ import annotations

from typing import Any

from torch.optim import Optimizer

from thinwire.data_parallel.averages import Averages
from thinwire.data_parallel.exchanges import Exchange, Liec, Local, exchange
from thinwire.data_parallel.liec import LiecReducer
from thinwire.data_parallel.local import LocalSteps
from thinwire.data_parallel.model import Params
from thinwire.data_parallel.parameters import ParameterExchange
from thinwire.data_parallel.reducer import GradientReducer


def averages_of(
    params: Params, spec: str | Exchange, *, optimizer: Optimizer | None = None, **options: Any
) -> Averages:
    """Return the object that averages ``params``, their gradients or their progress, as ``spec``
    says.

    ``optimizer``: that of the parameters, which ``liec(…)`` needs, and whose learning rate
    ``accordion`` makes use of. ``options``: those of ``GradientReducer``.
    """
    averages = _averages(params, exchange(spec), optimizer, options)
    if optimizer is not None:
        averages.follow(optimizer)
    return averages


def _averages(
    params: Params, parsed: Exchange, optimizer: Optimizer | None, options: dict[str, Any]
) -> Averages:
    if isinstance(parsed, Local):
        for name in ("lr", "momentum", "overlap", "fragments"):
            options[name] = getattr(parsed, name)
        return LocalSteps(params, parsed.every, spec=exchange(parsed.spec), **options)
    if isinstance(parsed, Liec):
        if optimizer is None:
            raise ValueError(f"{parsed} averages what the optimizer keeps, too: give optimizer=")
        return LiecReducer(params, spec=parsed, optimizer=optimizer, **options)
    kind = GradientReducer if parsed.averages == "gradients" else ParameterExchange
    return kind(params, spec=parsed, **options)

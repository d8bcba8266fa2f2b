"""``LiecReducer``: gradients with immediate error compensation, and models that are averaged at
times (LIEC-SGD; see ``exchanges/liec.py``).

With SGD, y = mean of the models - server residual moves by the learning rate times the mean
gradient, exactly, as the model of uncompressed SGD does. Residuals are therefore kept in units of
the parameters, gradient times learning rate: they stay right when the rate changes.
"""

from __future__ import annotations

import math
import time
from typing import Any

import torch
from torch import Tensor
from torch.distributed.tensor import DTensor
from torch.optim import Optimizer

from thinwire.data_parallel.averager import Averaged
from thinwire.data_parallel.exchanges import Exchange, Liec, exchange
from thinwire.data_parallel.model import Params
from thinwire.data_parallel.placements import local
from thinwire.data_parallel.reducer import GradientReducer, Group, flat, put
from thinwire.data_parallel.synchronize import average_buffers
from thinwire.utils import devices
from thinwire.utils.errors import SpecError
from thinwire.utils.spec import Named


def _liec(spec: str | Named) -> Liec:
    value = exchange(spec)
    if not isinstance(value, Liec):
        raise SpecError(f"{value} is not of the form liec(sign,every=32)")
    return value


class LiecReducer(GradientReducer):
    """Call ``reduce`` before each step of ``optimizer``, and ``end_step`` after it.

    ``end_step`` averages the models every so many steps, with what the optimizer keeps of them and
    the module's buffers if ``params`` is a module. Before you evaluate or save in between, call
    ``unite``. optimizer: that of all ``params``. The other arguments are those of
    ``GradientReducer``.

    ``square_norm``: the mean over the ranks of the squared norm of the last step's gradients. Clip
    by it, since a norm of each rank's own would pull the models apart.
    """

    parse_exchange = staticmethod(_liec)
    exchange: Liec
    is_periodic = True

    def __init__(
        self,
        params: Params,
        group: Group = None,
        spec: str | Exchange = "liec(sign)",
        *,
        optimizer: Optimizer,
        **options: Any,
    ) -> None:
        self._optimizer = optimizer
        super().__init__(params, group, spec, **options)
        self._rates()  # This raises an error if the optimizer lacks a parameter.
        self.square_norm = 0.0
        self._united_s = 0.0

    def _rates(self) -> list[float]:
        """Return the learning rate of each parameter."""
        rates = {id(p): float(g["lr"]) for g in self._optimizer.param_groups for p in g["params"]}
        for number, parameter in enumerate(self.trained_parameters):
            if id(parameter) not in rates:
                name = self.averager.model.get_name(self.averager.positions[number])
                raise ValueError(f"the optimizer lacks some of the parameters, such as {name!r}")
        return [rates[id(p)] for p in self.trained_parameters]

    def gradient_scales(self, scale: float) -> list[float]:
        return [scale / (rate or 1.0) for rate in self._rates()]

    def average_gradients(self, scale: float, message: Any) -> Averaged:
        devices.refuse_graph_capture()
        self.averager.add_unfrozen()
        # A DTensor's norm covers all its shards, which must be clipped alike.
        gradients = [
            p.grad if isinstance(p.grad, DTensor) else flat(p.grad) for p in self.trained_parameters
        ]
        squares = devices.squared_norms([g for g in gradients if g is not None])
        told = sum(squares) / scale**2, message
        # without a learning rate nothing moves, so the residual has to wait
        with_rates = zip(self.trained_parameters, self._rates(), strict=True)
        resting = [(p, p.grad) for p, rate in with_rates if not rate]
        for parameter, _ in resting:
            parameter.grad = None
        averaged = super().average_gradients(scale, told)
        for parameter, gradient in resting:
            parameter.grad = gradient
        squares_of_ranks, messages = zip(*averaged.messages, strict=True)
        self.square_norm = sum(squares_of_ranks) / self.size
        finite = averaged.finite and math.isfinite(self.square_norm)
        if not finite:
            self.square_norm = math.nan
            for parameter in self.trained_parameters:
                if parameter.grad is not None:
                    put(parameter, None)
        return averaged._replace(finite=finite, messages=list(messages))

    def end_step(self, last: bool = False, samples: float = 1.0) -> bool:
        devices.refuse_graph_capture()
        if self.averager.steps % self.exchange.every and not last:
            return False
        self.skipped = not self.unite()
        return True

    @torch.no_grad()
    def unite(self) -> bool:
        """Average the models (collective); returns False, with nothing changed, if a value is not
        finite."""
        devices.refuse_graph_capture()
        began = time.perf_counter()
        with self.peers.shared():
            finite = average_buffers(self.peers, self._apart())
        self._united_s += time.perf_counter() - began
        return finite

    def _apart(self) -> dict[str, Tensor]:
        """Return by name all in which the ranks' models and optimizers may differ."""
        module = self.averager.model.module
        tensors = {} if module is None else dict(module.named_buffers())
        for number, parameter in enumerate(self.trained_parameters):
            tensors[f"parameter {number}"] = local(parameter.detach())
            for name, x in self._optimizer.state.get(parameter, {}).items():
                if isinstance(x, Tensor) and x.is_floating_point():
                    tensors[f"{name} of parameter {number}"] = local(x)
        return tensors

    def take_timers(self) -> dict[str, float]:
        """Return the seconds spent averaging since the last call, and reset the timers.

        Beside ``wall_s`` and ``cpu_s`` of the gradients, ``united_s`` is the time for the models.
        """
        united_s, self._united_s = self._united_s, 0.0
        timers = super().take_timers()
        return timers | {"wall_s": timers["wall_s"] + united_s, "united_s": united_s}

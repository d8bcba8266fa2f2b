"""HALP (De Sa et al. 2018, arXiv 1803.03383): SVRG whose steps lie on a grid of few bits.

Once a period the parameters become the *centre*, where the full gradient G is taken. The steps of
the period move an offset from it, on a grid of ``bits`` bits:

    offset ← round(offset − lr (∇f_i(centre + offset) − ∇f_i(centre) + G))

A loss that is mu-strongly convex has its minimum within |G| / mu of the centre. The grid spans just
that, and so shrinks with the gradient: a fixed number of bits has no floor.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.optim import Optimizer

from thinwire.data_parallel.averager import make_seed
from thinwire.data_parallel.exchanges import Exchange, Peers
from thinwire.data_parallel.exchanges.power_iteration import total
from thinwire.data_parallel.model import find_module
from thinwire.data_parallel.rank_state import add_prefix, read_count, select_prefix
from thinwire.data_parallel.reducer import DEFAULT, check_seed
from thinwire.data_parallel.trained import has_residuals
from thinwire.network import Transport
from thinwire.optim.exchanging import pack_optimizer, unpack_optimizer
from thinwire.optim.means import Gradients, Means
from thinwire.optim.registry import register_optimizer
from thinwire.utils import devices
from thinwire.utils.errors import NonFiniteError

Closure = Callable[[], Any]
Group = dict[str, Any]


class HALP(Optimizer):
    """SVRG with low-precision steps (HALP). ``step`` takes two closures.

    ``period`` is the number of steps between two full gradients, or None for no full gradients.
    ``mu`` is the strong convexity: too small a value makes the grid coarse, and too large a value
    makes it narrow. ``bits`` is the width of the grid, or None for no grid. ``scale`` fits the grid
    to the gradient of each ``tensor`` or to the ``global`` one, or is a number for a fixed grid
    around zero. ``rounding`` is ``stochastic``, seeded by ``seed``, or ``nearest``. Parameter
    groups may differ in all arguments up to ``rounding``, except ``period``.

    With a ``spec``, ``group`` or ``transport``, as in ``GradientReducer``, replicas average
    gradient differences by ``spec`` and full gradients exactly, and hold the same parameters.
    """

    def __init__(
        self,
        params: Iterable[Any],
        lr: float,
        period: int | None,
        mu: float = 0.1,
        bits: int | None = 8,
        *,
        momentum: float = 0.0,
        weight_decay: float = 0.0,
        scale: float | str = "tensor",
        rounding: str = "stochastic",
        seed: int = 0,
        spec: str | Exchange | None = None,
        group: dist.ProcessGroup | None = None,
        deadline: float = 300.0,
        transport: Transport | None = None,
    ) -> None:
        if period is not None and (period % 1 or period < 1):
            raise ValueError(f"period={period!r} is not a number of steps")
        check_seed(seed)
        self.period, self.seed, self.steps = period and int(period), seed, 0
        self._noise = torch.Generator()
        self._means: Means | None = None
        module = find_module(params)  # before the generator is empty
        grid = {"mu": mu, "bits": bits, "scale": scale, "rounding": rounding}
        super().__init__(
            params, {"lr": lr, "momentum": momentum, "weight_decay": weight_decay, **grid}
        )
        if spec is not None or group is not None or transport is not None:
            settings = {"period": self.period, **self.defaults}
            link = group, transport, deadline
            self._means = Means(self._parameters(), module, spec or DEFAULT, link, seed, settings)

    def __getstate__(self) -> dict[str, Any]:
        own = ("period", "seed", "steps", "_noise", "_means")
        return super().__getstate__() | {name: getattr(self, name) for name in own}

    def add_param_group(self, param_group: Group) -> None:
        """Check and add a group; only before the first step, and not among replicas."""
        if self.steps or self._means is not None:
            raise ValueError("create a new optimizer with all parameters: groups cannot be added")
        super().add_param_group(param_group)
        _check(self.param_groups[-1], self.period)

    @property
    def saturated(self) -> int:
        """The number of times that a value was clamped to the range of its grid, over all steps."""
        return sum(state.get("saturated", 0) for state in self.state.values())

    @property
    def saturation(self) -> float:
        """The fraction of all rounded values that were clamped to the range of their grid."""
        return self.saturated / max(1, self.steps * sum(p.numel() for p in self.state))

    @torch.no_grad()
    def step(self, closure: Closure | None = None, full: Closure | None = None) -> Any:
        """Take a step; returns the result of ``closure`` at the parameters before it.

        ``closure`` calls ``backward()`` on the mean loss of a batch. It is called twice, with the
        same random numbers of torch. ``full`` does so for all data, at the start of each period.
        Raises NonFiniteError, with the parameters unchanged, if a gradient is not finite.
        """
        devices.refuse_graph_capture()
        if self.period is None:
            loss, changes = self._gradients(closure)
        elif closure is None or (full is None and self.steps % self.period == 0):
            raise ValueError(
                "step(closure, full) takes two functions that call backward(): on the loss of a "
                "batch, and on that of all data"
            )
        else:
            if self.steps % self.period == 0:
                self._recentre(self._gradients(full, "full")[1])
            at_centre = self._at_centre(closure)
            loss, here = self._gradients(closure)
            changes = list(map(_difference, here, at_centre))
        if self._means is not None:
            changes = self._means.coded(changes)
        self._noise.manual_seed(make_seed(self.seed, self.steps))
        pairs = zip(self._list_params(), changes, strict=True)
        moves = [(p, self._compute_next(p, change, group)) for (p, group), change in pairs]
        for parameter, (value, state) in moves:
            parameter.copy_(value)
            self.state[parameter].update(state)
        self.steps += 1
        return loss

    def _parameters(self) -> list[Tensor]:
        return [p for group in self.param_groups for p in group["params"]]

    def _list_params(self) -> list[tuple[Tensor, Group]]:
        return [(p, group) for group in self.param_groups for p in group["params"]]

    def _gradients(self, closure: Closure | None, name: str = "closure") -> tuple[Any, Gradients]:
        """Return the result of ``closure`` and its gradients; without one, those that are there."""
        parameters, result = self._parameters(), None
        if closure is not None:
            for parameter in parameters:
                parameter.grad = None
            torch.clear_autocast_cache()  # it may hold the parameters of the other pass
            with torch.enable_grad():
                result = closure()
        grads = [p.grad for p in parameters]
        if parameters and all(grad is None for grad in grads):
            raise ValueError(f"{name} gave no gradient; it has to call backward() on its loss")
        return result, [g.to_dense() if g is not None and g.is_sparse else g for g in grads]

    def _at_centre(self, closure: Closure) -> Gradients:
        """Return the gradients at the centre, with the dropout that the next call will draw."""
        here = {p: p.clone() for p, state in self.state.items() if "centre" in state}
        drawn = {d: devices.generator_states(d) for d in {devices.CPU, *(p.device for p in here)}}
        try:
            for parameter in here:
                parameter.copy_(self.state[parameter]["centre"])
            # copies, since DDP may use the same memory for the next ones
            return [None if g is None else g.clone() for g in self._gradients(closure)[1]]
        finally:
            for parameter, value in here.items():
                parameter.copy_(value)
            for device, states in drawn.items():
                devices.set_generator_states(states, device)

    def _recentre(self, grads: Gradients) -> None:
        """Make the parameters the centre, and fit the grids to their full gradients."""
        if self._means is not None:
            grads = self._means.exact(grads)
        pairs = zip(self._list_params(), grads, strict=True)
        full = {p: g + group["weight_decay"] * p for (p, group), g in pairs if g is not None}
        # summed in an order that is the same on all machines, as the grids of replicas have to be
        squares = {
            p: float(total(devices.to_float64(g).square().flatten())) for p, g in full.items()
        }
        if not math.isfinite(of_all := sum(squares.values())):
            raise NonFiniteError("the full gradient is not finite; lower lr, or raise mu or bits")
        for parameter, group in self._list_params():
            state = self.state[parameter]
            for outdated in ("centre", "full_gradient", "offset", "scale"):
                state.pop(outdated, None)
            if parameter not in full:
                continue
            state.update(centre=parameter.clone(), full_gradient=full[parameter])
            if _is_centred(group):
                norm = math.sqrt(of_all if group["scale"] == "global" else squares[parameter])
                state["scale"] = norm / (group["mu"] * (2 ** (group["bits"] - 1) - 1))

    def _compute_next(self, w: Tensor, change: Tensor | None, group: Group) -> tuple[Tensor, Group]:
        """Return a parameter's next value, and the updates of its state."""
        news: Group = {}
        state = self.state[w]
        direction = _direction(w, change, state, group["weight_decay"])
        if direction is None or not w.requires_grad or (self.period and "centre" not in state):
            return w, news
        if group["momentum"]:
            direction = direction + group["momentum"] * state.get("momentum_buffer", 0.0)
            news["momentum_buffer"] = direction
        if group["bits"] is None:
            return _finite(w - group["lr"] * direction), news
        centred = _is_centred(group)
        scale = state["scale"] if centred else group["scale"]
        if scale < torch.finfo(w.dtype).tiny:  # no gradient is left
            return w, news
        wanted = direction * (-group["lr"] / scale)
        before = state.get("offset", 0) if centred else (w / scale).round_()
        wanted = self._round(wanted, group["rounding"]).add_(before)
        reach = 2 ** (group["bits"] - 1)
        codes = wanted.clamp(-reach, reach - 1)
        if not torch.equal(codes, wanted):
            _finite(direction)
            news["saturated"] = state.get("saturated", 0) + int((codes != wanted).sum())
        if not centred:
            return codes.mul_(scale), news
        news["offset"] = codes.to(torch.int8 if group["bits"] <= 8 else torch.int16)
        return codes.mul_(scale).add_(state["centre"]), news

    def _round(self, x: Tensor, rounding: str) -> Tensor:
        if rounding == "nearest":
            return x.round_()
        noise = torch.rand(x.shape, dtype=x.dtype, device="cpu", generator=self._noise)
        return x.add_(noise.to(x.device)).floor_()

    def state_dict(self) -> dict[str, Any]:
        """Return torch's state, with this rank's steps and exchange under ``progress``.

        The optimizer can be put into a checkpoint of ``torch.distributed.checkpoint``.
        """
        exchanges = {} if self._means is None else self._means.state_dict()
        state = super().state_dict()
        # tensors are replaced, never changed, so that this is a snapshot
        state["state"] = {number: dict(kept) for number, kept in state["state"].items()}
        progress = {"steps": torch.tensor(self.steps)} | add_prefix("coded.", exchanges)
        peers = self.peers if has_residuals(exchanges) else None
        return pack_optimizer(state, "progress", progress, peers)

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Continue from this rank's ``state_dict``; raises ValueError if it does not fit."""
        state, progress, fits_ranks = unpack_optimizer(state_dict, "progress", self.peers)
        steps = read_count(progress, "steps")
        if self._means is not None:
            self._means.load_state_dict(select_prefix("coded.", progress), fits_ranks)
        super().load_state_dict(state)
        self.steps = steps

    @property
    def peers(self) -> Peers | None:
        """The object through which this rank talks to the other replicas, or None without any."""
        return None if self._means is None else self._means.peers

    def report(self) -> dict[str, Any]:
        """Return the traffic from this rank to other replicas, as plain numbers."""
        return {} if self._means is None else self._means.report()

    def take_timers(self) -> dict[str, float]:
        """Return the wall-clock and CPU seconds of exchanges since the last call."""
        return {} if self._means is None else self._means.take_timers()

    def close(self) -> None:
        """Release the transport."""
        if self.peers is not None:
            self.peers.close()


class SVRG(HALP):
    """Stochastic variance-reduced gradient descent, which is ``HALP`` in full precision."""

    def __init__(self, params: Iterable[Any], lr: float, period: int, **options: Any) -> None:
        super().__init__(params, lr, period, bits=None, **options)


class LPSVRG(HALP):
    """Low-precision SVRG, whose parameters are ``bits``-bit multiples of the fixed ``scale``.

    The other arguments are those of ``HALP``.
    """

    def __init__(
        self,
        params: Iterable[Any],
        lr: float,
        period: int,
        scale: float,
        bits: int = 8,
        **options: Any,
    ) -> None:
        super().__init__(params, lr, period, bits=bits, scale=scale, **options)


class LPSGD(HALP):
    """Low-precision SGD, whose parameters are ``bits``-bit multiples of the fixed ``scale``.

    It takes no full gradients, so ``step`` needs no closure. The other arguments are those of
    ``HALP``.
    """

    def __init__(
        self, params: Iterable[Any], lr: float, scale: float, bits: int = 8, **options: Any
    ) -> None:
        super().__init__(params, lr, None, bits=bits, scale=scale, **options)


def _is_centred(group: Group) -> bool:
    return group["bits"] is not None and isinstance(group["scale"], str)


def _difference(here: Tensor | None, at_centre: Tensor | None) -> Tensor | None:
    if at_centre is None:
        return here
    return -at_centre if here is None else here - at_centre


def _direction(w: Tensor, change: Tensor | None, state: Group, decay: float) -> Tensor | None:
    """The estimate of the gradient; the full gradient has the centre's part of the weight decay."""
    if (full := state.get("full_gradient")) is not None:
        change = full if change is None else change + full
    if change is not None and decay:
        change = change + decay * (w - state.get("centre", 0.0))
    return change


def _finite(x: Tensor) -> Tensor:
    if not math.isfinite(x.sum()):
        raise NonFiniteError("a gradient is not finite; lower lr, or raise mu or bits")
    return x


def _check(group: Group, period: int | None) -> None:
    bits, scale, decay = group["bits"], group["scale"], group["weight_decay"]
    if not (group["lr"] >= 0 and decay >= 0):
        raise ValueError(f"lr={group['lr']}, weight_decay={decay}: neither is negative")
    if not 0 <= group["momentum"] < 1:
        raise ValueError(f"momentum={group['momentum']} is not from 0 to below 1")
    if not 0 < group["mu"] < math.inf:
        raise ValueError(f"mu={group['mu']}: the grid spans |gradient| / mu, so mu is above 0")
    if bits not in (None, *range(2, 17)):
        raise ValueError(f"bits={bits!r}: a grid has 2 to 16, one of them the sign")
    if not (scale in ("tensor", "global") if isinstance(scale, str) else 0 < scale < math.inf):
        raise ValueError(f"scale={scale!r} is neither 'tensor', 'global' nor a number above 0")
    if group["rounding"] not in ("stochastic", "nearest"):
        raise ValueError(f"rounding={group['rounding']!r} is neither 'stochastic' nor 'nearest'")
    if period is None and _is_centred(group):
        raise ValueError("without a period the grid is fixed: give scale a number")
    if {p.dtype for p in group["params"] if p.requires_grad} - {torch.float32, torch.float64}:
        raise ValueError("the centre needs full precision: keep parameters in float32 or float64")


@register_optimizer("halp", yields=True)
def halp(
    params: Iterable[Any],
    lr: float,
    period: int | None = None,
    mu: float = 0.1,
    bits: int = 8,
    momentum: float = 0.0,
    scale: float | str = "tensor",
    rounding: str = "stochastic",
    spec: str | Exchange = DEFAULT,
    *,
    steps_of_epoch: int = 20,
    seed: int = 0,
    deadline: float = 300.0,
    transport: Transport,
) -> HALP:
    """HALP in a run, where a period is an epoch unless it is given."""
    options: dict[str, Any] = {"momentum": momentum, "scale": scale, "rounding": rounding}
    if transport.size > 1:
        options |= {"spec": spec, "deadline": deadline, "transport": transport}
    period = steps_of_epoch if period is None else period
    return HALP(params, lr, period, mu, bits, seed=seed, **options)

"""Adam with a compressed exchange: after a warm-up, replicas average its momentum, not gradients.

Adam's variance is not linear in the gradients, so coding errors would not cancel in it. During
``warmup`` steps gradients are averaged exactly, and both moments are updated. Afterwards the
variance, with its bias correction, is frozen (at no less than a hundredth of its tensor's mean),
each rank updates the momentum by its own gradient, and the momentum is averaged in compressed form
with error feedback at both ends:

* Tang et al. 2021, "1-bit Adam", algorithm 1, with ``ef(sign)``;
* the data-parallel half of AQ-SGD (Wang et al. 2022), in 4 to 8 bits.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import Optimizer

from thinwire.data_parallel.averager import work_dtype
from thinwire.data_parallel.exchanges import Exchange, exchange_of_gradients
from thinwire.data_parallel.exchanges.power_iteration import total
from thinwire.data_parallel.exchanges.requantized import EXACT
from thinwire.data_parallel.model import find_module
from thinwire.data_parallel.rank_state import add_prefix, read_count, select_prefix
from thinwire.data_parallel.reducer import FEEDBACK, check_seed, flat, make_peers
from thinwire.data_parallel.synchronize import begin_alike
from thinwire.data_parallel.trained import POSITIONS, ParameterAverager, has_residuals
from thinwire.network import Transport
from thinwire.optim.exchanging import number_parameters, pack_optimizer, unpack_optimizer
from thinwire.optim.registry import register_optimizer
from thinwire.utils.devices import refuse_graph_capture

#: The smallest frozen variance, relative to its tensor's mean. Without it, the coding errors of
#: values that had almost no gradient in the warm-up would be divided by almost zero.
_LEAST_VARIANCE = 0.01


@register_optimizer("quantized-adam")
class QuantizedAdam(Optimizer):
    """AdamW for data parallelism that averages its momentum in compressed form.

    During the first ``warmup`` steps, gradients are averaged exactly. Afterwards the variance is
    frozen, and the replicas average the momentum instead (Tang et al. 2021, "1-bit Adam"). The
    replicas must not average gradients in any other way, such as with DDP. Creating the optimizer
    and each step are collective.

    A parameter that has no gradient on this rank counts as having a zero gradient. A parameter
    that is frozen on all ranks does not change. One that is frozen at first can be unfrozen only
    during the warm-up.

    Args:
        params: Parameters or parameter groups, as PyTorch's optimizers take them. They must be the
            same on all ranks, and groups cannot be added later.
        lr: The learning rate.
        betas: The decay rates of the momentum and of the variance, each in [0, 1).
        eps: A positive term that is added to the denominator for numerical stability.
        weight_decay: The decoupled weight decay, as in AdamW.
        warmup: The number of steps before compression starts, at least 1. The variance is frozen
            at their end, so they should outlast the warm-up of the learning rate.
        group: The process group of the replicas. If None, the default process group is used.
        spec: The exchange that averages the momentum; see docs/library/data-parallelism.md.
            Default: ``"ef(int4:symmetric)"``.
        seed: The seed for stochastic rounding, from 0 to 2^63 - 1.
        deadline: The timeout in seconds for each message, and for the ranks to connect.
        transport: A transport whose endpoints are the ranks. If None, a gloo group is created.

    Attributes:
        skipped: Whether the last step was skipped because a gradient was not finite on some rank.
            The parameters and all state are then unchanged.

    Raises:
        ValueError: If a hyperparameter is out of range, if no parameter requires a gradient, or if
            the parameters are sharded.
        SpecError: If ``spec`` is invalid or does not average gradients.

    Example::

        optimizer = tw.QuantizedAdam(model.parameters(), lr=1e-3, warmup=100)
        for inputs in batches:
            optimizer.zero_grad()
            model(inputs).sum().backward()
            optimizer.step()
    """

    def __init__(
        self,
        params: Iterable[Any],
        lr: float = 1e-3,
        betas: tuple[float, float] = (0.9, 0.999),
        eps: float = 1e-8,
        weight_decay: float = 0.01,
        *,
        warmup: int,
        group: dist.ProcessGroup | None = None,
        spec: str | Exchange = FEEDBACK,
        seed: int = 0,
        deadline: float = 300.0,
        transport: Transport | None = None,
    ) -> None:
        if not lr >= 0 or not eps > 0 or not weight_decay >= 0:
            raise ValueError(
                f"lr={lr} and weight_decay={weight_decay} must not be negative, and eps={eps} "
                "must be positive"
            )
        if len(betas) != 2 or not all(0 <= beta < 1 for beta in betas):
            raise ValueError(f"betas={betas} are not within 0 … 1, without 1")
        if not isinstance(warmup, int) or warmup < 1:
            raise ValueError(f"warmup={warmup!r}: the variance needs one exact step at least")
        module = find_module(params)  # before the generator is empty
        super().__init__(
            params, {"lr": lr, "betas": betas, "eps": eps, "weight_decay": weight_decay}
        )
        self.warmup, self.skipped = warmup, False
        parameters = list(dict.fromkeys(p for g in self.param_groups for p in g["params"]))
        model = number_parameters(parameters, module)
        if not any(p.requires_grad for p in parameters):
            raise ValueError("there is no parameter that needs a gradient")
        momentum_exchange = exchange_of_gradients(spec)
        check_seed(seed)
        self.peers = make_peers(group, transport, deadline)
        settings = {
            "warmup": warmup,
            "lr, betas, eps or weight decay": [lr, *betas, eps, weight_decay],
        }
        self._exact = ParameterAverager(model, self.peers, EXACT, seed, settings=settings)
        self._compressed = ParameterAverager(model, self.peers, momentum_exchange, seed)
        begin_alike(self.peers, model.parameters, module)
        self._steps = 0
        self._complete = True

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Reject parameter groups that are added after the optimizer has been created.

        Raises:
            ValueError: Always after construction, because the ranks have already agreed on the
                tensors that they exchange.
        """
        if getattr(self, "_complete", False):
            raise ValueError("create a new optimizer with all parameters: groups cannot be added")
        super().add_param_group(param_group)

    @torch.no_grad()
    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Average gradients or momenta over the ranks, and update the parameters.

        This method is collective. If a gradient is not finite on some rank, no parameter is
        updated, and ``skipped`` is set.

        Args:
            closure: An optional function that evaluates the model and returns the loss.

        Returns:
            The result of ``closure``, or None if there is no closure.

        Raises:
            ValueError: If a parameter is frozen on this rank but not on all others, or has been
                unfrozen after the warm-up.
        """
        refuse_graph_capture()
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        with self.peers.shared():
            frozen = self._steps >= self.warmup
            self._add_unfrozen(frozen)
            means = self._average(frozen)
        self.skipped = means is None
        if means is not None:
            self._steps += 1
            self._move(means, frozen)
        return loss

    @property
    def _trained(self) -> list[nn.Parameter]:
        return self._compressed.parameters

    def _add_unfrozen(self, is_variance_frozen: bool) -> None:
        unfrozen = self._compressed.find_unfrozen()
        if unfrozen and is_variance_frozen:
            raise ValueError(
                f"the parameter {self._compressed.model.get_name(unfrozen[0])!r} has been unfrozen "
                "after the warm-up, so it has no variance; create a new optimizer"
            )
        self._exact.add_unfrozen()
        self._compressed.add_unfrozen()

    def _average(self, frozen: bool) -> list[Tensor | None] | None:
        """Return the means over the ranks: of gradients in the warm-up, of momenta once the
        variance is frozen.

        A mean is None if the parameter is frozen; the whole result is None if a value is not
        finite.
        """
        averager = self._compressed if frozen else self._exact
        groups = self._groups()
        averaged = averager.average(
            lambda n: self._sent(self._trained[n], groups[n] if frozen else None)
        )
        averager.settle(averaged.finite)
        if not averaged.finite:
            return None
        means: list[Tensor | None] = []
        results = zip(self._trained, averaged.means, averaged.present, strict=True)
        for number, (parameter, mean, is_present) in enumerate(results):
            if is_present and not parameter.requires_grad:
                raise ValueError(f"parameter {number} is frozen on some ranks only")
            means.append(mean.view(parameter.shape) if is_present and mean is not None else None)
        return means

    def _sent(self, parameter: nn.Parameter, group: dict[str, Any] | None) -> Tensor | None:
        """Return the new momentum of a parameter in ``group``, or its gradient if ``group`` is
        None.

        None for a parameter that has been frozen.
        """
        if not parameter.requires_grad:
            return None
        grad = flat(parameter.grad)
        if grad is None:
            grad = torch.zeros(parameter.numel(), dtype=parameter.dtype, device=parameter.device)
        if group is None:
            return grad
        beta = group["betas"][0]
        momentum = flat(self._moments(parameter)[0])
        assert momentum is not None
        moved: Tensor = momentum * beta + grad.to(momentum.dtype) * (1 - beta)
        return moved

    def _groups(self) -> list[dict[str, Any]]:
        """Return the param group of each parameter."""
        group_of = {id(p): group for group in self.param_groups for p in group["params"]}
        return [group_of[id(p)] for p in self._trained]

    def _moments(self, parameter: nn.Parameter) -> tuple[Tensor, Tensor]:
        state = self.state[parameter]
        if not state:
            wide = work_dtype(parameter.dtype)
            state["exp_avg"] = torch.zeros_like(parameter, dtype=wide)
            state["exp_avg_sq"] = torch.zeros_like(parameter, dtype=wide)
        return state["exp_avg"], state["exp_avg_sq"]

    def _move(self, means: list[Tensor | None], frozen: bool) -> None:
        updates = list(zip(self._trained, means, self._groups(), strict=True))
        for parameter, mean, group in updates:
            beta, gamma = group["betas"]
            momentum, variance = self._moments(parameter)
            if mean is None:
                continue
            if frozen:
                momentum.copy_(mean)
            else:
                momentum.mul_(beta).add_(mean * (1 - beta))
                variance.mul_(gamma).add_(mean * mean * (1 - gamma))
        if self._steps == self.warmup:
            self._freeze_variance()
        for parameter, mean, group in updates:
            if mean is None:
                continue
            beta, gamma = group["betas"]
            momentum, variance = self._moments(parameter)
            root = (variance / (1 - gamma ** min(self._steps, self.warmup))).sqrt_()
            change = momentum / (1 - beta**self._steps) / root.add_(group["eps"])
            value = parameter.to(momentum.dtype) * (1 - group["lr"] * group["weight_decay"])
            parameter.copy_(value - change * group["lr"])

    def _freeze_variance(self) -> None:
        """Raise small variances to the minimum at which they are frozen.

        A parameter that was not used in the warm-up gets the mean over all parameters.
        """
        variances = [self._moments(parameter)[1] for parameter in self._trained]
        sums = [total(variance.flatten()) for variance in variances]
        mean = sum(map(float, sums)) / sum(variance.numel() for variance in variances)
        for variance, tensor_sum in zip(variances, sums, strict=True):
            minimum = tensor_sum / max(variance.numel(), 1) * _LEAST_VARIANCE
            torch.maximum(
                variance, minimum if bool(tensor_sum > 0) else tensor_sum + mean, out=variance
            )

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's optimizer state.

        Returns:
            The usual state of a PyTorch optimizer, with an additional ``"exchange"`` entry that
            holds this rank's state under a key that names the rank. So the optimizer can be put
            into a checkpoint of ``torch.distributed.checkpoint``.
        """
        compressed = self._compressed.state_dict()
        tensors = {"steps": torch.tensor(self._steps)}
        tensors |= add_prefix("exact.", self._exact.state_dict())
        tensors |= add_prefix("compressed.", compressed)
        peers = self.peers if has_residuals(compressed) else None
        return pack_optimizer(super().state_dict(), "exchange", tensors, peers)

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Restore this rank's optimizer state.

        Args:
            state_dict: The result of :meth:`state_dict` on the same rank.

        Raises:
            ValueError: If the state was saved by another kind of optimizer, or does not match the
                parameters or the exchange.
        """
        state, tensors, fits_ranks = unpack_optimizer(state_dict, "exchange", self.peers)
        steps = read_count(tensors, "steps")
        compressed_state = self._upgrade_state(select_prefix("compressed.", tensors))
        compressed = self._compressed.prepared(compressed_state, fits_ranks)
        exact = self._exact.prepared(select_prefix("exact.", tensors), fits_ranks)
        moments = self._check_moments(state.get("state", {}), steps, compressed.parameters)
        super().load_state_dict(state)
        for parameter, saved in moments.items():  # torch casts them to the parameters' dtype
            self.state[parameter] = {what: x.clone() for what, x in saved.items()}
        self._compressed.adopt(compressed)
        self._exact.adopt(exact)
        self._steps = steps

    def _upgrade_state(self, state: dict[str, Tensor]) -> dict[str, Tensor]:
        """Renumber the residuals of earlier releases, which did not count frozen parameters."""
        if POSITIONS in state:
            return state
        names = {str(number): name for number, name in enumerate(self._compressed.names)}
        upgraded = {}
        for key, x in state.items():
            kind, dot, number = key.rpartition(".")
            upgraded[kind + dot + names.get(number, number)] = x
        return upgraded

    def _check_moments(
        self, state: Mapping[int, Any], steps: int, trained: Sequence[nn.Parameter]
    ) -> dict[nn.Parameter, dict[str, Tensor]]:
        """Return the moments that ``state`` has for each ``trained`` parameter; raises ValueError
        if they do not fit."""
        parameters = [p for one in self.param_groups for p in one["params"]]
        trained_ids = {id(parameter) for parameter in trained}
        checked = {}
        for number, parameter in enumerate(parameters):
            is_needed = steps and parameter.requires_grad and id(parameter) in trained_ids
            if not is_needed and number not in state:
                continue
            moments = state.get(number, {})
            expected = torch.Size(parameter.shape), work_dtype(parameter.dtype)
            for name in ("exp_avg", "exp_avg_sq"):
                x = moments.get(name)
                if not isinstance(x, Tensor) or (x.shape, x.dtype) != expected:
                    raise ValueError(
                        f"the state has no {name!r} of parameter {number}, "
                        f"{list(expected[0])} of {expected[1]}"
                    )
            checked[parameter] = {name: moments[name].to(parameter.device) for name in moments}
        return checked

    def report(self) -> dict[str, Any]:
        """Return this rank's traffic as plain numbers; see docs/reference/json.md."""
        return self._compressed.report()

    def take_timers(self) -> dict[str, float]:
        """Return the time spent averaging since the last call, and reset the timers.

        Returns:
            The wall time as ``wall_s`` and this thread's CPU time as ``cpu_s``, in seconds.
        """
        exact, compressed = self._exact.take_timers(), self._compressed.take_timers()
        return {name: seconds + compressed[name] for name, seconds in exact.items()}

    def close(self) -> None:
        """Release the transport."""
        self.peers.close()


@register_optimizer("onebit-adam", spec="ef(sign)")
class OneBitAdam(QuantizedAdam):
    """1-bit Adam (Tang et al. 2021), a :class:`QuantizedAdam` that sends signs.

    After the warm-up, it sends the sign of each momentum value and one scale for every 128 values.

    Args:
        params: Parameters or parameter groups, as PyTorch's optimizers take them. They must be the
            same on all ranks.
        lr: The learning rate.
        **options: The other arguments of :class:`QuantizedAdam`, by keyword. ``warmup`` is
            required, and ``spec`` defaults to ``"ef(sign)"``.

    Example::

        optimizer = tw.OneBitAdam(model.parameters(), lr=1e-3, warmup=100)
        model(inputs).sum().backward()
        optimizer.step()
    """

    def __init__(self, params: Iterable[Any], lr: float = 1e-3, **options: Any) -> None:
        options.setdefault("spec", "ef(sign)")
        super().__init__(params, lr, **options)

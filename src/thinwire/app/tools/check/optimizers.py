"""Requirements on an optimizer: it learns, follows the learning rate that a run sets in each step,
and resumes from a checkpoint."""

from __future__ import annotations

import math
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from thinwire.app.runs.checkpoint import weights
from thinwire.app.tools.check.ends import equal
from thinwire.app.tools.check.exchanges import small_loss, small_model
from thinwire.app.tools.check.ranks import DEADLINE, RANKS, together
from thinwire.app.tools.check.requirement import NotApplicable, need, need_spec, on, requirement
from thinwire.network import MemoryTransport, Transport
from thinwire.optim import HALP, OptimizerExchange, OptimizerSpec, optimizer

_RATES = (0.1, 0.01, 0.001)
_STEPS = 60


def _over(
    subject: OptimizerSpec, model: nn.Module, lr: float, transport: Transport | None = None
) -> torch.optim.Optimizer:
    """Create the optimizer for a model's parameters, in two groups as in a run."""
    groups: list[dict[str, Any]] = [
        {"params": [p for p in model.parameters() if p.ndim >= 2], "weight_decay": 0.01},
        {"params": [p for p in model.parameters() if p.ndim < 2], "weight_decay": 0.0},
    ]
    given = transport or MemoryTransport(1)
    return subject.over(groups, lr, transport=given, seed=0, deadline=DEADLINE)


def _train(
    model: nn.Module,
    stepper: torch.optim.Optimizer,
    steps: range,
    rank: int = 0,
    gaps: bool = False,
) -> list[float]:
    """Train for these steps and return their losses; with ``gaps`` the first matrix has no gradient
    in every other one."""

    def backward(*batches: int) -> float:
        stepper.zero_grad(set_to_none=True)
        loss = torch.stack([small_loss(model, rank, batch) for batch in batches]).mean()
        loss.backward()
        if gaps and batches[0] % 2:
            next(model.parameters()).grad = None
        return loss.item()

    losses = []
    for step in steps:
        if isinstance(stepper, HALP):
            losses.append(stepper.step(partial(backward, step), partial(backward, *range(_STEPS))))
        else:
            losses.append(backward(step))
            stepper.step()
    return losses


def _values(model: nn.Module) -> list[Tensor]:
    return [parameter.detach().clone() for parameter in model.parameters()]


@requirement("spec", "its string, parsed, gives an equal optimizer with the same string")
def spec(subject: OptimizerSpec) -> None:
    need_spec(subject, "optimizer", optimizer)


@requirement("learns", "the loss of a small model falls with some learning rate")
def learns(subject: OptimizerSpec) -> str | None:
    best, best_lr = math.inf, 0.0
    with on(f"{_STEPS} steps with lr {', '.join(map(str, _RATES))}"):
        for lr in _RATES:
            model = small_model()
            losses = _train(model, _over(subject, model, lr), range(_STEPS))
            remaining = sum(losses[-5:]) / sum(losses[:5])
            if remaining < best:
                best, best_lr = remaining, lr
        need(best < 0.8, f"at best {best:.3g} of the first losses are left")
    return f"{100 * best:.2g} % of the loss is left after {_STEPS} steps with lr {best_lr}"


@requirement("rate", "it steps by the `lr` of its param_groups, which a run sets in each step")
def rate(subject: OptimizerSpec) -> None:
    model = small_model()
    stepper = _over(subject, model, 0.01)
    _train(model, stepper, range(2))
    before = _values(model)
    with on("lr 0 in all param_groups"):
        for group in stepper.param_groups:
            group["lr"] = 0.0
        _train(model, stepper, range(2, 4))
        need(equal(_values(model), before), "parameters have moved")


@requirement("absent", "a parameter without a gradient neither fails nor becomes infinite")
def absent(subject: OptimizerSpec) -> None:
    model = small_model()
    stepper = _over(subject, model, 0.01)
    with on("a model of which the first matrix has no gradient in every other step"):
        _train(model, stepper, range(4), gaps=True)
        finite = all(bool(torch.isfinite(value).all()) for value in _values(model))
        need(finite, "parameters that are not finite")


@requirement("repeatable", "the same initial state leads to bit-identical parameters")
def repeatable(subject: OptimizerSpec) -> None:
    results = []
    for _ in range(2):
        model = small_model()
        _train(model, _over(subject, model, 0.01), range(8))
        results.append(_values(model))
    with on("8 steps"):
        need(equal(*results), "other parameters the second time")


@requirement("state", "it resumes exactly from a checkpoint")
def state(subject: OptimizerSpec) -> None:
    model = small_model()
    stepper = _over(subject, model, 0.01)
    _train(model, stepper, range(5))
    with on("its state after 5 steps"):
        named = dict(model.named_parameters())
        saved = {
            name: weights.deserialize_entry(weights.serialize_entry(entry))
            for name, entry in weights.collect_entries(named, stepper).items()
        }
        exchange_state = OptimizerExchange(stepper, list(named.values())).collect_state()
        resumed_model = small_model()
        resumed_optimizer = _over(subject, resumed_model, 0.01)
        weights.load_entries(saved, dict(resumed_model.named_parameters()), resumed_optimizer)
        if exchange_state:
            resumed = OptimizerExchange(resumed_optimizer, list(resumed_model.parameters()))
            resumed.restore_state(exchange_state)
        _train(model, stepper, range(5, 10))
        _train(resumed_model, resumed_optimizer, range(5, 10))
        need(equal(_values(model), _values(resumed_model)), "other parameters than without a stop")


@requirement("replicas", "if it communicates by itself, replicas learn and stay equal")
def replicas(subject: OptimizerSpec) -> None:
    if not subject.exchanges:
        raise NotApplicable("it takes no transport: gradients are averaged for it")

    def work(rank: int, transport: Transport) -> tuple[list[float], list[Tensor]]:
        model = small_model()
        stepper = _over(subject, model, 0.01, transport)
        return _train(model, stepper, range(_STEPS), rank), _values(model)

    with on(f"{_STEPS} steps of {RANKS} ranks"):
        results = together(work)
        need(
            all(equal(result[1], results[0][1]) for result in results),
            "parameters differ between ranks",
        )
        losses = results[0][0]
        need(losses[-1] < losses[0], f"the loss went from {losses[0]:.3g} to {losses[-1]:.3g}")

"""``tw.collaborative_compress``, after Li et al. 2021 (arXiv 2105.11228)."""

from __future__ import annotations

import collections
import contextlib
import copy
import dataclasses
import functools
import importlib.util
import itertools
import logging
import statistics
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils.flop_counter import FlopCounterMode

from thinwire.models._transformers_internals import is_transposed
from thinwire.models.shrinking import channels, layers
from thinwire.models.shrinking.rates import TOLERANCE, Allocation, Scored
from thinwire.models.tracing.inputs import get_logits
from thinwire.utils._torch_internals import BatchNorm

METHODS = ("both", "prune", "decompose")
Loss = Callable[[nn.Module, Any], Tensor]
_LOG = logging.getLogger(__name__)


class Figures(NamedTuple):
    """The size and quality of a model.

    Attributes:
        flops: The FLOPs of a forward pass of the first batch.
        parameters: The number of parameters.
        gradient_bytes: The bytes of one step's uncompressed gradients.
        loss: The mean loss of the batches.
    """

    flops: int
    parameters: int
    gradient_bytes: int
    loss: float


@dataclasses.dataclass(frozen=True)
class Shrunk:
    """The result of ``collaborative_compress``.

    Attributes:
        model: The smaller model.
        layout: The inputs, outputs and rank of each changed module, for ``tw.apply_layout``.
        left: The reason why each unchanged module was left alone, by name.
    """

    model: nn.Module = dataclasses.field(repr=False)
    layout: layers.LayerSizes = dataclasses.field(repr=False)
    method: str
    before: Figures
    after: Figures
    left: Mapping[str, str]


def _cross_entropy(model: nn.Module, batch: Any) -> Tensor:
    if isinstance(batch, Mapping) and "labels" in batch:
        own: Tensor = model(**batch)["loss"]
        return own
    if not isinstance(batch, tuple | list) or len(batch) < 2 or batch[-1].is_floating_point():
        raise ValueError(
            "a batch is (inputs, classes) or a dict with labels; for others give loss="
        )
    *inputs, target = (x.to(next(model.parameters()).device) for x in batch)
    return nn.functional.cross_entropy(get_logits(model(*inputs)).flatten(0, -2), target.flatten())


@torch.enable_grad()
def collaborative_compress(
    model: nn.Module,
    budget: float,
    loader: Iterable[Any],
    *,
    loss: Loss = _cross_entropy,
    batches: int = 32,
    method: str = "both",
    keep: str | Sequence[str] = (),
    advance: Callable[[float], None] = lambda share: None,
) -> Shrunk:
    """Return a copy of ``model`` in plain modules, with the fraction ``budget`` of its FLOPs.

    Args:
        model: The model to shrink.
        budget: The fraction of the FLOPs to keep.
        loader: The batches that score the weights, and give batch normalizations their statistics.
        loss: The loss, called as ``loss(model, batch)``.
        batches: The number of batches that are taken from ``loader``.
        method: ``prune`` or ``decompose`` alone. ``both`` tries these too, and returns the result
            with the lowest loss.
        keep: Patterns for the names of layers that stay unchanged.
        advance: A progress callback, which receives each completed fraction of the work.

    Raises:
        ValueError: The budget is out of reach.
    """
    check(budget, method)
    if not (sample := list(itertools.islice(loader, batches))):
        raise ValueError("the loader has no batches")
    work = _copy_model(model).eval()
    before = _measure(work, sample, loss)
    advance(0.1)
    run = functools.partial(loss, work.requires_grad_(), sample[0])
    left = channels.find_refusals(work, run, [keep] if isinstance(keep, str) else keep)
    _warn(left)
    scored, flops = _score_layers(work, sample, loss, left, stepwise=method == "both")
    advance(0.45)
    results, target = [], budget * before.flops
    trials = list(itertools.product(METHODS if method == "both" else [method], (True, False)))
    for way, relative in trials:
        allocation = Allocation(scored, flops | {"": before.flops}, way, relative)
        if budget < 1:
            allocation.fit(target)
        small, layout = _rebuild_model(model, scored, allocation)
        if layout:
            _recalibrate(small, sample, loss)
        results.append(Shrunk(small, layout, way, before, _measure(small, sample, loss), left))
        advance(0.45 / len(trials))
    best = min(results, key=functools.partial(_rank_result, target))
    _check_reached(best.after.flops / before.flops, budget)
    for name, module in model.named_modules():
        best.model.get_submodule(name).train(module.training)
    return best


def check(budget: float, method: str) -> None:
    """Raise ValueError for arguments that can't work with any model."""
    if not 0 < budget <= 1:
        raise ValueError(f"budget {budget} is not a fraction of the FLOPs; write 0.5 to keep half")
    if method not in METHODS:
        raise ValueError(f"method {method!r} is not one of {', '.join(METHODS)}")
    if importlib.util.find_spec("torch_pruning") is None:
        raise ValueError("shrinking needs torch-pruning; pip install 'thinwire[shrink]'")


def _rank_result(target: float, result: Shrunk) -> tuple[bool, float, float]:
    excess = result.after.flops / target - 1
    return excess > TOLERANCE, max(abs(excess), TOLERANCE), result.after.loss


def _check_reached(share: float, budget: float) -> None:
    if share > (1 + TOLERANCE) * budget:
        raise ValueError(f"budget {budget:g} is out of reach: {share:.3g} of the FLOPs are left")
    if share < (1 - TOLERANCE) * budget:
        _LOG.warning("the layers are too small to come closer to the budget than %.3g", share)


def _copy_model(model: nn.Module) -> nn.Module:
    """Copy a model, also where hooks have left computed weights in it."""
    values = (x for module in model.modules() for x in vars(module).values())
    return copy.deepcopy(
        model, {id(x): x.detach() for x in values if isinstance(x, Tensor) and not x.is_leaf}
    )


def _warn(left: Mapping[str, str]) -> None:
    for reason in sorted({*left.values()} - {channels.KEPT}):
        names = [name or "the model itself" for name in left if left[name] == reason]
        more = f" and {len(names) - 3} more" if len(names) > 3 else ""
        _LOG.warning("not shrunk: %s%s: %s", ", ".join(names[:3]), more, reason)


@torch.no_grad()
def _measure(model: nn.Module, sample: Sequence[Any], loss: Loss) -> Figures:
    # with gradients, or torch's attention takes a fused way that is not counted
    with torch.enable_grad(), FlopCounterMode(display=False) as counter:
        loss(model, sample[0])
    return Figures(
        counter.get_total_flops(),
        sum(p.numel() for p in model.parameters()),
        sum(p.nbytes for p in model.parameters() if p.requires_grad),
        statistics.fmean(float(loss(model, batch)) for batch in sample),
    )


def _score_layers(
    model: nn.Module, sample: Sequence[Any], loss: Loss, left: Mapping[str, str], stepwise: bool
) -> tuple[dict[str, Scored], dict[str, int]]:
    """Return the layers that may change, and the FLOPs of all; ``model`` is used up."""
    for name, module in list(model.named_modules()):
        if is_transposed(module) and name not in left:
            model.set_submodule(name, layers.narrow_layer(module))
    run = functools.partial(loss, model, sample[0])
    flops, modules = _count_flops(model, run), dict[str, Any](model.named_modules())
    weights = {
        n: modules[n].weight for n in flops if n and n not in left and layers.is_matrix(modules[n])
    }
    if not weights:
        raise ValueError(f"{type(model).__name__} calls no layer that can be shrunk")
    squares = {name: torch.zeros_like(w, dtype=torch.float32) for name, w in weights.items()}
    for batch in sample:
        if not (value := loss(model, batch)).isfinite():
            raise ValueError("the loss of a batch is not finite")
        gradients = torch.autograd.grad(value, [*weights.values()], materialize_grads=True)
        for total, gradient in zip(squares.values(), gradients, strict=True):
            total += gradient.float().square() / len(sample)
    try:
        free = channels.find_prunable(model, run, [*weights])
    except (RuntimeError, LookupError, TypeError, AttributeError, AssertionError) as error:
        _LOG.warning("no channels are pruned: torch-pruning can't follow the model (%r)", error)
        free = {}
    scored = {
        n: Scored(w.detach(), squares.pop(n), free.get(n), stepwise) for n, w in weights.items()
    }
    return scored, flops


def _count_flops(model: nn.Module, run: channels.Trial) -> dict[str, int]:
    flops: dict[str, int] = collections.defaultdict(int)

    def count(name: str, module: Any, inputs: Any, output: Tensor) -> None:
        flops[name] += 2 * output.numel() * module.weight[0].numel()

    with contextlib.ExitStack() as hooks:
        for name, module in model.named_modules():
            if type(module) in (nn.Linear, *layers.CONVOLUTIONS):
                hooks.enter_context(module.register_forward_hook(functools.partial(count, name)))
        run()
    return flops


def _rebuild_model(
    model: nn.Module, scored: Mapping[str, Scored], allocation: Allocation
) -> tuple[nn.Module, layers.LayerSizes]:
    small, layout = _copy_model(model), {}
    kept = {name: one.select(allocation.get_choice(name)[0]) for name, one in scored.items()}
    outputs = {p: kept[name] for name, one in scored.items() for p in one.channels.producers}
    for name in {**scored, **outputs}:
        old, rows = small.get_submodule(name), outputs.get(name, slice(None))
        new = layers.narrow_layer(old, outputs=rows)
        if name in scored:
            count, rank = allocation.get_choice(name)
            new = layers.narrow_layer(
                new, scored[name].channels.columns(kept[name], layers.get_sizes(old)[0])
            )
            matrix = layers.get_weight(new).flatten(1)
            if 0 < rank * sum(matrix.shape) < matrix.numel():
                new = layers.factor_layer(new, *scored[name].factorize(count, rows, rank))
        if layers.get_sizes(new) != layers.get_sizes(old):
            small.set_submodule(name, new)
            layout[name] = layers.get_sizes(new)
    return small.eval(), layout


@torch.no_grad()
def _recalibrate(model: nn.Module, sample: Sequence[Any], loss: Loss) -> None:
    """Estimate the running statistics of batch normalizations again."""
    momenta = {m: m.momentum for m in model.modules() if isinstance(m, BatchNorm)}
    for norm in momenta:
        norm.train().momentum = None  # the plain mean over batches
        norm.reset_running_stats()
    for batch in sample if momenta else ():
        with contextlib.suppress(ValueError):  # a last batch of one sample has no variance
            loss(model, batch)
    for norm, momentum in momenta.items():
        norm.eval().momentum = momentum

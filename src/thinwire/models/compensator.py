"""``tw.Compensator``: a model that was trained at one degree of compression works at another.

After Token Compensator (arXiv 2408.06798). Between each two neighbouring degrees lies a *rung*: a
low-rank correction of some layers. A pair of degrees adds the rungs between them, or subtracts them
on the way back. They are learned from the model itself, without labels.
"""

from __future__ import annotations

import collections
import fnmatch
import functools
import itertools
import math
import random
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from thinwire.models.shells import make_shell
from thinwire.models.shrinking.layers import is_matrix
from thinwire.utils._torch_internals import own_parameters
from thinwire.utils.errors import NonFiniteError
from thinwire.utils.spec import nearest

_Layer = Any  # with a weight, and perhaps a bias
_NORMS = (nn.BatchNorm1d, nn.BatchNorm2d, nn.LayerNorm)  # of which the bias alone is corrected


class _Rungs(nn.Module):
    """The corrections of one layer, which begin as zero."""

    def __init__(self, layer: _Layer, rungs: int, rank: int, generator: torch.Generator) -> None:
        super().__init__()
        outputs, inputs = layer.weight.reshape(len(layer.weight), -1).shape
        rank = 0 if isinstance(layer, _NORMS) else rank
        down = torch.randn(rungs, rank, inputs, generator=generator) / math.sqrt(inputs)
        self.down, self.up = nn.Parameter(down), nn.Parameter(torch.zeros(rungs, outputs, rank))
        self.bias = (
            None if layer.bias is None else nn.Parameter(torch.zeros(rungs, layer.bias.numel()))
        )
        self.to(layer.weight.device)

    def correct_weights(self, layer: _Layer, gate: Tensor) -> tuple[Tensor, Tensor | None]:
        """Return the layer's weight and bias with the rungs that ``gate`` adds or subtracts."""
        weight, bias, gate = layer.weight, layer.bias, gate.to(self.up)
        change = (gate[:, None, None] * self.up).transpose(0, 1).flatten(1) @ self.down.flatten(
            0, 1
        )
        if bias is not None and self.bias is not None:
            bias = (bias + (gate @ self.bias).view_as(bias)).to(bias.dtype)
        return (weight + change.view_as(weight)).to(weight.dtype), bias


class Compensator(nn.Module):
    """Adapt a model that was trained at one degree of compression for use at another.

    The compensator holds a low-rank correction, called a rung, between each two neighbouring
    degrees (Token Compensator, arXiv 2408.06798). Learn the rungs with ``fit``, and apply them to
    the model in place with ``set``. The model's own parameters do not change until ``merge`` is
    called, and ``state_dict()`` contains only the corrections.

    Args:
        model: The model to correct.
        degrees: Two or more distinct values of any type, ordered by the strength of compression.
        layers: One or more ``fnmatch`` patterns for the names of the linear layers, convolutions
            and norms to correct. For a norm, only the bias is corrected. Default: all supported
            layers that do not share their weight.
        rank: The rank of each rung. With 0, only biases are corrected.
        seed: The seed for the initialization and for the pairs of degrees that ``fit`` samples.

    Raises:
        ValueError: ``degrees`` or ``rank`` is invalid, or a pattern matches no layer that can be
            corrected. The message names the pattern.

    Example::

        model = nn.Sequential(nn.Linear(16, 64), nn.ReLU(), nn.Linear(64, 10))

        def logits(x, degree):
            return model[2](tw.unpack(tw.pack(model[:2](x), degree)))

        compensator = tw.Compensator(model, ["raw", "topk:0.1"], layers="2")
        compensator.fit(logits, torch.randn(256, 16).split(32), steps=100, trained="topk:0.1")
        compensator.set(trained="topk:0.1", used="raw")
        compensator.merge()
    """

    def __init__(
        self,
        model: nn.Module,
        degrees: Sequence[Any],
        layers: str | Sequence[str] | None = None,
        rank: int = 4,
        seed: int = 0,
    ) -> None:
        super().__init__()
        self.degrees, self._draws = list(degrees), random.Random(seed)
        if len(self.degrees) < 2 or any(self.degrees.count(d) > 1 for d in self.degrees):
            raise ValueError(f"degrees={degrees!r}: give two or more, each once")
        if not isinstance(rank, int) or rank < 0:
            raise ValueError(f"rank={rank!r} is not a non-negative integer")
        # in plain containers, so that the model is no part of this module's state
        self._of_model, self.layers = list(model.modules()), find_correctable(model, layers)
        generator, rungs = torch.Generator().manual_seed(seed), len(self.degrees) - 1
        self._rungs = {
            layer: _Rungs(layer, rungs, rank, generator) for layer in self.layers.values()
        }
        for name, layer in self.layers.items():
            self.add_module("of_" + name.replace(".", "/"), self._rungs[layer])
        self._gate = torch.zeros(rungs)

    def gate(self, trained: Any, used: Any) -> Tensor:
        """Return the sign with which each rung is applied for a pair of degrees.

        Gates add up along any path between two degrees: ``gate(a, b) + gate(b, c)`` equals
        ``gate(a, c)``.

        Args:
            trained: The degree at which the model was trained.
            used: The degree at which the model is used.

        Returns:
            A float32 tensor of shape ``[len(degrees) - 1]`` with the values -1, 0 and 1.

        Raises:
            ValueError: A degree is not in ``degrees``.
        """
        for degree in (trained, used):
            if degree not in self.degrees:
                raise ValueError(f"{degree!r} is not one of the degrees {self.degrees}")
        rungs, place = torch.arange(len(self._gate)), self.degrees.index
        return (rungs < place(used)).float() - (rungs < place(trained)).float()

    def set(self, trained: Any, used: Any) -> None:
        """Apply the corrections for a pair of degrees. Equal degrees leave the model uncorrected.

        Args:
            trained: The degree at which the model was trained.
            used: The degree at which the model is used.

        Raises:
            ValueError: A degree is not in ``degrees``.
        """
        self._open(self.gate(trained, used))

    @torch.no_grad()
    def merge(self) -> None:
        """Add the corrections that ``set`` selected to the model's weights and biases.

        The corrections are then switched off, and the model no longer needs the compensator.
        """
        for layer, rungs in self._rungs.items():
            weight, bias = rungs.correct_weights(layer, self._gate)
            layer.weight.copy_(weight)
            if layer.bias is not None and bias is not None:
                layer.bias.copy_(bias)
        self._open(torch.zeros_like(self._gate))

    def fit(
        self,
        logits: Callable[[Any, Any], Tensor],
        batches: Iterable[Any],
        steps: int = 500,
        trained: Any = ...,
        lr: float = 3e-3,
    ) -> list[float]:
        """Learn the corrections by distillation from the uncorrected model, without labels.

        Each step samples a pair of degrees, and minimizes the KL divergence between the uncorrected
        model at one degree and the corrected model at the other. The model runs in evaluation mode.
        Its previous mode and the selection of ``set`` are restored afterwards.

        Args:
            logits: A function ``logits(batch, degree)`` that runs the model and returns logits with
                the classes in the last dimension.
            batches: The batches, such as a list or a ``DataLoader``. They are iterated as often as
                needed.
            steps: The number of optimizer steps.
            trained: The only degree at which the uncorrected model serves as the teacher. By
                default, all pairs of degrees are learned.
            lr: The initial learning rate of Adam, which decays on a cosine schedule.

        Returns:
            The loss of each step.

        Raises:
            ValueError: ``trained`` is not in ``degrees``, ``batches`` is empty or exhausted, or no
                gradient reaches the corrected layers.
            NonFiniteError: The loss is not finite.
        """
        teachers = self.degrees if trained is ... else [trained]
        pairs = [pair for pair in itertools.product(teachers, self.degrees) if pair[0] != pair[1]]
        optimizer, losses = torch.optim.Adam(self.parameters(), lr), []
        schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, steps)
        gate, modes = self._gate, [module.training for module in self._of_model]
        self._of_model[0].eval()
        try:
            for batch in itertools.islice(_cycle_batches(batches), steps):
                optimizer.zero_grad()
                losses.append(self._distil(logits, batch, *self._draws.choice(pairs)))
                optimizer.step()
                schedule.step()
        finally:
            self._open(gate)
            for module, mode in zip(self._of_model, modes, strict=True):
                module.training = mode
        return losses

    @torch.enable_grad()
    def _distil(
        self, logits: Callable[[Any, Any], Tensor], batch: Any, trained: Any, used: Any
    ) -> float:
        """Backpropagate the divergence of the corrected model from the bare one."""
        self.set(trained, trained)
        with torch.no_grad():
            teacher = logits(batch, trained).float().log_softmax(-1)
        self.set(trained, used)
        student = logits(batch, used).float().log_softmax(-1)
        loss = functional.kl_div(student, teacher, reduction="none", log_target=True).sum(-1).mean()
        if not loss.isfinite():
            raise NonFiniteError(f"the logits at {trained!r} or {used!r} are not finite; lower lr")
        if loss.requires_grad:
            loss.backward(inputs=list(self.parameters()))
        if all(parameter.grad is None for parameter in self.parameters()):
            raise ValueError("no gradient reaches the layers; name some after the compression")
        return loss.item()

    def _open(self, gate: Tensor) -> None:
        self._gate = gate
        for layer in self._rungs:
            vars(layer).pop("forward", None)
            if gate.any():
                vars(layer)["forward"] = functools.partial(self._run_corrected, layer)

    def _run_corrected(self, layer: _Layer, x: Tensor) -> Tensor:
        """Run a layer with the very weights that ``merge`` would give it."""
        twin: Any = make_shell(layer)
        weight, bias = self._rungs[layer].correct_weights(layer, self._gate)
        own_parameters(twin).update(weight=weight, bias=bias)
        y: Tensor = type(layer).forward(twin, x)
        return y


def find_correctable(
    model: nn.Module, patterns: str | Sequence[str] | None = None
) -> dict[str, _Layer]:
    """Return the layers that can be corrected, by name; raises ValueError if a pattern has none."""
    modules = dict(model.named_modules())
    owners = collections.Counter(p for m in modules.values() for p in m.parameters(recurse=False))
    # torch's encoder layer reads the weights of its layers at inference, and never calls them
    fused = [m for m in modules.values() if isinstance(m, nn.TransformerEncoderLayer)]
    bypassed = {child for module in fused for child in module.children()}
    fitting: dict[str, Any] = {
        name: module
        for name, module in modules.items()
        if is_matrix(module) or type(module) in (nn.Conv2d, *_NORMS)
        if "forward" not in vars(module)
        if module not in bypassed and owners[vars(module)["_parameters"].get("weight")] == 1
    }
    chosen: dict[str, _Layer] = {}
    for pattern in [patterns] if isinstance(patterns, str) else patterns or ["*"]:
        if not (names := fnmatch.filter(fitting, pattern)):
            raise ValueError(
                f"{pattern!r} names no plain linear layer, convolution or norm with its own weight"
                f"{nearest(pattern, fitting)[:200]}"
            )
        chosen |= {name: fitting[name] for name in names}
    return chosen


def _cycle_batches(batches: Iterable[Any]) -> Iterator[Any]:
    while True:
        rest = iter(batches)
        if not (first := list(itertools.islice(rest, 1))):
            raise ValueError("there are no batches left; give a list or a DataLoader")
        yield from itertools.chain(first, rest)

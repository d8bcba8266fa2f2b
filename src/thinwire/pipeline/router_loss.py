"""The load-balancing loss of a mixture of experts whose routers are spread over stages.

transformers computes ``experts * sum(f * p)`` for each micro-batch (Switch Transformer, arXiv
2101.03961, equations 4 to 6). ``f`` is the share of tokens that each expert is given and ``p`` its
mean probability, both over the routers of all layers. Only ``p`` has a gradient, so a stage needs
nothing of the others but their counts. It sends its own after each forward pass, and those of the
others have arrived when the backward pass of that micro-batch begins. That takes about 15 bytes
for each expert and micro-batch.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import math
from collections.abc import Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from thinwire.pipeline.control import MOST_TOPICS, Control
from thinwire.pipeline.link.boundary import StepPlan
from thinwire.utils import devices
from thinwire.utils.errors import LinkError

_BYTES_AN_EXPERT = 64  # two numbers in JSON


@dataclasses.dataclass(frozen=True)
class Routers:
    """The routers of a stage, which it declares in its attribute ``routers``.

    Attributes:
        coefficient: The weight of the loss.
        experts: The number of experts in each layer.
        top_k: The number of experts that each token is given to.
        outputs: Each router, and the place of its logits if it returns a tuple.
    """

    coefficient: float
    experts: int
    top_k: int
    outputs: Sequence[tuple[nn.Module, int]]


class _WithLoss(torch.autograd.Function):
    """Pass a stage's output on, and send ``gradient`` back to ``probabilities`` along with its own.

    ``gradient`` is filled between the forward and the backward pass.
    """

    @staticmethod
    def forward(ctx: Any, output: Tensor, probabilities: Tensor, gradient: list[Tensor]) -> Tensor:
        ctx.gradient = gradient
        return output.detach()

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor, Tensor, None]:
        return grad, ctx.gradient[0], None


class RouterLoss:
    """Adds the gradient of the load-balancing loss to the training steps of one rank's stages.

    A stage reports ``[tokens, *counts, *probabilities]``, summed over its routers. Routers with
    nothing to train in or before them are left out, since their stages may be skipped.
    """

    def __init__(self, stages: Sequence[Any], control: Control, microbatches: int) -> None:
        if microbatches > (most := MOST_TOPICS // stages[0].num_stages):
            raise ValueError(f"a step with a router loss has at most {most} micro-batches")
        self._control, self._rank_of = control, dict(stages[0].stage_index_to_group_rank)
        self._routers: Routers = stages[0].submod.routers
        self._logits: list[Tensor] = []
        self._is_recording = False
        self._gradients: dict[tuple[int, int], list[Tensor]] = {}
        self._reports: dict[tuple[int, int], list[float]] = {}
        self._current, self._scale = (0, 0), 1.0
        self._plan = StepPlan(0, False, ())
        self._hooks = []
        attach = torch.compiler.disable(self._attach)
        for stage in stages:
            stage.router_loss = self
            self._hooks.append(stage.submod.register_forward_hook(attach))
            for router, place in stage.submod.routers.outputs:
                self._hooks.append(
                    router.register_forward_hook(functools.partial(self._note, place))
                )

    def close(self) -> None:
        """Remove the hooks from the model."""
        for hook in self._hooks:
            hook.remove()

    def begin_step(self, plan: StepPlan, scale: float) -> None:
        """Expect the reports of a training step, in which each micro-batch counts ``scale``."""
        self._plan, self._scale = plan, scale
        self._reports.clear()
        self._gradients.clear()
        most = _BYTES_AN_EXPERT * (1 + self._routers.experts)
        for microbatch in range(len(plan.microbatches)):
            for stage, rank in self._rank_of.items():
                if rank != self._control.rank:
                    self._control.expect(self._topic(stage, microbatch), rank, most)

    @contextlib.contextmanager
    def forward(self, stage: int, microbatch: int) -> Iterator[None]:
        """Record the forward pass of a stage, which may be skipped, and report it to all ranks."""
        self._current, self._is_recording = (stage, microbatch), True
        self._reports[self._current] = [0.0] * (1 + 2 * self._routers.experts)
        try:
            yield
        finally:
            self._is_recording = False
            self._logits.clear()
        self._control.tell(self._topic(stage, microbatch), self._reports[self._current])

    def before_backward(self, stage: int, microbatch: int, device: torch.device) -> None:
        """Compute the gradient of the probabilities of a stage from the counts of all stages."""
        if (gradient := self._gradients.pop((stage, microbatch), None)) is not None:
            tokens, counts, _ = self._totals(microbatch)
            weight = self._scale * self._routers.coefficient * self._routers.experts / tokens**2
            gradient.append(devices.upload(torch.tensor([weight * n for n in counts]), device))

    def end_step(self) -> float:
        """Return the mean loss of the step's micro-batches, without the coefficient."""
        losses = []
        for microbatch in range(len(self._plan.microbatches)):
            tokens, counts, probabilities = self._totals(microbatch)
            overlap = math.fsum(n * p for n, p in zip(counts, probabilities, strict=True))
            losses.append(self._routers.experts * overlap / tokens**2)
        return math.fsum(losses) / len(losses)

    def _note(self, place: int, router: nn.Module, inputs: Any, output: Any) -> None:
        logits = output[place] if isinstance(output, tuple) else output
        if self._is_recording and logits.requires_grad:
            self._logits.append(logits)

    def _attach(self, module: nn.Module, inputs: Any, output: Any) -> Any:
        """Tie the routers' probabilities to the output of the stage."""
        if not self._logits:
            return output
        first, *others = output if isinstance(output, tuple) else (output,)
        sums = self._sums(first)
        self._logits.clear()  # stages of one model share their hooks, so this may be called again
        self._reports[self._current] = sums.detach().cpu().tolist()
        gradient = self._gradients[self._current] = []
        probabilities = sums[1 + self._routers.experts :]
        first = _WithLoss.apply(first, probabilities, gradient)  # type: ignore[no-untyped-call]
        return (first, *others) if isinstance(output, tuple) else first

    def _sums(self, output: Tensor) -> Tensor:
        """Return the report of the current forward pass.

        Padding does not count, and a shared prefix counts once for each text that continues it.
        """
        rows, width = output.shape[:2]
        microbatch = self._plan.microbatches[self._current[1]]
        lengths = microbatch.lengths or (width,) * rows
        weights = (torch.arange(width) < torch.tensor(lengths)[:, None]).float()
        if microbatch.prefix_rows:  # Such rows run as one, without their padding.
            weights[: microbatch.prefix_rows] *= rows - microbatch.prefix_rows
            weights = weights[weights > 0]
        weights = devices.upload(weights.reshape(-1, 1), output.device)
        sums = []
        for logits in self._logits:
            probabilities = logits.reshape(-1, self._routers.experts).softmax(-1)
            chosen = probabilities.topk(self._routers.top_k).indices
            probabilities = probabilities.float()
            counts = torch.zeros_like(probabilities).scatter_(1, chosen, 1.0)
            table = torch.cat([torch.ones_like(counts[:, :1]), counts, probabilities], dim=1)
            is_weighted = len(table) == len(weights)  # Packed passes have only valid tokens.
            sums.append((table * weights if is_weighted else table).sum(0))
        return torch.stack(sums).sum(0)

    def _totals(self, microbatch: int) -> tuple[float, list[float], list[float]]:
        """Return the sums of all stages' reports: tokens (at least 1), counts and probabilities."""
        reports = [self._report(stage, microbatch) for stage in sorted(self._rank_of)]
        tokens, *sums = map(math.fsum, zip(*reports, strict=True))
        return max(tokens, 1), sums[: self._routers.experts], sums[self._routers.experts :]

    def _report(self, stage: int, microbatch: int) -> list[float]:
        if (stage, microbatch) not in self._reports:
            report = self._control.hear(self._topic(stage, microbatch), self._rank_of[stage])
            size = 1 + 2 * self._routers.experts
            if not isinstance(report, list) or [*map(type, report)] != [float] * size:
                raise LinkError(f"stage {stage} sent invalid statistics of its routers")
            self._reports[stage, microbatch] = report
        return self._reports[stage, microbatch]

    def _topic(self, stage: int, microbatch: int) -> int:
        return microbatch * len(self._rank_of) + stage

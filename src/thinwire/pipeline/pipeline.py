"""A pipeline of stages under one schedule: training steps and evaluation.

One training step is

1. the first stage's rank sends every rank the step's header: rows, sequence length, sample ids,
   valid lengths (an invalid input raises the same ValueError everywhere, before anything else is
   sent);
2. both ends of each link plan what will be sent, and receives are posted;
3. torch's schedule runs;
4. gradients are averaged over replicas, and those of tied parameters summed over their owners;
5. all ranks exchange losses and gradient norms, and clip gradients equally.

A rank that fails tells the others why before it raises; they raise PeerAborted with that reason.
"""

from __future__ import annotations

import contextlib
import dataclasses
import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from thinwire import devices
from thinwire.errors import NonFiniteError
from thinwire.frame import Direction
from thinwire.pipeline import engine
from thinwire.pipeline.failures import reason_of
from thinwire.pipeline.joined import JoinedStages
from thinwire.pipeline.link.boundary import StepPlan
from thinwire.pipeline.loss import ClassLoss, TokenLoss
from thinwire.pipeline.request import Request
from thinwire.pipeline.result import EvalResult, StepResult
from thinwire.pipeline.stage import PipelineStage


class _RankReport(NamedTuple):
    """What a rank reports to the others at the end of a step."""

    loss: float
    tokens: int
    square_norm: float
    flagged: tuple[int, str]  # the last edge with a non-finite gradient, and its place
    stop: bool
    references: Any
    frozen: Any
    expectations: Any


class Pipeline(JoinedStages):
    """The local ``stages`` of a pipeline, connected to the others by ``plan`` over ``transport``.

    schedule: one of torch's schedules over the same stages (see ``build_schedule``). transport:
    None creates a GlooTransport over the stages' process group (collective). max_grad_norm: clip
    the global gradient norm to this; None only measures it. window: the number of receives posted
    ahead on each link. deadline: seconds that a message may take, ``first_deadline`` in the first
    step. tied: parameters that several stages share, by name; their gradients are summed over all
    owners, so that equal copies stay equal. None: those that the stages' modules name in an
    attribute ``tied``, as ``tw.split`` creates them. seed: for stochastic rounding. references:
    where this rank stores the references of its links; None: in RAM. skip_frozen: skip frozen
    stages, from the first on, for samples whose output the next link's ends still have, if they
    provably compute the same again. reducer: a ``tw.GradientReducer`` of this rank's parameters,
    over the ranks that hold the same stages in other replicas of the pipeline; norms and the step's
    ``overflow`` then refer to the averaged gradient, the same in all replicas. slices: with tensor
    parallelism, the ranks whose gradients also count in the norm. coding: where a stage on an
    accelerator codes and keeps references: "host", or "device" if a CUDA device reproduces the
    golden bytes.

    Creating one is collective: ranks check that the stages fit together, and raise ValueError if
    not.
    """

    def step(
        self,
        *inputs: Tensor,
        target: Tensor | None = None,
        sample_ids: Tensor | None = None,
        lengths: Tensor | None = None,
        next_sample_ids: Tensor | None = None,
        loss_scale: float | None = None,
        dense: bool = False,
        measure: bool = False,
        context: Mapping[str, Tensor] | None = None,
        count: int | None = None,
    ) -> StepResult:
        """Run the forward and backward pass of one batch; gradients are left in the parameters.

        inputs [rows, …], sample_ids and lengths are needed on the first stage's rank, target on the
        last stage's; if other ranks pass them too, they are compared. All may be on the host, which
        spares an accelerator some waits. sample_ids: int64 [rows], to
        identify rows over time; [rows, 2] with the seed of the augmentation as well. lengths: int64
        [rows], their valid positions (default: all); [rows, texts] for packed rows, with the length
        of each text and zeros after the last one. next_sample_ids: the next step's; without them
        a step starts with an additional round trip. loss_scale: multiplies the loss for the
        backward pass; gradients are divided by it at the end. If they are not finite, all ranks
        drop this step's gradients and return ``overflow``. dense: send uncompressed values, and
        store them like those of a lossless codec: a warm start. measure: measure the coding error,
        for ``fidelity_reports``. context: tensors from which both ends of a link may predict, int64
        [rows] or [rows, positions] by name, such as ``token`` and ``target``. These four are equal
        on all ranks. count: the number of valid targets in all replicas' batches, by which the loss
        is divided; by default each replica divides by its own.

        Raises ValueError on all ranks, with nothing sent, if the inputs are invalid; NonFiniteError
        if an activation is not finite, or without loss_scale the gradient (parameters are
        unchanged); LinkError (PeerAborted with the original reason) if another stage failed.
        """
        ids = sample_ids, lengths, next_sample_ids
        request = Request(
            True, inputs, target, *ids, loss_scale, dense=dense, measure=measure, context=context
        )
        return self._train(self._planned(request), inputs, target, count)

    def _train(
        self, plan: StepPlan, inputs: Sequence[Tensor], target: Tensor | None, count: int | None
    ) -> StepResult:
        """Run the step, on whose plan all ranks have agreed."""
        self._frozen.accept()
        with self._failures.shared():
            if self._schemes.remembers:
                self._references.acquire(plan, self._control.gather_result)
            divisor = self.n_microbatches if self._setup.mean_loss else 1
            earlier = self._gradients.set_apart(plan.loss_scale is not None or divisor > 1)
            scale = (plan.loss_scale or 1.0) * divisor
            if routers := self._router_loss:
                routers.begin_step(plan, scale / self.n_microbatches)
            loss = self._total(self._run(plan, inputs, target, count), plan)
            aux_loss = routers.end_step() if routers else None
            sums = loss, self._tokens(target), self._asked_to_stop
            replicas = self._gradients.gather(earlier, scale, sums, plan.step)
            result = self._finish(plan, *_summed(replicas))
            self._gradients.settle(not result.overflow)
            if result.overflow:
                for parameter, before in earlier:
                    parameter.grad = before
            return dataclasses.replace(result, aux_loss=aux_loss)

    def _planned(self, request: Request) -> StepPlan:
        """Return the step's plan; if this replica refuses it, the other replicas are told."""
        try:
            return self._agreement.plan(request)
        except ValueError as error:
            if self._replicas is not None:
                self._replicas.abort(*reason_of(error, self.rank))
            raise

    def eval(
        self,
        *inputs: Tensor,
        target: Tensor | None = None,
        lengths: Tensor | None = None,
        codec: bool = True,
        context: Mapping[str, Tensor] | None = None,
    ) -> EvalResult:
        """Run the forward pass of one batch without gradients; no scheme's state changes.

        ``codec=False`` sends exact values. With ``context``, as for ``step``, values are predicted
        from the tables learned in training; nothing is learned. Modules are in evaluation mode
        during the call.
        """
        request = Request(False, inputs, target, None, lengths, codec=codec, context=context)
        plan = self._agreement.plan(request)
        modes = [(m, m.training) for s in self.stages for m in s.submod.modules()]
        with self._failures.shared():
            try:
                for stage in self.stages:
                    stage.submod.eval()
                with torch.no_grad():
                    losses = self._run(plan, inputs, target)
            finally:
                for module, mode in modes:  # one by one, as users may set parts of a stage to eval
                    module.training = mode
            sums = [self._total(losses, plan), self._tokens(target)]
            sums += self._loss.counts if isinstance(self._loss, ClassLoss) else []
            by_rank = self._control.gather_result(sums)
            self._settle()
        counts = [sum(each) for each in zip(*(more for _, _, *more in by_rank), strict=True)]
        return EvalResult(
            math.fsum(loss for loss, *_ in by_rank),
            sum(tokens for _, tokens, *_ in by_rank),
            counts[0] if counts else None,
            tuple(counts[1:]),
        )

    def _total(self, losses: list[float], plan: StepPlan) -> float:
        """Return the batch's loss: the sum of its micro-batches, or their mean weighted by rows."""
        if not self._setup.mean_loss:
            return math.fsum(losses)
        weighted = (loss * plan.weight(number) for number, loss in enumerate(losses))
        return math.fsum(weighted) / self.n_microbatches

    def _count(self, target: Tensor, count: int | None) -> float:
        """Return the number by which a training step's loss is divided."""
        if count is None:
            return float(self._loss.tokens(target))
        return count / (1 if self._replicas is None else self._replicas.size)

    def _tokens(self, target: Tensor | None) -> int:
        counts = self._last is not None and isinstance(self._loss, TokenLoss)
        return self._loss.tokens(target) if counts else 0

    def _run(
        self,
        plan: StepPlan,
        inputs: Sequence[Tensor],
        target: Tensor | None,
        count: int | None = None,
    ) -> list[float]:
        """Run the schedule, and return the micro-batches' losses if the last stage is here."""
        if isinstance(self._loss, TokenLoss) and target is not None:
            self._loss.count = self._count(target, count) if plan.train else 1
        if isinstance(self._loss, ClassLoss):
            self._loss.reset()
        self._begin(plan)
        losses: list[Tensor] = []
        arguments: dict[str, Any] = {"return_outputs": False}
        if self._last is not None:
            arguments |= {"target": _uploaded(target, self._last), "losses": losses}
        given = [] if self._first is None else [_uploaded(x, self._first) for x in inputs]
        run = self.schedule.step if plan.train else self.schedule.eval
        with engine.undivided(self.schedule), self._head_in_loss():
            run(*given, **arguments)
        for end in self._ends:
            end.outgoing.finish()
        return devices.numbers(losses)

    @contextlib.contextmanager
    def _head_in_loss(self) -> Iterator[None]:
        """Move the head of the last stage into the loss within the block, if both allow it."""
        last, loss = self._last, self._loss
        if last is None or type(loss) is not TokenLoss:  # a subclass may read the logits
            yield
            return
        loss.head = getattr(last.submod, "chunked_head", None)
        last.options = {} if loss.head is None else {"hidden": True}
        try:
            yield
        finally:
            loss.head, last.options = None, {}

    def _begin(self, plan: StepPlan) -> None:
        """Pass the plan to the edges, then to the stages, the last one first."""
        for end in self._ends:
            forward = end.incoming.place.direction == Direction.FORWARD
            end.begin_step(plan, receives=plan.train or forward, sends=plan.train or not forward)
        local: dict[int, PipelineStage] = {}
        for stage in sorted(self.stages, key=lambda s: s.stage_index, reverse=True):
            stage.begin_step(plan, local.get(stage.stage_index + 1))
            local[stage.stage_index] = stage
        if plan.train and self._schemes.remembers:
            self._references.fetch(plan)

    def _finish(self, plan: StepPlan, loss: float, tokens: int, stop: bool) -> StepResult:
        """Exchange losses and norms, clip, and check that the gradient is finite."""
        reports = self._gather_reports(plan, loss, tokens, stop)
        self._frozen.conclude(report.frozen for report in reports)
        if self._schemes.remembers:
            references = [report.references for report in reports]
            self._references.conclude(plan, references, self._control.gather_result)
        self._settle()
        loss, tokens = math.fsum(r.loss for r in reports), sum(r.tokens for r in reports)
        squares, stop = [r.square_norm for r in reports], any(r.stop for r in reports)
        norm = math.sqrt(sum(squares)) if min(squares) >= 0 else math.nan
        if not math.isfinite(norm) and plan.loss_scale is not None:
            return StepResult(loss, tokens, norm, stop, overflow=True)
        if not math.isfinite(norm):
            # a non-finite gradient spreads to all earlier stages, so the last edge is the origin
            where = max(tuple(r.flagged) for r in reports)[1]
            where = where or "no gradient on an edge was affected"
            raise NonFiniteError(
                f"step {plan.step}: the gradient is not finite (norm {norm}, loss {loss}; {where})"
            )
        for end in self._ends:
            end.outgoing.end_step()
            end.incoming.end_step()
        self._expectations.conclude(report.expectations for report in reports)
        self._gradients.clip(norm, self.max_grad_norm)
        return StepResult(loss, tokens, norm, stop)

    def _gather_reports(
        self, plan: StepPlan, loss: float, tokens: int, stop: bool
    ) -> list[_RankReport]:
        flagged = [(end.outgoing.place.edge, end.outgoing.flagged) for end in self._ends]
        slices = self._gradients.slices
        sliced, stop = (0.0, stop) if slices is None else slices.agree(stop)
        report = _RankReport(
            loss,
            tokens,
            self._gradients.square_norm() + sliced,
            max((f for f in flagged if f[1]), default=(-1, "")),
            stop,
            self._references.report(plan) if self._schemes.remembers else None,
            self._frozen.report(),
            self._expectations.report(),
        )
        self._have_patience()
        return [_RankReport(*values) for values in self._control.gather_result(list(report))]

    def _have_patience(self) -> None:
        """Wait longer than for a single message if no gradient is sent back.

        A rank may then be done at once, while the others still have the whole step to run.
        """
        if any(end.incoming.silent for end in self._ends):
            turns = self.n_microbatches + self.stages[0].num_stages
            self._control.deadline = max(self._control.deadline, turns * self.deadline)

    def _settle(self) -> None:
        """Free the sent buffers, as all ranks have received everything, and end the start-up
        deadlines."""
        self.transport.flush(self.deadline)
        self._control.deadline = self.deadline
        for end in self._ends:
            end.incoming.deadline = self.deadline

    def ask_to_stop(self) -> None:
        """Set ``StepResult.stop`` on all ranks after the same step; safe in a signal handler."""
        self._asked_to_stop = True


def _uploaded(x: Tensor | None, stage: PipelineStage) -> Tensor | None:
    return devices.upload(x, stage.device) if isinstance(x, Tensor) else x


def _summed(replicas: Sequence[Sequence[Any]]) -> tuple[float, int, bool]:
    """Combine the replicas' results: loss, number of valid targets, and whether to stop after the
    step."""
    losses, tokens, stops = zip(*replicas, strict=True)
    return math.fsum(losses) / len(replicas), sum(tokens), any(stops)

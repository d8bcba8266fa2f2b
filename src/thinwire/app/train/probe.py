"""Measures the KL divergence between two ways of computing a language model, on the run's data.

Both ways pass the stages. The last stage keeps its hidden states, and compares the distributions at
the answer tokens a few at a time. A difference of losses would need a hundred times the tokens.
"""

from __future__ import annotations

import contextlib
import dataclasses
import math
from collections.abc import Callable, Iterable, Sequence

import torch
from torch import Tensor

from thinwire.app.config.config import CAUSAL, KINDS
from thinwire.app.planning.resolve.budgets import is_default_pair
from thinwire.app.tasks.base import IGNORED
from thinwire.app.tasks.batches import Batch, Samples, epoch_order
from thinwire.app.tasks.microbatches import Shape, sample_sizes
from thinwire.app.train.build import Run
from thinwire.app.train.link_harm import PROBED_TOKENS
from thinwire.pipeline.chunked_head import ChunkedHead
from thinwire.pipeline.link.probing import ProbePass
from thinwire.pipeline.request import SharedShape

MAX_POSITIONS = 4000
_MAX_CANDIDATES = 1000  # samples, among which those that fit are looked for
SLOW_PASS_S = 3600.0  # A stage may read all its weights from a slow disk for each micro-batch.
#: Returns a context in which the stages compute in one of the two ways.
Way = Callable[[], contextlib.AbstractContextManager[object]]
#: A batch in the order of its micro-batches, and their shapes.
SplitBatch = tuple[Batch, list[Shape] | None]


@dataclasses.dataclass(frozen=True)
class Divergence:
    """The mean KL divergence over the answer ``tokens`` of some ``samples``, by their indices."""

    kl: float
    tokens: int
    samples: Sequence[int]


def can_probe(run: Run) -> bool:
    """Return whether a run has a distribution over tokens, which one process computes whole."""
    return KINDS[run.config.model.kind] == CAUSAL and run.tensor_shards is None


def choose_probed(
    sizes: Iterable[tuple[int, int]], max_positions: float = MAX_POSITIONS
) -> list[int]:
    """Return the places of the samples that a probe takes, given their positions and targets."""
    chosen: list[int] = []
    positions = 0
    tokens = 0
    for place, (own_positions, own_tokens) in enumerate(sizes):
        if own_tokens and (not chosen or positions + own_positions <= max_positions):
            chosen.append(place)
            positions += own_positions
            tokens += own_tokens
        if tokens >= PROBED_TOKENS or (chosen and place >= _MAX_CANDIDATES):
            break
    return chosen


def choose_batches(run: Run, samples: Samples) -> list[SplitBatch]:
    """Return the random samples on which weights are compared, as they enter the pipeline."""
    order = epoch_order(len(samples), seed=0, epoch=0)
    singles = (order[place : place + 1] for place in range(len(order)))
    sizes = ((samples.count_tokens(index), samples.count_targets(index)) for index in singles)
    indices = order[choose_probed(sizes)]
    # Other weights are read again for each micro-batch, so these are as large as in a single stage.
    microbatching = run.microbatching._replace(stages=1)
    batches = []
    for part in indices.split(microbatching.share):
        batch = samples.get_batch(part)
        if len(part) < microbatching.min_samples:
            batch = samples.pad_batch(batch, microbatching.min_samples)
        batches.append(microbatching.split_batch(batch, samples))
    return batches


def compare_ways(run: Run, batches: Sequence[SplitBatch], lossy: Way) -> Divergence | None:
    """Return the divergence of the ``lossy`` way from the exact one (collective in a replica).

    The errors of the links do not count. The result is None if a pass is not finite.
    """
    # Each probe is finished and freed before the next one is made.
    return finish_probes((make_probe(run, *batch) for batch in batches), lossy)


def make_probe(run: Run, batch: Batch, shapes: list[Shape] | None) -> Probe:
    """Return a probe of all rows of a batch, none of whose passes has been made."""
    rows = [range(shape[0]) for shape in list_shapes(run, batch, shapes)]
    return Probe(run, batch, shapes, ProbePass(rows))


def finish_probes(
    probes: Iterable[Probe],
    lossy: Way = contextlib.nullcontext,
    exact: Way = contextlib.nullcontext,
) -> Divergence | None:
    """Return the divergence over the tokens of several probes, as ``compare_ways`` does."""
    results = []
    for probe in probes:
        probe.finish(lossy, exact, SLOW_PASS_S)
        if probe.result is None:
            return None
        results.append(probe.result)
    tokens = sum(result.tokens for result in results)
    total = math.fsum(result.kl * result.tokens for result in results)
    return Divergence(total / tokens, tokens, sorted(k for x in results for k in x.samples))


def list_shapes(run: Run, batch: Batch, shapes: list[Shape] | None) -> list[Shape]:
    """Return the micro-batches of a batch. Without ``shapes``, the pipeline divides it evenly."""
    return shapes or [(*x.shape,) for x in batch.inputs.tensor_split(run.pipeline.n_microbatches)]


def count_prefix_rows(shape: Shape) -> int:
    """Return how many leading rows of a micro-batch hold the prefix of the others."""
    return shape.prefix_rows if isinstance(shape, SharedShape) else 0


def measure_rows(batch: Batch) -> list[tuple[int, int]]:
    """Return the positions and the targets of each row."""
    targets = (batch.target != IGNORED).sum(1).tolist()
    return [(size[0], count) for size, count in zip(sample_sizes(batch), targets, strict=True)]


@dataclasses.dataclass
class Probe:
    """Two passes over some rows of a batch, which has been split into micro-batches of ``shapes``.

    Attributes:
        is_training: Whether the ``first`` pass is that of a training step, which the caller makes.
        result: The divergence, once the probe is finished, and if both passes were finite.
    """

    run: Run
    batch: Batch
    shapes: list[Shape] | None
    first: ProbePass
    is_training: bool = False
    result: Divergence | None = None
    _first_loss: float | None = None  # once ``run_first_pass`` has been called

    def run_first_pass(self, lossy: Way = contextlib.nullcontext, timeout: float = 0.0) -> None:
        """Make the first pass, which ``finish`` does otherwise (collective in a replica)."""
        # Only small errors of the links cancel, and a codec that the user names may be coarse.
        plan = self.run.config.plan
        is_fine = is_default_pair(plan.forward, plan.backward) and not plan.edges
        codec = self.first.of_links or is_fine
        with lossy(), self.run.pipeline.preserve_step_state(timeout):
            result = self.run.evaluate_split(self.batch, self.shapes, codec, self.first)
        self._first_loss = result.loss_sum

    def run_second_pass(
        self, exact: Way = contextlib.nullcontext, timeout: float = 0.0
    ) -> tuple[ProbePass, float]:
        """Make the second pass, and return it with its loss (collective in a replica)."""
        second = self.first.make_second()
        with exact(), self.run.pipeline.preserve_step_state(timeout):
            return second, self.run.evaluate_split(*self._select_rows(), False, second).loss_sum

    def finish(
        self,
        lossy: Way = contextlib.nullcontext,
        exact: Way = contextlib.nullcontext,
        timeout: float = 0.0,
    ) -> None:
        """Make the passes that are left, and compare them (collective in a replica).

        Messages may take ``timeout`` seconds longer than in a step.
        """
        pipeline = self.run.pipeline
        if not self.is_training and self._first_loss is None:
            self.run_first_pass(lossy, timeout)
        second, loss = self.run_second_pass(exact, timeout)
        loss += self._first_loss or 0.0

        batch, _ = self._select_rows()
        is_target = batch.target != IGNORED
        sums = []
        if second.outputs:  # This rank has the last stage.
            sums = [self._compare_outputs(second, is_target, lossy, exact)]
        with pipeline.preserve_step_state(timeout):
            (total,) = pipeline.gather_list(sums)
        if math.isfinite(loss + total):
            tokens = int(is_target.sum())
            samples = batch.sample_ids[is_target.any(1)].tolist()
            self.result = Divergence(max(total, 0.0) / tokens, tokens, samples)

    def _select_rows(self) -> SplitBatch:
        """Return the batch of the compared rows, and its micro-batches."""
        chosen: list[int] = []
        shapes: list[Shape] = []
        start = 0
        all_shapes = list_shapes(self.run, self.batch, self.shapes)
        for shape, rows in zip(all_shapes, self.first.rows, strict=True):
            chosen += [start + row for row in rows]
            start += shape[0]
            if rows and isinstance(shape, SharedShape):
                shapes.append(SharedShape(len(rows), shape[1], shape.prefix_rows))
            elif rows:
                shapes.append((len(rows), *shape[1:]))
        if len(chosen) == start:  # An edge that is left to torch takes no shapes.
            return self.batch, self.shapes
        return self.batch.select_rows(torch.tensor(chosen)), shapes

    @torch.no_grad()
    def _compare_outputs(
        self, second: ProbePass, is_target: Tensor, lossy: Way, exact: Way
    ) -> float:
        masks = is_target.split([len(rows) for rows in second.rows])

        def select_targets(probe: ProbePass) -> Tensor:
            outputs = [probe.outputs[number] for number in range(len(masks))]
            pairs = zip(outputs, masks, strict=True)
            return torch.cat([x[mask[:, : x.shape[1]]] for x, mask in pairs])

        states = select_targets(self.first), select_targets(second)
        # A stage without a chunked head has returned its logits.
        head = getattr(self.run.stages[-1], "chunked_head", None)
        head = head or ChunkedHead(torch.nn.Identity(), states[0].shape[-1])
        device = self.run.place.device
        total = 0.0
        # Training holds one chunk of logits. Here there are two, and their log-probabilities.
        size = max(1, head.rows // 4)
        for of_lossy, of_exact in zip(*(x.split(size) for x in states), strict=True):
            with lossy():
                log_q = head.logits(of_lossy.to(device)).log_softmax(1, torch.float32)
            with exact():
                log_p = head.logits(of_exact.to(device)).log_softmax(1, torch.float32)
            total -= float(log_q.sub_(log_p).mul_(log_p.exp_()).sum())
        return total

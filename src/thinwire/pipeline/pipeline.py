"""A pipeline of stages under one schedule: setup, training steps, evaluation and checkpoints.

One training step is

1. the first stage's rank sends every rank the step's header: rows, sequence length, sample ids,
   valid lengths (an invalid input raises the same ValueError everywhere, before anything else is
   sent);
2. both ends of each link plan what will be sent, and receives are posted;
3. torch's schedule runs, while the rows of a tied embedding and their gradients may travel too;
4. gradients are averaged over replicas, and those of tied parameters summed over their owners;
5. all ranks exchange losses and gradient norms, and clip gradients equally.

A rank that fails tells the others why before it raises; they raise PeerAborted with that reason.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import math
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from thinwire.counters import LinkCounters, Timers
from thinwire.frame import Direction
from thinwire.network import Transport
from thinwire.network.tls.group import make_transport
from thinwire.pipeline import engine, reports, state, uneven
from thinwire.pipeline.agreement import Agreement, Limits, check_deadline, check_numbers
from thinwire.pipeline.ahead_schedule import forwards_ahead
from thinwire.pipeline.assembly import Connector, Setup, compare, group_ranks, rank_names
from thinwire.pipeline.cache_warning import CacheWarning
from thinwire.pipeline.control import Control
from thinwire.pipeline.expectations import LearnedExpectations
from thinwire.pipeline.expectations import lines as learned_lines
from thinwire.pipeline.failures import Failures, get_reason
from thinwire.pipeline.frozen import Frozen
from thinwire.pipeline.gradients import Gradients, Replicas, TensorShards
from thinwire.pipeline.link import LinkSender
from thinwire.pipeline.link.boundary import StepPlan
from thinwire.pipeline.link.probing import ProbePass
from thinwire.pipeline.loss import ClassLoss
from thinwire.pipeline.objective import (
    MetricTotals,
    Objective,
    add_metric_totals,
    divide_metric_totals,
    warn_of_whole_logits,
)
from thinwire.pipeline.placement import HOST, Placement, check_coding
from thinwire.pipeline.plan import Plan, Schemes
from thinwire.pipeline.plugin_states import (
    load_plugin_states,
    reset_plugin_states,
    save_plugin_states,
)
from thinwire.pipeline.references import RAM, LinkReferences, Storage
from thinwire.pipeline.request import Request
from thinwire.pipeline.result import EvalResult, StepResult
from thinwire.pipeline.router_loss import RouterLoss
from thinwire.pipeline.stage import PipelineStage
from thinwire.pipeline.tied import TiedGradients
from thinwire.pipeline.tied_rows import TiedRows, share_rows
from thinwire.pipeline.torch_internals import replace_loss
from thinwire.schemes import Scheme
from thinwire.utils import devices
from thinwire.utils.errors import LinkError, NonFiniteError
from thinwire.utils.internal import Internal, internal
from thinwire.utils.training_modes import keep_training_modes

_DRAIN_SECONDS = 1.0


class _RankReport(NamedTuple):
    """The values that a rank reports to the others at the end of a step."""

    loss: float
    tokens: int
    square_norm: float
    flagged: tuple[int, str]  # the last edge with a non-finite gradient, and its place
    stop: bool
    references: Any
    frozen: Any
    expectations: Any
    metrics: MetricTotals


class _Fault(NamedTuple):
    """The place where the values of a skipped step became non-finite.

    Attributes:
        stage: The first stage whose output could not be encoded, if there is one.
        rows: The rows of the affected micro-batches. It is empty if they are not known.
    """

    stage: int | None
    rows: list[int]


class Pipeline:
    """Runs the pipeline-parallel stages of one rank, connected to other ranks by compressed links.

    Creating a pipeline is collective: the ranks check that their stages fit together. Every rank
    must call the collective methods in the same order.

    Args:
        schedule: One of PyTorch's pipeline schedules over ``stages``. See ``build_schedule``.
        stages: The stages of this rank.
        plan: The schemes of the links. Default: ``Plan()``.
        transport: The transport that carries the messages. By default, one is created over the
            process group of the stages.
        max_grad_norm: The value to which the global gradient norm is clipped. If None, the norm is
            only measured.
        window: The number of receives that are posted ahead on each link.
        deadline: The timeout of a message, in seconds.
        first_deadline: The timeout of a message in the first step, in seconds.
        tied: The parameters that several stages share, by name. Their gradients are summed over all
            owners, so that equal copies stay equal. By default, they are read from the attribute
            ``tied`` of the stages' modules, which ``tw.split`` sets.
        seed: The seed of stochastic rounding.
        references: The storage for the references of this rank's links. Default: 1 GiB of RAM
            for each activation at each end of a link.
        skip_frozen: Whether to skip the leading frozen stages for samples whose output the next
            link has cached. A stage is skipped only if it provably computes the same output again.
        reducer: For data parallelism, a ``tw.GradientReducer`` of this rank's parameters, over the
            ranks that hold the same stages in other replicas. Norms and a step's ``overflow`` then
            refer to the averaged gradient, which is the same in all replicas.
        slices: For tensor parallelism, the ranks whose gradients also count in the norm.
        coding: Where a stage on an accelerator runs its codecs and stores its references. Either
            ``"host"``, or ``"device"``, which needs a CUDA device that reproduces the golden bytes.

    Raises:
        ValueError: If an argument is invalid, or if the stages do not fit each other or the
            schedule.

    Example::

        stages = [tw.load(folder, rank, world_size).on_pipeline(example)]
        schedule = tw.build_schedule("1F1B", stages, 4, tw.TokenLoss())
        pipeline = tw.Pipeline(schedule, stages, tw.Plan("delta(int4)", "int8"))
        result = pipeline.step(tokens, target=targets, sample_ids=ids)
        optimizer.step()
    """

    _skips_bad_steps = False
    _stop_requested = False
    _losses: Sequence[float] = ()  # of the last training step's micro-batches
    #: The part of the computing in the last ``take_timers`` that the loss took, with its head.
    loss_s: Internal[float] = 0.0

    def __init__(
        self,
        schedule: Any,
        stages: Sequence[PipelineStage],
        plan: Plan | None = None,
        *,
        transport: Transport | None = None,
        max_grad_norm: float | None = None,
        window: int = 8,
        deadline: float = 60.0,
        first_deadline: float = 300.0,
        tied: Mapping[str, nn.Parameter] | None = None,
        seed: int = 0,
        references: Storage | None = None,
        skip_frozen: bool = True,
        reducer: Replicas | None = None,
        slices: TensorShards | None = None,
        coding: str = HOST,
        tied_rows: Internal[str | None] = None,
        samples_return: Internal[bool] = False,
    ) -> None:
        self.schedule, self.stages, self.plan = schedule, list(stages), plan or Plan()
        self.max_grad_norm, self.seed = max_grad_norm, seed
        self.deadline, self._replicas = deadline, reducer
        self.n_microbatches = engine.get_microbatches(schedule)
        check_numbers(window, seed, max_grad_norm)
        check_deadline(deadline)
        check_deadline(first_deadline)
        check_coding(coding)
        schedule_name = self._check_stages()
        first = self.stages[0]
        self.rank: int = first.group_rank
        stage_ranks: dict[int, int] = dict(first.stage_index_to_group_rank)
        self.transport = transport or make_transport(group_ranks(first.group), first_deadline)
        self.timers = Timers()
        self._first_stage = next((s for s in self.stages if s.is_first), None)
        self._last_stage = next((s for s in self.stages if s.is_last), None)
        self._loss = engine.get_loss_fn(schedule)
        addresses = [0] if self.transport.in_process else range(first.group_size)
        self._control = Control(self.transport, self.rank, addresses, rank_names(stage_ranks))
        self._control.deadline = first_deadline
        tied = engine.find_tied(s.submod for s in self.stages) if tied is None else tied
        self._setup = self._compare_rank_setups(schedule_name, tied, tied_rows, skip_frozen)
        rows = self._setup.max_rows * self.n_microbatches
        self._control.allow_rows(rows, 2 * sum(self._setup.outputs), self._setup.max_positions)
        self._router_loss = None
        if getattr(first.submod, "routers", None) is not None:
            self._router_loss = RouterLoss(self.stages, self._control, self.n_microbatches)
        self.tied_rows: Internal[TiedRows | None] = self._share_tied_rows(tied_rows)
        summed = [tie for tie in self._setup.ties if tie.name != tied_rows]
        tied_grads = TiedGradients(summed, self._control, self.plan.tied_exchange, seed)
        self._gradients = Gradients(self.stages, tied_grads, self.rank, reducer, slices)
        self._placement = Placement(self._setup.ranks, stage_ranks)
        self._placement.prepare(schedule)
        wire_plan = self._placement.resolve_plan(self.plan, warn=self.rank == 0)
        self.link_schemes: Internal[Schemes] = Schemes(wire_plan, first.num_stages - 1)
        self._frozen = self._find_frozen_stages(stage_ranks, skip_frozen)
        connector = Connector(
            self.transport, wire_plan, stage_ranks, self._control.run, window, coding
        )
        self._ends = connector.connect(self.stages)
        for end in self._ends:
            end.incoming.deadline = first_deadline
        self._init_link_state(stage_ranks, references, rows, samples_return)

    def _check_stages(self) -> str:
        """Return the schedule's name; raises ValueError if the stages do not fit it."""
        if not self.stages:
            raise ValueError("a pipeline needs at least one stage on each rank")
        name, first = engine.schedule_name(self.schedule), self.stages[0]
        engine.check_microbatches(name, first.num_stages, first.group_size, self.n_microbatches)
        engine.check_modules(name, [s.submod for s in self.stages])
        warn_of_whole_logits(engine.get_loss_fn(self.schedule), [s.submod for s in self.stages])
        return name

    def _share_tied_rows(self, name: str | None) -> TiedRows | None:
        """Return this rank's role for the tied embedding ``name``, if it holds it (collective)."""
        if name is None:
            return None
        tie = next((tie for tie in self._setup.ties if tie.name == name), None)
        return share_rows(tie, self.stages, self._control, self.plan.row_codecs, self.timers)

    def _init_link_state(
        self,
        stage_ranks: Mapping[int, int],
        storage: Storage | None,
        rows: int,
        samples_return: bool,
    ) -> None:
        """Create the shared state of the links, and agree on its capacity."""
        caches = sum(len(link.stores) for end in self._ends for link in end.links)
        storage = storage or Storage(RAM * caches)
        self._failures = Failures(
            self.rank, self._control, self.transport, self._ends, self._gradients, self.tied_rows
        )
        self._agreement = self._make_agreement(stage_ranks)
        self._references = LinkReferences(
            self._ends, storage, rows, self.timers, self.link_schemes.needs_reference_sync
        )
        self._cache_warning = CacheWarning("a scheme such as predicted(entropy:4,by=mean)")
        self._watched_link = None if samples_return else self._find_first_cache()
        self._expectations = LearnedExpectations(self._ends)
        self._gradients.tied.warn(self._ends, self.n_microbatches)
        if self.rank == 0:
            self.link_schemes.warn()
        if self.link_schemes.has_row_state:
            self._agree_on_capacity()

    def _find_first_cache(self) -> LinkSender | None:
        """Return the sender of the first link with a cache, if it is here. It warns for all."""
        pairs = enumerate(self.link_schemes.pairs)
        first = next((edge for edge, pair in pairs if pair and pair[0].needs_keys), None)
        senders = [end.outgoing for end in self._ends if end.outgoing.place.edge == first]
        return next((link for link in senders if link.place.direction == Direction.FORWARD), None)

    def _make_agreement(self, stage_ranks: Mapping[int, int]) -> Agreement:
        has_off_link = any(
            pair is None and stage_ranks[edge] != stage_ranks[edge + 1]
            for edge, pair in enumerate(self.link_schemes.pairs)
        )
        limits = Limits(
            self._setup.max_rows,
            self.n_microbatches,
            self.seed,
            fixed=has_off_link,
            needs_keys=self.link_schemes.needs_keys,
            has_loss=self._loss is not None,
            schemes=f"{self.plan.forward} / {self.plan.backward}",
            required_context=self.link_schemes.required_context,
        )
        return Agreement(
            self.stages, self._control, self._failures, self._ends, self._frozen, limits
        )

    @internal
    def tolerate_nonfinite(self) -> None:
        """Report non-finite values through ``overflow`` from now on, instead of raising an error.

        If an activation can't be encoded, the loss of the step or evaluation is NaN. All ranks of
        all replicas must call this method.
        """
        self._skips_bad_steps = True
        for end in self._ends:
            end.outgoing.zeroes_nonfinite = True

    def _find_frozen_stages(self, stage_ranks: Mapping[int, int], skip: bool) -> Frozen:
        """Find the frozen stages that can be skipped, since the next stage caches their output.

        That needs an edge with a single tensor, whose scheme stores a reference for each sample.
        """
        edges = [
            edge
            for edge, pair in enumerate(self.link_schemes.pairs)
            if skip and pair is not None and pair[0].recalls and self._setup.outputs[edge] == 1
            if self.transport.in_process or stage_ranks[edge] != stage_ranks[edge + 1]
        ]
        return Frozen(self.stages, self._setup.why_not_constant, edges)

    def _agree_on_capacity(self) -> None:
        """Agree with all ranks on the capacity for each link's references."""
        with self._failures.broadcast_errors():
            by_rank = self._control.gather_setup(self._references.get_capacities())
        for rank, shares in enumerate(by_rank):
            if isinstance(shares, str):
                self._references.close()
                raise ValueError(f"rank {rank}: {shares}")
        self._references.settle_capacity(by_rank)

    def _compare_rank_setups(
        self,
        schedule: str,
        tied: Mapping[str, nn.Parameter],
        tied_rows: str | None,
        skip_frozen: bool,
    ) -> Setup:
        """Compare the arguments of all ranks, and notify them if a link of this rank fails."""
        routers = getattr(self.stages[0].submod, "routers", None)
        settings = {
            "schedule": schedule,
            "ahead": getattr(self.schedule, "depth", None),
            "microbatches": self.n_microbatches,
            "num_stages": self.stages[0].num_stages,
            "loss": self._loss is not None,
            "max_grad_norm": self.max_grad_norm,
            "seed": self.seed,
            "skip_frozen": skip_frozen,
            "tied_rows": tied_rows,
            "router_loss": routers and routers.coefficient,
        }
        try:
            mean_loss = engine.has_mean_loss(self.schedule)
            return compare(self._control, self.stages, self.plan, settings, tied, mean_loss)
        except LinkError as error:  # a ValueError is raised on all ranks anyway
            self._control.abort(*get_reason(error, self.rank))
            self.transport.drain(_DRAIN_SECONDS)
            raise

    @property
    def required_context(self) -> frozenset[str]:
        """The names of the tensors that a training step needs in ``context``."""
        return self.link_schemes.required_context

    @property
    def references_device(self) -> torch.device:
        """The device on which this rank keeps references."""
        link_devices = (link.device for _, link in self._references.ends)
        return next((d for d in link_devices if d.type != "cpu"), devices.CPU)

    # Checkpoints.

    def checkpoint(self, folder: str | Path, references: bool = True) -> dict[str, Any]:
        """Save this rank's share of the links' state. Call it between two steps.

        Args:
            folder: The folder to write to. It is created if it does not exist.
            references: Whether to save the references, and the states of plugins' schemes. If
                False, every sample starts with a first visit after ``restore``.

        Returns:
            The rest of the state as JSON values, to be passed to ``restore``.

        Raises:
            OSError: If the files cannot be written.
        """
        folder = Path(folder)
        folder.mkdir(parents=True, exist_ok=True)
        return {
            "step": self._agreement.step,
            "counters": [counters.state() for counters in self.link_counters()],
            "references": state.save_references(self._references, folder) if references else [],
            "plugins": save_plugin_states(self._ends, folder) if references else [],
            "learned": self._expectations.save(folder),
            "frozen": state.save_frozen(self._frozen, folder),
            "tied": state.save_tied(self._gradients.tied, folder),
        }

    def restore(self, folder: str | Path, saved: Mapping[str, Any]) -> list[str]:
        """Restore the links' state from a checkpoint of this rank (collective).

        The two ends of each link compare their references, and both drop those that differ.

        Args:
            folder: The folder that was passed to ``checkpoint``.
            saved: The value that ``checkpoint`` returned on this rank.

        Returns:
            One message for each reason why links start without their saved state, such as their
            references. The list is the same on all ranks.

        Raises:
            ValueError: If ``saved`` is not a result of ``checkpoint``. No state has changed.
            PeerAborted: On the other ranks, in that case.
        """
        return self.restore_links(folder, saved).lines

    @internal
    def restore_links(self, folder: str | Path, saved: Mapping[str, Any]) -> state.Restoration:
        """Do the work of ``restore``, and also return which kinds of state were dropped."""
        with self._failures.broadcast_errors():
            saved = state.read(saved)
            self._agreement.step = saved["step"]
            state.restore_counters(self.link_counters(), saved["counters"])
            loaded = [
                state.load_references(self._references, Path(folder), saved["references"]),
                state.load_frozen(self._frozen, Path(folder), saved["frozen"]),
                saved["frozen"]["broken"],
                self._expectations.load(Path(folder), saved["learned"]),
                self._expectations.digests(),
                state.load_tied(self._gradients.tied, Path(folder), saved["tied"]),
            ]
            columns = zip(*self._control.gather_setup(loaded), strict=True)
            ref_errors, input_errors, broken, prediction_errors, digests, tied_errors = columns
            self._frozen.merge_reports(-1 if stage is None else stage for stage in broken)
            lines = state.explain_no_references(
                {link: text for reasons in ref_errors for link, text in reasons.items()}
            )
            lines += [
                f"samples run through frozen stages once more ({r})" for r in input_errors if r
            ]
            lines += learned_lines(prediction_errors, "learns its predictions from scratch")
            are_predictions_equal = self._expectations.reset_if_unequal(digests)
            if not are_predictions_equal:
                line = "predictions differ at the two ends of a link: both start from scratch"
                lines.append(line)
            lines += sorted({reason for reason in tied_errors if reason})
            lines += self._restore_plugins(Path(folder), saved["plugins"])
            are_references_equal = self._references.compare(self._control.gather_setup)
            if not are_references_equal:
                lines.append("references that differ at the two ends of a link are dropped")
            self.transport.flush(self.deadline)
        return state.Restoration(
            lines,
            has_dropped_references=any(ref_errors) or not are_references_equal,
            has_dropped_predictions=any(prediction_errors) or not are_predictions_equal,
        )

    def _restore_plugins(self, folder: Path, written: Sequence[Mapping[str, Any]]) -> list[str]:
        """Restore the states of plugins' schemes (collective), and explain those that are lost."""
        by_rank = self._control.gather_setup(load_plugin_states(self._ends, folder, written))
        reset_plugin_states(self._ends, [link for reasons in by_rank for link in reasons])
        return learned_lines(by_rank, "begins without its scheme's state")

    def expect(self, parts: Mapping[Path, Mapping[str, Any]]) -> list[str]:
        """Load the prediction tables of a checkpoint for evaluation (collective).

        The schemes of this pipeline must be the ``evaluated()`` forms of those used in training.

        Args:
            parts: The results of ``checkpoint``, by folder. They may come from any ranks that held
                these links.

        Returns:
            One message for each link that makes no predictions.
        """
        with self._failures.broadcast_errors():
            missing = self._expectations.adopt(
                {folder: saved["learned"] for folder, saved in parts.items()}
            )
            loaded = [missing, self._expectations.digests()]
            reasons, digests = zip(*self._control.gather_setup(loaded), strict=True)
            lines = learned_lines(reasons, "makes no predictions")
            if not self._expectations.reset_if_unequal(digests):
                lines.append("predictions differ at the two ends of a link: they are not used")
            self.transport.flush(self.deadline)
        return lines

    def hold(self, folder: str | Path, saved: Mapping[str, Any]) -> None:
        """Protect the files that another checkpoint of this rank needs, until ``release``.

        Args:
            folder: The folder of that checkpoint.
            saved: The value that ``checkpoint`` returned for it.
        """
        state.hold_references(self._references, Path(folder), saved["references"])

    def release(self, folder: str | Path) -> None:
        """Announce that the checkpoint in ``folder`` is about to be deleted."""
        state.release_references(self._references, Path(folder))

    # Reports.

    def take_timers(self) -> dict[str, float]:
        """Return the time that this rank has spent since the last call, and reset the timers.

        Returns:
            The seconds of computing, waiting, encoding and decoding, under the keys ``compute_s``,
            ``wait_s``, ``encode_s`` and ``decode_s``.
        """
        self.take_link_timers()
        for stage in self.stages:
            stage.timers.compute_s += stage.stopwatch.take()
            self.timers.add(stage.timers.take())
        self.loss_s = self._loss_stopwatch.take()
        self.timers.compute_s += self.loss_s
        return self.timers.take()

    def take_link_timers(self) -> dict[tuple[int, str], dict[str, float]]:
        """Return the time that this rank's link ends have spent since the last call.

        ``take_timers`` includes this time too.

        Returns:
            A mapping from ``(edge, direction)`` to seconds, with the keys of ``take_timers``. The
            direction is ``"forward"`` or ``"backward"``.
        """
        by_link: dict[tuple[int, str], Timers] = {}
        for end in self._ends:
            for link in end.links:
                name = link.place.edge, link.place.direction.name.lower()
                seconds = link.timers.take()
                self.timers.add(seconds)
                by_link.setdefault(name, Timers()).add(seconds)
        return {name: timers.take() for name, timers in by_link.items()}

    def link_counters(self) -> list[LinkCounters]:
        """Return the counters of the traffic that this rank has sent.

        Returns:
            One counter for each outgoing link, including links that use PyTorch's own operations,
            then one for the gradients of tied parameters, if any, and one for control messages.
        """
        links = [end.outgoing.counters for end in self._ends]
        links += [counters for stage in self.stages for counters in stage.left_to_torch]
        links += [self._gradients.tied.counters] if self._gradients.tied.ties else []
        links += [] if self.tied_rows is None else [self.tied_rows.counters]
        return [*links, self._control.counters]

    def link_reports(self) -> list[dict[str, Any]]:
        """Return all links' counters as plain numbers, the same on all ranks (collective)."""
        own = [counters.report() for counters in self.link_counters()]
        # The first rank sends all reports to all ranks, and their keys would be most of that.
        rows = self.gather_list([[*report.values()] for report in own])
        return reports.list_links([dict(zip(own[0], row, strict=True)) for row in rows])

    def fidelity_reports(self) -> list[dict[str, Any]]:
        """Return the compression error of every link in the last step (collective).

        That step must have run with ``measure=True``.

        Returns:
            One dictionary for each link, with ``edge``, ``direction``, ``relative_error``,
            ``cosine`` and ``outlier_ratio``.
        """
        return reports.sort_links(self.gather_list(reports.fidelity(self._ends)))

    def reference_reports(self) -> list[dict[str, Any]]:
        """Return the number and size of the references of all links (collective).

        The list has a dictionary for each end of a link, and is the same on all ranks.

        Keys:
            rank, edge, direction, tensor, role: The end of the link that holds this cache.
            precision: The format in which the references are stored.
            samples, bytes: The number of cached samples, and the size of their references.
            ram_bytes, disk_bytes: The bytes in RAM, and those of the files on disk.
            capacity: The most bytes that the cache may hold, or None.
            read_bytes, written_bytes: The traffic with the disk.
            late, stalled_s: The rows that were needed before they had been read, and the seconds
                for which training has waited for the disk.
            lost: The rows that could not be read, or were damaged.
        """
        stores = [{"rank": self.rank, **store} for store in self._references.facts()]
        return self.gather_list(stores)

    @internal
    def gather_list(self, values: list[Any]) -> list[Any]:
        """Concatenate the lists of JSON values of all ranks, between two steps (collective)."""
        with self._failures.broadcast_errors():
            by_rank = self._control.gather_setup(values)
            self.transport.flush(self.deadline)
        return [value for rank_values in by_rank for value in rank_values]

    def state_digests(self) -> dict[str, int]:
        """Return a hash of each link's shared state on this rank, equal at both ends of a link."""
        digests = {}
        for end in self._ends:
            for link in end.links:
                where = f"edge {link.place.edge} {link.place.direction.name.lower()}"
                for index, link_state in link.states.items():
                    digests[f"{where} {index} {link.role}"] = link_state.digest()
        return digests

    def recode(self, plan: Plan) -> None:
        """Switch to another plan between two steps.

        Only the codecs within the schemes may change, so that samples keep their references.

        Args:
            plan: The new plan. It must be equal on all ranks.

        Raises:
            ValueError: If the new schemes store different state. The pipeline is unchanged.
        """
        schemes = Schemes(self._placement.resolve_plan(plan), self.stages[0].num_stages - 1)
        for edge, (old, new) in enumerate(zip(self.link_schemes.pairs, schemes.pairs, strict=True)):
            if not (old == new or (old and new and all(map(_can_follow, new, old)))):
                raise ValueError(
                    f"edge {edge} can't change from {self.plan} to {plan} during a run: their "
                    "references differ; create a new pipeline"
                )
        for end in self._ends:
            pair = schemes.pairs[end.outgoing.place.edge]
            if pair is not None:
                end.set_schemes(*pair)
        if plan.tied_exchange != self._gradients.tied.exchange:
            self._gradients.tied.use(plan.tied_exchange)
        if self.tied_rows is not None and plan.row_codecs != self.tied_rows.codecs:
            self.tied_rows.use(plan.row_codecs)
        self.plan, self.link_schemes = plan, schemes

    def close(self) -> None:
        """Release the transport; the pipeline is unusable afterwards."""
        self._failures.reason = self._failures.reason or "it was closed"
        if self._router_loss is not None:
            self._router_loss.close()
        self._references.close()
        self.transport.close()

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
        microbatch_shapes: Sequence[Sequence[int]] | None = None,
        extras: Mapping[str, Tensor] | None = None,
        probe: Internal[ProbePass | None] = None,
    ) -> StepResult:
        """Run the forward and backward passes of one batch (collective).

        The gradients are left in the parameters, and the caller runs the optimizer.

        The rank of the first stage needs ``inputs``, ``sample_ids`` and ``lengths``, and the rank
        of the last stage needs ``target``. If other ranks pass them too, they are compared. All of
        them may be on the host, which saves an accelerator some synchronization. ``loss_scale``,
        ``dense``, ``measure`` and ``context`` must be equal on all ranks.

        Args:
            *inputs: The inputs of the first stage, each of shape [rows, ...].
            target: The target of the loss function, of shape [rows, ...].
            sample_ids: The ids that identify rows across steps, int64 [rows]. With shape [rows, 2],
                each row also has the seed of its augmentation.
            lengths: The number of valid positions in each row, int64 [rows]. For packed rows, the
                shape is [rows, texts], with the length of each text and zeros after the last one.
                After an entry of -n, a text shares the first n tokens of the text before it. By
                default, all positions are valid.
            next_sample_ids: The ``sample_ids`` of the next step. Without them, that step starts
                with an additional round trip.
            loss_scale: A factor that multiplies the loss for the backward pass. The gradients are
                divided by it at the end. If they are not finite, all ranks drop the gradients of
                this step and set ``overflow`` in the result.
            dense: Whether to send uncompressed values, as a warm start. They are stored as if a
                lossless codec had sent them.
            measure: Whether to measure the compression error for ``fidelity_reports``.
            context: The tensors from which both ends of a link may predict, by name, such as
                ``token`` and ``target``. Each is int64 [rows] or [rows, positions].
            count: The number of valid targets in the batches of all replicas, by which an
                ``Objective`` is divided. By default, each replica divides by its own number.
            microbatch_shapes: For each micro-batch, its number of rows and then the number of
                positions that it takes of each input, such as ``[(3, 40), (1, 700)]``. The
                micro-batches take the batch's rows in order, and there may be fewer of them than
                the schedule has. ``target`` and ``context`` are narrowed like the last input. Only
                the rank of the first stage needs them, and no edge may be ``off``. By default, the
                rows are split evenly and keep the width of the batch.
            extras: Further tensors for an ``Objective`` by name, each of shape [rows, ...]. They
                are divided like ``target``, and only the rank of the last stage needs them.

        Returns:
            A ``StepResult`` with the loss and the global gradient norm.

        Raises:
            ValueError: If the inputs are invalid. All ranks raise it before activations are sent.
            NonFiniteError: If an activation is not finite, or if the gradient is not finite and
                there is no ``loss_scale``. The parameters are unchanged.
            LinkError: If another stage failed. A ``PeerAborted`` carries the original reason.
        """
        ids = sample_ids, lengths, next_sample_ids
        request = Request(
            True,
            inputs,
            target,
            *ids,
            loss_scale,
            dense=dense,
            measure=measure,
            context=context,
            shapes=microbatch_shapes,
            extras=extras,
            probe=probe,
        )
        return self._run_train_step(self._plan_step(request), request, count)

    def _run_train_step(
        self, plan: StepPlan, request: Request, num_targets: int | None
    ) -> StepResult:
        """Run a training step, after all ranks have agreed on its plan."""
        self._frozen.commit_inputs()
        with self._failures.broadcast_errors():
            if self.link_schemes.has_row_state:
                self._references.acquire(plan, self._control.gather_result)
            divisor = len(plan.microbatches) if self._setup.mean_loss else 1
            old_grads = self._gradients.stash_earlier(plan.loss_scale is not None or divisor > 1)
            scale = (plan.loss_scale or 1.0) * divisor
            if routers := self._router_loss:
                routers.begin_step(plan, scale / len(plan.microbatches))
            self._losses, metrics = self._run_schedule(plan, request, num_targets)
            if self.tied_rows is not None:
                self.tied_rows.end_step()
            self._setup.refuse_unfrozen_ties()
            loss = self._reduce_losses(self._losses, plan)
            aux_loss = routers.end_step() if routers else None
            totals = loss, self._count_target_tokens(request.target), self._stop_requested, metrics
            replicas = self._gradients.reduce(old_grads, scale, totals, plan.step)
            result = self._reduce_and_clip(plan, *_reduce_replicas(replicas))
            self._gradients.commit_or_discard(not result.overflow)
            if result.overflow:
                for parameter, grad in old_grads:
                    parameter.grad = grad
            if aux_loss is None:
                return result
            named = {**result.metrics, "aux_loss": aux_loss}
            return dataclasses.replace(result, aux_loss=aux_loss, metrics=named)

    def _plan_step(self, request: Request) -> StepPlan:
        """Return the step's plan; if this replica refuses it, notify the other replicas."""
        try:
            return self._agreement.plan(request)
        except ValueError as error:
            if self._replicas is not None:
                self._replicas.abort(*get_reason(error, self.rank))
            raise

    def eval(
        self,
        *inputs: Tensor,
        target: Tensor | None = None,
        lengths: Tensor | None = None,
        codec: bool = True,
        context: Mapping[str, Tensor] | None = None,
        microbatch_shapes: Sequence[Sequence[int]] | None = None,
        extras: Mapping[str, Tensor] | None = None,
        probe: Internal[ProbePass | None] = None,
    ) -> EvalResult:
        """Run the forward pass of one batch without gradients (collective).

        The modules are in evaluation mode during the call. The state of the schemes is unchanged.

        Args:
            *inputs: The inputs of the first stage, each of shape [rows, ...].
            target: The target of the loss function, of shape [rows, ...].
            lengths: The number of valid positions in each row, as in ``step``.
            codec: Whether to compress the activations. If False, exact values are sent.
            context: The tensors to predict from, as in ``step``. Predictions use the tables that
                were learned in training, and do not update them.
            microbatch_shapes: The rows and positions of each micro-batch, as in ``step``.
            extras: Further tensors for an ``Objective``, as in ``step``.

        Returns:
            An ``EvalResult``, which is the same on all ranks.
        """
        request = Request(
            False,
            inputs,
            target,
            None,
            lengths,
            codec=codec,
            context=context,
            shapes=microbatch_shapes,
            extras=extras,
            probe=probe,
        )
        plan = self._agreement.plan(request)
        modules = [stage.submod for stage in self.stages]
        with self._failures.broadcast_errors():
            with torch.no_grad(), keep_training_modes(*modules):
                for module in modules:
                    module.eval()
                losses, metrics = self._run_schedule(plan, request)
            counts = self._loss.counts if isinstance(self._loss, ClassLoss) else []
            sums = [self._reduce_losses(losses, plan), self._count_target_tokens(target)]
            by_rank = self._control.gather_result([*sums, counts, metrics])
            self._flush_and_reset_timeout()
        rank_losses, rank_tokens, rank_counts, rank_metrics = zip(*by_rank, strict=True)
        counts = [sum(column) for column in zip(*rank_counts, strict=True)]
        return EvalResult(
            math.fsum(rank_losses),
            sum(rank_tokens),
            counts[0] if counts else None,
            tuple(counts[1:]),
            add_metric_totals(rank_metrics),
        )

    def _reduce_losses(self, losses: Sequence[float], plan: StepPlan) -> float:
        """Return the batch's loss: the sum of its micro-batches, or their mean weighted by rows."""
        if self._nonfinite_stages():  # A NaN loss tells all other stages and replicas.
            return math.nan
        if not self._setup.mean_loss:
            return math.fsum(losses)
        weighted = (loss * plan.weight(index) for index, loss in enumerate(losses))
        return math.fsum(weighted) / len(plan.microbatches)

    def _nonfinite_stages(self) -> list[int]:
        """Return the stages of this rank that have sent zeros in place of their output."""
        places = (end.outgoing.place for end in self._ends if end.outgoing.nonfinite)
        return [place.edge for place in places if place.direction == Direction.FORWARD]

    @internal
    def locate_nonfinite(self) -> _Fault:
        """Find the stage and the rows that made the last step non-finite (collective)."""
        affected = {k for k, loss in enumerate(self._losses) if not math.isfinite(loss)}
        affected.update(*(end.outgoing.nonfinite for end in self._ends))
        affected = set(self.gather_list(sorted(affected)))
        microbatches = enumerate(self.stages[0].step_plan.microbatches)
        owners = [k for k, microbatch in microbatches for _ in range(microbatch.rows)]
        rows = [row for row, owner in enumerate(owners) if owner in affected]
        return _Fault(min(self.gather_list(self._nonfinite_stages()), default=None), rows)

    def _loss_divisor(self, target: Tensor, num_targets: int | None) -> float:
        """Return the number by which a training step's loss is divided."""
        if num_targets is None:
            return float(self._loss.tokens(target))
        return num_targets / (1 if self._replicas is None else self._replicas.size)

    def _count_target_tokens(self, target: Tensor | None) -> int:
        has_tokens = self._last_stage is not None and isinstance(self._loss, Objective)
        return self._loss.tokens(target) if has_tokens else 0

    def _run_schedule(
        self, plan: StepPlan, request: Request, num_targets: int | None = None
    ) -> tuple[list[float], MetricTotals]:
        """Run the schedule. If the last stage is here, return its losses and its metrics."""
        inputs = request.inputs
        target = request.target
        if isinstance(self._loss, Objective) and target is not None:
            self._loss.count = self._loss_divisor(target, num_targets) if plan.train else 1
            self._loss.metric_sums = []
            self._loss.microbatch_extras = {}
        if isinstance(self._loss, ClassLoss):
            self._loss.reset()
        self._begin_step(plan)
        if self.tied_rows is not None:
            self.tied_rows.begin_step(plan, inputs, self._count_forwards_ahead(plan))
        losses: list[Tensor] = []
        kwargs: dict[str, Any] = {"return_outputs": False}
        args = []
        is_uneven = bool(plan.microbatches[0].widths)
        run = self.schedule.step if plan.train else self.schedule.eval
        with (
            engine.skip_division(self.schedule),
            self._fuse_head_and_loss(),
            contextlib.ExitStack() as stack,
        ):
            if self._first_stage is not None and is_uneven:
                stack.enter_context(uneven.inputs_given(self._first_stage, plan, inputs))
            elif self._first_stage is not None:
                args = [_to_stage_device(x, self._first_stage) for x in inputs]
            if self._last_stage is not None:
                target = _to_stage_device(target, self._last_stage)
                extras = {
                    name: devices.upload(x, self._last_stage.device)
                    for name, x in (request.extras or {}).items()
                }
                if (is_uneven or extras) and target is not None and self._loss is not None:
                    given = uneven.target_given(self.schedule, plan, target, extras)
                    target = stack.enter_context(given)
                if self._loss is not None:
                    stack.enter_context(self._time_loss(plan))
                kwargs |= {"target": target, "losses": losses}
            run(*args, **kwargs)
        for end in self._ends:
            end.outgoing.wait_for_encoding()
        metrics = self._loss.take_metric_totals() if isinstance(self._loss, Objective) else {}
        return devices.numbers(losses[: len(plan.microbatches)]), metrics

    def _count_forwards_ahead(self, plan: StepPlan) -> int:
        """Return the most forward passes that a stage runs before it needs a gradient."""
        if not plan.train:
            return self.n_microbatches
        first = self.stages[0]
        name = engine.schedule_name(self.schedule)
        depth = getattr(self.schedule, "depth", None)
        return forwards_ahead(name, depth, first.group_size, first.num_stages, self.n_microbatches)

    @contextlib.contextmanager
    def _fuse_head_and_loss(self) -> Iterator[None]:
        """Move the head of the last stage into the loss within the block, if both allow it."""
        last, loss = self._last_stage, self._loss
        if last is None or not (isinstance(loss, Objective) and loss.takes_hidden_states):
            yield
            return
        loss.head = getattr(last.submod, "chunked_head", None)
        last.options = {} if loss.head is None else {"hidden": True}
        try:
            yield
        finally:
            loss.head, last.options = None, {}

    def _time_loss(self, plan: StepPlan) -> contextlib.AbstractContextManager[None]:
        """Return a context in which the loss is timed. A head is much of a stage's work."""
        loss_fn = engine.get_loss_fn(self.schedule)
        self._loss_stopwatch.begin_step(plan.train)

        def timed_loss(*args: Any, **kwargs: Any) -> Any:
            with self._loss_stopwatch.running():
                return loss_fn(*args, **kwargs)

        return replace_loss(self.schedule, timed_loss)

    @functools.cached_property
    def _loss_stopwatch(self) -> devices.Stopwatch:
        return devices.Stopwatch((self._last_stage or self.stages[0]).device)

    @functools.cached_property
    def _cache_trimmer(self) -> devices.CacheTrimmer:
        return devices.CacheTrimmer(self.stages[0].device)

    def _begin_step(self, plan: StepPlan) -> None:
        """Pass the plan to the edges, then to the stages, the last one first."""
        self._cache_trimmer.begin_step()
        for end in self._ends:
            for link in end.links:
                if plan.train or link.direction == Direction.FORWARD:  # Else there's no gradient.
                    link.begin_step(plan)
        local: dict[int, PipelineStage] = {}
        for stage in sorted(self.stages, key=lambda s: s.stage_index, reverse=True):
            stage.begin_step(plan, local.get(stage.stage_index + 1))
            local[stage.stage_index] = stage
        if plan.train and self.link_schemes.has_row_state:
            self._references.fetch(plan)

    def _reduce_and_clip(
        self, plan: StepPlan, loss: float, tokens: int, stop: bool, metrics: MetricTotals
    ) -> StepResult:
        """Exchange losses and norms, clip, and check that the gradient is finite."""
        reports = self._gather_reports(plan, loss, tokens, stop, metrics)
        self._frozen.merge_reports(report.frozen for report in reports)
        if self.link_schemes.has_row_state:
            references = [report.references for report in reports]
            self._references.repair_unequal(plan, references, self._control.gather_result)
        self._flush_and_reset_timeout()
        loss, tokens = math.fsum(r.loss for r in reports), sum(r.tokens for r in reports)
        squares, stop = [r.square_norm for r in reports], any(r.stop for r in reports)
        norm = math.sqrt(sum(squares)) if min(squares) >= 0 else math.nan
        if self._skips_bad_steps and not math.isfinite(loss):
            # The references may hold zeros, or values that were computed from zeros.
            self._references.drop_shared(plan.keys)
            return StepResult(loss, tokens, math.nan, stop, overflow=True)
        if not math.isfinite(norm) and (self._skips_bad_steps or plan.loss_scale is not None):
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
        if self._watched_link is not None:
            self._cache_warning.check(self._watched_link.scheme, self._watched_link.stores.values())
        self._expectations.reset_if_unequal(report.expectations for report in reports)
        self._gradients.clip(norm, self.max_grad_norm)
        totals = add_metric_totals(report.metrics for report in reports)
        return StepResult(loss, tokens, norm, stop, metrics=divide_metric_totals(totals))

    def _gather_reports(
        self, plan: StepPlan, loss: float, tokens: int, stop: bool, metrics: MetricTotals
    ) -> list[_RankReport]:
        flagged = [(end.outgoing.place.edge, end.outgoing.nonfinite_at) for end in self._ends]
        slices = self._gradients.tensor_shards
        shard_square_norm, stop = (0.0, stop) if slices is None else slices.agree(stop)
        report = _RankReport(
            loss,
            tokens,
            self._gradients.square_norm() + shard_square_norm,
            max((f for f in flagged if f[1]), default=(-1, "")),
            stop,
            self._references.report(plan) if self.link_schemes.has_row_state else None,
            self._frozen.report(),
            self._expectations.report(),
            metrics,
        )
        self._extend_timeout()
        return [_RankReport(*values) for values in self._control.gather_result(list(report))]

    def _extend_timeout(self) -> None:
        """Extend the timeout of control messages if no gradient is sent back.

        A rank may then be done at once, while the others still have the whole step to run.
        """
        if any(end.incoming.is_unused for end in self._ends):
            turns = self.n_microbatches + self.stages[0].num_stages
            self._control.deadline = max(self._control.deadline, turns * self.deadline)

    def _flush_and_reset_timeout(self) -> None:
        """Free the sent buffers, which all ranks have received, and restore the usual timeout."""
        self.transport.flush(self.deadline)
        self._set_timeout(self.deadline)

    def _set_timeout(self, seconds: float) -> None:
        self._control.deadline = seconds
        for end in self._ends:
            end.incoming.deadline = seconds

    @contextlib.contextmanager
    @internal
    def preserve_step_state(self, added_timeout: float = 0.0) -> Iterator[None]:
        """Keep evaluations in this context from changing the seeds and timeouts of later steps.

        The messages of the first one may take ``added_timeout`` seconds longer.
        """
        step = self._agreement.step
        timeout = self._control.deadline
        self._set_timeout(timeout + added_timeout)
        yield
        self._agreement.step = step
        self._set_timeout(timeout)

    def ask_to_stop(self) -> None:
        """Request that ``StepResult.stop`` be set on all ranks after the same step.

        It is safe to call this method from a signal handler.
        """
        self._stop_requested = True


def _can_follow(new: Scheme, old: Scheme) -> bool:
    return new.follows(old)  # Subclasses know what their ends keep.


def _to_stage_device(x: Tensor | None, stage: PipelineStage) -> Tensor | None:
    return devices.upload(x, stage.device) if isinstance(x, Tensor) else x


def _reduce_replicas(replicas: Sequence[Sequence[Any]]) -> tuple[float, int, bool, MetricTotals]:
    """Combine the replicas' losses, numbers of valid targets, requests to stop, and metrics."""
    losses, tokens, stops, metrics = zip(*replicas, strict=True)
    return math.fsum(losses) / len(replicas), sum(tokens), any(stops), add_metric_totals(metrics)

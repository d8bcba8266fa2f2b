"""A rank's stages, connected to the others: setup, checkpoints and reports.

``Pipeline`` adds the steps.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
from torch import nn

from thinwire import devices
from thinwire.counters import LinkCounters, Timers
from thinwire.errors import LinkError
from thinwire.network import Transport
from thinwire.network.sealed.group import transport_of
from thinwire.pipeline import engine, reports
from thinwire.pipeline import state as link_state
from thinwire.pipeline.agreement import Agreement, Limits, check_deadline, check_numbers
from thinwire.pipeline.assembly import Connector, Setup, compare, group_ranks, rank_names
from thinwire.pipeline.control import Control
from thinwire.pipeline.expectations import LearnedExpectations
from thinwire.pipeline.expectations import lines as learned_lines
from thinwire.pipeline.failures import Failures, reason_of
from thinwire.pipeline.frozen import Frozen
from thinwire.pipeline.gradients import Gradients, Replicas, Slices
from thinwire.pipeline.placement import DEVICE, HOST, Placement
from thinwire.pipeline.plan import Plan, Schemes
from thinwire.pipeline.references import LinkReferences, Storage
from thinwire.pipeline.router_loss import RouterLoss
from thinwire.pipeline.stage import PipelineStage
from thinwire.pipeline.tied import TiedGradients
from thinwire.schemes import Scheme

_DRAIN_SECONDS = 1.0


class JoinedStages:
    """A pipeline on one rank, without its steps; ``Pipeline`` documents the arguments."""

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
        slices: Slices | None = None,
        coding: str = HOST,
    ) -> None:
        self.schedule, self.stages, self.plan = schedule, list(stages), plan or Plan()
        self.max_grad_norm, self.seed = max_grad_norm, seed
        self.deadline, self._replicas = deadline, reducer
        self.n_microbatches = engine.microbatches_of(schedule)
        check_numbers(window, seed, max_grad_norm)
        check_deadline(deadline)
        check_deadline(first_deadline)
        if coding not in (HOST, DEVICE):
            raise ValueError(f"coding={coding!r} is neither {HOST!r} nor {DEVICE!r}")
        name = self._check_stages()
        first = self.stages[0]
        self.rank: int = first.group_rank
        rank_of: dict[int, int] = dict(first.stage_index_to_group_rank)
        self.transport = transport or transport_of(group_ranks(first.group), first_deadline)
        self.timers = Timers()
        self._first = next((s for s in self.stages if s.is_first), None)
        self._last = next((s for s in self.stages if s.is_last), None)
        self._loss = engine.loss_of(schedule)
        self._asked_to_stop = False
        self._control = self._make_control(rank_of, first_deadline)
        shared = engine.tied_of(s.submod for s in self.stages) if tied is None else tied
        self._setup = self._compare(name, shared, skip_frozen)
        rows = self._setup.max_rows * self.n_microbatches
        self._control.allow_rows(rows, 2 * sum(self._setup.outputs), self._setup.max_positions)
        self._router_loss = None
        if getattr(first.submod, "routers", None) is not None:
            self._router_loss = RouterLoss(self.stages, self._control, self.n_microbatches)
        sums = TiedGradients(self._setup.ties, self._control, self.plan.tied_exchange, seed)
        self._gradients = Gradients(self.stages, sums, self.rank, reducer, slices)
        self._placement = Placement(self._setup.ranks, rank_of)
        self._placement.prepare(schedule)
        sent = self._placement.as_sent(self.plan, warn=self.rank == 0)
        self._schemes = Schemes(sent, first.num_stages - 1)
        self._frozen = self._find_frozen(rank_of, skip_frozen)
        connector = Connector(self.transport, sent, rank_of, self._control.run, window, coding)
        self._ends = connector.connect(self.stages)
        for end in self._ends:
            end.incoming.deadline = first_deadline
        self._join(rank_of, references or Storage(), rows)

    def _check_stages(self) -> str:
        """Return the schedule's name; raises ValueError if the stages do not fit it."""
        if not self.stages:
            raise ValueError("a pipeline needs at least one stage on each rank")
        name, first = engine.schedule_name(self.schedule), self.stages[0]
        engine.check_microbatches(name, first.num_stages, first.group_size, self.n_microbatches)
        engine.check_modules(name, [s.submod for s in self.stages])
        return name

    def _join(self, rank_of: Mapping[int, int], storage: Storage, rows: int) -> None:
        """Create the shared state of the links, and agree on its capacity."""
        self._failures = Failures(
            self.rank, self._control, self.transport, self._ends, self._gradients
        )
        self._agreement = self._make_agreement(rank_of)
        self._references = LinkReferences(
            self._ends, storage, rows, self.timers, self._schemes.agrees
        )
        self._expectations = LearnedExpectations(self._ends)
        self._warn()
        if self._schemes.remembers:
            self._share_capacity()

    def _warn(self) -> None:
        """Warn about settings of the plan that may be unintended."""
        self._gradients.tied.warn(self._ends, self.n_microbatches)
        if self.rank == 0:
            self._schemes.warn()

    def _make_control(self, rank_of: Mapping[int, int], deadline: float) -> Control:
        ranks = self.stages[0].group_size
        addresses = [0] if self.transport.in_process else range(ranks)
        control = Control(self.transport, self.rank, addresses, rank_names(rank_of))
        control.deadline = deadline
        return control

    def _make_agreement(self, rank_of: Mapping[int, int]) -> Agreement:
        limits = Limits(
            self._setup.max_rows,
            self.n_microbatches,
            self.seed,
            fixed=any(
                pair is None and rank_of[edge] != rank_of[edge + 1]
                for edge, pair in enumerate(self._schemes.pairs)
            ),
            needs_keys=self._schemes.needs_keys,
            has_loss=self._loss is not None,
            schemes=f"{self.plan.forward} / {self.plan.backward}",
            takes=self._schemes.takes,
        )
        return Agreement(
            self.stages, self._control, self._failures, self._ends, self._frozen, limits
        )

    def _find_frozen(self, rank_of: Mapping[int, int], skip: bool) -> Frozen:
        """Find the constant stages: they precede edges with a single tensor, of which receivers
        keep references."""
        edges = [
            edge
            for edge, pair in enumerate(self._schemes.pairs)
            if skip and pair is not None and pair[0].recalls and self._setup.outputs[edge] == 1
            if self.transport.in_process or rank_of[edge] != rank_of[edge + 1]
        ]
        return Frozen(self.stages, self._setup.doubts, edges)

    def _share_capacity(self) -> None:
        """Agree with all ranks on the capacity for each link's references."""
        with self._failures.shared():
            by_rank = self._control.gather_setup(self._references.shares())
        for rank, shares in enumerate(by_rank):
            if isinstance(shares, str):
                self._references.close()
                raise ValueError(f"rank {rank}: {shares}")
        self._references.settle_capacity(by_rank)

    def _compare(self, schedule: str, tied: Mapping[str, nn.Parameter], skip_frozen: bool) -> Setup:
        """Compare the arguments of all ranks, or tell them that this one has failed."""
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
            "router_loss": routers and routers.coefficient,
        }
        try:
            mean_loss = engine.has_mean_loss(self.schedule)
            return compare(self._control, self.stages, self.plan, settings, tied, mean_loss)
        except LinkError as error:  # a ValueError is raised on all ranks anyway
            self._control.abort(*reason_of(error, self.rank))
            self.transport.drain(_DRAIN_SECONDS)
            raise

    @property
    def takes(self) -> frozenset[str]:
        """The names of the tensors that a training step needs in ``context``."""
        return self._schemes.takes

    @property
    def references_device(self) -> torch.device:
        """The device on which this rank keeps references."""
        places = (link.device for _, link in self._references.ends)
        return next((place for place in places if place.type != "cpu"), devices.CPU)

    # Checkpoints.

    def checkpoint(self, folder: str | Path, references: bool = True) -> dict[str, Any]:
        """Write this rank's part of the links' state to ``folder``, between two steps.

        Returns the rest of the state as JSON values, for ``restore``. Without ``references`` all
        samples start with first visits afterwards. Raises OSError if it cannot write.
        """
        folder = Path(folder)
        folder.mkdir(parents=True, exist_ok=True)
        return {
            "step": self._agreement.step,
            "counters": [counters.state() for counters in self.link_counters()],
            "references": (
                link_state.save_references(self._references, folder) if references else []
            ),
            "learned": self._expectations.save(folder),
            "frozen": link_state.save_frozen(self._frozen, folder),
            "tied": link_state.save_tied(self._gradients.tied, folder),
        }

    def restore(self, folder: str | Path, saved: Mapping[str, Any]) -> list[str]:
        """Restore what ``checkpoint`` wrote and returned on this rank (collective).

        The ends of each link compare their references; if these differ, both drop them. Returns a
        line for each reason why links start without references, the same on all ranks. Raises
        ValueError, with nothing changed, if ``saved`` is not a result of ``checkpoint``, and
        PeerAborted on the other ranks.
        """
        with self._failures.shared():
            link_state.check(saved)
            self._agreement.step = saved["step"]
            link_state.restore_counters(self.link_counters(), saved["counters"])
            loaded = [
                link_state.load_references(self._references, Path(folder), saved["references"]),
                link_state.load_frozen(self._frozen, Path(folder), saved["frozen"]),
                saved["frozen"]["broken"],
                self._expectations.load(Path(folder), saved["learned"]),
                self._expectations.digests(),
                link_state.load_tied(self._gradients.tied, Path(folder), saved.get("tied")),
            ]
            (
                reference_errors,
                input_errors,
                broken_stages,
                prediction_errors,
                digests,
                tied_errors,
            ) = zip(*self._control.gather_setup(loaded), strict=True)
            self._frozen.conclude(-1 if stage is None else stage for stage in broken_stages)
            lines = link_state.without_references(
                {link: why for reasons in reference_errors for link, why in reasons.items()}
            )
            lines += [
                f"samples run through frozen stages once more ({r})" for r in input_errors if r
            ]
            lines += learned_lines(prediction_errors, "learns its predictions anew")
            if not self._expectations.conclude(digests):
                lines.append("predictions differ at the two ends of a link: they are learned anew")
            lines += sorted({reason for reason in tied_errors if reason})
            if not self._references.compare(self._control.gather_setup):
                lines.append("references that differ at the two ends of a link are dropped")
            self.transport.flush(self.deadline)
        return lines

    def expect(self, parts: Mapping[Path, Mapping[str, Any]]) -> list[str]:
        """Use the prediction tables of a checkpoint for evaluation, under the schemes'
        ``evaluated()`` (collective).

        ``parts``: the results of ``checkpoint`` by folder, from any ranks that held these links.
        Returns a line for each link that has no predictions.
        """
        with self._failures.shared():
            missing = self._expectations.adopt(
                {folder: saved["learned"] for folder, saved in parts.items()}
            )
            loaded = [missing, self._expectations.digests()]
            reasons, digests = zip(*self._control.gather_setup(loaded), strict=True)
            lines = learned_lines(reasons, "makes no predictions")
            if not self._expectations.conclude(digests):
                lines.append("predictions differ at the two ends of a link: they are not used")
            self.transport.flush(self.deadline)
        return lines

    def hold(self, folder: str | Path, saved: Mapping[str, Any]) -> None:
        """Protect the files that another checkpoint of this rank needs, until it is released."""
        link_state.hold_references(self._references, Path(folder), saved["references"])

    def release(self, folder: str | Path) -> None:
        """Announce that the checkpoint in ``folder`` is about to be deleted."""
        link_state.release_references(self._references, Path(folder))

    # Reports.

    def take_timers(self) -> dict[str, float]:
        """Return the seconds of compute, waiting, encoding and decoding on this rank since the last
        call."""
        self.take_link_timers()
        for stage in self.stages:
            stage.timers.compute_s += stage.stopwatch.take()
            self.timers.add(stage.timers.take())
        return self.timers.take()

    def take_link_timers(self) -> dict[tuple[int, str], dict[str, float]]:
        """Return the seconds that this rank's link ends took since the last call, by edge and
        direction.

        ``take_timers`` counts them too.
        """
        by_link: dict[tuple[int, str], Timers] = {}
        for end in self._ends:
            for link in (end.outgoing, end.incoming):
                name = link.place.edge, link.place.direction.name.lower()
                seconds = link.timers.take()
                self.timers.add(seconds)
                by_link.setdefault(name, Timers()).add(seconds)
        return {name: timers.take() for name, timers in by_link.items()}

    def link_counters(self) -> list[LinkCounters]:
        """Return the traffic that this rank has sent.

        That is one counter for each outgoing link, including those that use torch's own operations,
        one for the gradients of tied parameters, if any, and one for control messages.
        """
        links = [end.outgoing.counters for end in self._ends]
        links += [counters for stage in self.stages for counters in stage.left_to_torch]
        links += [self._gradients.tied.counters] if self._gradients.tied.ties else []
        return [*links, self._control.counters]

    def link_reports(self) -> list[dict[str, Any]]:
        """Return all links' counters as plain numbers, the same on all ranks (collective)."""
        return reports.of_links(self._gathered([c.report() for c in self.link_counters()]))

    def fidelity_reports(self) -> list[dict[str, Any]]:
        """Return the coding error of every link in the last step, which must have been measured
        (collective).

        Entries have ``relative_error``, ``cosine`` and ``outlier_ratio``, with edge and direction.
        """
        return reports.of_fidelity(self._gathered(reports.fidelity(self._ends)))

    def reference_reports(self) -> list[dict[str, Any]]:
        """Return the numbers and sizes of all links' references, the same on all ranks
        (collective).

        See docs/run-folder.md.
        """
        stores = [{"rank": self.rank, **store} for store in self._references.facts()]
        return [store for stores in self._gathered(stores) for store in stores]

    def _gathered(self, values: Any) -> list[Any]:
        """Gather all ranks' JSON values, between two steps (collective)."""
        with self._failures.shared():
            by_rank = self._control.gather_setup(values)
            self.transport.flush(self.deadline)
        return by_rank

    def state_digests(self) -> dict[str, int]:
        """Return a hash of each link's shared state on this rank, equal at both ends of a link."""
        digests = {}
        for end in self._ends:
            for link in (end.outgoing, end.incoming):
                where = f"edge {link.place.edge} {link.place.direction.name.lower()}"
                for index, state in link.states.items():
                    digests[f"{where} {index} {link.role}"] = state.digest()
        return digests

    def recode(self, plan: Plan) -> None:
        """Continue with another plan, equal on all ranks, between two steps.

        Only the codecs within the schemes may change, so that samples keep their references. Raises
        ValueError, with nothing changed, if the new schemes store something else.
        """
        schemes = Schemes(self._placement.as_sent(plan), self.stages[0].num_stages - 1)
        for edge, (old, new) in enumerate(zip(self._schemes.pairs, schemes.pairs, strict=True)):
            if not (old == new or (old and new and all(map(Scheme.follows, new, old)))):
                raise ValueError(
                    f"edge {edge} can't change from {self.plan} to {plan} during a run: their "
                    "references differ; create a new pipeline"
                )
        for end in self._ends:
            pair = schemes.pairs[end.outgoing.place.edge]
            if pair is not None:
                end.recode(*pair)
        if plan.tied_exchange != self._gradients.tied.exchange:
            self._gradients.tied.use(plan.tied_exchange)
        self.plan, self._schemes = plan, schemes

    def close(self) -> None:
        """Release the transport; the pipeline is unusable afterwards."""
        self._failures.reason = self._failures.reason or "it was closed"
        if self._router_loss is not None:
            self._router_loss.close()
        self._references.close()
        self.transport.close()

"""An arrangement of a run on machines, and what the user has fixed of it."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from thinwire.app.config import by_name
from thinwire.app.config.choices import Arrangement
from thinwire.app.config.config import BY_MODEL, Config, parse_counts
from thinwire.app.planning.arrange.sites import Sites
from thinwire.app.planning.resolve.placement import TILE_ON_A_V, V_SCHEDULE

OFF = ("off", "off")


class Layout(NamedTuple):
    """The sites in the order of their ranks; those of one replica follow each other."""

    order: tuple[int, ...]
    replicas: int = 1

    @property
    def ranks(self) -> int:
        """The number of ranks in one replica."""
        return len(self.order) // self.replicas

    def replica_sites(self, replica: int) -> tuple[int, ...]:
        """Return the sites of a replica."""
        return self.order[replica * self.ranks : (replica + 1) * self.ranks]


class Constraints(NamedTuple):
    """The choices that are made already; None leaves one open.

    Attributes:
        every: The number of local steps between two exchanges of replicas.
        starter: Whether the first machine has the first ranks, as under ``thinwire start``.
        tokens: The value of ``pipeline.microbatch_tokens``.
        threshold: The least value in ``train.recompute_above``.
        offloads_tables: The value of ``train.offload_embeddings``.
        machines: The numbers of the machines that take part, all of them and no others.
        uses_all: Whether every machine takes part, as under ``--arrange all``.
        ranks: The processes of each replica, which is the value of ``parallel.pipeline``.
    """

    microbatches: int | None = None
    recompute: bool | None = None
    offload: bool = False
    schedule: str | None = None
    ahead: int | None = None
    replicas: int | None = None
    every: int | None = None
    starter: bool = False
    tokens: int | None = None
    threshold: int | None = None
    offloads_tables: bool | None = None
    machines: tuple[int, ...] | None = None
    uses_all: bool = False
    ranks: int | None = None

    @classmethod
    def from_arrangement(
        cls, fixed: Arrangement, config: Config, starter: bool = False, uses_all: bool = False
    ) -> Constraints:
        """Return the constraints on a run with ``config``, of which these choices are ``fixed``."""
        recompute = config.train.offload or fixed.recompute
        threshold = None
        if not recompute and fixed.recompute_above:
            recompute = True
            threshold = min(parse_counts(fixed.recompute_above, "train.recompute-above"))
        return cls(
            fixed.microbatches,
            recompute,
            config.train.offload,
            None if fixed.schedule == BY_MODEL else fixed.schedule,
            fixed.ahead,
            fixed.data,
            fixed.sync_every,
            starter,
            fixed.microbatch_tokens,
            threshold,
            fixed.offload_embeddings,
            uses_all=uses_all,
            ranks=fixed.pipeline if uses_all else None,
        )


@dataclass(frozen=True)
class Candidate:
    """An arrangement and its simulated costs.

    Attributes:
        microbatches: The micro-batches of the replica with the largest share.
        shares: The samples of a step in each replica.
        stops: The number of blocks before the end of each stage.
        ahead: The depth of ``Ahead1F1B``.
        every: The steps between two exchanges of the replicas, or 0 for a single replica.
        missing: The bytes that its devices lack, added up.
        step: The seconds of a step; ``seconds`` and ``nbytes`` are those of the whole run.
        bytes_share: The fraction of a step that waits for bandwidth.
        latency_share: The fraction that waits for latency.
        tokens: The size up to which samples share a micro-batch; without it, their number is fixed.
        sizes: The tokens of each micro-batch in a typical step, if they have their own widths.
        steps: The same for the random steps that are simulated.
        thresholds: With ``recompute``, the size above which each rank uses activation
            checkpointing. If it is empty, they do so for all micro-batches.
        saving: The share of the positions that shared prefixes save.
        offloads_tables: Whether frozen embedding tables stay in RAM.
        cached: The share of the samples whose references fit, if its plan has any.
    """

    layout: Layout
    schedule: str
    microbatches: int
    shares: tuple[int, ...]
    stops: tuple[int, ...]
    recompute: bool = False
    ahead: int | None = None
    plan: tuple[str, str] = OFF
    gradients: str = ""
    every: int = 0
    missing: float = 0.0
    step: float = math.inf
    seconds: float = math.inf
    nbytes: float = 0.0
    bytes_share: float = 0.0
    latency_share: float = 0.0
    tokens: int | None = None
    sizes: tuple[int, ...] = ()
    steps: tuple[tuple[int, ...], ...] = ()
    thresholds: tuple[int, ...] = ()
    saving: float = 0.0
    offloads_tables: bool = False
    cached: float = 1.0

    def mean_rows(self, replica: int) -> float:
        """Return the mean size of a replica's micro-batches, in samples of the usual length."""
        return self.shares[replica] * (1 - self.saving) / self.num_microbatches(replica)

    def recompute_above(self, rank: int) -> int | None:
        """Return the tokens above which a rank uses activation checkpointing; None if never."""
        if not self.recompute:
            return None
        return self.thresholds[rank] if self.thresholds else 0

    def recomputed_share(self, rank: int) -> float:
        """Return the share of its forward passes that a rank computes twice."""
        threshold = self.recompute_above(rank)
        if threshold is None:
            return 0.0
        if not threshold:
            return 1.0
        return sum(max(0, size - threshold) for size in self.sizes) / sum(self.sizes)

    @property
    def cuts(self) -> tuple[int, ...]:
        """The number of blocks before each cut."""
        return self.stops[:-1]

    @property
    def is_serial(self) -> bool:
        """Whether it has stages that take turns, since a step is one micro-batch."""
        return bool(self.cuts) and (len(self.sizes) or self.microbatches) == 1

    @property
    def kind(self) -> str:
        """The kind of parallelism, as reports name it."""
        if len(self.layout.order) == 1:
            return "one machine"
        if self.layout.replicas == 1:
            return "pipeline"
        name = "local steps" if self.every > 1 else "data parallel"
        return name if self.layout.ranks == 1 else f"{name} × pipeline"

    def num_microbatches(self, replica: int) -> int:
        """Return the micro-batches of a replica, as ``Config.num_microbatches`` does."""
        if self.cuts:
            return self.microbatches
        return -(-self.microbatches * self.shares[replica] // max(self.shares))

    def count_processes(self, sites: Sites) -> dict[int, int]:
        """Return the number of processes of each machine that takes part, in their order."""
        numbers = {site: k for k, machine in enumerate(sites.machines) for site in machine}
        return {numbers[site]: sites.sites[site].index + 1 for site in self.layout.order}

    def to_arrangement(self) -> Arrangement:
        """Return the choices with which a run follows this candidate, apart from its processes."""
        chosen = Arrangement(microbatches=self.microbatches)
        if self.tokens is not None:
            chosen = Arrangement(microbatch_tokens=self.tokens)
        if self.thresholds:
            thresholds = (str(max(1, size)) for size in self.thresholds)
            chosen = replace(chosen, recompute_above=",".join(thresholds))
        elif self.recompute:
            chosen = replace(chosen, recompute=True)
        if self.offloads_tables:
            chosen = replace(chosen, offload_embeddings=True)
        if self.cuts:
            forward, backward = self.plan
            if self.schedule == V_SCHEDULE and forward == "tile":
                forward = TILE_ON_A_V
            chosen = replace(chosen, schedule=self.schedule, ahead=self.ahead)
            chosen = replace(chosen, cuts=",".join(map(str, self.cuts)))
            chosen = replace(chosen, forward=forward, backward=backward)
        if self.layout.replicas > 1:
            chosen = replace(chosen, data=self.layout.replicas, gradients=self.gradients)
            if len(set(self.shares)) > 1:
                chosen = replace(chosen, shares=",".join(map(str, self.shares)))
            if self.every > 1:
                chosen = replace(chosen, sync_every=self.every)
        return chosen

    @property
    def settings(self) -> dict[str, Any]:
        """The options of a command that follows this candidate, by their shortest names."""
        aliases = {name: alias for alias, name in by_name.ALIASES.items()}
        return {aliases.get(name, name): x for name, x in self.to_arrangement().settings.items()}

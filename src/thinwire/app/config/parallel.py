"""``[parallel]`` and ``[pipeline]``: how the processes share the model and the batch."""

from __future__ import annotations

import dataclasses
from dataclasses import dataclass

from thinwire.app.config.field import (
    BATCH_SIZE,
    FRACTION,
    LAYER_COUNT,
    NOT_NEGATIVE,
    POSITIVE,
    PROCESSES,
    SECONDS,
    Role,
    setting,
)
from thinwire.app.config.kinds import CAUSAL, LANGUAGE, TEXTS

BY_MODEL = "default"  # the schedule that suits the model
MICROBATCH_TOKENS = 512  # A large model keeps a GPU about 90 % busy with so many.

SCHEDULES = (
    "GPipe",
    "1F1B",
    "Interleaved1F1B",
    "LoopedBFS",
    "InterleavedZeroBubble",
    "ZBV",
    "V1F1B",
    "Ahead1F1B",
)


@dataclass(frozen=True)
class ParallelConfig:
    inprocess: bool = setting(
        False,
        "Run all stages in one process, for a debugger; the same as --link.transport memory",
        role=Role.PROCESSES,
    )
    pipeline: int | None = setting(
        None,
        "Pipeline parallelism: the number of processes that hold one replica. Default: nproc / "
        "parallel.data",
        bounds=PROCESSES,
        role=Role.STAGES,
    )
    data: int = setting(
        1,
        "Data parallelism: the number of replicas of the model, which share each batch",
        bounds=PROCESSES,
        role=Role.REPLICAS,
    )
    shards: str = setting(
        "fixed",
        "Whether a replica has the same samples in every epoch, which delta needs, or they are "
        "shuffled among the replicas",
        ("fixed", "shuffled"),
    )
    sync_every: int | None = setting(
        None,
        "Take local steps (DiLoCo), and average the replicas after this many. Default: average "
        "the gradients in every step",
        role=Role.LOCAL_STEPS,
    )
    outer_lr: float | None = setting(
        None,
        "The learning rate of the outer (DiLoCo) optimizer. Needs sync_every. Default: 0.7, or "
        "1.4 with sparseloco",
        bounds=POSITIVE,
    )
    outer_momentum: float | None = setting(
        None,
        "The Nesterov momentum of the outer optimizer; 0 with outer_lr 1 is local SGD. Needs "
        "sync_every. Default: 0.9, unless the exchange has its own",
        bounds=FRACTION,
    )
    overlap: int = setting(
        0,
        "The number of local steps that overlap with an exchange. Needs sync_every",
        bounds=NOT_NEGATIVE,
        role=Role.LOCAL_STEPS,
    )
    fragments: int = setting(
        1,
        "The number of fragments of the model that are exchanged in turn, as in Streaming DiLoCo. "
        "Needs sync_every",
        bounds=LAYER_COUNT,
        role=Role.LOCAL_STEPS,
    )
    sync_seconds: float | str | None = setting(
        None,
        "The time limit of a round of local steps, for machines of unequal speed. A slower "
        "replica skips the remaining steps and gets less weight; auto is the time of the fastest. "
        "Needs sync_every",
        bounds=SECONDS,
        role=Role.LOCAL_STEPS,
    )
    keep_going: bool = setting(
        False,
        "Fault tolerance: continue without a replica if one of its processes ends",
        role=Role.LOCAL_STEPS,
    )
    tensor: int = setting(
        1,
        "Tensor parallelism: the number of processes that share the matrices of each stage",
        tasks=(LANGUAGE,),
        bounds=PROCESSES,
        role=Role.STAGES,
    )
    elastic: bool | None = setting(
        None,
        "With --nodes, let replicas leave and join while the others train. Default: true with "
        "sync_every or keep_going",
    )
    weight_by_samples: bool = setting(
        True,
        "Weight the ranks of a script by the first dimension of its model's input, where "
        "gradients or local steps are averaged. Turn it off if that is not the batch, or if the "
        "script weights its loss by itself",
    )
    shares: str | None = setting(
        None,
        "The samples of a step in each replica, such as 5,3 for a fast and a slow one; they add up "
        "to train.batch. Default: as equal as possible",
        role=Role.STAGES,
    )
    rearrange: bool = setting(
        True,
        "With --nodes, arrange the run again when a machine stays away or another one joins. With "
        "false, the run waits for its machines",
    )
    sampling: str | None = setting(
        None,
        "The share and the micro-batches of each replica for which the batches are drawn, such as "
        "5:2,3:2. A run that is arranged again sets it, to keep the samples of each step. Default: "
        "those of the run's replicas",
    )

    @property
    def is_tolerant(self) -> bool:
        """Whether the replicas continue when one of them is lost."""
        return bool(self.keep_going or self.elastic)


@dataclass(frozen=True)
class PipelineConfig:
    schedule: str = setting(
        BY_MODEL,
        "The pipeline schedule. The default is Ahead1F1B; V1F1B if that sends less of a tied "
        "model; LoopedBFS if interleaved stages get no equal rounds of micro-batches",
        (BY_MODEL, *SCHEDULES),
        role=Role.SCHEDULE,
    )
    stages: int | None = setting(
        None,
        "The number of pipeline stages. Default: nproc × stages_per_rank",
        bounds=LAYER_COUNT,
        role=Role.STAGES,
    )
    cuts: str | None = setting(
        None,
        "Cut the model after these numbers of blocks, such as 3,5, or a ResNet after these "
        "modules, such as layer1,layer2.0. Default: balanced stages",
        role=Role.STAGES,
    )
    stages_per_rank: int | None = setting(
        None,
        "The number of stages in each process. Default: 1, or 2 with ZBV and V1F1B",
        bounds=LAYER_COUNT,
        role=Role.STAGES,
    )
    microbatches: int = setting(
        8,
        "The number of micro-batches in a step. Unless it is given, a small batch gets fewer, and "
        "a pretrained text model gets as many as pipeline.microbatch_tokens makes",
        bounds=BATCH_SIZE,
        role=Role.MEMORY,
    )
    window: int = setting(
        8, "The number of receives that are posted ahead on each link", bounds=BATCH_SIZE
    )
    deadline: float = setting(
        60.0, "The timeout of a link, in seconds without a message", bounds=SECONDS
    )
    first_deadline: float = setting(
        300.0, "The timeout of a link in the first step, in seconds", bounds=SECONDS
    )
    pause_limit: float = setting(
        12 * 3600.0,
        "How long a paused run of finetune or start waits for what it lacks before it ends, in "
        "seconds or with a unit, such as 30min or 12h. With 0 it never pauses",
        bounds=NOT_NEGATIVE,
        per_machine=True,
    )
    skip_frozen: bool = setting(
        True, "Skip frozen stages for samples whose activations the next link has cached"
    )
    ahead: int | None = setting(
        None,
        "The depth of Ahead1F1B: how many forward passes a stage runs ahead for each later stage. "
        "Default: chosen by bandwidth, compute time and memory",
        bounds=BATCH_SIZE,
        role=Role.SCHEDULE,
    )
    first_ahead: int | None = setting(
        None,
        "The depth with which Ahead1F1B begins, until real steps suggest another. Default: 2, or "
        "that of the arrangement",
        bounds=BATCH_SIZE,
        role=Role.SCHEDULE,
    )
    coding: str = setting(
        "host",
        "Where a stage on a GPU encodes its links and keeps references. device is used only on a "
        "CUDA device that gives the same bytes as the CPU",
        ("host", "device"),
        per_machine=True,
    )
    #: Whether the schedule of a resolved configuration may still become V1F1B; no setting.
    is_open: bool = dataclasses.field(default=False, compare=False)
    microbatch_tokens: int | None = setting(
        None,
        "Short samples share a micro-batch up to this many tokens, and a longer sample has its "
        f"own. Default: {MICROBATCH_TOKENS}, unless pipeline.microbatches is given",
        tasks=TEXTS,
        role=Role.MEMORY,
    )
    share_prefix: bool = setting(
        True,
        "Compute and send a prefix that many samples share, such as a system prompt, only once in "
        "each micro-batch, if that saves a tenth. It comes on top of pipeline.microbatch_tokens",
        tasks=(CAUSAL,),
    )

    @property
    def depth(self) -> int | None:
        """The depth of the first step, if the schedule has one and it is not the usual one."""
        if self.schedule != "Ahead1F1B":
            return None
        return self.ahead or self.first_ahead

"""All settings of a training run together, and the values that follow from several sections.

Each section is a frozen dataclass in a file beside this one, such as ``data.py`` for ``[data]``.
Their names are imported here too, so that other packages need only this module.

Every mistake is a ``ConfigError`` of one line that says what was found, where, and what to write
instead.
"""

from __future__ import annotations

import dataclasses
import itertools
import re
from collections.abc import Collection
from dataclasses import dataclass
from typing import Any

from thinwire.app.config.checkpoint import STEPS_AT_RISK as STEPS_AT_RISK
from thinwire.app.config.checkpoint import CheckpointConfig as CheckpointConfig
from thinwire.app.config.data import WHOLE as WHOLE
from thinwire.app.config.data import DataConfig as DataConfig
from thinwire.app.config.field import BATCH_SIZE, PROCESSES, Bounds, PathKind, Role
from thinwire.app.config.field import setting as setting
from thinwire.app.config.given import Given
from thinwire.app.config.kinds import CAUSAL as CAUSAL
from thinwire.app.config.kinds import CLASSIFIER as CLASSIFIER
from thinwire.app.config.kinds import IMAGE_CLASSIFIER as IMAGE_CLASSIFIER
from thinwire.app.config.kinds import KINDS as KINDS
from thinwire.app.config.kinds import LANGUAGE as LANGUAGE
from thinwire.app.config.kinds import PRETRAINED as PRETRAINED
from thinwire.app.config.kinds import SEQ2SEQ as SEQ2SEQ
from thinwire.app.config.kinds import TEXTS as TEXTS
from thinwire.app.config.kinds import TOKEN_CLASSIFIER as TOKEN_CLASSIFIER
from thinwire.app.config.kinds import VISION as VISION
from thinwire.app.config.links import AUTO as AUTO
from thinwire.app.config.links import BY_EPOCHS as BY_EPOCHS
from thinwire.app.config.links import BY_FORWARD as BY_FORWARD
from thinwire.app.config.links import BY_REPLICAS as BY_REPLICAS
from thinwire.app.config.links import LAYERS as LAYERS
from thinwire.app.config.links import MAX_KL as MAX_KL
from thinwire.app.config.links import LinkConfig as LinkConfig
from thinwire.app.config.links import PlanConfig as PlanConfig
from thinwire.app.config.links import RefConfig as RefConfig
from thinwire.app.config.model import QUANTIZED as QUANTIZED
from thinwire.app.config.model import LoraConfig as LoraConfig
from thinwire.app.config.model import ModelConfig as ModelConfig
from thinwire.app.config.parallel import BY_MODEL as BY_MODEL
from thinwire.app.config.parallel import MICROBATCH_TOKENS as MICROBATCH_TOKENS
from thinwire.app.config.parallel import SCHEDULES as SCHEDULES
from thinwire.app.config.parallel import ParallelConfig as ParallelConfig
from thinwire.app.config.parallel import PipelineConfig as PipelineConfig
from thinwire.app.config.traffic import TrafficConfig
from thinwire.app.config.training import TrainConfig as TrainConfig
from thinwire.utils.console.errors import ConfigError as ConfigError

BY_TASK = "default"  # the optimizer that suits the task
PLAIN_KERNELS = "plain"
JOINED = "any"  # the address of a run whose machines are told where to dial by its coordinator
PLUGIN_HELP = "A Python file that registers codecs, optimizers or the like; it may be repeated"
PUSH_HELP = "Upload the exported folder to OWNER/NAME on the Hugging Face hub, private if it is new"


def shorten(value: float) -> str:
    """Format a number for a message; a huge one is described by its number of digits."""
    if isinstance(value, int) and abs(value) >= 10**30:
        return f"a number of {len(str(abs(value)))} digits" if abs(value) < 10**4000 else "huge"
    return str(value)


def parse_counts(text: str, name: str) -> tuple[int, ...]:
    """Return the numbers in the value of the setting ``name``, such as ``5,3``."""
    words = text.replace(",", " ").split()
    if not words or not all(
        w.isascii() and w.isdecimal() and int(w[:9]) and not w[9:] for w in words
    ):
        raise ConfigError(f"--{name} {text}: write numbers above 0 between commas, such as 2,1")
    return tuple(map(int, words))


@dataclass(frozen=True)
class Config:
    """All settings, as ``compose`` makes them; ``resolve`` fills in those that depend on others."""

    model: ModelConfig = dataclasses.field(default=ModelConfig())
    lora: LoraConfig = dataclasses.field(default=LoraConfig())
    data: DataConfig = dataclasses.field(default=DataConfig())
    train: TrainConfig = dataclasses.field(default=TrainConfig())
    link: LinkConfig = dataclasses.field(default=LinkConfig())
    plan: PlanConfig = dataclasses.field(default=PlanConfig())
    traffic: TrafficConfig = dataclasses.field(default=TrafficConfig(), kw_only=True)
    parallel: ParallelConfig = dataclasses.field(default=ParallelConfig())
    ref: RefConfig = dataclasses.field(default=RefConfig())
    pipeline: PipelineConfig = dataclasses.field(default=PipelineConfig())
    checkpoint: CheckpointConfig = dataclasses.field(default=CheckpointConfig())
    nproc: int | None = setting(
        None,
        "The number of processes on each machine. Default: 1 on several machines or with "
        "link.transport memory; otherwise 2 for each pipeline, or one for each stage of "
        "pipeline.cuts",
        bounds=PROCESSES,
        role=Role.PROCESSES,
    )
    nprocs: str | None = setting(
        None,
        "With --nodes, the number of processes on each machine in the order of joining, such as "
        "2,1 for two GPUs here and one there. It replaces nproc",
        role=Role.PROCESSES,
    )
    machines: int | None = setting(
        None,
        "The number of machines that train together; run the same command on each. Default: 2 "
        "if --address is given, else 1",
        bounds=PROCESSES,
        role=Role.MEETING,
    )
    address: str | None = setting(
        None,
        "The name or IP address of the machine on which the others meet, and which shows the "
        "output; add a port other than 29500 as in office:29600",
        per_machine=True,
        role=Role.MEETING,
    )
    threads: int | None = setting(
        None,
        "The number of torch threads in each process. Default: OMP_NUM_THREADS, else an equal "
        "share of the cores that are idle at the start",
        bounds=PROCESSES,
        per_machine=True,
        resumable=True,
    )
    device: str = setting(
        "cpu",
        "The device of this machine's stages: cpu, cuda, cuda:N, mps or xpu. auto takes an "
        "accelerator if there is one",
        per_machine=True,
        resumable=True,
    )
    kernels: str = setting(
        "auto",
        "With plain, this machine uses no optional kernels, such as Triton's; auto takes each that "
        "passes a trial",
        ("auto", PLAIN_KERNELS),
        per_machine=True,
        resumable=True,
    )
    out: str | None = setting(
        None,
        "The run folder. Default: a new one under runs/",
        per_machine=True,
        path=PathKind.OUTPUT,
    )
    plugin: tuple[str, ...] = setting(
        (), PLUGIN_HELP, per_machine=True, resumable=True, path=PathKind.INPUT
    )
    compare: bool = setting(
        False, "Also train without compression, in fp32 and bf16, and compare the three runs"
    )
    json: bool = setting(
        False, "Print the summary as one JSON document on stdout", per_machine=True, resumable=True
    )
    verbose: bool = setting(
        False,
        "Show the reason for each choice, all details and waits, and the table of all traffic",
        per_machine=True,
        resumable=True,
    )
    export_to: str | None = setting(
        None,
        "A new folder into which the trained model, or its LoRA adapter, is exported with a model "
        "card",
        resumable=True,
        path=PathKind.FIRST_OUTPUT,
    )
    push: str | None = setting(None, PUSH_HELP, resumable=True)
    log: str | None = setting(
        None,
        "Also log to tensorboard, wandb or trackio; separate several with commas",
        resumable=True,
    )
    trace: int | None = setting(
        None,
        "Write a trace of this many steps of all ranks to trace.json, for Perfetto",
        bounds=Bounds(1, 1000),
        resumable=True,
    )
    #: What the user has written. It is no setting, and the workers of a command don't get it.
    given: Given = dataclasses.field(default=Given(), compare=False, repr=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "plugin", tuple(self.plugin))  # JSON has lists

    def draft(self) -> Config:
        """Return a plain ``Config`` with the same values, from which variants can be derived."""
        return Config(**vars(self))

    def replace_data(self, data: DataConfig) -> Config:
        """Return a plain ``Config`` that reads other data."""
        return dataclasses.replace(self.draft(), data=data)

    @property
    def stores_samples(self) -> bool:
        """Whether the run is sure to keep its samples, and so can resume without its data."""
        return KINDS[self.model.kind] == CAUSAL

    def with_sampled_data(self) -> Config:
        """Return the settings of a job that trains nothing, and so needs only a sample of data."""
        return self.replace_data(dataclasses.replace(self.data, is_sampled=True))

    @property
    def has_bf16_vocab(self) -> bool:
        """Whether the embedding and the head are stored in bfloat16, beside quantized blocks."""
        return self.model.dtype in QUANTIZED

    @property
    def uses_fastest_dtype(self) -> bool:
        """Whether each accelerator multiplies in the dtype that is fastest on it."""
        precision = self.train.precision
        return precision == "fastest" or (precision == "auto" and self.has_bf16_vocab)

    @property
    def needs_padding(self) -> bool:
        """Whether an edge is left to torch's own operations, which take one shape only."""
        return self.plan.forward == "off" or "off" in (self.plan.edges or "")

    @property
    def has_own_widths(self) -> bool:
        """Whether each micro-batch is only as wide as its longest text."""
        return KINDS[self.model.kind] in TEXTS and not self.needs_padding

    @property
    def may_share_prefixes(self) -> bool:
        """Whether the settings let a micro-batch hold its samples' prefix only once."""
        is_causal = KINDS[self.model.kind] == CAUSAL
        has_prompts = is_causal and self.data.loss != "all" and not self.data.pack
        has_prompts = has_prompts or self.train.dpo
        can_vary = self.has_own_widths and self.train.compile is None
        return self.pipeline.share_prefix and has_prompts and can_vary

    @property
    def is_on_cpu(self) -> bool:
        """Whether this machine's stages compute on its CPU; for ``auto`` this imports torch."""
        if self.device != "auto":
            return self.device == "cpu"
        from thinwire.utils import devices

        return devices.kind_of(self.device) == "cpu"

    @property
    def replica_batch(self) -> int:
        """The samples of a step in the replica that has the most."""
        return max(self.shares)

    @property
    def shares(self) -> tuple[int, ...]:
        """The samples of a step in each replica."""
        if self.parallel.shares is not None:
            return parse_counts(self.parallel.shares, "parallel.shares")
        least, more = divmod(self.train.batch, self.parallel.data)
        replicas = range(self.parallel.data)
        return tuple(least + 1 if replica < more else least for replica in replicas)

    def num_microbatches(self, replica: int) -> int:
        """Return the micro-batches of a replica; an uncut one with a smaller share has fewer."""
        count = self.pipeline.microbatches
        if self.num_stages > 1:  # Not every number suits a schedule.
            return count
        return -(-count * self.shares[replica] // self.replica_batch)

    @property
    def is_rearranged(self) -> bool:
        """Whether a run of ``start`` has been arranged again, so that its ranks may have moved."""
        is_started = self.machines is not None and self.address is None
        return is_started and self.parallel.sampling is not None and not self.parallel.is_tolerant

    @property
    def sampled_replicas(self) -> list[tuple[int, int]]:
        """The share and the micro-batches of each replica for which the batches are drawn."""
        text = self.parallel.sampling
        if text is None:
            return [(share, self.num_microbatches(k)) for k, share in enumerate(self.shares)]
        if re.fullmatch(r"([1-9]\d{0,8}:[1-9]\d{0,8}(,|$))+", text, re.ASCII):
            numbers = parse_counts(text.replace(":", ","), "parallel.sampling")
            if sum(numbers[::2]) == self.train.batch and max(numbers) <= BATCH_SIZE.most:
                return [*zip(numbers[::2], numbers[1::2], strict=True)]
        raise ConfigError(
            f"--parallel.sampling {text}: write shares with their micro-batches, such as 5:2,3:2, "
            f"with shares that add up to train.batch, which is {self.train.batch}"
        )

    def recompute_above(self, rank: int) -> int | None:
        """Return the tokens of a micro-batch whose activations a process keeps; None for all."""
        if self.train.recompute or self.train.offload:
            return 0
        if self.train.recompute_above is None:
            return None
        counts = parse_counts(self.train.recompute_above, "train.recompute-above")
        # A run may be resumed or evaluated on other processes than the numbers were meant for.
        return counts[rank] if len(counts) == self.processes else min(counts)

    @property
    def microbatch_rows(self) -> int:
        """The samples of the largest micro-batch."""
        return -(-self.replica_batch // self.pipeline.microbatches)

    @property
    def ranks(self) -> int:
        """The processes of one pipeline."""
        return self.parallel.pipeline or self.processes // self.pipelines

    @property
    def pipelines(self) -> int:
        """The number of parallel pipelines: one for each replica and tensor-parallel shard."""
        return self.parallel.data * self.parallel.tensor

    @property
    def processes(self) -> int:
        """All processes of a resolved configuration, over its machines."""
        return self.get_ranks((self.machines or 1) - 1).stop

    def get_ranks(self, machine: int) -> range:
        """Return the ranks on a machine of a resolved configuration."""
        if self.nprocs is None:
            return range(machine * (self.nproc or 1), (machine + 1) * (self.nproc or 1))
        counts = parse_counts(self.nprocs, "nprocs")
        return range(sum(counts[:machine]), sum(counts[: machine + 1]))

    def get_machine(self, rank: int) -> int:
        """Return the number of the machine that has ``rank``."""
        if self.nprocs is None:
            return rank // (self.nproc or 1)
        return sum(end <= rank for end in itertools.accumulate(parse_counts(self.nprocs, "nprocs")))

    @property
    def num_stages(self) -> int:
        """The number of stages of a resolved configuration."""
        assert self.pipeline.stages is not None, "the configuration is not resolved"
        return self.pipeline.stages


@dataclass(frozen=True)
class ResolvedConfig(Config):
    """The settings that a run goes by, as ``resolve`` and ``planned`` return them.

    Nothing rewrites them: ``dataclasses.replace`` raises an error, since it lacks ``is_final``.
    """

    is_final: dataclasses.InitVar[bool] = dataclasses.field(kw_only=True)

    def __post_init__(self, is_final: bool) -> None:
        assert self.pipeline.stages is not None, "the settings are not resolved"

    @classmethod
    def freeze(cls, config: Config, **changes: Any) -> ResolvedConfig:
        """Return validated settings as final, or with ``changes`` those of another run."""
        return cls(**vars(config) | changes, is_final=True)


def get_kinds(tasks: Collection[str]) -> list[str]:
    """The kinds of models that tasks have."""
    return [kind for kind, of in KINDS.items() if of in tasks]

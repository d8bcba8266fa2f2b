"""The settings of a training run: one frozen dataclass a section.

Every mistake is a ``ConfigError`` of one line that says what was found, where, and what to write
instead.
"""

from __future__ import annotations

import contextlib
import dataclasses
import re
from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path

from thinwire.console.errors import ConfigError as ConfigError
from thinwire.data.splits import RULES as RULES
from thinwire.train.settings.field import (
    FRACTION,
    NOT_NEGATIVE,
    POSITIVE,
    PROCESSES,
    SECONDS,
    Bounds,
)
from thinwire.train.settings.field import setting as setting
from thinwire.train.settings.kinds import CAUSAL as CAUSAL
from thinwire.train.settings.kinds import CLASSIFIER as CLASSIFIER
from thinwire.train.settings.kinds import IMAGE_CLASSIFIER as IMAGE_CLASSIFIER
from thinwire.train.settings.kinds import KINDS as KINDS
from thinwire.train.settings.kinds import LANGUAGE as LANGUAGE
from thinwire.train.settings.kinds import PRETRAINED as PRETRAINED
from thinwire.train.settings.kinds import SEQ2SEQ as SEQ2SEQ
from thinwire.train.settings.kinds import TEXTS as TEXTS
from thinwire.train.settings.kinds import TOKEN_CLASSIFIER as TOKEN_CLASSIFIER
from thinwire.train.settings.kinds import VISION as VISION
from thinwire.train.settings.traffic import TrafficConfig
from thinwire.train.settings.training import TrainConfig as TrainConfig

BY_EPOCHS = "default"  # the forward scheme that suits the number of epochs
BY_REPLICAS = "default"  # what suits what replicas average
AUTO = "auto"  # what suits links and stages, as they are measured
LAYERS = "layers"  # noted of gradients that are left open and may differ from layer to layer
QUANTIZED = ("int8", "nf4")
BY_TASK = "default"  # the optimizer that suits the task
BY_MODEL = "default"  # the schedule that suits the model
STEPS_AT_RISK = 100  # between checkpoints, where several machines train
PLUGIN_HELP = "a Python file that registers codecs, optimizers, …; may be given several times"
PUSH_HELP = "upload the exported folder to OWNER/NAME on the Hugging Face hub, private if it is new"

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


class Typed(str):
    """A value from the command line, which counts as asked for even if it is the default."""


def shortened(value: float) -> str:
    """A number as it is shown; of thousands of digits only how many there are."""
    if isinstance(value, int) and abs(value) >= 10**30:
        return f"a number of {len(str(abs(value)))} digits" if abs(value) < 10**4000 else "huge"
    return str(value)


@dataclass(frozen=True)
class ModelConfig:
    kind: str = setting(
        "gpt",
        "a GPT on text, a pretrained model that model.path names, or a network on images, which "
        "data.path names",
        tuple(KINDS),
    )
    path: str | None = setting(
        None,
        "a folder with config.json and safetensors, or the id of a model on the Hugging Face hub; "
        "of ResNets what thinwire shrink has written",
        tasks=(*PRETRAINED, VISION),
        per_machine=True,
        resumable=True,
    )
    dtype: str = setting(
        "float32",
        "of the weights; with lora, whose own are always float32, bfloat16 takes half the memory, "
        "and of the blocks int8 a quarter, nf4 a seventh",
        ("float32", "bfloat16", *QUANTIZED),
        tasks=PRETRAINED,
    )
    layers: int = setting(4, "transformer blocks, over all stages", tasks=(LANGUAGE,))
    dim: int = setting(
        128, "width of the residual stream, hence of what crosses a link", tasks=(LANGUAGE,)
    )
    heads: int = setting(4, "attention heads; dim is a multiple of it", tasks=(LANGUAGE,))
    context: int = setting(
        128,
        "tokens in a sample; of pretrained models at most; 0: as many as the model takes, but "
        "at most 1,024 where texts are packed",
        tasks=(LANGUAGE, *TEXTS),
        otherwise=dict.fromkeys(TEXTS, 0),
        bounds=NOT_NEGATIVE,
    )
    tied: bool = setting(False, "share the token embedding with the output head", tasks=(LANGUAGE,))
    dropout: float = setting(
        0.0,
        "dropout probability, of pretrained models wherever they have any",
        tasks=(LANGUAGE, *PRETRAINED),
        bounds=FRACTION,
    )
    revision: str | None = setting(
        None,
        "the branch, tag or commit of a model on the hub; none: its main branch",
        tasks=PRETRAINED,
    )

    @property
    def source(self) -> str:
        """The folder or id of the model, as ``Files`` takes it: ``OWNER/NAME@REVISION``."""
        assert self.path is not None
        is_on_hub = self.revision and not Path(self.path).is_dir()
        return f"{self.path}@{self.revision}" if is_on_hub else self.path


@dataclass(frozen=True)
class LoraConfig:
    rank: int | None = setting(
        None,
        "train adapters of this rank beside the layers, which stay as they are; none: all weights",
        tasks=PRETRAINED,
    )
    alpha: float = setting(
        16.0, "what adapters add is scaled by alpha / rank", tasks=PRETRAINED, bounds=POSITIVE
    )
    dropout: float = setting(
        0.0, "dropout probability before adapters", tasks=PRETRAINED, bounds=FRACTION
    )
    targets: str | None = setting(
        None,
        "layers to adapt: names such as q_proj,v_proj or all-linear,lm_head, or a regular "
        "expression for whole names; none: those that PEFT takes for the architecture",
        tasks=PRETRAINED,
    )
    modules_to_save: str | None = setting(
        None,
        "layers that are trained whole and saved with the adapter, such as embed_tokens,lm_head",
        tasks=PRETRAINED,
    )


def _weighted(entry: str) -> tuple[str, float]:
    path, _, weight = entry.rpartition(":")
    with contextlib.suppress(ValueError):
        if path and 0 < float(weight) < 1e12:
            return path, float(weight)
    raise ConfigError(f"--data.mix {entry}: write a path and a weight above 0, as chats.jsonl:3")


@dataclass(frozen=True)
class DataConfig:
    path: str | None = setting(
        None,
        "a UTF-8 text file or a folder of them; none: the Python language reference; of images a "
        "folder in the format of MNIST or of CIFAR's binary version, or one with a folder a class; "
        "for texts also tables, as .csv, .jsonl, .parquet or .xlsx, and what datasets has saved; "
        "an ending such as #train[:500] takes these rows",
        per_machine=True,
        resumable=True,
    )
    format: str | None = setting(
        None,
        "what files are read as; none: as what is in them",
        ("text", "csv", "tsv", "json", "jsonl", "parquet", "arrow", "xlsx"),
        tasks=(LANGUAGE, *TEXTS),
    )
    text: str | None = setting(
        None,
        "the column with the text or the conversation, or those of question and answer, as "
        "question,answer; none: found by their names, and by what is in them",
        tasks=TEXTS,
    )
    label: str | None = setting(
        None,
        "the column with the class, or with the tags of words; none: found in the same way",
        tasks=(CLASSIFIER, TOKEN_CLASSIFIER, IMAGE_CLASSIFIER, VISION),
    )
    classes: tuple[str, ...] = setting(
        (),
        "a class, to be given for each in the order of the model's outputs; none: those that the "
        "model has been trained to tell, else those of the data",
        tasks=(CLASSIFIER, TOKEN_CLASSIFIER),
    )
    loss: str = setting(
        "all",
        "the tokens that count: all; those of the assistant's messages; or, in rows with a prompt "
        "and a completion, those of the completion",
        ("all", "assistant", "completion"),
        tasks=(CAUSAL,),
    )
    pack: bool = setting(
        True,
        "texts that fit share a sample, without seeing each other; false: a sample for each text",
        tasks=(CAUSAL,),
    )
    validation: float | str = setting(
        0.05,
        "fraction of what is trained on that is kept for validation, for pretrained text models "
        "also 0; or a path to validate on, of pretrained models and pictures",
        bounds=FRACTION,
        per_machine=True,
    )
    seed: int = setting(
        0, "chooses which topics, files or images are kept for validation", bounds=NOT_NEGATIVE
    )
    size: int | None = setting(
        None,
        "images of a folder a class get so many pixels a side; none: all are of one size, or "
        "get that which a pretrained model knows",
        tasks=(VISION, IMAGE_CLASSIFIER),
        bounds=Bounds(1, 4096),
    )
    augment: str = setting(
        "none",
        "crop-flip: pad images by 4, crop at random, flip every other one",
        ("none", "crop-flip"),
        tasks=(VISION,),
    )
    variants: int = setting(
        0,
        "augmentations of an image that recur, one an epoch, as delta needs it; 0: always new ones",
        tasks=(VISION,),
        bounds=Bounds(0, 1 << 20),
    )

    date: str | None = setting(
        None,
        "The date that chat templates write, as 2026-01-31. Default: the day on which a run begins",
        tasks=(CAUSAL, CLASSIFIER),
    )
    rules: int = setting(
        RULES,
        "the version of the rules by which files become samples; a stored run keeps its own",
        bounds=Bounds(1, RULES),
    )
    mix: tuple[str, ...] = setting(
        (),
        "a data set and its weight among the records of an epoch, as chats.jsonl:3; to be given "
        "for each",
        tasks=TEXTS,
        per_machine=True,
        resumable=True,
    )
    chat_template: str | None = setting(
        None,
        "a file with a Jinja chat template, or the template itself, which replaces the "
        "tokenizer's and is exported",
        tasks=TEXTS,
    )

    long_texts: str | None = setting(
        None,
        "a text with more than model.context tokens loses its end, is split into several samples, "
        "or is dropped; none: split with packing, else truncated",
        ("truncate", "split", "drop"),
        tasks=(CAUSAL,),
    )

    def __post_init__(self) -> None:
        object.__setattr__(self, "classes", tuple(self.classes))  # JSON has lists
        entries = re.sub(r"(:[0-9.]+), *", "\\1\n", "\n".join(self.mix))  # also a.csv:3,b.csv:1
        object.__setattr__(self, "mix", tuple(entries.splitlines()))

    @property
    def weights(self) -> dict[str, float]:
        """The weight of each data set; 1 of ``path``, unless it is in the mix."""
        return ({self.path: 1.0} if self.path else {}) | dict(map(_weighted, self.mix))

    @property
    def held_out(self) -> float:
        """The fraction that is kept for validation; 0 where another path is validated on."""
        return self.validation if isinstance(self.validation, int | float) else 0.0

    @property
    def validation_path(self) -> str | None:
        """The other path that is validated on, if there is one."""
        return self.validation if isinstance(self.validation, str) else None


@dataclass(frozen=True)
class LinkConfig:
    rate: str = setting(
        "100mbit",
        "Emulated bit rate for each direction and host, or none. On several machines nothing is "
        "emulated by default",
        otherwise={"address": "none"},
    )
    latency: str = setting("5ms", "emulated one-way latency, if the rate is emulated")
    transport: str = setting(
        "gloo", "what carries the bytes; memory: all stages in one process", ("gloo", "memory")
    )
    interface: str | None = setting(
        None, "this machine's, as wg0; none: by the route", per_machine=True
    )
    ports: str | None = setting(
        None,
        "where start and join listen, as 29500-29510; none: start at 29500, ranks anywhere",
        per_machine=True,
    )


@dataclass(frozen=True)
class PlanConfig:
    forward: str = setting(
        BY_EPOCHS,
        "codec or scheme of the activations; auto: what the links need; default: delta(int4) from "
        "3 epochs on, "
        "or from 2 on where a frozen stage can rest; else tile, of text what tokens do not tell",
    )
    backward: str = setting("int8", "codec or scheme of the gradients; auto: what the links need")
    gradients: str = setting(
        BY_REPLICAS,
        "what replicas average their parameters' gradients in, or with parallel.sync_every what "
        "they have learned, as local(int4,every=20) does too; default: "
        "int4:symmetric,round=stochastic, or ef(int4:symmetric); auto, auto:lgreco, auto:gravac, "
        "auto:accordion: as little as training bears",
    )
    edges: str | None = setting(
        None, "other schemes for single edges, by the stage before them: 0: off; 1: int8 / int4"
    )
    auto: str = setting(
        "",
        "which of forward, backward and gradients are chosen by what links and stages take; "
        "--forward auto, --backward auto and --gradients auto say so too",
    )
    tied: str | None = setting(
        None,
        "what processes that share a matrix, as a tied embedding, sum its gradient in; none: "
        "ef(int4:symmetric), or where backward is raw, bf16 or fp16 the same",
    )
    dense_steps: int = setting(
        0, "steps before compression begins, which fill what schemes keep", bounds=NOT_NEGATIVE
    )
    dense_epochs: int = setting(
        0, "the same in epochs; the later of the two counts", bounds=NOT_NEGATIVE
    )
    merge: int = setting(
        0,
        "tokens of a vision transformer that are merged away before each link, as --forward "
        "merge:64+int4 says too",
        tasks=(IMAGE_CLASSIFIER,),
        bounds=NOT_NEGATIVE,
    )


@dataclass(frozen=True)
class ParallelConfig:
    inprocess: bool = setting(
        False, "all stages in one process, as a debugger wants them: link.transport memory"
    )
    pipeline: int | None = setting(
        None,
        "processes that hold one replica of the model; none: nproc / parallel.data",
        bounds=PROCESSES,
    )
    data: int = setting(1, "replicas of the model, which share each batch", bounds=PROCESSES)
    shards: str = setting(
        "fixed",
        "samples of a replica: the same ones in all epochs, as delta needs it, or any",
        ("fixed", "shuffled"),
    )
    sync_every: int | None = setting(
        None,
        "replicas train by themselves, and average what they have learned every so many steps "
        "(DiLoCo); none: their gradients in every step",
    )
    outer_lr: float | None = setting(
        None,
        "of that average, with sync_every: how far to go along it; none: 0.7, or as suits",
        bounds=POSITIVE,
    )
    outer_momentum: float | None = setting(
        None,
        "of the same, Nesterov's; none: 0.9, or as suits; 0 with outer_lr 1: local SGD",
        bounds=FRACTION,
    )
    overlap: int = setting(
        0,
        "with sync_every: steps that are taken while an exchange goes on, and don't wait for it",
        bounds=NOT_NEGATIVE,
    )
    fragments: int = setting(
        1, "with sync_every: parts of the model that are exchanged in turn, so that none is large"
    )
    sync_seconds: float | str | None = setting(
        None,
        "with sync_every, for machines of unequal speed: a replica leaves out the steps of a round "
        "that it can't take in so many seconds, and counts for less; auto: as long as the fastest "
        "one needs; none: all take every step",
        bounds=SECONDS,
    )
    keep_going: bool = setting(
        False, "in gossip, go on without a replica whose process ends, unless it is the first"
    )
    tensor: int = setting(
        1, "processes that share the matrices of each stage", tasks=(LANGUAGE,), bounds=PROCESSES
    )


@dataclass(frozen=True)
class RefConfig:
    budget: str | None = setting(
        None,
        "RAM of a rank for references, as 2gb, the rest on disk; none: all in RAM",
        per_machine=True,
    )
    disk: str | None = setting(
        None,
        "disk of a rank for references, as 10gb; 0: in RAM alone; none: what they take",
        per_machine=True,
    )


@dataclass(frozen=True)
class PipelineConfig:
    schedule: str = setting(
        BY_MODEL,
        "the order of the micro-batches; default: Ahead1F1B, or V1F1B where less is sent if "
        "the first stage and the last, which share a matrix, are in one process; 1F1B or LoopedBFS "
        "if the micro-batches make no equal rounds",
        (BY_MODEL, *SCHEDULES),
    )
    stages: int | None = setting(None, "stages of the model; none: nproc × stages_per_rank")
    cuts: str | None = setting(
        None,
        "cut after so many blocks, as 3,5, or of a ResNet after these layers or blocks, as "
        "layer1,layer2.0; none: into stages of equal compute",
    )
    stages_per_rank: int | None = setting(
        None, "stages in a process; none: 1, with ZBV and V1F1B 2"
    )
    microbatches: int = setting(
        8, "parts into which a batch is cut; unless it is given, fewer where the batch is small"
    )
    window: int = setting(8, "receives posted ahead on each link")
    deadline: float = setting(
        60.0, "seconds without a message after which a link is given up", bounds=SECONDS
    )
    first_deadline: float = setting(300.0, "the same for the first step", bounds=SECONDS)
    skip_frozen: bool = setting(
        True, "frozen stages neither compute nor send what the next link's ends remember"
    )
    ahead: int | None = setting(
        None,
        "with Ahead1F1B, forward passes that a stage runs ahead for each stage after it; none: as "
        "links, compute and memory suggest",
    )
    coding: str = setting(
        "host",
        "where a stage on a GPU codes its links and keeps references; device is used only on a "
        "CUDA device that gives the same bytes as the CPU",
        ("host", "device"),
        per_machine=True,
    )
    #: Whether the schedule of a resolved configuration may still become V1F1B; no setting.
    is_open: bool = dataclasses.field(default=False, compare=False)


@dataclass(frozen=True)
class CheckpointConfig:
    every: int | None = setting(
        None,
        "steps between two checkpoints; none: one when the run is stopped, one at its end; with "
        f"several machines {STEPS_AT_RISK}, since a link may be lost",
    )
    dir: str | None = setting(
        None,
        "where this machine keeps the parts of its ranks; none: the run folder",
        per_machine=True,
    )
    copy: bool = setting(True, "with start, copy the others' parts to the starting machine")
    copy_references: str = setting(
        "auto",
        "whether these copies include references; auto: while they take under a minute of the "
        "link; always: even the copy at the end of a run is whole, not only its weights",
        ("auto", "always", "never"),
    )
    #: Whether ``every`` was given, rather than left to its default; no setting.
    is_given: bool = dataclasses.field(default=False, compare=False)


@dataclass(frozen=True)
class Config:
    """All settings; ``resolved`` fills in those that depend on others."""

    model: ModelConfig = ModelConfig()
    lora: LoraConfig = LoraConfig()
    data: DataConfig = DataConfig()
    train: TrainConfig = dataclasses.field(default=TrainConfig())
    link: LinkConfig = LinkConfig()
    plan: PlanConfig = PlanConfig()
    traffic: TrafficConfig = dataclasses.field(default=TrafficConfig(), kw_only=True)
    parallel: ParallelConfig = ParallelConfig()
    ref: RefConfig = RefConfig()
    pipeline: PipelineConfig = PipelineConfig()
    checkpoint: CheckpointConfig = CheckpointConfig()
    nproc: int | None = setting(
        None,
        "processes to start on each machine, each with its stages; none: 1 on each of several "
        "machines, else 2 a pipeline, with pipeline.cuts as many as it takes, or 1 with "
        "link.transport memory",
        bounds=PROCESSES,
        resumable=True,
    )
    machines: int | None = setting(
        None,
        "machines that train together; type the same line on each; none: 2 with address",
        bounds=PROCESSES,
        resumable=True,
    )
    address: str | None = setting(
        None,
        "where they meet: the name or IP address of one of them, which shows the output, with a "
        "port if it is not 29500, as office:29600",
        per_machine=True,
        resumable=True,
    )
    threads: int | None = setting(
        None,
        "torch's threads in a process; none: OMP_NUM_THREADS, else an equal share of the cores "
        "that are idle when the run begins",
        bounds=PROCESSES,
        per_machine=True,
        resumable=True,
    )
    device: str = setting(
        "cpu",
        "where this machine's stages compute: cpu, cuda, cuda:N, mps or xpu; auto takes an "
        "accelerator if there is one",
        per_machine=True,
        resumable=True,
    )
    out: str | None = setting(None, "the run folder; none: a new one under runs/", per_machine=True)
    plugin: tuple[str, ...] = setting((), PLUGIN_HELP, per_machine=True, resumable=True)
    compare: bool = setting(False, "run uncompressed fp32 and bf16 as well, and compare")
    json: bool = setting(
        False, "print the summary as one JSON document on stdout", per_machine=True, resumable=True
    )
    export_to: str | None = setting(
        None,
        "a new folder for the trained model, or with lora its adapter, and a model card",
        resumable=True,
    )
    push: str | None = setting(None, PUSH_HELP, resumable=True)
    log: str | None = setting(
        None, "also log to tensorboard, wandb or trackio, as tensorboard,wandb", resumable=True
    )
    trace: int | None = setting(
        None,
        "write so many steps of all ranks to trace.json, for Perfetto",
        bounds=Bounds(1, 1000),
        resumable=True,
    )

    def __post_init__(self) -> None:
        object.__setattr__(self, "plugin", tuple(self.plugin))  # JSON has lists

    @property
    def narrows(self) -> bool:
        """Whether the embedding and the head are stored in bfloat16, beside quantized blocks."""
        return self.model.dtype in QUANTIZED and self.data.rules > 3

    @property
    def is_on_cpu(self) -> bool:
        """Whether this machine's stages compute on its CPU; for ``auto`` this imports torch."""
        if self.device != "auto":
            return self.device == "cpu"
        from thinwire import devices

        return devices.kind_of(self.device) == "cpu"

    @property
    def replica_batch(self) -> int:
        """The samples of a step in each replica."""
        return self.train.batch // self.parallel.data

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
        """The pipelines side by side: one for each replica and each slice of the matrices."""
        return self.parallel.data * self.parallel.tensor

    @property
    def processes(self) -> int:
        """All processes of a resolved configuration, over its machines."""
        return (self.nproc or 1) * (self.machines or 1)

    @property
    def num_stages(self) -> int:
        """The number of stages of a resolved configuration."""
        assert self.pipeline.stages is not None, "the configuration is not resolved"
        return self.pipeline.stages


def kinds_of(tasks: Collection[str]) -> list[str]:
    """The kinds of models that tasks have."""
    return [kind for kind, of in KINDS.items() if of in tasks]

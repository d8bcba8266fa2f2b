"""The settings of a training run: one frozen dataclass a section.

Every mistake is a ``ConfigError`` of one line that says what was found, where, and what to write
instead.
"""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import re
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from thinwire.app.config.field import (
    FRACTION,
    NOT_NEGATIVE,
    POSITIVE,
    PROCESSES,
    SECONDS,
    Bounds,
    PathKind,
    Role,
)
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
from thinwire.app.config.traffic import TrafficConfig
from thinwire.app.config.training import TrainConfig as TrainConfig
from thinwire.app.data.rules import RULES as RULES
from thinwire.app.data.rules import switches
from thinwire.utils.console.errors import ConfigError as ConfigError
from thinwire.utils.weight_formats import FORMATS

BY_EPOCHS = "default"  # the forward scheme that suits the number of epochs
BY_FORWARD = "default"  # the backward codec that suits the forward scheme
BY_REPLICAS = "default"  # the exchange that suits gradients or local steps
AUTO = "auto"  # chosen by measuring the links and the stages
LAYERS = "layers"  # in plan.auto: the codec of the gradients may differ from layer to layer
QUANTIZED = tuple(FORMATS)
BY_TASK = "default"  # the optimizer that suits the task
BY_MODEL = "default"  # the schedule that suits the model
JOINED = "any"  # the address of a run whose machines are told where to dial by its coordinator
STEPS_AT_RISK = 100  # between checkpoints, where several machines train
MICROBATCH_TOKENS = 512  # A large model keeps a GPU about 90 % busy with so many.
MAX_KL = 0.005  # The default budgets of one link do about 0.004 on SmolLM2.
PLUGIN_HELP = "A Python file that registers codecs, optimizers or the like; it may be repeated"
PUSH_HELP = "Upload the exported folder to OWNER/NAME on the Hugging Face hub, private if it is new"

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
class ModelConfig:
    kind: str = setting(
        "gpt",
        "The kind of model: the built-in GPT, a pretrained model named by model.path, or a ResNet "
        "for images",
        tuple(KINDS),
    )
    path: str | None = setting(
        None,
        "A folder with config.json and safetensors, or a model id on the Hugging Face hub. For a "
        "ResNet, the output of thinwire shrink",
        tasks=(*PRETRAINED, VISION),
        per_machine=True,
        resumable=True,
        path=PathKind.INPUT,
    )
    dtype: str = setting(
        "float32",
        "The dtype of the base weights, with LoRA. bfloat16 halves their memory; int8, int6, int5 "
        "and nf4 quantize the transformer blocks. LoRA weights stay float32",
        ("float32", "bfloat16", *QUANTIZED),
        tasks=PRETRAINED,
        role=Role.RECIPE,
    )
    layers: int = setting(
        4, "The number of transformer blocks in all stages together", tasks=(LANGUAGE,)
    )
    dim: int = setting(
        128,
        "The hidden size, which is also the width of the activations that cross a link",
        tasks=(LANGUAGE,),
    )
    heads: int = setting(
        4, "The number of attention heads, which must divide model.dim", tasks=(LANGUAGE,)
    )
    context: int = setting(
        128,
        "The sequence length in tokens; for pretrained models, the maximum. 0 takes the model's "
        "limit, or 8,192 if it has none, but at most 1,024 with packing",
        tasks=(LANGUAGE, *TEXTS),
        otherwise=dict.fromkeys(TEXTS, 0),
        bounds=NOT_NEGATIVE,
        role=Role.RECIPE,
    )
    tied: bool = setting(False, "Tie the token embedding to the output head", tasks=(LANGUAGE,))
    dropout: float = setting(
        0.0,
        "The dropout probability. In a pretrained model it replaces all of the model's own",
        tasks=(LANGUAGE, *PRETRAINED),
        bounds=FRACTION,
    )
    revision: str | None = setting(
        None,
        "The branch, tag or commit of a model on the hub. Default: its main branch",
        tasks=PRETRAINED,
    )
    commit: str | None = setting(
        None,
        "The commit from which a run reads its model on the hub. Default: the one that "
        "model.revision names when the run begins",
        resumable=True,
        per_machine=True,
    )

    @property
    def source(self) -> str:
        """The folder or id of the model, as ``Files`` takes it: ``OWNER/NAME@REVISION``."""
        assert self.path is not None
        model, _, suffix = self.path.partition("@")
        revision = self.commit or self.revision
        is_folder = Path(self.path).is_dir() or Path(self.path).is_absolute()
        if not revision or is_folder:
            return self.path
        from thinwire.utils.hub_cache import is_commit  # Most commands need none of its imports.

        # A commit that is typed behind the id is meant, and checked against that of the run.
        return self.path if is_commit(suffix) else f"{model}@{revision}"


@dataclass(frozen=True)
class LoraConfig:
    rank: int | None = setting(
        None,
        "Train LoRA adapters of this rank and freeze the other weights. Default: full fine-tuning",
        tasks=PRETRAINED,
        role=Role.RECIPE,
    )
    alpha: float = setting(
        16.0,
        "The output of an adapter is scaled by alpha / rank",
        tasks=PRETRAINED,
        bounds=POSITIVE,
        role=Role.RECIPE,
    )
    dropout: float = setting(
        0.0, "The dropout probability on the inputs of adapters", tasks=PRETRAINED, bounds=FRACTION
    )
    targets: str | None = setting(
        None,
        "The layers to adapt: names such as q_proj,v_proj or all-linear,lm_head, or a regular "
        "expression for whole names. Default: PEFT's for the architecture",
        tasks=PRETRAINED,
        role=Role.RECIPE,
    )
    modules_to_save: str | None = setting(
        None,
        "Layers that are trained in full and saved with the adapter, such as embed_tokens,lm_head",
        tasks=PRETRAINED,
    )
    tokens: str | None = setting(
        None,
        "The ids of tokens whose rows of the embedding and the head are trained too, such as 1,2. "
        "Default: none, but finetune takes those that the model has never learned to write",
        tasks=(CAUSAL,),
        role=Role.RECIPE,
    )
    adapter: str | None = setting(
        None,
        "A LoRA adapter to train further, as a folder or an id on the hub. It decides the base "
        "model and the other settings of LoRA",
        tasks=PRETRAINED,
        resumable=True,
        path=PathKind.FIRST_INPUT,
    )
    layout: str | None = setting(
        None,
        "Further entries of PEFT's LoraConfig as JSON, such as rank_pattern or "
        "layers_to_transform. Default: those of lora.adapter",
        tasks=PRETRAINED,
    )

    @property
    def token_ids(self) -> list[int]:
        """The ids of ``tokens`` in ascending order. Raises ConfigError."""
        if self.tokens is None:
            return []
        words = self.tokens.replace(",", " ").split()
        if not words or not all(w.isascii() and w.isdecimal() and len(w) < 10 for w in words):
            raise ConfigError(f"--lora.tokens {self.tokens}: write the ids of tokens, such as 1,2")
        return sorted({int(word) for word in words})


def _parse_weighted(entry: str) -> tuple[str, float]:
    path, _, weight = entry.rpartition(":")
    with contextlib.suppress(ValueError):
        if path and 0 < float(weight) < 1e12:
            return path, float(weight)
    raise ConfigError(f"--data.mix {entry}: write a path and a weight above 0, as chats.jsonl:3")


#: The ``data.validation`` with which ``thinwire eval`` scores all of data that have no such split.
WHOLE = "<whole>"


@dataclass(frozen=True)
class DataConfig:
    path: str | None = setting(
        None,
        "A file, a folder, a pattern or a data set on the hub, with texts, tables or images. An "
        "ending such as #train[:500] selects rows. Default: the Python language reference",
        per_machine=True,
        resumable=True,
        path=PathKind.DATA,
    )
    format: str | None = setting(
        None,
        "The format of the files. Default: detected from their content",
        ("text", "csv", "tsv", "json", "jsonl", "parquet", "arrow", "xlsx"),
        tasks=(LANGUAGE, *TEXTS),
    )
    text: str | None = setting(
        None,
        "The column with the text or the conversation, or two columns such as question,answer. "
        "Default: detected from names and content",
        tasks=TEXTS,
    )
    label: str | None = setting(
        None,
        "The column with the class, or with the tags of words. Default: detected from names and "
        "content",
        tasks=(CLASSIFIER, TOKEN_CLASSIFIER, IMAGE_CLASSIFIER, VISION),
    )
    classes: tuple[str, ...] = setting(
        (),
        "A class; repeat the option for each, in the order of the model's outputs. Default: the "
        "model's own classes, else those in the data",
        tasks=(CLASSIFIER, TOKEN_CLASSIFIER),
    )
    loss: str = setting(
        "all",
        "The tokens that the loss counts: all, those of the assistant's messages, or those of the "
        "completion in rows with a prompt and a completion",
        ("all", "assistant", "completion"),
        tasks=(CAUSAL,),
        role=Role.RECIPE,
    )
    pack: bool = setting(
        True,
        "Pack several texts into one sample, without attention between them. With false, each "
        "text is a sample",
        tasks=(CAUSAL,),
        otherwise={"dpo": False},
        role=Role.RECIPE,
    )
    validation: float | str = setting(
        0.05,
        "The fraction of the training data to hold out for validation or, except for the built-in "
        "GPT, a path to validation data. With a pretrained text model, 0 turns validation off",
        bounds=FRACTION,
        per_machine=True,
        role=Role.RECIPE,
        path=PathKind.DATA,
    )
    seed: int = setting(0, "The seed that chooses the validation split", bounds=NOT_NEGATIVE)
    size: int | None = setting(
        None,
        "Resize images to this many pixels a side. Default: their common size, or the size that a "
        "pretrained model expects",
        tasks=(VISION, IMAGE_CLASSIFIER),
        bounds=Bounds(1, 4096),
    )
    augment: str = setting(
        "none",
        "With crop-flip, images are padded by 4 pixels, cropped at random, and flipped half of "
        "the time",
        ("none", "crop-flip"),
        tasks=(VISION,),
    )
    variants: int = setting(
        0,
        "The number of augmentations of each image that recur, one in each epoch, which delta "
        "needs. With 0 they are always new",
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
        "The version of the rules by which files become samples. A stored run keeps its own",
        bounds=Bounds(1, RULES),
    )
    mix: tuple[str, ...] = setting(
        (),
        "A data set and its sampling weight, such as chats.jsonl:3; repeat the option for each",
        tasks=TEXTS,
        per_machine=True,
        resumable=True,
        path=PathKind.WEIGHTED_DATA,
    )
    chat_template: str | None = setting(
        None,
        "A Jinja chat template, or a file with one. It replaces the tokenizer's, and is exported",
        tasks=TEXTS,
        path=PathKind.FIRST_INPUT,
    )
    chat_template_kwargs: str | None = setting(
        None,
        "Arguments for the chat template, as JSON or as reasoning_effort=low,name=value. The "
        "exported template has them as its defaults",
        tasks=(CAUSAL,),
    )
    system: str | None = setting(
        None,
        "The system prompt of the chats and pairs that have none. Default: that of the adapter "
        "that is trained further; none turns it off",
        tasks=(CAUSAL,),
    )
    thinking: str | None = setting(
        None,
        "Whether chats are written with the template's thinking on or off. Default: on for chats "
        "with reasoning, and off for others",
        ("on", "off", "per-chat"),
        tasks=(CAUSAL,),
    )

    long_texts: str | None = setting(
        None,
        "How to handle a text of more than model.context tokens. Default: split, but truncate "
        "a conversation that is not packed",
        ("truncate", "split", "drop"),
        tasks=(CAUSAL,),
    )
    turns: str = setting(
        "each",
        "With each, every answer of a chat is trained behind the prompt that a chat program sends "
        "for it. With whole, a chat is written once, as TRL does",
        ("each", "whole"),
        tasks=(CAUSAL,),
    )
    own: bool = setting(
        False,
        "Each machine holds whole replicas, and trains on its own data, which never leaves it",
        tasks=(CAUSAL,),
    )
    max_pixels: int = setting(
        768 * 768,
        "About the most pixels that the model sees of an image in a chat. Exports keep the limit, "
        "and pass it on. With 0, columns of images are left out",
        tasks=(CAUSAL,),
        bounds=Bounds(0, 1 << 26),
    )
    raise_pixels: bool = setting(
        False,
        "Take the image processor's largest setting within `max_pixels`, also above its own. "
        "Giving `max_pixels` turns this on",
        tasks=(CAUSAL,),
    )
    estimate_lengths: bool = setting(
        False,
        "Tokenize large data during training, and cut them into samples by estimated lengths, "
        "which loses some of their text. Runs of earlier releases resume so",
        tasks=(CAUSAL,),
    )
    #: If the paths name a run's copy of its data, its folder and that of the originals; no setting.
    copied_from: Sequence[str] = dataclasses.field(default=(), compare=False, repr=False)
    #: With ``own``, the number of targets in each sample of each replica; no setting.
    own_targets: Sequence[Sequence[int]] = dataclasses.field(default=(), compare=False, repr=False)
    #: With ``own``, the ``Rotation`` of each replica as JSON values; no setting.
    own_rotations: Sequence[Any] = dataclasses.field(default=(), compare=False, repr=False)
    #: The hashes of the records that a stored run holds out, whatever the seed says; no setting.
    pinned: Sequence[int] = dataclasses.field(default=(), compare=False, repr=False)
    #: The digests that the same files had in a stored run, before a mend of reading; no setting.
    earlier_digests: Sequence[str] = dataclasses.field(default=(), compare=False, repr=False)
    #: Whether to mix as releases up to 2b6fd98b did, only to recognize their digest; no setting.
    mixes_unevenly: bool = dataclasses.field(default=False, compare=False, repr=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "classes", tuple(self.classes))  # JSON has lists
        entries = re.sub(r"(:[0-9.]+), *", "\\1\n", "\n".join(self.mix))  # also a.csv:3,b.csv:1
        object.__setattr__(self, "mix", tuple(entries.splitlines()))
        # Neither TOML nor a tokenizer takes a lone surrogate.
        if re.search("[\ud800-\udfff]", self.system or ""):
            raise ConfigError("the system prompt is not UTF-8; set another with --data.system")

    @property
    def weights(self) -> dict[str, float]:
        """The weight of each data set; 1 of ``path``, unless it is in the mix."""
        return ({self.path: 1.0} if self.path else {}) | dict(map(_parse_weighted, self.mix))

    @property
    def held_out(self) -> float:
        """The fraction that is kept for validation; 0 where another path is validated on."""
        return self.validation if isinstance(self.validation, int | float) else 0.0

    @property
    def validation_path(self) -> str | None:
        """The other path that is validated on, if there is one."""
        return self.validation if isinstance(self.validation, str) and not self.is_whole else None

    @property
    def is_whole(self) -> bool:
        """Whether the data are only evaluated, so that all of them are validation samples."""
        return self.validation == WHOLE

    @property
    def reading_rules(self) -> int:
        """The rules by which files become tokens: today's for data that are only evaluated."""
        return RULES if self.is_whole else self.rules


@dataclass(frozen=True)
class LinkConfig:
    rate: str = setting(
        "100mbit",
        "Emulated bit rate for each direction and host, or none. On several machines nothing is "
        "emulated by default",
        otherwise={"address": "none"},
    )
    latency: str = setting("5ms", "The emulated one-way latency, if link.rate is emulated")
    transport: str = setting(
        "gloo",
        "The transport between stages. With memory, all stages run in one process",
        ("gloo", "memory"),
        role=Role.PROCESSES,
    )
    interface: str | None = setting(
        None,
        "The network interface of this machine, such as wg0. Default: chosen by the route",
        per_machine=True,
    )
    ports: str | None = setting(
        None,
        "The ports on which start and join listen, such as 29500-29510. Default: 29500 for start, "
        "and any port for the ranks",
        per_machine=True,
    )


@dataclass(frozen=True)
class PlanConfig:
    forward: str = setting(
        BY_EPOCHS,
        "The codec or scheme of the activations; auto chooses by the measured links. For a "
        "pretrained text model, the default is predicted(entropy:3.2,by=token,weighted), with "
        "more bits for more links, and a delta scheme with fewer after the first epoch. "
        "Otherwise it is delta(int4) from 3 epochs on (from 2 if frozen "
        "stages can be skipped), and else tile, for the built-in GPT with a per-token prediction",
        role=Role.CODECS,
    )
    backward: str = setting(
        "int8",
        "The codec or scheme of the activations' gradients; auto chooses by the measured links. "
        "default is tokenwise:1.9 or more if the activations use entropy, and int8 otherwise",
        otherwise=dict.fromkeys(TEXTS, BY_FORWARD),
        role=Role.CODECS,
    )
    gradients: str = setting(
        BY_REPLICAS,
        "The codec or exchange with which replicas average gradients, or their local steps; "
        "local(int4,every=20) also sets parallel.sync_every. The default is "
        "int4:symmetric,round=stochastic, or ef(int4:symmetric) for local steps. auto, "
        "auto:lgreco, auto:gravac and auto:accordion adapt the compression during training",
        role=Role.EXCHANGE,
    )
    edges: str | None = setting(
        None,
        "Other schemes for single links, numbered by the stage before them, such as '0: off; 1: "
        "int8 / int4'",
        role=Role.STAGES,
    )
    auto: str = setting(
        "",
        "Which of forward, backward and gradients are chosen automatically; --forward auto and "
        "the like set this too",
    )
    tied: str | None = setting(
        None,
        "The codec for tied weights. raw, bf16 and fp16 also apply to the used rows of a tied "
        "embedding; any other exchange sums its whole gradient. Default: int8 for rows and "
        "ef(int4:symmetric) for whole gradients, or the links' codec if that is raw, bf16 or fp16",
    )
    dense_steps: int = setting(
        0,
        "The number of uncompressed steps at the start, which initialize the state of the schemes",
        bounds=NOT_NEGATIVE,
    )
    dense_epochs: int = setting(
        0,
        "The number of uncompressed epochs at the start; the later of this and plan.dense_steps "
        "applies",
        bounds=NOT_NEGATIVE,
    )
    merge: int = setting(
        0,
        "The number of tokens that a vision transformer merges away before each link; --forward "
        "merge:64+int4 sets it too",
        tasks=(IMAGE_CLASSIFIER,),
        bounds=NOT_NEGATIVE,
    )
    difference: str | None = setting(
        None,
        "With --dpo, the codec in which the reference's activations are sent, as their difference "
        "from the policy's. Default: entropy with 1.8 bits fewer than plan.forward has, but at "
        "least 1.4, and exact on exact links",
        tasks=(CAUSAL,),
    )
    max_kl: float | None = setting(
        MAX_KL,
        "The KL divergence for a token above which the default budgets of activations get up to 2 "
        "bits more; none, which is the default if --forward names a codec, only measures it",
        tasks=(CAUSAL,),
        bounds=POSITIVE,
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
class RefConfig:
    budget: str | None = setting(
        None,
        "The RAM that a rank may use for references, such as 2gb; the rest goes to disk. Default: "
        "all stay in RAM, or with a default budget of bits up to two fifths of the free RAM",
        per_machine=True,
    )
    disk: str | None = setting(
        None,
        "The disk space that a rank may use for references, such as 10gb; 0 keeps them in RAM "
        "only. Default: no limit but the free space",
        per_machine=True,
    )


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
        None, "The number of pipeline stages. Default: nproc × stages_per_rank", role=Role.STAGES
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
        role=Role.STAGES,
    )
    microbatches: int = setting(
        8,
        "The number of micro-batches in a step. Unless it is given, a small batch gets fewer, and "
        "a pretrained text model gets as many as pipeline.microbatch_tokens makes",
        role=Role.MEMORY,
    )
    window: int = setting(8, "The number of receives that are posted ahead on each link")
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
        role=Role.SCHEDULE,
    )
    first_ahead: int | None = setting(
        None,
        "The depth with which Ahead1F1B begins, until real steps suggest another. Default: 2, or "
        "that of the arrangement",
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


@dataclass(frozen=True)
class CheckpointConfig:
    every: int | None = setting(
        None,
        "The number of steps between checkpoints, beside those by checkpoint.minutes. Default: "
        "100 on several machines",
    )
    dir: str | None = setting(
        None,
        "The folder for the checkpoint shards of this machine's ranks. Default: the run folder",
        per_machine=True,
        path=PathKind.OUTPUT,
    )
    copy: bool = setting(
        True,
        "With --nodes, copy the checkpoint shards of the other machines to the starting machine",
    )
    copy_references: str = setting(
        "auto",
        "Whether checkpoint copies include cached activations. With auto they do if that takes "
        "under a minute; with always, even the copy at the end of a run is a whole checkpoint",
        ("auto", "always", "never"),
    )
    minutes: float | None = setting(
        10.0,
        "The time after which a checkpoint is saved, if none has been; none saves only by steps",
        bounds=POSITIVE,
    )
    copy_adapter: bool = setting(
        True,
        "With --nodes, send the whole adapter to one other machine now and then, as a backup; "
        "without an adapter, the trained weights if they have up to 1 GB. It needs checkpoint.copy",
    )
    keep_references: bool | None = setting(
        None,
        "Whether a complete run keeps its cached activations, for training longer. Default: only "
        "if checkpoint.every is given, or checkpoint.copy_references is always",
    )

    @property
    def keeps_references(self) -> bool:
        """Whether a complete run keeps its references."""
        if self.keep_references is not None:
            return self.keep_references
        return self.every is not None or self.copy_references == "always"


@dataclass(frozen=True)
class Config:
    """All settings, as ``compose`` makes them; ``resolve`` fills in those that depend on others."""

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
        "Show every wait, the reason for each choice, and the table of all traffic",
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
        return KINDS[self.model.kind] == CAUSAL and not self.data.estimate_lengths

    def with_estimated_lengths(self) -> Config:
        """Return the settings of a job that trains nothing, for which a sample of large data is
        enough."""
        is_causal = KINDS[self.model.kind] == CAUSAL
        return self.replace_data(dataclasses.replace(self.data, estimate_lengths=is_causal))

    @property
    def has_bf16_vocab(self) -> bool:
        """Whether the embedding and the head are stored in bfloat16, beside quantized blocks."""
        return self.model.dtype in QUANTIZED and switches(self.data.rules).narrows_beside_quantized

    @property
    def uses_fastest_dtype(self) -> bool:
        """Whether each accelerator multiplies in the dtype that is fastest on it."""
        is_default = self.has_bf16_vocab and switches(self.data.rules).suits_dtype_to_device
        return self.train.precision == "fastest" or (self.train.precision == "auto" and is_default)

    @property
    def needs_padding(self) -> bool:
        """Whether an edge is left to torch's own operations, which take one shape only."""
        return self.plan.forward == "off" or "off" in (self.plan.edges or "")

    @property
    def has_own_widths(self) -> bool:
        """Whether each micro-batch is only as wide as its longest text.

        A run that began with earlier rules keeps its arithmetic, unless it asks for the new one.
        """
        is_default = switches(self.data.rules).trims_microbatches
        is_asked = is_default or self.pipeline.microbatch_tokens is not None
        return is_asked and KINDS[self.model.kind] in TEXTS and not self.needs_padding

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
            if sum(numbers[::2]) == self.train.batch:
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

"""The interface of a task, with its data and its models.

A task defines which data are read, which models take them, how these are split into pipeline
stages, and the loss. ``registry`` lists the tasks; a new task is a subclass of ``Task``. Nothing
here imports torch before data are read.
"""

from __future__ import annotations

import contextlib
import dataclasses
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextvars import ContextVar
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple, Self, TypeVar

from thinwire.app.config.config import BY_REPLICAS, ConfigError
from thinwire.app.data.table import LeftOut
from thinwire.app.runs import kept_data, kept_samples
from thinwire.app.tasks import cuts
from thinwire.app.tasks.limits import IGNORED as IGNORED
from thinwire.utils.console.words import printable

NO_LIMIT = 1 << 30  # the positions of a model that takes texts of any length

if TYPE_CHECKING:
    import numpy as np
    import torch
    from torch import Tensor, nn

    import thinwire as tw
    from thinwire.app.config.config import Config
    from thinwire.app.data.record import Record
    from thinwire.app.tasks.batches import Splits
    from thinwire.app.tasks.image_set import ImageSet
    from thinwire.app.tasks.stage import BuiltInStage
    from thinwire.models.generate.messages import Sampling


class Undivided(ConfigError):
    """Raised for a model that can't be cut, but may run whole in each process.

    Attributes:
        cause: The message without the ``options`` that follow it.
    """

    def __init__(self, cause: str, options: str) -> None:
        super().__init__(f"{cause}: {options}")
        self.cause = printable(cause)


class TooFewBlocks(ConfigError):
    """Raised for a model that has fewer blocks than the run has stages."""


class Data(ABC):
    """All data of a run, which are the same on every rank.

    Attributes:
        sha256: The hexadecimal digest of all training and evaluation data.
        skipped: The number of files that were left out, by reason.
        notes: Remarks on how files were read, where that is not obvious.
        left_out: Each file, row, column and message field that is not used.
    """

    sha256: str
    source: str
    skipped: Mapping[str, int]
    notes: Sequence[str] = ()
    left_out: Sequence[LeftOut] = ()
    #: The date that a chat template has written into the samples, if it writes one.
    date: str | None = None
    #: The value of ``data.thinking`` with which chats were written, if their template thinks.
    thinking: str | None = None
    #: The names of the classes, in the order of the model's outputs.
    class_names: Sequence[str] = ()
    #: The numbers of all ``chats``, ``pairs`` or ``texts``, and of those that are ``held_out``.
    records: Mapping[str, int] | None = None
    #: The held-out records as JSON, if the run is to keep them.
    held_out: str = ""
    #: The images that chats show.
    images: ImageSet | None = None
    #: Why a new run is refused, if its model sees and the images of the data would go unused.
    unused_images: str | None = None
    #: The result of ``hash_trained`` for the records that are trained on.
    hashes: np.ndarray | None = None
    #: The value of ``data.pinned`` that gives the same splits.
    pinned: Sequence[int] = ()
    #: The folder with the files of samples that the data are mapped from, if there is one.
    folder: Path | None = None

    @property
    def first_blocks(self) -> int:
        """The least number of blocks in the first stage, which alone has the ``images``."""
        return self.images.table.interface.first_blocks if self.images else 1

    def list_images(self, is_trained: bool) -> list[int]:
        """Return the numbers of the ``images`` that training needs, or else an evaluation."""
        return []

    @property
    def description(self) -> str:
        """The description of the data in the first lines of a run."""
        return self.source

    @property
    @abstractmethod
    def statistics(self) -> dict[str, Any]:
        """The JSON values that a summary lists beside the source and the digest."""

    @abstractmethod
    def drop_training(self) -> Self:
        """Return the data for scoring a run, in which held-out samples replace the trained ones."""

    def drop_remarks(self) -> Self:
        """Return the data without their remarks on the files, which may quote unused rows."""
        return dataclasses.replace(self, skipped={}, notes=(), left_out=())  # type: ignore[type-var]

    def rename_files(self, rename: Callable[[str], str]) -> Self:
        """Return the same data, with ``rename`` applied to each text that a report shows."""
        return dataclasses.replace(  # type: ignore[type-var]  # All subclasses are dataclasses.
            self,
            source=rename(self.source),
            notes=[type(note)(rename(note)) for note in self.notes],  # A note may be a Detail.
            left_out=[
                dataclasses.replace(x, what=rename(x.what), why=rename(x.why))
                for x in self.left_out
            ],
        )


D = TypeVar("D", bound=Data)


class TiedParameter(NamedTuple):
    """A parameter that several stages share.

    Attributes:
        name: Its name in ``Model.tied_parameters``.
        stages: The indices of these stages, in order.
        is_embedding: Whether it is the input embedding, in which all of them but the last only look
            tokens up.
    """

    name: str
    shape: tuple[int, ...]
    stages: tuple[int, ...]
    is_embedding: bool

    def is_borrowed_by(self, stages: Collection[int]) -> bool:
        """Return whether a rank with these stages has the parameter, but not its last stage."""
        return self.stages[-1] not in stages and not set(self.stages).isdisjoint(stages)


class ActivationBytes(NamedTuple):
    """The activation memory of one micro-batch in a stage, in bytes.

    Attributes:
        held: The memory that the blocks keep from the forward to the backward pass.
        boundary: The memory that is kept at the stage's boundary for the same time.
        transient: The memory that is needed only during a pass.
    """

    held: float = 0
    boundary: float = 0
    transient: float = 0


class MicrobatchSpec(NamedTuple):
    """A micro-batch of texts, and how it is computed.

    Attributes:
        is_mixed: Whether the stage runs under autocast.
        converted_to: The dtype, by name, in which it computes with weights that were in bfloat16.
        recomputes: Whether it uses activation checkpointing.
        trained: The share of the positions that have a target.
        is_on_cpu: Whether the stage runs on a CPU.
        math_attention: The dtypes, by name, in which its device has no fused attention kernel.
        texts: The most texts that it may have, which are shorter than ``positions``.
        is_uneven: Whether these texts need an attention mask, for their padding or in one row.
        spread: How many times its positions they may have when each has its prefix, and all are
            padded to one width.
        prefix: The tokens that these texts may share.
        has_statistics: Whether the head computes the statistics of ``ChunkedHead.score``.
        max_tokens: The value of ``pipeline.microbatch_tokens``, which the planner varies.
        repeats_embeddings: Whether a later stage computes its per-layer embeddings, if it has any.
    """

    rows: float
    positions: int
    is_mixed: bool = False
    recomputes: bool = False
    trained: float = 1.0
    is_on_cpu: bool = True
    math_attention: tuple[str, ...] = ()
    texts: int = 1
    is_uneven: bool = False
    converted_to: str | None = None
    spread: float = 1.0
    prefix: int = 0
    has_statistics: bool = False
    max_tokens: int | None = None
    repeats_embeddings: bool = True


class SideTensor(NamedTuple):
    """A float32 tensor that accompanies the activations on each edge that has gradients.

    It has their shape, but neither references nor a gradient.

    Attributes:
        name: What screens call it.
        choose_spec: Returns its scheme on an edge with a given forward scheme, which may be off.
    """

    name: str
    choose_spec: Callable[[str], str]


class ShardedLayer(NamedTuple):
    """A linear layer that tensor parallelism shards by its outputs (``dim`` 0) or inputs (1).

    Each of its ``fused`` matrices, such as queries, keys and values, is sharded separately.
    """

    layer: nn.Linear
    dim: int
    fused: int = 1


#: The models that have been built within ``share_models``, by the settings in which they differ.
SHARED_MODELS: ContextVar[dict[Any, Any]] = ContextVar("shared models")


@contextlib.contextmanager
def share_models() -> Iterator[None]:
    """Let the plans for one run cut the same pretrained model, instead of building one for each.

    These models have their layers in common, so none of them may be loaded or trained.
    """
    token = SHARED_MODELS.set(SHARED_MODELS.get({}))
    try:
        yield
    finally:
        SHARED_MODELS.reset(token)


def find_pipeline_rank(config: Config, rank: int) -> int:
    """Return the position in its pipeline of the process that has this rank in the whole run."""
    return rank // config.parallel.tensor % config.ranks


def list_stages(config: Config, pipeline_rank: int) -> list[int]:
    """Return the indices of the stages that the process at a position in the pipeline holds."""
    import thinwire as tw  # torch takes seconds

    schedule = config.pipeline.schedule
    return tw.stages_of_rank(schedule, pipeline_rank, config.ranks, config.num_stages)


def map_stage_owners(config: Config) -> dict[int, int]:
    """Return for each stage the position in the pipeline of the process that holds it."""
    return {stage: rank for rank in range(config.ranks) for stage in list_stages(config, rank)}


def filter_cross_rank_ties(config: Config, ties: Sequence[TiedParameter]) -> list[TiedParameter]:
    """Return the ``ties`` whose stages are in several processes."""
    owner = map_stage_owners(config)
    return [tie for tie in ties if len({owner[stage] for stage in tie.stages}) > 1]


def may_send_rows(config: Config) -> bool:
    """Return whether a run sends only the used rows of a tied embedding, if the model allows it.

    Rows can be exact or cast. Any other exchange in ``plan.tied`` asks for the whole gradient.
    """
    from thinwire.data_parallel.exchanges import exchange
    from thinwire.pipeline.plan import exact_or

    is_open = config.plan.tied is None or bool(exact_or(str(exchange(config.plan.tied)), ""))
    # The reference of DPO would need its own rows of the embedding.
    return is_open and not config.train.dpo


def find_row_tie(config: Config, ties: Sequence[TiedParameter]) -> TiedParameter | None:
    """Return the one of ``ties`` that its last stage owns, if its stages are on several ranks."""
    tie = next((tie for tie in ties if tie.is_embedding), None)
    return tie if tie is not None and may_send_rows(config) else None


def is_averaging_weights(config: Config) -> bool:
    """Return whether replicas average their parameters instead of the gradients of each step.

    Copies of a tied matrix on two ranks of a pipeline would then diverge.
    """
    from thinwire.data_parallel.exchanges import exchange

    if config.parallel.data == 1 or config.parallel.sync_every is not None:
        return config.parallel.data > 1
    gradients = config.plan.gradients
    return gradients != BY_REPLICAS and exchange(gradients).averages == "parameters"


class Model(ABC):
    """A model with the cuts, the frozen blocks and the seed of a run.

    An edge has the number of the stage before it.
    """

    #: Whether the forward pass draws random numbers in training.
    is_stochastic: bool
    #: Whether texts can share a row of a forward pass without seeing each other.
    can_pack = False
    #: Whether the texts of a micro-batch can attend to one copy of their prefix.
    shares_prefixes = False
    #: Whether the stages take rows that hold the prompt of a preference pair only once.
    shares_prompts = False
    #: The texts in the row of a sample, each of which may be as long as ``--model.context``.
    texts_per_sample = 1
    #: The forward passes of a micro-batch in a stage whose output has gradients. All but one are
    #: added by ``wrap_stage``, and have no backward pass.
    forward_passes = 1
    #: What these further passes hand to the next stage.
    side_tensor: SideTensor | None = None

    @property
    @abstractmethod
    def num_parameters(self) -> int:
        """The number of parameters of the whole model; tied ones count once."""

    @property
    @abstractmethod
    def frozen_summary(self) -> str:
        """A description of the frozen layers."""

    @property
    def num_trainable(self) -> int:
        """An upper bound on the number of trainable parameters."""
        return self.num_parameters

    @property
    def adapter_summary(self) -> str:
        """A phrase about the trainable parameters if only adapters are trained."""
        return ""

    @property
    def notes(self) -> Sequence[str]:
        """The notes about the model that a run prints before it begins."""
        return ()

    @abstractmethod
    def build_stages(self, indices: Sequence[int]) -> list[BuiltInStage]:
        """Build the stages at ``indices`` on the CPU; initial weights do not depend on the cuts."""

    def build_stages_on(self, indices: Sequence[int], device: torch.device) -> list[BuiltInStage]:
        """Build the stages at ``indices`` on ``device``."""
        return [stage.to(device) for stage in self.build_stages(indices)]

    def estimate_weight_size(self, indices: Sequence[int]) -> tuple[int, int] | None:
        """Return the bytes of the stages' weights on their device, and their trainable parameters.

        Returns None if this kind of model has no estimate.
        """
        return None

    def estimate_table_size(self, indices: Sequence[int]) -> int:
        """Return the bytes of the tables that a process with these stages could keep in RAM."""
        return 0

    def estimate_activations(self, index: int, load: MicrobatchSpec) -> ActivationBytes:
        """Estimate the memory of a micro-batch of texts in a stage."""
        return ActivationBytes()

    def measure_activations(
        self, indices: Sequence[int], load: MicrobatchSpec, device: torch.device
    ) -> Mapping[str, tuple[float, float]]:
        """Train a block of each kind in some stages on a GPU, if its kernels may matter.

        Returns:
            For the name of a block, the measured over the estimated bytes: of the tensors that it
            keeps, and of the rest of its peak.
        """
        return {}

    def correct_activations(self, ratios: Mapping[str, tuple[float, float]]) -> None:  # noqa: B027
        """Let all later estimates follow the ratios of ``measure_activations``."""

    def block_range(self, stage_index: int) -> range:
        """Return the indices of a stage's blocks, or an empty range if they are not numbered."""
        return range(0)

    def math_attention_dtypes(self, device: torch.device) -> tuple[str, ...]:
        """Return the dtypes without a fused attention kernel, by a trial on ``device``."""
        return ()

    def copy_for_length(self, positions: int) -> Model:
        """Return the same model for samples of ``positions`` tokens, if their length may vary."""
        return self

    def build_dummy_stage(self, index: int, device: torch.device) -> BuiltInStage:
        """Return a stage that computes as fast as the real one, without reading its weights."""
        return self.build_stages_on([index], device)[0]

    def reduce_memory(self, stages: Sequence[BuiltInStage]) -> None:  # noqa: B027  optional
        """Configure loaded stages to use less memory in a pipeline."""

    def wrap_stage(self, stage: BuiltInStage) -> None:  # noqa: B027  optional
        """Add any further passes that the objective needs to a stage that has its precision."""

    @property
    def vocab_size(self) -> int:
        """The number of different tokens in its inputs, or 1 if they are no tokens."""
        return 1

    @abstractmethod
    def meta_input(self, rows: int) -> Tensor:
        """Return the input of the first stage for ``rows`` samples, on the meta device."""

    @abstractmethod
    def meta_boundary(self, edge: int, rows: int) -> Tensor:
        """Return the tensor that crosses an edge; it requires a gradient unless all earlier layers
        are frozen."""

    @abstractmethod
    def meta_output(self, rows: int) -> Tensor:
        """Return the output of the last stage, which the loss receives."""

    @abstractmethod
    def named_tensors(self, stages: Sequence[BuiltInStage]) -> dict[str, Tensor]:
        """Return the parameters and buffers of some stages by names that do not depend on cuts."""

    def constant_tensors(self, stages: Sequence[BuiltInStage]) -> dict[str, Tensor]:
        """Return the tensors that a run never changes, but saves since its base lacks them."""
        return {}

    @property
    def constant_bytes(self) -> int:
        """The bytes of the ``constant_tensors`` of all stages, which need not be loaded."""
        return 0

    @property
    def ties(self) -> Sequence[TiedParameter]:
        """The trainable parameters that several stages share."""
        return ()

    def tied_parameters(self, stages: Sequence[BuiltInStage]) -> dict[str, nn.Parameter]:
        """Return the parameters that this process shares with other processes, by name."""
        return {}

    def sharded_layers(self, stages: Sequence[BuiltInStage]) -> list[ShardedLayer]:
        """Return the layers of some stages that tensor parallelism shards."""
        return []

    def meta_stage_io(
        self, stage_index: int, num_stages: int, rows: int
    ) -> tuple[tuple[Tensor, ...], tuple[Tensor, ...]]:
        """Return all inputs and all outputs of a stage, which may have several of each."""
        x = self.meta_input(rows) if stage_index == 0 else self.meta_boundary(stage_index - 1, rows)
        if stage_index == num_stages - 1:
            return (x,), (self.meta_output(rows),)
        return (x,), (self.meta_boundary(stage_index, rows),)

    def boundary_numel(self, edge: int) -> int:
        """Return the number of values of one sample that cross an edge."""
        return self.meta_boundary(edge, 1).numel()

    def has_gradients(self, edge: int) -> bool:
        """Return whether gradients cross an edge; they do not if all earlier layers are frozen."""
        return self.meta_boundary(edge, 1).requires_grad

    def find_side_tensor(self, edges: Iterable[int]) -> SideTensor | None:
        """Return the ``side_tensor`` if it crosses any of these edges."""
        if self.side_tensor is None or not any(map(self.has_gradients, edges)):
            return None
        return self.side_tensor


class GenerationSetup(ABC):
    """A model that generates text, with its tokenizer."""

    model: Model
    #: The tokens that end a text.
    stop_tokens: Collection[int] = ()
    #: The model's own defaults for sampling, by their names in transformers.
    sampling: Mapping[str, float] = {}
    #: The maximum number of tokens of the prompt and the answer together.
    max_length: int
    #: Whether the output continues the prompt instead of answering it.
    continues: bool = True
    #: The argument of ``TextGenerator``; None leaves the logits unchanged.
    processor_for: Callable[[Tensor, int], Callable[[Tensor, Tensor], Tensor]] | None = None
    #: The notes that are printed before the text is generated.
    notes: Sequence[str] = ()

    def make_local_generator(self, sampling: Sampling) -> Any:
        """Return a replacement for ``TextGenerator``, or None if the stages generate together."""
        return None

    def show_images(self, chat: Record) -> ImageSet:
        """Let prompts show the images of a chat, and return them. Raises ConfigError."""
        raise ConfigError("--image needs a pretrained language model with a vision tower")

    def find_system_prompt(self) -> str | None:
        """Return the system prompt of the training chats, "" for none, or None if it is unknown."""
        return ""

    @abstractmethod
    def encode(self, text: str) -> list[int]:
        """Return the tokens of a text that is to be continued."""

    @abstractmethod
    def decode(self, tokens: Sequence[int]) -> str:
        """Return the text of some tokens."""


def read_files_or_copy(config: Config, cache_dir: Path | None, read: Callable[[Config], D]) -> D:
    """Return ``read`` of the settings, or of those for the run's copy if the files have changed."""
    kept = kept_data.find_replacement(config.data, cache_dir)
    if kept is None:
        data = read(config)
        kept = kept_data.find_replacement(config.data, cache_dir)  # They may just have changed.
        if kept is None:
            return data
    return read(kept.redirect(config)).rename_files(kept.restore_paths)


class Task(ABC):
    """One kind of training. Errors that a user can correct are ``ConfigError``s of one line."""

    #: The unit of throughput, and the noun for the data in messages.
    unit: ClassVar[str]
    noun: ClassVar[str]
    #: The noun for that which ``train.batch`` counts.
    sample_noun: ClassVar[str] = "sample"
    #: The message for a run that finds other data than it was trained on.
    mismatch_message: ClassVar[str]
    #: A description of the files that ``data.path`` names.
    path_help: ClassVar[str]
    #: The minimum number of samples in a micro-batch.
    min_rows: ClassVar[int] = 1
    #: The tensors of a batch that both ends of a link have, and may use for prediction.
    context: ClassVar[frozenset[str]]
    #: Whether links predict by default. They do not if the per-token tables would be huge.
    predicts: ClassVar[bool] = True
    #: Whether the loss is over meaningful tokens, so that a perplexity is reported.
    has_perplexity: ClassVar[bool] = False
    #: Whether the ranks between the first and the last stage run without the data.
    uses_outline: ClassVar[bool] = False
    #: The settings to lower if memory is short.
    memory_options: ClassVar[str]

    # These methods need only the settings.

    @abstractmethod
    def check_config(self, config: Config) -> None:
        """Refuse settings of model and data that do not fit each other."""

    def check_weights(self, config: Config) -> None:  # noqa: B027  Most tasks have none to read.
        """Refuse a model whose weights are missing, or can't be fetched."""

    @abstractmethod
    def count_blocks(self, config: Config) -> int:
        """Return the number of blocks between which the model can be cut."""

    @abstractmethod
    def check_stages(self, config: Config) -> None:
        """Refuse a number of stages that the model cannot be split into, once it is known."""

    def parse_cuts(self, config: Config) -> tuple[int, ...]:
        """Return the number of blocks before each cut in ``pipeline.cuts``. Raises ConfigError."""
        text = config.pipeline.cuts
        return () if text is None else cuts.parse_cuts(text)

    def partition_key(self, config: Config) -> tuple[int, ...]:
        """Return a value that distinguishes two partitions with the same number of stages."""
        return self.parse_cuts(config)

    def describe_model(self, config: Config, model: Model) -> list[str]:
        """Return lines for the overview of a run on how its model is trained."""
        return []

    def explain_scores(self, scores: Mapping[str, float], samples: int) -> str | None:
        """Return a sentence on what the scores of so many samples mean, if they need one."""
        return None

    def check_model(self, config: Config, data: Data) -> None:
        """Refuse settings with which the model can't be built."""
        self.build_model(config, data)

    def build_model_before_data(self, config: Config) -> Model | None:
        """Return the run's model if its weights are known without the data."""
        return None

    def check_size(self, config: Config, local_processes: int) -> None:  # noqa: B027  optional
        """Refuse a model that cannot fit into this machine's memory with ``local_processes``."""

    @abstractmethod
    def suggest_more_compute(self, config: Config) -> str:
        """Return the option that gives more compute for the same link traffic."""

    # These methods need torch.

    def load_data(self, config: Config, cache_dir: Path | None = None) -> Data:
        """Read and check the data, from the run's copy if the files have changed.

        ``cache_dir`` is a folder that all processes of this machine share while they run. A process
        finds the data there that another one has read.
        """
        if kept_samples.is_sent(config.data):
            from thinwire.app.tasks import sent_data

            return sent_data.read_file(Path(str(config.data.path)), self.get_data_type())
        return read_files_or_copy(
            config, cache_dir, lambda config: self.read_data(config, cache_dir)
        )

    def write_sent_file(self, data: Data, path: Path) -> None:
        """Write the file that other machines get instead of the user's. Raises OSError."""
        from thinwire.app.tasks import sent_data

        sent_data.write_file(data.drop_remarks(), path)

    @abstractmethod
    def get_data_type(self) -> type[Data]:
        """Return the class of the data that ``load_data`` returns."""

    @abstractmethod
    def read_data(self, config: Config, cache_dir: Path | None) -> Data:
        """Read and check the files that the settings name, for ``load_data``."""

    def serialize_data_outline(self, data: Data) -> bytes:
        """Return the description of the data that is sent to ranks that do not read them."""
        raise NotImplementedError

    def parse_data_outline(self, message: bytes) -> Data:
        """Rebuild the data on a rank that does not read them, from their serialized outline."""
        raise NotImplementedError

    @abstractmethod
    def check_sample_count(self, config: Config, data: Data, count: int, microbatches: int) -> None:
        """Refuse a replica whose ``count`` training samples are too few for its micro-batches."""

    @abstractmethod
    def build_splits(self, config: Config, data: Data) -> Splits:
        """Return the training, validation and test samples of a run."""

    @abstractmethod
    def build_model(self, config: Config, data: Data) -> Model:
        """Return the model of a resolved configuration."""

    def build_generation(self, config: Config, folder: Path) -> GenerationSetup:
        """Return the text generation of the run in ``folder``.

        The stages of its model are allocated, but the caller has to load the run's weights.
        """
        raise ConfigError(
            f"{folder} has trained a {config.model.kind}, which can't continue a text"
        )

    def save_base_files(self, config: Config, data: Data, folder: Path) -> None:  # noqa: B027  optional
        """Save the files that the model needs beside its weights into the folder of a new run."""

    def build_loss(self, model: Model) -> tw.Objective:
        """Return the objective. Its ``tokens`` must agree with ``count_targets`` of the samples."""
        import thinwire as tw

        return tw.TokenLoss(IGNORED)

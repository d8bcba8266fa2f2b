"""What is trained, as everything else here sees it: a task, with its data and its models.

A task brings together what depends on each other: which data are read, which models take them, how
they are cut into stages, and the loss. ``tasks`` knows which there are; a further one is a class of
this kind. Nothing here needs torch before data are read.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple

from thinwire.settings.config import BY_REPLICAS, ConfigError
from thinwire.tasks import cuts

_QUICK = 256, 64  # samples to train, and to validate and test on, with --quick

if TYPE_CHECKING:
    import torch
    from torch import Tensor, nn

    import thinwire as tw
    from thinwire.data.table import LeftOut
    from thinwire.settings.config import Config
    from thinwire.tasks.batches import Split
    from thinwire.tasks.stage import BuiltInStage


def limits(config: Config) -> tuple[int | None, int | None]:
    """At most how many samples to train on, and to validate and test on."""
    trained, held = _QUICK if config.train.quick else (None, None)
    return config.train.samples or trained, held


class Undivided(ConfigError):
    """Raised for a model that can't be cut, but may run whole in each process."""


class Data(ABC):
    """All data of a run, the same on every rank.

    ``sha256``: over all that is trained and evaluated on, in hexadecimal. ``skipped``: why files
    were left out, and how many. ``notes``: how files were read, where that is not plain.
    ``left_out``: each file, row, column and field of messages that is not used.
    """

    sha256: str
    source: str
    skipped: Mapping[str, int]
    notes: Sequence[str] = ()
    left_out: Sequence[LeftOut] = ()
    #: The date that a chat template has written into the samples, if it writes one.
    date: str | None = None

    @property
    def described(self) -> str:
        """What they are, as a run's first lines say it."""
        return self.source

    @property
    @abstractmethod
    def facts(self) -> dict[str, Any]:
        """What a summary says of them beside source and digest, as JSON values."""


class Tie(NamedTuple):
    """A parameter of several stages: its shape, and the stages' numbers."""

    shape: tuple[int, ...]
    stages: tuple[int, ...]


class Activations(NamedTuple):
    """The bytes of a micro-batch in a stage: ``held`` by its blocks and at its ``boundary`` between
    its forward and its backward pass, and needed only while it is ``passing``."""

    held: float = 0
    boundary: float = 0
    passing: float = 0


class SlicedLayer(NamedTuple):
    """A linear layer that is sliced by its outputs (``dim`` 0) or inputs (1), each of its ``fused``
    parts by itself, as queries, keys and values are."""

    layer: nn.Linear
    dim: int
    fused: int = 1


def ties_across_ranks(config: Config, ties: Sequence[Tie]) -> list[Tie]:
    """Those of ``ties`` whose stages are in several processes."""
    import thinwire as tw  # torch takes seconds

    ranks, schedule = config.ranks, config.pipeline.schedule
    owner = {
        stage: rank
        for rank in range(ranks)
        for stage in tw.stages_of_rank(schedule, rank, ranks, config.num_stages)
    }
    return [tie for tie in ties if len({owner[stage] for stage in tie.stages}) > 1]


def averages_parameters(config: Config) -> bool:
    """Whether replicas average their parameters, and not the gradients of each step: copies of a
    matrix on two ranks of a pipeline would then become different."""
    from thinwire.data_parallel.exchanges import exchange

    if config.parallel.data == 1 or config.parallel.sync_every is not None:
        return config.parallel.data > 1
    gradients = config.plan.gradients
    return gradients != BY_REPLICAS and exchange(gradients).averages == "parameters"


class Model(ABC):
    """A model with the cuts, the frozen blocks and the seed of a run.

    An edge has the number of the stage before it.
    """

    #: Whether its forward draws random numbers in training.
    draws: bool

    @property
    @abstractmethod
    def parameters(self) -> int:
        """How many the whole model has, each once."""

    @property
    @abstractmethod
    def frozen(self) -> str:
        """What of it is frozen, in words."""

    @property
    def trained(self) -> int:
        """How many parameters learn, at most."""
        return self.parameters

    @property
    def learning(self) -> str:
        """What to say of its parameters where adapters learn alone."""
        return ""

    @property
    def notes(self) -> Sequence[str]:
        """What a run tells the user about the model before it begins."""
        return ()

    @abstractmethod
    def stages(self, indices: Sequence[int]) -> list[BuiltInStage]:
        """Some of its stages on the CPU, with the weights that any other split starts from."""

    def stages_on(self, indices: Sequence[int], device: torch.device) -> list[BuiltInStage]:
        """Return the same as ``stages``, on ``device``."""
        return [stage.to(device) for stage in self.stages(indices)]

    def weight_bytes(self, indices: Sequence[int]) -> tuple[int, int] | None:
        """Return the bytes of the weights of some stages, and how many of their parameters learn;
        None if this kind of model has no estimate."""
        return None

    def activations(self, index: int, rows: int, positions: int, is_mixed: bool) -> Activations:
        """Estimate a micro-batch of texts in a stage; ``is_mixed``: under autocast."""
        return Activations()

    def economize(self, stages: Sequence[BuiltInStage]) -> None:  # noqa: B027  optional
        """Prepare stages with weights to need less memory in a pipeline."""

    @property
    def vocabulary(self) -> int:
        """The number of different tokens in its inputs; the built-in GPT reads bytes."""
        return 256

    @abstractmethod
    def inputs(self, rows: int) -> Tensor:
        """What enters the first stage of a micro-batch of ``rows`` samples, on the meta device."""

    @abstractmethod
    def boundary(self, edge: int, rows: int) -> Tensor:
        """What crosses an edge; it requires a gradient unless all before it is frozen."""

    @abstractmethod
    def outputs(self, rows: int) -> Tensor:
        """What leaves the last stage, for the loss."""

    @abstractmethod
    def named_tensors(self, stages: Sequence[BuiltInStage]) -> dict[str, Tensor]:
        """The parameters and buffers of some stages by global name, whatever the cuts."""

    @property
    def ties(self) -> Sequence[Tie]:
        """The parameters that learn and that several stages have."""
        return ()

    def tied(self, stages: Sequence[BuiltInStage]) -> dict[str, nn.Parameter]:
        """Those parameters of this process that stages of others share, by name."""
        return {}

    def sliced(self, stages: Sequence[BuiltInStage]) -> list[SlicedLayer]:
        """The layers of some stages that tensor parallelism slices."""
        return []

    def arguments(self, stage_index: int, num_stages: int, rows: int) -> tuple[Tensor, Tensor]:
        """Input and output of a stage for one micro-batch of ``rows`` samples."""
        last = num_stages - 1
        return (
            self.inputs(rows) if stage_index == 0 else self.boundary(stage_index - 1, rows),
            self.outputs(rows) if stage_index == last else self.boundary(stage_index, rows),
        )

    def tensors(
        self, stage_index: int, num_stages: int, rows: int
    ) -> tuple[tuple[Tensor, ...], tuple[Tensor, ...]]:
        """All that enters a stage and all that leaves it, where that may be several tensors."""
        entering, leaving = self.arguments(stage_index, num_stages, rows)
        return (entering,), (leaving,)

    def values(self, edge: int) -> int:
        """Values of a sample that cross an edge."""
        return self.boundary(edge, 1).numel()

    def has_gradients(self, edge: int) -> bool:
        """Whether gradients cross an edge: not where nothing before it is to learn."""
        return self.boundary(edge, 1).requires_grad


class Generation(ABC):
    """A model that continues texts, with its way from texts to tokens and back."""

    model: Model
    #: The token after which nothing follows; None where there is none.
    end: int | None
    #: The tokens of prompt and answer together, at most.
    limit: int
    #: Whether what it says goes on with the prompt, rather than answering it.
    continues: bool = True
    #: As ``TextGenerator`` takes it; None where the logits are taken as they are.
    processor_for: Callable[[Tensor, int], Callable[[Tensor, Tensor], Tensor]] | None = None
    #: What the user is to be told before the text is generated.
    notes: Sequence[str] = ()

    def ends(self, as_message: bool) -> Collection[int]:
        """Return the tokens that end the answer to a prompt; ``as_message`` as in ``encode``."""
        return () if self.end is None else (self.end,)

    def generator(self, temperature: float, top_p: float, seed: int) -> Any:
        """What gives its tokens as a ``TextGenerator`` does; None where stages do so together."""
        return None

    @abstractmethod
    def encode(self, text: str, as_message: bool) -> Tensor:
        """The tokens of a prompt, int64 [positions]; ``as_message``: of what a user says to an
        assistant."""

    @abstractmethod
    def decode(self, tokens: Sequence[int]) -> str:
        """The text of some tokens."""


class Task(ABC):
    """One kind of training. Errors that a user can correct are ``ConfigError``s of one line."""

    #: What throughput is counted in, and what the data are called.
    unit: ClassVar[str]
    noun: ClassVar[str]
    #: How a run says that it finds other data than those that it was trained on.
    other_data: ClassVar[str]
    #: What ``data.path`` names.
    path: ClassVar[str]
    #: The samples that a micro-batch needs at least.
    least_rows: ClassVar[int] = 1
    #: What both ends of a link know of a batch, and may predict by.
    context: ClassVar[frozenset[str]]
    #: Whether they do so unless told otherwise: not where tables of tokens would be huge.
    predicts: ClassVar[bool] = True
    #: Whether a loss is of tokens that have a meaning of their own.
    perplexity: ClassVar[bool] = False
    #: Whether ranks between the first stage and the last do without the data.
    outlines: ClassVar[bool] = False
    #: The settings to lower where memory is short.
    to_lower: ClassVar[str]

    # What follows from the settings alone.

    @abstractmethod
    def check(self, config: Config) -> None:
        """Refuse settings of model and data that do not fit each other."""

    @abstractmethod
    def blocks(self, config: Config) -> int:
        """Between so many blocks the model can be cut."""

    @abstractmethod
    def check_stages(self, config: Config) -> None:
        """Refuse a number of stages that the model has not, once it is known."""

    def cuts(self, config: Config) -> tuple[int, ...]:
        """After how many blocks the model is cut, as far as settings tell. Raises ConfigError."""
        named = config.pipeline.cuts
        return () if named is None else cuts.read(named)

    def cut_at(self, config: Config) -> tuple[int, ...]:
        """What tells two cuts into as many stages apart."""
        return self.cuts(config)

    def early_model(self, config: Config) -> Model | None:
        """Return the run's model if its weights are known without the data."""
        return None

    def check_size(self, config: Config, local_processes: int) -> None:  # noqa: B027  optional
        """Refuse what cannot fit into this machine's memory, ``local_processes`` being on it."""

    @abstractmethod
    def more_compute(self, config: Config) -> str:
        """The option to type for more compute behind the same link."""

    # With torch.

    @abstractmethod
    def load(self, config: Config, shared: Path | None = None) -> Data:
        """Read and check the data.

        ``shared``: a folder that all processes of this machine have while they run, where one
        finds what another has read.
        """

    def outline(self, data: Data) -> bytes:
        """What ranks are told of data that they do not read."""
        raise NotImplementedError

    def outlined(self, told: bytes) -> Data:
        """The data of such a rank."""
        raise NotImplementedError

    @abstractmethod
    def check_samples(self, config: Config, data: Data, count: int) -> None:
        """Refuse too few samples to train on; there are ``count``."""

    @abstractmethod
    def split(self, config: Config, data: Data) -> Split:
        """The samples of a run."""

    @abstractmethod
    def model(self, config: Config, data: Data) -> Model:
        """The model of a resolved configuration."""

    def generation(self, config: Config, folder: Path) -> Generation:
        """What continues texts, of the run in ``folder``; its model's stages have memory, but the
        run's weights are yet to be put in."""
        raise ConfigError(
            f"{folder} has trained a {config.model.kind}, which can't continue a text"
        )

    def keep(self, config: Config, data: Data, folder: Path) -> None:  # noqa: B027  optional
        """Put what its model needs beside weights into the folder of a run that begins."""

    def export(
        self,
        config: Config,
        weights: Mapping[str, Tensor],
        form: str,
        folder: Path,
        out: Path,
        dtype: torch.dtype | None = None,
    ) -> None:
        """Write the model of the run in ``folder``, whose weights are given by name, in the form
        ``hf`` or ``adapter`` into ``out``; a model in ``dtype`` if that is given."""
        raise ConfigError(
            f"{folder} has trained a {config.model.kind}, which no other library knows; take "
            "--to safetensors"
        )

    @abstractmethod
    def loss(self, model: Model) -> tw.TokenLoss:
        """Sums over what counts, divided by its number in the batch."""

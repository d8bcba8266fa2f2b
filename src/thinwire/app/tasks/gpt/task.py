"""The task of a small GPT on text: bytes are tokens, and the next one is to be predicted."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from thinwire.app.config.config import Config, ConfigError, shorten
from thinwire.app.tasks import cuts
from thinwire.app.tasks.base import Data, GenerationSetup, Model, Task
from thinwire.app.tasks.gpt.memory import check_size
from thinwire.app.tasks.limits import sample_limits
from thinwire.utils.console.words import counted

if TYPE_CHECKING:
    from thinwire.app.tasks.batches import Splits


class _GptGeneration(GenerationSetup):
    """Text generation with the built-in GPT, whose tokens are bytes."""

    def __init__(self, config: Config) -> None:
        from thinwire.app.tasks.gpt.model import Gpt

        self.model, self.max_length = Gpt(config), config.model.context

    def encode(self, text: str) -> list[int]:
        return list(text.encode())

    def decode(self, tokens: Sequence[int]) -> str:
        return bytes(tokens).decode(errors="replace")


class GptTask(Task):
    """The task of training the built-in GPT on the bytes of text files."""

    unit, noun = "tokens", "text"
    mismatch_message = "the text is not the one that it was trained on"
    path_help = "a text file or a folder"
    context = frozenset({"token", "target"})
    memory_options = "--model.dim, --model.layers, --model.context or --train.batch"

    def check_config(self, config: Config) -> None:
        model = config.model
        if model.context < 1:
            raise ConfigError("model.context is 0; it must be at least 1")
        if model.dim % model.heads:
            raise ConfigError(
                f"model.dim {model.dim} is not a multiple of model.heads {model.heads}; "
                "change either"
            )
        if model.heads % config.parallel.tensor:
            raise ConfigError(
                f"model.heads {model.heads} is not a multiple of parallel.tensor "
                f"{config.parallel.tensor}; change either"
            )
        if config.train.frozen > model.layers:
            raise ConfigError(
                f"train.frozen is {shorten(config.train.frozen)} but model.layers "
                f"{model.layers}: nothing would be left to train; with {model.layers} the head "
                "alone is trained"
            )

    def parse_cuts(self, config: Config) -> tuple[int, ...]:
        text = config.pipeline.cuts
        return () if text is None else cuts.parse_cuts(text, config.model.layers)

    def partition_key(self, config: Config) -> tuple[int, ...]:
        return cuts.stage_ends(config, config.model.layers)

    def count_blocks(self, config: Config) -> int:
        return config.model.layers

    def check_stages(self, config: Config) -> None:
        stages, layers = config.num_stages, config.model.layers
        if stages > layers:
            raise ConfigError(
                f"{counted(stages, 'stage')} but model.layers is {layers}: a stage needs "
                "a layer; lower --nproc or --pipeline.stages, or raise --model.layers"
            )

    def check_size(self, config: Config, local_processes: int) -> None:
        check_size(config, local_processes)

    def suggest_more_compute(self, config: Config) -> str:
        return f"--model.layers {2 * config.model.layers}"

    def get_data_type(self) -> type[Data]:
        from thinwire.app.tasks.gpt.text import Text

        return Text

    def read_data(self, config: Config, cache_dir: Path | None) -> Data:
        from thinwire.app.tasks.gpt import text

        return text.load_text(config.data, config.model.context, cache_dir)

    def check_sample_count(self, config: Config, data: Data, count: int, microbatches: int) -> None:
        if count < microbatches:
            raise ConfigError(
                f"{data.source}: {counted(count, 'sample')} of training text, fewer than the "
                f"{microbatches} micro-batches of a step; give more text or lower "
                "--model.context"
            )

    def build_splits(self, config: Config, data: Data) -> Splits:
        from thinwire.app.tasks.batches import Splits
        from thinwire.app.tasks.gpt.text import ChunkSamples, Text

        assert isinstance(data, Text)
        max_train, max_eval = sample_limits(config)
        context = config.model.context
        training = ChunkSamples(data.train, context, max_train)
        return Splits(training, ChunkSamples(data.validation, context, max_eval))

    def build_model(self, config: Config, data: Data) -> Model:
        from thinwire.app.tasks.gpt.model import Gpt

        return Gpt(config)

    def build_generation(self, config: Config, folder: Path) -> GenerationSetup:
        return _GptGeneration(config)

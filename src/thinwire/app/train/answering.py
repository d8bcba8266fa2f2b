"""Generates greedy answers with the stages of a run, without compression on the links."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

from rich.console import Console
from torch import Tensor, nn

import thinwire as tw
from thinwire import ranks
from thinwire.app.config.config import ConfigError
from thinwire.app.runs.stored_run import StoredRun
from thinwire.app.tasks.pretrained.chats.asking import Asker
from thinwire.app.tasks.pretrained.generation import GenerationSettings
from thinwire.app.tasks.pretrained.model import Pretrained
from thinwire.app.tasks.replies import ReplyReader
from thinwire.app.train.build import Run
from thinwire.models import TextGenerator
from thinwire.models.generate.batches import iter_answers
from thinwire.models.tracing.caches import describe_missing_cache
from thinwire.network.tls.group import make_transport
from thinwire.utils import ram
from thinwire.utils.console.screen import say
from thinwire.utils.console.words import printable
from thinwire.utils.training_modes import use_eval_mode


class _ChainedStages(nn.Module):
    """All stages of a model, which are in one process, as a single stage."""

    stage_index = 0
    num_stages = 1

    def __init__(self, stages: Sequence[Any]) -> None:
        super().__init__()
        self.stages: Any = nn.ModuleList(stages)
        self.config = getattr(stages[0], "config", None)
        self.images = getattr(stages[0], "images", None)
        self.whole_class = stages[0].whole_class
        self.model_config = stages[0].model_config

    def new_cache(self) -> tuple[Any, ...]:
        return tuple(stage.new_cache() for stage in self.stages)

    def get_output_embeddings(self) -> nn.Module | None:
        head: nn.Module | None = self.stages[-1].get_output_embeddings()
        return head

    def forward(self, x: Tensor, *, cache: tuple[Any, ...], **options: Any) -> Tensor:
        for stage, stage_cache in zip(self.stages, cache, strict=True):
            x = stage(x, cache=stage_cache, **options)
        return x


def why_cannot_generate(run: Run) -> str | None:
    """Return why the stages of a run can't generate text, or None if they can."""
    stage: Any = run.stages[0]
    if len(run.stages) not in (1, run.config.num_stages):
        return "a process has several stages"
    try:
        stage.new_cache()
    except ValueError as error:
        return str(error)
    return None


def get_max_length(run: Run) -> int:
    """Return the most tokens that a prompt and its answer may have."""
    stage: Any = run.stages[0]
    return getattr(stage.model_config.get_text_config(), "max_position_embeddings", 1 << 30)


def report_missing_cache(stages: Sequence[Any], screen: Console) -> None:
    """Say so if a stage of any rank generates without a cache (collective)."""
    notes = ranks.gather_json(describe_missing_cache(stages))
    note = next(filter(None, notes), None)
    if note:
        say(screen, printable(str(note)))


class Answerer:
    """Generates with the first replica of the run in ``folder``. Creating it is collective."""

    def __init__(self, run: Run, folder: Path) -> None:
        self._run = run
        self._processor_for = None
        if isinstance(run.model, Pretrained):
            source = StoredRun(folder).kept_files or run.config.model.files
            # Damaged settings do not keep a run from training.
            with contextlib.suppress(ConfigError):
                settings = GenerationSettings(run.model.base, source)
                self._processor_for = settings.find_processors()
        self._timeout = run.config.pipeline.first_deadline
        self._transport: tw.Transport
        if run.config.ranks == 1:
            self._transport = tw.MemoryTransport()
        else:
            self._transport = make_transport(run.place.pipeline_ranks, self._timeout)

    @contextlib.contextmanager
    def open_generator(self) -> Iterator[TextGenerator | None]:
        """Yield the generator on the first rank, and None on the others once they have served."""
        run = self._run
        if run.place.data_shard:
            yield None
            return
        if run.place.device.type == "cpu":
            ram.keep_heap()  # Each pass reuses the pages of the last one's activations.
        stage: Any = run.stages[0] if len(run.stages) == 1 else _ChainedStages(run.stages)
        generator = TextGenerator(
            stage, self._transport, deadline=self._timeout, processor_for=self._processor_for
        )
        rows = run.pipeline.tied_rows
        fresh_rows = contextlib.nullcontext() if rows is None else rows.generating()
        with use_eval_mode(stage), fresh_rows, contextlib.closing(generator):
            if run.place.pipeline_rank == 0:
                yield generator
            else:
                generator.serve()
                yield None

    def close(self) -> None:
        """Close the links."""
        self._transport.close()


def iter_replies(
    generator: TextGenerator,
    asker: Asker,
    prompts: Sequence[Sequence[int]],
    lengths: Sequence[int],
    is_cut: Callable[[int, ReplyReader], bool],
) -> Iterator[tuple[int, ReplyReader]]:
    """Answer prompts in batches, and yield the number of each with its reply once that ends.

    Args:
        generator: The first rank's generator.
        asker: Reads the replies.
        prompts: The tokens of each prompt.
        lengths: About how many tokens each reply may have.
        is_cut: Gets the number of a prompt and its reply so far, and returns whether to end that.
    """
    readers = {}

    def is_done(number: int, tokens: list[int]) -> bool:
        if len(tokens) == 1:  # A batch that runs out of memory begins again.
            readers[number] = asker.read_reply(prompts[number])
        readers[number].add_token(tokens[-1])
        return is_cut(number, readers[number]) or readers[number].has_ended

    for number, _ in iter_answers(generator, prompts, lengths, is_done):
        readers[number].finish()
        yield number, readers.pop(number)

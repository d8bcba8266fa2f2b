"""Generates greedy answers with the stages of a run, without compression on the links."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from typing import Any

from rich.console import Console
from torch import Tensor, nn

import thinwire as tw
from thinwire import ranks
from thinwire.models import TextGenerator
from thinwire.models.tracing.caches import describe_missing_cache
from thinwire.network.tls.group import make_transport
from thinwire.train.build import Run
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


def report_missing_cache(stages: Sequence[Any], screen: Console) -> None:
    """Say so if a stage of any rank generates without a cache (collective)."""
    notes = ranks.gather_json(describe_missing_cache(stages))
    note = next(filter(None, notes), None)
    if note:
        say(screen, printable(str(note)))


class Answerer:
    """Generates with the stages of the first replica. Creating it is collective."""

    def __init__(self, run: Run) -> None:
        self._run = run
        self._timeout = run.config.pipeline.first_deadline
        self._transport: tw.Transport
        if run.config.ranks == 1:
            self._transport = tw.MemoryTransport()
        else:
            self._transport = make_transport(run.place.pipeline_ranks, self._timeout)
        stage: Any = run.stages[0]
        config = stage.model_config.get_text_config()
        #: The most tokens that a prompt and its answer may have.
        self.max_length: int = getattr(config, "max_position_embeddings", 1 << 30)

    @contextlib.contextmanager
    def open_generator(self) -> Iterator[TextGenerator | None]:
        """Yield the generator on the first rank, and None on the others once they have served."""
        run = self._run
        if run.place.data_shard:
            yield None
            return
        stage: Any = run.stages[0] if len(run.stages) == 1 else _ChainedStages(run.stages)
        generator = TextGenerator(stage, self._transport, deadline=self._timeout)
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

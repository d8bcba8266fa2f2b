"""Lets the starting machine download the weights that it is sure to need, while it waits."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from thinwire.app.config.config import Config
from thinwire.app.launch.protocol.conversation import TICK_S
from thinwire.app.tasks.base import find_pipeline_rank, list_stages
from thinwire.utils import hub_cache
from thinwire.utils.console.screen import notify
from thinwire.utils.hub_prefetch import prefetching
from thinwire.utils.units import bytes_text


def plan_prefetch(config: Config, is_arranged: bool, scratch: Path) -> list[Any] | None:
    """Return the last arguments of ``prefetch`` as JSON values; None if nothing is lacking.

    ``is_arranged`` means that the stages are chosen only after the machines have met.
    """
    from thinwire.models import hub
    from thinwire.models.files import Files

    files = Files(config.model.source)
    if files.commit is None:
        return None
    # Loading the weights reports what is wrong. Not every model names its embedding.
    with contextlib.suppress(OSError, ValueError, NotImplementedError):
        shards = {*files.weights().values()}
        if all(hub_cache.is_cached(files.source, name, files.commit) for name in shards):
            return None
        if len(shards) > 1:
            shards = _find_certain_shards(config, is_arranged, scratch)
        whole = dict.fromkeys(shards)  # A merged export needs the other stages' tensors too.
        lacking = hub.plan_download(files.source, whole, files.commit, is_patient=False)
        if size := sum(file.lacking for file in lacking):
            return [f"{files.source}@{files.commit}", [file.name for file in lacking], size]
    return None


def _find_certain_shards(config: Config, is_arranged: bool, scratch: Path) -> set[str]:
    from thinwire.app.tasks.pretrained.meta_model import build_meta_model
    from thinwire.app.tasks.pretrained.model import Pretrained
    from thinwire.app.tasks.registry import task_of
    from thinwire.models.files import Files
    from thinwire.models.stored_weights import StoredWeights

    names: list[str] = []
    if is_arranged:  # In each arrangement, this machine has the first stage.
        base = build_meta_model(config)
        embedding = [*base.get_input_embeddings().parameters()]
        names += [name for name, x in base.named_parameters() if any(x is y for y in embedding)]
    else:
        task = task_of(config)
        model = task.build_model(config, task.load_data(config, scratch))
        assert isinstance(model, Pretrained)
        base = model.base
        for rank in config.get_ranks(0):
            for index in list_stages(config, find_pipeline_rank(config, rank)):
                names += model.stages[index].named_tensors()
    return StoredWeights(base, Files(config.model.source)).shards(names)


async def prefetch(
    is_waiting: Callable[[], bool], source: str, names: Sequence[str], size: int
) -> None:
    """Download ``size`` bytes of a model's files, as long as the run waits for its machines.

    Beyond that, the download would spoil the measurement of the link.
    """
    notify(f"meanwhile, this machine downloads {bytes_text(size)} of the weights")
    with prefetching(source, names) as process:
        while is_waiting() and process.poll() is None:
            await asyncio.sleep(TICK_S)
        if process.returncode == 0:
            notify(f"this machine has downloaded {bytes_text(size)} of the weights")

"""Estimates what a run with a pretrained model downloads."""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterable
from typing import NamedTuple

from safetensors import SafetensorError

from thinwire.app.planning.arrange.fitting import SizedRun
from thinwire.app.tasks.pretrained.model import Pretrained
from thinwire.models.files import Files, open_ranged
from thinwire.models.hub import explain_errors, find_spans
from thinwire.utils import hub_cache
from thinwire.utils.hub_file import is_worth_whole
from thinwire.utils.hub_ranges import count_bytes


class ModelFiles(NamedTuple):
    """The bytes of each file of a model's weights, and those of all that this machine lacks."""

    sizes: dict[str, int]
    lacking: int


def measure_model_files(source: str) -> ModelFiles | None:
    """Return the sizes of a model's files without downloading them; None if they are not known."""
    files = Files(source)
    sizes = {}
    lacking = 0
    # A plan does without the sizes if the weights are missing or damaged, or the hub is down.
    with contextlib.suppress(OSError, ValueError):
        for name in {*files.weights().values()}:
            remote = None
            if files.commit is not None:
                with explain_errors(files.source, name, files.commit):
                    remote = hub_cache.find_lacking(files.source, name, files.commit)
            if remote is None:
                sizes[name] = files.need(name).stat().st_size
            elif remote.size is None:
                return None
            else:
                sizes[name] = remote.size
                lacking += remote.lacking
        return ModelFiles(sizes, lacking)
    return None


def measure_download(
    fit: SizedRun, model_files: ModelFiles, blocks: Collection[int], tower: Iterable[str] = ()
) -> int:
    """Return the bytes that a machine with an empty cache downloads for these blocks.

    The one with the first block also needs the tensors in ``tower``.
    """
    files = Files(fit.config.model.source)
    if files.commit is None:
        return 0
    if not isinstance(fit.model, Pretrained):
        return sum(model_files.sizes.values())
    names = {name for index in blocks for name in fit.model.stages[index].named_tensors()}
    if 0 in blocks:
        names.update(tower)
    total = 0
    for name, tensors in files.group_by_shard(fit.model.stored_weights.sources(names, ())).items():
        size = model_files.sizes[name]
        needed = size
        if tensors is not None:
            # Without a usable header, a machine downloads the whole file.
            with contextlib.suppress(OSError, ValueError, SafetensorError):
                is_cached = hub_cache.is_cached(files.source, name, files.commit)
                shard = open_ranged(files.need(name)) if is_cached else files.open_remote(name)
                if shard is not None:
                    needed = count_bytes(find_spans(shard, tensors))
        total += size if is_worth_whole(needed, size - needed) else needed
    return total

"""Estimates what a run with a pretrained model downloads, sends to its machines, and stores."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable
from typing import NamedTuple

from safetensors import SafetensorError

from thinwire.models.files import Files, open_ranged
from thinwire.models.hub import explain_errors, find_spans
from thinwire.planning.arrange.candidates import Candidate
from thinwire.planning.arrange.fitting import SizedRun
from thinwire.planning.estimate import storage
from thinwire.tasks.base import Data
from thinwire.tasks.pretrained.model import Pretrained
from thinwire.tasks.registry import task_of
from thinwire.utils import hub_cache
from thinwire.utils.hub_file import is_worth_whole
from thinwire.utils.hub_ranges import count_bytes

_CHECKPOINTS = 3  # Two are kept, and the best one may be neither of them.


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


def measure_download(fit: SizedRun, model_files: ModelFiles, blocks: Iterable[int]) -> int:
    """Return the bytes that a machine with an empty cache downloads for these blocks."""
    files = Files(fit.config.model.source)
    if files.commit is None:
        return 0
    if not isinstance(fit.model, Pretrained):
        return sum(model_files.sizes.values())
    names = {name for index in blocks for name in fit.model.stages[index].named_tensors()}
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


def estimate_checkpoint_bytes(fit: SizedRun) -> float:
    """Return the most bytes of a run's checkpoints and of its result."""
    return _CHECKPOINTS * fit.work.checkpoint_bytes + 4 * fit.work.parameters


def estimate_reference_bytes(fit: SizedRun, data: Data, candidate: Candidate) -> int:
    """Return the most bytes of cached activations on the disk of one machine."""
    if not candidate.cuts or not storage.has_references(candidate.plan[0]):
        return 0
    samples = task_of(fit.config).build_splits(fit.config, data).training
    ends = min(2, len(candidate.cuts))
    need = storage.estimate_default_storage(fit.config, fit.model, ends, len(samples))
    return storage.subtract_padding(need, fit.config, fit.model, samples).disk_bytes

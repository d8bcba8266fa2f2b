"""Estimates what a run with a pretrained model downloads, sends to its machines, and stores."""

from __future__ import annotations

import contextlib
from typing import NamedTuple

from thinwire.models.files import Files
from thinwire.planning.arrange.candidates import Candidate
from thinwire.planning.arrange.fitting import SizedRun
from thinwire.planning.estimate import storage
from thinwire.tasks.base import Data
from thinwire.tasks.registry import task_of
from thinwire.utils import hub_cache

_CHECKPOINTS = 3  # Two are kept, and the best one may be neither of them.


class ModelFiles(NamedTuple):
    """The bytes of a model's weights as files, and of those that this machine would download."""

    total: int
    lacking: int


def measure_model_files(source: str) -> ModelFiles | None:
    """Return the sizes of a model's files without downloading them; None if they are not known."""
    files = Files(source)
    total = lacking = 0
    # The hub's client raises errors of its own HTTP library too. A plan does without the sizes.
    with contextlib.suppress(Exception):
        for name in {*files.weights().values()}:
            remote = None
            if files.commit is not None:
                remote = hub_cache.find_lacking(files.source, name, files.commit)
            if remote is None:
                total += files.need(name).stat().st_size
            elif remote.size is None:
                return None
            else:
                total += remote.size
                lacking += remote.lacking
        return ModelFiles(total, lacking)
    return None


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

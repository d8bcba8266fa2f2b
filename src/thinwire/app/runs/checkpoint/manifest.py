"""Validate the structure of manifests: a digest detects damage, but not who wrote the file.

Keys:
    format: The version of the format, as in ``run.json``.
    run, branch, attempt: The ids that ``run.json`` had when the shard was saved.
    step, steps, steps_per_epoch: The saved step, and the steps of the run and of an epoch.
    rank, world_size: The rank that has saved the shard, and the number of ranks.
    stages, num_stages: The stages of this rank, and the number of all stages.
    text: The digest of the data.
    config, plan: The settings as TOML, and the schemes and exchanges in use.
    threads, versions: The number of threads, and the software versions.
    weights: The ``names`` of the parameters, and the ``numbers`` of the state that are no tensors.
    pipeline: The state of the links, with their counters.
    journal: The run's progress, times and best validation.
    exchange, slices: The counters of the traffic to other replicas, and of tensor parallelism.
    lost: The replicas that were lost.
    files: The ``bytes`` and the ``xxh3`` hash of each other file of the shard.
"""

from __future__ import annotations

import platform
from collections.abc import Mapping
from pathlib import PurePosixPath
from typing import Any

import torch

import thinwire as tw
from thinwire.pipeline.state import STATE_FORM, counters
from thinwire.utils import json_checks
from thinwire.utils.json_checks import Sometimes, list_of, number, optional, text, values_of, whole


def software_versions() -> dict[str, str]:
    """Return the current versions of torch, Python and thinwire."""
    return {
        "torch": torch.__version__,
        "python": platform.python_version(),
        "thinwire": tw.__version__,
    }


def find_manifest_fault(manifest: Mapping[str, Any]) -> str | None:
    """Return what is wrong with a manifest of the current format; None if it is valid."""
    wrong = json_checks.fault(manifest, _MANIFEST)
    if wrong is None and manifest["rank"] >= manifest["world_size"]:
        return "its rank is not one of its world_size"
    return None if wrong is None else f"its {wrong} is not what thinwire writes"


def _is_process_count(value: Any) -> bool:
    return type(value) is int and 0 < value <= 1 << 16


def _is_file_listing(value: Any) -> bool:
    """Return whether these are files inside the folder, each with a size and a digest."""
    is_listing = values_of(json_checks.record({"bytes": whole, "xxh3": text}))
    return is_listing(value) and all(_is_safe_relative_path(name) for name in value)


def _is_safe_relative_path(name: str) -> bool:
    path = PurePosixPath(name)
    return not path.is_absolute() and ".." not in path.parts and "\0" not in name


_CLOCK = ("step_s", "cpu_s", "compute_s", "codec_s", "wait_s", "link_s")
_MANIFEST: dict[str, Any] = {
    "step": whole,
    "run": text,
    "branch": Sometimes(text),
    "attempt": text,
    "rank": whole,
    "world_size": _is_process_count,
    "num_stages": _is_process_count,
    "stages": list_of(whole),
    "steps": whole,
    "steps_per_epoch": whole,
    "text": text,
    "threads": whole,
    "versions": {"torch": text, "python": text, "thinwire": text},
    "config": text,
    "weights": {"names": list_of(text), "numbers": values_of(number)},
    "pipeline": STATE_FORM,
    "journal": {
        "tokens": whole,
        "loss": optional(number),
        "health": dict.fromkeys(("applied", "sound", "skipped", "in_a_row"), whole)
        | {"ceiling": number},
        "unvalidated": Sometimes(whole),
        "sent": Sometimes(whole),
        "sent_before": Sometimes(whole),
        "best": Sometimes({"step": whole, "loss": number, "stale": whole}),
        "clock": dict.fromkeys(_CLOCK, number)
        | {"steps": whole, "tokens": whole, "exchange_s": Sometimes(number)}
        | {"hidden_s": Sometimes(number), "processed": Sometimes(whole)},
    },
    "exchange": Sometimes(counters),  # of several replicas
    "slices": Sometimes(list_of(counters)),  # of tensor parallelism
    "lost": Sometimes(list_of(whole)),
    "files": _is_file_listing,
}

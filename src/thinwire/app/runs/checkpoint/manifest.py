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
from typing import Annotated, Any, NotRequired, TypedDict

import msgspec
import torch

import thinwire as tw
from thinwire.pipeline.state import Count, SavedCounters, SavedPipeline
from thinwire.utils.console.words import one_line

_ProcessCount = Annotated[int, msgspec.Meta(ge=1, le=1 << 16)]


class _Versions(TypedDict):
    torch: str
    python: str
    thinwire: str


class _Weights(TypedDict):
    names: list[str]
    numbers: dict[str, float]


class _Health(TypedDict):
    applied: Count
    sound: Count
    skipped: Count
    in_a_row: Count
    ceiling: float


class _Best(TypedDict):
    step: Count
    loss: float
    stale: Count


class _Clock(TypedDict):
    steps: Count
    tokens: Count
    processed: NotRequired[Count]
    step_s: float
    cpu_s: float
    compute_s: float
    codec_s: float
    wait_s: float
    link_s: float
    exchange_s: NotRequired[float]
    hidden_s: NotRequired[float]


class _Journal(TypedDict):
    tokens: Count
    loss: float | None
    health: _Health
    unvalidated: NotRequired[Count]
    sent: NotRequired[Count]
    sent_before: NotRequired[Count]
    best: NotRequired[_Best]
    clock: _Clock


class _File(TypedDict):
    bytes: Count
    xxh3: str


class _Manifest(TypedDict):
    step: Count
    run: str
    branch: NotRequired[str]
    attempt: str
    rank: Count
    world_size: _ProcessCount
    num_stages: _ProcessCount
    stages: list[Count]
    steps: Count
    steps_per_epoch: Count
    text: str
    threads: Count
    versions: _Versions
    config: str
    weights: _Weights
    pipeline: SavedPipeline
    journal: _Journal
    exchange: NotRequired[SavedCounters]
    slices: NotRequired[list[SavedCounters]]
    lost: NotRequired[list[Count]]
    files: dict[str, _File]


def software_versions() -> dict[str, str]:
    """Return the current versions of torch, Python and thinwire."""
    return {
        "torch": torch.__version__,
        "python": platform.python_version(),
        "thinwire": tw.__version__,
    }


def find_manifest_fault(manifest: Mapping[str, Any]) -> str | None:
    """Return what is wrong with a manifest of the current format; None if it is valid."""
    try:
        msgspec.convert(manifest, _Manifest)
    except ValueError as error:
        return one_line(error)
    if manifest["rank"] >= manifest["world_size"]:
        return "its rank is not one of its world_size"
    if not all(map(_is_safe_relative_path, manifest["files"])):
        return "it lists a file outside its folder"
    return None


def _is_safe_relative_path(name: str) -> bool:
    path = PurePosixPath(name)
    return not path.is_absolute() and ".." not in path.parts and "\0" not in name

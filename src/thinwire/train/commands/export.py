"""``thinwire export``: write a trained model in a format of other libraries.

All parts of the newest checkpoint have to be on this machine; no other process is started.
"""

from __future__ import annotations

from pathlib import Path

import torch
from safetensors import safe_open
from safetensors.torch import save_file
from torch import Tensor

from thinwire.console import plugins
from thinwire.train.commands import inspect as inspection
from thinwire.train.folder import checkpoint_part
from thinwire.train.folder.new_folder import writing
from thinwire.train.folder.weights import MODEL_FILE
from thinwire.train.saved.resume import settings_of
from thinwire.train.settings.config import Config, ConfigError
from thinwire.train.tasks.registry import task_of


def export(config: Config, folder: Path, form: str, out: Path) -> int:
    """Write the model of the run in ``folder`` into the new folder ``out``; returns the exit code.

    Raises ConfigError if it can't be exported; nothing is written then.
    """
    plugins.load(config.plugin)
    parts = first_replica(folder)
    weights, manifest = read(parts), parts[0].manifest
    with writing(out) as temporary:
        if form == "safetensors":
            save_file(weights, temporary / MODEL_FILE, metadata={"format": "pt"})
        else:
            task_of(config).export(config, weights, form, folder, temporary)
    values = sum(tensor.numel() for tensor in weights.values())
    contents = f"{values:,} values in {len(weights)} tensors"
    print(f"step {manifest['step']} of {folder}: {contents}, in {out}")
    return 0


def read(parts: list[checkpoint_part.CheckpointPart]) -> dict[str, Tensor]:
    """Read all weights of a checkpoint, by name."""
    tensors: dict[str, torch.Tensor] = {}
    for part in parts:
        with safe_open(part.folder / MODEL_FILE, framework="pt") as file:
            tensors |= {name: file.get_tensor(name) for name in part.manifest["weights"]["names"]}
    return tensors


def first_replica(folder: Path) -> list[checkpoint_part.CheckpointPart]:
    """Return the parts of the newest checkpoint that make up one model; raises ConfigError unless
    all are on this machine."""
    parts = inspection.newest_parts(folder)
    if not parts:
        raise ConfigError(
            f"{folder} has no complete checkpoint on this machine; copy the folders rank-… of the "
            "others here, or let the run save one"
        )
    manifest = parts[0].manifest
    return parts[: manifest["world_size"] // settings_of(manifest, folder).parallel.data]

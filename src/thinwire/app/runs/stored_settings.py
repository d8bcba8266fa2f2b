"""Interprets the settings that runs have stored."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from thinwire.app.config import spelling
from thinwire.app.config.config import Config
from thinwire.app.config.spelling import KEPT
from thinwire.app.runs import migration

BASE_DEFAULTS = "base_template_defaults.json"  # in KEPT: the defaults before the run's own
IMAGES = ".images.json"  # A run keeps no copy of its images, but can name one that has changed.


def is_kept(source: str) -> bool:
    """Return whether ``source`` is the copy of a model's files in a run folder, without weights."""
    folder = Path(source)
    return folder.name == KEPT and (folder.parent / spelling.CONFIG_FILE).is_file()


def name_base(source: str) -> str:
    """Return the path or id of a model, and for a run's copy of its files that of the original."""
    if not is_kept(source):
        return source
    stored = migration.read_settings(Path(source).parent)
    return str(stored.get("model.path", source))


def has_learned_images(folder: Path) -> bool:
    """Return whether the chats of the run in ``folder`` had images."""
    return (folder / IMAGES).exists()


def count_machines(config: Config) -> int:
    """Return the number of machines over which a stored run has spread one copy of its model."""
    if not config.machines:
        return 1
    return config.get_machine(config.ranks * config.parallel.tensor - 1) + 1


def count_named_machines(values: Mapping[str, Any]) -> int:
    """Return the number of machines that settings name. Without an address, there is one."""
    return (values.get("machines") or 2) if values.get("address") else 1


def identify_loss(settings: Mapping[str, str]) -> tuple[str, ...]:
    """Return the name of a run's loss, "" for the ordinary one, and the settings that define it."""
    if settings.get("train.dpo") != "true":
        return ("",)
    # This loss is relative to the model that the run began with.
    names = ("model.path", "lora.adapter", "train.beta", "train.loss_type")
    return "DPO", *(settings.get(name, "") for name in names)

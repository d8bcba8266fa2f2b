"""Migrates the manifests and the tensor names of checkpoints while they are read."""

from __future__ import annotations

import contextlib
import functools
import re
from collections.abc import Callable, Mapping
from typing import Any

from thinwire.app.config.config import Config
from thinwire.app.config.model_kind import read_model_json
from thinwire.app.runs.migration.run_file import FORMAT

#: A migrated manifest has the format of the run that has saved it under this key.
_MIGRATED_FROM = "migrated_from"
#: Up to 126108d, these families were trained as text models. The names of their tensors then began
#: with the first text, which is the second today.
TEXT_MODEL_PREFIXES = {
    "qwen3_5": ("model.", "model.language_model."),
    "qwen3_5_moe": ("model.", "model.language_model."),
    "llama4": ("", "language_model."),
}


def migrate_manifest(stored: dict[str, Any]) -> dict[str, Any]:
    """Return a manifest in today's form, or as it is if it is damaged or newer.

    All manifests up to 530b505b have the format 1. ``read_saved_settings`` migrates their settings.
    """
    if stored.get("format") != 1:
        return stored
    with contextlib.suppress(LookupError, TypeError, AttributeError):
        rules = re.search(r"(?m)^rules = (\d{1,2})$", stored["config"])
        changes = {"format": FORMAT, _MIGRATED_FROM: int(rules[1]) if rules else 1}
        return stored | changes | complete_journal(stored)
    return stored | {"format": FORMAT}  # The check of its structure names the damage.


def complete_journal(manifest: Mapping[str, Any]) -> dict[str, Any]:
    """Early journals knew of no skipped steps, and counted only the trained tokens."""
    journal = manifest["journal"]
    step = manifest["step"]
    health = {"applied": step, "sound": step, "ceiling": 0.0, "skipped": 0, "in_a_row": 0}
    clock = journal["clock"]
    processed = clock.get("processed") or clock.get("tokens", 0)
    return {"journal": {"health": health} | journal | {"clock": clock | {"processed": processed}}}


def get_format(manifest: Mapping[str, Any]) -> int:
    """Return the format of the run that has saved a shard."""
    number = manifest.get(_MIGRATED_FROM)
    return number if type(number) is int else FORMAT


def has_other_rules(manifest: Mapping[str, Any]) -> bool:
    """Return whether the same samples may give other batches or losses than they did in a shard."""
    return get_format(manifest) < 10


def has_recorded_data(manifest: Mapping[str, Any]) -> bool:
    """Return whether a shard's run has stored its held-out records and a digest of its files."""
    return get_format(manifest) > 7


def read_family(config: Config) -> str:
    """Return the ``model_type`` of a run's causal language model, and "" for any other model."""
    if config.model.kind != "causal-lm":
        return ""
    return str(read_model_json(config.model.files).get("model_type"))


def find_renaming(config: Config) -> Callable[[str], str]:
    """Return the function that gives a stored tensor of a run its present name."""
    return functools.partial(name_language_model, read_family(config))


def name_language_model(family: str, name: str) -> str:
    """Return the name that a tensor of a text model has inside its model with a vision tower."""
    if family not in TEXT_MODEL_PREFIXES or "language_model." in name:
        return name
    earlier, present = TEXT_MODEL_PREFIXES[family]
    return present + name.removeprefix(earlier) if name.startswith(earlier) else name

"""Detects the kind of a pretrained model from its configuration."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from thinwire.app.config.config import KINDS, ModelConfig
from thinwire.utils import confinement

BUILT_IN = "thinwire_kind"  # in the configuration of a shrunk model
_CONFIG = "config.json"
_HEADS = {
    "ForTokenClassification": "token-classifier",
    "ForImageClassification": "image-classifier",
}
_IMAGE_KEYS = {"image_size", "num_channels"}


def detect_kind(source: str, has_label: bool) -> str:
    """The kind of the model in ``source``, a folder or an id on the hub, where none was named.

    ``has_label``: a column with classes was named.
    """
    config = read_model_json(source)
    if str(config.get(BUILT_IN)) in KINDS:
        return str(config[BUILT_IN])
    names = config.get("architectures") or ["none"]
    for head, kind in _HEADS.items():
        if str(names[0]).endswith(head):
            return kind
    if config.keys() & _IMAGE_KEYS and str(names[0]).endswith("Model"):  # without a head
        return "image-classifier"
    if has_label:
        return "classifier"
    return "seq2seq" if config.get("is_encoder_decoder") else "causal-lm"


def read_model_json(source: str, name: str = _CONFIG) -> dict[str, Any]:
    """Return a model's ``config.json``, or its JSON file ``name``.

    Returns {} if the file can't be read. Loading the model reports why.
    """
    try:
        found = json.loads(read_model_file(source, name) or "{}")
    except (ValueError, RecursionError):
        return {}
    return found if isinstance(found, dict) else {}


def read_model_file(source: str, name: str) -> str | None:
    """Return the text of a model's file without importing torch; None if it can't be read."""
    if not confinement.is_allowed(Path(source, name)):
        return None
    path: Path | None = Path(source) / name
    try:
        if not Path(source).exists():
            from thinwire.utils import hub_cache

            model, _, revision = source.partition("@")
            path = hub_cache.fetch_file(model, name, _find_commit(source) or revision or None)
        return None if path is None else path.read_text(encoding="utf-8-sig")
    except Exception:  # noqa: BLE001  also what the client's own HTTP library raises
        return None


def get_model_source(values: Mapping[str, Any]) -> str:
    """Return ``ModelConfig.source`` for dotted settings."""
    names = ("path", "revision", "commit")
    return ModelConfig(
        **{name: values[f"model.{name}"] for name in names if f"model.{name}" in values}
    ).source


def pin_commit(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings of a new run with the commit that its model on the hub has now."""
    if not values.get("model.path") or Path(values["model.path"]).exists():
        return dict(values)
    commit = _find_commit(get_model_source(values))
    return {**values, "model.commit": commit} if commit else dict(values)


def _find_commit(source: str) -> str | None:
    from thinwire.utils import hub_cache  # Most commands need none of its imports.

    model, _, revision = source.partition("@")
    return hub_cache.resolve_commit(model, revision or None)

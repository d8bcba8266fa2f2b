"""Translates the sampling defaults of ``generation_config.json`` for Ollama."""

from __future__ import annotations

import contextlib
import json
import math
from typing import Any

from thinwire.models.files import Files

#: The names in transformers, and those in a Modelfile.
_NAMES = {
    "temperature": "temperature",
    "top_k": "top_k",
    "top_p": "top_p",
    "min_p": "min_p",
    "repetition_penalty": "repeat_penalty",
}
#: transformers samples with these, where a model names no others.
_DEFAULTS = {"temperature": 1.0, "top_k": 50, "top_p": 1.0, "min_p": 0.0}


def read_sampling(source: str) -> dict[str, float]:
    """Return the sampling defaults of the model in ``source``, by their names in a Modelfile."""
    settings: dict[str, Any] = {}
    # Whoever loads the model reports a damaged file.
    with contextlib.suppress(OSError, ValueError, AttributeError):
        stored = json.loads(Files(source).need("generation_config.json").read_bytes())
        settings = {name: value for name, value in stored.items() if value is not None}
    if settings.get("do_sample") is True:
        settings = _DEFAULTS | settings
    elif settings.get("do_sample") is False:
        settings["temperature"] = 0.0
    sampling: dict[str, float] = {}
    for name, ollama_name in _NAMES.items():
        value = settings.get(name)
        if isinstance(value, int | float) and math.isfinite(value):
            sampling[ollama_name] = max(int(value), 0) if name == "top_k" else float(value)
    return sampling

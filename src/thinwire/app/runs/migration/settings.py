"""The steps that bring the settings of an earlier run to today's form.

Each is a pure function that returns the settings that it adds or replaces. A run's ``config.toml``
and the manifests of its shards take the same steps, so that they still agree afterwards.
"""

from __future__ import annotations

import json
import re
from typing import Any

from thinwire.app.config.config import QUANTIZED
from thinwire.app.runs.migration.shards import TEXT_MODEL_PREFIXES

Settings = dict[str, Any]

#: The first had the number of a run's format, up to 10. With the second, a run tokenized large data
#: during training, and so gets other samples today.
REMOVED = ("data.rules", "data.estimate_lengths")


def migrate_settings(stored: Settings, number: int, family: str) -> Settings:
    """Return the settings of a run of the format ``number`` after the steps that it needs.

    ``family`` is the ``model_type`` of its pretrained model, if it has one.
    """
    settings = dict(stored)
    for last_format, step in _STEPS:
        if number <= last_format:
            settings |= step(settings)
    if number <= 2 and family in TEXT_MODEL_PREFIXES:
        settings |= pin_text_model_targets(settings)
    return settings


def sum_tied_gradients_exactly(settings: Settings) -> Settings:
    """The first release had no setting for tied gradients, and did not compress them."""
    return {"plan.tied": settings.get("plan.tied", "raw")}


def keep_later_features_off(settings: Settings) -> Settings:
    """Each of these would change the rows that links have cached, or their bits."""
    if settings.get("model.kind") != "causal-lm":
        return {}
    off = {"pipeline.share_prefix": False, "plan.max_kl": None}
    return {name: value for name, value in off.items() if name not in settings}


def record_tied_head(settings: Settings) -> Settings:
    """A head was tied as the configuration said, even if the checkpoint stored one of its own."""
    is_pretrained = settings.get("model.kind") in ("causal-lm", "seq2seq")
    return {"model.untied_head": False} if is_pretrained else {}


def record_unquantized_experts(settings: Settings) -> Settings:
    """Only linear layers were quantized, and the experts of a mixture stayed in float32."""
    return {"model.quantized_experts": False} if settings.get("model.dtype") in QUANTIZED else {}


def drop_ignored_target(settings: Settings) -> Settings:
    """Beside other names in ``lora.targets``, ``all-linear`` had no effect."""
    targets = settings.get("lora.targets") or ""
    if not re.fullmatch(r"[\w.,\s-]+", targets):  # It is a regular expression.
        return {}
    names = _split_names(targets)
    others = [name for name in names if name != "all-linear"]
    return {"lora.targets": ",".join(others)} if 0 < len(others) < len(names) else {}


def pin_trained_layers(settings: Settings) -> Settings:
    """With LoRA, a classifier trained only its head whole, and no other new layer."""
    if not (settings.get("lora.rank") and settings.get("model.kind", "").endswith("classifier")):
        return {}
    named = _split_names(settings.get("lora.modules_to_save") or "")
    layers = sorted({*named, "classifier", "score"})
    return {"lora.layout": json.dumps({"modules_to_save": layers})}


def pin_text_model_targets(settings: Settings) -> Settings:
    """PEFT had no default targets for the text model of a multimodal one, so all were adapted."""
    is_causal_lora = settings.get("model.kind") == "causal-lm" and settings.get("lora.rank")
    return {"lora.targets": settings.get("lora.targets") or "all-linear"} if is_causal_lora else {}


def _split_names(text: str) -> list[str]:
    return text.replace(",", " ").split()


#: Each step has the last format that takes it.
_STEPS = (
    (1, sum_tied_gradients_exactly),
    (10, keep_later_features_off),
    (2, record_tied_head),
    (2, record_unquantized_experts),
    (2, drop_ignored_target),
    (2, pin_trained_layers),
)

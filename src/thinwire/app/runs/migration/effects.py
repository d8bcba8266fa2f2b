"""Says in which ways a migrated run computes otherwise than its own release did."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from thinwire.app.config.config import QUANTIZED


def list_model_effects(
    number: int, settings: Mapping[str, Any], model_config: Mapping[str, Any]
) -> list[str]:
    """Return the changes to the model of a run of the format ``number``, which its export has too.

    ``model_config`` has the entries of the run's ``config.json``.
    """
    effects = []
    quantization = model_config.get("quantization_config") or {}
    is_mxfp4 = quantization.get("quant_method") == "mxfp4"
    if 2 < number <= 7 and is_mxfp4 and settings.get("model.dtype") in QUANTIZED:
        effects.append("the experts keep their published values instead of being quantized")
    return effects


def list_training_effects(
    number: int, settings: Mapping[str, Any], model_config: Mapping[str, Any]
) -> list[str]:
    """Return the changes to the loss of such a run. Its samples are compared when they are read."""
    effects = []
    kind = settings.get("model.kind")
    text_config = model_config.get("text_config") or model_config
    if number <= 2 and kind == "causal-lm" and settings.get("data.pack"):
        effects.append("packed texts no longer attend to each other")
    if number <= 2 and kind == "causal-lm" and text_config.get("router_aux_loss_coef"):
        effects.append("the routers' load-balancing loss is added")
    if number <= 2 and kind == "classifier" and text_config.get("pad_token_id") in (None, -1):
        effects.append("the model has a padding token, by which it finds the end of a text")
    if number <= 9:
        effects.append("it trains by today's rules, so later losses may differ from its release's")
    else:
        effects.append("its model and its loss are unchanged")
    return effects

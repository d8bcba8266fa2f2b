"""Decides whether a run packs texts into one row, and whether it shares their prefixes."""

from __future__ import annotations

from typing import Any

from thinwire.app.config.config import Config
from thinwire.app.tasks.pretrained.facts import load_facts
from thinwire.models.flattening.trial import Flattening


def choose_flattening(stage: Any, config: Config, context: int) -> Flattening:
    """Return how the stages of a run's causal model flatten texts of up to ``context`` tokens."""
    if not stage.model_part.can_flatten:
        return Flattening()
    flattening = load_facts(config).flattening
    if flattening.mixers and config.train.compile is not None:
        return Flattening(obstacle="its recurrent layers can't be compiled for flattened texts")
    if flattening.shares_prefixes and _switches_frequencies(stage.model_config, context):
        obstacle = "the model's rotary embedding depends on the length of the whole text"
        return flattening._replace(shares_prefixes=False, obstacle=obstacle)
    return flattening


def describe_obstacle(flattening: Flattening, config: Config) -> str | None:
    """Return the note that says which fast way a run can't take, and why."""
    if not flattening.obstacle:
        return None
    if not flattening.packs and (config.has_own_widths or config.data.pack):
        return (
            "texts of unequal lengths run one by one, and share no common prompt, since they "
            f"can't be flattened into one row: {flattening.obstacle}"
        )
    if config.may_share_prefixes:
        return f"a common prompt is computed for each text, not shared: {flattening.obstacle}"
    return None


def _switches_frequencies(hf_config: Any, context: int) -> bool:
    """Return whether the rotary embedding of a prefix depends on the length of the text after it.

    LongRoPE takes other frequencies for a whole pass once a position exceeds the original context.
    """
    rope = getattr(hf_config.get_text_config(), "rope_parameters", None) or {}
    if rope.get("rope_type") != "longrope":
        return False
    return bool(context > rope["original_max_position_embeddings"])

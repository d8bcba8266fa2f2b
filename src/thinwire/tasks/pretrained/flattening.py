"""Decides whether a run packs texts into one row, and whether it shares their prefixes."""

from __future__ import annotations

from typing import Any

from thinwire.config.config import Config
from thinwire.data.rules import switches
from thinwire.models._transformers_internals import attention_of
from thinwire.models.flattening.trial import Joining, try_joining

#: The only models that join texts in stored runs with earlier data rules. This list never grows.
_JOINED_BY_NAME = frozenset(
    (
        *("llama", "mistral", "qwen2", "qwen3", "smollm3", "phi", "phi3", "olmo2", "gpt2"),
        *("gpt_neox", "gemma2", "gemma3_text", "granite", "glm4", "mixtral", "qwen2_moe"),
        *("qwen3_moe", "olmoe", "granitemoe", "deepseek_v3", "gemma3", "gemma4", "mistral3"),
    )
)


def choose_joining(stage: Any, config: Config, context: int, is_traced: bool) -> Joining:
    """Return how the stages of a run's causal model join texts of up to ``context`` tokens."""
    hf_config = stage.model_config
    is_tried = switches(config.data.rules).joins_texts_by_trial
    if not is_tried and hf_config.model_type not in _JOINED_BY_NAME:
        return Joining()
    joining: Joining = stage.joining
    if is_tried and joining.packs and not switches(config.data.rules).joins_despite_router_logits:
        joining = try_joining(stage.whole_class, hf_config, with_router_loss=True)
    if joining.mixers and config.train.compile is not None:
        return Joining(obstacle="its recurrent layers can't be compiled for joined texts")
    if not is_tried:
        # These runs keep their micro-batches, and the order of their sums.
        is_fused = attention_of(hf_config.get_text_config()) == "sdpa"
        joining = joining._replace(
            shares_prefixes=joining.shares_prefixes and is_fused and stage.routers is None,
            splits_packed_rows=not is_traced and config.has_own_widths,
            splits_windows=False,
        )
    if joining.shares_prefixes and _switches_frequencies(hf_config, context):
        obstacle = "the model's rotary embedding depends on the length of the whole text"
        return joining._replace(shares_prefixes=False, obstacle=obstacle)
    return joining


def describe_obstacle(joining: Joining, config: Config) -> str | None:
    """Return the note that says which fast way a run can't take, and why."""
    if not joining.obstacle:
        return None
    if not joining.packs and (config.has_own_widths or config.data.pack):
        return (
            "texts of unequal lengths run one by one, and share no common prompt, since they "
            f"can't be joined in one row: {joining.obstacle}"
        )
    if config.may_share_prefixes:
        return f"a common prompt is computed for each text, not shared: {joining.obstacle}"
    return None


def _switches_frequencies(hf_config: Any, context: int) -> bool:
    """Return whether the rotary embedding of a prefix depends on the length of the text after it.

    LongRoPE takes other frequencies for a whole pass once a position exceeds the original context.
    """
    rope = getattr(hf_config.get_text_config(), "rope_parameters", None) or {}
    if rope.get("rope_type") != "longrope":
        return False
    return bool(context > rope["original_max_position_embeddings"])

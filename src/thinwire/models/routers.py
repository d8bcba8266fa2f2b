"""Finds the routers of a mixture of experts, where transformers records their logits."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from torch import nn

from thinwire.models._transformers_internals import get_recorded_outputs
from thinwire.pipeline.router_loss import Routers

_EXPERTS = ("num_local_experts", "num_experts", "n_routed_experts", "moe_num_experts")
_TOP_K = ("num_experts_per_tok", "top_k_experts", "moe_k", "moe_topk")


def find_routers(stage: Any, config: Any, coefficient: float | None) -> Routers | None:
    """Return the routers of a stage, or None if the model has no load-balancing loss.

    Args:
        stage: A stage of a model of the transformers library.
        config: The configuration of the whole model.
        coefficient: The weight of the loss. None takes ``router_aux_loss_coef`` from the
            configuration, as TRL does.

    Raises:
        ValueError: A coefficient was given for a model that does not return router logits.
    """
    config = config.get_text_config() if hasattr(config, "get_text_config") else None
    experts, top_k = (_get_first(config, names) for names in (_EXPERTS, _TOP_K))
    if not (hasattr(config, "output_router_logits") and experts and top_k):
        if coefficient:
            raise ValueError(
                f"{stage.whole_class.__name__} is not a mixture of experts with a "
                "load-balancing loss"
            )
        return None
    if coefficient is None:
        coefficient = getattr(config, "router_aux_loss_coef", 0.0)
    return Routers(coefficient, experts, top_k, [*_iter_recorded(stage)]) if coefficient else None


def count_active_experts(config: Any) -> int:
    """Return the experts that a text model's configuration gives each token; 0 if it has none."""
    return _get_first(config, _TOP_K)


def _get_first(config: Any, names: tuple[str, ...]) -> int:
    return next((value for name in names if (value := getattr(config, name, None))), 0)


def _iter_recorded(stage: nn.Module) -> Iterator[tuple[nn.Module, int]]:
    """Yield the modules whose output ``output_router_logits=True`` would collect."""
    tables = map(get_recorded_outputs, stage.modules())
    recorders = [table["router_logits"] for table in tables if "router_logits" in table]
    for name, module in stage.named_modules():
        for recorder in recorders:
            kind = getattr(recorder, "target_class", recorder)
            place = getattr(recorder, "layer_name", None)
            is_placed = place is None or f".{place.strip('.')}." in f"{name}."
            if kind in type(module).__mro__ and is_placed:
                yield module, getattr(recorder, "index", 1)
                break

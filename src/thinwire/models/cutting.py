"""Cuts a model into pipeline stages of equal cost."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Literal

from torch import Tensor, nn

from thinwire.models.adapter import Adapter
from thinwire.models.balance import costs, thrifty
from thinwire.models.model_inputs import as_inputs
from thinwire.models.registry import adapter_of
from thinwire.models.stage import ModelStage, stages_of

Balance = Literal["params", "time", "memory"] | Sequence[int]


def split(
    model: nn.Module,
    n: int,
    balance: Balance = "params",
    *,
    example: Tensor | tuple[Tensor, ...] | Mapping[str, Any] | None = None,
    adapter: Adapter | None = None,
) -> list[ModelStage]:
    """Cut ``model`` into ``n`` stages, which share its modules; the model itself stays as it is.

    balance: what is to be alike in all stages: ``params``, their parameters; ``time``, their
    operations; ``memory``, what they take in training with AdamW, the activations of one
    micro-batch included; or the number of pieces (of a transformer: blocks) in each stage. All but
    the last are found from shapes alone, so every rank cuts alike; of cuts that balance about as
    well, those are taken across which less is sent.
    example: one micro-batch as it enters the model, which ``time`` and ``memory`` need (on any
    device; its values do not count), and any model that nobody has described: it is run once,
    without weights, to see where it can be cut. For models of the transformers library there is a
    default. A dict is a batch by keywords, as a tokenizer returns it.
    adapter: where the model is of no architecture that is known; see ``register_adapter``.

    Raises ValueError where the model has fewer pieces than ``n``, or is not known.
    """
    model = base_of(model)
    if isinstance(example, Mapping):
        example = as_inputs(model, example)
    adapter = adapter or adapter_of(model, example)
    pieces = adapter.pieces(model)
    if n < 1 or n > pieces:
        raise ValueError(
            f"{type(model).__name__} can't be cut into {n} stages: it has "
            + (f"1 piece{adapter.limit}" if pieces == 1 else f"{pieces} pieces")
        )
    if isinstance(balance, str):
        ranges = [(0, pieces)]
        if n > 1:
            ranges = thrifty(costs(model, adapter, balance, example), adapter.crossing, n)
    else:
        ranges = _as_asked(balance, n, pieces)
    parts = [adapter.part(model, first, stop) for first, stop in ranges]
    return stages_of(model, parts, adapter.takes_lengths)


def _as_asked(sizes: Sequence[int], n: int, pieces: int) -> list[tuple[int, int]]:
    if len(sizes) != n or sum(sizes) != pieces or min(sizes) < 1:
        raise ValueError(
            f"balance {list(sizes)} doesn't cut {pieces} pieces into {n} stages: give {n} numbers "
            f"above 0 that add up to {pieces}"
        )
    stops = [sum(sizes[: i + 1]) for i in range(n)]
    return list(zip([0, *stops[:-1]], stops, strict=True))


def base_of(model: Any) -> nn.Module:
    """``model``, or the one within it that PEFT has put adapters into."""
    base = getattr(model, "get_base_model", None)
    if base is None:
        return model  # type: ignore[no-any-return]
    for name, config in model.peft_config.items():
        if config.is_prompt_learning:
            raise ValueError(
                f"the PEFT adapter '{name}' ({config.peft_type}) adds to the input, not to the "
                "layers: only adapters within layers, as LoRA's, can be split"
            )
    return base()  # type: ignore[no-any-return]

"""Cuts a model into pipeline stages of equal cost."""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence
from typing import Any, Literal

from torch import Tensor, nn

from thinwire.models.adapter import Adapter
from thinwire.models.balance import build_parts, compute_costs, cut_for_traffic
from thinwire.models.registry import find_adapter
from thinwire.models.stage import ModelStage, build_stages
from thinwire.models.tracing.inputs import to_inputs
from thinwire.models.tracing.watched import Watched

Balance = Literal["params", "time", "memory"] | Sequence[int]


def split(
    model: nn.Module,
    n: int,
    balance: Balance = "params",
    *,
    example: Tensor | tuple[Tensor, ...] | Mapping[str, Any] | None = None,
    adapter: Adapter | None = None,
) -> list[ModelStage]:
    """Split a model into ``n`` stages for pipeline parallelism.

    The stages share their modules with ``model``, which is not modified. Costs are computed from
    shapes alone, so every rank finds the same cuts. Among cuts that are about equally balanced,
    those across which less data is sent are preferred.

    Args:
        model: The model to split. It may have PEFT adapters inside its layers, such as LoRA.
        n: The number of stages.
        balance: The cost to balance across stages. ``"params"`` is the number of parameters,
            ``"time"`` is the number of operations, and ``"memory"`` is the memory for training with
            AdamW, including the activations of one micro-batch. Alternatively, a sequence gives the
            number of pieces (for a transformer, blocks) in each stage.
        example: One micro-batch of model inputs: a tensor, a tuple of tensors, or a dict of keyword
            arguments as a tokenizer returns it. Its device and values do not matter. It is needed
            for ``"time"`` and ``"memory"``, and for a model without an adapter, which is run once
            without weights to find where it can be cut. Models of the transformers library have a
            default.
        adapter: The adapter for a model of an unknown architecture. By default, the registered one
            is used; see ``register_adapter``.

    Returns:
        The ``n`` stages, in order.

    Raises:
        ValueError: The model has fewer than ``n`` pieces, its architecture is unknown and cannot be
            traced, or ``balance`` is invalid.

    Example::

        model = nn.Sequential(nn.Linear(8, 16), nn.ReLU(), nn.Linear(16, 4))
        first, last = tw.split(model, 2)
        x = torch.randn(2, 8)
        assert torch.equal(last(first(x)), model(x))
    """
    model = get_base(model)
    if isinstance(example, Mapping):
        example = to_inputs(model, example)
    adapter = adapter or find_adapter(model, example)
    pieces = adapter.pieces(model)
    if n < 1 or n > pieces:
        raise ValueError(
            f"{type(model).__name__} can't be cut into {n} stages: it has "
            + (f"1 piece{adapter.limit}" if pieces == 1 else f"{pieces} pieces")
        )
    if isinstance(balance, str):
        ranges = [(0, pieces)]
        if n > 1:
            ranges = cut_for_traffic(
                compute_costs(model, adapter, balance, example), adapter.crossing, n
            )
    else:
        ranges = _cut_by_sizes(balance, n, pieces)
    stages = build_stages(model, build_parts(model, adapter, ranges), adapter.takes_lengths)
    if isinstance(adapter, Watched):
        adapter.trim_stages(stages)
    return stages


def _cut_by_sizes(sizes: Sequence[int], n: int, pieces: int) -> list[tuple[int, int]]:
    if len(sizes) != n or sum(sizes) != pieces or min(sizes) < 1:
        raise ValueError(
            f"balance {list(sizes)} doesn't cut {pieces} pieces into {n} stages: give {n} numbers "
            f"above 0 that add up to {pieces}"
        )
    return list(itertools.pairwise([0, *itertools.accumulate(sizes)]))


def get_base(model: Any) -> nn.Module:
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

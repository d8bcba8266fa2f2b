"""Computes the memory that the weights of a pretrained model take once they are loaded."""

from __future__ import annotations

from collections.abc import Sequence

from torch import nn

from thinwire.app.config.config import QUANTIZED, Config
from thinwire.models.columns import take_part, whole_name
from thinwire.models.experts import choose_form, find_quantizable_experts
from thinwire.models.narrow import vocabulary_matrices
from thinwire.models.quantized import find_quantizable
from thinwire.models.stage import ModelStage
from thinwire.models.tables import find_offloadable, table_weights
from thinwire.models.widening import empty_parts


class WeightSizes:
    """The bytes that the weights of ``model`` take in a run, for the stages of one process."""

    def __init__(self, model: nn.Module, config: Config, narrows: bool) -> None:
        tensors = {name: x.to("meta") for name, x in model.state_dict().items()}
        form = config.model.dtype
        self._sizes = {name: float(x.nbytes) for name, x in tensors.items()}
        if form in QUANTIZED:
            experts = find_quantizable_experts(model) if config.model.quantizes_experts else set()
            for name in find_quantizable(model) | experts:
                parts = empty_parts(tensors[name].shape, choose_form(model, name, form))
                self._sizes[name] = sum(x.nbytes for x in parts.values())
        if config.has_bf16_vocab:
            for name in vocabulary_matrices(model, narrows):
                self._sizes[name] = 2 * tensors[name].numel()
        self._tensors = tensors
        self._tables = table_weights(model)

    def count_all(self, stages: Sequence[ModelStage]) -> int:
        """Return the bytes of all weights of ``stages``."""
        return self._count({name for stage in stages for name in stage.named_tensors()})

    def count_tables(self, stages: Sequence[ModelStage]) -> int:
        """Return the bytes of their tables that may stay in RAM."""
        return self._count(find_offloadable(stages, self._tables))

    def _count(self, names: set[str]) -> int:
        size = 0.0
        for name in names:
            whole = self._tensors[whole_name(name)]
            share = take_part(name, whole).numel() / max(whole.numel(), 1)
            size += share * self._sizes[whole_name(name)]
        return round(size)

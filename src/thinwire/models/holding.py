"""The forms in which stages hold their weights: quantized, in bfloat16, in RAM, or as they are."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from thinwire.models._transformers_internals import is_transposed
from thinwire.models.columns import whole_name
from thinwire.models.experts import (
    are_transposed,
    choose_form,
    find_quantizable_experts,
    quantize_experts,
)
from thinwire.models.files import Files, open_tensors, tensor_file
from thinwire.models.narrow import vocabulary_matrices
from thinwire.models.quantized import check_parts, find_quantizable, quantize
from thinwire.models.stage import ModelStage
from thinwire.models.stored_weights import plain_name
from thinwire.models.tables import find_offloadable, table_weights
from thinwire.utils.weight_formats import MXFP4


class Holding:
    """Decides the form of each tensor of some stages. The arguments are those of ``materialise``.

    Attributes:
        tensors: The stages' tensors by name, in the type that they have unless they are quantized.
        quantized: For each tensor that is quantized, whether its inputs come before its outputs.
        vocabulary: The embeddings and head that are held in bfloat16 beside quantized blocks.
        narrow: All tensors that are held in bfloat16.
        in_ram: The embedding tables that stay in RAM, wherever the stages are.
    """

    def __init__(
        self,
        stages: Sequence[ModelStage],
        model: Any,
        form: str | None,
        with_experts: bool,
        narrows: bool,
        narrows_tables: bool = False,
        offloads: bool = False,
    ) -> None:
        self.vocabulary = vocabulary_matrices(model, narrows_tables) if narrows else set()
        self.in_ram = find_offloadable(stages, table_weights(model)) if offloads else set()
        self.tensors = {
            name: tensor.bfloat16() if whole_name(name) in self.vocabulary else tensor
            for stage in stages
            for name, tensor in stage.named_tensors().items()
        }
        self.narrow = {name for name, x in self.tensors.items() if x.dtype == torch.bfloat16}
        self._form = form or ""
        self._owners = {n: s for s in stages for n in s.named_tensors() if n not in s.shared_names}
        self._experts = find_quantizable_experts(model) if form and with_experts else set()
        linear = find_quantizable(model) if form else set()
        self.quantized = {
            name: (is_transposed if name in linear else are_transposed)(self._get_layer(name))
            for name in self._owners
            if name in linear or name in self._experts
        }

    def get_device(self, name: str, device: torch.device | str) -> torch.device | str:
        """Return where a tensor is held if its stage is on ``device``."""
        return "cpu" if name in self.in_ram else device

    def _get_layer(self, name: str) -> Any:
        return self._owners[name].get_submodule(name.rpartition(".")[0])

    def get_form(self, name: str) -> str:
        """Return the format of a quantized tensor."""
        return choose_form(self._owners[name], name, self._form)

    def is_mxfp4(self, name: str) -> bool:
        """Return whether a tensor is held in MXFP4, in the layout that a checkpoint decodes to."""
        return self.quantized.get(name, False) and self.get_form(name) == MXFP4

    def identify(self, name: str) -> tuple[object, ...]:
        """Return a key that a tensor has in all stages that hold it alike, with any adapters."""
        form = self.get_form(name) if name in self.quantized else self.tensors[name].dtype
        return name.replace(".base_layer", ""), form

    def get_parts(self, name: str) -> Mapping[str, Tensor]:
        """Return the buffers of a tensor that has been quantized, as ``quantize`` takes them."""
        if name in self._experts:
            experts: Any = self._owners[name].get_submodule(name)
            return dict(experts.stacks._asdict())
        return dict(self._get_layer(name).named_buffers(recurse=False))

    def is_rounded(self, name: str) -> bool:
        """Return whether a tensor may be held with other values than those of its file."""
        if name in self.quantized:
            return self.get_form(name) != MXFP4
        return name in self.vocabulary

    def shape(self, name: str) -> torch.Size:
        """Return the shape of a quantized tensor as [..., outputs, inputs]."""
        return (self.tensors[name].mT if self.quantized[name] else self.tensors[name]).shape

    def quantize(
        self,
        name: str,
        weight: Tensor,
        device: torch.device | str,
        parts: Mapping[str, Tensor] | None = None,
    ) -> None:
        """Put ``weight`` into its stage in the quantized form, which ``parts`` may have already."""
        form = self.get_form(name)
        if name in self._experts:
            quantize_experts(self._owners[name], name, weight, form, device, parts)
        else:
            quantize(self._get_layer(name), weight, form, device, parts)

    def round_weight(
        self, name: str, weight: Tensor, parts: Mapping[str, Tensor] | None = None
    ) -> Tensor:
        """Return the values that ``quantize`` would give a tensor, in float32 and on the CPU."""
        held = torch.empty(weight.shape, dtype=torch.float32)
        sources, targets = (x.mT if self.quantized[name] else x for x in (weight, held))
        # The index is that of an expert, or empty for a single matrix.
        for index in np.ndindex(weight.shape[:-2]):
            layer = nn.Linear(1, 1, bias=False, device="meta")
            own_parts = parts and {part: x[index] for part, x in parts.items()}
            quantize(layer, sources[index], self.get_form(name), "cpu", own_parts)
            targets[index] = layer.weight
        return held


def read_received(
    files: Files, name: str, shape: Sequence[int], form: str
) -> dict[str, Tensor] | None:
    """Return the buffers of a tensor that this machine has received in quantized form, or None.

    Raises:
        ValueError: They are not valid for a tensor of ``shape``, [..., outputs, inputs].
    """
    if not files.partial or (path := files.find(tensor_file(plain_name(name), form))) is None:
        return None
    with open_tensors(path) as file:
        parts = {part: file.get_tensor(part) for part in [*file.keys()]}
    try:
        check_parts(parts, shape, form)
    except ValueError as error:
        raise ValueError(f"{path} does not hold {plain_name(name)} in {form}: {error}") from None
    return parts

"""A pretrained model whose stages compute the policy and the reference of DPO."""

from __future__ import annotations

import contextlib
import dataclasses
import inspect
import math
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

import thinwire as tw
from thinwire.app.config.config import Config
from thinwire.app.config.plans import OFF
from thinwire.app.runs.checkpoint.weights import INITIAL_PREFIX
from thinwire.app.tasks.base import (
    ActivationBytes,
    MicrobatchSpec,
    SideTensor,
    Undivided,
)
from thinwire.app.tasks.pretrained.model import Pretrained
from thinwire.app.tasks.pretrained.preferences import reference
from thinwire.models import token_rows

#: Of the reference's hidden states: its input and output, and at the head also their gradient.
_COPIES_IN_A_PASS = 2
_COPIES_AT_THE_HEAD = 3


class PreferenceModel(Pretrained):
    """A model with LoRA for ``PreferenceSamples``, whose texts have up to ``context`` tokens.

    Its own ``context`` is the width of a row, which holds two texts.
    """

    texts_per_sample = 2
    forward_passes = 2

    def __init__(self, config: Config, context: int) -> None:
        # The two passes would drop different values, and their difference would be mostly noise.
        without_dropout = dataclasses.replace(
            config.draft(),
            model=dataclasses.replace(config.model, dropout=0.0),
            lora=dataclasses.replace(config.lora, dropout=0.0),
        )
        super().__init__(without_dropout, context, ())
        if not self.is_by_position:
            raise Undivided(
                f"{config.model.path} can't be cut for --dpo, since its blocks hand on more than "
                "values for each position",
                "--nproc 1, or replicas by --parallel.data",
            )
        self.context = 2 * context
        self._longest_text = context
        self.side_tensor = SideTensor("DPO's reference activations", self._choose_difference)
        # A row has a prefix of its own, so it can't continue one of the micro-batch too.
        self.shares_prompts = self.shares_prefixes
        self.shares_prefixes = False
        trained = self.named_tensors(self.stages)
        #: Whether the reference needs a copy of the trained tensors. Otherwise it is the base.
        self.has_copies = config.lora.adapter is not None or any(".lora_" not in n for n in trained)

    def _choose_difference(self, forward: str) -> str:
        if forward == OFF:  # torch sends all tensors as they are.
            return "raw"
        spec = self.config.plan.difference
        return str(reference.choose_difference_scheme(spec, tw.scheme(forward)))

    def freeze_adapted(self, model: nn.Module) -> None:
        """Keep the token rows of a continued adapter, which a few answers would only distort."""
        for _, layer in token_rows.iter_layers(model):
            layer.token_changes.requires_grad_(False)

    def wrap_stage(self, stage: Any) -> None:
        inputs, outputs = super().meta_stage_io(stage.stage_index, stage.num_stages, 1)
        stage.forward = reference.ReferencePass(stage, inputs, outputs, self.has_copies)
        spec = self.config.plan.difference
        entering, leaving = stage.layouts or (None, None)
        if stage.stage_index > 0:
            entering = reference.describe_layouts(inputs, entering, spec)
        if stage.stage_index < stage.num_stages - 1:
            leaving = reference.describe_layouts(outputs, leaving, spec)
        stage.layouts = entering, leaving

    def use_reference_head(self) -> contextlib.AbstractContextManager[None]:
        """Return a context in which the last stage has the reference's weights."""
        passes = inspect.unwrap(self.stages[-1].forward)  # The base's probe wraps it.
        assert isinstance(passes, reference.ReferencePass)
        return passes.use_reference()

    def constant_tensors(self, stages: Sequence[Any]) -> dict[str, Tensor]:
        """Return the frozen token rows, and the reference's copies of the trained tensors."""
        constants = _select_token_rows(stages)
        for name, tensor in self._select_copied(stages).items():
            constants[INITIAL_PREFIX + name] = reference.frozen_copy(tensor)
        return constants

    @property
    def constant_bytes(self) -> int:
        # Copies that were made now would keep the values from before the weights are loaded.
        tensors = _select_token_rows(self.stages) | self._select_copied(self.stages)
        return sum(tensor.nbytes for tensor in tensors.values())

    def _select_copied(self, stages: Sequence[Any]) -> dict[str, Tensor]:
        """Return the trained tensors of which the reference keeps a copy."""
        return self.named_tensors(stages) if self.has_copies else {}

    def estimate_weight_size(self, indices: Sequence[int]) -> tuple[int, int]:
        size, trained = super().estimate_weight_size(indices)
        copied = self._select_copied([self.stages[index] for index in indices])
        return size + sum(tensor.nbytes for tensor in copied.values()), trained

    def estimate_activations(self, index: int, load: MicrobatchSpec) -> ActivationBytes:
        positions = load.positions or self.context
        texts = 2 * max(load.texts, math.ceil(load.rows))
        # A recurrent layer sees each text with its prompt, and padded to the longest one.
        spread = min(2 * load.spread, texts * self._longest_text / (load.rows * positions))
        load = load._replace(texts=texts, is_uneven=True, spread=spread, has_statistics=True)
        size = super().estimate_activations(index, load)
        is_last = index == len(self.stages) - 1
        if not (is_last or self.has_gradients(index)):
            return size
        # The reference keeps no activations. It adds a difference to each boundary, and the last
        # stage returns its rows, which get a gradient of zeros.
        hidden = 4 * load.rows * positions * self.hidden_size
        copies = _COPIES_AT_THE_HEAD if is_last else _COPIES_IN_A_PASS
        return ActivationBytes(size.held, size.boundary + hidden, size.transient + copies * hidden)

    def measure_activations(
        self, indices: Sequence[int], load: MicrobatchSpec, device: torch.device
    ) -> Mapping[str, tuple[float, float]]:
        """Try a single text, since a whole row may have more positions than the model takes."""
        text = load._replace(positions=min(load.positions, self._longest_text))
        return super().measure_activations(indices, text, device)

    def meta_stage_io(
        self, stage_index: int, num_stages: int, rows: int
    ) -> tuple[tuple[Tensor, ...], tuple[Tensor, ...]]:
        inputs, outputs = super().meta_stage_io(stage_index, num_stages, rows)
        if stage_index < num_stages - 1:
            outputs = reference.add_differences(outputs)
        return reference.add_differences(inputs), outputs

    def trace_stages(self, rows: int) -> list[tuple[Tensor, ...]]:
        """Trace a single text, since a whole row may have more positions than the model takes."""
        text = torch.empty(rows, -(-self.context // 2), dtype=torch.int64, device="meta")
        _, *outputs = self.stages[-1].trace_boundaries([text])

        def widen(x: Tensor) -> Tensor:
            return x.new_empty(rows, self.context, *x.shape[2:]).requires_grad_(x.requires_grad)

        return [tuple(map(widen, tensors)) for tensors in outputs]


def _select_token_rows(stages: Sequence[Any]) -> dict[str, Tensor]:
    tensors = {name: x for stage in stages for name, x in stage.named_tensors().items()}
    return {name: x for name, x in tensors.items() if name.endswith(token_rows.CHANGES)}

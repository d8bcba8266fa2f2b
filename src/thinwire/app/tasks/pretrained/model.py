"""A pretrained model of the transformers library as the ``Model`` of a run."""

from __future__ import annotations

import copy
import dataclasses
import functools
import sys
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from thinwire.app.config.config import (
    CAUSAL,
    KINDS,
    MICROBATCH_TOKENS,
    Config,
    LoraConfig,
)
from thinwire.app.tasks.base import (
    ActivationBytes,
    MicrobatchSpec,
    Model,
    TiedParameter,
    is_averaging_weights,
)
from thinwire.app.tasks.pretrained.adapted_module import get_module
from thinwire.app.tasks.pretrained.estimates import footprint
from thinwire.app.tasks.pretrained.estimates.weight_sizes import WeightSizes
from thinwire.app.tasks.pretrained.flattening import choose_flattening
from thinwire.app.tasks.pretrained.model_notes import list_notes
from thinwire.app.tasks.pretrained.stage_cuts import add_router_loss, cut_stages
from thinwire.app.tasks.pretrained.stage_loader import StageLoader, quantization_args
from thinwire.app.tasks.pretrained.ties import find_ties, refuse_cross_rank_ties
from thinwire.models import find_adapter
from thinwire.models.counting.blocks import BlockCounter, Correction
from thinwire.models.cutting import get_base
from thinwire.models.files import Files
from thinwire.models.flattening.trial import Flattening
from thinwire.models.holding import Holding
from thinwire.models.loading import improvise
from thinwire.models.stored_weights import StoredWeights
from thinwire.models.tables import input_embedding_names
from thinwire.models.tracing.watched import Watched
from thinwire.utils import devices
from thinwire.utils.console.words import counted


class Pretrained(Model):
    """The pretrained model of a run, split into stages.

    The weights take no memory before ``build_stages`` is called. Unless the model ``trains``, it
    is only exported or generates text.
    """

    def __init__(
        self, config: Config, context: int, classes: Sequence[str], trains: bool = True
    ) -> None:
        self.config, self.context, self.classes = config, context, classes
        self.module, self.towers = get_module(config, classes, self.example_input(), trains)
        #: The model of transformers, which PEFT's ``module`` wraps.
        self.base: Any = get_base(self.module)
        adapter = find_adapter(self.base)
        self.freeze_adapted(self.base)
        self.stages = cut_stages(self.base, adapter, self.towers, config)
        self._embedding_names = input_embedding_names(self.base)
        add_router_loss(self.stages, config)
        self._loader = StageLoader(self.base, config)
        # A model whose stages hand over anything else than values for each position is left alone.
        layouts = [x for stage in self.stages for side in stage.layouts or () for x in side or ()]
        is_causal = KINDS[config.model.kind] == CAUSAL
        self.is_by_position = is_causal and all(layout.input == 0 for layout in layouts)
        self._flattening = Flattening()
        if self.is_by_position and trains:
            self._flattening = choose_flattening(self.stages[0], config, context)
        for stage in self.stages:
            stage.flattening = self._flattening
        self.can_pack = self.is_by_position and all(stage.packs for stage in self.stages)
        self._shorter: dict[int, Pretrained] = {}
        # A cache of the class would keep the weights of a discarded model on their device.
        self._cached_trace = functools.lru_cache(maxsize=16)(type(self).trace_stages)
        noises = config.model.dropout, config.lora.dropout, config.train.neftune_noise_alpha
        self.is_stochastic = any(noises)
        # Each copy of a prefix would draw its own noise.
        is_exact = self._flattening.shares_prefixes and not self.is_stochastic
        self.shares_prefixes = config.may_share_prefixes and is_exact
        if is_averaging_weights(config):
            refuse_cross_rank_ties(self.ties, config)
        self._sizes = {
            name: (t.numel(), t.requires_grad)
            for stage in self.stages
            for name, t in stage.named_tensors().items()
            if isinstance(t, nn.Parameter)
        }

    def freeze_adapted(self, model: nn.Module) -> None:
        """Freeze further parameters once the model has its adapters. By default there are none."""

    def example_input(self) -> Tensor | None:
        """Return an input for finding the cuts, if the configuration does not give its shape."""
        return None

    @property
    def num_parameters(self) -> int:
        return sum(size for size, _ in self._sizes.values())

    @property
    def frozen_summary(self) -> str:
        return f"all but {counted(self.num_trainable, 'parameter')}"

    @property
    def num_trainable(self) -> int:
        """The number of trainable parameters."""
        return sum(size for size, learns in self._sizes.values() if learns)

    @property
    def adapter_summary(self) -> str:
        if self.config.lora.rank is None:
            return ""
        return f", of which LoRA trains {self.num_trainable:,},"

    @property
    def notes(self) -> Sequence[str]:
        return list_notes(self, self.config, self.stages[0], self._flattening, self.towers)

    @property
    def vocab_size(self) -> int:
        return getattr(self.base.config.get_text_config(), "vocab_size", 1)

    @property
    def hidden_size(self) -> int:
        return getattr(self.base.config.get_text_config(), "hidden_size", 0)

    def build_stages(self, indices: Sequence[int]) -> list[Any]:
        return self.build_stages_on(indices, torch.device("cpu"))

    def build_stages_on(self, indices: Sequence[int], device: torch.device) -> list[Any]:
        stages = [self.stages[index] for index in indices]
        self._loader.load(stages, device)
        return stages

    def build_dummy_stage(self, index: int, device: torch.device) -> Any:
        stage: Any = self.stages[index]
        if device.type != "meta":
            stage = improvise(stage, self.base, device, *self._loader.forms)
        return stage.train()

    def copy_for_length(self, positions: int) -> Pretrained:
        if positions in (0, self.context):
            return self
        if positions not in self._shorter:
            self._shorter[positions] = copy.copy(self)
            self._shorter[positions].context = positions
        return self._shorter[positions]

    def estimate_weight_size(self, indices: Sequence[int]) -> tuple[int, int]:
        stages = [self.stages[index] for index in indices]
        tensors = {n: t for stage in stages for n, t in stage.named_tensors().items()}
        trained = sum(tensor.numel() for tensor in tensors.values() if tensor.requires_grad)
        size = self._weight_sizes.count_all(stages)
        if self.config.train.offload_embeddings and devices.has_own_memory(self.config.device):
            size -= self._weight_sizes.count_tables(stages)
        return size, trained

    def estimate_table_size(self, indices: Sequence[int]) -> int:
        return self._weight_sizes.count_tables([self.stages[index] for index in indices])

    @functools.cached_property
    def _weight_sizes(self) -> WeightSizes:
        return WeightSizes(self.base, self.config, self._loader.narrows_tables)

    def estimate_activations(self, index: int, load: MicrobatchSpec) -> ActivationBytes:
        load = load._replace(positions=load.positions or self.context)
        return self._activations.estimate(self.stages[index], load)

    def measure_activations(
        self, indices: Sequence[int], load: MicrobatchSpec, device: torch.device
    ) -> Mapping[str, tuple[float, float]]:
        # The models that have an adapter of their own compute with torch's kernels alone.
        if not isinstance(find_adapter(self.base), Watched):
            return {}
        return self._activations.measure([self.stages[i] for i in indices], load, device)

    def correct_activations(self, ratios: Mapping[str, tuple[float, float]]) -> None:
        self._activations.corrections = {name: Correction(*x) for name, x in ratios.items()}

    @functools.cached_property
    def _activations(self) -> footprint.ActivationEstimator:
        blocks = footprint.block_names([*self._sizes])
        counter = BlockCounter(
            self.base, blocks, self._flattening.mixers, *quantization_args(self.config)
        )

        def make_inputs(rows: int, positions: int) -> Sequence[Tensor]:
            return self.copy_for_length(positions).all_meta_inputs(rows)

        return footprint.ActivationEstimator(
            self.base, self.config, counter, make_inputs, self.can_pack, self.texts_per_sample
        )

    def block_range(self, stage_index: int) -> range:
        return self.stages[stage_index].model_part.pieces

    def math_attention_dtypes(self, device: torch.device) -> tuple[str, ...]:
        return footprint.math_attention_dtypes(self.base.config, self.config, device)

    def reduce_memory(self, stages: Sequence[Any]) -> None:
        """Skip padding and compute the head in chunks."""
        config, last = self.config, stages[-1]
        if config.has_own_widths and self.is_by_position:
            for stage in stages:
                stage.tokens_per_pass = config.pipeline.microbatch_tokens or MICROBATCH_TOKENS
        is_last = last.stage_index == config.num_stages - 1
        is_causal = KINDS[config.model.kind] == CAUSAL
        if is_last and is_causal:
            try:
                last.chunk_head()
            except ValueError as error:
                print(f"note: {error}, so all logits are held in memory", file=sys.stderr)
            else:
                last.chunked_head.evaluates_wide = True

    def meta_input(self, rows: int) -> Tensor:
        return torch.empty(rows, self.context, dtype=torch.int64, device="meta")

    def all_meta_inputs(self, rows: int) -> tuple[Tensor, ...]:
        """Return all inputs of the first stage."""
        return (self.meta_input(rows),)

    def meta_boundary(self, edge: int, rows: int) -> Tensor:
        return self.trace_outputs(rows)[edge][0]

    def meta_output(self, rows: int) -> Tensor:
        return self.trace_outputs(rows)[-1][0]

    def meta_stage_io(
        self, stage_index: int, num_stages: int, rows: int
    ) -> tuple[tuple[Tensor, ...], tuple[Tensor, ...]]:
        crossing = [self.all_meta_inputs(rows), *self.trace_outputs(rows)]
        return crossing[stage_index], crossing[stage_index + 1]

    def boundary_numel(self, edge: int) -> int:
        return sum(x.numel() for x in self.trace_outputs(1)[edge] if x.is_floating_point())

    def has_gradients(self, edge: int) -> bool:
        return any(x.requires_grad for x in self.trace_outputs(1)[edge])

    def trace_outputs(self, rows: int) -> list[tuple[Tensor, ...]]:
        """Return the outputs of each stage."""
        return self._cached_trace(self, rows)

    def trace_stages(self, rows: int) -> list[tuple[Tensor, ...]]:
        """Run the stages on the meta device. ``trace_outputs`` remembers the results."""
        return [*self.stages[-1].trace_boundaries(self.all_meta_inputs(rows))][1:]

    def named_tensors(self, stages: Sequence[Any]) -> dict[str, Tensor]:
        """With LoRA, return only the trainable tensors; the others are in the base model's
        files."""
        tensors = {n: t for stage in stages for n, t in stage.named_tensors().items()}
        if self.config.lora.rank is None:
            return tensors
        return {name: tensor for name, tensor in tensors.items() if tensor.requires_grad}

    def assemble_model(self) -> Any:
        """Return the whole model with the weights that were loaded into its only stage."""
        # The stage shares its submodules with the model, but not the tensors of the root module.
        for tensors in ("_parameters", "_buffers"):
            getattr(self.base, tensors).update(getattr(self.only_stage, tensors))
        return self.module

    @property
    def only_stage(self) -> Any:
        """The stage of a model that has a single one, with or without its weights."""
        (stage,) = self.stages
        return stage

    @functools.cached_property
    def holding(self) -> Holding:
        """The forms in which the run holds its tensors. The stages must not have been loaded."""
        return Holding(self.stages, self.base, *self._loader.forms)

    @functools.cached_property
    def stored_weights(self) -> StoredWeights:
        """The tensors that the files of the base provide for this model."""
        return StoredWeights(self.base, Files(self.config.model.source))

    @property
    def ties(self) -> Sequence[TiedParameter]:
        return find_ties(self.stages, self._embedding_names)

    def tied_parameters(self, stages: Sequence[Any]) -> dict[str, nn.Parameter]:
        return {name: p for stage in stages for name, p in stage.tied.items()}


def build_unsplit_model(
    config: Config, lora: LoraConfig, classes: Sequence[str] = (), trains: bool = True
) -> Pretrained:
    """Return the model of a run in one stage, with the adapters of ``lora`` and without weights."""
    pipeline = dataclasses.replace(config.pipeline, stages=1, cuts=None)
    unsplit = dataclasses.replace(config.draft(), pipeline=pipeline, lora=lora)
    return Pretrained(unsplit, 1, classes, trains)

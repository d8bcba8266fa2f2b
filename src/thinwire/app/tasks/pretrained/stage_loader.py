"""Loads the weights of a pretrained model's stages, in the forms that a run holds them in."""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import Any

import torch

from thinwire.app.config.config import QUANTIZED, Config
from thinwire.app.runs.stored_settings import is_kept
from thinwire.app.tasks.pretrained.meta_model import wrap_model_errors
from thinwire.models.files import Files
from thinwire.models.loading import allocate, load_config, materialise
from thinwire.models.narrow import is_stored_in_bf16
from thinwire.models.stage import ModelStage
from thinwire.models.tables import find_offloadable, keep_in_ram, table_weights
from thinwire.utils import devices


def quantization_args(config: Config) -> tuple[str | None, bool, bool]:
    """Return a run's ``form``, ``with_experts`` and ``narrows`` for ``materialise``."""
    form = config.model.dtype if config.model.dtype in QUANTIZED else None
    return form, config.model.quantizes_experts, config.has_bf16_vocab


class StageLoader:
    """Loads stages of ``model``."""

    def __init__(self, model: Any, config: Config) -> None:
        self._model = model
        self._config = config

    @property
    def forms(self) -> tuple[str | None, bool, bool, bool]:
        """The arguments that tell ``materialise``, ``improvise`` and ``Holding`` the forms."""
        return *quantization_args(self._config), self.narrows_tables

    @functools.cached_property
    def narrows_tables(self) -> bool:
        """Whether all frozen tables of tokens are held in bfloat16, as they are stored."""
        config = self._config
        return config.has_bf16_vocab and is_stored_in_bf16(load_config(config.model.files))

    def load(self, stages: Sequence[ModelStage], device: torch.device) -> None:
        """Load the stages tensor by tensor, so that the host never holds a whole one."""
        config = self._config
        model = self._model
        source = config.model.source
        offloads = config.train.offload_embeddings and devices.has_own_memory(device.type)
        with wrap_model_errors(source):
            files = Files(source)
            if is_kept(source) or (files.partial and not files.partial.names):
                # The run's own weights are about to follow.
                in_ram = find_offloadable(stages, table_weights(model)) if offloads else set()
                allocate(stages)
                for stage in stages:
                    keep_in_ram(stage, in_ram)
                    stage.to(device)
                return
            materialise(stages, model, files, device, config.train.seed, *self.forms, offloads)
        for stage in stages:
            stage.train()

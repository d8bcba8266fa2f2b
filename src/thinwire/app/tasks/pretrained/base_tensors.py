"""Reads the values with which the tensors of a pretrained model began a run."""

from __future__ import annotations

from typing import Any

from torch import Tensor

from thinwire.app.tasks.pretrained.meta_model import wrap_model_errors
from thinwire.app.tasks.pretrained.model import Pretrained
from thinwire.models.files import Files
from thinwire.models.holding import read_received
from thinwire.models.loading import materialise
from thinwire.models.shells import keep_only


def read_base_tensor(model: Pretrained, name: str, like: Tensor) -> Tensor:
    """Return the value with which a tensor began the run; it may be mapped from its file.

    Raises:
        ConfigError: The source lacks the tensor, or has it in another shape than ``like``.
    """
    with wrap_model_errors(source := model.config.model.source):
        value = dict(model.stored_weights.read([name])).get(name)
        if value is not None and value.shape == like.shape:
            return value
        shell: Any = keep_only(model.only_stage, {name})
        if name not in shell.state_dict():  # No stage has the towers.
            raise ValueError(f"it has no {name} of shape {tuple(like.shape)}")
        # A new layer is drawn as it was for the run, and anything else is refused.
        materialise([shell], model.base, Files(source), seed=model.config.train.seed)
        drawn: Tensor = shell.state_dict()[name]
        return drawn


def read_held_tensor(model: Pretrained, name: str, like: Tensor) -> Tensor:
    """Return ``read_base_tensor`` with the rounding that it has in the run's stages."""
    holding = model.holding
    if name not in holding.quantized:
        value = read_base_tensor(model, name, like)
        return value.bfloat16() if name in holding.vocabulary else value
    with wrap_model_errors(source := model.config.model.source):
        parts = read_received(Files(source), name, holding.shape(name), holding.get_form(name))
        if parts is None and holding.is_mxfp4(name):
            parts = model.stored_weights.read_mxfp4(name, holding.shape(name))
    weight = like if parts else read_base_tensor(model, name, like)
    with wrap_model_errors(source):
        return holding.round_weight(name, weight, parts)

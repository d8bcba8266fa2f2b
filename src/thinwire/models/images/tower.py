"""Runs a model's own forward on an image, up to the call of its language model."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from thinwire.models.files import Files
from thinwire.models.images.inserting import EMBEDDINGS, Rows
from thinwire.models.stored_weights import StoredWeights
from thinwire.utils.console.bar import tracked


class _Reached(Exception):
    """Ends a pass before the first block."""


@torch.no_grad()
def capture_arguments(model: Any, inputs: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arguments that the language model gets for the output of a processor."""
    arguments: dict[str, Any] = {}

    def stop(decoder: nn.Module, args: Any, named: dict[str, Any]) -> None:
        arguments.update(named)
        raise _Reached

    hook = model.get_decoder().register_forward_pre_hook(stop, with_kwargs=True)
    with hook, contextlib.suppress(_Reached):
        model(**inputs, use_cache=False)
    return arguments


def extract_rows(arguments: Mapping[str, Any], is_image: Tensor) -> Rows:
    """Return those of the captured ``arguments`` that have a row for each token of the image."""
    if arguments.get(EMBEDDINGS) is None or not is_image.any():
        raise ValueError("its images do not enter its language model as tokens")
    rows = {EMBEDDINGS: arguments[EMBEDDINGS].cpu()[is_image]}
    for name, value in arguments.items():
        values = {name: value}
        if isinstance(value, list | tuple):
            values = {f"{name}.{index}": x for index, x in enumerate(value)}
        for key, x in values.items():
            is_matrix = isinstance(x, Tensor) and x.is_floating_point() and x.dim() == 2
            if is_matrix and len(x) == len(rows[EMBEDDINGS]):
                rows[key] = x.cpu()
    return rows


def load_tower(model: Any, names: Sequence[str], files: Files, device: torch.device) -> None:
    """Give a model without weights the tensors of these names. Its others take no memory.

    Raises ValueError if the files lack one.
    """
    stored = StoredWeights(model, files)
    stored.fetch(names)
    like = model.state_dict()
    reading = tracked("loading the vision tower", stored.read(names), len(names))
    values = {name: x.to(device, like[name].dtype, copy=True) for name, x in reading}
    for name, parameter in model.named_parameters(remove_duplicate=False):
        if name in values:
            continue
        if name in names:
            raise ValueError(f"it lacks {name}, a weight of its vision tower")
        values[name] = torch.zeros((), dtype=parameter.dtype, device=device).expand(parameter.shape)
    model.load_state_dict(values, strict=False, assign=True)
    model.to(device).eval()  # This moves the buffers that no file has.

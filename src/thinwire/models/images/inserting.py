"""Gives a pass the rows, the positions and the masks that the model would derive from pixels."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from thinwire.models.flattening.masks import MaskForm, make_arguments, open_mask
from thinwire.models.flattening.texts import FlatTexts
from thinwire.models.images.table import FIRST_ID, ImageTable
from thinwire.utils import devices

EMBEDDINGS = "inputs_embeds"
#: The tower's output for an image, each [tokens, width], by the language model's argument.
#: The tensors of an argument that is a list are named ``argument.0``, ``argument.1`` and so on.
Rows = Mapping[str, Tensor]


@dataclasses.dataclass(frozen=True)
class StageImages:
    """The images of a stage. Only the first stage has ``read_rows``, which takes their numbers."""

    table: ImageTable
    read_rows: Callable[[int], Rows] | None = None

    @contextlib.contextmanager
    def insert(
        self, model: Any, ids: Tensor, texts: FlatTexts | None, arguments: Mapping[str, Any]
    ) -> Iterator[dict[str, Any]]:
        """Prepare a model or stage for a pass, and yield the arguments for its forward.

        Args:
            model: The model or stage.
            ids: The ids of the pass with those of images, on the host. In generation, they are
                those of the prompt.
            texts: The texts of the pass, if a row has several.
            arguments: The arguments of the same pass without images.
        """
        arguments = dict(arguments)
        rows, width = arguments["input_ids"].shape
        device = arguments["input_ids"].device
        # The name of the cache's argument depends on the release of transformers.
        past = max(getattr(value, "past_positions", 0) for value in arguments.values())
        ids = functional.pad(ids, (0, past + width - ids.shape[1]))  # Generated tokens are words.
        whole_rows = FlatTexts([[past + width]] * rows, past + width)
        steps, ahead = self.table.look_up(ids)
        if (steps != 1).any():
            positions = _add_up_steps(steps, texts or whole_rows)[..., past:].squeeze(0)
            arguments["position_ids"] = devices.upload(positions.contiguous(), device)
        if ahead[:, past:].any():
            flat = arguments
            if texts is None:  # The model would make causal masks itself.
                like = torch.empty(0, dtype=next(model.parameters()).dtype, device=device)
                flat = make_arguments(model.config, MaskForm.BY_LAYER_TYPE, whole_rows, like)
            masks = flat["attention_mask"]
            ahead = devices.upload(ahead, device)
            kinds = masks.keys() & self.table.interface.open_kinds
            arguments["attention_mask"] = masks | {k: open_mask(masks[k], ahead) for k in kinds}
        with self._insert_rows(model, ids[:, past:], device):
            yield arguments

    @contextlib.contextmanager
    def _insert_rows(self, model: Any, ids: Tensor, device: torch.device) -> Iterator[None]:
        is_image = ids >= FIRST_ID
        if self.read_rows is None or not is_image.any():
            yield
            return
        images, offsets = self.table.locate(ids[is_image])
        images, counts = images.unique_consecutive(return_counts=True)
        stored = [*map(self.read_rows, images.tolist())]
        rows = {}
        for name in stored[0]:
            pairs = zip(stored, offsets.split(counts.tolist()), strict=True)
            rows[name] = devices.upload(torch.cat([x[name][at] for x, at in pairs]), device)
        embeddings = rows.pop(EMBEDDINGS)
        # Unlike a mask, indices need no wait for the device.
        places = devices.upload(is_image.flatten().nonzero().flatten(), device)
        flags = {name: devices.upload(is_image, device) for name in self.table.interface.flags}

        def replace_embeddings(layer: Any, inputs: Any, x: Tensor) -> Tensor:
            return x.flatten(0, 1).index_copy(0, places, embeddings.to(x.dtype)).view_as(x)

        def add_arguments(decoder: Any, args: Any, named: dict[str, Any]) -> Any:
            return args, named | flags | _to_arguments(rows, named[EMBEDDINGS].dtype)

        with (
            # A later hook may send the embeddings to other stages.
            model.get_input_embeddings().register_forward_hook(replace_embeddings, prepend=True),
            model.get_decoder().register_forward_pre_hook(add_arguments, with_kwargs=True),
        ):
            yield


def _add_up_steps(steps: Tensor, texts: FlatTexts) -> Tensor:
    """Return the positions [axes, rows, width], which begin at 0 in each text."""
    flat = steps.flatten(1)
    positions = torch.zeros(flat.shape, dtype=flat.dtype)
    for places in texts.locate_texts():
        positions[:, places] = flat[:, places].cumsum(1) - flat[:, places]
    return positions.view(steps.shape)


def _to_arguments(rows: Rows, dtype: torch.dtype) -> dict[str, Any]:
    arguments: dict[str, Any] = {}
    for name in sorted(rows, key=lambda name: (len(name), name)):  # 10 follows 9.
        argument, is_listed, _ = name.partition(".")
        x = rows[name].to(dtype)
        arguments[argument] = [*arguments.get(argument, ()), x] if is_listed else x
    return arguments

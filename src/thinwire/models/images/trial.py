"""Finds out on a small copy of a model how it takes images, and whether stages can do the same.

The copy needs no weights, so a model is refused, and a run is planned, before any are downloaded.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from thinwire.models._transformers_internals import find_blocks
from thinwire.models.flattening.small_copy import build_small_copy
from thinwire.models.flattening.texts import FlatTexts
from thinwire.models.flattening.trial import Flattening, is_close
from thinwire.models.images.inserting import StageImages
from thinwire.models.images.table import FIRST_ID, ImageInterface, ImageLayout, ImageTable
from thinwire.models.images.tower import capture_arguments, extract_rows
from thinwire.models.packing import to_tuple

#: The output of a processor for one text.
Inputs = Mapping[str, Any]
#: A block holds about so many times its input: two in attention, and twice four in its MLP.
_HELD_INPUTS = 12


class ImageTrial:
    """A small copy of a model with these ``towers``. Use it within ``isolate_trial``.

    Its methods take the inputs for one image between two words, and fail in any way for a model
    that does not fit.
    """

    def __init__(self, model_class: type, config: Any, towers: Sequence[str]) -> None:
        self._model = build_small_copy(model_class, config, is_for_short_texts=False)
        self._placeholder: int = config.image_token_id
        self._unused_towers = {*towers}
        self._operations = 0
        self._activations = 0
        #: The output of the first block of each class in a tower, if the others can be skipped.
        self._examples: dict[type, Any] = {}
        for name in towers:
            tower = self._model.get_submodule(name)
            for module in tower.modules():
                module.register_forward_pre_hook(lambda *_, n=name: self._unused_towers.discard(n))
            for block in find_blocks(tower):
                block.forward = functools.partial(self._skip_block, block, block.forward)

    def _skip_block(
        self, block: nn.Module, forward: Callable[..., Any], *args: Any, **named: Any
    ) -> Any:
        """Count the work of a tower's block instead of doing it, unless it changes the shape."""
        x = next(x for x in (*args, *named.values()) if isinstance(x, Tensor))
        weights = sum(parameter.numel() for parameter in block.parameters())
        self._operations += 2 * weights * x.shape[:-1].numel() + 4 * x.numel() * x.shape[-2]
        self._activations = max(self._activations, _HELD_INPUTS * x.numel())
        example = self._examples.get(type(block))
        if example is None:
            example = forward(*args, **named)
            if to_tuple(example)[0].shape != x.shape:
                return example
            self._examples[type(block)] = example
        return (x, *example[1:]) if isinstance(example, tuple) else x

    def find_layout(self, text: str, inputs: Inputs) -> ImageLayout:
        """Return the layout of an image for which the processor writes ``text``."""
        self._operations = 0
        self._activations = 0
        arguments = capture_arguments(self._model, inputs)
        is_image = inputs["input_ids"][0] == self._placeholder
        positions = arguments.get("position_ids")
        if positions is None:
            positions = torch.arange(len(is_image))
        steps = positions.reshape(-1, len(is_image)).diff()[:, is_image[:-1]]
        ahead = next(iter(_count_seen_ahead(arguments).values()), torch.zeros_like(is_image).long())
        costs = self._operations, self._activations
        return ImageLayout(text, steps.tolist(), ahead[is_image].tolist(), *costs)

    def find_interface(self, inputs: Inputs) -> ImageInterface:
        """Return what the language model gets for an image."""
        model = self._model
        arguments = capture_arguments(model, inputs)
        is_image = inputs["input_ids"] == self._placeholder
        rows = extract_rows(arguments, is_image)
        tensors = {name: x for name, x in arguments.items() if isinstance(x, Tensor)}
        flags = [name for name, x in tensors.items() if x.dtype == torch.bool and x.equal(is_image)]
        of_text = model.get_decoder(), model.get_output_embeddings()
        unused = [name for name, module in model.named_modules() if module in of_text]
        prefixes = tuple(f"{name}." for name in (*unused, *self._unused_towers))
        weights = {n: x for n, x in model.state_dict().items() if not n.startswith(prefixes)}
        return ImageInterface(
            self._placeholder,
            open_kinds=[*_count_seen_ahead(arguments)],
            flags=flags,
            first_blocks=self._count_first_blocks(inputs) if flags or len(rows) > 1 else 1,
            row_values=sum(x.shape[1] for x in rows.values()),
            weights=[*weights],
            parameters=sum(x.numel() for x in weights.values()),
        )

    def _count_first_blocks(self, inputs: Inputs) -> int:
        """Return the blocks up to the last one whose input is not the output of the one before.

        A cut there would send that output, and lose the rows that are added to it.
        """
        blocks = find_blocks(self._model.get_decoder())
        sums = []

        def note_sums(block: nn.Module, args: Any, output: Any) -> None:
            sums.append((args[0].sum(-1), to_tuple(output)[0].sum(-1)))

        with contextlib.ExitStack() as stack:
            for block in blocks:
                stack.enter_context(block.register_forward_hook(note_sums))
            self._model(**inputs, use_cache=False)
        pairs = enumerate(itertools.pairwise(sums), start=2)
        counts = [count for count, ((_, left), (entered, _)) in pairs if not left.equal(entered)]
        return max(counts, default=len(blocks))  # Otherwise the blocks read the rows themselves.

    def compare(
        self, table: ImageTable, images: Sequence[Inputs], chat: Inputs, flattening: Flattening
    ) -> None:
        """Raise ValueError unless a chat gives the same from its pixels as from the ``table``."""
        model = self._model
        rows = [
            extract_rows(capture_arguments(model, x), x["input_ids"] == self._placeholder)
            for x in images
        ]
        expected = model(**chat, use_cache=False).logits[0]
        plain = chat["input_ids"]
        ids = plain.masked_scatter(
            plain == self._placeholder, FIRST_ID + torch.arange(table.num_tokens)
        )

        def check(ids: Tensor, token: int, texts: FlatTexts | None, **named: Any) -> None:
            named |= {"input_ids": ids.masked_fill(ids >= FIRST_ID, token), "use_cache": False}
            with StageImages(table, rows.__getitem__).insert(model, ids, texts, named) as arguments:
                output = model(**arguments).logits[0, -len(expected) :]
            if not is_close(output, expected):
                raise ValueError("its images change more than their own tokens")

        # Later stages have no ids, so nothing may follow from the placeholder itself.
        pad = getattr(model.config.get_text_config(), "pad_token_id", None) or 0
        check(ids, max(pad, 0), None)
        if flattening.packs:  # Another text precedes the chat in its row.
            texts = FlatTexts([[1, len(expected)]], 1 + len(expected))
            with flattening.keep_apart(model, model.config, texts, expected) as flat:
                check(torch.cat([ids[:, :1], ids], dim=1), self._placeholder, texts, **flat)


def _count_seen_ahead(arguments: Mapping[str, Any]) -> dict[str, Tensor]:
    """Return how many later tokens each token sees, for the types of layers in which any does."""
    masks = arguments.get("attention_mask")
    counts = {}
    for kind, mask in masks.items() if isinstance(masks, dict) else ():
        if isinstance(mask, Tensor) and mask.dim() == 4:
            is_visible = mask if mask.dtype == torch.bool else mask == 0
            counts[kind] = is_visible[0, 0].triu(1).sum(1)
    return {kind: ahead for kind, ahead in counts.items() if ahead.any()}

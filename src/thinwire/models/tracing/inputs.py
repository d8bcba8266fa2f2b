"""The inputs and outputs of a model: examples, and placeholders for later stages."""

from __future__ import annotations

import inspect
import itertools
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from thinwire.models.adapter import mask_padding
from thinwire.models.tracing.hollow import Cut
from thinwire.utils._torch_internals import list_tensors

_ROWS, _POSITIONS = 5, 11  # of an example; rows are found again by their number
_SAMPLES = 16000  # of speech: a second
_IMPLIED = ("attention_mask", "decoder_attention_mask", "position_ids", "labels")


class ModelInputs:
    """The inputs of a model, with one example of each; ``names`` are set if they are keywords."""

    def __init__(self, model: Any, examples: Sequence[Tensor], names: Sequence[str] = ()) -> None:
        self._names = names
        self.examples = [x.new_zeros(_ROWS, *x.shape[1:], device="cpu") for x in examples]
        #: Whether each is of token ids.
        self.are_texts = [not x.is_floating_point() for x in examples]
        config: Any = getattr(model, "config", None)
        if any(self.are_texts) and hasattr(config, "get_text_config"):
            config = config.get_text_config()
        self._pad: int = max(getattr(config, "pad_token_id", None) or 0, 0)
        self._is_pooled = self.are_texts[0] and pools_last_token(model)
        # A configuration may ask for these. Some models take them among their **kwargs only.
        unwanted = ["output_router_logits"] if names else []
        unwanted += ["use_cache"] if names and hasattr(model, "generate") else []
        self._overrides = {name: False for name in unwanted if getattr(config, name, None)}
        most = max(int(x.max()) + 1 for x in examples)
        self._words = getattr(config, "vocab_size", max(most, 2))

    @property
    def sizes(self) -> list[list[int]]:
        """Rows of each example and, of texts, positions."""
        pairs = zip(self.examples, self.are_texts, strict=True)
        return [list(x.shape[:2] if is_text else x.shape[:1]) for x, is_text in pairs]

    def call(
        self,
        forward: Any,
        kind: type,
        inputs: Sequence[Tensor],
        lengths: Tensor | None = None,
        cache: Any = None,
    ) -> Tensor:
        """Return the logits of a forward of the class ``kind``, which may continue a ``cache``."""
        settings = _make_kwargs(kind, inputs[0], lengths) | self._overrides
        if cache is not None:
            settings |= {find_cache_name(kind): cache, "use_cache": True}
        if self._is_pooled and lengths is not None:
            padded = inputs[0].masked_fill(mask_padding(inputs[0], lengths) == 0, self._pad)
            inputs = [padded, *inputs[1:]]
        if not self._names:
            return get_logits(forward(*inputs, **settings))
        return get_logits(forward(**dict(zip(self._names, inputs, strict=False)), **settings))

    def random(self) -> list[Tensor]:
        """Other examples, without padding."""
        draw = torch.Generator().manual_seed(0)
        inputs = []
        for x, is_text in zip(self.examples, self.are_texts, strict=True):
            other = torch.randn(x.shape, generator=draw)
            if is_text:
                other = torch.randint(self._words, x.shape, generator=draw)
                other[other == self._pad] = (self._pad + 1) % self._words
            inputs.append(other)
        return inputs

    def make_placeholders(
        self, cut: Cut | None = None, sent: Sequence[Tensor] = (), lengths: Tensor | None = None
    ) -> list[Tensor]:
        """Return the model's inputs for a stage that begins at ``cut`` and was ``sent`` tensors.

        Texts that were not sent are placeholders of the right lengths. Without a cut, examples are
        returned.
        """
        inputs = []
        for number, example in enumerate(self.examples):
            shape, device = [*example.shape], example.device
            if cut is not None:
                if number in cut.inputs:
                    inputs.append(sent[len(cut.crossings) + cut.inputs.index(number)])
                    continue
                shape[0], device = len(sent[0]), sent[0].device
                lengths_of = [form.input for form in cut.crossings.values()]
                if number in lengths_of:
                    shape[1] = sent[lengths_of.index(number)].shape[1]
            x = torch.zeros(shape, dtype=example.dtype, device=device)
            if self.are_texts[number]:
                x += (self._pad + 1) % self._words
                if lengths is not None and number == 0:
                    x[torch.arange(shape[1], device=device) >= lengths[:, None]] = self._pad
            inputs.append(x)
        return inputs


def get_logits(output: Any) -> Tensor:
    """Return the logits in a model's output, or else its first tensor."""
    found: Tensor | None = getattr(output, "logits", None)
    return list_tensors(output)[0] if found is None else found


def _make_kwargs(kind: Any, x: Tensor, lengths: Tensor | None) -> dict[str, Any]:
    """Return the keyword arguments of a class's forward; ``lengths`` are the valid positions."""
    names = inspect.signature(kind.forward).parameters
    given: dict[str, Any] = {"use_cache": False} if "use_cache" in names else {}
    if "attention_mask" in names and lengths is not None:
        given["attention_mask"] = mask_padding(x, lengths)
    return given


def find_cache_name(kind: Any) -> str:
    """Return the name by which a class's forward takes its cache, which depends on the release."""
    names = inspect.signature(kind.forward).parameters
    return next((name for name in ("cache", "cache_params") if name in names), "past_key_values")


def pools_last_token(model: Any) -> bool:
    """Return whether a model classifies a text by its last token that is not ``pad_token_id``."""
    return type(model).__name__.endswith("ForSequenceClassification") and hasattr(model, "score")


def has_towers(model: Any) -> bool:
    """Return whether a language model has encoders for images or sound, which texts do not need."""
    config = getattr(model, "config", None)
    if not hasattr(config, "text_config") or hasattr(model, "get_text_features"):  # such as CLIP
        return False
    return bool(model.main_input_name == "input_ids" and not model.config.is_encoder_decoder)


def to_inputs(model: Any, batch: Mapping[str, Any]) -> tuple[Tensor, ...]:
    """Return the inputs of the first stage from a batch that the model takes by keywords.

    Stages compute masks and positions themselves, and labels go to the loss.

    Raises:
        ValueError: The batch lacks the model's first input, or has one that stages cannot take.
    """
    names = get_input_names(model) or [*inspect.signature(model.forward).parameters]
    given = {name: x for name, x in batch.items() if isinstance(x, Tensor)}
    if "decoder_input_ids" in names and "labels" in given:
        given.setdefault("decoder_input_ids", given["labels"].clamp(min=0))
    taken = [*itertools.takewhile(lambda name: name in given and name not in _IMPLIED, names)]
    if not taken:
        raise ValueError(f"the example has no tensor '{names[0]}', which the model takes first")
    for name in sorted(given.keys() - {*taken, *_IMPLIED}):
        if not name.endswith("token_type_ids") or given[name].any():  # zeros are the default
            raise ValueError(
                f"the example has '{name}', but stages of this model take only {', '.join(taken)}"
            )
    return tuple(given[name] for name in taken)


def get_input_names(model: Any) -> list[str]:
    """Return the inputs of a model of the transformers library; none of others."""
    if not hasattr(model, "main_input_name"):
        return []
    first, takes = model.main_input_name, inspect.signature(type(model).forward).parameters
    if model.config.is_encoder_decoder and "decoder_input_ids" in takes:
        return [first, "decoder_input_ids"]
    return [first, *(name for name in ("pixel_values",) if name in takes and name != first)]


def make_example(name: str, config: Any) -> Tensor:
    """Return an example of an input of the transformers library's models."""
    if name.endswith("input_ids"):
        return torch.zeros(_ROWS, _POSITIONS, dtype=torch.int64)
    if name == "pixel_values":
        config = getattr(config, "vision_config", config)
        size = getattr(config, "image_size", None) or 224
        height, width = size if isinstance(size, list | tuple) else (size, size)
        return torch.zeros(_ROWS, getattr(config, "num_channels", 3), height, width)
    if name == "input_values":
        return torch.zeros(_ROWS, _SAMPLES)
    if name == "input_features" and hasattr(config, "max_source_positions"):
        return torch.zeros(_ROWS, config.num_mel_bins, 2 * config.max_source_positions)
    raise ValueError(f"it takes {name}, for which no example is known")

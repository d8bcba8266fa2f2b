"""Builds the model of the transformers library that a run's settings name, without its weights."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from typing import Any

import torch

from thinwire.app.config.config import (
    CAUSAL,
    CLASSIFIER,
    KINDS,
    Config,
    ConfigError,
)
from thinwire.app.config.model_kind import read_model_json
from thinwire.app.tasks.base import (
    NO_LIMIT,
)
from thinwire.app.tasks.pretrained.hf_tokenizer import choose_pad_token, load_hf_tokenizer
from thinwire.models import find_adapter
from thinwire.models.attention_kernels import prefer_fused_kernels
from thinwire.models.attention_sinks import fuse_attention_with_sinks
from thinwire.models.cpu_attention import allow_cpu_kernel
from thinwire.models.experts import mark_mxfp4
from thinwire.models.files import Files
from thinwire.models.hub import HubError
from thinwire.models.linear_attention import guard_kernels
from thinwire.models.loading import build_skeleton, load_config
from thinwire.models.shells import edit_copy
from thinwire.models.stored_weights import untie_as_stored
from thinwire.models.tracing.watched import Watched
from thinwire.utils.console.words import one_line

#: For each ``model.kind``, the auto class of transformers and its table of architectures.
_AUTO_CLASSES = {
    "causal-lm": ("AutoModelForCausalLM", "CAUSAL_LM"),
    "classifier": ("AutoModelForSequenceClassification", "SEQUENCE_CLASSIFICATION"),
    "seq2seq": ("AutoModelForSeq2SeqLM", "SEQ_TO_SEQ_CAUSAL_LM"),
    "token-classifier": ("AutoModelForTokenClassification", "TOKEN_CLASSIFICATION"),
    "image-classifier": ("AutoModelForImageClassification", "IMAGE_CLASSIFICATION"),
}


def load_hf_config(config: Config, classes: Sequence[str] = (), source: str | None = None) -> Any:
    """Load the configuration in ``source`` or else the run's, with ``classes`` as labels.

    Raises ConfigError if there is none.
    """
    source = source or config.model.files
    names = dict(enumerate(classes))
    changes: dict[str, Any] = {}
    if names:
        changes = {"id2label": names, "label2id": {n: i for i, n in names.items()}}
    with wrap_model_errors(source):
        hf_config = load_config(source, **changes)
    text = hf_config.get_text_config()
    is_classifier = KINDS[config.model.kind] == CLASSIFIER
    if is_classifier and getattr(text, "pad_token_id", 0) in (None, -1):
        # A decoder finds the end of a text by this token.
        vocab_size = getattr(text, "vocab_size", None)
        text.pad_token_id = choose_pad_token(load_hf_tokenizer(source), vocab_size)
    return hf_config


def read_max_positions(hf_config: Any) -> int:
    """Return the length of the longest sequence that a model takes."""
    config = hf_config.get_text_config()
    limit = int(getattr(config, "max_position_embeddings", -1))
    if limit < 0:  # XLNet says in this way that it has no limit.
        return NO_LIMIT
    if config.model_type in ("roberta", "xlm-roberta"):
        limit -= config.pad_token_id + 1  # Their positions start after the padding index.
    return limit


def dropout_rates(hf_config: Any) -> dict[str, float]:
    """Return the dropout rates of a configuration by name."""
    return {
        name: value
        for name, value in vars(hf_config).items()
        if ("dropout" in name or name.endswith("pdrop")) and isinstance(value, float)
    }


def build_meta_model(config: Config, classes: Sequence[str] = (), example: Any = None) -> Any:
    """Build the model with the run's dropout, without memory for its weights.

    Raises ConfigError if the model can't be split into stages.
    """
    hf_config = load_hf_config(config, classes)
    for section in (hf_config, hf_config.get_text_config()):
        for name in dropout_rates(section):
            setattr(section, name, config.model.dropout)
    auto_class = choose_auto_class(config, hf_config)
    source = config.model.source
    with wrap_model_errors(source):
        _check_kind(config.model.kind, hf_config)
        dtype = torch.bfloat16 if config.model.dtype == "bfloat16" else torch.float32
        model = build_skeleton(source, auto_class, hf_config, dtype)
        guard_kernels(model)
        find_adapter(model, example)
        # An adapter can be exported when its base is gone.
        mark_mxfp4(model, Files(source if read_model_json(source) else config.model.files))
    prefer_fused_kernels()
    allow_cpu_kernel(model)
    fuse_attention_with_sinks(model)
    return model


def choose_auto_class(config: Config, hf_config: Any) -> Any:
    """Return the auto class of transformers that builds the model of a run."""
    import transformers

    if KINDS[config.model.kind] == CAUSAL and has_vision_tower(hf_config):
        return transformers.AutoModelForImageTextToText  # the checkpoint's own class
    return getattr(transformers, _AUTO_CLASSES[config.model.kind][0])


def has_vision_tower(hf_config: Any) -> bool:
    """Return whether a model is a causal language model with a vision tower."""
    from transformers.models.auto.modeling_auto import MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING_NAMES

    is_listed = hf_config.model_type in MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING_NAMES
    has_text_model = hasattr(hf_config, "text_config")
    return is_listed and has_text_model and not hf_config.is_encoder_decoder


def _check_kind(kind: str, hf_config: Any) -> None:
    """Refuse a model that is of another kind, as an encoder that is to continue texts."""
    from transformers.models.auto import modeling_auto as auto

    name = hf_config.model_type
    fitting = []
    for other, (_, table) in _AUTO_CLASSES.items():
        if name in getattr(auto, f"MODEL_FOR_{table}_MAPPING_NAMES"):
            fitting.append(other)
    is_decoder = getattr(hf_config, "is_decoder", False)
    if name in auto.MODEL_FOR_MASKED_LM_MAPPING_NAMES and not is_decoder:
        fitting = [other for other in fitting if other != "causal-lm"]  # it reads both ways
    fitting += ["causal-lm"] if has_vision_tower(hf_config) and "causal-lm" not in fitting else []
    if fitting and kind not in fitting:
        raise ValueError(f"it is a {name}; set --model.kind {' or '.join(fitting)}")


def drop_towers(model: Any) -> tuple[Any, list[str]]:
    """Return a view of a model without its encoders for images or sound, and their names."""
    adapter = find_adapter(model)
    towers = adapter.towers(model) if isinstance(adapter, Watched) else []
    return edit_copy(model, dict.fromkeys(towers)) if towers else model, towers


def untie_head(model: Any, config: Config) -> None:
    """Untie the head of ``model`` if the run's checkpoint stores a separate one.

    If the checkpoint is gone, the configuration in the run folder decides.
    """
    if config.model.may_untie_head:
        with contextlib.suppress(OSError, ValueError):  # which loading the weights reports
            untie_as_stored(model, Files(config.model.source))


@contextlib.contextmanager
def wrap_model_errors(source: str) -> Iterator[None]:
    """Turn any error into a ConfigError that names the model."""
    try:
        yield
    except HubError as error:
        raise ConfigError(f"--model.path: {error}") from None
    except Exception as error:  # noqa: BLE001  a damaged configuration fails in any way
        raise ConfigError(f"--model.path {source}: {one_line(error)}") from None

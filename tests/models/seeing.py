"""Tiny vision-language models in folders, with their families' processors and chat templates.

Nothing here imports thinwire or torchvision, so transformers can serve as the reference.
"""

from __future__ import annotations

import copy
import functools
import importlib
import importlib.metadata
import json
import random
import re
import sys
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import pytest
import tokenizers
import torch
import transformers
from PIL import Image


@dataclass(frozen=True)
class Family:
    """The settings of a tiny model, its tokenizer and its processor."""

    model_type: str
    text: dict[str, Any]  # in addition to ``_TEXT``
    vision: dict[str, Any]
    template: str  # the name of one of TRL's files, or the template itself
    named_tokens: dict[str, str]  # the tokenizer's attributes
    other_tokens: str  # separated by spaces
    config_tokens: dict[str, str]  # the tokens whose ids the model's configuration holds
    processor: dict[str, Any]  # as in processor_config.json
    config: dict[str, Any] = field(default_factory=dict)
    adds_bos: bool = True


_TEXT = {
    "hidden_size": 32,
    "intermediate_size": 48,
    "num_hidden_layers": 6,
    "head_dim": 16,
    "num_attention_heads": 2,
    "num_key_value_heads": 1,
    "initializer_range": 0.1,
}
_VIT = {
    "hidden_size": 16,
    "intermediate_size": 32,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
    "patch_size": 4,
}
_SLIDING = {"sliding_window": 5, "layer_types": ["sliding_attention", "full_attention"] * 3}
_GEMMA_TOKENS = {"pad_token": "<pad>", "bos_token": "<bos>", "eos_token": "<eos>"}
#: TRL has no template for the families that do not fit.
_PLAIN_TEMPLATE = (
    "{% for m in messages %}{{ m.role }}: {% if m.content is string %}{{ m.content }}{% else %}"
    "{% for part in m.content %}{{ image_token if part.type == 'image' else part.text }}"
    "{% endfor %}{% endif %}{{ eos_token }}{% endfor %}"
    "{% if add_generation_prompt %}assistant: {% endif %}"
)

_QWEN = Family(
    "qwen3_vl",
    text={
        "rope_parameters": {
            "rope_type": "default",
            "rope_theta": 100.0,
            "mrope_section": [4, 2, 2],
            "partial_rotary_factor": 1.0,
        }
    },
    vision={
        "depth": 3,
        "hidden_size": 16,
        "intermediate_size": 32,
        "num_heads": 2,
        "out_hidden_size": 32,
        "num_position_embeddings": 16,
        "patch_size": 4,
    },
    template="qwen3_vl.jinja",
    named_tokens={"pad_token": "<|endoftext|>", "eos_token": "<|im_end|>"},
    other_tokens="<|im_start|>",
    config_tokens={
        "image_token_id": "<|image_pad|>",
        "video_token_id": "<|video_pad|>",
        "vision_start_token_id": "<|vision_start|>",
        "vision_end_token_id": "<|vision_end|>",
    },
    processor={
        "processor_class": "Qwen3VLProcessor",
        "image_processor": {
            "image_processor_type": "Qwen2VLImageProcessor",
            "patch_size": 4,
            "size": {"shortest_edge": 4 * 64, "longest_edge": 30 * 64},  # 64 pixels a token
        },
        "video_processor": {"video_processor_type": "Qwen3VLVideoProcessor", "patch_size": 4},
    },
    adds_bos=False,
)
_LINEAR_ATTENTION = {
    "linear_num_value_heads": 2,
    "linear_num_key_heads": 2,
    "linear_key_head_dim": 8,
    "linear_value_head_dim": 8,
    "layer_types": ["linear_attention", "full_attention"] * 3,
}
_GEMMA4 = Family(
    "gemma4",
    text={**_SLIDING, "global_head_dim": 16, "hidden_size_per_layer_input": 4},
    vision={
        **_VIT,
        "num_key_value_heads": 2,
        "head_dim": 8,
        "position_embedding_size": 140,
        "pooling_kernel_size": 2,
    },
    template="gemma4_v5.jinja",
    named_tokens={
        **_GEMMA_TOKENS,
        "image_token": "<|image|>",
        "boi_token": "<|image>",
        "eoi_token": "<image|>",
        "audio_token": "<|audio|>",
        "boa_token": "<|audio>",
        "eoa_token": "<audio|>",
    },
    other_tokens='<|turn> <turn|> <|channel> <channel|> <|think|> <|"|> <|tool> <tool|> '
    "<|tool_call> <tool_call|> <|tool_response> <tool_response|>",
    config_tokens={
        "image_token_id": "<|image|>",
        "boi_token_id": "<|image>",
        "eoi_token_id": "<image|>",
        "audio_token_id": "<|audio|>",
        "video_token_id": "<|video|>",
    },
    processor={
        "processor_class": "Gemma4Processor",
        "image_seq_length": 70,
        "image_processor": {
            "image_processor_type": "Gemma4ImageProcessor",
            "patch_size": 4,
            "pooling_kernel_size": 2,
            "max_soft_tokens": 70,  # The processor accepts no smaller number.
        },
        "video_processor": {"video_processor_type": "Gemma4VideoProcessor"},
        "feature_extractor": {"feature_extractor_type": "Gemma4AudioFeatureExtractor"},
    },
    adds_bos=False,
)
_TILE_TOKENS = " ".join(f"<row_{row}_col_{col}>" for row in range(1, 7) for col in range(1, 7))

_FITTING = {
    "qwen3_5": replace(
        _QWEN,
        model_type="qwen3_5",
        text=_QWEN.text | _LINEAR_ATTENTION,
        template="qwen3_5_nothink.jinja",
    ),
    "qwen3_vl": replace(_QWEN, vision=_QWEN.vision | {"deepstack_visual_indexes": [0, 1, 2]}),
    "gemma4": replace(
        _GEMMA4,
        text={
            **_GEMMA4.text,
            "hidden_size_per_layer_input": 0,
            "use_bidirectional_attention": "vision",
        },
        template="gemma4_v10.jinja",
    ),
    "gemma4_small": _GEMMA4,
    "gemma3": Family(
        "gemma3",
        text=_SLIDING,
        vision=_VIT | {"image_size": 24},
        config={"mm_tokens_per_image": 9},
        template="gemma3.jinja",
        named_tokens={
            **_GEMMA_TOKENS,
            "image_token": "<image_soft_token>",
            "boi_token": "<start_of_image>",
            "eoi_token": "<end_of_image>",
        },
        other_tokens="<start_of_turn> <end_of_turn>",
        config_tokens={
            "image_token_index": "<image_soft_token>",
            "boi_token_index": "<start_of_image>",
            "eoi_token_index": "<end_of_image>",
        },
        processor={
            "processor_class": "Gemma3Processor",
            "image_seq_length": 9,
            "image_processor": {
                "image_processor_type": "Gemma3ImageProcessor",
                "size": {"height": 24, "width": 24},
            },
        },
    ),
    "mistral3": Family(
        "mistral3",
        text={"model_type": "mistral", "sliding_window": None},
        vision=_VIT | {"head_dim": 8, "image_size": 40},
        template="mistral_medium_3_5.jinja",
        named_tokens={"pad_token": "<pad>", "bos_token": "<s>", "eos_token": "</s>"},
        other_tokens="[IMG_BREAK] [IMG_END] [INST] [/INST] [SYSTEM_PROMPT] [/SYSTEM_PROMPT] "
        "[MODEL_SETTINGS] [/MODEL_SETTINGS] [THINK] [/THINK] [TOOL_CALLS] [ARGS]",
        config_tokens={"image_token_index": "[IMG]"},
        processor={
            "processor_class": "PixtralProcessor",
            "patch_size": 4,
            "spatial_merge_size": 2,
            "image_processor": {
                "image_processor_type": "PixtralImageProcessor",
                "patch_size": 4,
                "size": {"longest_edge": 40},
            },
        },
    ),
    "smolvlm": Family(
        "idefics3",
        text={"model_type": "llama"},
        vision=_VIT | {"image_size": 16},
        config={"scale_factor": 2},
        template="smolvlm.jinja",
        named_tokens={
            "pad_token": "<|im_end|>",
            "bos_token": "<|im_start|>",
            "eos_token": "<end_of_utterance>",
        },
        other_tokens=f"<fake_token_around_image> <global-img> {_TILE_TOKENS}",
        config_tokens={"image_token_id": "<image>", "pad_token_id": "<|im_end|>"},
        processor={
            "processor_class": "Idefics3Processor",
            "image_seq_len": 4,
            "image_processor": {
                "image_processor_type": "Idefics3ImageProcessor",
                "size": {"longest_edge": 32},
                "max_image_size": {"longest_edge": 16},
            },
        },
        adds_bos=False,
    ),
}
_UNFIT = {
    "mllama": Family(
        "mllama",
        text={"cross_attention_layers": [1, 4]},
        vision={
            "hidden_size": 16,
            "intermediate_size": 32,
            "num_hidden_layers": 2,
            "num_global_layers": 1,
            "attention_heads": 2,
            "intermediate_layers_indices": [0],
            "vision_output_dim": 32,
            "patch_size": 4,
            "image_size": 8,
        },
        template="{{ bos_token }}" + _PLAIN_TEMPLATE.replace("image_token", "'<|image|>'"),
        named_tokens={
            "pad_token": "<|finetune_right_pad_id|>",
            "bos_token": "<|begin_of_text|>",
            "eos_token": "<|eot_id|>",
        },
        other_tokens="<|python_tag|>",
        config_tokens={"image_token_index": "<|image|>"},
        processor={
            "processor_class": "MllamaProcessor",
            "image_processor": {
                "image_processor_type": "MllamaImageProcessor",
                "size": {"height": 8, "width": 8},
            },
        },
    ),
    "paligemma": Family(
        "paligemma",
        text={"model_type": "gemma"},
        vision=_VIT | {"image_size": 12, "vision_use_head": False},
        config={"projection_dim": 32, "hidden_size": 32},
        template=_PLAIN_TEMPLATE.replace("image_token", "'<image>'"),
        named_tokens=_GEMMA_TOKENS,
        other_tokens="",
        config_tokens={"image_token_index": "<image>"},
        processor={
            "processor_class": "PaliGemmaProcessor",
            "image_processor": {
                "image_processor_type": "SiglipImageProcessor",
                "size": {"height": 12, "width": 12},
                "image_seq_length": 9,
            },
        },
    ),
}

FAMILIES = tuple(_FITTING)
#: Mllama has cross-attention, and PaliGemma attends in both directions within its whole prompt.
UNFIT = tuple(_UNFIT)


def draw_image(seed: int, width: int, height: int) -> Image.Image:
    """Return an RGB image of noise."""
    pixels = random.Random(seed).randbytes(3 * width * height)
    return Image.frombytes("RGB", (width, height), pixels)


def save_model(name: str, folder: Path) -> Path:
    """Write a model of ``FAMILIES`` or ``UNFIT`` and its processor, and return the folder."""
    family = (_FITTING | _UNFIT)[name]
    template = family.template
    if template.endswith(".jinja"):
        file = importlib.metadata.distribution("trl").locate_file(f"trl/chat_templates/{template}")
        template = file.read_text(encoding="utf-8")
        # Mistral's default system prompt would add 1,400 tokens to every chat.
        template = re.sub(r"(?s)(set default_system_message = ).*?( -?%})", r"\1''\2", template)
    processor = _build_processor(family.processor, _build_tokenizer(family), template)
    _build_model(family, processor.tokenizer).save_pretrained(folder)

    # The processor's own save_pretrained needs its video part, which needs torchvision.
    processor.tokenizer.chat_template = template
    processor.tokenizer.save_pretrained(folder)
    settings = {key: value for key, value in processor.to_dict().items() if value is not None}
    text = json.dumps(family.processor | settings, indent=2, sort_keys=True)
    (folder / "processor_config.json").write_text(text, encoding="utf-8")
    return folder


def load_processor(folder: Path | str) -> Any:
    """Return transformers' processor with the PIL backend, without its video and audio parts."""
    settings, _ = transformers.ProcessorMixin.get_processor_dict(folder)
    settings["image_processor"], _ = transformers.ImageProcessingMixin.get_image_processor_dict(
        folder
    )
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    return _build_processor(settings, tokenizer, settings.get("chat_template"))


def _build_tokenizer(family: Family) -> Any:
    """Return a tokenizer with one token for each byte, and the family's special tokens."""
    byte_level = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    special = [*family.named_tokens.values(), *family.config_tokens.values()]
    special = list(dict.fromkeys(special + family.other_tokens.split()))
    # As in the real tokenizers, two line breaks (Ċ) are one token.
    tokens = [*special, *sorted(byte_level.alphabet()), "ĊĊ"]
    vocabulary = {token: number for number, token in enumerate(tokens)}
    backend = tokenizers.Tokenizer(tokenizers.models.BPE(vocabulary, [("Ċ", "Ċ")]))
    backend.pre_tokenizer = byte_level
    backend.decoder = tokenizers.decoders.ByteLevel()
    backend.add_special_tokens(special)
    if family.model_type.startswith("qwen"):  # Decoding never skips these.
        backend.add_tokens(["<think>", "</think>", "<tool_call>", "</tool_call>"])
    if family.adds_bos:
        bos = family.named_tokens["bos_token"]
        backend.post_processor = tokenizers.processors.TemplateProcessing(
            single=f"{bos} $A", special_tokens=[(bos, vocabulary[bos])]
        )
    return transformers.PreTrainedTokenizerFast(
        tokenizer_object=backend,
        processor_class=family.processor["processor_class"],
        **family.named_tokens,
    )


def _build_model(family: Family, tokenizer: Any) -> Any:
    vocabulary = tokenizer.get_vocab()
    text = _TEXT | family.text | {"vocab_size": len(tokenizer)}
    for key in ("pad_token_id", "bos_token_id", "eos_token_id"):
        text[key] = getattr(tokenizer, key)
    if "hidden_size_per_layer_input" in text:
        text["vocab_size_per_layer_input"] = len(tokenizer)
    config = transformers.AutoConfig.for_model(
        family.model_type,
        text_config=copy.deepcopy(text),
        vision_config=copy.deepcopy(family.vision),
        **family.config,
        **{key: vocabulary[token] for key, token in family.config_tokens.items()},
    )
    with torch.random.fork_rng(devices=[]), torch.no_grad():
        torch.manual_seed(0)
        model = transformers.AutoModelForImageTextToText.from_config(config, dtype=torch.float32)
        for name, parameter in model.named_parameters():
            # Gemma 3's projector and Mllama's gates begin as zeros, which would hide the images.
            if (parameter.dim() == 2 or name.endswith("gate")) and not parameter.any():
                parameter.normal_(std=0.2)
    for end_of_turn in vocabulary.keys() & {"<end_of_turn>", "<turn|>"}:
        model.generation_config.eos_token_id = [tokenizer.eos_token_id, vocabulary[end_of_turn]]
    return model


def _build_processor(settings: dict[str, Any], tokenizer: Any, template: str | None) -> Any:
    name = settings["processor_class"]
    base = _import_pixtral() if name == "PixtralProcessor" else getattr(transformers, name)
    lenient: Any = type(name, (base,), {"check_argument_for_proper_class": lambda *_: None})
    image_settings = copy.deepcopy(settings["image_processor"])
    image_class = getattr(transformers, image_settings.pop("image_processor_type") + "Pil")
    parts = dict.fromkeys(base.get_attributes())
    parts |= {"tokenizer": tokenizer, "image_processor": image_class.from_dict(image_settings)}
    return lenient.from_dict(settings | parts | {"chat_template": template})


@functools.cache
def _import_pixtral() -> Any:
    """Return ``PixtralProcessor``, which imports torchvision for a function that PIL's side has."""
    package = "transformers.models.pixtral"
    name = f"{package}.processing_pixtral"
    if name in sys.modules:
        return sys.modules[name].PixtralProcessor
    with pytest.MonkeyPatch.context() as patch:
        with_pil = importlib.import_module(f"{package}.image_processing_pil_pixtral")
        patch.setitem(sys.modules, f"{package}.image_processing_pixtral", with_pil)
        importlib.import_module(name)
    # The code under test must not find a module that it could not have imported.
    return sys.modules.pop(name).PixtralProcessor

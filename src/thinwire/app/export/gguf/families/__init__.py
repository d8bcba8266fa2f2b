"""Chooses the converter for a model's family."""

from __future__ import annotations

from typing import Any

from thinwire.app.config.llama_cpp import ARCHITECTURES
from thinwire.app.export.gguf.architecture import GgufConverter
from thinwire.app.export.gguf.families.gemma4 import Gemma4Converter
from thinwire.app.export.gguf.families.gpt_oss import GptOssConverter
from thinwire.app.export.gguf.families.llama import LlamaConverter
from thinwire.app.export.gguf.families.qwen35 import Qwen35Converter

_CONVERTERS: dict[str, type[GgufConverter]] = {
    "qwen35": Qwen35Converter,
    "qwen35moe": Qwen35Converter,
    "gemma4": Gemma4Converter,
    "gpt-oss": GptOssConverter,
}


def build_converter(config: Any) -> GgufConverter:
    """Return the converter for a configuration whose ``model_type`` is among ``ARCHITECTURES``.

    Raises:
        ConfigError: The model has an option with which llama.cpp would compute something else.
    """
    converter = _CONVERTERS.get(ARCHITECTURES[config.model_type], LlamaConverter)
    return converter(config)

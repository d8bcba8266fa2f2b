"""Which models can become GGUF files: the families that thinwire writes, and llama.cpp's programs.

This module imports neither torch nor transformers.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import sys
from pathlib import Path

CONVERTER = "convert_hf_to_gguf.py"
QUANTIZER = "llama-quantize"
#: The architecture of llama.cpp for each ``model_type`` of transformers.
ARCHITECTURES = {
    "llama": "llama",
    "smollm3": "smollm3",
    "mistral": "llama",
    "mixtral": "llama",
    "qwen2": "qwen2",
    "qwen2_moe": "qwen2moe",
    "qwen3": "qwen3",
    "qwen3_moe": "qwen3moe",
    "qwen3_5": "qwen35",
    "qwen3_5_text": "qwen35",
    "qwen3_5_moe": "qwen35moe",
    "qwen3_5_moe_text": "qwen35moe",
    "gemma": "gemma",
    "gemma2": "gemma2",
    "gemma3_text": "gemma3",
    "gemma3": "gemma3",
    "gemma4": "gemma4",
    "gemma4_text": "gemma4",
    "gemma4_unified": "gemma4",
    "gemma4_unified_text": "gemma4",
    "gpt_oss": "gpt-oss",
}


def can_export(model_type: str) -> bool:
    """Return whether causal language models of this ``model_type`` can be exported as GGUF."""
    return model_type in ARCHITECTURES


def find_converter() -> list[str] | None:
    """Return the command that starts the converter, or None if the user does not have it.

    It is on PATH, or in the checkout whose ``build/bin`` is on PATH.
    """
    folders = [Path(folder) for folder in os.get_exec_path() if folder]
    program = shutil.which(QUANTIZER)
    if program is not None:
        folders += Path(program).resolve().parents[:3]
    for folder in folders:
        for path in (folder / CONVERTER, (folder / CONVERTER).with_suffix("")):
            with contextlib.suppress(OSError), path.open("rb") as file:
                # A package names its own interpreter. A checkout takes any, and ours has torch.
                first_line = file.readline(200)
                has_interpreter = first_line.startswith(b"#!") and b"env python" not in first_line
                if has_interpreter and os.access(path, os.X_OK):
                    return [str(path.absolute())]
                return [sys.executable, str(path.absolute())]
    return None

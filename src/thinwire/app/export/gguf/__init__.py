"""Exports a language model or its adapter as a GGUF file, which llama.cpp and Ollama read.

This module imports neither torch nor transformers.
"""

from __future__ import annotations

MERGED, ADAPTER = FORMS = ("gguf", "gguf-adapter")
MODELFILE, BASE = "Modelfile", "base.gguf"  # The Modelfile of an adapter expects that base.
#: The types of the weights, with the names that torch has for them.
DTYPES = {"f16": "float16", "bf16": "bfloat16", "f32": "float32", "q8_0": "q8_0"}
#: The types below 8 bits that the gguf package writes.
NARROW_TYPES = ("q5_0", "q4_0")
#: The types that need ``llama-quantize``, which mixes several in a file. The figures are the bits
#: of a weight in the blocks, rounded up, for the check of the disk space.
MIXED_TYPES = {
    "q2_k": 3.5,
    "q3_k_s": 4.0,
    "q3_k_m": 4.5,
    "q3_k_l": 4.5,
    "iq4_xs": 4.5,
    "iq4_nl": 5.0,
    "q4_k_s": 5.0,
    "q4_k_m": 5.0,
    "q5_k_s": 6.0,
    "q5_k_m": 6.0,
    "q6_k": 7.0,
}
#: The bits of a weight in each type.
BITS = {"f32": 32, "f16": 16, "bf16": 16, "q8_0": 8.5, "q5_0": 5.5, "q4_0": 4.5, **MIXED_TYPES}
BELOW_8_BITS = (*NARROW_TYPES, *MIXED_TYPES)
#: The values of ``--dtype``.
TYPE_NAMES = tuple(dict.fromkeys([*DTYPES, *DTYPES.values(), *BELOW_8_BITS]))


def shorten_type(dtype: str) -> str:
    """Return the name that GGUF has for a type, such as f16 for float16."""
    return next((short for short, long in DTYPES.items() if long == dtype), dtype)

"""Runs ``llama-quantize`` for the types that the gguf package can read but not write."""

from __future__ import annotations

import re
import shutil
from pathlib import Path

from thinwire.app.config.config import ConfigError
from thinwire.app.config.llama_cpp import QUANTIZER
from thinwire.app.export.gguf.programs import run_program
from thinwire.utils.console.bar import Bar

_ADVICE = "update llama.cpp, or use --dtype q4_0 or q5_0, which need no program"
_TENSOR = re.compile(r"\[ *\d+/ *(\d+)\]")  # It begins the line of each tensor: [  12/ 272]
_FALLBACK = re.compile(r"(\d+ of \d+) tensor\(s\) required fallback")


def find_llama_quantize(dtype: str) -> str:
    """Return the path of ``llama-quantize``. Raises ConfigError if it is not installed."""
    path = shutil.which(QUANTIZER)
    if path is None:
        raise ConfigError(
            f"--dtype {dtype} needs {QUANTIZER} on PATH; install the package llama.cpp with brew, "
            "winget or conda (conda-forge), or use --dtype q4_0 or q5_0, which need no program"
        )
    return path


def quantize(source: Path, target: Path, dtype: str, advice: str = _ADVICE) -> list[str]:
    """Write the GGUF file ``source`` to ``target`` in ``dtype``, and return notes for the user.

    Raises:
        ConfigError: The program can't be started, or has failed. ``advice`` ends the message.
    """
    # An absolute path can't be mistaken for an option.
    command = [
        find_llama_quantize(dtype),
        str(source.absolute()),
        str(target.absolute()),
        dtype.upper(),
    ]
    with Bar(f"quantizing to {dtype}", 1) as bar:

        def show_progress(line: str) -> None:
            tensor = _TENSOR.match(line)
            if tensor:
                bar.advance(1 / int(tensor[1]))

        try:
            log = run_program(QUANTIZER, command, target, show_progress)
        except ConfigError as error:
            raise ConfigError(f"{error}; {advice}") from None
    fallback = _FALLBACK.search("\n".join(log))
    if fallback:
        return [f"{fallback[1]} tensors have a wider type, since their rows do not suit {dtype}"]
    return []

"""Runs llama.cpp's own converter, for projectors and the families that thinwire does not write."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

from thinwire.app.config.config import ConfigError
from thinwire.app.config.llama_cpp import CONVERTER, QUANTIZER, find_converter
from thinwire.app.export.gguf import BITS, DTYPES, llama_quantize
from thinwire.app.export.gguf.programs import run_program
from thinwire.utils.console.words import shell_line

_REPOSITORY = "https://github.com/ggml-org/llama.cpp"
_LISTING_SECONDS = 120  # The converter imports torch and transformers.


def check_converter(architecture: str, folder: Path, dtype: str) -> None:
    """Raise ConfigError if the converter is missing or can't write a model, before it is merged.

    Args:
        architecture: The name of the model's class.
        folder: The run's folder, for the commands that are advised.
        dtype: The type of the matrices.
    """
    command = find_converter()
    if command is None:
        merged = folder / "merged"
        steps = [
            ["git", "clone", _REPOSITORY],
            ["thinwire", "export", str(folder), "--to", "hf", "--out", str(merged)],
            *_list_steps(["python", f"llama.cpp/{CONVERTER}"], merged, folder, dtype),
        ]
        raise ConfigError(
            f"--to gguf needs llama.cpp's {CONVERTER} for {architecture}; put its folder on PATH, "
            f"or run: {_join_steps(steps)}"
        )
    if dtype not in DTYPES and shutil.which(QUANTIZER) is None:
        raise ConfigError(
            f"--dtype {dtype} needs {QUANTIZER} on PATH for {architecture}; install "
            "the package llama.cpp, or use --dtype q8_0"
        )
    known = _list_architectures(command)
    # Every release knows Llama, so any other output is no list, and the conversion will tell.
    if "LlamaForCausalLM" in known and architecture not in known:
        raise ConfigError(
            f"{command[-1]} does not know {architecture}; update llama.cpp, or use --to hf"
        )


def _list_architectures(command: list[str]) -> list[str]:
    """Return the words in the converter's list of the classes that it knows."""
    try:
        done = subprocess.run(
            [*command, "--print-supported-models"],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            errors="replace",
            timeout=_LISTING_SECONDS,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired):
        return []
    return f"{done.stdout} {done.stderr}".split()


def convert(merged: Path, path: Path, dtype: str, is_projector: bool = False) -> list[str]:
    """Write the model in the folder ``merged`` to the GGUF file ``path``, and return notes.

    With ``is_projector``, only its vision tower is written, in one of ``DTYPES``.

    Raises:
        ConfigError: The converter or ``llama-quantize`` has failed.
    """
    command = find_converter()
    if command is None:
        raise ConfigError(f"{CONVERTER} is no longer on PATH")
    if dtype in DTYPES:
        command = _add_arguments(command, merged.absolute(), path.absolute(), dtype)
        if is_projector:
            command.append("--mmproj")
        run_program(CONVERTER, command, path)
        return []
    source = path.with_name(".unquantized.gguf")
    try:
        convert(merged, source, "f16")
        return llama_quantize.quantize(source, path, dtype, "update llama.cpp, or use --dtype q8_0")
    finally:
        source.unlink(missing_ok=True)


def count_written_bits(dtype: str) -> float:
    """Return the bits that ``convert`` writes for a weight, with those of its temporary file."""
    return BITS[dtype] if dtype in DTYPES else BITS[dtype] + BITS["f16"]


def format_commands(merged: Path, dtype: str) -> str:
    """Return the line with which the user converts the folder ``merged`` by hand."""
    command = find_converter() or ["python", CONVERTER]
    return _join_steps(_list_steps(command, merged, merged, dtype))


def _list_steps(command: list[str], merged: Path, out: Path, dtype: str) -> list[list[str]]:
    path = out / f"model-{dtype}.gguf"
    if dtype in DTYPES:
        return [_add_arguments(command, merged, path, dtype)]
    source = out / "model-f16.gguf"
    quantize = [QUANTIZER, str(source), str(path), dtype.upper()]
    return [_add_arguments(command, merged, source, "f16"), quantize]


def _add_arguments(command: list[str], merged: Path, path: Path, dtype: str) -> list[str]:
    return [*command, str(merged), "--outfile", str(path), "--outtype", dtype]


def _join_steps(steps: list[list[str]]) -> str:
    return " && ".join(shell_line(*step) for step in steps)

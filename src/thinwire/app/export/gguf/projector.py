"""Adds the projector, the second file in which llama.cpp expects a model's vision tower.

No run trains the tower, so the base's projector fits every export.
"""

from __future__ import annotations

from pathlib import Path

from thinwire.app.config.config import ConfigError
from thinwire.app.config.llama_cpp import CONVERTER, find_converter
from thinwire.app.export.gguf import MODELFILE, hf_converter
from thinwire.app.tasks.pretrained.base_model import base_files
from thinwire.models.files import INDEX, WHOLE, Files
from thinwire.utils.console.errors import blame

FILE = "mmproj-f16.gguf"


def write_projector(weights: str, processor: str, scratch: Path, out: Path) -> list[str]:
    """Let llama.cpp's converter, if it is there, write the projector; return a failure as a note.

    Args:
        weights: The folder or id of a model that has the tower.
        processor: The folder or id with the run's processor, whose image sizes the file records.
        scratch: A folder that the caller deletes.
        out: The folder of the export.
    """
    if find_converter() is None:
        return []
    staging = scratch / "projector"
    try:
        with blame(weights, OSError, ValueError):
            staging.mkdir()
            _link_model(Files(weights), staging)
            base_files.copy_processor_files(processor, staging)
        hf_converter.convert(staging, staging / FILE, "f16", is_projector=True)
    except ConfigError as error:
        return [f"no projector was written: {error}"]
    (staging / FILE).rename(out / FILE)
    return []


def _link_model(files: Files, folder: Path) -> None:
    """Link a model's configuration and weights into ``folder``, since a copy may not fit."""
    shards = sorted({*files.weights().values()})
    files.fetch_shards(shards, is_export=True)
    index = [] if shards == [WHOLE] else [INDEX]
    for name in ("config.json", *index, *shards):
        path = files.need(name).resolve()
        try:
            (folder / name).symlink_to(path)
        except OSError:  # On Windows, a symbolic link needs a privilege.
            (folder / name).hardlink_to(path)


def describe_projector(export: Path) -> str:
    """Say that the model in the folder ``export`` needs a projector, and where to find that."""
    lack = "the model's GGUF file has no vision tower, so images need the base's projector"
    if (export / FILE).exists():
        return f"{lack}, which is beside it as {FILE}"
    return (
        f"{lack} beside it as {FILE}; take the mmproj file from a GGUF release of the base, or "
        f"write it with llama.cpp: python {CONVERTER} BASE_FOLDER --mmproj --outtype f16 "
        f"--outfile {FILE}"
    )


def add_modelfile_comment(export: Path, command: str) -> None:
    """Say in the Modelfile that it is for text, and that ``command`` serves images."""
    # A second FROM with the projector has kept Ollama from loading Qwen3.5 (ollama/ollama#14730).
    lines = [
        f"# This Modelfile is for text only: {describe_projector(export)}",
        f"# For images, run: {command}",
    ]
    with (export / MODELFILE).open("ab") as file:
        file.write("\n".join([*lines, ""]).encode())

"""Convert the YAML files of axolotl and TRL into settings, and name what has no counterpart."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from thinwire.app.config.config import ConfigError
from thinwire.app.config.foreign import data, dpo, methods, model, training
from thinwire.app.config.foreign.notes import is_harmless as is_harmless
from thinwire.app.config.foreign.section import Section, read

SUFFIXES = (".yml", ".yaml")


def convert(path: Path) -> tuple[dict[str, Any], list[str]]:
    """Convert a file for supervised fine-tuning or DPO; absent settings get its tool's defaults.

    Args:
        path: A YAML file of axolotl, of TRL, or of recipes built on TRL (alignment-handbook).

    Returns:
        The settings by their dotted names, and a line on each setting of the file that is not
        followed. The lines that change the result come first; ``is_harmless`` tells them apart.

    Raises:
        ConfigError: The file is malformed, or is for another method, such as KTO.
    """
    content = read(path)
    if not content.keys() & {"base_model", "model_name_or_path"}:
        raise ConfigError(f"{path} has neither base_model (axolotl) nor model_name_or_path (TRL)")
    file = Section(path, "base_model" in content, content)
    if methods.identify_dpo(file):
        dpo.convert(file)
    model.convert(file)
    data.convert(file)
    training.convert(file)
    file.close()
    return file.values, sorted(dict.fromkeys(file.left), key=is_harmless)

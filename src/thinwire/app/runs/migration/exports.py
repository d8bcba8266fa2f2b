"""Completes what the exports of earlier releases lack.

An export leaves its run and is never rewritten, so its readers take these steps at their entry.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from thinwire.app.config.config import Config
from thinwire.app.config.model_kind import read_model_file

_CARD = "README.md"
_PIXELS_IN_CARD = re.compile(r"^\* Images: limited to about (\d[\d,]{,10}) pixels", re.M)


def is_early_export(out: Path) -> bool:
    """Return whether a folder was exported by a release up to a89ab461, whose cards name no run."""
    try:
        card = (out / _CARD).read_bytes()
    except OSError:
        return False
    return b", trained with thinwire" in card and b"thinwire_run" not in card


def complete_chat_record(
    record: Mapping[str, Any] | None, source: str, run_system: str | None
) -> dict[str, Any]:
    """Return the entries of ``thinwire_chat.json``, with those that an export has elsewhere.

    Args:
        record: The entries of that file, or None if the export has no such file.
        source: The export's folder or id.
        run_system: The system prompt of the run that has the export in its folder, if any.
    """
    if record is None:  # The releases up to 3cc7fdf6 have kept the prompt only in the run.
        record = {"system": run_system or ""}
    return _read_pixels_in_card(source) | dict(record)


def has_card_with_template(source: str) -> bool:
    """Return whether the code in an export's card uses the chat template.

    Up to 530b505b, nothing else in an export says that it was trained on chats.
    """
    card = read_model_file(source, _CARD) or ""
    return "\nthinwire_run: " in card and ".apply_chat_template(" in card


def _read_pixels_in_card(source: str) -> dict[str, Any]:
    """Return the limit of images, which 2b6fd98b has named only in the text of the card."""
    if not os.path.isfile(Path(source, _CARD)):  # noqa: PTH113  The name may be too long for Path.
        return {}
    match = _PIXELS_IN_CARD.search(read_model_file(source, _CARD) or "")
    return {"max_pixels": int(match[1].replace(",", ""))} if match else {}


def derive_pixel_record(config: Config, run: Path) -> dict[str, Any]:
    """Return the limit of images that the exports get of a run without ``pixel_limit.json``.

    A run of 2b6fd98b has it only in its settings. It counts if the run has listed any images.
    """
    if not (run / ".images.json").exists():
        return {}
    return {"max_pixels": config.data.max_pixels, "raise_pixels": config.data.raise_pixels}


def find_former_weights(
    recorded: Mapping[str, Any],
    find_hidden_weights: Callable[[], str | None],
    identify_base: Callable[[], Mapping[str, Any]],
) -> str | None:
    """Return the file of weights that an adapter or a run was trained on, if another is read now.

    The releases up to 3d215059 have recorded no file, and preferred an index to a whole model.

    Args:
        recorded: The recorded identity of the base.
        find_hidden_weights: Returns the file of the base's second set of weights, if it has one.
        identify_base: Returns the identity of the weights that are read now, which may take long.
    """
    if "file" in recorded:
        return None
    hidden = find_hidden_weights()
    if hidden is None:
        return None
    # Both sets may be equal, or the index may have come later.
    digest = identify_base().get("digest")
    is_same = digest is not None and digest == recorded.get("digest")
    return None if is_same else hidden

"""Tells whether a run of an earlier release was trained in the chat template."""

from __future__ import annotations

import contextlib
from collections.abc import Collection
from pathlib import Path

from thinwire.app.config.config import ConfigError
from thinwire.app.runs.migration.folder import read_settings


def derive_chats(run: Path, counted: Collection[str], is_loss_given: bool) -> bool | None:
    """Return the entry ``chats``, which the releases up to 530b505b have recorded only for pairs.

    Args:
        run: The run's folder.
        counted: The keys of its entry ``records``, which name the kind of its records.
        is_loss_given: Whether the user may have chosen its ``data.loss``.

    Returns:
        None if nothing in the folder tells.
    """
    from thinwire.utils import array_file  # It imports numpy, which most commands do not need.

    # Since 3d215059, the kept samples have the template's arguments if any chat was trained.
    with contextlib.suppress(OSError, ValueError, LookupError, TypeError):
        document, _ = array_file.map_file(run / ".samples" / "held-out.thinwire", version=1)
        return document["arguments"] is not None
    if "texts" in counted:
        return False
    loss = None
    with contextlib.suppress(ConfigError):
        loss = read_settings(run).get("data.loss")
    if loss == "completion":
        # ``finetune`` has chosen it for prompts with a history. A user may have joined plain texts.
        return None if is_loss_given else True
    return True if loss == "assistant" or "chats" in counted else None

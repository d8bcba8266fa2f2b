"""The last lines of ``thinwire finetune``, which say how to use its result."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Sequence
from pathlib import Path

from thinwire.app.config.config import ConfigError
from thinwire.app.runs import inference_settings
from thinwire.app.runs.next_commands import suggest_other_step, suggest_uses
from thinwire.app.runs.stored_run import StoredRun
from thinwire.utils.console.screen import console, say
from thinwire.utils.console.words import Detail


def print_next_commands(folder: Path, to_stderr: bool) -> None:
    """Print the commands that use the model of a run that has succeeded."""
    # The result may be on another machine, and the run has then said so.
    with contextlib.suppress(OSError, ValueError, KeyError):
        tracks_best = StoredRun(folder).read_config().train.save_best
        other_step = suggest_other_step(folder) if tracks_best else ()
        for suggestion in itertools.chain(other_step, suggest_uses(folder, _estimate_sizes)):
            line = str(suggestion)
            say(console(to_stderr), Detail(line) if suggestion.is_detail else line)


def _estimate_sizes(folder: Path, dtypes: Sequence[str]) -> list[int]:
    """Return the bytes of a run's GGUF file in each type, or nothing if they are not known."""
    from thinwire.app.export.pretrained import estimate_gguf_sizes

    try:
        return estimate_gguf_sizes(inference_settings.load_to_evaluate(folder, {}), folder, dtypes)
    except ConfigError:  # The layout of llama.cpp's converter is unknown, or the export says why.
        return []

"""The one JSON document that a training command prints with ``--json``: its result, or its error.

The state is that of the process, as stdout is, since a command may also end in a signal handler.
"""

from __future__ import annotations

import dataclasses
import json
import os
import sys

from thinwire.utils.console.streams import drop


@dataclasses.dataclass
class _State:
    #: The id of the process that still has to print a document. Its forks must not print one.
    debtor: int | None = None
    error: str = ""
    fields: dict[str, object] = dataclasses.field(default_factory=dict)


_STATE = _State()


def expect(is_expected: bool) -> None:
    """Set whether this process prints a document if it fails. Under torchrun, only rank 0 does."""
    is_first_rank = os.environ.get("RANK", "0") == "0"
    _STATE.debtor = os.getpid() if is_expected and is_first_rank else None
    _STATE.error = ""
    _STATE.fields = {}


def note(line: str) -> None:
    """Keep the line that says why the command ends; the document's key replaces its label."""
    _STATE.error = line.removeprefix("error: ")


def note_fields(**fields: object) -> None:
    """Add fields to the document of a failure, so that a program need not read its message."""
    _STATE.fields |= fields


def print_result(document: object) -> None:
    """Print the result of the command. No failure is printed after it."""
    expect(False)
    print(json.dumps(document, indent=2), flush=True)


def print_failure(code: int) -> None:
    """Print the error and the exit code, if the command has failed and still owes a document.

    Keys:
        error: The reason why the command has ended.
        exit_code: The command's exit code.
        not_finite: It is true if a run on one machine has ended because a value was not finite, and
            absent otherwise.
    """
    if not code or _STATE.debtor != os.getpid():
        return
    # A run that has saved and stopped says so in a worker, whose lines are not noted here.
    error = _STATE.error or ("stopped" if code > 128 else "failed; see stderr")
    try:
        print_result({"error": error, "exit_code": code, **_STATE.fields})
    except OSError:  # Nobody reads it, and the exit code is to stay that of the failure.
        drop(sys.stdout)

"""``thinwire inspect``: show the progress, checkpoints and traffic of a run."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from thinwire.app.launch.messages import resume_command
from thinwire.app.runs.run_exports import find_run
from thinwire.utils.console.parser import Parser

_EXAMPLES = """examples:
  thinwire inspect runs/one                         its progress, checkpoints and traffic
  thinwire inspect runs/one --json                  the same as JSON
"""


def run(arguments: Sequence[str]) -> int:
    """Run ``thinwire inspect`` with these arguments, and return its exit code."""
    parser = Parser(
        prog="thinwire inspect",
        description="Show the state of a run from its folder, during or after training.",
        epilog=_EXAMPLES,
    )
    parser.add_argument("run", metavar="RUN", help="the folder of a run")
    parser.add_json()
    options = parser.read(arguments)
    folder = find_run(Path(options.run))
    from thinwire.app.jobs.inspect import inspect_run  # which imports torch

    return inspect_run(folder, options.json, resume_command)

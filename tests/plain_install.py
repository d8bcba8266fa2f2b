"""The environment that the README's install line makes, which ``make plain`` creates."""

import os
import re
from pathlib import Path

PLAIN = Path(__file__).parents[1] / "build/plain"
#: The marks of a line that Python, a library or a compiler has printed.
_FOREIGN = re.compile(
    r"Traceback|Warning|WARNING|nanobind|site-packages|\dit/s|Failed to|fatal error"
    r"|^\[(rank\d|[WEI]\d|transformers)|^[WE]\d{4} "
)


def become(command):
    """Replace this process by a command that finds no code of the checkout."""
    environment = os.environ.copy()
    environment.pop("PYTHONPATH", None)
    os.execve(command[0], command, environment)


def find_foreign_lines(text):
    """Return the lines of a command's output that are not thinwire's own."""
    return [line for line in text.splitlines() if _FOREIGN.search(line)]

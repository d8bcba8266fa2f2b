"""Whether this command refuses to run code that another machine has chosen, as ``join`` does.

The places that load code ask here, so the refusal holds whichever message has named that code.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator

_VARIABLE = "_THINWIRE_REFUSES_CODE"  # In the environment, it reaches every worker.


@contextlib.contextmanager
def refuse() -> Iterator[None]:
    """Refuse such code inside this context, and in all processes that start in it."""
    # transformers downloads kernels for some architectures.
    variables = {_VARIABLE: "1", "USE_HUB_KERNELS": "NO"}
    earlier = {name: os.environ[name] for name in variables if name in os.environ}
    os.environ.update(variables)
    try:
        yield
    finally:
        for name in variables:
            os.environ.pop(name, None)
        os.environ.update(earlier)


def is_refused() -> bool:
    return _VARIABLE in os.environ


def format_refusal(code: str) -> str:
    """Return the reason for not taking part in a run that has this ``code``."""
    return f"the run has code ({code}), which join refuses without --allow-code"

"""Whether this command refuses to run code that another machine has chosen, as ``join --no-code``.

The places that load code ask here, so the refusal holds whichever message has named that code.
"""

from __future__ import annotations

import os

from thinwire.utils import confinement

_VARIABLE = "_THINWIRE_REFUSES_CODE"  # In the environment, it reaches every worker.


def refuse() -> None:
    """Refuse such code in this process, and in all that it starts."""
    os.environ[_VARIABLE] = "1"
    os.environ["USE_HUB_KERNELS"] = "NO"  # which transformers downloads for some architectures


def is_refused() -> bool:
    return _VARIABLE in os.environ


def format_refusal(code: str) -> str:
    """Return the reason for not taking part in a run that has this ``code``."""
    option = "join --stay without --allow-code" if confinement.is_confined() else "--no-code"
    return f"the run has code ({code}), which {option} refuses"

"""Whether this command refuses to run code that another machine has chosen, as ``join`` does.

The places that load code ask here, so the refusal holds whichever message has named that code.
"""

from __future__ import annotations

import os
from contextlib import AbstractContextManager

from thinwire.utils.environment import set_variables

_VARIABLE = "_THINWIRE_REFUSES_CODE"  # In the environment, it reaches every worker.


def refuse() -> AbstractContextManager[None]:
    """Return a context in which this process, and all that start in it, refuse such code."""
    # transformers downloads kernels for some architectures.
    return set_variables({_VARIABLE: "1", "USE_HUB_KERNELS": "NO"})


def is_refused() -> bool:
    return _VARIABLE in os.environ


def format_refusal(code: str) -> str:
    """Return the reason for not taking part in a run that has this ``code``."""
    return (
        f"the run has code ({code}), which join refuses without --allow-code; add that option to "
        "the join command there, if the code is trusted"
    )

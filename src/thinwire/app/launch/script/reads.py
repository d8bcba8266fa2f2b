"""Distinguishes a script's saves of its weights from frequent reads, as for a moving average.

A save has to get the average of all ranks, which ends the round of local steps. Both begin with
``state_dict()``, so they are distinguished by their call site in the script.
"""

from __future__ import annotations

import threading
import traceback
from collections.abc import Hashable

import numpy as np
import safetensors.torch
import torch

#: The functions by which tensors reach a file. pickle goes through the last one.
WRITERS = (
    (torch, "save"),
    (safetensors.torch, "save"),
    (safetensors.torch, "save_file"),
    (np, "save"),
    (np, "savez"),
    (np, "savez_compressed"),
    (torch.Tensor, "__reduce_ex__"),
)


class WeightReadTracker:
    """Records when each call site has read the weights, with rounds of ``every`` steps."""

    def __init__(self, every: int) -> None:
        self._every = every
        self._steps: dict[Hashable, int] = {}
        self._last = (-1, 0)  # the step and the thread of the last read
        self._call_site: Hashable = None  # of the last read
        self._saved: dict[int, int] = {}  # the step of each thread's last save

    def record_read(self, step: int) -> bool:
        """Record a read, and return whether its call site has read within a round, unsaved."""
        # The callers count too, since one function of a script may serve both purposes.
        call_site = tuple((id(frame.f_code), line) for frame, line in traceback.walk_stack(None))
        before = self._steps.get(call_site)
        self._call_site = call_site
        thread = threading.get_ident()
        self._last = step, thread
        # torch.save of a whole model reads it only after it has begun.
        if step == self._saved.get(thread):
            return False
        self._steps[call_site] = step
        return before is not None and step - before < self._every

    def record_save(self, step: int) -> bool:
        """Record a call of a writer, and return whether it may write weights that were read."""
        thread = threading.get_ident()
        self._saved[thread] = step
        if self._last != (step, thread):
            return False
        # The next time, that place may copy the weights before it saves them.
        self._steps.pop(self._call_site, None)
        return True

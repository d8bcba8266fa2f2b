"""Calls somebody before the steps of any optimizer."""

from __future__ import annotations

import threading
import weakref
from typing import Any, Protocol

import torch
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook


class Waiting(Protocol):
    """Who waits for an optimizer's step."""

    def before_step(self, optimizer: Optimizer) -> None:
        """Called before each step of any optimizer, until ``discard``."""


class _Waiting:
    """Those who wait.

    A single hook on all of torch's optimizers serves them and stays registered: torch iterates over
    its hooks without a copy, so that removing or adding one meanwhile would make the optimizer's
    step fail.
    """

    def __init__(self) -> None:
        self._objects: weakref.WeakSet[Waiting] = weakref.WeakSet()
        self._lock = threading.Lock()
        self._hooked = False

    def add(self, waiting: Waiting) -> None:
        with self._lock:
            self._objects.add(waiting)
            if not self._hooked:
                # A script may compile its optimizer's step.
                register_optimizer_step_pre_hook(torch.compiler.disable(self._before_step))
                self._hooked = True

    def discard(self, waiting: Waiting) -> None:
        with self._lock:
            self._objects.discard(waiting)

    def _before_step(self, optimizer: Optimizer, *_: Any) -> None:
        with self._lock:
            objects = list(self._objects)
        for waiting in objects:
            waiting.before_step(optimizer)


WAITING = _Waiting()

"""Code the messages of one peer in their order, and the slow ones outside the training thread."""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable
from concurrent import futures
from typing import Any, NamedTuple, TypeVar

import torch
from torch import Tensor

Result = TypeVar("Result")
#: A smaller message is coded in about the time that handing it to a thread would cost.
_MANY_VALUES = 1 << 18


def is_slow(x: Tensor) -> bool:
    """Return whether coding a tensor in the training thread would hold up its stage."""
    return x.numel() >= _MANY_VALUES or not x.is_cpu


class _Job(NamedTuple):
    function: Callable[[], Any]
    is_inference: bool
    future: futures.Future[Any]

    def run(self) -> None:
        try:
            with torch.inference_mode(self.is_inference):
                self.future.set_result(self.function())
        except BaseException as error:  # noqa: BLE001  It is raised in the thread that waits.
            self.future.set_exception(error)


class Worker:
    """Runs jobs one after the other: in the thread that waits for them, until it has its own."""

    def __init__(self) -> None:
        self._jobs: queue.SimpleQueue[_Job | None] = queue.SimpleQueue()
        self._lock = threading.Lock()
        self._thread: threading.Thread | None = None

    @property
    def has_thread(self) -> bool:
        """Whether ``start`` was called."""
        return self._thread is not None

    def start(self, initialize: Callable[[], None]) -> None:
        """Run all jobs in a thread from now on, which first calls ``initialize``."""
        with self._lock:
            if self._thread is None:
                # An executor's thread would keep a process that has failed from ending.
                self._thread = threading.Thread(
                    target=self._work, args=[initialize], name="thinwire-coder", daemon=True
                )
                self._thread.start()

    def add(self, function: Callable[[], Result]) -> futures.Future[Result]:
        """Add a job, and return its future for ``wait``."""
        job = _Job(function, torch.is_inference_mode_enabled(), futures.Future())
        self._jobs.put(job)
        return job.future

    def wait(self, future: futures.Future[Result]) -> Result:
        """Return the result of a job, or raise its error."""
        with self._lock:
            while self._thread is None and not future.done():
                self._run_next()
        return future.result()

    def stop(self, timeout: float) -> None:
        """Let the thread finish its jobs. One that still runs would abort Python's exit."""
        self._jobs.put(None)
        if self._thread not in (None, threading.current_thread()):  # The collector runs in any.
            assert self._thread is not None
            self._thread.join(timeout)

    def _run_next(self) -> bool:
        job = self._jobs.get()
        if job is not None:
            job.run()
        return job is not None

    def _work(self, initialize: Callable[[], None]) -> None:
        initialize()
        while self._run_next():
            pass

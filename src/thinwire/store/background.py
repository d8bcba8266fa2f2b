"""The thread that reads and writes references while the model computes, one for each rank."""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

_Job = tuple[Callable[[], Any], Future[Any]]


class Background:
    """Runs jobs in order in a daemon thread, which unlike an executor never delays the exit."""

    def __init__(self) -> None:
        self._jobs: queue.SimpleQueue[_Job | None] = queue.SimpleQueue()
        self._thread: threading.Thread | None = None

    def submit(self, work: Callable[[], Any]) -> Future[Any]:
        """Queue ``work``; the first call starts the thread."""
        if self._thread is None:
            self._thread = threading.Thread(
                target=self._serve, name="thinwire-references", daemon=True
            )
            self._thread.start()
        future: Future[Any] = Future()
        self._jobs.put((work, future))
        return future

    def _serve(self) -> None:
        for work, future in iter(self._jobs.get, None):
            try:
                future.set_result(work())
            except BaseException as error:  # noqa: BLE001  raised by future.result()
                future.set_exception(error)

    def close(self) -> None:
        """End the thread after all queued jobs."""
        if self._thread is not None:
            self._jobs.put(None)
            self._thread.join()
            self._thread = None

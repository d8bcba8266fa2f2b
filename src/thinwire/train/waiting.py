"""Lets the ranks wait for each other without a timeout, for as long as each makes progress."""

from __future__ import annotations

import contextlib
import socket
import threading
import time
from collections.abc import Iterator
from typing import Any

import torch.distributed as dist

from thinwire import ranks
from thinwire.utils.background import Background
from thinwire.utils.console import status_line
from thinwire.utils.console.words import printable
from thinwire.utils.errors import LinkError

_EVERY_S = 1.0


@contextlib.contextmanager
def for_each_other(deadline: float) -> Iterator[None]:
    """Leave this context only when all ranks have done its work (collective).

    The work itself must not be collective, since a thread exchanges the ranks' progress meanwhile.

    Raises:
        LinkError: Another rank has failed, or has made no progress for ``deadline`` seconds.
    """
    if dist.get_world_size() == 1:
        yield
        return
    ended = threading.Event()
    failed = threading.Event()
    status_line.report(status_line.STATE.text)
    exchange = Background(lambda: _exchange(ended, failed, deadline))
    try:
        yield
    except Exception:
        failed.set()
        ended.set()
        with contextlib.suppress(LinkError):  # This rank's own error says more.
            exchange.result()
        raise
    ended.set()
    with status_line.doing(""):
        exchange.result()


def _exchange(ended: threading.Event, failed: threading.Event, deadline: float) -> None:
    """Tell the other ranks how far this one is, until all have ended."""
    try:
        while True:
            # A rank that has ended goes straight on, and waits in the exchange for the others.
            has_ended = ended.wait(_EVERY_S)
            own: dict[str, Any] = {"failed": True} if failed.is_set() else {}
            if not has_ended:
                idle = round(time.monotonic() - status_line.STATE.moved)
                own |= {"host": socket.gethostname(), "text": status_line.STATE.text, "idle": idle}
            busy = {rank: news for rank, news in enumerate(ranks.gather_json(own)) if news}
            if not busy:
                return
            lines = {rank: _line(rank, news, deadline) for rank, news in busy.items()}
            lines.pop(dist.get_rank(), None)
            status_line.STATE.others = "; ".join(lines.values())
    finally:
        status_line.STATE.others = ""


def _line(rank: int, news: dict[str, Any], deadline: float) -> str:
    """Describe the progress of a rank; raises LinkError if it will not end."""
    if "failed" in news:
        raise LinkError(f"rank {rank} has failed before the first step")
    who = f"rank {rank} on {printable(str(news['host']))[:64]}"
    text = printable(str(news["text"]))[:200]
    if float(news["idle"]) > deadline:
        raise LinkError(f"{who} has made no progress for {deadline:g} s ({text})")
    return f"{who}: {text}"

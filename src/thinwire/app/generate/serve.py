"""The first rank's side of ``thinwire serve``: it takes prompts from the server, and sends tokens.

The server runs in the process that has started this rank, and listens on loopback. Each message is
a line of JSON. The rank begins with the secret from its environment, whether it has the base
model too, and its context. It answers each ``Order`` with one ``[number, token, cached positions]``
for each token, or with ``[number, reason]`` if memory runs out. Any later order ends that answer,
also in the middle of its prompt.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import os
import queue
import socket
import threading
from collections.abc import Sequence

import msgspec
import torch

from thinwire.models import TextGenerator
from thinwire.models.generate import StageMemoryError
from thinwire.models.generate.messages import Sampling

#: Has the server's port and its secret. Unlike the job, it does not reach other machines.
SERVER_VARIABLE = "_THINWIRE_SERVER"


@dataclasses.dataclass(frozen=True)
class Order:
    """Asks for up to ``max_tokens`` after ``prompt``. Without a prompt, it only ends an answer."""

    number: int = 0
    prompt: Sequence[int] = ()
    max_tokens: int = 0
    ends: Sequence[int] = ()
    sampling: Sampling = Sampling()  # noqa: RUF009  It is frozen.
    is_base: bool = False


def answer_orders(generator: TextGenerator, has_base: bool, context: int) -> None:
    """Generate for the server until that closes the connection."""
    port, secret = os.environ[SERVER_VARIABLE].split()
    orders = queue.SimpleQueue[Order | None]()
    with socket.create_connection(("127.0.0.1", int(port))) as server:
        server.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        threading.Thread(target=_read_orders, args=(server, orders), daemon=True).start()
        _send(server, secret, has_base, context)
        is_base = False
        for order in iter(orders.get, None):
            if not order.prompt or not orders.empty():  # Its client may have left already.
                continue
            if order.is_base != is_base:
                is_base = order.is_base
                generator.switch_weights(is_base)
            generator.set_sampling(order.sampling)
            prompt = torch.tensor(order.prompt)
            tokens = generator.tokens(
                prompt, order.max_tokens, order.ends, progress=lambda _: orders.empty()
            )
            try:
                for token in tokens:
                    _send(server, order.number, token.id, generator.cached_positions)
                    if not orders.empty():
                        break
            except StageMemoryError as error:
                _send(server, order.number, str(error))


def _read_orders(server: socket.socket, orders: queue.SimpleQueue[Order | None]) -> None:
    with contextlib.suppress(OSError), server.makefile("rb") as lines:
        for line in lines:
            orders.put(msgspec.convert(json.loads(line), Order))
    orders.put(None)


def _send(server: socket.socket, *values: object) -> None:
    server.sendall(json.dumps(values).encode() + b"\n")

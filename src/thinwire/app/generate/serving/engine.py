"""The server's connection to the first rank, for which requests wait in a queue."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import secrets
from collections.abc import AsyncGenerator, Callable
from typing import Any

from thinwire.app.generate.serve import SERVER_VARIABLE, Order
from thinwire.app.generate.serving.request import ApiError, refuse_length

_MAX_WAITING = 32
_GREETING_S = 10.0
_CHECK_S = 0.5  # between two looks at the machines, while no token comes


class Engine:
    """Gives the ranks one order at a time. Ranks that replace them take their place.

    Args:
        find_lost_machine: Returns the name of a machine that does not answer, or "".
        on_ready: Is called whenever ranks have loaded the model.

    Attributes:
        has_base: Whether the ranks can switch to the base model.
        context: The tokens of a prompt and its answer that the ranks' memory holds.
        loads: How often ranks have loaded the model.
    """

    def __init__(self, find_lost_machine: Callable[[], str], on_ready: Callable[[], None]) -> None:
        self.has_base = False
        self.context = 0
        self.loads = 0
        self._find_lost_machine = find_lost_machine
        self._on_ready = on_ready
        self._secret = secrets.token_hex(16)
        self._rank: asyncio.StreamWriter | None = None
        self._turn = asyncio.Lock()
        self._requests = 0  # that wait, or are being answered
        self._number = 0  # of the last order
        self._tokens = asyncio.Queue[list[Any]]()  # the rank's replies, without their number

    async def listen(self) -> None:
        """Let the workers that this process starts from now on connect."""
        self._listener = await asyncio.start_server(self._read_tokens, "127.0.0.1", 0)
        os.environ[SERVER_VARIABLE] = f"{self._listener.sockets[0].getsockname()[1]} {self._secret}"

    async def _read_tokens(self, reader: asyncio.StreamReader, rank: asyncio.StreamWriter) -> None:
        with contextlib.closing(rank), contextlib.suppress(OSError, ValueError):
            greeting = await asyncio.wait_for(reader.readline(), _GREETING_S)
            if not secrets.compare_digest(greeting[:34], f'["{self._secret}'.encode()):
                return
            _, self.has_base, self.context = json.loads(greeting)
            self._rank = rank
            self.loads += 1
            self._on_ready()
            async for line in reader:
                number, *reply = json.loads(line)
                if number == self._number:  # Others were on their way when an answer was ended.
                    self._tokens.put_nowait(reply)

    def check_available(self) -> asyncio.StreamWriter:
        """Return the connection to the first rank. Raises ApiError if no answer can be had now."""
        lost = self._find_lost_machine()
        if lost:
            message = f"The machine {lost} does not answer. The server goes on when it is back."
            raise ApiError(503, message, code="machine_lost")
        if self._rank is None or self._rank.is_closing():
            message = "The server waits for its machines, or loads the model. Try again soon."
            raise ApiError(503, message, code="model_loading")
        return self._rank

    async def generate(self, order: Order) -> AsyncGenerator[tuple[int, int], None]:
        """Yield each token with the number of cached positions, until this is closed.

        Raises:
            ApiError: The queue is full, memory has run out, or a machine or a rank is lost.
        """
        if self._requests > _MAX_WAITING:
            message = f"{_MAX_WAITING} requests are waiting already. Try again later."
            raise ApiError(429, message, code="queue_full")
        self._requests += 1
        try:
            async with self._turn:
                rank = self.check_available()
                self._send(rank, order)
                try:
                    while True:
                        yield _parse_reply(await self._wait_for_token(rank))
                finally:
                    self._send(rank, Order())
        finally:
            self._requests -= 1

    def _send(self, rank: asyncio.StreamWriter, order: Order) -> None:
        self._number += 1
        self._tokens = asyncio.Queue()
        if not rank.is_closing():
            fields = vars(order) | {"number": self._number}
            rank.write(json.dumps(fields, default=vars).encode() + b"\n")

    async def _wait_for_token(self, rank: asyncio.StreamWriter) -> list[Any]:
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_CHECK_S):
                    return await self._tokens.get()
            if rank.is_closing():
                message = "The model has failed during this answer, and is being loaded again."
                raise ApiError(503, message, code="model_loading")
            self.check_available()


def _parse_reply(reply: list[Any]) -> tuple[int, int]:
    if len(reply) == 1:  # A status of 5xx would invite the client to repeat its request.
        raise refuse_length(f"below that of the messages, for lack of memory: {reply[0]}")
    token, cached = reply
    return token, cached

"""Makes the connections of links: directly, through a hole in two routers, or through a relay.

Two ends that can't listen both dial a third machine, which tells each the other's outer address.
They dial that at the same time, from the port that they have just used, so that each router takes
the other's packet for an answer (TCP simultaneous open). If that fails, the third machine copies
their bytes. TLS runs from end to end on every path.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import secrets
import socket
from collections.abc import Awaitable, Callable
from typing import Any

from thinwire.network.tls import sockets, tickets
from thinwire.network.tls.key import Key
from thinwire.network.tls.link import Connection, Link
from thinwire.network.tls.sockets import ANSWER_S, Address, Socket, exactly, spawn
from thinwire.network.tls.tickets import NAME_BYTES, Reply, Ticket, Way

_PUNCH_S = 1.5
_LONG_OUTAGE_S = 30.0
_RARELY_S = 2.0  # between two attempts in a long outage; a relay lets a caller wait for longer
_BEAT_S = 1.0  # between two heartbeats of a hub to its relay


class WrongKey(OSError):
    """The listener has another key or token."""


class NoThinwire(WrongKey):
    """Another program listens there, as a router's own may while it restarts."""


class Busy(OSError):
    """A relay has no room for this run or connection."""


class NoRun(OSError):
    """A relay does not know the run, whose hub may be on its way."""


class RunEnded(NoRun):
    """The hub of the run has closed its connection to the relay."""


_REFUSALS: dict[bytes, Callable[[], OSError]] = {
    Reply.NO: lambda: WrongKey("it has another key, or another release of thinwire"),
    Reply.NO_RUN: lambda: NoRun("this relay knows no run with that key"),
    Reply.ENDED: lambda: RunEnded("the run has left this relay"),
    Reply.FULL: lambda: Busy("it has reached its limit of runs or connections"),
    Reply.TAKEN: lambda: Busy("another run with the same key is there"),
}


async def _expect(plain: Socket, *replies: Reply) -> bytes:
    if (reply := await exactly(plain, 1)) not in replies:
        raise _REFUSALS.get(reply, lambda: NoThinwire("that is no thinwire"))()
    return reply


async def _greet(plain: Socket) -> tuple[bool, bytes]:
    """Return whether the listener is a relay, and its challenge."""
    plain.send(tickets.GREETING)
    is_relay = await _expect(plain, Reply.SERVER, Reply.RELAY) == Reply.RELAY
    return is_relay, await exactly(plain, NAME_BYTES)


async def dial(
    address: Address,
    key: Key,
    name: bytes,
    way: int,
    source: str = "",
    seconds: float = ANSWER_S,
    *,
    wanted: bytes = bytes(NAME_BYTES),
    link: Link | None = None,
) -> Socket:
    """Return a connection whose ticket is accepted. At a relay, ``DIRECT`` leads to the run's hub.

    Args:
        address: The name or IP address, and the port of the listener.
        key: The run's key.
        name: The name of the link.
        way: A member of ``Way``.
        source: The IP address to dial from, or "" for any.
        seconds: The timeout until the listener accepts the ticket.
        wanted: The name of the listener, if it is a rank.
        link: The link itself, whose earlier connections show which path to try.

    Raises:
        OSError: If no connection was made; ``WrongKey`` and ``NoRun`` are refusals.
    """
    # A connection may have broken because the path drops large packets without a word.
    is_careful = way != Way.DIRECT or bool(link and link.breaks)
    ticket, secret = Ticket(way, name, wanted), key.secret
    with contextlib.ExitStack() as unless_accepted:
        async with asyncio.timeout(seconds):
            plain = await sockets.connect(address, (source, 0), is_careful)
            is_relay, challenge = await _greet(unless_accepted.enter_context(plain))
            if is_relay and way == Way.DIRECT:
                ticket = Ticket(Way.HUB, secrets.token_bytes(NAME_BYTES), wanted)
            if is_relay:
                ticket, secret = ticket._replace(wanted=key.run), key.relay_secret
            plain.send(ticket.sign(secret, challenge))
            await _expect(plain, Reply.YES)
        async with asyncio.timeout(2 * ANSWER_S):
            if ticket.way != Way.DIRECT:
                may_punch = not (link and link.connections and link.is_relayed)
                plain = unless_accepted.enter_context(await _met(plain, may_punch))
            if ticket.way == Way.HUB:
                plain.send(Ticket(way, name, wanted).sign(key.secret, (await _greet(plain))[1]))
                await _expect(plain, Reply.YES)
        unless_accepted.pop_all()
    plain.has_relay = is_relay
    return plain


async def _met(relayed: Socket, may_punch: bool) -> Socket:
    """Return a direct connection to the other caller if both ends get one, else ``relayed``."""
    other = tickets.place_in(await exactly(relayed, tickets.PLACE.size))
    theirs, direct = asyncio.create_task(exactly(relayed, 1)), None
    with contextlib.ExitStack() as cleanup:
        cleanup.callback(lambda: theirs.cancel() or theirs.exception())
        if may_punch and not sockets.is_loopback(other[0]):
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_PUNCH_S) as timeout:
                    theirs.add_done_callback(give_up := lambda _: _give_up(theirs, timeout))
                    try:
                        direct = cleanup.enter_context(await _punched(other, relayed))
                    finally:
                        theirs.remove_done_callback(give_up)
        relayed.send(Reply.YES if direct else Reply.NO)
        if await theirs == Reply.YES and direct is not None:
            relayed.close()
            plain = Socket.taking(direct)
        else:
            plain = relayed
    plain.has_met, plain.is_relayed = True, plain is relayed
    return plain


def _give_up(theirs: asyncio.Task[bytes], timeout: asyncio.Timeout) -> None:
    """Stop punching as soon as the other end has said that it has no direct connection."""
    if theirs.cancelled() or theirs.exception() or theirs.result() != Reply.YES:
        with contextlib.suppress(RuntimeError):  # It has just ended.
            timeout.reschedule(0)


async def _punched(other: Address, relayed: Socket) -> Socket:
    while True:
        with contextlib.suppress(OSError):  # A router may refuse the first packets.
            return await sockets.connect(other, relayed.getsockname()[:2], is_careful=True)
        await asyncio.sleep(0.05)


async def carry(
    plain: socket.socket, key: Key, name: bytes, calls: bool, find: Callable[[], Link]
) -> None:
    """Encrypt a connection, and let it carry a link until it breaks."""
    loop, options = asyncio.get_running_loop(), dict[str, Any](ssl_handshake_timeout=ANSWER_S)
    with contextlib.suppress(OSError), Socket.taking(plain) as own:
        connection = Connection(name, calls, find, own)
        options["sock"] = Socket.taking(own)  # From here on, its transport closes it.
        if calls:
            await loop.create_connection(
                lambda: connection, ssl=key.caller, server_hostname="", **options
            )
        else:
            await loop.connect_accepted_socket(lambda: connection, ssl=key.answerer, **options)
        await connection.closed.wait()


async def keep(link: Link, connect: Callable[[], Awaitable[None]]) -> None:
    """Give a link as many connections as it wants; ``connect`` makes one, and carries the link."""

    async def keep_one(number: int) -> None:
        failures = 0
        while not link.ended:
            if max(number, len(link.connections)) >= link.wanted:
                await link.changed()
                continue
            with contextlib.suppress(OSError):
                await connect()
                link.breaks, failures = link.breaks + 1, -1
            failures += 1
            # Hardly any pause after a cut, and a longer one in an outage.
            pause = 0.005 + link.down / 4
            if link.connections:
                pause += 0.1 * failures
            is_long = link.down > _LONG_OUTAGE_S
            await asyncio.sleep(_RARELY_S if is_long else min(pause, 0.5))

    count = 0
    while not link.ended:
        for number in range(count, count := max(count, link.wanted)):
            spawn(keep_one(number))
        await link.changed()


class Caller:
    """Keeps a link connected to the listener at ``address``, or to the hub behind a relay there.

    Attributes:
        error: Why the last attempt failed, if it did.
        reached: The IP address of the listener or the relay, once it has answered.
        has_relay: Whether ``address`` has turned out to be a relay's.
    """

    def __init__(self, link: Link, address: Address, key: Key, source: str = "") -> None:
        self.error: OSError | None = None
        self.address, self.reached, self.has_relay = address, address[0], False

        async def connect() -> None:
            try:
                plain = await dial(address, key, link.name, Way.DIRECT, source, link=link)
            except OSError as error:
                self.error, self.has_relay = error, self.has_relay or isinstance(error, NoRun)
                raise
            self.error, self.has_relay, self.reached = None, plain.has_met, plain.getpeername()[0]
            await carry(plain, key, link.name, True, lambda: link)

        spawn(keep(link, connect))


async def register(relay: Address, token: str, key: Key, way: Way = Way.REGISTER) -> Socket:
    """Return the connection over which a relay announces the callers of a run. Raises OSError."""
    with contextlib.ExitStack() as unless_accepted:
        async with asyncio.timeout(ANSWER_S):
            plain = unless_accepted.enter_context(await sockets.connect(relay))
            is_relay, challenge = await _greet(plain)
            if not is_relay:
                raise WrongKey("that is a run, not a relay")
            secret = tickets.mask_secret(key.relay_secret, os.fsencode(token), key.run)
            plain.send(Ticket(way, secret, key.run).sign(os.fsencode(token), challenge))
            if (reply := await exactly(plain, 1)) != Reply.YES:
                is_busy = reply in (Reply.FULL, Reply.TAKEN)
                raise _REFUSALS[reply]() if is_busy else WrongKey("wrong token")
        unless_accepted.pop_all()
    return plain


async def listen_via(
    relay: Address,
    token: str,
    key: Key,
    accept: Callable[[Socket], object],
    report: Callable[[OSError | None], object],
) -> None:
    """Stay registered at a relay, and give ``accept`` a connection to each caller of the run.

    ``report`` is given the error of each failed registration, and None for each successful one.
    """

    async def answer(name: bytes) -> None:
        with contextlib.suppress(OSError):
            accept(await dial(relay, key, name, Way.ANSWERING))

    async def beat(plain: Socket) -> None:
        with contextlib.suppress(OSError):
            while plain.send(Reply.YES):
                await asyncio.sleep(_BEAT_S)

    while True:
        try:
            plain = await register(relay, token, key)
        except OSError as error:
            report(error)
            await asyncio.sleep(0.5)
            continue
        report(None)
        with contextlib.suppress(OSError), plain:
            spawn(beat(plain))
            while True:
                if any(name := await asyncio.wait_for(exactly(plain, NAME_BYTES), ANSWER_S)):
                    spawn(answer(name))

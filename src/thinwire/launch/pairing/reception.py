"""The side of a command that pairs with staying machines, and tells them its key."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import functools
import secrets
import socket
import time
from collections.abc import Callable, Collection, Mapping, Sequence

from thinwire.config.address import parse
from thinwire.launch.messages import notify
from thinwire.launch.pairing import exchange, pairs
from thinwire.launch.pairing.exchange import Answer, Question
from thinwire.launch.pairing.pairs import MAX_PAIRS, Pair
from thinwire.network.tls import dialling
from thinwire.network.tls.door import Door
from thinwire.network.tls.key import Key
from thinwire.network.tls.sockets import Socket, spawn
from thinwire.network.tls.tickets import Claim, Reply, Way
from thinwire.utils.console.errors import ConfigError
from thinwire.utils.console.words import shell_line

_RELAY_S = 2.0  # between two attempts to take a pair's place at the relay


def list_staying() -> list[Pair]:
    """Return the pairs whose other machine stays for this one, the newest first."""
    return [pair for pair in pairs.list_pairs() if not pair.stays]


def choose_pairs(
    names: str | None, count: int, earlier_hosts: Collection[str], is_resumed: bool
) -> list[Pair]:
    """Return the paired machines that a command waits for. Raises ConfigError.

    Args:
        names: The value of ``--with``, if it is given.
        count: The number of other machines that the command needs.
        earlier_hosts: The other machines that have trained the run.
        is_resumed: Whether the run trains on, so that these keep their places.
    """
    staying = list_staying()
    if names is None:
        earlier = [pair for pair in staying if pair.name in earlier_hosts]
        others = [pair for pair in staying if pair not in earlier]
        taken = len(earlier_hosts) if is_resumed else len(earlier)
        return earlier[:count] + others[: max(0, count - taken)]
    if names == "none":
        return []
    by_name = {pair.name.lower(): pair for pair in staying}
    wanted = [*dict.fromkeys(names.lower().replace(",", " ").split())] or [names]
    for name in wanted:
        if name not in by_name:
            raise ConfigError(f"--with: {pairs.format_unknown(name, staying)}")
    return [by_name[name] for name in wanted]


def can_reach(pair: Pair, meeting: Mapping[str, str]) -> bool:
    """Return whether a paired machine dials a command that has this ``Pair.meeting``."""
    if "via" in meeting or "via" in pair.meeting:
        return meeting.get("via") == pair.meeting.get("via")
    # Only the ports are compared, since one machine has many addresses.
    ours, theirs = (each.get("listen", "").rpartition(":")[2] for each in (meeting, pair.meeting))
    return ours == theirs


class Reception:
    """Answers the staying machines that dial a command.

    Args:
        key: The run's key.
        invited: The pairs whose machines are told that key.
        title: A few words on the command, which those machines show.
        meeting: The ``meeting`` of a new pair.
    """

    def __init__(
        self, key: Key, invited: Sequence[Pair], title: str, meeting: Mapping[str, str]
    ) -> None:
        self._key = key
        self._invited = [*invited]
        self._meeting = meeting
        self._refusal = Answer(socket.gethostname())
        job = secrets.token_hex(8)
        self._invitation = dataclasses.replace(self._refusal, key=key.text, job=job, title=title)

    def open(self, door: Door) -> None:
        """Begin to answer the machines that come to this door, also through the relay."""
        self._accept: Callable[[Socket], object] = door.accept
        door.serve_pair = self._serve_caller
        for pair in self._invited:
            spawn(self._listen_at_relay(pair))

    async def _listen_at_relay(self, pair: Pair) -> None:
        if "via" not in self._meeting:
            return
        point = parse(self._meeting["via"], may_be_here=True)
        registration = (point.host, point.port), self._meeting["token"], pair.key
        while True:  # An earlier command of this machine keeps the paired one until it ends.
            with contextlib.suppress(OSError):
                (await dialling.register(*registration, Way.TRIAL)).close()
                break
            await asyncio.sleep(_RELAY_S)
        # The registration of the run itself reports the relay's errors.
        await dialling.listen_via(*registration, self._accept, lambda error: None)

    async def _serve_caller(self, plain: Socket, claim: Claim) -> None:
        # The files are read for each caller, so that a revoked pair is refused at once.
        for pair in (None, *list_staying()):
            key = self._key if pair is None else pair.key
            if claim.is_proven(key.secret):
                plain.send(Reply.YES)
                reply = functools.partial(self._reply, pair)
                await exchange.answer(Socket.taking(plain), key, reply)
                return
        plain.send(Reply.NO)

    def _reply(self, pair: Pair | None, question: Question) -> Answer:
        try:
            if pair is None:
                return dataclasses.replace(self._invitation, secret=self._pair(question).secret)
            if pair.id not in (other.id for other in self._invited):
                return self._refusal
            pairs.note_shared_key(pair, self._key)
        except ConfigError as error:
            return dataclasses.replace(self._refusal, refusal=str(error))
        return self._invitation

    def _pair(self, question: Question) -> Pair:
        """Make and store a new pair with a caller that has the run's key. Raises ConfigError."""
        if pairs.is_key_revoked(self._key):
            raise ConfigError("a revoked machine knows this key; pair during the next command")
        pair_id = f"with-{pairs.clean_name(question.machine_id)}"
        taken = {pair.name.lower() for pair in list_staying() if pair.id != pair_id}
        if len(taken) >= MAX_PAIRS:
            raise ConfigError(f"it has {MAX_PAIRS} pairs already")
        host = pairs.clean_name(question.name)
        numbered = (f"{host}-{number}" for number in range(2, MAX_PAIRS + 2))
        name = next(name for name in (host, *numbered) if name.lower() not in taken)
        address = parse(question.address, may_be_here=True).typed
        pair = Pair(pair_id, name, False, Key().text, address, time.time(), meeting=self._meeting)
        pairs.save_pair(pair)
        pairs.note_shared_key(pair, self._key)
        self._invited.append(pair)
        spawn(self._listen_at_relay(pair))
        notify(
            f"{name} is now paired, so later commands with --nodes send it their data without a "
            f"key; undo that with: {shell_line('thinwire', 'pairs', '--revoke', name)}"
        )
        return pair

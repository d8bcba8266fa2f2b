"""The side of a command that pairs with staying machines, and tells them its key."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import functools
import secrets
import socket
import time
from collections.abc import Callable, Mapping, Sequence

from thinwire.app.config.address import parse
from thinwire.app.launch.agent import versions
from thinwire.app.launch.pairing import consent, exchange, pairs
from thinwire.app.launch.pairing.exchange import Answer, Question
from thinwire.app.launch.pairing.pairs import MAX_PAIRS, NO, UNASKED, Pair
from thinwire.network.tls import dialling
from thinwire.network.tls.key import Key
from thinwire.network.tls.server import TLSServer
from thinwire.network.tls.sockets import Socket, spawn
from thinwire.network.tls.tickets import Claim, Reply, Way
from thinwire.utils import running
from thinwire.utils.console.errors import ConfigError
from thinwire.utils.console.screen import notify
from thinwire.utils.console.words import shell_line

_RELAY_S = 2.0  # between two attempts to take a pair's place at the relay
_WATCH_S = 1.0  # between two looks for revoked pairs
_OVERDUE_S = 10.0  # A staying machine asks twice a second.
_STARTING_S = 120.0  # for a machine that has the key to load torch; it may have been turned off
_UNKNOWN_VERSION = "names no version; update thinwire there, and restart that command"


@dataclasses.dataclass(frozen=True)
class Invitation:
    """A command, as staying machines get to know it.

    Attributes:
        key: The run's key.
        title: A few words on the command, which those machines show.
        meeting: The ``meeting`` of a new pair.
        address: The address that the command shows for joining.
        run_id: The id of the run whose data the machines get, or "".
    """

    key: Key
    title: str
    meeting: Mapping[str, str]
    address: str = ""
    run_id: str = ""

    def is_dialled_by(self, pair: Pair) -> bool:
        """Return whether a paired machine finds this command, as far as that is known."""
        if "via" in self.meeting or "via" in pair.meeting:
            return self.meeting.get("via") == pair.meeting.get("via")
        # Only the ports are compared, since one machine has many addresses.
        meetings = self.meeting, pair.meeting
        ours, theirs = (each.get("listen", "").rpartition(":")[2] for each in meetings)
        return ours == theirs

    def format_move(self, pair: Pair) -> str:
        """Return the advice that makes a paired machine dial this command's present address."""
        address = "NEW-ADDRESS" if self.address == pair.address else self.address
        return f"type there: {shell_line('thinwire', 'join', address, '--stay')}"


def find_employer(pair: Pair) -> running.Command | None:
    """Return the other command of this machine for which a paired machine works, if any."""
    return next((x for x in running.list_commands() if pair.name in x.pairs), None)


async def listen_at_relay(
    pair: Pair, meeting: Mapping[str, str], accept: Callable[[Socket], object]
) -> None:
    """Take a pair's place at the relay of ``meeting``, if it has one, and ``accept`` its calls."""
    if "via" not in meeting:
        return
    point = parse(meeting["via"], may_be_here=True)
    registration = (point.host, point.port), meeting["token"], pair.key
    while True:  # An earlier command of this machine keeps the paired one until it ends.
        with contextlib.suppress(OSError):
            (await dialling.register(*registration, Way.TRIAL)).close()
            break
        await asyncio.sleep(_RELAY_S)
    # The registration of the run itself reports the relay's errors.
    await dialling.listen_via(*registration, accept, lambda error: None)


class Reception:
    """Answers the staying machines that dial a command, and says why one does not come.

    Args:
        invitation: The command.
        invited: The pairs whose machines are told its key.
        on_hired: Is given the names of those that have come, whenever there is a further one.
        may_ask: Whether stdin is free for the question about a new pair.
        key_offer: The message with the key for other machines, if it has not been shown. It is
            shown once the command has lacked a machine for a while.

    Attributes:
        invited: These pairs, and those that have been made since.
        revoked: The badges of the revoked machines that know the key.
        starting: The names of the machines that have just been told the key, by their badges.
            The coordinator removes those that have connected.
    """

    def __init__(
        self,
        invitation: Invitation,
        invited: Sequence[Pair],
        on_hired: Callable[[list[str]], object] = list,
        may_ask: bool = False,
        key_offer: str = "",
    ) -> None:
        self.invited = [*invited]
        self.revoked: set[str] = set()
        self.starting: dict[str, str] = {}
        self._invitation = invitation
        self._key = invitation.key
        self._on_hired = on_hired
        self._may_ask = may_ask
        self._key_offer = key_offer
        self._asking = asyncio.Lock()  # An answer must belong to one question.
        self._hired: list[str] = []
        self._lines: dict[str, str] = {}  # the last one on each pair that has been heard of
        self._version = versions.get_versions()["thinwire"]
        self._refusal = Answer(socket.gethostname(), version=self._version)
        self._welcome = dataclasses.replace(
            self._refusal, key=self._key.text, job=secrets.token_hex(8), title=invitation.title
        )

    def open(self, server: TLSServer, count_missing: Callable[[], int] = lambda: 1) -> None:
        """Begin to answer the machines that come to this server, also through the relay.

        ``count_missing`` returns how many machines the command lacks.
        """
        self._accept: Callable[[Socket], object] = server.accept
        server.serve_pair = self._serve_caller
        for pair in self.invited:
            spawn(listen_at_relay(pair, self._invitation.meeting, self._accept))
        spawn(self._watch_pairs(count_missing))
        if self._key_offer:
            spawn(self._offer_key(count_missing))

    async def _watch_pairs(self, count_missing: Callable[[], int]) -> None:
        """Notice revoked pairs, and explain the absence of others, until the command ends."""
        overdue_at = time.monotonic() + _OVERDUE_S
        while True:
            await asyncio.sleep(_WATCH_S)
            revoked = pairs.list_revoked(self._key) if self.invited else []
            self.revoked.update(pairs.make_badge(pair_id, self._key) for pair_id in revoked)
            for pair in self.invited if count_missing() > 0 else ():
                if pair.name not in self._hired and pairs.reload_pair(pair) is None:
                    self._say(pair, f"the pair with {pair.name} is revoked, so it does not come")
                elif pair.id not in self._lines and time.monotonic() > overdue_at:
                    self._explain_absence(pair)

    async def _offer_key(self, count_missing: Callable[[], int]) -> None:
        """Show how another machine joins, once a paired one does not come or is lost."""
        complete_at = time.monotonic()
        while True:
            await asyncio.sleep(_WATCH_S)
            if count_missing() <= len(self.starting):
                complete_at = time.monotonic()
            elif time.monotonic() > complete_at + _OVERDUE_S:
                notify(self._key_offer)
                return

    def _explain_absence(self, pair: Pair) -> None:
        # The command has named both of these causes when it began.
        if self._invitation.is_dialled_by(pair) and find_employer(pair) is None:
            self._say(
                pair,
                f"{pair.name} does not ask for work. It dials {pair.address}; check that it is "
                "awake, and that thinwire join --stay runs there. If this machine's address has "
                f"changed, {self._invitation.format_move(pair)}",
            )

    def _say(self, pair: Pair, line: str) -> None:
        """Show a line on a pair, unless it is empty or is still true."""
        if line and line != self._lines.get(pair.id):
            notify(line)
        self._lines[pair.id] = line

    async def _serve_caller(self, plain: Socket, claim: Claim) -> None:
        # The files are read for each caller, so that a revoked pair is refused at once.
        for pair in (None, *pairs.list_staying()):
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
                return dataclasses.replace(self._welcome, secret=self._pair(question).secret)
            address = parse(question.address, may_be_here=True).typed
            if address != pair.address:  # Later commands have to meet it there too.
                pairs.update_pair(pair, address=address, meeting=self._invitation.meeting)
            if pair.shown != self._invitation.address:
                pairs.update_pair(pair, shown=self._invitation.address)
            if pair.secret not in (other.secret for other in self.invited):
                return self._refusal
            if not question.version:  # Such a process would never notice an update.
                self._say(pair, f"note: thinwire join --stay on {pair.name} {_UNKNOWN_VERSION}")
                return self._refusal
            self._let_in(pair)
        except ConfigError as error:
            return dataclasses.replace(self._refusal, refusal=str(error))
        obstacle = self._find_obstacle(pair, question)
        self._say(pair, obstacle)
        self._note_starting(pair, not obstacle)
        return self._welcome

    def _note_starting(self, pair: Pair, is_starting: bool) -> None:
        """Note whether a machine loads its libraries now, in which time nothing is heard of it."""
        badge = pairs.make_badge(pair.id, self._key)
        if is_starting:
            self.starting[badge] = pair.name
            asyncio.get_running_loop().call_later(_STARTING_S, self.starting.pop, badge, None)
        else:
            self.starting.pop(badge, None)

    def _let_in(self, pair: Pair) -> None:
        """Note that a machine is told the key. Raises ConfigError."""
        pairs.note_shared_key(pair, self._key)
        if self._invitation.run_id:
            pairs.note_shared_run(pair, self._invitation.run_id)
        if pair.name not in self._hired:
            self._hired.append(pair.name)
            self._on_hired(self._hired)

    def _find_obstacle(self, pair: Pair, question: Question) -> str:
        """Return why a machine that asks does not join now, or ""."""
        if question.version != self._version:
            difference = versions.format_other_version(self._version, question.version, pair.name)
            return f"{difference}. Once {pair.name} has this version, it joins by itself"
        if question.failed_job == self._welcome.job:
            return f"{pair.name} can't join: {exchange.shorten(question.failure)}"
        if question.busy:
            return f"{pair.name} is busy with {exchange.shorten(question.busy)}, and comes after it"
        return ""

    def _pair(self, question: Question) -> Pair:
        """Make and store a new pair with a caller that has the run's key. Raises ConfigError."""
        if pairs.is_key_revoked(self._key):
            raise ConfigError("a revoked machine knows this key; pair during the next command")
        pair_id = pairs.make_pair_id(question.machine_id)
        others = {pair.id: pair for pair in pairs.list_staying()}
        earlier = others.pop(pair_id, None)
        if len(others) >= MAX_PAIRS:
            raise ConfigError(f"it has {MAX_PAIRS} pairs already")
        pair = Pair(
            pair_id,
            pairs.choose_name(pairs.clean_name(question.name), others.values()),
            stays=False,
            secret=Key().text,
            address=parse(question.address, may_be_here=True).typed,
            time=time.time(),
            meeting=self._invitation.meeting,
            shown=self._invitation.address,
            # A caller may only claim the id of an earlier pair, so it does not inherit a yes.
            consent=NO if earlier and earlier.consent == NO else UNASKED,
        )
        pairs.save_pair(pair)
        self._let_in(pair)
        self._say(pair, "")
        self._note_starting(pair, True)
        self.invited.append(pair)
        spawn(listen_at_relay(pair, self._invitation.meeting, self._accept))
        notify(
            f"{pair.name} is now paired, so later commands with --nodes need no key there; undo "
            f"that with: {shell_line('thinwire', 'pairs', '--revoke', pair.name)}"
        )
        if self._may_ask:
            spawn(self._ask_user(pair))
        else:
            consent.note_if_unanswered(pair)
        return pair

    async def _ask_user(self, pair: Pair) -> None:
        async with self._asking:
            await consent.ask_during_run(pair)

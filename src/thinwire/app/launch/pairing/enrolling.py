"""Finds the pair that a line of ``thinwire join --stay`` means, or makes a new one."""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import Awaitable, Callable

from thinwire.app.config.address import MeetingPoint, parse
from thinwire.app.launch.agent import keys
from thinwire.app.launch.pairing import exchange, options, pairs
from thinwire.app.launch.pairing.exchange import Answer, NoAnswerError
from thinwire.app.launch.pairing.pairs import Pair
from thinwire.network.tls import sockets
from thinwire.network.tls.dialling import WrongKey
from thinwire.network.tls.key import Key
from thinwire.utils.console.errors import ConfigError, blame
from thinwire.utils.console.screen import notify
from thinwire.utils.console.words import shell_line

#: Asks the machine at the typed address with a key. Raises OSError.
Ask = Callable[[Key], Awaitable[Answer]]


def find_pair(point: MeetingPoint) -> Pair | None:
    """Return the pair for whose other machine this one stays at ``point``, if there is one."""
    wanted = point.host.lower(), point.port
    for pair in pairs.list_served():
        stored = parse(pair.address, may_be_here=True)
        if (stored.host.lower(), stored.port) == wanted:
            return pair
    return None


async def enrol(
    point: MeetingPoint, key: Key | None, ask: Ask, complain: Callable[[str], object]
) -> Pair:
    """Return the pair with the machine at ``point``, after waiting for it if that is needed.

    Args:
        point: The typed address.
        key: The typed key, which makes a new pair unless it has done so before.
        ask: Asks the machine at that address.
        complain: Shows why it is still waited for.

    Raises:
        ConfigError: The machines can't be paired.
    """
    stored = find_pair(point)
    if stored is not None and not _is_new_key(stored, key):
        return stored
    if stored is None:
        point.look_up("join")  # A paired machine may start before its network does.
    has_prompted = key is not None
    while True:
        known, error = await _try_secrets(ask)
        if known is not None and not _is_new_key(known, key):
            return _move_pair(known, point)
        # Without an error, the machine there has refused all secrets, or there are none.
        reason = "" if error else f"this machine is not paired with {point.typed}"
        if key is None and (reason or not has_prompted):
            has_prompted = True
            key = keys.read_typed_key(None, reason) if reason else keys.read_optional_key()
        try:
            if key is not None:
                return _store_pair(point, key, await ask(key), known, stored)
        except WrongKey as refusal:
            advice = "type the line that the other machine shows now, with --stay"
            raise ConfigError(f"{point}: {refusal}; {advice}") from None
        except OSError as failure:
            error = failure
        assert error is not None
        complain(_format_wait(point, error, has_key=key is not None))
        await asyncio.sleep(exchange.POLL_S)


def _is_new_key(pair: Pair, key: Key | None) -> bool:
    # The same line may be typed again, and its key must not open any later job.
    return key is not None and pair.first_key != key.run.hex()


async def _try_secrets(ask: Ask) -> tuple[Pair | None, OSError | None]:
    """Return the stored pair that the other machine knows, or else an error that leaves it open."""
    served = pairs.list_served()
    answers = await asyncio.gather(*(ask(pair.key) for pair in served), return_exceptions=True)
    error = None
    for pair, answer in zip(served, answers, strict=True):
        if isinstance(answer, Answer):
            return pair, None
        if isinstance(answer, OSError) and not isinstance(answer, WrongKey):
            error = answer
    return None, error


def _format_wait(point: MeetingPoint, error: OSError, has_key: bool) -> str:
    if isinstance(error, NoAnswerError):
        return f"{point} does not pair; is thinwire older there than here?"
    advice = "a command with --nodes has to run there, and this machine has to reach it"
    if not has_key:
        advice += ". If it is not paired with this one yet, add the --key that it shows"
    return f"waiting for {point} ({sockets.reason(error)}): {advice}"


def _move_pair(pair: Pair, point: MeetingPoint) -> Pair:
    notify(f"{pair.name} is now at {point.typed}; {_format_restart(point)}")
    return pairs.update_pair(pair, address=point.typed)


def _store_pair(
    point: MeetingPoint, key: Key, answer: Answer, known: Pair | None, stored: Pair | None
) -> Pair:
    """Store a new pair, in place of the one that the other machine has ``known`` until now.

    Without that, it replaces the one that is ``stored`` for its address.
    """
    host = pairs.clean_name(answer.name)
    if not answer.secret:
        raise ConfigError(f"{host} does not pair: {exchange.shorten(answer.refusal)}")
    with blame(f"the secret from {host}", ValueError):
        secret = Key(answer.secret).text
    earlier = known or stored
    remembered = dict(earlier.options) if earlier else {}
    if known is None:  # Another machine may have got that address.
        for name in options.select_widening(remembered):
            del remembered[name]
            notify(f"note: the new pair does not take over --{name}, unless it is typed again")
    pair_id = earlier.id if earlier else f"for-{secrets.token_hex(8)}"
    others = [other for other in pairs.list_served() if other.id != pair_id]
    pair = Pair(
        pair_id,
        pairs.choose_name(host, others),
        stays=True,
        secret=secret,
        address=point.typed,
        time=time.time(),
        first_key=key.run.hex(),
        work_folder=known.work_folder if known else "",  # It has the data of that machine.
        options=remembered,
    )
    pairs.save_pair(pair)
    notify(f"paired with {pair.name}; {_format_restart(point)}")
    return pair


def _format_restart(point: MeetingPoint) -> str:
    line = shell_line("thinwire", "join", point.typed, "--stay")
    return f"after a restart, this needs no key: {line}"

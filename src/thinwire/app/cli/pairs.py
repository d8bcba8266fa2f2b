"""``thinwire pairs``: list the machines that are paired with this one, or revoke one."""

from __future__ import annotations

import datetime
import json
from collections.abc import Iterator, Sequence
from typing import Any

from thinwire.app.launch.agent import versions
from thinwire.app.launch.pairing import folders, options, pairs
from thinwire.app.launch.pairing.pairs import NO, UNASKED, Pair
from thinwire.app.launch.pairing.reception import find_employer
from thinwire.utils.console.parser import Parser
from thinwire.utils.console.words import printable, shell_line

_EXAMPLES = """examples:
  thinwire pairs
  thinwire pairs --revoke attic      on either of the two machines
"""
_DESCRIPTION = (
    "List the machines that thinwire join --stay has paired with this one, with their options and "
    "what their jobs have left on this disk. A revoked machine is dismissed from a running "
    "command; pair the machines again with the line that a command shows."
)
_CONSENTS = {
    UNASKED: "not confirmed yet: the next command on a terminal asks, and --with {} confirms it",
    NO: "it gets no data, since you have said no; --with {} changes that",
}


def run(arguments: Sequence[str]) -> int:
    """Run ``thinwire pairs`` with these arguments, and return its exit code."""
    parser = Parser("thinwire pairs", _DESCRIPTION, epilog=_EXAMPLES)
    parser.add_argument("--revoke", metavar="NAME", help="delete the pair with this machine")
    parser.add_json()
    parsed = parser.read(arguments)
    revoked = [] if parsed.revoke is None else pairs.revoke_pairs(parsed.revoke)
    left = pairs.list_pairs()
    if parsed.json:
        document = {
            "pairs": [*map(_describe, left)],
            "revoked": [*map(_describe, revoked)],
            # A staying process reads this, in order to notice an update.
            "version": versions.get_versions()["thinwire"],
        }
        print(json.dumps(document))
    elif revoked:
        print(f"the pair with {revoked[0].name} is revoked")
        for line in filter(None, map(_describe_revocation, revoked)):
            print(line)
    elif not left:
        print("no machine is paired; add --stay to the thinwire join line that a command shows")
    else:
        width = max(len(pair.name) for pair in left)
        for pair in left:
            role = "this machine works for it" if pair.stays else "it works for this machine"
            day = datetime.date.fromtimestamp(pair.time)
            print(f"{pair.name:{width}}  {role}; they meet at {pair.address}, since {day}")
            for line in _iter_details(pair):
                print(line)
    return 0


def _iter_details(pair: Pair) -> Iterator[str]:
    """Yield the indented lines below the name of a pair."""
    if pair.stays:
        yield f"  work folder: {printable(pair.work_folder)}"
        yield f"  options: {printable(shell_line(*options.to_words(pair.options))) or 'none'}"
        yield from folders.format_leftovers(folders.list_leftovers(pair))
        return
    if pair.consent in _CONSENTS:
        yield f"  {_CONSENTS[pair.consent].format(pair.name)}"
    employer = find_employer(pair)
    if employer is not None:
        yield f"  now works for {employer}"


def _describe_revocation(pair: Pair) -> str:
    """Return the lines on what follows from revoking a pair, if anything does."""
    if pair.stays:
        return folders.describe_leftovers(pair)
    employer = find_employer(pair)
    return f"{employer} is running with it, and dismisses it now" if employer else ""


def _describe(pair: Pair) -> dict[str, Any]:
    """Return the JSON values of a pair, without its secrets."""
    time = datetime.datetime.fromtimestamp(pair.time).astimezone().isoformat(timespec="seconds")
    values = {"name": pair.name, "stays": pair.stays, "address": pair.address, "paired": time}
    if not pair.stays:
        return values | {"consent": pair.consent}
    disk = [
        {"path": str(path), "bytes": nbytes, "content": content}
        for path, nbytes, content in folders.list_leftovers(pair)
    ]
    return values | {"work_folder": pair.work_folder, "options": pair.options, "disk": disk}

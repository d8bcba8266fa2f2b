"""``thinwire pairs``: list the machines that are paired with this one, or revoke one."""

from __future__ import annotations

import datetime
import json
from collections.abc import Sequence
from typing import Any

from thinwire.launch.pairing import pairs
from thinwire.launch.pairing.pairs import Pair
from thinwire.utils.console.parser import Parser

_EXAMPLES = """examples:
  thinwire pairs
  thinwire pairs --revoke attic      on either of the two machines
"""
_DESCRIPTION = (
    "List the machines that thinwire join --stay has paired with this one. A revoked pair gets no "
    "further job; pair the machines again with the line that a command shows."
)


def run(arguments: Sequence[str]) -> int:
    """Run ``thinwire pairs`` with these arguments, and return its exit code."""
    parser = Parser("thinwire pairs", _DESCRIPTION, epilog=_EXAMPLES)
    parser.add_argument("--revoke", metavar="NAME", help="delete the pair with this machine")
    parser.add_json()
    options = parser.read(arguments)
    revoked = [] if options.revoke is None else pairs.revoke_pairs(options.revoke)
    left = pairs.list_pairs()
    if options.json:
        print(json.dumps({"pairs": [*map(_describe, left)], "revoked": [*map(_describe, revoked)]}))
    elif revoked:
        print(f"the pair with {revoked[0].name} is revoked")
    elif not left:
        print("no machine is paired; add --stay to the thinwire join line that a command shows")
    else:
        width = max(len(pair.name) for pair in left)
        for pair in left:
            role = "this machine works for it" if pair.stays else "it works for this machine"
            day = _describe(pair)["paired"][:10]
            print(f"{pair.name:{width}}  {role}; they meet at {pair.address}, since {day}")
    return 0


def _describe(pair: Pair) -> dict[str, Any]:
    """Return the JSON values of a pair, without its secrets."""
    time = datetime.datetime.fromtimestamp(pair.time).astimezone().isoformat(timespec="seconds")
    return {"name": pair.name, "stays": pair.stays, "address": pair.address, "paired": time}

"""``thinwire join``: take part in the run that another machine has started."""

from __future__ import annotations

import argparse
import tempfile
from collections.abc import Sequence
from typing import Any

from thinwire.cli.start_join import split_script_args
from thinwire.config import by_name, spelling
from thinwire.utils import foreign_code
from thinwire.utils.console.errors import blame
from thinwire.utils.console.parser import Parser

#: Machines may differ in these, but a joining one gets them from the starting one.
_RECEIVED = ("address", "data.mix", "json", "plugin")
_EXAMPLES = """examples:
  thinwire join office:29500 --key KEY             as the first machine has shown it
  thinwire join office --key KEY --device cuda:1   with one of this machine's GPUs
  thinwire join office --key KEY -- --data mine    with further options for a script
"""


def join(arguments: Sequence[str]) -> int:
    """Run ``thinwire join`` with these arguments, and return its exit code."""
    parser = Parser(
        "thinwire join",
        "Take part in the run of the machine where thinwire finetune or start was typed.\n"
        "Its plugins, or its script, are run here: join only whom you trust, or add --no-code.",
        epilog=_EXAMPLES,
    )
    parser.add_argument("host", metavar="HOST", help="the name or address of that machine")
    parser.add_argument("--key", help="the run's key (default: THINWIRE_KEY, or else a prompt)")
    parser.add_argument(
        "--no-code",
        action="store_true",
        help="refuse a run that has a script, plugins, or a model that names code on the hub",
    )
    schema = {
        s.name: s for s in by_name.iter_settings() if s.per_machine and s.name not in _RECEIVED
    }
    for name, setting in schema.items():
        kwargs: dict[str, Any] = {"metavar": "VALUE"}
        if name == "verbose":
            kwargs = {"action": "store_const", "const": "true"}
        flags = dict.fromkeys([f"--{name.replace('_', '-')}", f"--{name}"])  # as start takes both
        parser.add_argument(
            *flags, dest=name, default=argparse.SUPPRESS, help=setting.help, **kwargs
        )
    words, script_args = split_script_args(arguments)
    options = parser.read(words)
    values = {
        n: spelling.from_text(schema[n], text) for n, text in vars(options).items() if n in schema
    }
    if options.no_code:
        foreign_code.refuse()
    with blame("can't write a temporary file", OSError):  # The imports below need that.
        tempfile.gettempdir()
    from thinwire.launch.agent import joining  # which imports torch

    return joining.join_run(options.host, options.key, values, script_args)

"""``thinwire convert``: print the YAML file of axolotl or TRL as settings."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path

from thinwire.app.cli.arguments import convert_yaml
from thinwire.app.config import foreign, spelling
from thinwire.utils.console.parser import Parser

_EXAMPLES = """examples:
  thinwire convert qlora.yml > run.toml             for thinwire train run.toml
  thinwire convert sft.yaml --json                  the same as JSON
"""


def run(arguments: Sequence[str]) -> int:
    """Run ``thinwire convert`` with these arguments, and return its exit code.

    Keys:
        settings: The settings of thinwire that the file stands for.
        left_out: All settings of the file that thinwire does not follow.
        changes_result: Those of them whose omission changes the result.
    """
    parser = Parser(
        "thinwire convert",
        "Print the YAML file of axolotl or TRL as settings, in TOML.",
        epilog=_EXAMPLES,
    )
    parser.add_argument("config", metavar="CONFIG.yml", type=Path, help="the file to convert")
    parser.add_json()
    options = parser.read(arguments)
    values, left_out = convert_yaml(options.config)
    changes = [line for line in left_out if not foreign.is_harmless(line)]
    if options.json:
        report = {"settings": values, "changes_result": changes, "left_out": left_out}
        print(json.dumps(report, indent=2))
    else:
        notes = []
        for line in left_out:
            effect = "CHANGES THE RESULT" if line in changes else "without effect"
            notes.append(f"# {effect}: {line}\n")
        print(*notes, spelling.format_toml(values), sep="", end="")
    return 0

"""``thinwire start``: train on several machines over one port."""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Sequence
from pathlib import Path

from thinwire.app.cli.arguments import load_settings, parse_settings, split_operands
from thinwire.app.cli.machine_options import OPTIONS, add_arrange_option, read_machines
from thinwire.app.cli.settings_help import START_HELP
from thinwire.app.config.config import Config, ConfigError
from thinwire.app.launch import launcher
from thinwire.app.launch.peers import Peers
from thinwire.app.launch.prepare import RunRequest, prepare
from thinwire.app.launch.script import entry_point
from thinwire.utils.console.errors import UnknownOptionError

_EXAMPLES = """examples:
  thinwire start run.toml --nodes 2                 shows the line to type on the other machine
  thinwire start run.toml --arrange auto            for machines that are unlike
  thinwire start run.toml --send data,model --address my.example.org
  thinwire start run.toml --via relay.example.org   without an open port; see thinwire relay
  thinwire start --resume runs/one
  thinwire start --resume runs/one --nodes 3        on other machines than before
  thinwire start doctor run.toml                    measure machines and links instead
  thinwire start own.py --nodes 3 -- --its-option   a script that was written for torchrun
  thinwire start -m own.train -- --its-option       a module, or a command such as trl sft
"""
_COMMON = (
    *("model.path", "data.path", "out", "train.epochs", "train.batch", "device", "address"),
    "train.dpo",
)


def run(arguments: Sequence[str]) -> int:
    """Run ``thinwire start`` with these arguments, and return its exit code."""
    is_doctor = [*arguments[:1]] == ["doctor"]
    words, script_args = split_script_args(arguments[1:] if is_doctor else arguments)
    summary = "Train on machines that join this one, over one port and encrypted links."
    script, words = _extract_script(words, script_args)
    try:
        path, values, options = parse_settings(
            words, "start", summary, _EXAMPLES, OPTIONS, common=_COMMON, settings_help=START_HELP
        )
    except UnknownOptionError as error:
        if script and not script_args:
            raise ConfigError(f"{error}; the script's own options follow after --") from None
        raise
    if script and entry_point.is_file(script[0]) and not Path(script[0]).is_file():
        raise ConfigError(f"there is no {script[0]}")
    if script[1:] in (["--help"], ["-h"]):
        entry_point.check_program(script[0], Config())
        sys.path.insert(0, str(Path.cwd()))
        entry_point.run_as_main(script[0], script[1:])
        return 0
    if "resume" in options and (path or script):
        source = path or entry_point.display_name(script[0])
        raise ConfigError(f"--resume {options['resume']} has its own settings; leave {source} out")
    given = load_settings(path, values)
    if is_doctor:
        given = given.add({"parallel.elastic": False})
    if script_args and not script:
        raise ConfigError("the words after -- are for a script; name a .py file, or -m MODULE")
    mode = options.get("arrange", "none")
    given = add_arrange_option(given, mode)
    if mode != "none" and (script or is_doctor):
        raise ConfigError(f"--arrange {mode} is for training, not for a script or the doctor")
    # It starts its own processes, whatever the environment says of ranks.
    machines = dataclasses.replace(read_machines(options, given), is_joined=True, peers=Peers())
    resume = Path(options["resume"]) if "resume" in options else None
    request = RunRequest("start", given, machines, resume, script=script, is_doctor=is_doctor)
    with prepare(request) as job:
        return launcher.launch(job)


def _extract_script(words: list[str], script_args: list[str]) -> tuple[list[str], list[str]]:
    """Return the program to run with its arguments, if one is named, and thinwire's own words."""
    module = []
    index = next((k for k, word in enumerate(words) if word in ("-m", "--module")), None)
    if index is not None:
        name = "".join(words[index + 1 : index + 2])
        if not name or name.startswith("-"):
            raise ConfigError("-m needs the name of a module, such as trl.scripts.sft")
        module = [entry_point.MODULE + name]
        words = [*words[:index], *words[index + 2 :]]
    positional, rest = split_operands(words, len(words), OPTIONS)
    script = entry_point.parse_command([*module, *positional], script_args)
    return script, rest if script else words


def split_script_args(arguments: Sequence[str]) -> tuple[list[str], list[str]]:
    """Return the words before ``--``, and those after it, which are for a script."""
    words = [*arguments]
    end = words.index("--") if "--" in words else len(words)
    return words[:end], words[end + 1 :]

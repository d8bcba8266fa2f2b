"""``thinwire join``: take part in the run that another machine has started, or stay for all."""

from __future__ import annotations

import argparse
import contextlib
import os
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from thinwire.app.cli.start import split_script_args
from thinwire.app.config import by_name, spelling
from thinwire.app.config.address import MeetingPoint, parse
from thinwire.app.config.config import ConfigError
from thinwire.app.config.field import PathKind
from thinwire.app.config.quantities import get_ports
from thinwire.app.data import files
from thinwire.app.launch import preflight
from thinwire.app.launch.agent import keys
from thinwire.app.launch.local import processes
from thinwire.app.launch.pairing import staying
from thinwire.app.launch.pairing.options import (
    ALLOW_CODE,
    ALLOW_FOLDER,
    KEEP_DAYS,
    KEEP_RUNS,
    Limits,
    Options,
)
from thinwire.app.planning.resolve import device
from thinwire.network.tls.key import KEY_VARIABLE, Key
from thinwire.utils import confinement, foreign_code, installation
from thinwire.utils.config_folder import find_config_folder
from thinwire.utils.console.errors import blame
from thinwire.utils.console.parser import Parser, within
from thinwire.utils.console.screen import show_torch_loading

#: Machines may differ in these, but a joining one gets them from the starting one.
_RECEIVED = ("address", "data.mix", "json", "plugin")
_SCHEMA = {s.name: s for s in by_name.iter_settings() if s.per_machine and s.name not in _RECEIVED}
#: These apply before the run's settings come.
_EARLY_SETTINGS = ("link.ports", "pipeline.pause_limit")
_EXAMPLES = """examples:
  thinwire join office:29500 --key KEY             as the first machine has shown it
  thinwire join office --key KEY --stay            pair, and serve its later commands too
  thinwire join office --stay                      the same after a restart, or at a new address
  thinwire join office --key KEY --device cuda:1   with one of this machine's GPUs
  thinwire join office --key KEY --allow-code -- --data mine  with options for a script
"""


def join(arguments: Sequence[str]) -> int:
    """Run ``thinwire join`` with these arguments, and return its exit code."""
    words, script_args = split_script_args(arguments)
    options = _build_parser().read(words)
    texts = {name: text for name, text in vars(options).items() if name in _SCHEMA}
    values = {name: spelling.from_text(_SCHEMA[name], text) for name, text in texts.items()}
    _check_stay_options(options, script_args)
    with blame("can't write a temporary file", OSError):  # The imports below need that.
        tempfile.gettempdir()
    point = parse(options.host, "join", may_be_here=True)
    early = by_name.build({name: values[name] for name in _EARLY_SETTINGS if name in values})
    get_ports(early.link)
    by_name.check_bounds(by_name.to_values(early))
    if options.stay:
        return _stay(options, point, texts)
    point.look_up("join")  # which refuses a name that is not known
    # A staying process marks the jobs that may have no code.
    allows_code = not options.no_code if options.job else options.allow_code
    with contextlib.nullcontext() if allows_code else foreign_code.refuse():
        return _join_once(options, point, values, script_args)


def _join_once(
    options: argparse.Namespace,
    point: MeetingPoint,
    values: Mapping[str, Any],
    script_args: Sequence[str],
) -> int:
    if options.job and not os.environ.get(KEY_VARIABLE):  # Its command is still loading too.
        _prepare_for_any_job()
    key = keys.read_typed_key(options.key)
    with show_torch_loading(to_stderr=False):
        # This loads numpy without its threads, so that this process can fork.
        processes.preload_modules(["numpy", "thinwire.app.launch.agent.joining"])
    from thinwire.app.launch.agent import joining

    if not options.job:
        return joining.join_run(point, key, values, script_args)
    from thinwire.app.launch.pairing.job import JobJoiner

    _confine(options.allow_folder or ())
    return joining.join_run(point, key, values, kind=JobJoiner)


def _prepare_for_any_job() -> None:
    """Do the slow parts of joining that need no settings. Their results are cached."""
    processes.preload_modules([*preflight.ALL_MODULES, "thinwire.app.launch.pairing.job"])
    import torch

    from thinwire import reference_hashes

    torch.set_num_threads(1)  # or this process could not fork
    reference_hashes.first_difference()
    installation.identify_own()
    Key()  # The first key imports the library of certificates.


def _build_parser() -> Parser:
    parser = Parser(
        "thinwire join",
        "Take part in the run of the machine where thinwire finetune or start was typed.",
        epilog=_EXAMPLES,
    )
    add = parser.add_argument
    add("host", metavar="HOST", help="the name or address of that machine")
    add("--key", help="the run's key (default: THINWIRE_KEY, or else a prompt)")
    add(
        "--allow-code",
        action="store_true",
        help="let that machine run any code here: a script, plugins, or kernels from the hub",
    )
    add("--no-code", action="store_true", help=argparse.SUPPRESS)  # which is the default
    add(
        "--stay",
        action="store_true",
        help="pair with that machine, and serve its commands one after the other, only with the "
        "files in a new work folder (inside this folder, or that of --out). The pair remembers the "
        "options",
    )
    add("--allow-folder", action="append", metavar="PATH", help="with --stay, let it use these too")
    add(
        "--keep-runs",
        type=within(0, 10_000),
        metavar="N",
        help=f"with --stay, keep the files of this many finished runs (default {Limits().runs})",
    )
    add(
        "--keep-days",
        type=within(0.0, 10_000.0),
        metavar="DAYS",
        help=f"with --stay, keep the data and checkpoints of an unfinished run this long (default "
        f"{Limits().days:g}); its backup always stays",
    )
    add(
        "--forget",
        action="append",
        metavar="OPTION",
        help="with --stay, take back an option that the pair remembers, such as allow-folder",
    )
    add("--job", action="store_true", help=argparse.SUPPRESS)  # of a staying process's child
    for name, setting in _SCHEMA.items():
        kwargs: dict[str, Any] = {"metavar": "VALUE"}
        if name == "verbose":
            kwargs = {"action": "store_const", "const": "true"}
        flags = dict.fromkeys([f"--{name.replace('_', '-')}", f"--{name}"])  # as start takes both
        add(*flags, dest=name, default=argparse.SUPPRESS, help=setting.help, **kwargs)
    return parser


def _check_stay_options(options: argparse.Namespace, script_args: Sequence[str]) -> None:
    if options.allow_code and options.no_code:
        raise ConfigError("--allow-code and --no-code exclude each other; give one")
    if not (options.stay or options.job):
        for name in ("allow_folder", "keep_runs", "keep_days", "forget"):
            if getattr(options, name) is not None:
                raise ConfigError(f"--{name.replace('_', '-')} is for --stay")
    elif script_args:
        raise ConfigError("the words after -- are for one script, so they don't go with --stay")


def _stay(options: argparse.Namespace, point: MeetingPoint, texts: dict[str, str]) -> int:
    has_key = options.key or os.environ.get(KEY_VARIABLE)
    key = keys.read_typed_key(options.key) if has_key else None
    if "device" in texts:  # A job would refuse it only when nobody is here any more.
        device.check_device_name(texts["device"])
    out = texts.pop("out", None)
    if out == "":
        raise ConfigError("--out is empty; name a folder, or leave it out")
    is_verbose = texts.pop("verbose", None) is not None
    forgotten = {_parse_forgotten(name) for name in options.forget or ()}
    if options.no_code:
        forgotten.add(ALLOW_CODE)
    typed = _collect_remembered(options, texts)
    return staying.stay(staying.StayRequest(point, typed, forgotten, out, is_verbose), key)


def _collect_remembered(options: argparse.Namespace, texts: Mapping[str, str]) -> Options:
    """Return the typed options that a pair remembers. Their paths keep their meaning anywhere."""
    typed: dict[str, list[str]] = {}
    for name, text in texts.items():
        kind = _SCHEMA[name].path
        value = text if kind is None else _make_absolute(name, text, kind)
        typed[name.replace("_", "-")] = [value]
    for text in options.allow_folder or ():
        folder = _make_absolute(ALLOW_FOLDER, text, PathKind.OUTPUT)
        with blame(f"--{ALLOW_FOLDER}", OSError):
            if not Path(folder).exists():
                raise ConfigError(f"--{ALLOW_FOLDER}: there is no {folder}")
        typed.setdefault(ALLOW_FOLDER, []).append(folder)
    if options.allow_code:
        typed[ALLOW_CODE] = []
    for name, limit in ((KEEP_RUNS, options.keep_runs), (KEEP_DAYS, options.keep_days)):
        if limit is not None:
            typed[name] = [f"{limit:g}"]
    return typed


def _make_absolute(name: str, text: str, kind: PathKind) -> str:
    """Return the value of an option as an absolute path, unless it is none, such as an id."""
    if not text:  # A shell writes that for a variable that is not set.
        raise ConfigError(f"--{name} is empty; name a path, or leave it out")
    with blame(f"--{name}", OSError):
        path = Path(os.path.expanduser(text)).absolute()  # noqa: PTH111  Path refuses ~draft.
        is_new_folder = kind is PathKind.OUTPUT and text.lower() != "none"
        if os.path.exists(path) or is_new_folder or files.expand_glob(str(path)):  # noqa: PTH110
            return str(path)
        return files.to_absolute(text) if kind is PathKind.DATA else text


def _parse_forgotten(text: str) -> str:
    """Return the name of an option of ``--forget``, as a pair remembers it."""
    name = text.lstrip("-").replace("_", "-")
    settings = {setting.replace("_", "-") for setting in _SCHEMA} - {"out", "verbose"}
    if name not in {ALLOW_CODE, ALLOW_FOLDER, KEEP_RUNS, KEEP_DAYS, *settings}:
        raise ConfigError(f"--forget {text}: write the name of an option of join, such as device")
    return name


def _confine(folders: Sequence[str]) -> None:
    """Limit a job to the work folder, its temporary folder, the model cache and ``folders``."""
    allowed = [Path.cwd(), Path(tempfile.gettempdir()), *map(Path, folders)]
    with contextlib.suppress(ImportError):  # The built-in models need no hub.
        from huggingface_hub import constants

        allowed.append(Path(constants.HF_HUB_CACHE))
    confinement.confine(allowed, find_config_folder())

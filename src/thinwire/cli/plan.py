"""``thinwire plan``: search for the fastest way to train on some machines, and print it."""

from __future__ import annotations

import contextlib
import gc
import json
import os
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from thinwire.cli.arguments import load_settings, parse_settings
from thinwire.config.by_name import build
from thinwire.config.config import Config
from thinwire.launch.agent.mistakes import share_config_errors
from thinwire.planning.resolve.machine import check_machine
from thinwire.planning.resolve.resolve import resolve
from thinwire.utils.console.errors import ConfigError
from thinwire.utils.console.screen import console, say, waiting
from thinwire.utils.console.words import listed, shell_line
from thinwire.utils.units import bytes_text

_EXAMPLES = """examples:
  thinwire plan run.toml                            two machines on the link of the settings
  thinwire plan run.toml --links links.toml         machines and links of a file
  thinwire plan run.toml --links measured --nproc 2  measured first, as by thinwire doctor
  thinwire plan run.toml --address office           two machines, measured: type it on both
"""
_OPTIONS = {
    "links": "a file of machines and links, one that thinwire doctor --json has written, or "
    "measured: measure them first"
}
_MEASURED = "measured"
#: The settings that a plan may choose, and the values that switch them off.
_DEFAULTS = {
    "parallel.data": 1,
    "parallel.tensor": 1,
    "parallel.pipeline": None,
    "parallel.sync_every": None,
    "pipeline.stages": None,
    "pipeline.stages_per_rank": None,
    "pipeline.cuts": None,
    "plan.edges": None,
    "parallel.shares": None,
    "pipeline.ahead": None,
}
_COMMON = (
    "model.path",
    "data.path",
    "model.dtype",
    "lora.rank",
    "train.batch",
    "model.context",
    "device",
    "json",
)


@contextlib.contextmanager
def _collecting_garbage_rarely() -> Iterator[None]:
    """Save a tenth of the time, since imports and models without weights are many small objects."""
    thresholds = gc.get_threshold()
    gc.set_threshold(50_000)
    try:
        yield
    finally:
        gc.set_threshold(*thresholds)


@_collecting_garbage_rarely()
def run(arguments: Sequence[str]) -> int:
    """Run ``thinwire plan`` with these arguments and return its exit code. Raises ConfigError."""
    description = "Find out on which machines to train a model, and how, before anything is run."
    with share_config_errors(arguments):
        path, values, options = parse_settings(
            arguments, "plan", description, _EXAMPLES, _OPTIONS, common=_COMMON
        )
        links = options.get("links")
        if links not in (None, _MEASURED) and not Path(links).exists():  # torch takes seconds
            raise ConfigError(f"--links: can't read {links}: No such file or directory")
        settings = load_settings(path, values)
        with waiting(console(to_stderr=True), "loading torch …"):
            config = resolve(build(settings))
            check_machine(config)
    if not links:
        links = None if config.address is None else _MEASURED
    measured = _run_doctor(arguments) if links == _MEASURED else None
    if measured == {}:  # the first machine has the measurements, and prints the plan
        return 0
    return _search_and_print_plan(config, settings, links, measured, arguments)


def _busy_machine_warning(config: Config) -> str | None:
    """Return a warning if this machine is too busy to time a model on it."""
    load = os.getloadavg()[0] if hasattr(os, "getloadavg") else 0.0
    cores = os.cpu_count() or 1
    if load <= cores / 2:
        return None
    ending = "." if config.threads else ", or with --threads 1."
    return (
        f"This machine is busy (load {load:.1f} on {cores} cores), so the model was timed as "
        f"slower than it is: ask again when it is not{ending}"
    )


def _search_and_print_plan(
    config: Config,
    settings: Mapping[str, Any],
    links: str | None,
    measured: dict[str, Any] | None,
    arguments: Sequence[str],
) -> int:
    """Search for the best arrangement and print it, with the command that trains with it."""
    from thinwire.planning.arrange import report, sites
    from thinwire.planning.arrange.described import prepare_search

    screen = console(to_stderr=config.json)
    if links is None:
        machines = sites.from_config(config)
    elif measured is not None:
        machines = sites.from_measurements(measured)
    else:
        machines, measured = sites.read_links_file(Path(links))
    busy_note = _busy_machine_warning(config) if measured is None else None
    with waiting(console(to_stderr=True), "reading the data, and timing the model …"):
        search, changes = prepare_search(config, settings, machines, measured)
        candidates = search.find_candidates()
        best = search.choose_simplest(candidates)
    if config.json:
        print(json.dumps(report.results_to_dict(search, candidates, best, changes), indent=1))
        return 0
    replaced = ["links", "json", "machines", "address", "nproc", *best.settings, *changes]
    repeated = _remove_options(arguments, *replaced)
    repeated += _build_reset_options(settings, best.settings)
    for name, value in changes.items():
        repeated += [f"--{name}", str(value)]
    report.print_results(screen, machines, candidates, best, shell_line(*repeated))
    needs = listed([bytes_text(need.total) for need in search.balancer.rank_memory(best)])
    dtype = changes.get("model.dtype", config.model.dtype)
    say(screen, f"It needs about {needs} of memory beside the libraries, with {dtype} weights.")
    if config.lora.rank is not None and len(machines.sites) > 1:
        say(screen, report.compare_lora_layouts(search.work, candidates, dtype))
    if busy_note is not None:
        say(screen, busy_note)
    return 0


def _run_doctor(arguments: Sequence[str]) -> dict[str, Any]:
    """Run ``thinwire doctor`` with the same settings, and return its measurements.

    They are empty on all machines but the first.
    """
    options = _remove_options(arguments, "links", "json")
    command = [sys.executable, "-m", "thinwire", "doctor", *options, "--json"]
    process = subprocess.run(command, stdout=subprocess.PIPE, check=False)
    if process.returncode:
        raise ConfigError("the links could not be measured")
    document: dict[str, Any] = json.loads(process.stdout or "{}")
    return document


def _build_reset_options(
    requested: Mapping[str, Any], settings: Mapping[str, Any]
) -> Iterator[str]:
    """Return options that reset requested settings which the plan does not use."""
    for name, default in _DEFAULTS.items():
        if requested.get(name) not in (None, default) and name not in settings:
            yield from (f"--{name}", str(default or "none"))


def _remove_options(arguments: Sequence[str], *names: str) -> list[str]:
    """Return the arguments without some options and their values."""
    words = []
    rest = list(arguments)
    while rest:
        word = rest.pop(0)
        name, equals, _ = word.removeprefix("--").partition("=")
        if not word.startswith("--") or name not in names:
            words.append(word)
        elif not equals and rest and (name != "json" or rest[0] in ("true", "false")):
            rest.pop(0)  # This is the option's value; only --json may stand without one.
    return words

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

from thinwire.app.cli.arguments import (
    load_settings,
    parse_settings,
    read_settings_file,
    remove_options,
)
from thinwire.app.cli.finetune_line import (
    add_model_and_data,
    is_settings_file,
    split_model_and_data,
)
from thinwire.app.cli.plan_finetune import plan_finetune
from thinwire.app.cli.settings_help import FINETUNE_HELP
from thinwire.app.config import by_name
from thinwire.app.config.choices import compose
from thinwire.app.config.config import KINDS, PRETRAINED, Config
from thinwire.app.config.field import Role
from thinwire.app.launch.agent.mistakes import share_config_errors
from thinwire.app.planning.resolve.machine import check_machine
from thinwire.app.planning.resolve.resolve import resolve
from thinwire.utils.cgroups import read_load_average
from thinwire.utils.console.errors import ConfigError
from thinwire.utils.console.screen import console, say, show_torch_loading, waiting
from thinwire.utils.console.words import listed, shell_line
from thinwire.utils.units import bytes_text

_USAGE = "thinwire plan MODEL DATA [options]"
_DESCRIPTION = (
    "Say whether the run of thinwire finetune MODEL DATA fits, and how long it takes on\n"
    "one machine and on several. It takes the options of finetune, and needs neither a\n"
    "GPU nor the weights. With a file of settings instead, it plans thinwire train."
)
_EXAMPLES = """examples:
  thinwire plan Qwen/Qwen3-8B chats.jsonl --cards "3060, 4090" --upload 20mbit
  thinwire plan Qwen/Qwen3-8B chats.jsonl             on this machine
  thinwire plan Qwen/Qwen3-8B chats.jsonl --nodes 2   on two like this one
  thinwire plan run.toml --links links.toml           for thinwire train
"""
#: The options that only a plan for ``finetune`` has.
_FINETUNE_OPTIONS = {
    "cards": 'the card of each machine, as in "RTX 3060, 2x T4, M2 Max 32GB"; name any other as '
    '"MyCard 16GB 40TFLOPS" (default: the devices of this machine)',
    "upload": "the bandwidth with which the machines send, such as 20mbit, or one for each "
    "(default 100mbit)",
    "nodes": "the number of machines (default: one for each card, and at least 2 with --upload)",
    "arrange": "auto (the default) takes the machines that make the run faster, and all takes all",
    **dict.fromkeys(("send", "via", "listen"), "as in thinwire finetune, whose line repeats it"),
}
_OPTIONS = _FINETUNE_OPTIONS | {
    "links": "a file of machines and links, or one that thinwire doctor --json has written. "
    "Without MODEL DATA, measured runs the doctor first"
}
_MEASURED = "measured"
#: Beside the stages and the replicas, a plan switches these off if it has no use for them.
_ALSO_REPLACED = ("parallel.sync_every", "pipeline.ahead")
_COMMON = (
    *("model.dtype", "lora.rank", "train.epochs", "train.batch", "model.context", "train.dpo"),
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
    positional, rest = split_model_and_data(arguments, _OPTIONS)
    if len(positional) == 1 and is_settings_file(positional[0]):
        positional = []
        rest = [*arguments]
    is_finetune = positional or remove_options(arguments, *_FINETUNE_OPTIONS) != [*arguments]
    if not is_finetune:
        return _plan_train(arguments)
    path, values, options = _parse(rest)
    if options.get("links") == _MEASURED:
        raise ConfigError(
            "--links measured is not for MODEL DATA; leave it out, or name a file that "
            "thinwire doctor --json has written"
        )
    given = add_model_and_data(read_settings_file(path), values, positional)
    return plan_finetune(given, options, arguments, _is_busy())


def _parse(arguments: Sequence[str]) -> tuple[str | None, dict[str, Any], dict[str, str]]:
    return parse_settings(
        arguments,
        "plan",
        _DESCRIPTION,
        _EXAMPLES,
        _OPTIONS,
        common=_COMMON,
        usage=_USAGE,
        settings_help=FINETUNE_HELP,
    )


def _plan_train(arguments: Sequence[str]) -> int:
    """Plan the run that ``thinwire train`` or ``start`` would make with these settings."""
    with share_config_errors(arguments):
        path, values, options = _parse(arguments)
        links = options.get("links")
        if links not in (None, _MEASURED) and not Path(links).exists():  # torch takes seconds
            raise ConfigError(f"--links: can't read {links}: No such file or directory")
        given = load_settings(path, values)
        with show_torch_loading():
            config = resolve(compose(given))
            check_machine(config)
    if not links:
        links = None if config.address is None else _MEASURED
    measured = _run_doctor(arguments) if links == _MEASURED else None
    if measured == {}:  # the first machine has the measurements, and prints the plan
        return 0
    return _search_and_print_plan(config, links, measured, arguments)


def _is_busy() -> bool:
    return read_load_average() > (os.cpu_count() or 1) / 2


def _busy_machine_warning(config: Config) -> str | None:
    """Return a warning if this machine is too busy to time a model on it."""
    if not _is_busy():
        return None
    load = read_load_average()
    cores = os.cpu_count() or 1
    ending = "." if config.threads else ", or with --threads 1."
    return (
        f"This machine is busy (load {load:.1f} on {cores} cores), so the model was timed as "
        f"slower than it is: ask again when it is not{ending}"
    )


def _search_and_print_plan(
    config: Config, links: str | None, measured: dict[str, Any] | None, arguments: Sequence[str]
) -> int:
    """Search for the best arrangement and print it, with the command that trains with it."""
    from thinwire.app.planning.arrange import report, sites
    from thinwire.app.planning.arrange.described import prepare_search

    screen = console(to_stderr=config.json)
    if KINDS[config.model.kind] in PRETRAINED:
        method = "with LoRA" if config.lora.rank else "in full, with all its weights trained"
        model = config.lora.adapter or config.model.path or "MODEL"
        line = shell_line("thinwire", "plan", model, config.data.path or "DATA")
        say(
            screen,
            f"This plans thinwire train, which fine-tunes the model {method}. For the run of "
            f"thinwire finetune, with LoRA and its other defaults: {line}",
        )
    if links is None:
        machines = sites.from_config(config)
    elif measured is not None:
        machines = sites.from_measurements(measured)
    else:
        machines, measured = sites.read_links_file(Path(links))
    busy_note = _busy_machine_warning(config) if measured is None else None
    with waiting(console(to_stderr=True), "reading the data, and timing the model …"):
        search, changes, nf4_search = prepare_search(config, machines, measured)
        candidates = search.find_candidates()
        best = search.choose_simplest(candidates)
        in_nf4 = nf4_search.choose_simplest(nf4_search.find_candidates()) if nf4_search else None
    if config.json:
        plan = report.results_to_dict(search, candidates, best, changes)
        plan["nf4"] = in_nf4 and {"hours": in_nf4.seconds / 3600, "option": report.NF4_OPTION}
        print(json.dumps(plan, indent=1))
        return 0
    replaced = ["links", "json", "machines", "address", "nproc", *best.settings, *changes]
    repeated = remove_options(arguments, *replaced)
    repeated += _build_reset_options(config.given, best.settings)
    for name, value in changes.items():
        repeated += [f"--{name}", str(value)]
    report.print_results(screen, machines, candidates, best, shell_line(*repeated), search.work)
    needs = listed([bytes_text(need.total) for need in search.balancer.rank_memory(best)])
    dtype = changes.get("model.dtype", config.model.dtype)
    say(screen, f"With {dtype} weights it needs about {needs} of memory, plus PyTorch's own.")
    if in_nf4:
        say(screen, report.compare_with_nf4(best.seconds, in_nf4.seconds))
    if config.lora.rank is not None and len(machines.sites) > 1:
        say(screen, report.compare_lora_layouts(search.work, candidates, dtype))
    if busy_note is not None:
        say(screen, busy_note)
    return 0


def _run_doctor(arguments: Sequence[str]) -> dict[str, Any]:
    """Run ``thinwire doctor`` with the same settings, and return its measurements.

    They are empty on all machines but the first.
    """
    options = remove_options(arguments, "links", "json")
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
    for entry in sorted(by_name.iter_settings(), key=lambda entry: entry.name):
        is_replaced = entry.role in Role.STAGES | Role.REPLICAS or entry.name in _ALSO_REPLACED
        is_set = requested.get(entry.name) not in (None, entry.default)
        if is_replaced and is_set and entry.name not in settings:
            yield from (f"--{entry.name}", str(entry.default or "none"))

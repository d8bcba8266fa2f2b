"""How ``eval``, ``generate`` and ``chat`` let other machines join: their options and their job."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from thinwire.app.cli import stand_in
from thinwire.app.cli.machine_options import OPTIONS, read_machines
from thinwire.app.cli.run_options import extract_settings, get_setting_help
from thinwire.app.config.config import JOINED, Config, ConfigError
from thinwire.app.config.requests import EvalRequest, StoredRunRequest
from thinwire.app.launch.agent.mistakes import share_config_errors
from thinwire.app.launch.job import Job
from thinwire.app.launch.machines import parse_nodes
from thinwire.app.launch.opening import open_command
from thinwire.app.runs import inference_settings, stored_settings
from thinwire.app.runs.stored_run import StoredRun
from thinwire.utils.console.parser import Parser

_OPTIONS = {
    "nodes": "the number of machines, this one included; the others type thinwire join, and "
    "meet this one as in training",
    "via": OPTIONS["via"],
    "listen": OPTIONS["listen"],
    "with": OPTIONS["with"],
}


def add_options(parser: Parser) -> None:
    """Add ``--nodes``, and the options that say how the machines meet."""
    for name, text in _OPTIONS.items():
        parser.add_argument(f"--{name}", metavar="VALUE", help=text)
    parser.add_argument(
        "--link.ports", dest="link.ports", metavar="VALUE", help=get_setting_help("link.ports")
    )


@contextlib.contextmanager
def open_stored_job(
    words: Sequence[str], folder: Path, options: Mapping[str, Any], nodes: int
) -> Iterator[Job]:
    """Do ``open_command`` for a run or a stand-in; ``complete_job`` takes the result.

    ``words`` are the arguments of the command line, and ``options`` all that was parsed of them.
    """
    values = extract_settings(dict(options))
    machines = read_machines(options, values)
    if nodes > 1:
        machines = machines.restore(folder).invite(nodes, folder)
    ports = {name: x for name, x in values.items() if name in ("link.ports", "plugin")}
    config = inference_settings.load_to_evaluate(folder, ports)
    job = Job(words[0], config, folder, EvalRequest(), machines, words)
    with open_command(job, to_stderr=True) as opened:
        stand_in.fit_to_memory(folder, options)
        yield opened


def complete_job(
    job: Job,
    request: StoredRunRequest,
    values: dict[str, Any],
    load_config: Callable[[dict[str, Any]], Config],
) -> Job:
    """Return an opened job with its request, its settings, and the files that it sends.

    ``load_config`` returns the settings for some ``values`` that replace the stored ones.
    """
    machines = job.machines
    if not machines.is_joined:
        return dataclasses.replace(job, config=load_config(values), request=request)
    config = load_config(values | {"machines": machines.nodes, "address": JOINED})
    model = config.model.path or ""
    # The model is sent if it was in training, or if the run has never had other machines.
    is_folder = model and Path(model).is_dir()
    sends_model = is_folder if machines.send is None else "model" in machines.sent
    # The others have deleted the data that they received in training.
    send = "data,model" if sends_model or stored_settings.is_kept(model) else "data"
    machines = dataclasses.replace(machines, send=send)
    return dataclasses.replace(job, config=config, request=request, machines=machines)


def share_errors_unless_joined(words: Sequence[str]) -> contextlib.AbstractContextManager[None]:
    """Return a context that tells a ConfigError to the machines that wait for this one.

    These exist only under ``--address`` alone, with which the same line is typed on all.
    """
    is_joined = any(word.partition("=")[0][2:] in _OPTIONS for word in words if word[:2] == "--")
    return contextlib.nullcontext() if is_joined else share_config_errors(words)


def count_nodes(folder: Path, options: Mapping[str, Any], has_address: bool = False) -> int:
    """Return the number of machines for the run in ``folder``. Raises ConfigError.

    ``has_address`` says that ``--address`` has been given for other machines to join at.
    """
    stored = StoredRun(folder).read_config()
    names = options.keys() & {"via", "listen", "with"}
    is_for_several = has_address or bool(names)
    default = max(2, stored_settings.count_machines(stored)) if is_for_several else 1
    nodes = parse_nodes(options.get("nodes", str(default)))
    if nodes == 1 and is_for_several:
        option = min(names, default="address")
        raise ConfigError(f"--{option} is for several machines; raise --nodes")
    return nodes

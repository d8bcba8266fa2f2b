"""The options that say on which machines a command runs, such as ``--nodes`` and ``--arrange``."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import Any

from thinwire.app.config.config import ConfigError
from thinwire.app.config.given import Given
from thinwire.app.launch.machines import Machines, parse_nodes
from thinwire.app.planning.arrange.rearranging import find_layout_setting

OPTIONS = {
    "nodes": "machines to begin with, this one included (default 2)",
    "send": "data, model or data,model: send these to joining machines that lack them; code sends "
    "a script's folder, and code,PATH also a hidden or ignored PATH in it",
    "via": "the HOST:PORT of a relay, if the others can't reach this machine; see thinwire relay",
    "listen": "the [IP:]PORT to listen at, if it is not the port of --address",
    "with": "the paired machines to wait for, with commas between their names, or none (default: "
    "those of the run, and then the confirmed ones, oldest first). Naming one confirms it; see "
    "thinwire pairs",
    "arrange": "auto: measure the machines, and choose replicas or a pipeline, the cuts, "
    "micro-batches and codecs; all: the same, but use every machine, even if fewer are faster; "
    "none (the default): take the settings as they are",
    "resume": "go on with the run in this folder; the machines meet as before. With another "
    "number of --nodes, or with --arrange auto or all, it is arranged again",
}


def read_machines(options: Mapping[str, Any], settings: Mapping[str, Any]) -> Machines:
    """Return the machines that a command's options and settings name. Raises ConfigError."""
    return Machines(
        nodes=parse_nodes(options["nodes"]) if "nodes" in options else 0,
        arrange=options.get("arrange"),
        address=(settings["address"] or "") if "address" in settings else None,
        listen=options.get("listen"),
        via=options.get("via"),
        send=options.get("send"),
        paired=options.get("with"),
    )


def add_arrange_option(given: Given, mode: str) -> Given:
    """Return what is given, with this value of ``--arrange``. Raises ConfigError on a conflict."""
    if mode not in ("auto", "all", "none"):
        raise ConfigError(f"--arrange {mode}: write auto, all or none")
    if mode == "none":
        return given
    # With all machines, the number of stages still leaves the order and the cuts to choose.
    name = find_layout_setting(given.drop(["parallel.pipeline"]) if mode == "all" else given)
    if name == "parallel.pipeline":
        raise ConfigError("--arrange auto chooses the stages itself; write --arrange all instead")
    if name:
        raise ConfigError(
            f"--arrange {mode} lays out the processes itself; leave it out, or --{name}"
        )
    return dataclasses.replace(given, arrange=mode)

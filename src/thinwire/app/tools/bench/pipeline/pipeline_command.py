"""The command ``thinwire bench pipeline``: parse its arguments, run the benchmark, and print the
results."""

from __future__ import annotations

import argparse
import importlib.util
import re
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from thinwire.app.tools.bench.link_command import MIN_RATE, LinkCommand, Rows
from thinwire.app.tools.bench.option_values import number, parse_list, writable
from thinwire.app.tools.bench.pipeline import driver, runs, tables
from thinwire.app.tools.bench.pipeline.driver import PipelineBenchmark
from thinwire.app.tools.bench.pipeline.plans import (
    AHEAD,
    AUTO,
    CASTS,
    DEFAULT,
    FLOAT32,
    FSDP,
    GPIPE,
    NAMED,
    PAPER,
    STOCK,
    split_plan,
)
from thinwire.utils.console.errors import ConfigError, blame
from thinwire.utils.console.words import one_line
from thinwire.utils.ram import physical_memory
from thinwire.utils.spec import nearest
from thinwire.utils.units import parse_latency

if TYPE_CHECKING:
    from thinwire.app.tools.bench.pipeline.workload import Workload

_PLANS = (FSDP, *STOCK, *NAMED, "delta(int4) / int8")
_SCHEDULES = ("1F1B", "Interleaved1F1B", GPIPE, AHEAD)
#: Any of these options compares whole runs, by default those of ``_RUN_PLANS``.
_RUN_OPTIONS = ("paper", "stages", "tied", "replicas", "scale", "epochs", "slowdown", "plot")
_RUN_PLANS = (FLOAT32, CASTS, PAPER, DEFAULT)
#: GPT-2 XL as in the AQ-SGD paper, with six blocks in a stage, and about a V100's times for them.
_PAPER_WORKLOAD: dict[str, Any] = {
    "forward": 0.045,
    "backward": 0.135,
    "rows": 1,
    "positions": 1024,
    "features": 1600,
    "microbatches": 32,
    "stages": 8,
    "tied": True,
    "scale": 16,
}
_PAPER_STAGE_BLOCKS = 6
_PAPER_RATES = (100e6, 300e6, 500e6, 1e9, 10e9)
_PAPER_PLOT = "thinwire-paper.png"
_PLOT_SUFFIXES = (".png", ".svg", ".pdf")
#: The largest value of each option that counts something in the workload.
_COUNTS = {"microbatches": 1024, "stages": 32, "replicas": 8, "scale": 1024}
_MAX_ROUNDS, _MAX_EPOCHS, _MAX_SLOWDOWN = 1000, 1000, 100
_MAX_HOSTS = 64
_MAX_VALUES = 1 << 26
_HOST_BYTES = 100 << 20  # of a forked process, apart from its tensors
#: About as often a host holds what it sends, in the gradients, frames and state of all its plans.
_COPIES = 14
_SWITCHES = {
    "--paper": "the AQ-SGD paper's GPT-2 XL: 8 stages, tied, scale 16, 100mbit to 10gbit, one "
    f"round, and a plot in {_PAPER_PLOT}; other options override it",
    "--tied": "the first and the last stage share an embedding",
}
_OPTIONS = {
    "--stages": "stages, each on its own host (default 2)",
    "--replicas": "pipelines, which average their gradients (default 1)",
    "--scale": "a factor by which bytes and bandwidth both shrink (default 1)",
    "--epochs": "the lengths of the runs to compare (default 3,10)",
    "--plan": f"a plan, as 'delta(int4) / int8', {DEFAULT}, {PAPER}, or {AUTO} to choose by the "
    f"link; may be repeated (default: {', '.join(_PLANS)}; for whole runs {', '.join(_RUN_PLANS)})",
    "--schedule": f"schedules (default {','.join(_SCHEDULES)}; for whole runs each plan's own)",
    "--compute": "forward and backward of a stage for one micro-batch (default 6ms,12ms)",
    "--shape": "rows, positions and features of a micro-batch's activation (default 4x256x128)",
    "--model": "the folder of a causal language model, whose activations and sizes are used "
    "(default: the built-in GPT's activations, 24 blocks and GPT-2's vocabulary)",
    "--microbatches": "parts of a batch (default 8)",
    "--rounds": "rounds of timing (default 5, for whole runs 1); 0: predict alone",
    "--slowdown": "a factor by which time is slowed (default: as the cores need it)",
    "--plot": "a file for the plot of whole runs, as speed.png",
}
_EXAMPLES = """examples:
  thinwire bench pipeline                            100 Mbit/s; some minutes
  thinwire bench pipeline --paper                    the AQ-SGD paper's setting
  thinwire bench pipeline --stages 4 --tied --scale 4 --epochs 1,5
  thinwire bench pipeline --rate 100mbit,1gbit --latency 0,30ms --json
  thinwire bench pipeline --plan 'int4 / int8' --schedule GPipe --compute 20ms,40ms
"""
_DESCRIPTION = (
    "Train stages over shaped links, under several plans and schedules, and compare with what was "
    "predicted. The stages sleep for an assumed time instead of computing, as a processor does "
    "beside a GPU. The options from --paper to --epochs, --slowdown and --plot compare whole runs."
)


def run(arguments: Sequence[str]) -> int:
    """Run ``thinwire bench pipeline`` with these arguments and return its exit code."""
    command = LinkCommand(
        "pipeline", arguments, _OPTIONS, _SWITCHES, description=_DESCRIPTION, epilog=_EXAMPLES
    )
    compares_runs = any(getattr(command.options, name) is not None for name in _RUN_OPTIONS)
    plot = _parse_plot(command.options)
    course = _parse_course(command, compares_runs)
    work, empty = course.workload, list(driver.nothing(course))
    if not empty:
        raise ConfigError(f"--schedule: torch alone has no {AHEAD}; name another one, or --plan")
    title, columns = tables.describe_steps(work), tables.STEP_COLUMNS
    if compares_runs:
        title, columns = tables.describe_runs(work), tables.build_run_columns(course)
    conclude = partial(_conclude, work, plot)
    return command.run(partial(driver.links, course), empty, vars(work), title, columns, conclude)


def _conclude(work: Workload, plot: Path | None, rows: Rows) -> list[str]:
    """Draw the plot if there is one to draw, and return the lines that follow the tables."""
    lines = runs.summarize_runs(rows)
    timed = [row for row in rows if row["runs"]]
    if plot is None:
        return lines
    if not timed:
        return [*lines, "There is no plot, since nothing was timed."]
    if importlib.util.find_spec("matplotlib") is None:
        return [*lines, "There is no plot, since matplotlib is not installed."]
    from thinwire.app.tools.bench.pipeline.plot import draw_speeds

    try:
        draw_speeds(timed, tables.describe_workload(work), plot)
    except OSError as error:  # The figures of some minutes are still worth printing.
        return [*lines, f"The plot could not be written: {one_line(error)}"]
    return [*lines, f"The plot is in {plot}."]


def _parse_plot(options: argparse.Namespace) -> Path | None:
    if options.plot is None:
        return _check_default_plot() if options.paper else None
    path = writable(options.plot, "--plot", "speed.png")
    if path.suffix.lower() not in _PLOT_SUFFIXES:
        raise ConfigError(f"--plot: '{options.plot}' does not end in {' or '.join(_PLOT_SUFFIXES)}")
    if importlib.util.find_spec("matplotlib") is None:
        raise ConfigError("--plot needs matplotlib; install it with: pip install matplotlib")
    return path


def _check_default_plot() -> Path:
    """Return the path of the plot of ``--paper``; raises ConfigError if another file has it."""
    path = Path(_PAPER_PLOT)
    # Matplotlib names itself at the beginning of a PNG file; earlier plots have no other mark.
    with blame(_PAPER_PLOT, OSError):
        content = path.read_bytes() if path.is_file() else b""
    if content and b"Software\0Matplotlib" not in content[:256]:
        raise ConfigError(f"{path} is there, and is no earlier plot; name another file with --plot")
    return path


def _parse_course(command: LinkCommand, compares_runs: bool) -> PipelineBenchmark:
    """Parse the options; raises ConfigError."""
    options = command.options
    rounds = 1 if compares_runs else 5
    if options.rounds is not None:
        rounds = 0 if options.rounds == "0" else number("--rounds", options.rounds, _MAX_ROUNDS)
    lengths = ("3,10" if options.epochs is None else options.epochs).split(",")
    epochs = sorted({number("--epochs", text.strip(), _MAX_EPOCHS) for text in lengths})
    slowdown = None
    if options.slowdown is not None:
        slowdown = number("--slowdown", options.slowdown, _MAX_SLOWDOWN)
    workload = _parse_workload(options)
    rates = _PAPER_RATES if options.paper and options.rate is None else command.rates
    if min(rates) / workload.scale < MIN_RATE:
        raise ConfigError(
            f"--scale: {workload.scale} leaves less than 100 kbit/s of {min(rates) / 1e6:g} "
            "Mbit/s; lower it, or raise --rate"
        )
    plans = _parse_plans(options.plan or (_RUN_PLANS if compares_runs else _PLANS))
    for plan in {FSDP, AUTO} & {*plans}:
        if workload.hosts > 2 or workload.tied or workload.scale > 1 or slowdown:
            raise ConfigError(
                f"--plan: '{plan}' is for two stages, without --replicas, --tied, --scale or "
                "--slowdown"
            )
    schedules = None
    if options.schedule is not None or not compares_runs:
        schedules = _parse_schedules(options.schedule, workload)
    if compares_runs:
        _check_memory(workload)
    return PipelineBenchmark(
        rates, command.latencies, plans, schedules, rounds, workload, command.busy, epochs, slowdown
    )


def _parse_workload(options: argparse.Namespace) -> Workload:
    settings = _parse_stage(options)
    for name, maximum in _COUNTS.items():
        if getattr(options, name) is not None:
            settings[name] = number(f"--{name}", getattr(options, name), maximum)
    if settings.get("stages") == 1:
        raise ConfigError("--stages: one stage has no link; write 2 or more")
    if options.tied is not None:
        settings["tied"] = options.tied
    from thinwire.app.tools.bench.pipeline import activations  # torch takes seconds
    from thinwire.app.tools.bench.pipeline.workload import Workload

    if options.model is not None:
        sizes_of_model = activations.read_sizes(options.model)
        if settings.get("features", sizes_of_model["features"]) != sizes_of_model["features"]:
            raise ConfigError(f"--shape: the model has {sizes_of_model['features']} features")
        settings |= {**sizes_of_model, "model": options.model}
    if options.paper:
        if settings.get("replicas", 1) > 1:  # Their weights would take 16 GB at the usual scale.
            settings.setdefault("scale", 2 * _PAPER_WORKLOAD["scale"])
        settings = _PAPER_WORKLOAD | settings
        settings.setdefault("blocks", _PAPER_STAGE_BLOCKS * settings["stages"])
    workload = Workload(**settings)
    if workload.scale > workload.positions:
        raise ConfigError(
            f"--scale: {workload.scale} is more than the {workload.positions} positions of --shape"
        )
    if workload.hosts > _MAX_HOSTS:
        raise ConfigError(
            f"--replicas: {workload.replicas} replicas of {workload.stages} stages are more than "
            f"{_MAX_HOSTS} hosts"
        )
    return workload


def _parse_stage(options: argparse.Namespace) -> dict[str, Any]:
    """Return the fields of ``Workload`` that ``--compute`` and ``--shape`` give."""
    settings: dict[str, Any] = {}
    if options.compute is not None:
        times = parse_list("--compute", options.compute, parse_latency)
        if len(times) != 2 or min(times) <= 0:
            raise ConfigError(f"--compute: '{options.compute}' is not two times; write 6ms,12ms")
        settings |= {"forward": times[0], "backward": times[1]}
    if options.shape is not None:
        sizes = re.fullmatch(r"(\d{1,8})x(\d{1,8})x(\d{1,8})", options.shape.strip())
        values = [int(size) for size in sizes.groups()] if sizes else [0]
        product = values[0] * values[-1] * (values[1] if len(values) > 1 else 0)
        if not 0 < product <= _MAX_VALUES:
            raise ConfigError(
                f"--shape: '{options.shape}' is not a shape of 1 to {_MAX_VALUES:,} values; write "
                "4x256x128"
            )
        settings |= dict(zip(("rows", "positions", "features"), values, strict=True))
    return settings


def _check_memory(workload: Workload) -> None:
    """Refuse a workload whose hosts would not fit into this machine together."""
    work = workload.shrink()
    nbytes = _HOST_BYTES + _COPIES * work.microbatches * work.nbytes
    if work.replicas > 1:
        nbytes += _COPIES * 4 * work.stage_weights
    capacity = physical_memory()
    if capacity is not None and work.hosts * nbytes > capacity:
        raise ConfigError(
            f"{work.hosts} hosts would need about {work.hosts * nbytes / 1e9:,.0f} GB of memory, "
            f"and this machine has {capacity / 1e9:,.0f} GB; raise --scale"
        )


def _parse_schedules(text: str | None, workload: Workload) -> list[str]:
    from thinwire.pipeline.engine import SCHEDULES, V_SHAPED, check_microbatches

    schedules = list(_SCHEDULES) if text is None else [name.strip() for name in text.split(",")]
    for name in schedules:
        if name not in SCHEDULES:
            raise ConfigError(f"--schedule: unknown schedule '{name}'{nearest(name, SCHEDULES)}")
        if name in V_SHAPED:
            raise ConfigError(f"--schedule: {name} has two stages a rank; the benchmark has one")
        with blame("--microbatches", ValueError):
            check_microbatches(name, workload.stages, workload.stages, workload.microbatches)
    return list(dict.fromkeys(schedules))


def _parse_plans(texts: Sequence[str]) -> list[str]:
    import thinwire as tw

    plans = []
    for text in texts:
        plan = " / ".join(part.strip() for part in text.split("/"))
        if plan not in (FSDP, *STOCK, PAPER, DEFAULT, AUTO):
            forward, backward = split_plan(plan)
            if not backward:
                raise ConfigError(
                    f"--plan: '{text}' is not a known plan; write "
                    f"{', '.join((FSDP, *STOCK, *NAMED, PAPER, DEFAULT, AUTO))}, or both schemes, "
                    "as 'delta(int4) / int8'"
                )
            with blame("--plan", ValueError):
                tw.Plan(forward, backward)
            if "off" in (forward, backward):
                raise ConfigError("--plan: write 'stock fp32' for torch's own operations")
        plans.append(plan)
    return list(dict.fromkeys(plans))

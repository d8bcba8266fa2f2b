"""``thinwire plan MODEL DATA``: plan the run that ``finetune`` would make, and print the answer."""

from __future__ import annotations

import json
import math
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from thinwire.app.cli.arguments import remove_options
from thinwire.app.cli.finetune_line import make_recipe
from thinwire.app.cli.machine_options import add_arrange_option
from thinwire.app.config.choices import Arrangement, Recipe
from thinwire.app.config.config import CAUSAL, KINDS, QUANTIZED, ConfigError, LinkConfig
from thinwire.app.config.given import Given
from thinwire.app.config.requests import ArrangeRequest, Reason
from thinwire.app.data.record_notes import describe_system
from thinwire.app.launch.local.scratch import scratch_folder
from thinwire.app.launch.machines import parse_nodes
from thinwire.app.planning.arrange.cards import GPUSpec, parse_cards
from thinwire.app.planning.arrange.rearranging import find_layout_setting
from thinwire.utils.console.errors import DoesNotFitError, blame
from thinwire.utils.console.screen import console, say, say_detail, set_verbose, waiting
from thinwire.utils.console.words import Detail, counted, listed, printable, shell_line
from thinwire.utils.units import bytes_text, parse_latency, parse_rate

if TYPE_CHECKING:
    from thinwire.app.planning.measure.absent import Copies

_LATENCY = "20ms"  # one way, between two homes
_LONG_LOADING_S = 60.0
_UNLIMITED = 1e11  # bit/s
#: These describe the machines. In the line of a run, the settings of the link would emulate one.
_OF_THE_PLAN = ("cards", "upload", "links", "link.rate", "link.latency", "json", "verbose")
_OF_SEVERAL = ("send", "via", "listen", "address")
_KINDS = {"pipeline": "as a pipeline", "data parallel": "as replicas", "one machine": ""}

Document = dict[str, Any]


def plan_finetune(
    values: Given, options: dict[str, str], arguments: Sequence[str], is_busy: bool
) -> int:
    """Print the plan for the settings and options of ``arguments``, and return the exit code.

    Raises:
        ConfigError: The run does not fit, or an argument is invalid.
    """
    if values.get("parallel.pipeline") and "arrange" not in options:
        # Without this option, the run would measure nothing, and differ from its plan.
        options = options | {"arrange": "all"}
        arguments = [*arguments, "--arrange", "all"]
    given = _require_arranging(values, options)
    cards = parse_cards(options["cards"]) if "cards" in options else []
    if "links" in options and options.keys() & {"cards", "upload"}:
        raise ConfigError("--links describes the machines; leave it out, or --cards and --upload")
    uploads = _parse_uploads(options.get("upload") or values.get("link.rate"))
    nodes = _count_machines(options.get("nodes") or values.get("machines"), cards, uploads)
    latency = values.get("link.latency", LinkConfig.latency if "link.rate" in values else _LATENCY)
    cards = cards * nodes if len(cards) == 1 else cards
    # The machines are described, so the plan emulates no link, and this computer needs no GPU.
    given = given.add({"link.rate": "none"})
    if cards:
        given = given.add({"device": "cpu"})
    if not Path(values["model.path"]).is_dir():  # The search for tokens would fetch weights.
        given = given.add({"lora.tokens": given.get("lora.tokens")})
    with scratch_folder() as scratch:
        recipe = make_recipe(given, scratch, nodes)
        from thinwire.app.jobs.forecast import forecast_run

        surveyor = _build_surveyor(options.get("links"), nodes, cards, uploads, latency)
        request = ArrangeRequest(given, recipe, Arrangement.for_machines(given, None))
        try:
            with waiting(console(to_stderr=True), "planning the run …"):
                plan = forecast_run(request, surveyor, scratch)
        except DoesNotFitError as error:
            if values.get("json"):
                print(json.dumps({"fits": False, "error": str(error)}, indent=1))
            raise
    plan["machines"] = [site.name for site in surveyor.machines.sites]
    plan["from_data_sheets"] = bool(cards)
    plan["cards"] = [card._asdict() for card in cards]
    plan["command"] = _build_command(values, arguments, len(plan["chosen"]["machines"]))
    plan["notes"] = [*_list_assumptions(plan, options, uploads, latency, is_busy)]
    if given.get("data.system"):
        plan["notes"].append(f"note: {describe_system(given['data.system'])}")
    if values.get("json"):
        print(json.dumps(plan, indent=1))
    else:
        _print_plan(plan, given, recipe, surveyor)
    return 0


def _print_plan(plan: Document, given: Given, recipe: Recipe, surveyor: Copies) -> None:
    """Print a plan. The reasons for its recipe and its usual assumptions need ``--verbose``."""
    from thinwire.app.train.report.opening import print_labelled

    set_verbose(bool(given.get("verbose")))
    screen = console(to_stderr=False)
    for line in recipe.reasons:
        if not line.startswith((Reason.STEPS, Reason.RESULT)):
            say(screen, Detail(line) if line.startswith(Reason.METHOD) else line)
    if plan["lora_targets"] not in (None, recipe.targets):
        say(screen, f"adapters: only on {plan['lora_targets']}, since more would be too large")
    steps = f"steps: {plan['steps']:,}, each of {counted(plan['batch'], plan['batch_counts'])}"
    if recipe.epochs and not given.get("train.steps"):
        steps += f", in {counted(recipe.epochs, 'epoch')}"
    say(screen, steps)
    say(screen, _describe_fit(plan))
    ways = [*_list_ways(plan)]
    width = max(len(machines) for machines, _ in ways)
    for machines, duration in ways:
        print_labelled(screen, f"  {printable(machines):{width}}  ", duration)
    lines = [*_describe_nf4(plan), *_describe_images(plan), *_describe_loading(plan)]
    lines += [*_describe_files(plan, given["model.path"], surveyor), *_describe_cache(plan)]
    for line in (*lines, *plan["notes"]):
        say(screen, line)
    first, *others = plan["chosen"]["machines"]
    say(screen, f"Start it on {first}: {plan['command']}")
    if others:
        say_detail(screen, f"It shows the line to type on {listed(others)}.")


def _require_arranging(given: Given, options: Mapping[str, str]) -> Given:
    """Return what is given, with ``--arrange``. Raises ConfigError if that leaves nothing open."""
    if layout := find_layout_setting(given.drop(["parallel.pipeline"])):
        raise ConfigError(
            f"a plan chooses the layout itself; leave --{layout} out. --arrange all uses every "
            "machine"
        )
    if options.get("arrange") == "none":
        raise ConfigError("a plan chooses the layout itself; leave --arrange none out")
    return add_arrange_option(given, options.get("arrange", "auto"))


def _parse_uploads(text: str | None) -> list[float]:
    """Return the bit/s in a list of rates, which is empty without one."""
    with blame("--upload", ValueError):
        return [parse_rate(x.strip()) or _UNLIMITED for x in text.split(",")] if text else []


def _count_machines(
    given: str | int | None, cards: Sequence[GPUSpec], rates: Sequence[float]
) -> int:
    """Return the number of machines. A single card or rate stands for those of all machines."""
    if given is not None:
        nodes = parse_nodes(str(given))
    elif len(cards) > 1:
        nodes = len(cards)
    else:  # Who names a link asks about a second machine.
        nodes = max(2, len(rates)) if rates else 1
    for name, items, noun in ("cards", cards, "card"), ("upload", rates, "rate"):
        if len(items) not in (0, 1, nodes):
            raise ConfigError(
                f"--{name} has {counted(len(items), noun)} for {counted(nodes, 'machine')}; "
                "name one for all, or one for each"
            )
    return nodes


def _build_surveyor(
    links: str | None, nodes: int, cards: Sequence[GPUSpec], uploads: list[float], latency: str
) -> Copies:
    from thinwire.app.planning.arrange import sites
    from thinwire.app.planning.measure.absent import Copies, DataSheets

    if links is not None:
        machines = sites.read_links_file(Path(links))[0]
        if nodes not in (1, len(machines.sites)):
            raise ConfigError(f"--links {links} has the number of machines; leave --nodes out")
        return Copies(machines)
    names = [card.name for card in cards]
    # Equal cards are told apart by their numbers.
    names = [x if names.count(x) == 1 else f"{x} #{k + 1}" for k, x in enumerate(names)]
    names = names or ["this machine", *(f"machine {k + 1}" for k in range(1, nodes))]
    uploads = uploads or _parse_uploads(LinkConfig.rate)
    if len(uploads) == 1:
        uploads = uploads * nodes
    with blame("--link.latency", ValueError):
        machines = sites.from_uploads(names, uploads, parse_latency(latency))
    return DataSheets(machines, cards) if cards else Copies(machines)


def _build_command(values: Mapping[str, Any], arguments: Sequence[str], nodes: int) -> str:
    """Return the line of the run on so many machines. It measures them, and so chooses again."""
    left_out = [*_OF_THE_PLAN, "nodes", "machines", *(_OF_SEVERAL if nodes == 1 else ())]
    words = remove_options(arguments, *left_out)
    if nodes > 1:
        words += ["--nodes", str(nodes)]
    elif values.get("machines") and remove_options(arguments, "machines") == [*arguments]:
        words += ["--nodes", "1"]  # A file of settings has more.
    if "link.rate" in values and remove_options(arguments, "link.rate") == [*arguments]:
        words += ["--link.rate", "none"]  # A file of settings has a rate.
    return shell_line("thinwire", "finetune", *words)


def _describe_fit(plan: Document) -> str:
    chosen = plan["chosen"]
    needs = [
        f"{bytes_text(device['needs'])} of {bytes_text(device['has'])} on {device['name']}"
        for device in chosen["devices"]
    ]
    return f"It fits, with {chosen['weights']}. Not counting PyTorch, it needs {listed(needs)}."


def _list_ways(plan: Document) -> Iterator[tuple[str, str]]:
    """Yield each set of machines that has been planned, and how long training takes on it."""
    from thinwire.app.planning.arrange.report import format_duration

    chosen = plan["chosen"]
    count = len(plan["machines"])

    def describe_way(way: Document) -> str:
        parts = [f"about {format_duration(3600 * way['hours'])}"]
        if way["float32_hours"]:
            parts[0] += f" in float16 or {format_duration(3600 * way['float32_hours'])} in float32"
        if len(way["devices"]) > 1:
            parts.append(_KINDS.get(way["kind"], f"as {way['kind']}"))
        if way["weights"] != chosen["weights"]:
            parts.append(f"but only with {way['weights']}")
        is_chosen = count > 1 and way["machines"] == chosen["machines"]
        return ", ".join(parts) + (" (best)" if is_chosen else "")

    for number, way in enumerate(plan["alone"]):
        # Of more than two machines, one row stands for all that are equally fast.
        if count <= 2 or all(way["hours"] != x["hours"] for x in plan["alone"][:number]):
            yield f"{way['machines'][0]} alone", describe_way(way)
    if count == 1:
        return
    if not plan["alone"]:
        yield "one machine", "does not fit"
    used = chosen["machines"]
    if 1 < len(used) < count:
        yield listed(used) if len(used) <= 4 else f"{len(used)} machines", describe_way(chosen)
    everywhere = "both machines" if count == 2 else f"all {count} machines"
    yield everywhere, describe_way(plan["all"]) if plan["all"] else "can't share the run"


def _describe_nf4(plan: Document) -> Iterator[str]:
    """Give the time in NF4 beside that of a run in five or six bits."""
    from thinwire.app.planning.arrange.report import compare_with_nf4

    if plan["nf4"]:
        yield compare_with_nf4(3600 * plan["chosen"]["hours"], 3600 * plan["nf4"]["hours"])


def _describe_images(plan: Document) -> Iterator[str]:
    """Say what it takes to encode the images."""
    from thinwire.app.planning.arrange.report import format_duration

    images = plan["images"]
    if images is None:
        return
    first = plan["chosen"]["devices"][0]
    memory = f"{bytes_text(images['memory_bytes'])} of memory"
    if images["memory_bytes"] > first["has"]:
        memory += " (more than it has)"
    yield (
        f"Before that, {first['name']} encodes {counted(images['count'], 'image')} once, in about "
        f"{format_duration(3600 * images['hours'])}, with {memory} and "
        f"{bytes_text(images['disk_bytes'])} more on its disk."
    )


def _describe_loading(plan: Document) -> Iterator[str]:
    """Say how long each command waits for the weights."""
    from thinwire.app.planning.arrange.report import format_duration

    if plan["loading_seconds"] is not None:
        work = "read and quantize" if plan["dtype"] in QUANTIZED else "read"
        line = (
            "Each start of the run, and of chat, serve or eval, takes about "
            f"{format_duration(plan['loading_seconds'])} more to {work} the weights."
        )
        yield line if plan["loading_seconds"] > _LONG_LOADING_S else Detail(line)


def _describe_download(plan: Document) -> str:
    """Say how much of a model on the hub each machine needs, and how much is here already."""
    size = plan["model_bytes"]
    shares = plan["machine_download_bytes"]
    machines = plan["chosen"]["machines"]
    if {*shares} == {size}:
        text = f"the whole model, {bytes_text(size)}"
        if len(machines) > 1:
            text += ", on each machine"
    else:
        parts = [f"{bytes_text(n)} on {name}" for name, n in zip(machines, shares, strict=True)]
        text = f"{listed(parts)}, of the model's {bytes_text(size)}"
        if len(machines) > 1 and shares[0] < size:
            text += "; the first machine fetches more while it waits"
    lacking = plan["download_bytes"]
    if lacking < size:
        cached = bytes_text(size - lacking) if lacking else "the model"
        text += f"; this computer has already downloaded {cached}"
    return text


def _describe_files(plan: Document, model: str, surveyor: Copies) -> Iterator[str]:
    """Say what is downloaded or sent before the first step, and what the disk has to hold."""
    from thinwire.app.planning.arrange.report import format_duration

    size = plan["model_bytes"]
    first, *others = plan["chosen"]["machines"]
    where = ""
    if Path(model).is_dir():
        line = "download: nothing, since the model is a folder"
        if others:
            nbytes = plan["others_weight_bytes"]
            rate = surveyor.machines.sites[plan["machines"].index(first)].up
            line += (
                f"; up to {bytes_text(nbytes)} of it are sent to machines that lack it, in "
                f"{format_duration(8 * nbytes / rate)}"
            )
    elif size is None:
        line = "download: the hub has not told the size of the model's files"
    else:
        line = f"download: {_describe_download(plan)}"
        shares = plan["machine_download_bytes"]
        if others and max(shares[1:]) < size:
            where = f" ({bytes_text(max(shares[1:]))} if it joins)"
    is_here = not others and (Path(model).is_dir() or plan["download_bytes"] == 0)
    yield Detail(line) if is_here else line
    parts = [f"{bytes_text(plan['checkpoint_bytes'])} for checkpoints and the result"]
    if size:
        parts.insert(0, f"{bytes_text(size)} for the model{where}")
    if plan["reference_bytes"]:
        cached = (
            f"the cached activations of {100 * plan['best']['cached_share']:.0f} % of the samples"
        )
        parts.append(f"{bytes_text(plan['reference_bytes'])} for {cached}")
    export = f"{bytes_text(plan['merged_bytes'])} more in float32"
    if KINDS[plan["model_kind"]] == CAUSAL:
        export += f", or {bytes_text(plan['export_bytes'])} as GGUF in q8_0"
    if others:
        export = f"the whole model on {first}, and {export}"
    each = "each machine needs " if others else ""
    yield f"disk: {each}up to {listed(parts)}; a merged export needs {export}"


def _describe_cache(plan: Document) -> Iterator[str]:
    """Say what more disk space would gain, if not all samples are cached."""
    from thinwire.app.planning.arrange.report import format_duration

    more = plan["more_disk"]
    if not more and plan["best"]["cached_share"] in (0, 1):
        return
    line = "cache: not all samples fit."
    if not plan["best"]["cached_share"]:
        line = "cache: too few samples fit, so AQ-SGD is off."
    if not more or more["bytes"]:  # Otherwise only --ref.disk is too small.
        line += (
            f" Each machine is taken to have {bytes_text(plan['free_disk_bytes'])} free, like this "
            f"computer, and the first keeps {bytes_text(plan['export_bytes'])} for the export."
        )
    if more:
        means = [f"{bytes_text(nbytes)} more on {name}" for name, nbytes in more["bytes"].items()]
        if more["ref_disk"]:
            means.append(f"--ref.disk {math.ceil(more['ref_disk'] / 1e9)}gb")
        duration = format_duration(3600 * more["hours"])
        line += f" With {listed(means)}, all fit, and training takes about {duration}."
    yield line


def _list_assumptions(
    plan: Document, options: Mapping[str, str], uploads: list[float], latency: str, is_busy: bool
) -> Iterator[str]:
    """Say where the figures come from."""
    count = len(plan["machines"])
    if plan["from_data_sheets"]:
        yield "Memory and times are estimates from data sheets; a time may be off twofold."
        # Many cards are sold with several sizes under one name.
        sizes = dict.fromkeys(f"{x['gigabytes']:g} GB for the {x['name']}" for x in plan["cards"])
        yield Detail(f'It assumes {listed([*sizes])}; write another size as in "RTX 4060 Ti 16GB".')
        if any(
            way and way["float32_hours"] for way in (plan["all"], plan["chosen"], *plan["alone"])
        ):
            yield (
                "A card in float16 changes to float32 if the model overflows, as Gemma does; its "
                "activations then need up to twice the memory."
            )
    elif count == 1:
        yield "The memory and the speed were measured on this machine."
    elif "links" in options:
        yield f"This machine was measured, and {options['links']} describes the others."
    else:
        yield "This machine was measured, and the others are taken to be like it."
    if is_busy and not plan["from_data_sheets"]:
        yield "This machine is busy, so it was timed as slower than it is."
    if plan["is_sampled"]:
        yield "The data are large, so their tokens are estimated from a sample; a run counts them."
    yield Detail("The times of training leave out validation and checkpoints.")
    if count == 1:
        yield "To see whether a second machine is worth it, add its link, as --upload 20mbit."
    elif "links" not in options:
        assumed = f"a latency of {latency} each way (--link.latency)"
        if not uploads:
            assumed = f"an upload of {LinkConfig.rate} (--upload) and {assumed}"
        line = f"The link is taken to have {assumed}."
        yield Detail(line) if uploads else line

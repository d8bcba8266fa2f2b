"""Decides which settings a resumed run may change: those that do not affect the training."""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from thinwire.config import by_name, chat_template, plugins, quantities
from thinwire.config.by_name import Setting
from thinwire.config.config import BY_EPOCHS, RULES, Config, ConfigError, PlanConfig, parse_counts
from thinwire.config.run_info import RunInfo
from thinwire.config.stored_settings import (
    check_plugins,
    count_machines,
    find_export,
    read_classes,
    read_values,
)
from thinwire.data.rules import rules_for_added_data
from thinwire.utils.console.words import typed
from thinwire.utils.spec import respell_spec

_SECTIONS = ("pipeline", "link", "parallel", "plan", "checkpoint")
_MEETING = ("machines", "address")
_OF_REPLICAS = tuple(
    f"parallel.{name}" for name in ("sync_every", "sync_seconds", "keep_going", "elastic", "shares")
)
_OF_TRAINING = (
    *_OF_REPLICAS,
    "pipeline.ahead",
    "parallel.tensor",
    "parallel.sampling",
    "nprocs",
    "export_to",
    "push",
    "log",
    "trace",
)
_SIDE_BY_SIDE = {"parallel.data", "parallel.tensor"}
_OF_DATA = ("train.samples", "train.quick", "data.rules", "data.mix")  # do not hold for others


def load_to_resume(folder: Path, given: dict[str, Any], world_size: int | None) -> Config:
    """The settings of the run in ``folder`` with ``given`` ones, under their dotted names, instead.

    ``world_size`` is what torchrun set, None outside it. Raises ConfigError where a given one
    would change what is trained.
    """
    values = read_values(folder, "--resume ")
    if "out" in given:
        raise ConfigError(f"--out doesn't go with --resume: the run stays in {folder}")
    if (file := given.get("data.chat_template")) is not None:
        if chat_template.read(file) != values.get("data.chat_template"):
            raise ConfigError(
                f"--data.chat-template is not the template of the run in {folder}, which can't "
                "change; leave it out, or begin a new run"
            )
        given = given | {"data.chat_template": values["data.chat_template"]}
    values["export_to"] = find_export(folder, values)
    before = by_name.build(values)
    for entry in iter_forbidden_changes(before, by_name.build(values | given)):
        raise ConfigError(
            f"--{entry.name} can't change in a resumed run, where it is "
            f"{typed(entry.get_value(before))}; "
            "begin a new run for that"
        )
    if "plugin" not in given:
        check_plugins(f"--resume {folder}", values.get("plugin", ()))
    if _SIDE_BY_SIDE & set(given) and world_size is None and "nproc" not in given:
        given = {"parallel.pipeline": before.ranks} | given  # more replicas like those before
    machines = _machines(values | given)
    is_spread_anew = machines != (before.machines or 1) and "nprocs" not in given
    if is_spread_anew and before.processes % machines == 0:
        given = {"nproc": before.processes // machines} | given  # as many in all
    for name in _outdated(values, given, world_size):
        values.pop(name, None)
    return by_name.build(values | given)


def load_to_evaluate(folder: Path, given: dict[str, Any], generates: bool = False) -> Config:
    """The settings with which the run in ``folder`` is evaluated: all its stages in one process,
    unless more are asked for. Plugins that are given go beside those of the run that are still
    there, or instead of one of the same file name. Raises ConfigError where it is no run's folder.

    Machines that join keep the run's stages if they can. A job that ``generates`` text needs one
    stage in each process there.
    """
    values = read_values(folder)
    plugins, own = given.get("plugin", ()), values.get("plugin", ())
    if plugins:
        names = {Path(file).name for file in plugins}
        own = [f for f in own if Path(f).is_file() and Path(f).name not in names]
    check_plugins(str(folder), own)
    values |= _chosen(folder, values)
    given = {**given, "plugin": (*own, *plugins)}
    if "data.path" in given:  # others than those that were trained on
        rules = RULES
        if values.get("model.path") is not None:
            # These rules also decide which tensors a pretrained model has.
            rules = rules_for_added_data(values["data.rules"])
        values = {k: v for k, v in values.items() if k not in _OF_DATA}
        values |= {"data.rules": rules}
        values |= _classes_of(folder, values)
        if values.get("data.validation") == 0:  # or nothing of them would be evaluated
            del values["data.validation"]
    layout = {}
    if given.get("address") == "any":
        layout = _lay_out_evaluation(folder, by_name.build(values), given, generates)
    apart = (given.get("nproc") or 1) * _machines(given) > 1
    values |= {
        "link.transport": "gloo" if apart else "memory",
        "link.rate": "none",
        "pipeline.schedule": "LoopedBFS" if apart else "Interleaved1F1B",  # for any micro-batches
        "nproc": 1,
        "parallel.data": 1,  # one replica is enough
        "plan.auto": "",
    }
    for name in (*_MEETING, "pipeline.stages_per_rank", "threads", *_OF_TRAINING):
        values.pop(name, None)
    return by_name.build(values | layout | given)


def _lay_out_evaluation(
    folder: Path, before: Config, given: Mapping[str, Any], generates: bool
) -> dict[str, Any]:
    """Return the settings that spread the stages of a run over the machines that join."""
    layout = _lay_out_one_stage_each(folder, before, given)
    processes = layout["pipeline.stages"]
    if before.num_stages % processes or (generates and before.num_stages != processes):
        return layout | {"plan.edges": None}  # Those are links between other stages.
    layout |= {"pipeline.stages": before.num_stages, "pipeline.cuts": before.pipeline.cuts}
    if processes == before.ranks:  # The schedule decides which stages a process has.
        layout["pipeline.schedule"] = before.pipeline.schedule
    return layout


def load_to_generate(folder: Path, given: dict[str, Any]) -> Config:
    """Return the settings for generating text with the run in ``folder``. Raises ConfigError.

    There is one replica with one stage in each process. By default, it has as many stages as in
    training.
    """
    values = read_values(folder)
    values |= _chosen(folder, values)
    before = by_name.build(values)
    if not given.get("plugin"):  # The run's codecs or its architecture may come from its own.
        given = given | {"plugin": tuple(file for file in before.plugin if Path(file).is_file())}
    values |= {
        "link.transport": "gloo",
        "pipeline.schedule": "GPipe",  # which takes any number of stages
        "plan.auto": "",
        "parallel.data": 1,
    }
    for name in (*_MEETING, "pipeline.stages_per_rank", "threads", *_OF_TRAINING):
        values.pop(name, None)
    return by_name.build(values | _lay_out_one_stage_each(folder, before, given) | given)


def _lay_out_one_stage_each(
    folder: Path, before: Config, given: Mapping[str, Any]
) -> dict[str, Any]:
    """Return the processes and the cuts of one replica that has one stage in each process."""
    machines = _machines(given)
    stages = 1 if before.model.kind == "seq2seq" else before.num_stages  # it answers as a whole
    counts = [given.get("nproc") or (stages if machines == 1 else 1)] * machines
    is_joined = given.get("address") == "any"  # Only then may the machines' counts differ.
    if is_joined and machines == count_machines(before) and "nproc" not in given:
        # Each device takes what it has held in training.
        counts = [len(before.get_ranks(machine)) for machine in range(machines)]
    processes = sum(counts)
    layout: dict[str, Any] = {
        "nproc": counts[0],
        "pipeline.stages": processes,
        "pipeline.cuts": None,
    }
    if len({*counts}) > 1:
        layout |= {"nproc": None, "nprocs": ",".join(map(str, counts))}
    if processes == before.num_stages:
        layout["pipeline.cuts"] = before.pipeline.cuts
    elif processes == before.ranks > 1:
        layout["pipeline.cuts"] = _joined_cuts(folder, processes)
    return layout


def _joined_cuts(folder: Path, ranks: int) -> str | None:
    """Return cuts that give each rank one stage, with as many blocks as it had in several."""
    try:
        recorded = RunInfo.read_if_any(folder).machines["ranks"]
        blocks = [int(rank["blocks"]) for rank in recorded[: ranks - 1]]
    except (LookupError, TypeError, ValueError):  # Earlier releases did not record them.
        return None
    return ",".join(map(str, itertools.accumulate(blocks)))


def _chosen(folder: Path, values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the plan that a run with ``auto`` has chosen."""
    if not values.get("plan.auto"):
        return {}
    plan = RunInfo.read_if_any(folder).plan
    found = {name: plan.get(name) for name in ("forward", "backward", "edges")}
    return {f"plan.{name}": text for name, text in found.items() if isinstance(text, str)}


def _classes_of(folder: Path, values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the classes of a trained classifier, since other data may order them differently."""
    is_classifier = values.get("model.kind") in ("classifier", "token-classifier")
    classes = read_classes(folder) if is_classifier else ()
    return {"data.classes": classes} if classes else {}


def iter_forbidden_changes(before: Config, now: Config) -> Iterator[Setting]:
    """Yield the settings that differ although a resumed run must keep them."""
    for entry in by_name.iter_settings():
        free = entry.resumable or entry.name.partition(".")[0] in _SECTIONS
        free &= entry.name != "plan.merge"  # which is a part of the model
        if entry.name == "data.validation":  # a path is as free as data.path
            free = bool(before.data.validation_path and now.data.validation_path)
        if free or entry.name == "out" or entry.get_value(before) == entry.get_value(now):
            continue
        if entry.name == "train.optimizer" and _is_same_optimizer(before, now):
            continue
        if entry.name not in _REFERENCES or not _may_change(before, entry, now.plugin):
            yield entry


def _is_same_optimizer(before: Config, now: Config) -> bool:
    """Return whether two spellings name the same optimizer. This imports torch."""
    plugins.load_all([file for file in now.plugin if Path(file).is_file()], quiet=True)
    from thinwire.optim import optimizer

    stored = respell_spec(before.train.optimizer, optimizer)
    return stored == respell_spec(now.train.optimizer, optimizer)


def _machines(values: Mapping[str, Any]) -> int:
    """How many machines these settings name."""
    return (values.get("machines") or 2) if values.get("address") else 1


_REFERENCES = ("ref.budget", "ref.disk")


def _may_change(before: Config, entry: Setting, files: Sequence[str]) -> bool:
    """Return whether a limit on references may change.

    The disk limit decides how many samples are cached. The RAM limit does so only without a disk.
    """
    disk = before.ref.disk
    if not _caches_samples(before.plan, files):
        return True
    ram_alone = disk is not None and quantities.parse_size(disk, "--ref.disk") == 0
    return entry.name == "ref.budget" and not ram_alone


def _caches_samples(plan: PlanConfig, files: Sequence[str]) -> bool:
    """Return whether links cache samples. This imports torch."""
    plugins.load_all([file for file in files if Path(file).is_file()], quiet=True)
    import thinwire as tw

    named = [spec for spec in (plan.forward, plan.backward) if spec not in (BY_EPOCHS, "off")]
    try:
        return any(tw.scheme(spec).keyed is not None for spec in named)
    except tw.SpecError:  # a missing plugin, which the caller reports next
        return False


def _outdated(
    values: Mapping[str, Any], given: Mapping[str, Any], world_size: int | None
) -> list[str]:
    """Return the stored settings that were derived from settings that are now given again."""
    nproc, stages, per_rank = "nproc", "pipeline.stages", "pipeline.stages_per_rank"
    cuts, schedule = "pipeline.cuts", "pipeline.schedule"
    outdated: set[str] = set()
    if given.get("address", values.get("address")) is None:
        outdated |= {"machines"}
    if _SIDE_BY_SIDE & set(given):
        outdated |= {nproc, "parallel.shares"}
    if "nprocs" in given:
        outdated |= {nproc}
    if given.get("parallel.data") == 1:
        outdated |= set(_OF_REPLICAS)
    if given.get("link.transport", values.get("link.transport")) != values.get("link.transport"):
        outdated |= {nproc, per_rank}
    before = by_name.build(values)
    if given.get("parallel.pipeline", before.ranks) != before.ranks:
        outdated |= {nproc, stages, per_rank, cuts}
    now = _machines({**values, **given}) * ({**values, **given}.get(nproc) or 1)
    if nproc in given or _machines({**values, **given}) != (before.machines or 1):
        outdated |= {"nprocs"}
    if nprocs := given.get("nprocs", None if "nprocs" in outdated else before.nprocs):
        now = sum(parse_counts(nprocs, "nprocs"))
    if (world_size or now) != before.processes:
        outdated |= {nproc, stages, per_rank, cuts}
        if values.get(schedule) == "V1F1B":  # which other processes may have no stages for
            outdated |= {schedule}
    if stages in given:
        outdated |= {per_rank, cuts}
    if given.get(cuts) is not None:
        outdated |= {nproc, stages, per_rank}
    if per_rank in given or schedule in given:
        outdated |= {stages, per_rank, "pipeline.ahead"}
    if "pipeline.microbatch_tokens" in given:
        outdated |= {"pipeline.microbatches"}
    if "checkpoint.every" in given or given.get("checkpoint.copy_references") == "always":
        outdated |= {"checkpoint.keep_references"}
    if "train.epochs" in given:  # else the steps would go on replacing them
        outdated |= {"train.steps"}
    return sorted(outdated - set(given))

"""Decides which settings a resumed run may change: those that do not affect the training."""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from thinwire.app.config import by_name, chat_template, plugins, quantities
from thinwire.app.config.by_name import Setting
from thinwire.app.config.choices import Arrangement
from thinwire.app.config.config import BY_EPOCHS, JOINED, RULES, Config, ConfigError, PlanConfig
from thinwire.app.config.field import Role
from thinwire.app.config.given import Given
from thinwire.app.data.rules import rules_for_added_data
from thinwire.app.runs.run_info import RunInfo
from thinwire.app.runs.stored_run import StoredRun
from thinwire.app.runs.stored_settings import check_plugins, count_machines
from thinwire.utils.console.words import typed
from thinwire.utils.spec import respell_spec

_SECTIONS = ("pipeline", "link", "parallel", "plan", "checkpoint")
#: Beside the arrangement, these are of no use to a job that only reads a run.
_OF_TRAINING = (
    *("parallel.elastic", "parallel.sampling", "plan.auto"),
    *("threads", "export_to", "push", "log", "trace"),
)
#: The settings that do not hold for other data.
_OF_DATA = ("train.samples", "train.quick", "data.rules", "data.mix", "data.turns")


def load_to_resume(folder: Path, given: dict[str, Any], world_size: int | None) -> Config:
    """The settings of the run in ``folder`` with ``given`` ones, under their dotted names, instead.

    ``world_size`` is what torchrun set, None outside it. Raises ConfigError where a given one
    would change what is trained.
    """
    values = StoredRun(folder).read_values("--resume ")
    if "out" in given:
        raise ConfigError(f"--out doesn't go with --resume: the run stays in {folder}")
    if (file := given.get("data.chat_template")) is not None:
        if chat_template.read(file) != values.get("data.chat_template"):
            raise ConfigError(
                f"--data.chat-template is not the template of the run in {folder}, which can't "
                "change; leave it out, or begin a new run"
            )
        given = given | {"data.chat_template": values["data.chat_template"]}
    values["export_to"] = StoredRun(folder).find_export(values)
    before = by_name.build(values)
    for entry in iter_forbidden_changes(before, by_name.build(values | given)):
        raise ConfigError(
            f"--{entry.name} can't change in a resumed run, where it is "
            f"{typed(entry.get_value(before))}; "
            "begin a new run for that"
        )
    if "plugin" not in given:
        check_plugins(f"--resume {folder}", values.get("plugin", ()))
    arrangement = _adapt_arrangement(Arrangement.from_settings(values), before, given, world_size)
    values = by_name.select(values, ~Role.ARRANGEMENT)
    if given.get("parallel.data") == 1:
        values.pop("parallel.elastic", None)
    if "checkpoint.every" in given or given.get("checkpoint.copy_references") == "always":
        values.pop("checkpoint.keep_references", None)
    if "train.epochs" in given:  # else the steps would go on replacing them
        values.pop("train.steps", None)
    return by_name.build(values | arrangement.settings | given, Given().add(given))


def load_to_evaluate(folder: Path, given: dict[str, Any], generates: bool = False) -> Config:
    """The settings with which the run in ``folder`` is evaluated: all its stages in one process,
    unless more are asked for. Plugins that are given go beside those of the run that are still
    there, or instead of one of the same file name. Raises ConfigError where it is no run's folder.

    Machines that join keep the run's stages if they can. A job that ``generates`` text needs one
    stage in each process there.
    """
    values = StoredRun(folder).read_values()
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
    replica = Arrangement.from_settings(values).for_inference()
    replica = replace(replica, nproc=1, transport="memory", schedule="Interleaved1F1B")
    processes = (given.get("nproc") or 1) * _machines(given)
    if processes > 1:
        # Both schedules take any number of micro-batches.
        replica = replace(replica, transport="gloo", schedule="LoopedBFS")
    if (replica.stages or processes) % processes:  # The processes can't share the run's stages.
        replica = replace(replica, stages=processes, cuts=None, edges=None)
    if given.get("address") == JOINED:
        replica = _spread_stages(replica, folder, by_name.build(values), given, generates)
    return _build_for_inference(values | {"link.rate": "none"}, replica, given)


def _spread_stages(
    replica: Arrangement, folder: Path, before: Config, given: Mapping[str, Any], generates: bool
) -> Arrangement:
    """Spread the stages of a run over the machines that join."""
    replica = _place_one_stage_each(replica, folder, before, given)
    processes = replica.stages or 1
    if before.num_stages % processes or (generates and before.num_stages != processes):
        return replace(replica, edges=None)  # Those are links between other stages.
    if processes == before.ranks:  # The schedule decides which stages a process has.
        replica = replace(replica, schedule=before.pipeline.schedule)
    return replace(replica, stages=before.num_stages, cuts=before.pipeline.cuts)


def load_to_generate(folder: Path, given: dict[str, Any]) -> Config:
    """Return the settings for generating text with the run in ``folder``. Raises ConfigError.

    There is one replica with one stage in each process. By default, it has as many stages as in
    training.
    """
    values = StoredRun(folder).read_values()
    values |= _chosen(folder, values)
    values.pop("train.compile", None)  # Each new length of the cache would be compiled.
    before = by_name.build(values)
    if not given.get("plugin"):  # The run's codecs or its architecture may come from its own.
        given = given | {"plugin": tuple(file for file in before.plugin if Path(file).is_file())}
    replica = Arrangement.from_settings(values).for_inference()
    replica = replace(replica, schedule="GPipe")  # which takes any number of stages
    replica = _place_one_stage_each(replica, folder, before, given)
    return _build_for_inference(values, replica, given)


def _build_for_inference(
    stored: Mapping[str, Any], replica: Arrangement, given: Mapping[str, Any]
) -> Config:
    values = by_name.select(stored, ~Role.ARRANGEMENT)
    values = {name: value for name, value in values.items() if name not in _OF_TRAINING}
    return by_name.build({**values, **replica.settings, **given})


def _place_one_stage_each(
    replica: Arrangement, folder: Path, before: Config, given: Mapping[str, Any]
) -> Arrangement:
    """Return a replica with the processes and the cuts that give each process one stage."""
    machines = _machines(given)
    stages = 1 if before.model.kind == "seq2seq" else before.num_stages  # it answers as a whole
    counts = [given.get("nproc") or (stages if machines == 1 else 1)] * machines
    is_joined = given.get("address") == JOINED  # Only then may the machines' counts differ.
    if is_joined and machines == count_machines(before) and "nproc" not in given:
        # Each device takes what it has held in training.
        counts = [len(before.get_ranks(machine)) for machine in range(machines)]
    processes = sum(counts)
    cuts = None
    if processes == before.num_stages:
        cuts = before.pipeline.cuts
    elif processes == before.ranks > 1:
        cuts = _joined_cuts(folder, processes)
    replica = replace(replica, nproc=counts[0], stages=processes, cuts=cuts)
    if len({*counts}) == 1:
        return replica
    return replace(replica, nproc=None, nprocs=",".join(map(str, counts)))


def _joined_cuts(folder: Path, ranks: int) -> str | None:
    """Return cuts that give each rank one stage, with as many blocks as it had in several."""
    try:
        recorded = RunInfo.read_if_any(folder).machines["ranks"]
        blocks = [int(rank["blocks"]) for rank in recorded[: ranks - 1]]
    except (LookupError, TypeError, ValueError):  # Earlier releases did not record them.
        return None
    return ",".join(map(str, itertools.accumulate(blocks)))


def _chosen(folder: Path, values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the plan that a run has chosen with ``auto``, or to hold its bound."""
    if not (values.get("plan.auto") or values.get("plan.max_kl")):
        return {}
    plan = RunInfo.read_if_any(folder).plan
    found = {name: plan.get(name) for name in ("forward", "backward", "edges")}
    return {f"plan.{name}": text for name, text in found.items() if isinstance(text, str)}


def _classes_of(folder: Path, values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the classes of a trained classifier, since other data may order them differently."""
    is_classifier = values.get("model.kind") in ("classifier", "token-classifier")
    classes = StoredRun(folder).read_classes() if is_classifier else ()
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


def _adapt_arrangement(
    stored: Arrangement, before: Config, given: Mapping[str, Any], world_size: int | None
) -> Arrangement:
    """Return the ``stored`` arrangement without the choices that the ``given`` ones outdate."""
    asked = Arrangement.from_settings(given)
    now = stored.defer_to(given)  # Unlike ``asked``, this shows a setting that is given as none.
    machines = _machines(now.settings)
    is_spread = machines != (before.machines or 1)
    names_nproc = "nproc" in given
    if (asked.data or asked.tensor) and world_size is None and not names_nproc:
        asked = asked.fill(given, pipeline=before.ranks)  # more replicas like those before
    if is_spread and "nprocs" not in given and before.processes % machines == 0:
        asked = asked.fill(given, nproc=before.processes // machines)  # as many in all
    processes = machines * (asked.nproc or now.nproc or 1)
    if names_nproc or is_spread:
        stored = replace(stored, nprocs=None)
    processes = world_size or sum(stored.defer_to(given).processes) or processes

    if now.address is None:
        stored = replace(stored, machines=None)
    if asked.data or asked.tensor:
        stored = replace(stored, nproc=None, shares=None)
    if "nprocs" in given:
        stored = replace(stored, nproc=None)
    if asked.data == 1:
        stored = replace(stored, sync_every=None, sync_seconds=None, keep_going=None)
    if now.transport != stored.transport:
        stored = replace(stored, nproc=None, stages_per_rank=None)
    if processes != before.processes and stored.schedule == "V1F1B":
        stored = replace(stored, schedule=None)  # Other processes may have no stages for it.
    ranks = given.get("parallel.pipeline", before.ranks)
    if processes != before.processes or ranks != before.ranks:
        stored = replace(stored, nproc=None, stages=None, stages_per_rank=None, cuts=None)
    if asked.stages or now.stages != before.pipeline.stages:
        stored = replace(stored, stages_per_rank=None, cuts=None)
    if asked.cuts:
        stored = replace(stored, nproc=None, stages=None, stages_per_rank=None)
    names_per_rank = asked.stages_per_rank or now.stages_per_rank != before.pipeline.stages_per_rank
    if asked.schedule or names_per_rank:
        stored = replace(stored, stages=None, stages_per_rank=None, ahead=None, first_ahead=None)
    if "pipeline.microbatch_tokens" in given:
        stored = replace(stored, microbatches=None)
    return stored.defer_to(asked.settings)

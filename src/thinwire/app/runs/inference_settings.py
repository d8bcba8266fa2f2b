"""The settings with which a stored run is evaluated, exported or asked for text."""

from __future__ import annotations

import itertools
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from thinwire.app.config import by_name
from thinwire.app.config.choices import Arrangement
from thinwire.app.config.config import JOINED, Config
from thinwire.app.config.field import Role
from thinwire.app.runs.run_info import RunInfo
from thinwire.app.runs.stored_run import StoredRun
from thinwire.app.runs.stored_settings import count_machines, count_named_machines

#: Beside the arrangement, these are of no use to a job that only reads a run.
_OF_TRAINING = (
    *("parallel.elastic", "parallel.sampling", "plan.auto"),
    *("threads", "export_to", "push", "log", "trace"),
)
#: The settings that do not hold for other data.
_OF_DATA = ("train.samples", "train.quick", "data.mix", "data.turns", "data.encoding")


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
    else:
        StoredRun(folder).check_plugins()
    values |= _chosen(folder, values)
    given = {**given, "plugin": (*own, *plugins)}
    if "data.path" in given:  # others than those that were trained on
        values = {k: v for k, v in values.items() if k not in _OF_DATA}
        values |= _classes_of(folder, values)
        if values.get("data.validation") == 0:  # or nothing of them would be evaluated
            del values["data.validation"]
    replica = Arrangement.from_settings(values).for_inference()
    replica = replace(replica, nproc=1, transport="memory", schedule="Interleaved1F1B")
    processes = (given.get("nproc") or 1) * count_named_machines(given)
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
        StoredRun(folder).check_plugins(may_be_missing=True)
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
    machines = count_named_machines(given)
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
    blocks = StoredRun(folder).list_rank_blocks()
    if not blocks:
        return None
    return ",".join(map(str, itertools.accumulate(blocks[: ranks - 1])))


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

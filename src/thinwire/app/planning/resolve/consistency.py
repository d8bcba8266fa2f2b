"""Check that the settings of a run are consistent, before any process starts.

Every mistake raises a ``ConfigError`` of one line, which says what is wrong and what to change.
"""

from __future__ import annotations

import dataclasses
import os
from pathlib import Path

from thinwire.app.config import address, chat_template
from thinwire.app.config.by_name import DPO_SETTINGS, check_bounds, iter_settings, to_values
from thinwire.app.config.config import (
    BY_MODEL,
    KINDS,
    LANGUAGE,
    TEXTS,
    Config,
    ConfigError,
    PipelineConfig,
    get_kinds,
    parse_counts,
    shorten,
)
from thinwire.app.config.field import PROCESSES
from thinwire.app.config.plans import read_edges
from thinwire.app.config.quantities import get_latency, get_min_bytes, get_rate, parse_size
from thinwire.app.planning.resolve import device, replication
from thinwire.app.planning.resolve.replication import V_SHAPED
from thinwire.app.runs.adapter_config import NO_NEW_TOKENS
from thinwire.app.tasks.base import Task
from thinwire.app.tasks.registry import task_of
from thinwire.utils.console.words import counted, listed, typed

ONE_STAGE_A_RANK = ("GPipe", "1F1B")  # torch drives these two with a single local stage
#: These work through micro-batches in rounds.
ROUNDS = ("Interleaved1F1B", "InterleavedZeroBubble", "Ahead1F1B")
#: These need a micro-batch for each stage.
_NEEDS_FULL_PIPELINE = ("1F1B", "InterleavedZeroBubble", "ZBV")


def complete_config(config: Config, world_size: int | None = None) -> Config:
    """Validate all settings, and return ``config`` with nproc and the stage counts filled in.

    ``world_size`` is the value that torchrun has set, or None without torchrun. Launchers call
    ``resolve.resolve``, which also expands aliases and checks codec strings. Raises ConfigError.
    """
    config = _expand_inprocess(config)
    task = task_of(config)
    _check_numeric_settings(config, task)
    _check_paths(config, task)
    config = _fill_in_machines(config, world_size)
    _check_task_settings(config)
    _check_dpo_settings(config)
    config = chat_template.inline_template(config)
    task.check_config(config)
    requested_pipeline = config.pipeline
    config = _fill_in_schedule(_fill_in_stages(config, world_size, task), requested_pipeline, task)
    replication.check_replicas(config)
    _check_pipeline(config, task)
    _check_edges(config)
    _check_push(config)
    get_rate(config.link)
    get_latency(config.link)
    for name, size in (("--ref.budget", config.ref.budget), ("--ref.disk", config.ref.disk)):
        if size is not None:
            parse_size(size, name)
    get_min_bytes(config)
    device.check_device_name(config.device)
    if world_size is None:
        local_ranks = len(config.get_ranks(0))
    else:
        local_ranks = int(os.environ.get("LOCAL_WORLD_SIZE", "1"))
    task.check_size(config, local_ranks)
    return config


def complete_layout(config: Config, world_size: int | None = None) -> Config:
    """Do only that part of ``complete_config`` which concerns processes, stages and schedule.

    It reads no file and imports no torch, so it can be tried many times. Raises ConfigError.
    """
    check_bounds(to_values(config))
    task = task_of(config)
    config = _fill_in_machines(_expand_inprocess(config), world_size)
    config = _fill_in_schedule(_fill_in_stages(config, world_size, task), config.pipeline, task)
    replication.check_shares(config)
    _check_pipeline(config, task)
    _check_edges(config)
    return config


def _expand_inprocess(config: Config) -> Config:
    if not config.parallel.inprocess:
        return config
    return dataclasses.replace(
        config,
        parallel=dataclasses.replace(config.parallel, inprocess=False),
        link=dataclasses.replace(config.link, transport="memory"),
    )


def _fill_in_stages(config: Config, world_size: int | None, task: Task) -> Config:
    """Fill in the processes per machine and the stages, and make paths absolute."""
    machines = config.machines or 1
    pipeline = config.pipeline
    in_memory = config.link.transport == "memory"
    per_rank = pipeline.stages_per_rank or (2 if pipeline.schedule in V_SHAPED else 1)
    cut_stages = _count_cut_stages(config, task)
    default_ranks = max(1, machines // config.pipelines) if machines > 1 else 2
    if cut_stages is not None:
        default_ranks = max(1, cut_stages // per_rank)
    ranks = _ranks_per_replica(config, world_size, 1 if in_memory else default_ranks)
    processes = ranks * config.pipelines
    if world_size is None and config.nprocs is None and processes > machines * PROCESSES.most:
        raise ConfigError(
            f"parallel.data × parallel.tensor × parallel.pipeline is {processes} processes, but a "
            f"machine starts at most {PROCESSES.most}"
        )
    if processes % machines and config.nprocs is None:
        raise ConfigError(
            f"{counted(processes, 'process')} can't be shared by {machines} machines alike; set "
            "--nproc, the processes of each machine, or change the number of machines or replicas"
        )
    stages = pipeline.stages or cut_stages
    stages = stages or (2 if in_memory and per_rank == 1 else ranks * per_rank)
    if stages % ranks == 0 and pipeline.stages_per_rank is None:
        per_rank = stages // ranks
    folder = config.checkpoint.dir
    return dataclasses.replace(
        config,
        nproc=None if config.nprocs else processes // machines,
        parallel=dataclasses.replace(config.parallel, pipeline=None),  # nproc replaces it
        checkpoint=dataclasses.replace(
            config.checkpoint,
            dir=None if folder is None else str(Path(folder).absolute()),  # wherever it is resumed
        ),
        plugin=tuple(str(Path(file).absolute()) for file in config.plugin),
        pipeline=dataclasses.replace(pipeline, stages=stages, stages_per_rank=per_rank),
    )


def _fill_in_schedule(config: Config, requested: PipelineConfig, task: Task) -> Config:
    """Fill in the default schedule if none was set.

    Also record whether a V schedule with two stages per process may still replace it.
    """
    if requested.schedule != BY_MODEL:
        return config
    has_stages = requested.stages or requested.cuts or requested.stages_per_rank or requested.ahead
    name = "Ahead1F1B" if 1 < config.ranks == config.num_stages else "Interleaved1F1B"
    is_counted = requested.microbatch_tokens is None
    needs_rounds = name != "Ahead1F1B" and is_counted
    if needs_rounds and not _has_equal_rounds(requested.microbatches, config.ranks):
        name = "LoopedBFS"
    pipeline = dataclasses.replace(config.pipeline, schedule=name)
    is_open = config.ranks > 1 and (not has_stages or config.num_stages == 2 * config.ranks)
    try:
        doubled = dataclasses.replace(pipeline, stages=2 * config.ranks)
        task.check_stages(dataclasses.replace(config, pipeline=doubled))
    except ConfigError:
        is_open = False
    return dataclasses.replace(config, pipeline=dataclasses.replace(pipeline, is_open=is_open))


def _fill_in_machines(config: Config, world_size: int | None) -> Config:
    """Fill in the number of machines if they connect by ``--address``, else clear both settings."""
    if world_size is None and config.address is None and (config.machines or 1) > 1:
        raise ConfigError(
            f"--machines {config.machines} have to meet: set --address to the name or the IP "
            "address of one of them"
        )
    if world_size is not None or config.address is None or config.machines == 1:
        return dataclasses.replace(config, machines=None, address=None)
    address.parse(config.address)
    if config.link.transport == "memory":
        raise ConfigError(
            "link.transport memory keeps all stages in one process; leave it out, or --address"
        )
    return dataclasses.replace(config, machines=config.machines or 2)


def _ranks_per_replica(config: Config, world_size: int | None, default: int) -> int:
    """Return the number of processes per replica: as set, by the total number, or ``default``."""
    ranks = config.parallel.pipeline
    replicas = config.pipelines
    process_count = world_size or (config.processes if config.nproc or config.nprocs else None)
    if process_count is None:
        return ranks or default
    if process_count == replicas * (ranks or process_count // replicas):
        return process_count // replicas
    if config.parallel.tensor > 1:
        raise ConfigError(
            f"{counted(process_count, 'process')} are not parallel.data × parallel.tensor × "
            f"parallel.pipeline; start {replicas * (ranks or 1)}{'' if ranks else ' or a multiple'}"
        )
    counts = f"{counted(process_count, 'process')} for {counted(replicas, 'replica')}"
    if ranks is None:
        raise ConfigError(f"{counts}: set --parallel.data to a divisor of {process_count}")
    raise ConfigError(
        f"{counts} of {ranks}; {ranks * replicas} are needed, set --parallel.data or --nproc"
    )


def _check_numeric_settings(config: Config, task: Task) -> None:
    check_bounds(to_values(config))
    if config.data.validation_path is not None and KINDS[config.model.kind] == LANGUAGE:
        raise ConfigError(
            f"data.validation is {config.data.validation}; with model.kind {config.model.kind} it "
            "is the fraction to keep for validation, as 0.05"
        )
    if config.data.validation == 0 and KINDS[config.model.kind] not in TEXTS:
        raise ConfigError(f"data.validation is 0; keep some {task.noun} for validation, as 0.05")


def _check_push(config: Config) -> None:
    if config.push is not None and config.export_to is None:
        raise ConfigError("--push uploads the folder of --export-to; name one")


def _check_task_settings(config: Config) -> None:
    """Raise ConfigError for settings that don't apply to the model's kind."""
    kind = config.model.kind
    for entry in iter_settings():
        value = entry.get_value(config)
        if not entry.applies_to(kind) and value != entry.default:
            kinds = listed(get_kinds(entry.tasks or ()))
            shown = typed(value) if isinstance(value, bool) else shorten(value)
            raise ConfigError(
                f"--{entry.name} {shown} is a setting of {kinds}, but model.kind is "
                f"{kind}; leave it out or change --model.kind"
            )


def _check_dpo_settings(config: Config) -> None:
    """Raise ConfigError if DPO lacks adapters, or if its settings are given without it."""
    lora = config.lora
    if not config.train.dpo:
        for entry in iter_settings():
            if entry.name in DPO_SETTINGS and entry.get_value(config) != entry.default:
                raise ConfigError(
                    f"--{entry.name} {entry.get_value(config)} is a setting of DPO; add --dpo, "
                    "or leave it out"
                )
    elif lora.rank is None:
        raise ConfigError(
            "--dpo trains only adapters, since the frozen weights are its reference; set "
            "--lora.rank 16"
        )
    elif lora.tokens is not None and lora.adapter is None:
        raise ConfigError(NO_NEW_TOKENS)


def _check_paths(config: Config, task: Task) -> None:
    for name, value, expected in (
        ("data.path", config.data.path, task.path_help),
        ("data.validation", config.data.validation_path, "a file, or a fraction as 0.05"),
        ("export_to", config.export_to, "a new folder"),
        ("out", config.out, "a new folder"),
        ("checkpoint.dir", config.checkpoint.dir, "a folder"),
        *[("plugin", file, "a Python file") for file in config.plugin],
    ):
        if value == "":
            raise ConfigError(f"--{name} is empty; name {expected}")
        if value is not None and "\0" in value:
            raise ConfigError(f"--{name}: no path has a NUL character, as {value!r} has")
        if value is not None and any("\ud800" <= c <= "\udfff" for c in value):
            raise ConfigError(f"--{name}: {value} is not UTF-8; rename it")


def _count_cut_stages(config: Config, task: Task) -> int | None:
    """Return the number of stages that ``pipeline.cuts`` makes; None if it is not set."""
    cuts = config.pipeline.cuts
    stages = config.pipeline.stages
    if cuts is None:
        return None
    count = len(task.parse_cuts(config)) + 1
    if stages not in (None, count):
        raise ConfigError(
            f"pipeline.cuts {cuts} makes {count} stages, but pipeline.stages is {stages}; leave "
            "one of them out"
        )
    return count


def _check_pipeline(config: Config, task: Task) -> None:
    pipeline = config.pipeline
    nproc = config.ranks
    stages = config.num_stages
    name = pipeline.schedule
    count = pipeline.microbatches
    if config.link.transport == "memory" and nproc != 1:
        raise ConfigError(
            f"link.transport memory keeps all stages in one process, but nproc is {nproc}; "
            "leave --nproc out or use --link.transport gloo"
        )
    if stages != nproc * (pipeline.stages_per_rank or 1):
        current = f"pipeline.stages {stages}"
        fix = "--pipeline.stages to a multiple of --nproc"
        if pipeline.cuts is not None:
            current = f"{counted(stages, 'stage')} by pipeline.cuts"
            fix = f"--nproc {stages}"
        raise ConfigError(
            f"{current} on {counted(nproc, 'process')} with {pipeline.stages_per_rank} a process "
            f"doesn't come out even; set {fix}"
        )
    task.check_stages(config)
    if pipeline.ahead is not None and name != "Ahead1F1B":
        raise ConfigError(
            f"pipeline.ahead is the depth of Ahead1F1B, but pipeline.schedule is {name}; set "
            "--pipeline.ahead none"
        )
    if name in V_SHAPED and stages != 2 * nproc:
        raise ConfigError(
            f"pipeline.schedule {name} needs two stages a process, {2 * nproc} for "
            f"{counted(nproc, 'process')}, but pipeline.stages is {stages}"
        )
    if name in ONE_STAGE_A_RANK and stages != nproc:
        raise ConfigError(
            f"pipeline.schedule {name} runs one stage a process, but {stages} stages are on "
            f"{nproc}; use --pipeline.schedule Interleaved1F1B"
        )
    if config.train.recompute_above is not None:
        parse_counts(config.train.recompute_above, "train.recompute-above")
    if pipeline.microbatch_tokens is not None:  # Any number of them suits any schedule.
        return
    rows = min(config.shares) if stages > 1 else config.replica_batch
    if rows < count:
        replicas = config.parallel.data
        replica_text = f" for each of {replicas} replicas" if replicas > 1 else ""
        raise ConfigError(
            f"train.batch {config.train.batch} can't be cut into {counted(count, 'micro-batch')}"
            f"{replica_text}; raise --train.batch or set --pipeline.microbatches {max(1, rows)}"
        )
    _check_microbatches(name, rows, count, stages, nproc)


def _check_edges(config: Config) -> None:
    last = max(read_edges(config.plan.edges or ""), default=-1)
    count = config.num_stages - 1
    if last >= count:
        raise ConfigError(
            f"--plan.edges names edge {last}; a pipeline of {counted(count + 1, 'stage')} has "
            f"{counted(count, 'edge')}, from 0 on"
        )


def _check_microbatches(schedule: str, rows: int, count: int, stages: int, nproc: int) -> None:
    if schedule in _NEEDS_FULL_PIPELINE and count < stages:
        counts = f"{counted(count, 'micro-batch')} for {counted(stages, 'stage')}"
        setting = "--train.batch" if rows < stages else "--pipeline.microbatches"
        raise ConfigError(
            f"{counts}: {schedule} needs at least as many; "
            f"raise {setting} to {stages} or use --pipeline.schedule GPipe"
        )
    needs_rounds = schedule in ROUNDS and (schedule != "Ahead1F1B" or stages > nproc)
    if needs_rounds and not _has_equal_rounds(count, nproc):
        suggested = next(n for n in range(count, 0, -1) if _has_equal_rounds(n, nproc))
        raise ConfigError(
            f"pipeline.schedule {schedule} on {counted(nproc, 'process')} can't run {count} "
            f"micro-batches in equal rounds; set --pipeline.microbatches {suggested}"
        )


def _has_equal_rounds(microbatches: int, ranks: int) -> bool:
    return microbatches % max(1, microbatches // ranks) == 0

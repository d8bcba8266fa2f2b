"""``thinwire plan MODEL DATA``: arrange the run of ``finetune`` on machines that are not there."""

from __future__ import annotations

import copy
import dataclasses
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch

from thinwire.app.config.config import Config, ConfigError, ResolvedConfig
from thinwire.app.config.field import Role
from thinwire.app.config.requests import ArrangeRequest
from thinwire.app.jobs.arrange import Choice, Way, search_arrangement
from thinwire.app.planning.arrange import fitting, report
from thinwire.app.planning.arrange.candidates import Candidate
from thinwire.app.planning.arrange.search import Search
from thinwire.app.planning.estimate import cache_room, disk, storage
from thinwire.app.planning.estimate.card_times import estimate_block_times
from thinwire.app.planning.estimate.images import estimate_encoding
from thinwire.app.planning.estimate.loading import estimate_loading_seconds
from thinwire.app.planning.measure.absent import Copies, DataSheets
from thinwire.app.planning.resolve.budgets import is_caching_budget
from thinwire.app.planning.resolve.images import check_image_settings
from thinwire.app.planning.resolve.resolve import resolve
from thinwire.app.planning.threads import count_idle_threads
from thinwire.app.tasks.base import Data, share_models
from thinwire.app.tasks.pretrained.texts import Texts
from thinwire.app.tasks.registry import task_of
from thinwire.pipeline.single_process import process_group
from thinwire.utils.console.screen import console
from thinwire.utils.weight_formats import FORMATS


@share_models()
def forecast_run(request: ArrangeRequest, surveyor: Copies, scratch: Path) -> dict[str, Any]:
    """Return the plan of a run as JSON values.

    ``thinwire plan`` adds the keys from ``machines`` on.

    Keys:
        nf4: The alternative with weights in NF4, with the ``option`` that chooses it. It is null
            unless the plan has int6 or int5.
        fits, error: Whether the run fits. If it does not, there is no other key than the error.
        model_kind, dtype, lora_targets, trained_parameters: The model as it would be trained.
        batch, batch_counts: The size of a batch, and whether it counts a ``sample`` or a ``pair``.
        chosen, alone, all: The arrangement to take, those on single machines, and the fastest one
            on all machines. Each has its ``kind``, ``machines``, ``weights``, ``hours`` and the
            memory of its ``devices``. ``float32_hours`` is the time if its cards have to change
            from float16 to float32, or null if none of ``--cards`` can.
        images: Their ``count`` and ``tokens``, and the ``hours``, ``memory_bytes`` and
            ``disk_bytes`` that it takes to encode them. It is null without images.
        model_bytes, download_bytes: The size of the model's files, and the part that this computer
            lacks.
        others_weight_bytes: The weights that the other machines hold.
        machine_download_bytes: The bytes that each machine downloads for its stages if its cache is
            empty. The first one fetches more while it waits, and the rest for a merged export.
        loading_seconds: The time in which the slowest machine reads and quantizes its weights, at
            each start of a command. The ``hours`` leave it out.
        checkpoint_bytes, reference_bytes: The most disk space for checkpoints with the result, and
            for cached activations.
        export_bytes, merged_bytes: The size of an export as GGUF in ``q8_0``, and of one in
            float32.
        free_disk_bytes: This computer's free disk space, which is assumed for all machines.
        more_disk: If caching all samples would save time, the ``bytes`` that each machine lacks,
            the ``ref_disk`` to set, and the ``hours`` then.
        is_sampled: Whether the numbers come from a sample of large data.
        machines, cards, from_data_sheets, notes: The machines and cards that were assumed, whether
            their speeds come from data sheets, and the other assumptions.
        command: The ``finetune`` command that starts the run.

    Raises:
        ConfigError: The run does not fit, or a setting is invalid.
    """
    config = resolve(request.compose_survey())
    torch.set_num_threads(count_idle_threads(config))
    data = task_of(config).load_data(config.with_sampled_data(), scratch)
    check_image_settings(ResolvedConfig.freeze(config, machines=len(surveyor.machines.sites)), data)
    with process_group():
        choice = _arrange(config, data, surveyor, request)
        _, fit, search, _, _, candidates = choice
        # The user is yet to choose the machine that starts the run.
        best = report.choose_first_machine(search, candidates, choice.best)
        in_nf4 = choice.in_nf4 and _describe_nf4(choice.in_nf4, surveyor)
        more_disk = _describe_more_disk(search, candidates, best, surveyor)
        alone = _list_single_machines(choice, surveyor)
        if not alone:
            alone = _arrange_largest_alone(config, data, choice, surveyor, request)
    machines = len(search.sites.machines)
    on_all = [x for x in (best, *candidates) if len(x.count_processes(search.sites)) == machines]
    on_all = [x for x in on_all if x.every <= 1 or search.fixed.every]
    files = disk.measure_model_files(config.model.source)
    model_bytes = None if files is None else sum(files.sizes.values())
    blocks = _list_blocks_by_machine(search, best)
    tower = data.images.table.interface.weights if data.images else ()
    downloads = files and [disk.measure_download(fit, files, x, tower) for x in blocks]
    # The batch is no option of a candidate, since the run chooses it by its stages.
    sized = dataclasses.replace(fit.recipe, batch=request.recipe.batch).apply_accumulation(config)
    changes = fitting.list_changes(request.recipe, sized)
    first = search.sites.sites[best.layout.order[0]]
    return report.results_to_dict(search, candidates, best, changes) | {
        "fits": True,
        "is_sampled": isinstance(data, Texts) and data.train.is_sampled,
        "model_kind": fit.config.model.kind,
        "dtype": fit.config.model.dtype,
        "batch": search.work.batch,
        "batch_counts": fit.work.sample_noun,
        "lora_targets": fit.config.lora.targets if fit.config.lora.rank else None,
        "trained_parameters": fit.work.parameters,
        "chosen": _describe_way(fit, search, best, surveyor),
        "nf4": in_nf4,
        "alone": alone,
        "all": _describe_way(fit, search, on_all[0], surveyor) if on_all else None,
        "model_bytes": model_bytes,
        "loading_seconds": estimate_loading_seconds(fit, blocks, model_bytes),
        "download_bytes": files and files.lacking,
        "machine_download_bytes": downloads,
        "others_weight_bytes": sum(search.work.blocks[i].weights for x in blocks[1:] for i in x),
        "checkpoint_bytes": cache_room.estimate_checkpoint_bytes(fit.config, fit.model),
        "export_bytes": cache_room.estimate_export_bytes(fit.model),
        "merged_bytes": 4 * fit.model.num_parameters,
        "free_disk_bytes": search.room and search.room.spaces[0].disk,
        "reference_bytes": _count_reference_bytes(search, best),
        "more_disk": more_disk,
        "images": data.images and estimate_encoding(fit, data.images, first),
    }


def _count_reference_bytes(search: Search, candidate: Candidate) -> int:
    """Return the most bytes of cached activations on the disk of one machine."""
    if search.room is None or not storage.has_references(candidate.plan[0]):
        return 0
    holders = search.list_holders(candidate)
    return round(
        candidate.cached * search.room.count_disk_bytes(holders, candidate.layout.replicas)
    )


def _describe_more_disk(
    search: Search, candidates: Sequence[Candidate], best: Candidate, surveyor: Copies
) -> dict[str, Any] | None:
    """Return the disk space for all references, and the hours then; None if it gains nothing."""
    room = search.room
    if room is None or not any(is_caching_budget(forward) for forward, _ in search.plans):
        return None
    pipelines = ((search.list_holders(x), x.layout.replicas) for x in candidates if x.cuts)
    if all(room.estimate_share(*ranks) == 1 for ranks in pipelines):  # This spares a search.
        return None
    roomy = copy.copy(search)
    roomy.room = None
    way = roomy.reconsider([x for x in candidates if x.layout.order[0] == best.layout.order[0]])
    if not is_caching_budget(way.plan[0]) or way.seconds >= best.seconds:
        return None
    ranks = roomy.list_holders(way), way.layout.replicas
    lacking = room.count_lacking_bytes(*ranks)
    limit = room.suggest_limit(*ranks)
    if not lacking and limit is None:
        return None
    return {
        "bytes": {surveyor.machines.sites[k].name: nbytes for k, nbytes in lacking.items()},
        "ref_disk": limit,
        "hours": way.seconds / 3600,
    }


def _arrange(config: Config, data: Data, surveyor: Copies, request: ArrangeRequest) -> Choice:
    choice = search_arrangement(config, data, surveyor, request, console(True, quiet=True))
    assert choice is not None  # This is the first rank.
    return choice


def _describe_way(
    fit: fitting.SizedRun, search: Search, candidate: Candidate, surveyor: Copies
) -> dict[str, Any]:
    sites = search.sites
    used = [sites.sites[k] for k in candidate.layout.order]
    needs = search.balancer.rank_memory(candidate)
    return {
        "kind": candidate.kind,
        "machines": [surveyor.machines.sites[k].name for k in candidate.count_processes(sites)],
        "weights": fitting.describe_weights(fit.config),
        "hours": candidate.seconds / 3600,
        "float32_hours": _estimate_float32_hours(fit, search, candidate, surveyor),
        "devices": [
            {"name": site.name, "needs": need.total, "has": site.memory}
            for site, need in zip(used, needs, strict=True)
        ],
    }


def _describe_nf4(way: Way, surveyor: Copies) -> dict[str, Any]:
    """Describe the run in NF4, with the option that chooses it."""
    fit, search, best = way
    best = report.choose_first_machine(search, search.add_other_starts([best]), best)
    return _describe_way(fit, search, best, surveyor) | {"option": report.NF4_OPTION}


def _estimate_float32_hours(
    fit: fitting.SizedRun, search: Search, candidate: Candidate, surveyor: Copies
) -> float | None:
    """Return the hours of a run whose cards in float16 fall back to float32, if it has any."""
    sites = [*search.sites.sites]
    in_float16 = [k for k in candidate.layout.order if sites[k].arithmetic.dtype == "float16"]
    if not in_float16 or not isinstance(surveyor, DataSheets):
        return None
    if not fit.config.uses_fastest_dtype:  # A precision that the user has given is kept.
        return None
    for k in in_float16:
        times = estimate_block_times(fit, surveyor.cards[k], "float32")
        sites[k] = dataclasses.replace(sites[k], times=times)
    slowed = dataclasses.replace(search.sites, sites=sites)
    # A run keeps its arrangement when it falls back, so no other one is searched for.
    fallback = Search(
        search.work, slowed, search.plans, fixed=search.fixed, costs=search.costs, room=search.room
    )
    return fallback.simulate_run(candidate).seconds / 3600


def _list_single_machines(choice: Choice, surveyor: Copies) -> list[dict[str, Any]]:
    """Describe the run on each machine that holds it alone."""
    ways: dict[int, Candidate] = {}
    for candidate in (choice.best, *choice.candidates):
        first, *others = candidate.count_processes(choice.search.sites)
        if not others and candidate.every <= 1:
            ways.setdefault(first, candidate)
    return [_describe_way(choice.fit, choice.search, ways[k], surveyor) for k in sorted(ways)]


def _arrange_largest_alone(
    config: Config, data: Data, choice: Choice, surveyor: Copies, request: ArrangeRequest
) -> list[dict[str, Any]]:
    """Describe the run on the machine with the most memory, where narrower weights may fit."""
    sites = choice.search.sites
    memories = [sum(sites.sites[k].memory for k in machine) for machine in sites.machines]
    work = choice.fit.work
    frozen = sum(block.weights - block.tables - 4 * block.parameters for block in work.blocks)
    form = FORMATS.get(choice.fit.config.model.dtype)
    # The weights take at least so much in NF4, which spares a large model a long search.
    if form and frozen * FORMATS["nf4"].bits / form.bits > max(memories):
        return []
    largest = surveyor.select_machine(memories.index(max(memories)))
    kept = request.arrangement.select(Role.MEMORY | Role.SCHEDULE | Role.CODECS)
    try:
        alone = _arrange(config, data, largest, dataclasses.replace(request, arrangement=kept))
    except ConfigError:
        return []
    ways = [_describe_way(alone.fit, alone.search, alone.best, largest)]
    if alone.in_nf4:
        ways.append(_describe_way(*alone.in_nf4, largest))
    return ways


def _list_blocks_by_machine(search: Search, candidate: Candidate) -> list[list[int]]:
    """Return the blocks that the ranks of each machine hold."""
    machines: list[list[int]] = []
    ranks = zip(candidate.layout.order, search.balancer.list_spans(candidate), strict=True)
    for site, spans in ranks:
        if not search.sites.sites[site].index:
            machines.append([])
        machines[-1] += [block for blocks in spans for block in blocks]
    return machines

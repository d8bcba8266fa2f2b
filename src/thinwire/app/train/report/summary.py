"""``summary.json``: the settings, results, traffic and bottleneck of a run."""

from __future__ import annotations

import dataclasses
import math
from typing import TYPE_CHECKING, Any

import torch

from thinwire import ranks
from thinwire.app.config.config import Config
from thinwire.app.planning.estimate import memory
from thinwire.app.runs.checkpoint.manifest import software_versions
from thinwire.app.train.report import step_costs
from thinwire.app.train.report.journal import Journal
from thinwire.app.train.report.timeline import estimate_microbatch_sizes
from thinwire.app.train.report.traffic import gather_reference_reports, gather_traffic
from thinwire.app.train.token_digests import hash_split

if TYPE_CHECKING:
    from thinwire.app.train.build import Run


def build_summary(run: Run, journal: Journal, scores: dict[str, float]) -> dict[str, Any]:
    """Return the summary of a finished run (collective)."""
    config = run.config
    data = run.data
    unit = run.task.unit
    per_rank = ranks.gather_json(journal.clock.seconds_by_activity())
    cached = gather_reference_reports(run)
    held = memory.gather_memory_stats(run.need, run.place.device)
    sent = gather_traffic(run, all_pipelines=True)  # last, since the gathers above count as traffic
    links = sent.links
    hops = len({link["edge"] for link in links})
    timed = journal.clock.steps  # a run resumed on other processes is timed from there on
    latency_s = run.machines.latency or 0.0
    bandwidth = run.machines.bandwidth
    sending_s = 8 * sent.total["sent_bytes"] / bandwidth if bandwidth else math.inf
    sizes = estimate_microbatch_sizes(run)
    costs = step_costs.compute_step_costs(
        per_rank, timed, hops, config, latency_s, sizes, sending_s, journal.depth
    )
    train_s = per_rank[0]["step_s"]
    coded = links + sent.exchanges + sent.tensor_parallel
    flag = step_costs.suggest_flag(costs, coded, config, journal.depth)
    replicas = _summarize_replicas(run, journal)
    best: dict[str, Any] = {}
    if journal.best.step:
        best = {"best_step": journal.best.step, "planned_steps": run.steps}
        if not config.train.keeps_best:  # ``best_step`` always names the run's model.
            lowest = {"step": journal.best.step, "samples": len(run.samples.validation)}
            best |= {"best_step": journal.step, "lowest_validation": lowest}
    images = run.encoding and {"encoded": run.encoding.encoded, "seconds": run.encoding.seconds}
    return {
        "train_loss": journal.loss,
        **{f"train_{name}": value for name, value in journal.metrics.items()},
        **scores,
        **replicas,
        **_gather_halp_saturation(run),
        **({"ahead": journal.depth} if journal.depth else {}),
        f"{unit}_per_s": journal.clock.processed / train_s,
        "step_ms_median": journal.clock.median_ms,
        "train_s": train_s,
        "steps": journal.step,
        "skipped_steps": _count_skipped_steps(run, journal),
        "epochs": math.ceil(journal.step / run.steps_per_epoch),
        **best,
        unit: journal.tokens,
        "links": links,
        "exchanges": sent.exchanges,
        **({"tensor": sent.tensor_parallel} if sent.tensor_parallel else {}),
        "bits_per_value": {d: mean_bits_per_value(links, d) for d in ("forward", "backward")},
        "references": cached,
        "control": sent.control,
        "traffic": sent.total,
        "bound": {
            **dataclasses.asdict(costs),
            "by": costs.bottleneck,
            "next": flag,
            "sentence": step_costs.describe_bottleneck(costs, coded, config, flag),
            "brief": step_costs.summarize_bottleneck(costs, coded, run.steps, config, flag),
        },
        "memory": held,
        "busy": [min(1.0, rank["compute_s"] / rank["step_s"]) for rank in per_rank],
        "cpu": cpu_costs_per_step(per_rank, timed),
        "checkpoints": dataclasses.asdict(journal.checkpoints),
        "data": {
            "source": data.source,
            "sha256": data.sha256,
            "validation_digest": hash_split(config, data, "val"),
            "left_out": [item.to_json() for item in data.left_out],
            "notes": [*data.notes],
            **data.statistics,
        },
        **({"images": images} if images else {}),
        "prefix_saving": run.microbatching.sharing.saving,
        "parameters": run.model.num_parameters,
        "seed": config.train.seed,
        "threads": torch.get_num_threads(),
        "versions": software_versions(),
        "config": _list_settings(config),
    }


def _count_skipped_steps(run: Run, journal: Journal) -> int:
    """Return how many steps were not finite. With local steps, each replica skips its own."""
    skipped = journal.health.skipped
    # An elastic replica has a summary of its own.
    if run.replicas.reducer is not None or run.config.parallel.elastic:
        return skipped
    return int(sum(run.replicas.gather(skipped)))


def _gather_halp_saturation(run: Run) -> dict[str, float]:
    """Return the largest share of a rank's values that saturated HALP's grid."""
    optimizer: Any = run.optimizer
    if not hasattr(optimizer, "saturation"):
        return {}
    optimizer.steps = run.steps  # a resumed run may have taken none
    return {"saturation": max(ranks.gather_json(optimizer.saturation))}


def _summarize_replicas(run: Run, journal: Journal) -> dict[str, Any]:
    """Return the divergence of replicas, the lost ones, and the steps of each, where they apply."""
    fields: dict[str, Any] = {
        "replicas_apart": run.replicas.divergence,
        "lost_replicas": run.replicas.lost,
    }
    if run.config.parallel.sync_seconds is not None:
        fields["replica_steps"] = run.replicas.gather(journal.clock.steps)
    return {name: value for name, value in fields.items() if value}


def mean_bits_per_value(links: list[dict[str, Any]], direction: str) -> float | None:
    """Return the bits per value in one direction over the run, with first visits and headers."""
    counted_links = [link for link in links if link["direction"] == direction and link["values"]]
    if not counted_links:
        return None
    sent = sum(link["payload_bytes"] + link["header_bytes"] for link in counted_links)
    return float(8 * sent / sum(link["values"] for link in counted_links))


def cpu_costs_per_step(per_rank: list[dict[str, float]], steps: int) -> list[dict[str, float]]:
    """Return each rank's CPU time per step, and the share of compression in it."""
    return [
        {
            "step_ms": 1e3 * rank["cpu_s"] / steps,
            "codec_ms": 1e3 * rank["codec_s"] / steps,
            "codec_share": rank["codec_s"] / rank["cpu_s"],
        }
        for rank in per_rank
    ]


def _list_settings(config: Config) -> dict[str, Any]:
    """Return the settings by section, without the fields that only say where they come from."""
    sections = dataclasses.asdict(config)
    del sections["given"]
    del sections["model"]["kept"]
    return sections

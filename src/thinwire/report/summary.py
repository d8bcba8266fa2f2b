"""``summary.json``: what a run was, what it reached, what it sent and what bounded it."""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING, Any

import torch

from thinwire import ranks
from thinwire.checkpoint.manifest import versions
from thinwire.planning import memory
from thinwire.report.journal import Journal
from thinwire.report.step_costs import bound_sentence, brief, next_flag, step_costs
from thinwire.report.traffic import references, traffic

if TYPE_CHECKING:
    from thinwire.train.build import Run


def summarise(run: Run, journal: Journal, reached: dict[str, float]) -> dict[str, Any]:
    """The summary of a run that has ended; gathers counters, so all ranks call it."""
    data, unit = run.data, run.task.unit
    per_rank, remembered = journal.clock.of_all_ranks(), references(run)
    held = memory.facts(run.need, run.place.device)
    sent = traffic(run, everywhere=True)  # last, since what ranks tell each other counts too
    links = sent.links
    hops = len({link["edge"] for link in links})
    timed = journal.clock.steps  # a run resumed on other processes is timed from there on
    pipeline = dataclasses.replace(run.config.pipeline, ahead=journal.depth)
    config = dataclasses.replace(run.config.draft(), pipeline=pipeline)
    costs = step_costs(per_rank, timed, hops, config)
    train_s = per_rank[0]["step_s"]
    coded = links + sent.exchanges + sent.sums
    replicas = _of_replicas(run, journal)
    return {
        "train_loss": journal.loss,
        **reached,
        **replicas,
        **_saturation(run),
        **({"ahead": journal.depth} if journal.depth else {}),
        f"{unit}_per_s": journal.clock.tokens / train_s,
        "step_ms_median": journal.clock.median_ms,
        "train_s": train_s,
        "steps": journal.step,
        "epochs": -(-journal.step // run.steps_per_epoch),
        **(
            {"best_step": journal.best.step, "planned_steps": run.steps}
            if journal.best.step
            else {}
        ),
        unit: journal.tokens,
        "links": links,
        "exchanges": sent.exchanges,
        **({"tensor": sent.sums} if sent.sums else {}),
        "bits_per_value": {d: mean_bits(links, d) for d in ("forward", "backward")},
        "references": remembered,
        "control": sent.control,
        "traffic": sent.total,
        "bound": {
            **dataclasses.asdict(costs),
            "by": costs.largest,
            "next": next_flag(costs, coded, config),
            "sentence": bound_sentence(costs, coded, config),
            "brief": brief(costs, coded, run.steps, config),
        },
        "memory": held,
        "cpu": cpu_costs(per_rank, timed),
        "checkpoints": dataclasses.asdict(journal.checkpoints),
        "data": {
            "source": data.source,
            "sha256": data.sha256,
            "left_out": [vars(item) for item in data.left_out],
            "notes": [*data.notes],
            **data.facts,
        },
        "parameters": run.model.parameters,
        "seed": config.train.seed,
        "threads": torch.get_num_threads(),
        "versions": versions(),
        "config": dataclasses.asdict(run.config),
    }


def _saturation(run: Run) -> dict[str, float]:
    """The largest share of a rank's values that met the end of HALP's grid."""
    optimizer: Any = run.optimizer
    if not hasattr(optimizer, "saturation"):
        return {}
    optimizer.steps = run.steps  # a resumed run may have taken none
    return {"saturation": max(ranks.gather_json(optimizer.saturation))}


def _of_replicas(run: Run, journal: Journal) -> dict[str, Any]:
    """How far replicas were apart, which were lost, and the steps of each, where these apply."""
    facts: dict[str, Any] = {
        "replicas_apart": run.replicas.apart,
        "lost_replicas": run.replicas.lost,
    }
    if run.config.parallel.sync_seconds is not None:
        facts["replica_steps"] = run.replicas.gather(journal.clock.steps)
    return {name: value for name, value in facts.items() if value}


def mean_bits(links: list[dict[str, Any]], direction: str) -> float | None:
    """Bits a value over the whole run, first visits and headers included, of all links one way."""
    counted_links = [link for link in links if link["direction"] == direction and link["values"]]
    if not counted_links:
        return None
    sent = sum(link["payload_bytes"] + link["header_bytes"] for link in counted_links)
    return float(8 * sent / sum(link["values"] for link in counted_links))


def cpu_costs(per_rank: list[dict[str, float]], steps: int) -> list[dict[str, float]]:
    """Each rank's CPU time a step, and what compression took of it."""
    return [
        {
            "step_ms": 1e3 * rank["cpu_s"] / steps,
            "codec_ms": 1e3 * rank["codec_s"] / steps,
            "codec_share": rank["codec_s"] / rank["cpu_s"],
        }
        for rank in per_rank
    ]

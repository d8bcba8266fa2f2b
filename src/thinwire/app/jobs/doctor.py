"""``thinwire doctor``: measure the machines, links and stages of a run, and report problems."""

from __future__ import annotations

import dataclasses
import datetime
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch.distributed as dist
from rich import box
from rich.console import Console
from rich.table import Table

import thinwire as tw
from thinwire import ranks
from thinwire.app.config.config import Config
from thinwire.app.config.quantities import get_latency, get_rate
from thinwire.app.planning.measure.compute import measure_flops
from thinwire.app.planning.measure.findings import list_problems
from thinwire.app.planning.measure.link import measure_packet_loss
from thinwire.app.planning.measure.machine import describe_machine
from thinwire.app.planning.measure.network import NetworkSurvey
from thinwire.app.planning.resolve.budgets import abbreviate_budget_spec
from thinwire.app.tasks.base import Data, Model
from thinwire.app.tasks.microbatches import estimate_run_lengths, make_timing_setup
from thinwire.app.tasks.registry import task_of
from thinwire.app.train.place import RankPlace
from thinwire.app.train.timing import measure_edge_costs, measure_side_costs, time_stages
from thinwire.models.quantized import count_parameters
from thinwire.network.tls.group import SealedGroup, make_transport
from thinwire.pipeline.single_process import own_group

_LANES = 4


def run_doctor(config: Config, data: Data, place: RankPlace, screen: Console) -> dict[str, Any]:
    """Measure and print the results (collective); returns them as JSON values on all ranks.

    Keys:
        date: The time of the measurement.
        ranks: The machine, network interface, software and speed of each rank, and the times of its
            stages.
        links: The measurements of each link that training would use, in seconds and bit/s.
        pings: The ``latency`` of every pair of ranks, and whether the pair is ``relayed`` by the
            first machine.
        coding: The bytes of a message on each link, and the seconds to encode and decode it.
        findings: The problems that were found, each with its remedy.
    """
    facts = describe_machine(Path(config.checkpoint.dir or "."))
    world = dist.group.WORLD
    if isinstance(world, SealedGroup):  # Its address counts, and not where gloo would listen.
        facts |= dict.fromkeys(("address", "named"), world.transport.node.info.host)
        tls_links = world.transport.node.links.values()
        algorithms = [link.connection.congestion for link in tls_links if link.connection]
        facts["tcp"]["congestion"] = next(filter(None, algorithms), None)
    ranks.barrier()
    facts |= {"time": time.time(), "thinwire": tw.__version__}
    links, pings = _measure_links(config, place)
    pairs = [(link["from"], link["to"]) for link in links]
    transport = make_transport()
    peers = [sum(pair) - place.rank for pair in pairs if place.rank in pair]
    facts["tcp"]["loss"] = measure_packet_loss(transport, peers)
    transport.close()
    ranks.barrier()  # all compute at the same time, as in training
    task = task_of(config)
    model = task.build_model(config, data)
    samples = task.build_splits(config, data).suit_model(model)
    extent = estimate_run_lengths(config, samples.training)
    config, model = make_timing_setup(config, model, extent)
    stages = _measure_stages(config, model, place, extent.trained)
    facts |= {"speed": measure_flops(place.device), "stages": stages}
    facts_of_ranks = ranks.gather_json(facts)
    first = facts_of_ranks[0]["time"]
    for rank_facts in facts_of_ranks:
        rank_facts["clock_s"] = rank_facts.pop("time") - first
    with own_group() as group:
        costs = _measure_coding(config, model, place, group)
    coding = ranks.gather_json(costs)[0]
    document = {
        "date": datetime.datetime.fromtimestamp(first, datetime.UTC).isoformat(timespec="seconds"),
        "ranks": facts_of_ranks,
        "links": links,
        "pings": pings,
        "coding": coding,
        "findings": list_problems(facts_of_ranks, links),
    }
    _print_report(screen, document)
    return document


def _select_rank_pairs(config: Config, world_size: int) -> Iterator[tuple[int, int]]:
    """Yield the pairs of ranks that are neighbours in a pipeline or among the replicas."""
    size = world_size // config.parallel.data
    for rank in range(world_size):
        if rank % size + 1 < size:
            yield rank, rank + 1
        if rank + size < world_size:
            yield rank, rank + size


def _measure_links(config: Config, place: RankPlace) -> tuple[list[Any], list[Any]]:
    """Return the timed links, each as its first rank reports it, and all that are pinged."""
    rate = get_rate(config.link)
    latency = get_latency(config.link)
    transports: list[tw.Transport] = [
        make_transport() for _ in range(1 if rate is not None else _LANES)
    ]
    if rate is not None:
        transports = [tw.EmulatedTransport(transports[0], rate, latency)]
    survey = NetworkSurvey(transports, config.pipeline.first_deadline, is_detailed=True)
    routes = survey.measure_all([*_select_rank_pairs(config, place.world_size)])
    pings = {
        (a, b): {"from": a, "to": b, "latency": route.latency, "relayed": route.is_relayed}
        for (a, b), route in sorted(routes.items())
    }
    links_from_here = [
        dataclasses.asdict(link)
        | pings[pair]
        | {"emulated": rate is not None, "ways": link.effective_rates}
        for pair, link in sorted(survey.details.items())
    ]
    links = [link for links in ranks.gather_json(links_from_here) for link in links]
    for transport in transports:
        transport.close()
    return links, [*pings.values()]


def _measure_stages(
    config: Config, model: Model, place: RankPlace, target_share: float
) -> list[dict[str, Any]]:
    """Time this rank's stages for one micro-batch."""
    return [
        {
            "stage": stage.stage_index,
            "forward_s": forward,
            "backward_s": backward,
            "parameters": count_parameters(stage),
            "rows": config.microbatch_rows,
        }
        for stage, (forward, backward) in time_stages(config, model, place, target_share)
    ]


def _measure_coding(
    config: Config, model: Model, place: RankPlace, group: Any
) -> list[dict[str, Any]]:
    """Measure the plan's coding cost on each edge, on rank 0 only."""
    if place.rank or config.plan.forward == "off" or config.num_stages < 2:
        return []
    plan = config.plan.forward, config.plan.backward
    rows = []
    for edge, cost in enumerate(measure_edge_costs(config, model, plan, group)):
        for direction, spec, message in (
            ("forward", config.plan.forward, cost.edge.forward),
            ("backward", config.plan.backward, cost.edge.backward),
        ):
            if message is not None and (direction == "forward" or model.has_gradients(edge)):
                row = {"edge": edge, "direction": direction, "codec": spec}
                rows.append(row | dataclasses.asdict(message))
    if model.side_tensor is not None:
        spec = model.side_tensor.choose_spec(config.plan.forward)
        for edge, message in enumerate(measure_side_costs(config, model, plan[0], group)):
            if message.nbytes:
                row = {"edge": edge, "direction": "forward", "codec": spec}
                rows.append(row | dataclasses.asdict(message))
    return sorted(rows, key=lambda row: (row["edge"], row["direction"] == "backward"))


def _print_report(screen: Console, document: dict[str, Any]) -> None:
    screen.print()
    _print_machines(screen, document["ranks"])
    if document["links"]:
        screen.print(_build_links_table(document["links"]))
    if document["coding"]:
        screen.print(_build_coding_table(document["coding"]))
    for line in document["findings"] or ["the measurements show no problems"]:
        screen.print(line, soft_wrap=True, markup=False)


def _print_machines(screen: Console, rank_rows: list[dict[str, Any]]) -> None:
    machines = _new_table(
        "rank", "host", "cores", "threads", "kernels", "disk MB/s", "ms a micro-batch"
    )
    for number, row in enumerate(rank_rows):
        stages = ", ".join(
            f"stage {s['stage']}: {1e3 * s['forward_s']:.1f} + {1e3 * s['backward_s']:.1f}"
            for s in row["stages"]
        )
        disk = "–" if row["disk_mb_per_s"] is None else f"{row['disk_mb_per_s']:.0f}"
        cells = number, row["host"], row["cores"], row["threads"], row["kernels"], disk, stages
        machines.add_row(*map(str, cells))
    screen.print(machines)
    for line in dict.fromkeys(f"{r['host']}: {ip}" for r in rank_rows for ip in r["addresses"]):
        screen.print(line, soft_wrap=True, markup=False)
    for row in {row["host"]: row for row in rank_rows}.values():
        congestion = row["tcp"]["congestion"] or "unknown"
        loss = row["tcp"]["loss"]
        lost = "unknown" if loss is None else f"{100 * loss:.1f} %"
        screen.print(
            f"{row['host']}: congestion control {congestion}, packet loss {lost}", markup=False
        )


def _build_links_table(links: list[dict[str, Any]]) -> Table:
    table = _new_table(
        "link", "latency", "jitter", "Mbit/s there", "back", "both at once", "a message"
    )
    for link in links:
        duplex_rates = link["rate_out_both"], link["rate_in_both"]
        table.add_row(
            f"{link['from']} – {link['to']}",
            f"{1e3 * link['latency']:.2f} ms",
            f"{1e3 * link['jitter']:.2f} ms",
            f"{link['rate_out'] / 1e6:,.0f}",
            f"{link['rate_in'] / 1e6:,.0f}",
            " + ".join(f"{rate / 1e6:,.0f}" for rate in duplex_rates),
            f"{1e6 * link['message']:.0f} µs",
        )
    return table


def _build_coding_table(rows: list[dict[str, Any]]) -> Table:
    table = _new_table("edge", "direction", "codec", "kB a micro-batch", "encode", "decode")
    for row in rows:
        table.add_row(
            str(row["edge"]),
            row["direction"],
            abbreviate_budget_spec(row["codec"]),
            f"{row['nbytes'] / 1e3:,.1f}",
            f"{1e3 * row['encode']:.2f} ms",
            f"{1e3 * row['decode']:.2f} ms",
        )
    return table


def _new_table(*columns: str) -> Table:
    table = Table(box=box.SIMPLE)
    for name in columns:
        table.add_column(name, no_wrap=True)
    return table

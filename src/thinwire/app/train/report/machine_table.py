"""The machines of a run: each rank's device, memory and layers, and the slowest link."""

from __future__ import annotations

import contextlib
import dataclasses
import socket
from collections.abc import Sequence
from typing import Any

import torch.distributed as dist

from thinwire import ranks
from thinwire.app.config.config import Config
from thinwire.app.planning.arithmetic import resolve_arithmetic
from thinwire.app.planning.estimate import memory
from thinwire.app.planning.measure.link import measure_latencies
from thinwire.app.runs.run_info import RunInfo
from thinwire.app.tasks.base import Model, list_stages
from thinwire.app.train.place import RankPlace
from thinwire.network.tls.group import SealedGroup, make_transport
from thinwire.utils.console.words import printable
from thinwire.utils.units import bytes_text

_MAX_ROWS = 8  # on the screen; the report has all
_MAX_NAME = 26  # characters


@dataclasses.dataclass(frozen=True)
class Machines:
    """The facts that the screen and the report give on the machines of a run.

    Attributes:
        ranks: Each rank's ``host``, ``device``, the ``dtype`` in which it begins to multiply,
            ``layers``, their number as ``blocks``, and its estimated ``need`` and the ``capacity``
            of its device in bytes.
        latency: The measured one-way seconds from the first machine to the farthest.
        bandwidth: The bit/s of the slowest link, if the run was arranged.
        is_relayed: Whether any link passes through a relay.
    """

    ranks: Sequence[dict[str, Any]] = ()
    latency: float | None = None
    bandwidth: float | None = None
    is_relayed: bool = False

    @property
    def has_accelerator(self) -> bool:
        return any(rank["device"] != "cpu" for rank in self.ranks)

    def describe_ranks(self) -> list[tuple[str, str]]:
        """Return each rank's machine, and the words on its device, layers and memory."""
        rows = []
        for rank in self.ranks[:_MAX_ROWS]:
            parts = [rank["device"]]
            if self.has_accelerator:
                parts[0] += f" in {rank['dtype']}"
            noun = "layer" if rank["blocks"] == 1 else "layers"
            parts.append(f"{noun} {rank['layers']}" if rank["blocks"] else rank["layers"])
            sizes = [bytes_text(rank[name]) for name in ("need", "capacity") if rank[name]]
            if rank["need"]:
                parts.append(" of ".join(sizes))
            rows.append((printable(rank["host"])[:_MAX_NAME], ", ".join(parts)))
        if len(self.ranks) > _MAX_ROWS:
            rows.append(("and", f"{len(self.ranks) - _MAX_ROWS} more"))
        return rows


def gather_machines(
    config: Config,
    model: Model,
    place: RankPlace,
    need: memory.MemoryNeed | None,
    run_info: RunInfo,
) -> Machines:
    """Gather the facts of all ranks (collective). Only the ``run_info`` of rank 0 counts."""
    stages = list_stages(config, place.pipeline_rank)
    spans = [model.block_range(stage) for stage in stages]
    local = {
        "host": socket.gethostname(),
        "device": str(place.device),
        "dtype": resolve_arithmetic(config, place.device).dtype,
        "layers": ", ".join(map(_format_layers, stages, spans)),
        "blocks": sum(map(len, spans)),
        "need": need and need.total,
        "capacity": memory.device_capacity(place.device),
    }
    link = _measure_latency(config, place)
    if link and run_info.bandwidth:
        link["bandwidth"] = run_info.bandwidth
    # Without a relay, ranks that can't reach each other meet at the first machine's own port.
    if link and "via" not in (run_info.meeting or ()):
        link["is_relayed"] = False
    gathered = ranks.gather_json([local, link])
    return Machines([rank for rank, _ in gathered], **gathered[0][1])


def _format_layers(stage: int, span: range) -> str:
    if not span:
        return f"stage {stage}"
    return f"{span.start + 1}-{span.stop}" if len(span) > 1 else str(span.stop)


def _measure_latency(config: Config, place: RankPlace) -> dict[str, Any]:
    """Time round trips from rank 0 to each other machine (collective); rank 0 has the result."""
    world = dist.group.WORLD
    firsts = [config.get_ranks(machine).start for machine in range(1, config.machines or 1)]
    peers = [rank for rank in firsts if rank < place.world_size]
    if not peers:
        return {}
    with contextlib.closing(make_transport()) as transport:
        ranks.barrier()
        if place.rank:
            peers = [0] if place.rank in peers else []
        latencies = measure_latencies(transport, peers).values()
        transport.flush(config.pipeline.first_deadline)
    links = [*world.transport.node.links.values()] if isinstance(world, SealedGroup) else []
    return {
        "latency": max(latencies, default=None),
        "is_relayed": any(link.is_relayed for link in links),
    }

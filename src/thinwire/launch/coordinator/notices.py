"""Messages about what a run under ``thinwire start`` waits for, and how it is connected."""

from __future__ import annotations

from collections.abc import Iterator

from thinwire.launch.coordinator.coordinator import Coordinator, Wait
from thinwire.launch.coordinator.quorum import Quorum
from thinwire.launch.coordinator.records import State
from thinwire.launch.protocol.conversation import SILENT_S
from thinwire.utils.console.words import Detail, counted


def iter_wait_notices(run: Coordinator, quorum: Quorum, nodes: int) -> Iterator[Wait]:
    """Yield the waits for ``Policy.pending_waits`` in a run that begins with ``nodes`` machines."""
    machines = [r for r in run.records.values() if r.host and r.link.connection]
    for machine in machines:
        if machine.state is State.BUSY:
            sent = sum(sent for sent, _ in machine.transferred.values())
            line = f"waiting for {machine.host} to check its files and its device"
            yield Wait(Detail(line), sent, machine)
    missing = nodes - len(machines)
    if not run.attempt and missing > 0:
        yield Wait(Detail(f"waiting for {counted(missing, 'more machine')} to join"))
    for slot, machine in run.slots.items():
        machine.has_had_ranks |= bool(run.live_ranks([slot]))
        if machine.state is State.RUNNING and not machine.is_silent and not machine.has_had_ranks:
            line = f"waiting for the ranks on {machine.host} to start"
            yield Wait(Detail(line), machine.attempt, machine)
    for replica in quorum.waiting_replicas():
        event = "the next exchange" if quorum.members else "the others to load the model"
        yield Wait(f"replica {replica} waits for {event}", quorum.generation)
    yield from _iter_rank_wait_notices(run)


def _iter_rank_wait_notices(run: Coordinator) -> Iterator[Wait]:
    """Yield a line for each rank that has reported a long wait for another one."""
    ranks = run.live_ranks()
    by_name = {record.card[0]: record for record in ranks.values()}
    for waiter in ranks.values():
        for name in waiter.awaited.keys() & by_name.keys():
            other = by_name[name]
            is_connected = waiter.awaited[name]
            if not is_connected and name in waiter.paths:
                waiter.awaited[name] = True
            if other.link.silent > SILENT_S or waiter.link.silent > SILENT_S:
                continue  # Silence has a line of its own.
            source = run.slots[run.config.get_machine(waiter.rank)]
            target = run.slots[run.config.get_machine(other.rank)]
            awaited = f"process {other.rank} on {target.host}"
            line = f"process {waiter.rank} on {source.host} waits for {awaited}"
            if is_connected:
                yield Wait(Detail(f"{line}, which is busy"), -1, target)
            else:
                yield Wait(f"{line}, to which it has no connection", -1)


def announce_routes(run: Coordinator, announced: dict[tuple[int, int], bool]) -> None:
    """Announce which pairs of machines are relayed, and with ``--via`` also which are not.

    ``announced`` maps each pair of slots that has been announced to whether it is relayed.
    """
    ranks = run.live_ranks()
    slots = {record.card[0]: run.config.get_machine(rank) for rank, record in ranks.items()}
    paths: dict[tuple[int, int], bool] = {}
    for record in ranks.values():
        for name, is_relayed in record.paths.items():
            pair = slots[record.card[0]], slots.get(name, -1)
            if pair[0] < pair[1]:
                paths[pair] = paths.get(pair, False) or is_relayed
    for pair, is_relayed in paths.items() - announced.items():
        announced[pair] = is_relayed
        names = " and ".join(map(run.slot_name, pair))
        if run.agent.relay is not None:
            route = f"through the relay {run.agent.relay[0]}" if is_relayed else "directly"
            run.announce(Detail(f"{names} are connected {route}"))
        elif is_relayed and pair[0]:
            run.announce(
                f"{names} can't reach each other: their bytes go in and out over the link of "
                f"{run.host}, with the latency of both ways; to avoid it, forward "
                "--link.ports to one of them"
            )

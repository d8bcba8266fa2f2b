"""Messages about what a run under ``thinwire start`` waits for, and how it is connected."""

from __future__ import annotations

from collections.abc import Iterator

from thinwire.app.launch.coordinator.coordinator import Coordinator, Wait
from thinwire.app.launch.coordinator.records import State
from thinwire.app.launch.coordinator.roster import Roster
from thinwire.app.launch.protocol.conversation import SILENT_S
from thinwire.utils.console.words import Status, counted, listed


def iter_waits(run: Coordinator, nodes: int) -> Iterator[Wait]:
    """Yield the waits of a run that has yet to begin with ``nodes`` machines, or else has 0."""
    roster = run.roster
    machines = [machine for machine in roster.machines if machine.link.connection]
    for machine in machines:
        if machine.lack:
            yield Wait(f"waiting for {machine.lack} on {machine.host}", 0, machine)
        elif machine.state is State.BUSY:
            sent = sum(sent for sent, _ in machine.transferred.values())
            line = f"waiting for {machine.host} to check its files and its device"
            yield Wait(Status(line), sent, machine)
    if nodes > len(machines):
        yield Wait(Status(format_absent(run, nodes - len(machines))))
    for machine in machines:
        if machine.is_working and not machine.attempt.ranks:
            line = f"waiting for the ranks on {machine.host} to start"
            yield Wait(Status(line), machine.attempt.number, machine)
    yield from _iter_rank_waits(roster)


def format_absent(run: Coordinator, count: int) -> str:
    """Say which of ``count`` absent machines are starting, and how many others have to join."""
    starting = [*run.starting.values()][:count]
    parts = []
    if starting:
        parts.append(f"{listed(starting)} {'is' if len(starting) == 1 else 'are'} starting")
    if count > len(starting):
        parts.append(f"waiting for {counted(count - len(starting), 'more machine')} to join")
    return "; ".join(parts)


def _iter_rank_waits(roster: Roster) -> Iterator[Wait]:
    """Yield a line for each rank that has reported a long wait for another one."""
    by_name = {rank.card[0]: (rank, m) for m in roster.records for rank in m.live_ranks}
    for waiter, source in by_name.values():
        for name in waiter.awaited.keys() & by_name.keys():
            other, target = by_name[name]
            is_connected = waiter.awaited[name]
            if not is_connected and waiter.paths.get(name) is not None:
                waiter.awaited[name] = True
            if other.link.silent > SILENT_S or waiter.link.silent > SILENT_S:
                continue  # Silence has a line of its own.
            awaited = f"process {other.rank} on {target.host}"
            line = f"process {waiter.rank} on {source.host} waits for {awaited}"
            if is_connected or waiter.card[0] not in other.paths:  # It has yet to need the link.
                yield Wait(Status(f"{line}, which is busy"), -1, target)
            else:
                yield Wait(f"{line}, to which it has no connection", -1)


def announce_routes(run: Coordinator) -> None:
    """Announce that machines are relayed, and with ``--via`` also that others are not."""
    ranks = {rank: slot for slot, m in run.roster.slots.items() for rank in m.live_ranks}
    slots = {rank.card[0]: slot for rank, slot in ranks.items()}
    for rank, slot in ranks.items():
        for name, is_relayed in rank.paths.items():
            if is_relayed is None or slots.get(name, -1) <= slot:
                continue
            if run.agent.relay is not None:
                route = f"through the relay {run.agent.relay[0]}" if is_relayed else "directly"
                names = " and ".join(map(run.roster.format_name, (slot, slots[name])))
                if run.is_news(run.roster.slots[0], route):  # The first pair stands for all.
                    run.announce(Status(f"{names} are connected {route}"))
            elif is_relayed and slot:
                announce_relaying(run)


def announce_relaying(run: Coordinator, slowdown: float | None = None) -> None:
    """Announce once that this machine relays the links of others, and what that costs."""
    if not run.is_news(run.roster.slots[0], "relaying"):
        return
    cost = "which may slow the run down"
    if slowdown is not None and round(slowdown, 1) > 1:
        cost = f"which makes the run about {slowdown:.1f} times as slow"
    run.announce(
        f"some machines can't reach each other, so their bytes share the upload of "
        f"{run.environment.host}, {cost}; to avoid that, start it with --via and a relay on a fast "
        "line, or forward their --link.ports"
    )

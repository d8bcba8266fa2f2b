"""The coordinator's list of the replicas that train together in elastic training.

The coordinator alone decides that a replica is lost, and tells all others to drop their links to
it. So a ``ReplicaGroup`` never splits into parts that each believe the other to be gone.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any

from thinwire.app.launch.coordinator.records import Rank
from thinwire.app.launch.protocol.conversation import read_clock

_FIRST_TIMEOUT_S = 6.0  # until the length of a round is known
_MIN_TIMEOUT_S = 0.1
_MAX_ANSWERS = 8  # Several are kept, since ranks may be at different steps.


class Quorum:
    """Admits replicas at steps on which all members agree, and finds those that are overdue.

    Args:
        num_slots: The number of replicas that there can be.
        get_ranks: Returns the running ranks of a replica.

    Attributes:
        members: The ranks of each replica that trains, the oldest member first.
    """

    def __init__(self, num_slots: int, get_ranks: Callable[[int], Sequence[Rank]]) -> None:
        self._slots = range(num_slots)
        self._get_ranks = get_ranks
        self.members: dict[int, Sequence[Rank]] = {}
        self.generation = 0
        self._answers: dict[int, dict[str, Any] | None] = {}
        self._round_began = 0.0
        self._round_s = 0.0  # the length of the last round, or 0 before the first has ended

    @property
    def is_over(self) -> bool:
        """Whether the members have taken their last step."""
        return any(rank.has_finished for ranks in self.members.values() for rank in ranks)

    def waiting_replicas(self) -> dict[int, int]:
        """Return the replicas that wait to be admitted, each with the step of its model."""
        steps = {}
        for slot in self._slots:
            if slot in self.members:
                continue
            ranks = self._get_ranks(slot)
            if ranks and all(_is_awaiting_admission(rank) for rank in ranks):
                steps[slot] = ranks[0].join_step or 0
        return steps

    def form_group(self) -> None:
        """Form a new group of the replicas that wait, led by the one that has trained longest."""
        waiting = self.waiting_replicas()
        self._answers = {}
        self._round_began = read_clock()
        self._round_s = 0.0
        self._admit_replicas(sorted(waiting, key=lambda slot: -waiting[slot]), is_first=True)

    def decide_roster(self, step: int) -> dict[str, Any] | None:
        """Return the group after ``step`` if replicas join then. The first call decides it."""
        if step not in self._answers:
            now = read_clock()
            self._round_s = now - self._round_began
            self._round_began = now
            self._answers = dict([*self._answers.items()][-_MAX_ANSWERS:])
            waiting = self.waiting_replicas()
            self._answers[step] = self._admit_replicas([*waiting]) if waiting else None
        return self._answers[step]

    def _admit_replicas(self, slots: Sequence[int], is_first: bool = False) -> dict[str, Any]:
        self.members |= {slot: self._get_ranks(slot) for slot in slots}
        self.generation += 1
        names = [[slot, [rank.card[0] for rank in ranks]] for slot, ranks in self.members.items()]
        roster = {"members": names, "generation": self.generation, "is_first": is_first}
        # Only the new members are told. The others get the roster when they ask for their step.
        for slot in slots:
            for rank in self.members[slot]:
                rank.on_roster = self.decide_roster
                rank.send("admitted", **roster)
        return roster

    def overdue_replicas(self) -> Iterator[int]:
        """Yield the members that hold up the others.

        A member is overdue if a round should have ended, and one of its ranks has had no connection
        for half a round. It is overdue too if another member has timed out waiting for it.
        """
        is_due = read_clock() > self._round_began + self._round_s and not self.is_over
        timeout = max(self._round_s / 2, _MIN_TIMEOUT_S) if self._round_s else _FIRST_TIMEOUT_S
        for slot, ranks in [*self.members.items()]:  # The caller may evict a member meanwhile.
            others = [rank for k, group in self.members.items() if k != slot for rank in group]
            is_down = is_due and any(rank.link.down > timeout for rank in ranks)
            is_late = any(rank.card[0] in other.overdue for rank in ranks for other in others)
            if others and (is_down or is_late):
                yield slot

    def evict(self, slot: int) -> None:
        """Let all other replicas drop their links to this one."""
        ranks = self.members.pop(slot, None) or self._get_ranks(slot)
        for other_slot in self._slots:
            if other_slot == slot:
                continue
            for other in self._get_ranks(other_slot):
                other.send("drop", names=[rank.card[0] for rank in ranks])
        for rank in ranks:
            rank.link.end("it was left out")


def _is_awaiting_admission(rank: Rank) -> bool:
    """Return whether a rank has asked to be admitted, knows the others, and is connected."""
    return rank.join_step is not None and rank.is_introduced and bool(rank.link.connection)

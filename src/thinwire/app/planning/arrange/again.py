"""Chooses the arrangement of a run whose machines have changed."""

from __future__ import annotations

import itertools

from thinwire.app.config.requests import ArrangeRequest, Rearrangement
from thinwire.app.planning.arrange.candidates import Candidate
from thinwire.app.planning.arrange.search import Search

#: A step with a new machine may take at most this share of a step without it, as timings vary.
_NEW_SHARE = 0.95
#: The same for a machine that has been found worth its place before, and may only be busy now.
_RETURNING_SHARE = 2.0


def find_best(search: Search, wishes: Rearrangement) -> tuple[Search, list[Candidate], Candidate]:
    """Return a search, its candidates and the best of them, with as many ``wishes`` as fit."""
    devices = len(search.sites.sites)
    teams: list[tuple[int, ...] | None] = [None]
    if wishes.uses_all:
        teams.insert(0, tuple(range(len(search.sites.machines))))
    counts: list[int | None] = [None]
    if wishes.replicas:
        counts.insert(0, min(wishes.replicas, devices))
    if wishes.stages and devices % wishes.stages == 0:
        counts.insert(0, devices // wishes.stages)
    for machines, replicas in itertools.product(teams, dict.fromkeys(counts)):
        narrowed = search.constrain(machines=machines, replicas=replicas)
        candidates = narrowed.find_candidates()
        if candidates:
            break
    return narrowed, candidates, narrowed.choose_simplest(candidates)


def is_worth_taking(search: Search, best: Candidate, request: ArrangeRequest) -> bool:
    """Return whether the rest of the run gains from ``best``, if the last machine is on trial."""
    wishes = request.again
    if wishes is None or not wishes.steps_left:
        return True
    sites = search.sites
    count = len(sites.machines)
    if len(best.count_processes(sites)) < count:
        return False
    without = search.constrain(machines=tuple(range(count - 1)), replicas=None)
    candidates = without.find_candidates()
    if not candidates:
        return True
    step_s = without.choose_simplest(candidates).step
    if wishes.is_returning:
        return best.step < _RETURNING_SHARE * step_s
    sending_s = 0.0
    if request.sent_folder:  # The run stands still until the machine has its weights.
        nbytes = sum(block.weights for block in search.work.blocks) / best.layout.ranks
        sending_s = 8 * nbytes / sites.rates[0, sites.machines[-1][0]]
    return wishes.steps_left * (_NEW_SHARE * step_s - best.step) > sending_s

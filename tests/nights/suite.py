"""500 simulated nights, and faults that they have to find: ``make test-all SUITES=nights``."""

import functools
import random
from unittest import mock

import pytest

from tests.app.launch.test_nights import run_apart
from tests.nights import night, ranks
from tests.nights.__main__ import run_nights, simulate

pytestmark = pytest.mark.timeout(900)


@pytest.mark.parametrize("first", range(100, 600, 50))
def test_simulated_nights_keep_every_invariant(first, tmp_path):
    run_apart(functools.partial(run_nights, range(first, first + 50)), tmp_path, 800)


def run_large_nights(machines, seeds):
    draw = random.Random(machines)
    cards = [tuple(draw.choices((3, 4, 5), k=machines)) for _ in range(4)]
    with (
        mock.patch.multiple(night, CARDS=cards, LAYERS=3 * machines),
        mock.patch.object(ranks, "LAYERS", 3 * machines),
    ):
        return run_nights(seeds)


@pytest.mark.parametrize(("machines", "count"), [(8, 12), (16, 6), (32, 4)])
def test_nights_with_many_machines_keep_every_invariant(machines, count, tmp_path):
    run_apart(functools.partial(run_large_nights, machines, range(count)), tmp_path, 800)


_ADMISSION = "coordinator.admission.AdmissionPolicy"
_ERROR = "no command ends with an error by itself"
#: What to replace below ``thinwire.app.launch`` and by what, and the invariant that this breaks.
FAULTS = {
    "only kills and timeouts are retried": (
        "failures._is_worth_restarting",
        lambda failure, history: failure.killed or failure.consequence,
        _ERROR,
    ),
    "an unreachable hub ends the run": (
        "failures._is_worth_waiting",
        lambda failure, history: bool(failure.lack) and not failure.is_hub_unreachable,
        _ERROR,
    ),
    "the best model stays on its machines": (
        "transfer.copies.CheckpointCopy._add_best",
        mock.AsyncMock(return_value=True),
        "the result is the best model",
    ),
    "devices are not compared": (
        f"{_ADMISSION}.find_unlike_machines",
        lambda policy: [],
        "a slot's device is the measured one",
    ),
    "a second of silence frees a slot": (
        f"{_ADMISSION}._count_reserved_seconds",
        lambda policy, slot, machine: 0,
        "a slot stays its owner's",
    ),
}


def look_for_fault(name):
    target, replacement, invariant = FAULTS[name]
    with mock.patch(f"thinwire.app.launch.{target}", replacement):
        for seed in range(1000):
            _, broken = simulate(seed)
            if broken and broken.startswith(invariant):
                print(f"seed {seed} finds that {name}")
                return 0
    return 1


@pytest.mark.parametrize("name", FAULTS)
def test_a_fault_that_is_put_back_is_found(name, tmp_path):
    run_apart(functools.partial(look_for_fault, name), tmp_path, 800)


def differs_when_repeated():
    run_nights([])  # The traces are to have the coordinator's log.
    return int(any(simulate(seed) != simulate(seed) for seed in range(30, 33)))


def test_a_seed_decides_all_of_its_night(tmp_path):
    run_apart(differs_when_repeated, tmp_path, 100)

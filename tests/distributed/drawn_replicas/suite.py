"""Data-parallel runs whose seeds change with the turn of CI: ``make test-all SUITES=replicas``."""

import os

import pytest

from tests import suites
from tests.distributed.drawn_replicas.checks import check_seed

pytestmark = pytest.mark.timeout(400)

_FIRST_SEED = 100_000  # The seeds below it are for runs by hand.
_TURN = int(os.environ.get(suites.TURN_VARIABLE, "0"))
_COUNT = 30  # They take about a minute.
SEEDS = range(_FIRST_SEED + _TURN * _COUNT, _FIRST_SEED + (_TURN + 1) * _COUNT)


@pytest.mark.parametrize("seed", SEEDS)
def test_a_drawn_run_holds(pool, seed):
    check_seed(pool, seed)

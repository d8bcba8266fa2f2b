"""Pipelines whose seeds change with the turn of CI: ``make test-all SUITES=pipelines``."""

import os

import pytest

from tests import suites
from tests.distributed.drawn.checks import check_seed

pytestmark = pytest.mark.timeout(400)

_FIRST_SEED = 100_000  # The seeds below it are for runs by hand.
_TURN = int(os.environ.get(suites.TURN_VARIABLE, "0"))
_COUNT = 16  # They take about a minute.
_SEEDS = range(_FIRST_SEED + _TURN * _COUNT, _FIRST_SEED + (_TURN + 1) * _COUNT)


@pytest.mark.parametrize("seed", _SEEDS)
def test_a_drawn_pipeline_holds(pool, seed):
    check_seed(pool, seed)

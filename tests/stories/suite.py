"""Stories whose seeds change with the turn of CI: ``make test-all SUITES=stories``."""

import os

import pytest

from tests import suites
from tests.stories.test_stories import assert_story_holds

pytestmark = pytest.mark.timeout(900)

_FIRST_SEED = 100_000  # The seeds below it are for the fixed stories, and for runs by hand.
_TURN = int(os.environ.get(suites.TURN_VARIABLE, "0"))
#: Together they take about eight minutes on two cores.
_WHOLE_STORIES = 10
_DRY_STORIES = 60
_ASKING_STORIES = 2
_COUNT = _WHOLE_STORIES + _DRY_STORIES
_SEEDS = range(_FIRST_SEED + _TURN * _COUNT, _FIRST_SEED + (_TURN + 1) * _COUNT)


@pytest.mark.parametrize("seed", _SEEDS[:_WHOLE_STORIES])
def test_a_whole_story_holds(seed, tmp_path):
    assert_story_holds("whole", seed, tmp_path)


@pytest.mark.parametrize("seed", _SEEDS[_WHOLE_STORIES:])
def test_a_dry_story_holds(seed, tmp_path):
    assert_story_holds("dry", seed, tmp_path)


@pytest.mark.parametrize("seed", _SEEDS[:_ASKING_STORIES])
def test_a_model_is_asked_in_one_way(seed, tmp_path):
    assert_story_holds("asking", seed, tmp_path)

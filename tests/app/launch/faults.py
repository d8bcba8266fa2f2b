"""Each fault of ``tests/chaos.py`` strikes one run: ``make test-all SUITES=chaos``."""

import functools

import pytest

from tests import chaos


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory):
    """A function that returns the result of a layout's undisturbed run."""
    return functools.cache(lambda layout: chaos.trial(tmp_path_factory.mktemp("whole"), layout)[1])


@pytest.mark.parametrize("number", range(len(chaos.FAULTS)), ids=chaos.FAULTS)
def test_a_disturbed_run_ends_as_an_undisturbed_one(number, undisturbed, tmp_path):
    layout, fault = chaos.case_of(number)
    assert chaos.trial(tmp_path, layout, fault, number)[1] == undisturbed(layout)


@pytest.fixture(scope="module")
def adapter(tmp_path_factory):
    """A function that returns the adapter of a layout's undisturbed run."""
    return functools.cache(lambda layout: chaos.ending(tmp_path_factory.mktemp("whole"), layout)[1])


@pytest.mark.parametrize("number", range(len(chaos.ENDINGS)), ids=chaos.ENDINGS)
def test_a_run_that_is_struck_at_its_end_delivers_the_same_adapter(number, adapter, tmp_path):
    layout, fault, moment = chaos.ending_of(number)
    assert chaos.ending(tmp_path, layout, fault, moment)[1] == adapter(layout)

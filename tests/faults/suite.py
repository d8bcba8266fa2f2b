"""Each planted fault fails its short test: ``make test-all SUITES=faults``."""

import shutil

import pytest

from tests.faults.planting import compile_source, plant_fault, run_tests
from tests.faults.table import FAULTS

pytestmark = pytest.mark.timeout(900)


@pytest.fixture(scope="module")
def source(tmp_path_factory):
    folder = tmp_path_factory.mktemp("source")
    yield compile_source(folder)
    shutil.rmtree(folder)


def test_without_a_fault_the_tests_pass_on_a_copy(source, tmp_path):
    """Otherwise the way in which they are run might be what fails them."""
    tests = sorted({fault.test for fault in FAULTS})
    outcome = run_tests(tests, source, tmp_path, timeout=800)
    assert outcome.results == ["passed"] * len(tests), outcome.output


@pytest.mark.parametrize("fault", FAULTS, ids=lambda fault: fault.name)
def test_a_planted_fault_fails_its_test(fault, source, tmp_path):
    planted = plant_fault(fault, source, tmp_path)
    outcome = run_tests([fault.test], planted, tmp_path, timeout=240)
    shutil.rmtree(planted)
    assert outcome.results == ["failed"], outcome.output

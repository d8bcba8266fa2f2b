"""Commands choose the settings that ``recorded.txt`` has, so that none changes unnoticed."""

import pytest

from tests.decisions import record

CASES = record.list_cases()


@pytest.fixture(scope="module")
def inputs(tmp_path_factory):
    folder = tmp_path_factory.mktemp("inputs")
    record.write_inputs(folder)
    return folder


@pytest.mark.long
@pytest.mark.parametrize("number", range(len(CASES)))
def test_a_command_line_gets_its_recorded_settings(number, inputs):
    expected = record.RECORDED.read_text().split("\n\n")[number]
    assert record.record_case(inputs, *CASES[number]).splitlines() == expected.splitlines()

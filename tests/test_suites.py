"""The summary of ``make test-all`` can be trusted, and no test is left out for good."""

import collections
from fnmatch import fnmatchcase

import pytest

from tests import conftest, suites


@pytest.mark.parametrize(
    ("body", "result", "code"),
    [("pass", "passed", 0), ("pytest.skip()", "SKIPPED", 1), ("assert False", "FAILED", 1)],
)
def test_only_a_suite_that_has_checked_something_passes(
    body, result, code, tmp_path, monkeypatch, capsys
):
    (tmp_path / "test_one.py").write_text(f"import pytest\ndef test_one(): {body}\n")
    without_plugins = {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    suite = suites.Suite("", f"{tmp_path} -c /dev/null -p no:cacheprovider", "", without_plugins)
    monkeypatch.setattr(suites, "SUITES", {"one": suite})
    assert suites.main([]) == code
    assert f"{result:8}one: " in capsys.readouterr().out


def test_consecutive_turns_run_each_test_once_though_tests_are_added():
    runs = collections.Counter()
    for turn in range(7, 7 + suites.PARTS):
        names = [*(f"new {k}" for k in range(turn)), *(f"old {k}" for k in range(50))]
        runs.update(name for name in names if conftest.is_in_part(name, f"{turn}/{suites.PARTS}"))
    assert [runs[f"old {k}"] for k in range(50)] == [1] * 50


def test_each_case_that_is_named_for_the_short_run_exists(request):
    cases = collections.defaultdict(list)
    for item in request.config.stash[conftest.COLLECTED]:
        if mark := item.get_closest_marker("long_except"):
            cases[item.nodeid.partition("[")[0], mark.args].append(item.callspec.id)
    missing = [
        (test, pattern)
        for (test, patterns), ids in cases.items()
        for pattern in patterns
        if not any(fnmatchcase(case, pattern) for case in ids)
    ]
    assert missing == []

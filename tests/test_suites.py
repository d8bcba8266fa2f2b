"""The summary of ``make test-all`` can be trusted, and no test is left out for good."""

import collections
import shlex
from fnmatch import fnmatchcase

import pytest

from tests import conftest, suites


@pytest.mark.long_except("*SKIPPED*")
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


@pytest.mark.long
def test_a_suite_is_told_its_turn(tmp_path, monkeypatch):
    body = f"assert os.environ['{suites.TURN_VARIABLE}'] == '17'"
    (tmp_path / "test_one.py").write_text(f"import os\ndef test_one(): {body}\n")
    without_plugins = {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    suite = suites.Suite("", f"{tmp_path} -c /dev/null -p no:cacheprovider", "", without_plugins)
    monkeypatch.setattr(suites, "SUITES", {"one": suite})
    assert suites.main(["--turn=17"]) == 0


@pytest.mark.parametrize("name", suites.SUITES)
def test_consecutive_turns_run_all_tests_of_a_suite_equally_often(name):
    tests = [f"test {k}" for k in range(100)]
    runs = collections.Counter()
    for turn in range(11, 11 + suites.TURNS):
        if chosen := suites.SUITES[name].choose_part(turn):
            number, count = chosen
            runs.update(test for test in tests if conftest.is_in_part(test, f"{number}/{count}"))
    assert runs.keys() == {*tests}
    assert len({*runs.values()}) == 1


def test_the_folders_that_the_suite_long_ignores_are_the_suite_recorded():
    long, recorded = (shlex.split(suites.SUITES[name].arguments) for name in ("long", "recorded"))
    ignored = [word.removeprefix("--ignore=") for word in long if word.startswith("--ignore=")]
    assert ignored == ["tests/released", "tests/decisions"]
    assert recorded == [word.removeprefix("--ignore=") for word in long]


def test_any_four_consecutive_turns_run_the_suite_recorded_whole():
    for first in range(suites.TURNS):
        parts = map(suites.SUITES["recorded"].choose_part, range(first, first + 4))
        assert {*parts} == {(0, 4), (1, 4), (2, 4), (3, 4)}


def test_a_suite_of_another_turn_is_not_built_and_the_summary_names_its_turn(monkeypatch, capsys):
    suite = suites.Suite("", "", needs="no-such-target", turns=(1,))
    monkeypatch.setattr(suites, "SUITES", {"rare": suite})
    assert suites.main(["--turn=2"]) == 1  # Nothing has been checked.
    assert f"left    rare: its next turn is {1 + suites.TURNS}\n" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("options", "names"),
    [([], "usual rare"), (["--turn=1"], "usual rare"), (["--turn=2"], "usual")],
)
def test_the_list_has_the_suites_of_a_turn(options, names, monkeypatch, capsys):
    both = {"usual": suites.Suite("", ""), "rare": suites.Suite("", "", turns=(1,))}
    monkeypatch.setattr(suites, "SUITES", both)
    assert suites.main(["--list", *options]) == 0
    assert capsys.readouterr().out == f"{names}\n"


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

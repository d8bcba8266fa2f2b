"""The table of faults fits the source, and ``make test`` runs each test that it names."""

from tests.conftest import COLLECTED
from tests.faults.table import FAULTS
from tests.suites import ROOT


def test_each_fault_has_exactly_one_place_in_the_source():
    counts = {
        fault.name: (ROOT / "src/thinwire" / fault.file).read_text("utf-8").count(fault.old)
        for fault in FAULTS
    }
    assert counts == {fault.name: 1 for fault in FAULTS}


def test_each_fault_names_a_short_test(request):
    """The cases and marks of a test are known only if its file has been collected."""
    items = {item.nodeid: item for item in request.config.stash[COLLECTED]}
    whole_files = {name.partition("::")[0] for name in items}
    # A node id and --last-failed collect only a part of a file.
    if request.config.getoption("lf", False) or "::" in " ".join(request.config.args):
        whole_files = set()
    for fault in FAULTS:
        file, _, case = fault.test.partition("::")
        function = case.partition("[")[0]
        assert f"def {function}(" in (ROOT / file).read_text("utf-8"), fault.name
        if file in whole_files:
            assert fault.test in items, fault.name
        if fault.test in items:
            marks = {mark.name for mark in items[fault.test].iter_markers()}
            assert not marks & {"long", "gpu"}, fault.name

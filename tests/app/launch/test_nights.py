"""Some seeds of ``tests/nights``. The suite ``nights`` runs 500 more."""

import functools

import pytest

from tests import forks
from tests.nights.__main__ import run_nights


def run_apart(function, folder, seconds):
    """Call a function in a process of its own, and fail with its output unless it returns 0."""
    with forks.Fork(function, folder) as process:
        shown = process.communicate(seconds)
        assert process.returncode == 0, "\n".join(shown)


@pytest.mark.long_except("0-5")
@pytest.mark.parametrize(("start", "stop"), [(0, 5), (5, 20)])
def test_simulated_nights_keep_every_invariant(start, stop, tmp_path):
    run_apart(functools.partial(run_nights, range(start, stop)), tmp_path, 100)

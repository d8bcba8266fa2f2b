"""The settings of local steps reach the exchange between replicas."""

import pytest

from tests.app.train_line import read_arguments
from thinwire.app.train.replicas import build_exchange


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ((), (0.7, 0.9)),  # the values of DiLoCo
        (("--parallel.outer-lr=0.3",), (0.3, 0.9)),
        (("--parallel.outer-momentum=0",), (0.7, 0)),
    ],
)
def test_a_given_setting_of_the_outer_optimizer_replaces_only_its_own_default(options, expected):
    local = ["--parallel.data=2", "--parallel.sync-every=7", "--gradients=raw"]
    exchange = build_exchange(read_arguments([*local, *options]))
    assert (exchange.lr, exchange.momentum) == expected

"""The pause between two copies follows from their bytes."""

import pytest

from tests.app.launch.scripted import Loop
from thinwire.app.launch.transfer import pace

RATE = 2.5e6  # bytes a second, which is 20 Mbit/s


def seconds_until_due(rates):
    """Transfer at one of ``rates`` for half a second each; return when the next one may begin."""
    spacing = pace.TransferPace(10)
    nbytes = 0
    with Loop() as clock:
        began = clock.now
        with spacing.measure(lambda: nbytes):
            clock.wait()
            for rate in rates:
                nbytes += rate / 2
                clock.wait(0.5)
        while not spacing.is_due:
            clock.now += 1
        return clock.now - began


@pytest.mark.parametrize(
    ("rates", "seconds"),
    [
        ([RATE] * 20, 200),  # a twentieth of the time
        ([RATE] * 10 + [0] * 200 + [RATE] * 10, 200),  # an outage
        ([RATE] * 10 + [RATE / 10] * 100, 200),  # a busy line
        ([RATE] * 10 + [0] * 600 + [RATE] * 10, 330),  # soon after a long outage
        ([RATE] * 174, 480),  # 217 MB are copied before the next checkpoint is saved
        ([RATE] * 1000, 2000),  # never more than a quarter of the time
    ],
)
def test_only_the_bytes_decide_when_the_next_copy_begins(rates, seconds):
    assert seconds_until_due(rates) == pytest.approx(seconds, abs=1)

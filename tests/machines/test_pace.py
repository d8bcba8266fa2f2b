"""The pause between two copies follows from their bytes."""

import asyncio
from types import SimpleNamespace

import pytest

from thinwire.launch.transfer import pace

RATE = 2.5e6  # bytes a second, which is 20 Mbit/s


def seconds_until_due(monkeypatch, rates):
    """Transfer at one of ``rates`` for half a second each; return when the next one may begin."""
    clock = SimpleNamespace(now=0.0, nbytes=0, monotonic=lambda: clock.now)
    monkeypatch.setattr(pace, "time", clock)
    sleep = asyncio.sleep
    monkeypatch.setattr(asyncio, "sleep", lambda seconds: sleep(0))
    spacing = pace.TransferPace(10)

    async def transfer():
        with spacing.measure(lambda: clock.nbytes):
            await sleep(0)
            for rate in rates:
                clock.now += 0.5
                clock.nbytes += rate / 2
                await sleep(0)

    asyncio.run(transfer())
    while not spacing.is_due:
        clock.now += 1
    return clock.now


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
def test_only_the_bytes_decide_when_the_next_copy_begins(monkeypatch, rates, seconds):
    assert seconds_until_due(monkeypatch, rates) == pytest.approx(seconds, abs=1)

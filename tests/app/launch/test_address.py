"""Addresses at which machines meet, and the order of the machines there."""

from types import SimpleNamespace

import pytest

from thinwire.app.config.address import MeetingPoint, parse
from thinwire.app.config.config import ConfigError
from thinwire.app.launch.coordinator.no_recovery import assign_slots
from thinwire.app.runs.checkpoint.reachable import ShardId


@pytest.mark.parametrize(
    ("parts", "order"),
    [
        (((), (), ()), "abc"),
        (((0, 1), (4, 5), (2, 3)), "acb"),
        (((4,), (), ()), "bca"),
        (((0,), (0,), (9,)), "abc"),  # copies of one folder, and a part that has no place now
    ],
)
def test_a_resumed_run_gives_each_machine_its_former_ranks(
    parts: tuple[tuple[int, ...], ...], order: str
) -> None:
    machines = [
        SimpleNamespace(host=name, shards={ShardId(rank, 0, "") for rank in own})
        for name, own in zip("abc", parts, strict=True)
    ]
    assert "".join(machine.host for machine in assign_slots(machines, 2)) == order


@pytest.mark.parametrize(
    ("text", "point"),
    [
        ("office", MeetingPoint("office", 29500)),
        ("office:29600", MeetingPoint("office", 29600)),
        ("192.168.1.5:80", MeetingPoint("192.168.1.5", 80)),
        ("fd00::5", MeetingPoint("fd00::5", 29500)),
        ("[fd00::5]:29600", MeetingPoint("fd00::5", 29600)),
    ],
)
def test_an_address_is_a_host_with_or_without_a_port(text: str, point: MeetingPoint) -> None:
    assert parse(text) == point


@pytest.mark.parametrize(
    "text",
    [
        "",
        ":5",
        "a b",
        "user@office",
        "office:",
        "office:x",
        "office:0",
        "office:70000",
        "office:²",
        "localhost",
        "::1",
        "0.0.0.0",
        "127.0.1.1",
    ],
)
def test_an_address_at_which_machines_cannot_meet_is_refused(text: str) -> None:
    with pytest.raises(ConfigError):
        parse(text)

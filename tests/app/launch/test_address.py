"""Addresses at which machines meet."""

import pytest

from thinwire.app.config.address import MeetingPoint, parse
from thinwire.app.config.config import ConfigError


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

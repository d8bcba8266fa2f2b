"""Rates, times and sizes among the settings: an error names the setting."""

from __future__ import annotations

import re

from thinwire.app.config.config import Config, LinkConfig
from thinwire.utils.console.errors import ConfigError, blame
from thinwire.utils.units import parse_bytes, parse_latency, parse_rate


def get_rate(link: LinkConfig) -> float | None:
    """The emulated rate in bit/s, None for the bare link; raises ConfigError."""
    with blame("link.rate", ValueError):
        return parse_rate(link.rate)


def get_latency(link: LinkConfig) -> float:
    """The emulated one-way latency in seconds, 0 on the bare link; raises ConfigError."""
    with blame("link.latency", ValueError):
        latency = parse_latency(link.latency)
    return 0.0 if get_rate(link) is None else latency


def parse_size(text: str, name: str) -> int:
    """Bytes from ``2gb``, ``500 MB``, ``1gib``, ``0``; ConfigError names the setting."""
    with blame(name, ValueError):
        size = parse_bytes(text)
    if size and not 1 <= size < 2**60:
        raise ConfigError(f"{name} is {text}; it must be at least a byte, and below 2^60")
    return int(size)


def get_min_bytes(config: Config) -> int:
    """The size below which messages are not compressed; raises ConfigError."""
    text = config.traffic.min_bytes
    return parse_size(f"{text}b" if text.isdecimal() else text, "--plan.traffic.min_bytes")


def get_ports(link: LinkConfig) -> range | None:
    """The ports that may be listened at; None: any."""
    if link.ports is None:
        return None
    match = re.fullmatch(r"([0-9]{1,5})(?: *[-–:] *([0-9]{1,5}))?", link.ports.strip())
    if match and 0 < int(match[1]) <= int(match[2] or match[1]) < 1 << 16:
        return range(int(match[1]), int(match[2] or match[1]) + 1)
    raise ConfigError(f"--link.ports {link.ports}: write a port or a range, as 29500-29510")

"""Where the machines of a run meet: ``--address``, a name or an IP address, and a port."""

from __future__ import annotations

import ipaddress
import socket
from dataclasses import dataclass

from thinwire.train.settings.config import ConfigError

PORT = 29500  # as torchrun's


@dataclass(frozen=True)
class MeetingPoint:
    """A port of the machine that the others connect to."""

    host: str
    port: int = PORT

    def __str__(self) -> str:
        return f"{self.host} port {self.port}"


def parse(address: str, option: str = "--address", may_be_here: bool = False) -> MeetingPoint:
    """``office``, ``office:29600``, ``192.168.1.5``, ``fd00::5`` or ``[fd00::5]:29600``. Raises
    ConfigError."""
    text = address.strip()
    host, port = text, str(PORT)
    if text.startswith("["):
        host, _, rest = text[1:].partition("]")
        port = rest.removeprefix(":") or port
    elif text.count(":") == 1:
        host, _, port = text.partition(":")
    if not host or any(c.isspace() or c in "/@" for c in host) or len(host) > 253:
        raise ConfigError(f"{option} '{address}' is no machine; write office or 192.168.1.5:29600")
    if not port.isascii() or not port.isdecimal() or not 0 < int(port[:6]) < 2**16:
        raise ConfigError(f"{option} {address}: '{port}' is no port; write {host}:{PORT}")
    if not may_be_here and (_is_loopback(host) or host == "localhost"):
        raise ConfigError(
            f"--address {host} is each machine itself; write the name or the IP address by which "
            "the others reach one of them"
        )
    return MeetingPoint(host, int(port))


def _is_loopback(host: str) -> bool:
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return False
    return address.is_loopback or address.is_unspecified


def is_here(addresses: list[tuple[int, str]]) -> bool:
    """Whether one of these (family, IP address) is this machine's own.

    Only an own address can be bound, and those of 127.0.0.0/8 all are: a machine's own name stands
    for one on Debian and Ubuntu.
    """
    for family, address in addresses:
        with socket.socket(family, socket.SOCK_STREAM) as probe:
            try:
                probe.bind((address, 0))
            except OSError:
                continue
            return True
    return False

"""Parses ``--address``, the rendezvous of a run's machines: a name or an IP address, and a port."""

from __future__ import annotations

import contextlib
import ipaddress
import re
import socket
from collections.abc import Iterable
from dataclasses import dataclass

from thinwire.network import interfaces
from thinwire.network.tls.sockets import is_loopback
from thinwire.utils.console.errors import ConfigError
from thinwire.utils.console.words import listed

PORT = 29500  # as torchrun's


@dataclass(frozen=True)
class MeetingPoint:
    """A port of the machine that the others connect to."""

    host: str
    port: int = PORT

    def __str__(self) -> str:
        return f"{self.host} port {self.port}"

    @property
    def typed(self) -> str:
        """The text that ``parse`` reads as this point."""
        host = f"[{self.host}]" if ":" in self.host else self.host
        return self.host if self.port == PORT else f"{host}:{self.port}"

    def look_up(self, option: str) -> list[tuple[str, int]]:
        """Return its IP addresses with the port, those of IPv4 first; raises ConfigError."""
        try:
            found = socket.getaddrinfo(self.host, self.port, type=socket.SOCK_STREAM)
        except (OSError, UnicodeError):
            raise ConfigError(
                f"{option} {self.host}: this machine knows no such name; write the IP address of "
                "that machine, which ip address shows there"
            ) from None
        return [(str(target[0]), self.port) for *_, target in sorted(found, key=lambda x: x[0])]


def parse(address: str, option: str = "--address", may_be_here: bool = False) -> MeetingPoint:
    """``office``, ``office:29600``, ``192.168.1.5``, ``fd00::5`` or ``[fd00::5]:29600``. Raises
    ConfigError."""
    text = address.strip().removesuffix("/")
    host, port = text, str(PORT)
    if text.startswith("["):
        host, _, rest = text[1:].partition("]")
        port = rest.removeprefix(":") or port
    elif text.count(":") == 1:
        host, _, port = text.partition(":")
    if not _is_host(host) or text.count("[") != text.count("]"):
        raise ConfigError(
            f"{option} '{address}' is not an address; write office or 192.168.1.5:29600"
        )
    if not port.isascii() or not port.isdecimal() or not 0 < int(port[:6]) < 2**16:
        raise ConfigError(f"{option} {address}: '{port}' is not a port; write {host}:{PORT}")
    if not may_be_here and (is_loopback(host) or host == "localhost"):
        raise ConfigError(
            f"--address {host} is each machine itself; write the name or the IP address by which "
            "the others reach one of them"
        )
    return MeetingPoint(host, int(port))


def _is_host(text: str) -> bool:
    """Return whether ``text`` is an IP address, or could be a name."""
    with contextlib.suppress(ValueError):
        return bool(ipaddress.ip_address(text))
    is_name = re.fullmatch(r"[\w-]+(\.[\w-]+)*\.?", text) and len(text) <= 253
    return bool(is_name and text.strip("0123456789.-"))


def parse_listen(text: str) -> tuple[str, int]:
    """Return the IP address, or "" for all, and the port of ``--listen``. Raises ConfigError."""
    if not (found := re.fullmatch(r"(?:\*?:|(\[.+\]|[^:]+):)?(\d+)", text.strip())):
        raise ConfigError(f"--listen '{text}' is not a port; write 29600 or 192.168.1.5:29600")
    point = parse(f"{found[1] or '0.0.0.0'}:{found[2]}", "--listen", may_be_here=True)
    return "" if point.host in ("0.0.0.0", "::") else point.host, point.port


def find_address(interface: str | None) -> str:
    """Return the address of an interface, or "" for None; raises ConfigError if it is unknown."""
    address = interfaces.get_address(interface) if interface else ""
    if address is None:
        names = ", ".join(dict.fromkeys(name for name, _ in interfaces.addresses()))
        raise ConfigError(f"--link.interface is {interface}, but there are {names}")
    return address


def is_here(addresses: list[tuple[str, int]]) -> bool:
    """Return whether one of these IP addresses is this machine's own.

    Only an own address can be bound, and those of 127.0.0.0/8 all are: a machine's own name stands
    for one on Debian and Ubuntu.
    """
    for address, _ in addresses:
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        with contextlib.suppress(OSError), socket.socket(family) as probe:
            probe.bind((address, 0))
            return True
    return False


def find_own_address(point: MeetingPoint, interface: str | None) -> str:
    """Return this machine's IP address that ``point`` means, or else "". Raises ConfigError."""
    own = [target[0] for target in point.look_up("--address") if is_here([target])]
    if not own:
        return ""
    candidates = _keep_reachable(own)
    if not candidates:  # On Debian and Ubuntu, a machine's own name stands for 127.0.1.1.
        candidates = _keep_reachable(address for _, address in interfaces.addresses())
    if len(candidates) == 1:
        return candidates[0]
    named = find_address(interface)
    if named in candidates:
        return named
    # A guess could open the port to another network than the one that the user means.
    raise ConfigError(
        f"--address {point.host} does not tell at which address this machine is to listen; write "
        f"the one by which the others reach it (it has {listed(candidates or ['none'])})"
    )


def _keep_reachable(addresses: Iterable[str]) -> list[str]:
    """Return the addresses that other machines can dial; those of IPv6 only if there is no IPv4."""
    parsed = [ipaddress.ip_address(address) for address in dict.fromkeys(addresses)]
    ipv4 = [str(x) for x in parsed if x.version == 4 and not x.is_loopback]
    return ipv4 or [str(x) for x in parsed if not (x.is_loopback or x.is_link_local)]

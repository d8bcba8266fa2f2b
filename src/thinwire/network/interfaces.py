"""This machine's network interfaces, and the one that reaches another machine.

gloo listens on a single address: the first one of the interface in ``GLOO_SOCKET_IFNAME``, or else
that of this machine's host name. On Debian and Ubuntu the latter is 127.0.1.1.
"""

from __future__ import annotations

import contextlib
import ipaddress
import socket
from pathlib import Path
from typing import Any

GLOO = "GLOO_SOCKET_IFNAME"
LOOPBACK = "127.0.0.1"
#: Reserved for examples, so they have the default route; nothing is sent.
_ANYWHERE = "192.0.2.1", "2001:db8::1"
_PRIVATE = "10.0.0.0/8 172.16.0.0/12 192.168.0.0/16 100.64.0.0/10 169.254.0.0/16 fc00::/7 fe80::/10"
_DISCARD = 9  # a port number that getaddrinfo needs; nothing is sent


def addresses() -> list[tuple[str, str]]:
    """Return (interface, IP address), those of IPv4 first; empty if the system doesn't tell."""
    return [(name, address) for name, address, _ in _list_entries()]


def map_networks() -> dict[str, ipaddress.IPv4Network | ipaddress.IPv6Network]:
    """Return the local network of each address of this machine that has a netmask."""
    networks = {}
    for _, address, entry in _list_entries():
        if entry.netmask:
            # ipaddress takes the netmasks of IPv6 only as a number of bits.
            bits = int(ipaddress.ip_address(entry.netmask)).bit_count()
            networks[address] = ipaddress.ip_network((address, bits), strict=False)
    return networks


def _list_entries() -> list[tuple[str, str, Any]]:
    """Return the interface, the IP address and psutil's entry for each address of this machine."""
    import psutil  # which a relay can do without

    try:
        entries = psutil.net_if_addrs()
    except OSError:
        return []
    return [
        (name, entry.address.partition("%")[0], entry)  # a link-local address names its interface
        for family in (socket.AF_INET, socket.AF_INET6)
        for name in entries
        for entry in entries[name]
        if entry.family == family
    ]


def find_interface(address: str) -> str | None:
    """Return the interface with this IP address."""
    return next((name for name, other in addresses() if other == address), None)


def get_address(interface: str) -> str | None:
    """Return the address on which gloo listens for an interface."""
    return next((address for name, address in addresses() if name == interface), None)


def make_variables(address: str) -> dict[str, str]:
    """Return the environment variables that confine gloo and NCCL to an address's interface.

    Their ports have no key, and by default they are open to the machine's network.
    """
    name = find_interface(address)
    if name is None:
        return {}
    return {GLOO: name, "NCCL_SOCKET_IFNAME": f"={name}"}  # Without "=", it is a prefix.


def address_towards(host: str) -> str | None:
    """Return this machine's address on the route to ``host``, a name or IP address; None if
    unknown."""
    with contextlib.suppress(OSError):
        for family, kind, _, _, target in socket.getaddrinfo(
            host, _DISCARD, type=socket.SOCK_DGRAM
        ):
            with contextlib.suppress(OSError), socket.socket(family, kind) as probe:
                probe.connect(target)  # selects a route, and sends nothing
                return str(probe.getsockname()[0])
    return None


def ports() -> str:
    """Return the range of ports on which gloo may listen."""
    with contextlib.suppress(OSError, ValueError):
        first, last = Path("/proc/sys/net/ipv4/ip_local_port_range").read_text("ascii").split()
        return f"{first} to {last}"
    return "49152 to 65535"


def outward() -> str:
    """Return the address by which others most likely reach this machine."""
    others = (a for _, a in addresses() if not a.startswith(("127.", "::1", "fe80")))
    return next(filter(None, [*map(address_towards, _ANYWHERE), *others]), LOOPBACK)


def is_private(host: str) -> bool:
    """Return whether ``host`` is an IP address that the internet does not route."""
    with contextlib.suppress(ValueError):
        address = ipaddress.ip_address(host)
        return any(address in ipaddress.ip_network(network) for network in _PRIVATE.split())
    return False


def classify(interface: str, address: str) -> str:
    """Return who can reach an address, as far as it and its interface tell."""
    number = ipaddress.ip_address(address)
    if number.is_loopback:
        return "loopback: only this machine reaches it"
    if interface.startswith(("tun", "tap", "wg", "tailscale", "zt", "utun", "ppp")):
        return "VPN: for machines in the same one"
    if number.is_global:
        return "public"
    is_inside = any(Path(mark).exists() for mark in ("/.dockerenv", "/run/.containerenv"))
    if interface.startswith(("docker", "br-", "veth", "cni", "podman")) or (
        is_inside and interface == "eth0"
    ):
        return "container: others need a published port"
    return "private: for other networks behind NAT"

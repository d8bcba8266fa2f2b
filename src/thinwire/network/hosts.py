"""Chooses the interface on which gloo listens, from what each rank tells of its machine."""

from __future__ import annotations

import contextlib
import dataclasses
import ipaddress
import json
import os
import socket
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from thinwire.network import interfaces


@dataclass(frozen=True)
class Host:
    """The IP addresses of a rank's machine.

    Attributes:
        addresses: All that another machine might reach.
        default: The one on which gloo would listen by itself, unless no other machine reaches it.
        preferred: The one of the user's interface, or else the one from which the rank reaches the
            master, if that is another machine.
    """

    addresses: tuple[str, ...] = ()
    default: str | None = None
    preferred: str | None = None

    def is_apart_from(self, other: Host) -> bool:
        """Return whether these are two machines, and not one that has gained an address."""
        mine = set(self.addresses)
        theirs = set(other.addresses)
        return not (mine <= theirs or theirs <= mine)

    def to_json(self) -> str:
        return json.dumps(dataclasses.asdict(self))

    @classmethod
    def from_json(cls, data: bytes) -> Host:
        """Read what another rank has stored. If it is invalid, the host has no addresses."""
        try:
            fields = json.loads(data)
            addresses = tuple(str(ipaddress.ip_address(x)) for x in fields["addresses"])
            default = _keep_listed(fields["default"], addresses)
            return cls(addresses, default, _keep_listed(fields["preferred"], addresses))
        except (ValueError, KeyError, TypeError, RecursionError):
            return cls()


def describe_host(master: str | None) -> Host:
    """Return this machine. ``master`` is the name or address of the store's, if there is one."""
    addresses = tuple(address for _, address in interfaces.addresses() if _is_routable(address))
    names = os.environ.get(interfaces.GLOO)
    if names:
        address = _keep_listed(interfaces.get_address(names.partition(",")[0]), addresses)
        return Host(addresses, address, address)
    preferred = None
    # On the master's machine, only the others' addresses show the way to them.
    if master is not None and _find_own_address(master) is None:
        preferred = interfaces.address_towards(master)
    default = _find_own_address(socket.gethostname())
    return Host(addresses, _keep_listed(default, addresses), _keep_listed(preferred, addresses))


def choose_interface(own: Host, hosts: Sequence[Host]) -> str | None:
    """Return this machine's interface towards ``hosts``; None if no other one is in reach."""
    others = [host for host in hosts if host.is_apart_from(own)]
    if not others:
        return None
    for address in _propose_addresses(own, others):
        if address in own.addresses:
            return interfaces.find_interface(address)
    return None


def _propose_addresses(own: Host, others: Sequence[Host]) -> Iterator[str | None]:
    """Yield addresses of this machine that ``others`` may reach, the most certain ones first."""
    # Some addresses, such as that of Docker's bridge, are the same on many machines.
    foreign = [[x for x in host.addresses if x not in own.addresses] for host in others]
    preferred = [host.preferred for host in others if host.preferred is not None]
    routes = [interfaces.address_towards(x) for x in preferred if x not in own.addresses]
    if len(set(routes)) == 1:  # gloo listens on a single address, which has to serve all.
        yield routes[0]
    if not preferred:  # The others are on the master's machine, or there is no master.
        yield own.preferred
    for address, network in interfaces.map_networks().items():
        if all(any(ipaddress.ip_address(x) in network for x in theirs) for theirs in foreign):
            yield address
    # No network has them all, so a router lies between them.
    yield from routes
    for theirs in foreign:
        yield from map(interfaces.address_towards, theirs)


def are_defaults_on_one_network(own: Host, hosts: Sequence[Host]) -> bool:
    """Return whether gloo's own choices put all ``hosts`` on one local network."""
    network = interfaces.map_networks().get(own.default or "")
    if network is None:
        return False
    for host in hosts:
        if host.default is None or ipaddress.ip_address(host.default) not in network:
            return False
        if host.is_apart_from(own) and host.default in own.addresses:
            return False  # Each machine has an inner network with these numbers.
    return True


def _find_own_address(name: str) -> str | None:
    """Return the first address of a name that belongs to this machine, as gloo looks for it."""
    with contextlib.suppress(OSError, UnicodeError):
        for family, kind, _, _, address in socket.getaddrinfo(name, 0, type=socket.SOCK_STREAM):
            with contextlib.suppress(OSError), socket.socket(family, kind) as probe:
                probe.bind(address)  # It does not listen.
                return str(address[0])
    return None


def _is_routable(address: str) -> bool:
    number = ipaddress.ip_address(address)
    # A link-local address of IPv6 means nothing without the name of an interface.
    return not (number.is_loopback or (number.version == 6 and number.is_link_local))


def _keep_listed(address: str | None, addresses: Sequence[str]) -> str | None:
    return address if address in addresses else None

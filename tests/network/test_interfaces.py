"""The address that a machine shows to others, and who can reach it.

The interfaces are made up, and their addresses are never dialled or bound.
"""

import socket
from types import SimpleNamespace

import psutil
import pytest

from thinwire.app.config.address import MeetingPoint
from thinwire.app.launch.agent import port as opening
from thinwire.app.launch.machines import Machines
from thinwire.network import interfaces

LAPTOP = {
    "lo": ["127.0.0.1", "::1"],
    "wlan0": ["fe80::5%wlan0", "192.168.1.5"],
    "wg0": ["10.8.0.2"],
}


def install(monkeypatch, machine):
    def entry(address):
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        return SimpleNamespace(family=family, address=address)

    entries = {name: [*map(entry, addresses)] for name, addresses in machine.items()}
    monkeypatch.setattr(psutil, "net_if_addrs", lambda: entries)


def test_an_interface_stands_for_its_ipv4_address(monkeypatch):
    install(monkeypatch, LAPTOP)
    assert interfaces.get_address("wlan0") == "192.168.1.5"
    assert interfaces.get_address("eth7") is None


def test_an_address_is_found_on_its_interface(monkeypatch):
    install(monkeypatch, LAPTOP)
    found = [interfaces.find_interface(address) for address in ("10.8.0.2", "fe80::5", "10.8.0.3")]
    assert found == ["wg0", "wlan0", None]


@pytest.mark.parametrize(
    ("machine", "routed", "shown"),
    [
        (LAPTOP, "10.8.0.2", "10.8.0.2"),
        (LAPTOP, None, "192.168.1.5"),
        ({"lo": ["::1"], "wlan0": ["fe80::5%wlan0"]}, None, "127.0.0.1"),
    ],
)
def test_others_are_shown_the_address_of_the_default_route_or_else_of_a_network(
    monkeypatch, machine, routed, shown
):
    install(monkeypatch, machine)
    monkeypatch.setattr(interfaces, "address_towards", lambda host: routed)
    assert interfaces.outward() == shown


def test_the_route_to_the_loopback_begins_there():
    assert interfaces.address_towards("127.0.0.1") == "127.0.0.1"


@pytest.mark.parametrize(
    "host", ["10.255.0.1", "172.31.0.1", "192.168.1.5", "100.127.0.1", "fd00::5", "fe80::5"]
)
def test_addresses_that_the_internet_does_not_route_are_private(host):
    assert interfaces.is_private(host)


@pytest.mark.parametrize("host", ["172.32.0.1", "100.128.0.1", "2001:db8::5", "office"])
def test_other_addresses_and_names_are_not_private(host):
    assert not interfaces.is_private(host)


@pytest.mark.parametrize(
    ("interface", "address", "kind"),
    [
        ("lo", "127.0.0.1", "loopback"),
        ("tailscale0", "100.64.0.5", "VPN"),
        ("enp3s0", "172.32.0.1", "public"),
        ("docker0", "172.17.0.1", "container"),
        ("wlan0", "192.168.1.5", "private"),
    ],
)
def test_the_kind_of_an_address_says_who_reaches_it(interface, address, kind):
    assert interfaces.classify(interface, address).partition(":")[0] == kind


def note_for(monkeypatch, host):
    """Return the note of a run that listens at port 7000, and is dialled at port 8000."""
    install(monkeypatch, LAPTOP)
    monkeypatch.setattr(MeetingPoint, "look_up", lambda self, option: [])
    return opening._reachability_warning(MeetingPoint(host, 8000), 7000, Machines())


def test_start_warns_of_a_private_address_unless_it_is_that_of_a_vpn(monkeypatch):
    assert "--address with a forwarded port" in note_for(monkeypatch, "192.168.1.5")
    assert note_for(monkeypatch, "10.8.0.2") is None


def test_start_says_which_port_of_another_machine_must_be_forwarded(monkeypatch):
    assert "its port 8000 must be forwarded to port 7000 here" in note_for(monkeypatch, "router")

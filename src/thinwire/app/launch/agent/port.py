"""What a command with ``--nodes`` does first: it chooses its pairs and its port, and names them.

This needs no torch, so a command that can't begin says so at once.
"""

from __future__ import annotations

import contextlib
import dataclasses
import errno
import ipaddress
import os
import shlex
import socket
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from thinwire.app.config.address import (
    PORT,
    MeetingPoint,
    find_address,
    is_here,
    parse,
    parse_listen,
)
from thinwire.app.config.config import ConfigError, LinkConfig
from thinwire.app.config.quantities import get_ports
from thinwire.app.launch.job import Job, Port
from thinwire.app.launch.machines import Machines
from thinwire.app.launch.pairing import choosing, pairs
from thinwire.app.launch.pairing.pairs import Pair
from thinwire.app.launch.pairing.reception import Invitation, find_employer
from thinwire.app.launch.script import entry_point
from thinwire.app.runs.run_info import RunInfo
from thinwire.network import interfaces
from thinwire.network.tls import sockets
from thinwire.utils import running
from thinwire.utils.console.screen import is_verbose, notify
from thinwire.utils.console.words import counted, listed


@contextlib.contextmanager
def hold_port(job: Job) -> Iterator[Port]:
    """Take a command's port before any slow work, until ``open_port`` needs it. Raises ConfigError.

    A command that trains also asks now whether a new pair may get its data, while its user is
    still there. Others don't know yet which data they send.
    """
    port = open_port(job, may_ask=job.stored_request is None)
    with port.listener, port.entry:
        fields = describe_command(job, job.folder or job.config.out)
        port.entry.enter_context(running.register(running.Command(port=port.number, **fields)))
        yield port


def has_trained_machines(job: Job, port: Port) -> bool:
    """Return whether all awaited machines are pairs that have trained the run, and have layers."""
    need = _describe_need(job)
    return sum(map(need.has_trained, port.invited)) >= need.count


def describe_command(job: Job, folder: Path | str | None) -> dict[str, Any]:
    """Return the fields by which other commands of this machine know this one."""
    subject = entry_point.display_name(job.script[0]) if job.script else folder
    is_trained = folder and not job.stored_request
    return {
        "title": f"{job.command} {subject or ''}".strip(),
        "folder": os.path.realpath(str(folder)) if is_trained else "",
    }


def open_port(job: Job, may_ask: bool = True) -> Port:
    """Choose the paired machines, and listen where they dial. Raises ConfigError.

    With ``may_ask``, the user is asked on a terminal before a new pair is chosen.
    """
    machines = job.machines
    chosen = job.last.invited  # A server begins again, perhaps with nobody present.
    if job.port is not None and job.stored_request is None:
        chosen = job.port.invited  # Training has chosen when it took its port.
    if chosen is None:
        invited = choosing.choose_pairs(machines.paired, _describe_need(job), may_ask)
    else:
        invited = [*filter(None, map(pairs.reload_same_pair, chosen))]
    if invited and not (machines.address or machines.listen or machines.via):
        machines = _meet_as_paired(machines, invited[0])
    held = job.port and job.port.hand_over(machines)
    return Port(machines, invited, *(held or _open_listener(job.config.link, machines)))


def _describe_need(job: Job) -> choosing.Need:
    info = RunInfo.read_if_any(job.folder) if job.folder else RunInfo()
    return choosing.Need(
        job.machines.nodes - 1,
        info.run,
        [pairs.clean_name(owner.host) for owner in info.placement.owners[1:]],
        is_resumed=job.folder is not None and job.stored_request is None,
        has_other_data=job.has_other_data,
    )


def _meet_as_paired(machines: Machines, pair: Pair) -> Machines:
    """Return the options with the address or the relay that a paired machine dials."""
    address, listen, via, token = map(pair.meeting.get, ("address", "listen", "via", "token"))
    token = machines.token or token or ""
    return dataclasses.replace(machines, address=address, listen=listen, via=via, token=token)


def _open_listener(link: LinkConfig, machines: Machines) -> tuple[socket.socket, MeetingPoint]:
    """Open the one port; returns its socket, and the point that the others dial."""
    host = find_address(link.interface)
    if machines.via:
        point = parse(machines.via, "--via", may_be_here=True)
        ports = [0]
        host = "127.0.0.1"  # Only this machine's own processes dial it.
    else:
        point = parse(machines.address or host or interfaces.outward(), may_be_here=True)
        ports = [point.port] if point.port != PORT else list(get_ports(link) or [PORT])
    if machines.listen:
        listen_host, port = parse_listen(machines.listen)
        host = listen_host or host
        ports = [port]
    try:
        listener = sockets.listening(host, ports)
    except OSError as error:
        raise ConfigError(_explain_taken_port(host, ports, error)) from None
    if machines.via or (machines.listen and machines.address and ":" in machines.address):
        return listener, point
    return listener, MeetingPoint(point.host, listener.getsockname()[1])


def _explain_taken_port(host: str, ports: Sequence[int], error: OSError) -> str:
    other = next((x for x in running.list_commands() if x.port in ports), None)
    if other is None or error.errno != errno.EADDRINUSE:
        place = f"port {ports[0]}{f' of {host}' if host else ''}"
        return f"{place} can't be used ({sockets.reason(error)}); name another with --listen"
    line = f"{other} is running here, and has {listed([*other.pairs, f'port {other.port}'])}"
    advice = "wait until it ends, or stop it"
    if not other.pairs:  # A paired machine dials only this port.
        advice += "; for other machines, name another port with --listen"
    return f"{line}; {advice}"


def print_awaited(port: Port, invitation: Invitation, has_code: bool = False) -> str:
    """Name the paired machines, and show the line for others and what may keep them away.

    If the pairs suffice, return the message with that line instead of showing it, and else "".
    """
    machines = port.machines
    point = port.point
    coming = [pair.name for pair in port.invited if invitation.is_dialled_by(pair)]
    for pair in port.invited:
        employer = find_employer(pair)
        if employer is not None:
            outlook = "it comes after that"
            if pair.name not in coming:
                outlook = f"wait until that ends, and then meet at {pair.address}, which it dials"
            notify(f"note: {pair.name} works for {employer}, which is running here; {outlook}")
        elif pair.name not in coming:
            fault = f"{pair.name} is paired, but dials {pair.address}, and will not find this"
            notify(f"note: {fault}; to change that, {invitation.format_move(pair)}")
        elif pair.shown and pair.address == pair.shown != point.typed:
            change = f"{pair.name} dials {pair.address}, but this machine is now at {point.typed}"
            notify(f"note: {change}; if it does not come, {invitation.format_move(pair)}")
    command = f"thinwire join {shlex.quote(point.typed)} --key {invitation.key.text}"
    if has_code:
        command += " --allow-code"
    missing = machines.nodes - 1 - len(coming)
    if coming:
        notify(f"waiting for {listed(coming)}")
    if coming and missing <= 0:
        # This is no detail, since the run's log must not have the key.
        offer = f"a machine that is not paired can type: {command}"
        if not is_verbose():
            return offer
        notify(offer)
        return ""
    others = counted(missing, "other machine") if missing else "others"
    notify(f"type on {others}: {command}")
    line = None if machines.via else _reachability_warning(point, port.number, machines)
    if line:
        notify(f"note: {line}")
    if _has_borrowed_address(machines):
        notify(
            f"note: if the address {point.host} changes, as that of a router may, the others have "
            "to join at the new one; a name from dynamic DNS avoids that, as does --via"
        )
    return ""


def _has_borrowed_address(machines: Machines) -> bool:
    """Return whether the others dial an IP address that is not this machine's own."""
    if machines.via or not machines.address:
        return False
    point = parse(machines.address, may_be_here=True)
    try:
        ipaddress.ip_address(point.host)
    except ValueError:  # A name may follow its machine.
        return False
    return not is_here([(point.host, point.port)])


def format_address_hint(machines: Machines) -> str:
    """Return what to check if the others don't arrive, if the address itself may be the cause."""
    if not (machines.address and _has_borrowed_address(machines)):
        return ""
    host = parse(machines.address, may_be_here=True).host
    return (
        f"the others dial {host}; if that address has changed, they have to type thinwire join "
        "with the new one"
    )


def _reachability_warning(point: MeetingPoint, port: int, machines: Machines) -> str | None:
    """Return a note if machines in other networks may not reach this one at ``point``."""
    interface = interfaces.find_interface(point.host)
    if interface is None:
        is_local = sockets.is_loopback(point.host)
        with contextlib.suppress(ConfigError):
            is_local = is_here(point.look_up("--address"))
        hint = "" if machines.listen else "; --listen names another port here"
        forward = f"its port {point.port} must be forwarded to port {port} here{hint}"
        return None if is_local else f"{point.host} is not this machine's own address, so {forward}"
    if not interfaces.is_private(point.host) or "VPN" in interfaces.classify(interface, point.host):
        return None
    advice = "other networks need --via, or --address with a forwarded port"
    return f"{point.host} is a private address; {advice}"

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
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from thinwire.app.config.address import (
    PORT,
    MeetingPoint,
    find_address,
    is_here,
    parse,
    parse_listen,
)
from thinwire.app.config.config import ConfigError, LinkConfig
from thinwire.app.config.given import Given
from thinwire.app.config.quantities import get_ports
from thinwire.app.config.requests import (
    ArrangeRequest,
    EvalRequest,
    GenerateRequest,
    StoredRunRequest,
)
from thinwire.app.launch.pairing import choosing, pairs
from thinwire.app.launch.pairing.pairs import Pair
from thinwire.app.launch.pairing.reception import Invitation, find_employer
from thinwire.app.launch.protocol.conversation import SILENT_S
from thinwire.app.launch.script import entry_point
from thinwire.app.planning.arrange.rearranging import Rearranging
from thinwire.app.runs.run_info import RunInfo
from thinwire.network import interfaces
from thinwire.network.tls import sockets
from thinwire.network.tls.key import Key
from thinwire.utils import running
from thinwire.utils.console.screen import is_verbose, notify
from thinwire.utils.console.words import counted, listed

if TYPE_CHECKING:
    from thinwire.app.launch.coordinator.roster import Roster

_MEETING_OPTIONS = ("address", "listen", "via")


@dataclasses.dataclass
class LastMeeting:
    """The key and the machines of a server, which calls ``start_run`` again after a failure."""

    key: Key | None = None
    roster: Roster | None = None
    invited: Sequence[Pair] | None = None

    def find_lost_machine(self) -> str:
        """Return the name of a machine that has left or is silent, or else ""."""
        machines = self.roster.slots.values() if self.roster else ()
        return next((m.host for m in machines if m.link.ended or m.link.silent > SILENT_S), "")


@dataclasses.dataclass(frozen=True)
class StartRequest:
    """The options of ``thinwire start`` that are no settings of the run.

    Attributes:
        nodes: The number of machines to begin with.
        address: The name and port at which the others reach this machine.
        sent: Which of ``data``, ``model`` and ``code`` other machines may fetch. Any other
            word is a path that ``code`` would leave out, and is asked for.
        script: A program and its arguments, to run instead of training.
        is_doctor: Whether to measure, as ``doctor`` does, instead of training.
        listen: The port to listen at, if it differs from that of ``address``.
        via: The relay at which the others find this machine, and ``token`` its token.
        arrange_job: The job that chooses the run's settings, once the machines have joined.
        scratch: The command's temporary folder, if it has read the data already.
        command: The name that was typed, which the line that resumes the run repeats.
        stored_job: The job of ``eval``, ``generate`` or ``chat`` with the run in ``resume``.
        rearranging: Whether and how the run in ``resume`` is arranged again.
        given: What the user has written for this command.
        paired: The value of ``--with``, which names paired machines.
        last: Is updated with the key and the machines, and gives its key to a later start.
        port: The port that the command has taken in its opening.
    """

    nodes: int
    address: str | None = None
    sent: Collection[str] = ()
    resume: Path | None = None
    script: Sequence[str] = ()
    is_doctor: bool = False
    listen: str | None = None
    via: str | None = None
    token: str = ""
    arrange_job: ArrangeRequest | None = None
    scratch: Path | None = None
    command: str = "start"
    stored_job: StoredRunRequest | None = None
    rearranging: Rearranging = Rearranging.NO
    given: Given = dataclasses.field(default_factory=Given)
    paired: str | None = None
    last: LastMeeting = dataclasses.field(default_factory=LastMeeting)
    port: HeldPort | None = None

    @property
    def measures_again(self) -> bool:
        """Whether the machines of a run that has begun are measured."""
        return self.rearranging is Rearranging.MEASURED

    @property
    def reads_stdin(self) -> bool:
        """Whether the job has the user's input to itself, as a script or a chat does."""
        job = self.stored_job
        is_chat = isinstance(job, GenerateRequest) and job.converses and not job.serves
        return is_chat or bool(self.script)

    @property
    def has_other_data(self) -> bool:
        """Whether the job sends data that are not those of the run in ``resume``."""
        job = self.stored_job
        if not isinstance(job, EvalRequest):
            return False
        return bool(job.others or (job.data_name and not job.is_own_file))


class Opening(NamedTuple):
    """How the other machines reach a command.

    Attributes:
        request: The command, with the address or the relay that its paired machines dial.
        invited: These pairs.
        listener: The socket of its one port.
        point: The address that other machines are told to dial.
    """

    request: StartRequest
    invited: Sequence[Pair]
    listener: socket.socket
    point: MeetingPoint

    @property
    def port(self) -> int:
        return int(self.listener.getsockname()[1])

    @property
    def has_trained_machines(self) -> bool:
        """Whether all awaited machines are pairs that have trained the run, and have its layers."""
        need = _describe_need(self.request)
        return sum(map(need.has_trained, self.invited)) >= need.count

    def describe_meeting(self) -> dict[str, str]:
        """Return the ``Pair.meeting`` of this command."""
        request = self.request
        if request.via:
            relay = parse(request.via.lower(), "--via", may_be_here=True)
            return {"via": relay.typed, "token": request.token}
        address = {"address": request.address} if request.address else {}
        return {"listen": (request.listen or str(self.port)).strip(), **address}


@dataclasses.dataclass
class HeldPort:
    """The port of a command that is still loading, and its entry among the running commands."""

    opening: Opening
    entry: contextlib.ExitStack

    def hand_over(self, request: StartRequest) -> tuple[socket.socket, MeetingPoint] | None:
        """Return the socket and its point if ``request`` meets there, or else close the socket."""
        self.entry.close()
        earlier, _, listener, point = self.opening
        is_alike = all(getattr(earlier, x) == getattr(request, x) for x in _MEETING_OPTIONS)
        # The socket is closed if this is a server that begins again.
        if is_alike and listener.fileno() >= 0:
            return listener, point
        listener.close()
        return None


@contextlib.contextmanager
def hold_port(request: StartRequest, link: LinkConfig) -> Iterator[HeldPort]:
    """Take a command's port before any slow work, until ``open_port`` needs it. Raises ConfigError.

    A command that trains also asks now whether a new pair may get its data, while its user is
    still there. Others don't know yet which data they send.
    """
    opening = open_port(request, link, may_ask=request.stored_job is None)
    with opening.listener, contextlib.ExitStack() as entry:
        fields = describe_command(request, request.resume or request.given.get("out"))
        entry.enter_context(running.register(running.Command(port=opening.port, **fields)))
        yield HeldPort(opening, entry)


def describe_command(request: StartRequest, folder: Path | str | None) -> dict[str, Any]:
    """Return the fields by which other commands of this machine know this one."""
    subject = entry_point.display_name(request.script[0]) if request.script else folder
    is_trained = folder and not request.stored_job
    return {
        "title": f"{request.command} {subject or ''}".strip(),
        "folder": os.path.realpath(str(folder)) if is_trained else "",
    }


def open_port(request: StartRequest, link: LinkConfig, may_ask: bool = True) -> Opening:
    """Choose the paired machines, and listen where they dial. Raises ConfigError.

    With ``may_ask``, the user is asked on a terminal before a new pair is chosen.
    """
    chosen = request.last.invited  # A server begins again, perhaps with nobody present.
    if request.port is not None and request.stored_job is None:
        chosen = request.port.opening.invited  # Training has chosen when it took its port.
    if chosen is None:
        invited = choosing.choose_pairs(request.paired, _describe_need(request), may_ask)
    else:
        invited = [*filter(None, map(pairs.reload_same_pair, chosen))]
    if invited and not (request.address or request.listen or request.via):
        request = _meet_as_paired(request, invited[0])
    held = request.port and request.port.hand_over(request)
    return Opening(request, invited, *(held or _open_listener(link, request)))


def _describe_need(request: StartRequest) -> choosing.Need:
    info = RunInfo.read_if_any(request.resume) if request.resume else RunInfo()
    return choosing.Need(
        request.nodes - 1,
        info.run,
        [pairs.clean_name(owner.host) for owner in info.placement.owners[1:]],
        is_resumed=request.resume is not None and request.stored_job is None,
        has_other_data=request.has_other_data,
    )


def _meet_as_paired(request: StartRequest, pair: Pair) -> StartRequest:
    """Return the request with the address or the relay that a paired machine dials."""
    address, listen, via, token = map(pair.meeting.get, ("address", "listen", "via", "token"))
    token = request.token or token or ""
    return dataclasses.replace(request, address=address, listen=listen, via=via, token=token)


def _open_listener(link: LinkConfig, request: StartRequest) -> tuple[socket.socket, MeetingPoint]:
    """Open the one port; returns its socket, and the point that the others dial."""
    host = find_address(link.interface)
    if request.via:
        point = parse(request.via, "--via", may_be_here=True)
        ports = [0]
        host = "127.0.0.1"  # Only this machine's own processes dial it.
    else:
        point = parse(request.address or host or interfaces.outward(), may_be_here=True)
        ports = [point.port] if point.port != PORT else list(get_ports(link) or [PORT])
    if request.listen:
        listen_host, port = parse_listen(request.listen)
        host = listen_host or host
        ports = [port]
    try:
        listener = sockets.listening(host, ports)
    except OSError as error:
        raise ConfigError(_explain_taken_port(host, ports, error)) from None
    if request.via or (request.listen and request.address and ":" in request.address):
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


def print_awaited(opening: Opening, invitation: Invitation, has_code: bool = False) -> str:
    """Name the paired machines, and show the line for others and what may keep them away.

    If the pairs suffice, return the message with that line instead of showing it, and else "".
    """
    request, invited, _, point = opening
    coming = [pair.name for pair in invited if invitation.is_dialled_by(pair)]
    for pair in invited:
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
    missing = request.nodes - 1 - len(coming)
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
    line = None if request.via else _reachability_warning(point, opening.port, request)
    if line:
        notify(f"note: {line}")
    if _has_borrowed_address(request):
        notify(
            f"note: if the address {point.host} changes, as that of a router may, the others have "
            "to join at the new one; a name from dynamic DNS avoids that, as does --via"
        )
    return ""


def _has_borrowed_address(request: StartRequest) -> bool:
    """Return whether the others dial an IP address that is not this machine's own."""
    if request.via or not request.address:
        return False
    point = parse(request.address, may_be_here=True)
    try:
        ipaddress.ip_address(point.host)
    except ValueError:  # A name may follow its machine.
        return False
    return not is_here([(point.host, point.port)])


def format_address_hint(request: StartRequest) -> str:
    """Return what to check if the others don't arrive, if the address itself may be the cause."""
    if not (request.address and _has_borrowed_address(request)):
        return ""
    host = parse(request.address, may_be_here=True).host
    return (
        f"the others dial {host}; if that address has changed, they have to type thinwire join "
        "with the new one"
    )


def _reachability_warning(point: MeetingPoint, port: int, request: StartRequest) -> str | None:
    """Return a note if machines in other networks may not reach this one at ``point``."""
    interface = interfaces.find_interface(point.host)
    if interface is None:
        is_local = sockets.is_loopback(point.host)
        with contextlib.suppress(ConfigError):
            is_local = is_here(point.look_up("--address"))
        hint = "" if request.listen else "; --listen names another port here"
        forward = f"its port {point.port} must be forwarded to port {port} here{hint}"
        return None if is_local else f"{point.host} is not this machine's own address, so {forward}"
    if not interfaces.is_private(point.host) or "VPN" in interfaces.classify(interface, point.host):
        return None
    advice = "other networks need --via, or --address with a forwarded port"
    return f"{point.host} is a private address; {advice}"

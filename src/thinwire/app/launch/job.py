"""The job of a command: all that a launcher needs to know."""

from __future__ import annotations

import contextlib
import dataclasses
import socket
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from thinwire.app.config.address import MeetingPoint, parse
from thinwire.app.config.config import Config
from thinwire.app.config.given import Given
from thinwire.app.config.requests import (
    ArrangeRequest,
    DoctorRequest,
    EvalRequest,
    GenerateRequest,
    Request,
    StoredRunRequest,
    is_training,
)
from thinwire.app.launch.machines import Machines
from thinwire.app.launch.pairing.pairs import Pair
from thinwire.app.launch.protocol.conversation import SILENT_S
from thinwire.app.planning.arrange.rearranging import Rearranging
from thinwire.network.tls.key import Key

if TYPE_CHECKING:
    from thinwire.app.launch.coordinator.roster import Roster


@dataclasses.dataclass
class Port:
    """How the other machines reach a command.

    Attributes:
        machines: Its options, with the address or the relay that its paired machines dial.
        invited: These pairs.
        listener: The socket of its one port.
        point: The address that other machines are told to dial.
        entry: Removes the entry of a command that is still loading from the running commands.
    """

    machines: Machines
    invited: Sequence[Pair]
    listener: socket.socket
    point: MeetingPoint
    entry: contextlib.ExitStack = dataclasses.field(default_factory=contextlib.ExitStack)

    @property
    def number(self) -> int:
        return int(self.listener.getsockname()[1])

    def describe_meeting(self) -> dict[str, str]:
        """Return the ``Pair.meeting`` of this command."""
        machines = self.machines
        if machines.via:
            relay = parse(machines.via.lower(), "--via", may_be_here=True)
            return {"via": relay.typed, "token": machines.token}
        address = {"address": machines.address} if machines.address else {}
        return {"listen": (machines.listen or str(self.number)).strip(), **address}

    def hand_over(self, machines: Machines) -> tuple[socket.socket, MeetingPoint] | None:
        """Return the socket and its point if ``machines`` meet there, or else close the socket."""
        self.entry.close()
        names = "address", "listen", "via"
        is_alike = all(getattr(self.machines, x) == getattr(machines, x) for x in names)
        # The socket is closed if this is a server that begins again.
        if is_alike and self.listener.fileno() >= 0:
            return self.listener, self.point
        self.listener.close()
        return None


@dataclasses.dataclass
class LastMeeting:
    """The key and the machines of a server, which launches its job again after a failure."""

    key: Key | None = None
    roster: Roster | None = None
    invited: Sequence[Pair] | None = None

    def find_lost_machine(self) -> str:
        """Return the name of a machine that has left or is silent, or else ""."""
        machines = self.roster.slots.values() if self.roster else ()
        return next((m.host for m in machines if m.link.ended or m.link.silent > SILENT_S), "")


@dataclasses.dataclass(frozen=True)
class Job:
    """What a command runs, and on which machines.

    Attributes:
        command: The name that was typed, which the line that resumes the run repeats.
        config: The settings, which the launcher still has to resolve.
        folder: The folder of the run to resume or to use; None for a new one.
        request: What the ranks do, or None to train. Training also follows an ``ArrangeRequest``.
        words: The arguments of the command line, if other machines have to type the same.
        script: A program and its arguments, to run instead of a job of thinwire.
        given: What the user has written for this command.
        rearranging: Whether and how a coordinator arranges the run in ``folder`` again.
        scratch: The command's temporary folder, if it has read the data already.
        retries: Whether a run on one machine goes on after any failure that may pass.
        is_finished: Whether only the export was missing, which has been written now.
        port: The port that the command has taken in its opening.
        on_started: Is called once this process forks no more workers, and so may have threads.
        last: Is updated with the key and the machines, and gives its key to a later launch.
    """

    command: str
    config: Config = dataclasses.field(default_factory=Config)
    folder: Path | None = None
    request: Request = None
    machines: Machines = dataclasses.field(default_factory=Machines)
    words: Sequence[str] = ()
    script: Sequence[str] = ()
    given: Given = dataclasses.field(default_factory=Given)
    rearranging: Rearranging = Rearranging.NO
    scratch: Path | None = None
    retries: bool = False
    is_finished: bool = False
    port: Port | None = None
    on_started: Callable[[], None] = lambda: None
    last: LastMeeting = dataclasses.field(default_factory=LastMeeting)

    @property
    def trains(self) -> bool:
        """Whether the job trains a run of thinwire, which has a folder."""
        return is_training(self.request) and not self.script

    @property
    def is_doctor(self) -> bool:
        """Whether the job only measures the machines."""
        return isinstance(self.request, DoctorRequest)

    @property
    def arrange_request(self) -> ArrangeRequest | None:
        """The request that chooses the run's settings, once the machines are there."""
        return self.request if isinstance(self.request, ArrangeRequest) else None

    @property
    def stored_request(self) -> StoredRunRequest | None:
        """The request of ``eval``, ``generate`` or ``chat`` for the run in ``folder``."""
        return self.request if isinstance(self.request, StoredRunRequest) else None

    @property
    def measures_again(self) -> bool:
        """Whether the machines of a run that has begun are measured."""
        return self.rearranging is Rearranging.MEASURED

    @property
    def reads_stdin(self) -> bool:
        """Whether the job has the user's input to itself, as a script or a chat does."""
        request = self.request
        is_chat = isinstance(request, GenerateRequest) and request.converses and not request.serves
        return is_chat or bool(self.script)

    @property
    def has_other_data(self) -> bool:
        """Whether the job sends data that are not those of the run in ``folder``."""
        request = self.request
        if not isinstance(request, EvalRequest):
            return False
        return bool(request.others or (request.data_name and not request.is_own_file))

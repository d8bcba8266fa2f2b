"""The coordinator's record of a machine or a rank, made from its messages."""

from __future__ import annotations

import enum
import time
from collections.abc import AsyncGenerator, Callable, Mapping
from pathlib import Path
from typing import Any

from rich.console import Console

from thinwire.launch.failures import Failure
from thinwire.launch.messages import has_calm_screen, notify
from thinwire.launch.protocol.conversation import FileRange, RpcEndpoint
from thinwire.launch.transfer.sending import StageSender
from thinwire.network.tls.sockets import is_loopback
from thinwire.utils.console.bar import Bar
from thinwire.utils.console.words import Detail, printable
from thinwire.utils.units import bytes_text

_COPIES = "checkpoint copies"
_MAX_CHARS = 2000  # characters of a reason
#: These signals have the same numbers on all systems, but Windows has no name for SIGHUP.
_STOP_CAUSES = {
    1: "its terminal was closed (SIGHUP)",
    2: "Ctrl-C was pressed there",
    15: "it has received SIGTERM",
}


class State(enum.Enum):
    """The state of a machine. A halted machine goes back to ``BUSY``."""

    BUSY = enum.auto()  # It checks or fetches its files, until it says "ready".
    READY = enum.auto()  # It waits for "go".
    RUNNING = enum.auto()  # Its ranks have been started, until it says "ended".
    ENDED = enum.auto()  # Its ranks have ended, or it has been dismissed.


class MachineRecord(RpcEndpoint):
    """A machine, which has a ``host``, or a rank, which has a ``card``.

    Args:
        name: The name of its link.
        addresses: The IP address at which it has reached the coordinator, and its own if known.
        greet: Returns what this machine is told when it has said its host name.

    Attributes:
        attempt: The number under which the machine's ranks were started, or this rank.
        since: When the machine last changed its state.
        shards: The rank and step of each checkpoint shard on the machine.
        is_held: Whether the machine waits for ``admit`` before it fetches any file.
        last_slot: The slot that the machine had most recently, or 0.
        sender: Provides the machine's stages while they are sent.
        exit_cause: Why the machine has left; ``is_mismatch`` says that the text names it.
        status: The wait and the alert that its transient line was last given.
        status_remark: The words after its bar that it was last given.
        paused_for: What the paused run waits for, as far as the machine has been told.
        stop_cause: Why the machine asks the run to save and stop, if a ``stop_signal`` has come.
        stop_announced: Whether the other machines have been told of that.
        is_silent: Whether all machines have been told that it is silent.
        store: The port of torch's store, at rank 0 of a run that uses gloo.
        kinds: Whether each of the run's input files is data, a model's or code.
        transferred: The bytes that were sent and their sizes, by kind: of a machine's files, or of
            the messages of a script's rank.
        sent_to_ranks: The bytes that this rank has sent to others, and those sent again.
        paths: Whether this rank's link to each other one is relayed.
        awaited: The ranks from which this one has heard nothing for a while, each with whether
            their link has a connection.
        unreachable: The ranks that this one does not reach, each with the system's reason.
        join_step: The step of the rank's model, while its replica waits to be admitted.
        remarks: The lines of a script's rank for all screens, and whether each ends the run.
        overdue: The ranks whose messages this one has waited for too long.
    """

    # These say what a machine has been told.
    status = "", ""
    status_remark = ""
    paused_for = ""
    stop_announced = False

    def __init__(
        self,
        name: bytes,
        addresses: tuple[str, str],
        greet: Callable[[MachineRecord], Mapping[str, Any]],
    ) -> None:
        super().__init__(name)
        self.dialed_ip, self.address = addresses
        self._greet = greet
        self.attempt = -1
        self.is_silent = False
        self.transferred: dict[str, list[int]] = {}

        # These describe a machine.
        self.host = ""
        self.state = State.BUSY
        self.since = 0.0
        self.code = 0
        self.shards: set[tuple[int, int]] = set()
        self.is_held = False
        self.on_code: Callable[..., Any] = lambda fields: None
        self.last_slot = 0
        self.failure: Failure | None = None
        self.exit_cause: Failure | None = None
        self.is_mismatch = False
        self.stop_cause = ""
        self.stop_signal = 0
        self.has_had_ranks = False  # in this attempt
        self.sender: StageSender | None = None
        self.kinds: Mapping[str, str] = {}
        self.backup: Mapping[str, Path] = {}  # the files of the last backup that it was offered
        self._bar = Bar("", 0)

        # These describe a rank.
        self.rank = -1
        self.card: list[Any] = []
        self.store = 0
        self.is_introduced = False
        self.has_finished = False
        self.sent_to_ranks = (0, 0)
        self.paths: dict[str, bool] = {}
        self.awaited: dict[str, bool] = {}
        self.unreachable: dict[str, str] = {}
        self.overdue: set[str] = set()
        self.join_step: int | None = None
        self.on_roster: Callable[..., Any] = lambda step: None
        self.on_store: Callable[..., Any] = lambda **request: None
        self.remarks: list[tuple[str, bool]] = []

    def files_to_send(self, orders: Mapping[str, FileRange]) -> AsyncGenerator[Path, None]:
        if self.backup.keys() >= orders.keys():  # A backup has no bar, as training goes on.
            self._bar = Bar("", 0)
            self.offered = {**self.offered, **self.backup}
            return super().files_to_send(orders)
        served = self.sender.produce_files(orders) if self.sender else super().files_to_send(orders)
        sizes = self.sender.sizes if self.sender else {}
        remaining = (sizes.get(name, order.size) - order.offset for name, order in orders.items())
        total = sum(max(0, nbytes) for nbytes in remaining)
        label = "its stages" if self.sender else self._file_kind(next(iter(orders), ""))
        notify(Detail(f"sending {self.host} {bytes_text(total)} of {label}"))
        # A calm screen has the share in its transient line, since others may be training.
        log = None if has_calm_screen() else Console(stderr=True, force_terminal=False)
        self._bar = Bar(f"sending {label} to {self.host}", total, log)
        return served

    def _file_kind(self, name: str) -> str:
        return "model" if self.sender else self.kinds.get(name, _COPIES)

    def count_transferred_bytes(self, name: str, nbytes: int, sent: int, is_received: bool) -> None:
        kind = _COPIES if is_received else self._file_kind(name)
        counts = self.transferred.setdefault(kind, [0, 0])
        counts[0] += sent
        counts[1] += nbytes
        if not is_received:
            self._bar.advance(nbytes)

    def on_machine(self, host: str) -> dict[str, Any]:
        self.host = printable(host)[:64] or "a machine"
        return {**self._greet(self), "time": time.time(), "name": self.host}

    def admit(self) -> None:
        """Let a machine that is held fetch the run's files."""
        self.is_held = False
        self.send("admitted")

    def on_ready(self, parts: list[list[int]], slot: int = 0) -> None:
        self.last_slot = int(slot)
        self.sender = None
        self.shards = {(int(rank), int(step)) for rank, step in parts}
        self.state = State.READY
        self.since = time.monotonic()
        self.failure = None

    def on_ended(self, code: int) -> None:
        if self.state is State.RUNNING:
            self.state = State.ENDED
            self.since = time.monotonic()
            self.code = int(code)

    def on_failed(
        self,
        failure: list[Any],
        memory: str = "",
        cause: str = "",
        is_resumable: bool = True,
        is_disk_full: bool = False,
        is_early: bool = False,
    ) -> None:
        code, why, killed, consequence = failure
        if self.state is State.RUNNING:
            why = str(why)[:_MAX_CHARS]
            self.failure = Failure(
                int(code),
                why,
                killed,
                consequence,
                memory=str(memory),
                cause=str(cause)[:_MAX_CHARS],
                is_resumable=bool(is_resumable),
                is_disk_full=bool(is_disk_full),
                is_early=bool(is_early),
            )
            self.since = time.monotonic()

    def on_leaving(self, code: int, why: str, is_mismatch: bool) -> None:
        self.exit_cause = Failure(int(code), str(why)[:_MAX_CHARS])
        self.is_mismatch = is_mismatch

    def on_stopping(self, number: int) -> None:
        self.stop_signal = int(number)
        self.stop_cause = _STOP_CAUSES.get(int(number), "it has received a signal")

    def halt_ranks(self) -> None:
        """Order the machine to end its ranks, and to report when it is ready again."""
        if self.state in (State.RUNNING, State.ENDED):
            self.state = State.BUSY
            self.failure = None
            self.code = 0
            self.attempt = -1  # Ranks of the halted attempt no longer count.
            self.send("halt")

    def on_rank(self, attempt: int, rank: int, card: list[Any], store: int) -> None:
        outer = "" if is_loopback(self.address) else self.address
        self.card = [str(card[0]), str(card[1]), int(card[2]), outer]
        self.attempt = int(attempt)
        self.rank = int(rank)
        self.store = int(store)

    def on_links(self, sent: int, resent: int, paths: dict[str, bool]) -> None:
        self.sent_to_ranks = int(sent), int(resent)
        self.paths = dict(paths)

    def on_kinds(self, kinds: dict[str, list[int]]) -> None:
        self.transferred = {printable(k)[:64]: [int(x[0]), int(x[1])] for k, x in kinds.items()}

    def on_waiting(self, name: str, is_connected: bool) -> None:
        self.awaited[name] = is_connected

    def on_unreachable(self, name: str, why: str) -> None:
        self.unreachable[name] = str(why)[:_MAX_CHARS]

    def on_knock(self, step: int) -> None:
        self.join_step = int(step)

    def on_overdue(self, name: str) -> None:
        self.overdue.add(name)

    def on_remark(self, line: str, is_refusal: bool) -> None:
        self.remarks.append((str(line)[:_MAX_CHARS], bool(is_refusal)))

    def on_finish(self) -> None:
        self.has_finished = True

"""The coordinator's records of a machine and of a rank, made from their messages."""

from __future__ import annotations

import dataclasses
import enum
from collections.abc import AsyncGenerator, Callable, Mapping
from pathlib import Path
from typing import Any

import msgspec
from rich.console import Console

from thinwire.app.launch.failures import Failure
from thinwire.app.launch.offer import RunOffer
from thinwire.app.launch.protocol.conversation import SILENT_S, FileRange, RpcEndpoint, read_clock
from thinwire.app.launch.report import Report
from thinwire.app.launch.transfer.sending import StageSender
from thinwire.app.runs.checkpoint.reachable import ShardId
from thinwire.network.tls.link import Link
from thinwire.network.tls.sockets import is_loopback, spawn
from thinwire.utils.console.bar import Bar
from thinwire.utils.console.screen import console, shows_status_lines
from thinwire.utils.console.words import Status, printable
from thinwire.utils.units import bytes_text

_COPIES = "checkpoint copies"
_MAX_CHARS = 2000  # of a reason


class State(enum.Enum):
    """The state of a machine."""

    BUSY = enum.auto()  # It ends its ranks, or checks or fetches files, until it says "ready".
    READY = enum.auto()  # It waits for "go".
    RUNNING = enum.auto()  # Its ranks have been started, until it says "ended".
    ENDED = enum.auto()  # Its ranks have ended.
    DISMISSED = enum.auto()  # It has been told to end its command.


class Peer(RpcEndpoint):
    """A machine or a rank at the other end of ``link``, from the IP ``address`` if that is known.

    Attributes:
        is_silent: Whether all machines have been told that it is silent.
        transferred: The bytes that were sent and their sizes, by kind: of a machine's files, or of
            the messages of a script's rank.
    """

    def __init__(self, link: Link, address: str) -> None:
        super().__init__(link)
        self.address = address
        self.is_silent = False
        self.transferred: dict[str, list[int]] = {}


class Rank(Peer):
    """A process of a job. It gives itself to ``register`` once it has said which one it is.

    Attributes:
        attempt: The number under which it was started.
        card: Its name, and where it listens.
        sent_to_ranks: The bytes that it has sent to others, and those sent again.
        paths: Whether each of its links is relayed, or None while it dials that one.
        awaited: The ranks from which it has heard nothing for a while, each with whether their link
            has a connection.
        overdue: The ranks whose messages it has waited for too long.
        join_step: The step of its model, while its replica waits to be admitted.
        remarks: The lines of a script's rank for all screens, and whether each ends the run.
    """

    def __init__(self, link: Link, address: str, register: Callable[[Rank], object]) -> None:
        super().__init__(link, address)
        self._register = register
        self.attempt = -1
        self.rank = -1
        self.card: list[Any] = []
        self.is_introduced = False
        self.has_finished = False
        self.sent_to_ranks = (0, 0)
        self.paths: dict[str, bool | None] = {}
        self.awaited: dict[str, bool] = {}
        self.overdue: set[str] = set()
        self.join_step: int | None = None
        self.remarks: list[tuple[str, bool]] = []
        self.on_roster: Callable[..., Any] = lambda step: None
        self.on_store: Callable[..., Any] = lambda **request: None

    def on_rank(self, attempt: int, rank: int, card: list[Any]) -> None:
        outer = "" if is_loopback(self.address) else self.address
        self.card = [str(card[0]), str(card[1]), int(card[2]), outer]
        self.attempt = int(attempt)
        self.rank = int(rank)
        self._register(self)

    def on_links(self, sent: int, resent: int, paths: dict[str, bool | None]) -> None:
        self.sent_to_ranks = int(sent), int(resent)
        self.paths = dict(paths)

    def on_kinds(self, kinds: dict[str, list[int]]) -> None:
        self.transferred = {printable(k)[:64]: [int(x[0]), int(x[1])] for k, x in kinds.items()}

    def on_waiting(self, name: str, is_connected: bool) -> None:
        self.awaited[name] = is_connected

    def on_knock(self, step: int) -> None:
        self.join_step = int(step)

    def on_overdue(self, name: str) -> None:
        self.overdue.add(name)

    def on_remark(self, line: str, is_refusal: bool) -> None:
        self.remarks.append((str(line)[:_MAX_CHARS], bool(is_refusal)))

    def on_finish(self) -> None:
        self.has_finished = True


@dataclasses.dataclass
class Attempt:
    """One start of a process group, as far as it concerns one machine.

    Attributes:
        number: The same on all machines of the group, and never used again.
        numbers: The ranks that this machine starts.
        size: The number of ranks in the group.
        ranks: Those of this machine that have connected.
        code: Their exit code, once they have ended.
        pings: 1 once the machine has been sent "ping", and 2 once it has answered.
    """

    number: int = 0
    numbers: range = range(0)
    size: int = 0
    ranks: dict[int, Rank] = dataclasses.field(default_factory=dict)
    code: int = 0
    failure: Failure | None = None
    pings: int = 0


class Machine(Peer):
    """One connection of a machine's command. A machine that dials again gets another record.

    Args:
        link: Its link.
        addresses: The IP address at which it has reached the coordinator, and its own if known.
        greet: Returns what it is told when it has said its host name.
        show: Shows a line on the coordinator's screen.

    Attributes:
        id: The id of its run folder, by which it is known when it returns; "" without a folder.
        device: The description of its devices.
        shards: The checkpoint shards on its disk.
        last_slot: The slot whose stages or data it had most recently, or 0.
        since: When it last changed its state, or failed.
        offer: The job that it has been told of.
        stays: Whether it is a staying machine, at which nobody mends a refusal.
        badge: The text by which a machine that has ever stayed for another names itself.
        is_held: Whether it waits for ``admit`` before it fetches any file.
        lack: What it waits for while it prepares itself, if anything.
        exit_cause: Why it has left.
        stop_signal: The signal on which it asks the run to save and stop, or 0.
        reports: Its parts of the bug report that are yet to be written.
        kinds: Whether each of the run's input files is data, a model's or code.
        backup: The files of the last backup that it was offered.
    """

    def __init__(
        self,
        link: Link,
        addresses: tuple[str, str],
        greet: Callable[[Machine], Mapping[str, Any]],
        show: Callable[[str], None],
    ) -> None:
        super().__init__(link, addresses[1])
        self.dialed_ip = addresses[0]
        self.connected_at = read_clock()
        self._greet = greet
        self._show = show

        # It has said these about itself.
        self.host = ""
        self.id = ""
        self.device = ""
        self.shards: set[ShardId] = set()
        self.last_slot = 0
        self.lack = ""
        self.exit_cause: Failure | None = None
        self.stop_signal = 0
        self.stays = False
        self.badge = ""
        self.reports: list[Report] = []

        # These follow from its orders.
        self.state = State.BUSY
        self.since = self.connected_at
        self.is_held = False
        self.offer: RunOffer | None = None
        self.attempt = Attempt()
        self._stages: tuple[RunOffer, int] | None = None  # for which it has been sent them
        self._copy: dict[str, Path] = {}
        self._told: dict[str, Any] = {}

        # These are for sending it files.
        self.kinds: Mapping[str, str] = {}
        self.backup: Mapping[str, Path] = {}
        self._sender: StageSender | None = None
        self._bar = Bar("", 0)

    @property
    def is_ready(self) -> bool:
        """Whether it could start ranks now."""
        return self.state is State.READY and bool(self.link.connection)

    @property
    def is_working(self) -> bool:
        """Whether its ranks are running, as far as it and they can be heard."""
        links = [peer.link for peer in (self, *self.live_ranks)]
        is_heard = all(not link.ended and link.silent <= SILENT_S for link in links)
        return self.state is State.RUNNING and is_heard and not self.attempt.failure

    @property
    def live_ranks(self) -> list[Rank]:
        """Its ranks that are connected, in their order."""
        return [rank for _, rank in sorted(self.attempt.ranks.items()) if not rank.link.ended]

    def _enter(self, state: State) -> None:
        self.state = state
        self.since = read_clock()

    # Its messages.

    def on_machine(self, host: str) -> dict[str, Any]:
        self.host = printable(host)[:64] or "a machine"
        return {**self._greet(self), "name": self.host}

    def on_staying(self) -> None:
        self.stays = True

    def on_badge(self, badge: str) -> None:
        self.badge = str(badge)

    def on_lacking(self, lack: str) -> None:
        self.lack = printable(lack)[:64]

    def on_ready(
        self, shards: list[list[Any]], slot: int = 0, folder_id: str = "", device: str = ""
    ) -> None:
        self.shards = {ShardId(int(rank), int(step), str(key)) for rank, step, key in shards}
        self.last_slot = int(slot)
        self.id = printable(folder_id)[:64]
        self.device = printable(device)[:_MAX_CHARS]
        self.lack = ""
        self._sender = None
        if self.state is State.BUSY:
            self._enter(State.READY)

    def on_ended(self, code: int) -> None:
        if self.state is State.RUNNING:
            self.attempt.code = int(code)
            self._enter(State.ENDED)

    def on_failed(self, failure: dict[str, Any]) -> None:
        if self.state is State.RUNNING:
            whole = msgspec.convert(failure, Failure)
            texts = {"reason": whole.reason[:_MAX_CHARS], "cause": whole.cause[:_MAX_CHARS]}
            self.attempt.failure = dataclasses.replace(whole, **texts)  # type: ignore[arg-type]
            self.since = read_clock()

    def on_report(self, report: dict[str, Any]) -> None:
        self.reports.append(msgspec.convert(report, Report).shorten())

    def on_pong(self) -> None:
        self.attempt.pings = 2

    def on_leaving(self, code: int, why: str) -> None:
        self.exit_cause = Failure(int(code), str(why)[:_MAX_CHARS])

    def on_stopping(self, number: int) -> None:
        self.stop_signal = int(number)

    # Its orders.

    def admit(self) -> None:
        """Let a machine that is held fetch the run's files."""
        self.is_held = False
        self.send("admitted")

    def prepare(self, offer: RunOffer, stages: Mapping[str, Any] | None, slot: int) -> None:
        """Give a ready machine a job, and the ``stages`` of a slot, unless it has them."""
        if self.state is not State.READY:
            return
        if offer is not self.offer:
            self.offer = offer
            self.send("arranged", settings=offer.settings, again=offer.again, request=offer.request)
        if stages and self._stages != (offer, slot):
            self._stages = offer, slot
            self._sender = StageSender(stages, slot, offer.settings)
            self._enter(State.BUSY)
            self.send("stages", slot=slot, sizes=self._sender.sizes, partial=stages["partial"])

    def send_copy(self, files: dict[str, Path]) -> None:
        """Let a ready machine fetch its shards of a checkpoint, unless it has done so before."""
        if files != self._copy:
            self._copy = files
            self.offered = files
            self._enter(State.BUSY)
            self.send("copy", sizes={name: path.stat().st_size for name, path in files.items()})

    def start_ranks(self, attempt: Attempt, **orders: Any) -> None:
        """Let a ready machine start its ranks."""
        self.attempt = attempt
        self._enter(State.RUNNING)
        self.send("go", attempt=attempt.number, **orders)

    def poll_heard_out(self) -> bool:
        """Return whether no failure of its ranks is still on its way, behind a slow file."""
        if self.state is not State.RUNNING or self.link.silent > SILENT_S:
            return True
        if not self.attempt.pings:
            self.attempt.pings = 1
            self.send("ping")
        return self.attempt.pings == 2

    def halt_ranks(self) -> None:
        """Order the machine to end its ranks, and to report when it is ready again."""
        if self.state in (State.RUNNING, State.ENDED):
            self._drop_ranks(State.BUSY)
            self.send("halt")

    def _drop_ranks(self, state: State) -> None:
        for rank in self.live_ranks:
            rank.link.end("it was halted")
        self.attempt = Attempt()
        self._enter(state)

    def dismiss(self, code: int, line: str, patience_s: float) -> None:
        """End the machine's command, and the link once it knows that or has been silent so long."""
        self._drop_ranks(State.DISMISSED)
        self.send("end", code=code, line=line)
        spawn(self.link.leave(patience_s))

    def tell(self, kind: str, text: object, **values: Any) -> None:
        """Send a message about the machine's screen, unless the last one had the same ``text``."""
        if self._told.get(kind, "") != text:
            self._told[kind] = text
            self.send(kind, **values)

    # Its files.

    def files_to_send(self, orders: Mapping[str, FileRange]) -> AsyncGenerator[Path, None]:
        if self.backup.keys() >= orders.keys():  # A backup has no bar, as training goes on.
            self._bar = Bar("", 0)
            self.offered = {**self.offered, **self.backup}
            return super().files_to_send(orders)
        sender = self._sender
        served = sender.produce_files(orders) if sender else super().files_to_send(orders)
        sizes = sender.sizes if sender else {}
        remaining = (sizes.get(name, order.size) - order.offset for name, order in orders.items())
        total = sum(max(0, nbytes) for nbytes in remaining)
        label = "its stages" if sender else self._get_file_kind(next(iter(orders), ""))
        self._show(Status(f"sending {self.host} {bytes_text(total)} of {label}"))
        log = None  # A terminal has the share in its transient line, since others may be training.
        if shows_status_lines(console(to_stderr=True)):
            log = Console(stderr=True, force_terminal=False)
        self._bar = Bar(f"sending {label} to {self.host}", total, log)
        self.lack = ""
        return served

    def _get_file_kind(self, name: str) -> str:
        return "model" if self._sender else self.kinds.get(name, _COPIES)

    def count_transferred_bytes(self, name: str, nbytes: int, sent: int, is_received: bool) -> None:
        kind = _COPIES if is_received else self._get_file_kind(name)
        counts = self.transferred.setdefault(kind, [0, 0])
        counts[0] += sent
        # A copy skips the blocks that are here already, which is no compression.
        counts[1] += sent if kind == _COPIES else nbytes
        if not is_received:
            self._bar.advance(nbytes)

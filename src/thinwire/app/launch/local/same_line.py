"""``--address``: the same line starts local workers on each machine, which meet as torchrun's do.

The machines only need to learn their order, and why the others have ended. They read both from a
``Board``. The ranks are started once, so a mistake or a loss on one machine ends the command on
all, unless ``parallel.keep_going`` lets the ranks survive that by themselves.
"""

from __future__ import annotations

import contextlib
import dataclasses
import os
import socket
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from thinwire.app.config.address import find_address, parse
from thinwire.app.config.config import Config, ConfigError
from thinwire.app.launch import messages
from thinwire.app.launch.bug_report import BugReport
from thinwire.app.launch.comparing import check_same_line, describe_line
from thinwire.app.launch.failures import Failure
from thinwire.app.launch.job import Job
from thinwire.app.launch.local.board import FIRST, POLL_S, Board, Card
from thinwire.app.launch.local.supervisor import Supervisor
from thinwire.app.launch.local.workers import Workers
from thinwire.app.launch.offer import WorkerJob
from thinwire.app.runs.checkpoint.checkpoint_part import rank_folders
from thinwire.network import interfaces
from thinwire.network.tls import sockets
from thinwire.network.tls.node import QUIET_S
from thinwire.utils.background import Background
from thinwire.utils.console import outcome, status_line
from thinwire.utils.console.screen import notify
from thinwire.utils.console.words import counted, listed, one_line, printable, shell_line
from thinwire.utils.signals import clean_up_on_signal

_GONE = "it was ended, or its network is down"
_RUNNING_POLL_S = 0.25  # A slow link has better uses than cards.
_DIAL_S = 10.0


class _Ended(Exception):
    """Ends the command with a ``failure`` that names its machines by itself."""

    def __init__(self, failure: Failure) -> None:
        self.failure = failure


def send_setup_error(address: str, message: str) -> None:
    """Tell the machines that wait at ``address`` why this one does not take part."""
    host = socket.gethostname()
    with contextlib.suppress(ConfigError):
        Board(parse(address), None, Card(host, failure=Failure(2, message).add_host(host))).close()


class SameLine(Supervisor):
    """Waits for the other machines of a ``job``, and watches them beside its own ``workers``."""

    can_restart = False

    def __init__(self, workers: Workers, bug_report: BugReport, job: Job) -> None:
        super().__init__(workers, bug_report)
        config = job.config
        if config.link.ports is not None:
            raise ConfigError("gloo takes any ports; --link.ports is for thinwire start and join")
        self._command = shell_line("thinwire", *job.words)
        self._count = config.machines or 1
        self._config = config
        self.format_resume_command = lambda folder: messages.resume_command(folder, config.address)
        self._address = find_address(config.link.interface)
        self._order: Sequence[str] = ()
        self._notices: dict[object, str] = {}
        folders = filter(None, [job.folder, config.checkpoint.dir] if job.folder else [])
        shards = [rank for folder in folders for rank in rank_folders(Path(folder))]
        card = Card(socket.gethostname(), line=describe_line(config, job.request), shards=shards)
        self._board = Board(parse(str(config.address)), config.link.interface, card)

    def meet_and_run(
        self, read_data: Callable[[bool], Config], run: Callable[[Config], int]
    ) -> int:
        """Return the exit code of ``run``, which is called once all machines are ready.

        ``read_data`` returns the settings for it. It is told whether this machine is the first.
        """
        reading = Background(lambda: read_data(self._board.key == FIRST))
        with contextlib.ExitStack() as ports, contextlib.ExitStack() as stack:
            stack.callback(self._leave)
            stack.enter_context(clean_up_on_signal(self._leave))
            try:
                with status_line.doing("waiting for the other machines"):
                    ports.enter_context(self._introduce(reading))
                    self._take_place(self._wait_for_order(reading))
                return run(reading.result())
            except _Ended as ended:
                failure = ended.failure
                self._board.post(failure=failure)
            except (ValueError, OSError) as error:
                failure = Failure(2, one_line(error))
                self._board.post(failure=failure.add_host(self._board.card.host))
            messages.print_exit_reason(f"error: {failure.reason}")
        if not reading.ended(0):  # Python can't shut down beside that thread.
            self.workers.close()
            outcome.print_failure(failure.code)
            sys.stdout.flush()
            os._exit(failure.code)
        return failure.code

    def _leave(self) -> None:
        card = self._board.card
        if card.code is None and card.failure is None:  # A signal or a bug ends this command.
            self._board.post(failure=Failure(130, "stopped").add_host(card.host))
        self._board.close()

    def _say(self, subject: object, line: str) -> None:
        """Show a line, unless it is the last one on its subject."""
        if self._notices.get(subject) != line:
            self._notices[subject] = line
            notify(line)

    # Until the ranks start.

    def _introduce(self, reading: Background[Config]) -> socket.socket:
        """Wait for the board, and post where this machine is. Returns the port for trying that."""
        board = self._board
        while not board.cards:
            if board.error is not None:
                self._explain_absence(board.error, reading)
            time.sleep(POLL_S)
        outward = board.host if board.key == FIRST else interfaces.address_towards(board.host)
        address = self._address or outward or interfaces.LOOPBACK
        listener = sockets.listening(address, [0])
        board.post(address=address, port=listener.getsockname()[1])
        return listener

    def _wait_for_order(self, reading: Background[Config]) -> Sequence[str]:
        """Return the order that the first machine posts. Raises ``_Ended`` or ConfigError."""
        board = self._board
        incomplete_at = time.monotonic()
        while not board.cards[FIRST].order:
            self._check_others()
            if reading.ended(0):
                reading.result()  # This raises its error.
                board.post(is_ready=True)
            present = [k for k, x in board.cards.items() if not (x.has_left or board.is_silent(k))]
            if len(present) < self._count:
                incomplete_at = time.monotonic()
            self._start_or_wait(present[: self._count], time.monotonic() - incomplete_at)
            time.sleep(POLL_S)
        return board.cards[FIRST].order

    def _explain_absence(self, error: Exception, reading: Background[Config]) -> None:
        """Say why the first machine has not answered, or raise the error that ends the wait."""
        point = self._board.point
        if not isinstance(error, OSError):
            raise ConfigError(f"what answers at {point} is not the same command; name another port")
        if reading.ended(0):
            reading.result()
        reason = f"nothing listens at its port {point.port} yet, or a firewall refuses it."
        if not isinstance(error, ConnectionRefusedError):
            reason = (
                f"no answer from its port {point.port} ({sockets.reason(error)}); is this its "
                "address, is it on, and is the port open there?"
            )
        self._say("waiting", f"waiting for {point.host}: {reason} Type there: {self._command}")

    def _check_others(self) -> None:
        """Raise an error for another line or a mistake on any machine, or if the first has left."""
        cards = self._board.cards
        first = cards[FIRST]
        for key, card in cards.items():
            if first.line and card.line:
                check_same_line(first.line, card.line)
            # After a signal, the same line may be typed there again.
            if card.failure and (card.failure.code < 128 or key == FIRST):
                raise _Ended(_adopt_failure(card.failure))
        if self._board.is_gone:
            raise _Ended(_blame_machine(first))

    def _start_or_wait(self, keys: Sequence[str], waited_s: float) -> None:
        """Post the order if the machines of these ``keys`` are ready, or say what is missing."""
        cards = {key: self._board.cards[key] for key in keys}
        late = [card.host for card in cards.values() if not card.is_ready]
        if missing := self._count - len(cards):
            names = listed([card.host for card in cards.values()])
            verb = "waits" if len(cards) == 1 else "wait"
            count = counted(missing, "more machine")
            self._say("waiting", f"{names} {verb} for {count}; type there: {self._command}")
        elif late and waited_s > QUIET_S:
            self._say("waiting", f"waiting for {listed(late)} to read the data")
        elif not late and self._board.key == FIRST and not self._board.card.order:
            order = order_machines(cards, self._config.nproc or 1)
            self._board.post(order=order)

    def _take_place(self, order: Sequence[str]) -> None:
        """Become one of the machines of ``order``, if its ranks can reach all the others."""
        board = self._board
        self._order = [key for key in order if key in board.cards]
        members = self._list_members()
        if board.key not in self._order:
            raise ConfigError(f"{listed([card.host for card in members])} are there already")
        self.is_first = board.key == self._order[0]
        if not self.is_first:
            notify(f"the output is on {members[0].host}")
        address = board.card.address
        interface = interfaces.find_interface(address)
        # gloo can be told only an interface, and would open its ports at another address.
        if interface is None or interfaces.get_address(interface) != address:
            raise ConfigError(
                f"gloo can't listen at {address}, which is not the first address of a network "
                "interface; use such an --address, or name the interface with --link.interface"
            )
        for card in members:
            self._try_port(card)

    def _list_members(self) -> list[Card]:
        return [self._board.cards[key] for key in self._order]

    def _try_port(self, other: Card) -> None:
        """Dial a machine at an address and a port like gloo's, which would wait in silence."""
        try:
            socket.create_connection((other.address, other.port), _DIAL_S).close()
        except OSError as error:
            time.sleep(1)  # It may have left with a reason of its own.
            self._check_others()
            own = self._board.cards[self._board.key]
            reason = (
                f"{own.host} can't reach {other.host} at {other.address} port {other.port} "
                f"({sockets.reason(error)}); open TCP ports {interfaces.ports()} of {other.host} "
                f"for {own.address}, or take thinwire start and join, which need one port"
            )
            raise _Ended(Failure(2, printable(reason))) from None

    # While the ranks run.

    def run(self, job: WorkerJob) -> int | Failure:
        board = self._board
        first_rank = self._config.get_ranks(self._order.index(board.key)).start
        store = [board.host, board.point.port]
        placed = dataclasses.replace(
            job, first_rank=first_rank, address=board.card.address, store=store
        )
        return super().run(placed)

    def wait_for_result(self) -> int | Failure:
        """Return the result on which all machines agree, once none of them has ranks any more."""
        board = self._board
        board.post(line=None)  # All have compared it, and it is the largest part of a card.
        board.period_s = _RUNNING_POLL_S
        result = self._wait_for_own_ranks()
        board.period_s = POLL_S
        if isinstance(result, Failure):
            self.workers.kill()  # The ranks of the others would wait for them.
            board.post(failure=result)
            if self.workers.phase is not None:  # A new run has been named by another machine.
                self.bug_report.use_folder(self.workers.phase.folder)
        else:
            board.post(code=result)
        while True:
            cards = {key: board.cards[key] for key in self._order} | {board.key: board.card}
            running = [key for key, x in cards.items() if x.code is None and x.failure is None]
            if board.is_gone or all(map(board.is_silent, running)):
                break
            time.sleep(POLL_S)
        end = decide_end([*cards.values()], self._may_continue)
        if isinstance(end, Failure):
            return end
        if end is not cards[board.key] and not end.code:
            name = self._name_member([*cards.values()].index(end))
            place = f"on {end.host}" if end is cards.get(FIRST) else f"in the run folder of {name}"
            notify(f"complete; the result is {place}")
        return end.code or 0

    def _wait_for_own_ranks(self) -> int | Failure:
        """Return the result of this machine's ranks, or the failure for which they are to end."""
        board = self._board
        while not self.workers.poll_ended(grace_s=0):
            self.keep_reports()
            if self.workers.signal and not board.card.stop_signal:
                board.post(stop_signal=self.workers.signal)
            failures = [card.failure for card in self._list_members() if card.failure]
            if failures and (board.is_gone or not self._may_continue):
                return failures[0]
            if board.is_gone:
                return _blame_machine(board.cards[FIRST])
            self._announce_changes()
            time.sleep(POLL_S)
        result = self.workers.collect_result()
        return result.add_host(board.card.host) if isinstance(result, Failure) else result

    @property
    def _may_continue(self) -> bool:
        """Whether the ranks go on without a lost machine."""
        return bool(self._config.parallel.keep_going) and self.workers.phase is not None

    def _name_member(self, slot: int) -> str:
        return messages.name_machine(self._list_members()[slot].host, self._config.get_ranks(slot))

    def _announce_changes(self) -> None:
        """Say which of the other machines stop the run, fall silent, or are back."""
        for slot, (key, card) in enumerate(zip(self._order, self._list_members(), strict=True)):
            name = self._name_member(slot)
            if card.stop_signal and key not in (FIRST, self._board.key):
                self._say(name, f"{name} stops the run, {messages.explain_stop(card.stop_signal)}")
            # Silence is only announced. The timeouts of gloo decide when it ends the run.
            if self._board.is_silent(key) and not card.has_left:
                outlook = "the others go on without it" if self._may_continue else "waiting for it"
                self._say(key, f"{name} is silent; {outlook}")
            elif key in self._notices:
                self._say(key, f"{name} is back")

    def report_result(self, result: int | Failure) -> int:
        # All machines have the same exit code, whichever of them has got a signal.
        return result if isinstance(result, int) else super().report_result(result)


def order_machines(cards: Mapping[str, Card], nproc: int) -> list[str]:
    """Return the keys in the order of their ranks; a resumed run gives each those it had."""
    slots: dict[int, str] = {}
    for key, card in cards.items():
        if card.shards and 0 <= min(card.shards) // nproc < len(cards):
            slots.setdefault(min(card.shards) // nproc, key)
    others = iter([key for key in cards if key not in slots.values()])
    return [slots.get(slot) or next(others) for slot in range(len(cards))]


def decide_end(members: Sequence[Card], may_continue: bool) -> Card | Failure:
    """Return the machine that has the result of a run, or the failure that has ended it.

    Those ``members`` that have posted neither are gone. With ``may_continue``, one result suffices.
    """
    ended = [card for card in members if card.code is not None]
    failures = [card.failure for card in members if card.failure]
    gone = [card for card in members if card.code is None and not card.failure]
    if ended and may_continue:
        return ended[0]
    cause = min(failures, key=lambda failure: failure.distance, default=None)
    if cause is None:
        return members[0] if members[0] in ended else _blame_machine(members[0])
    return _blame_machine(gone[0]) if gone and cause.consequence else _adopt_failure(cause)


def _blame_machine(card: Card) -> Failure:
    return Failure(1, _GONE).add_host(card.host)


def _adopt_failure(failure: Failure) -> Failure:
    """Return a posted failure as this command's own. A signal elsewhere is an error here."""
    code = 2 if failure.code == 2 else 1
    return dataclasses.replace(failure, code=code, reason=printable(failure.reason))

"""The discrete-event simulator: every rank performs its schedule's actions as soon as possible.

A transfer starts once it was sent and the sender knows of the posted receive, as with gloo. The
notice of that receive travels in the opposite direction, behind everything already queued there: a
send and a receive that are started together, in this order, therefore do not overlap. The transfer
then passes three FIFO queues: the source's upstream, the connection between the two hosts, and the
target's downstream. Its first byte arrives after the latency, its last when the slowest queue has
passed it. If the first machine relays links, its upload is a further queue for all that leave it.
"""

from __future__ import annotations

import heapq
import itertools
import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

from thinwire.app.planning.simulation.costs import EdgeCost, RowCost, StageTimes, StepSpec
from thinwire.app.planning.simulation.order import (
    FORWARD,
    Action,
    ActionKind,
    Transfer,
    order,
    peak_in_flight,
)
from thinwire.pipeline.ahead_schedule import forwards_ahead

_BUFFERED_BYTES = 200e3  # bytes that the kernel buffers before sending


@dataclass
class SimulatedStep:
    """The duration of a step in seconds.

    ``sent``: bytes by host. ``in_flight``: by stage, the most micro-batches held at once.
    """

    seconds: float
    sent: list[float]
    in_flight: list[int]


def simulate(job: StepSpec) -> SimulatedStep:
    """Simulate a step of ``job`` in the middle of training, or the mean of its unlike steps.

    Raises:
        ValueError: The schedule does not support these numbers.
        RuntimeError: The ranks wait for each other, so that the step would never end.
    """
    actions = order(
        job.schedule, job.ranks, len(job.compute), job.microbatches, job.in_memory, job.ahead
    )
    simulator = _Simulator(job, actions)
    steps = job.sizes or [[1.0] * job.microbatches]
    simulator.load_step(steps[0])
    began = simulator.run_step()  # This one is not measured, as it starts with idle links.
    simulator.sent = [0.0] * len(simulator.sent)
    ended = simulator.run_step()
    for sizes in steps[1:]:
        simulator.load_step(sizes)
        ended = simulator.run_step()
    windows = {stage: peak for rank in actions for stage, peak in peak_in_flight(rank).items()}
    held = [windows[stage] for stage in range(len(job.compute))]
    sent = [nbytes / len(steps) for nbytes in simulator.sent]
    return SimulatedStep((ended - began) / len(steps), sent, held)


# A rank's operations as tuples, for speed: (kind, seconds, transfer).
_RUN, _POST, _SEND, _RECEIVE, _SENT = range(5)
Operation = tuple[int, float, int]


class _RowTransfers:
    """The transfers of ``job.rows``, numbered from ``first``: the new rows of each micro-batch,
    and then the gradients of the rows that each one is the last to use."""

    def __init__(self, job: StepSpec, sizes: Sequence[float], first: int) -> None:
        self._first = first
        self._count = 0 if job.rows is None else job.microbatches
        self._last_stage = len(job.compute) - 1
        self._last_rank = job.ranks - 1
        self._ahead = forwards_ahead(
            job.schedule, job.ahead, job.ranks, len(job.compute), self._count
        )
        self.nbytes: list[float] = []
        if job.rows is not None:
            new_rows = _count_new_rows(job.rows, sizes)
            finished_rows = reversed(_count_new_rows(job.rows, sizes[::-1]))
            self.nbytes += [rows * job.rows.row_bytes for rows in new_rows]
            self.nbytes += [rows * job.rows.gradient_bytes for rows in finished_rows]

    def enclose(self, rank: int, program: Iterable[Operation]) -> list[Operation]:
        """Return a rank's operations with those at the start and at the end of a step."""
        if rank != self._last_rank:
            return [*program]
        rows = range(self._first, self._first + self._count)
        sends = [(_SEND, 0.0, index) for index in rows[: self._ahead]]
        return [*sends, *program, *((_RECEIVE, 0.0, index + self._count) for index in rows)]

    def surround(self, action: Action, run: Operation) -> Iterator[Operation]:
        """Yield the operation that computes an action, and the transfers before and after it."""
        index = self._first + action.microbatch
        if action.kind is ActionKind.FORWARD:
            if action.stage == 0:
                yield _RECEIVE, 0.0, index
            elif action.stage == self._last_stage and action.microbatch + self._ahead < self._count:
                yield _SEND, 0.0, index + self._ahead
        yield run
        if action.stage == 0 and action.kind in (ActionKind.BACKWARD, ActionKind.BACKWARD_WEIGHT):
            yield _SEND, 0.0, index + self._count


def _count_new_rows(cost: RowCost, sizes: Sequence[float]) -> list[float]:
    """Return the rows that each of some micro-batches adds to those before it."""
    totals = map(cost.count_rows, itertools.accumulate(sizes, initial=0.0))
    return [after - before for before, after in itertools.pairwise(totals)]


def _iter_operations(
    actions: Sequence[Action],
    job: StepSpec,
    sizes: Sequence[float],
    indices: dict[Transfer, int],
    rows: _RowTransfers,
) -> Iterator[Operation]:
    """Yield the operations for a rank's actions that take time or transfer data."""
    edges = job.edges
    needed = {  # the inputs of a stage's compute that compressed links deliver
        (n.transfer.direction, n.stage, n.microbatch): n.transfer
        for n in actions
        if n.kind is ActionKind.RECEIVE and n.transfer and edges[n.transfer.edge].is_managed
    }
    # By edge and direction, the number of receives that have been posted.
    posted: dict[tuple[int, int], int] = {}

    def post_until(link: tuple[int, int], stop: int) -> Iterator[Operation]:
        first = posted.get(link, job.window)
        posted[link] = max(first, stop)
        for microbatch in range(first, min(stop, job.microbatches)):
            if (index := indices.get(Transfer(*link, microbatch))) is not None:
                yield _POST, 0.0, index

    for action in actions:
        transfer = action.transfer
        size = sizes[action.microbatch]
        if transfer is None:
            direction = FORWARD if action.kind is ActionKind.FORWARD else 1
            arriving = needed.get((direction, action.stage, action.microbatch))
            if arriving is not None and action.kind is not ActionKind.BACKWARD_WEIGHT:
                message = edges[arriving.edge].get_message_cost(direction)
                if message is not None and size:  # Nobody waits for an empty micro-batch.
                    # A schedule that goes backwards begins beyond the receives that are posted.
                    beyond = action.microbatch + job.window
                    yield from post_until(arriving[:2], beyond)
                    yield _RECEIVE, message.decode * size, indices[arriving]
                    yield from post_until(arriving[:2], beyond + 1)
            run = _RUN, _compute_seconds(action, job.compute[action.stage].resize(size)), 0
            yield from (run,) if job.rows is None else rows.surround(action, run)
            continue
        message = edges[transfer.edge].get_message_cost(transfer.direction)
        if message is None:
            continue
        index = indices[transfer]
        if edges[transfer.edge].is_managed:
            if action.kind is ActionKind.SEND:
                yield _SEND, message.encode * size, index
        elif action.kind is ActionKind.BEGUN_SEND:
            yield _SEND, 0.0, index
        elif action.kind is ActionKind.BEGUN_RECEIVE:
            yield _POST, 0.0, index
        elif action.kind is ActionKind.AWAITED_RECEIVE:
            yield _RECEIVE, 0.0, index
        elif action.kind is ActionKind.AWAITED_SEND:
            yield _SENT, 0.0, index


def _compute_seconds(action: Action, compute: StageTimes) -> float:
    match action.kind:
        case ActionKind.FORWARD:
            return compute.forward
        case ActionKind.BACKWARD:
            return compute.backward
        case _:  # The halves of a split backward pass are taken to be equally long.
            return compute.backward / 2


class _Simulator:
    """The state of all ranks and links, across steps."""

    def __init__(self, job: StepSpec, actions: Sequence[Sequence[Action]]) -> None:
        self.job = job
        number: dict[Transfer, int] = {}
        ends: list[tuple[int, int]] = []
        for rank, rank_actions in enumerate(actions):
            for action in rank_actions:
                if action.kind is ActionKind.SEND and action.transfer is not None:
                    number[action.transfer] = len(number)
                    ends.append((action.stage if job.in_memory else rank, -1))
        for rank, rank_actions in enumerate(actions):
            for action in rank_actions:
                if action.kind is ActionKind.RECEIVE and action.transfer is not None:
                    at = number[action.transfer]
                    ends[at] = ends[at][0], action.stage if job.in_memory else rank
        if job.rows is not None:  # These are the ends of the ``_RowTransfers``.
            ends += [(job.ranks - 1, 0)] * job.microbatches
            ends += [(0, job.ranks - 1)] * job.microbatches
        self.actions = actions
        self.numbers = number
        self.ends = ends
        self.preposted = [  # standing receives, posted in the step before
            at
            for transfer, at in number.items()
            if job.edges[transfer.edge].is_managed and transfer.microbatch < job.window
        ]
        self.preposted += range(len(number), len(ends))
        hosts = job.network.hosts
        self.up_free = [0.0] * len(hosts)
        self.down_free = [0.0] * len(hosts)
        self.uplink_free = 0.0
        self.route_free: dict[tuple[int, int], float] = {}
        # By direction, the time at which the last byte was sent.
        self.last_left: dict[tuple[int, int], float] = {}
        self.now = [0.0] * job.ranks
        self.sent = [0.0] * len(hosts)

    def load_step(self, sizes: Sequence[float]) -> None:
        """Let the next steps have micro-batches of these relative sizes."""
        job = self.job
        rows = _RowTransfers(job, sizes, len(self.numbers))
        self.nbytes = [_transfer_bytes(job.edges, x) * sizes[x.microbatch] for x in self.numbers]
        self.nbytes += rows.nbytes
        self.programs = [
            rows.enclose(rank, _iter_operations(of_rank, job, sizes, self.numbers, rows))
            for rank, of_rank in enumerate(self.actions)
        ]

    def _begin_step(self) -> None:
        """Start a step: all ranks hear of it from the first one."""
        total = len(self.ends)
        self.sent_at = [math.nan] * total  # by transfer; NaN: not yet
        self.known_at = [math.nan] * total  # when the sender knows of the posted receive
        self.issued = [0] * total  # a sequence number
        self.arrived: list[float] = [math.nan] * total
        self.left: list[float] = [math.nan] * total
        self.waiting: dict[int, int] = {}  # by transfer, the rank that waits for its arrival
        self.draining: dict[int, int] = {}  # … or to have left
        self.cursor = [0] * self.job.ranks
        # Each event has a time, a sequence number, a transfer, and whether it is a notice.
        self.queue: list[tuple[float, int, int, bool]] = []
        self.events = 0
        for rank in range(self.job.ranks):
            if self.job.syncs_result:
                begins = self.now[0] + self.job.network.get_latency(0, rank)
                self.now[rank] = max(self.now[rank], begins)
            self.now[rank] += self.job.overhead
        for at in self.preposted:
            self.known_at[at] = 0.0

    def run_step(self) -> float:
        """Run the step on all ranks, and return the time at which the last one finishes."""
        self._begin_step()
        for rank in range(self.job.ranks):
            self._advance_rank(rank)
        while self.queue:
            time, _, transfer, is_notice = heapq.heappop(self.queue)
            if is_notice:
                self._notify_sender(time, transfer)
                continue
            self._route_transfer(time, transfer)
            for waits, times in ((self.waiting, self.arrived), (self.draining, self.left)):
                if transfer in waits:
                    rank = waits.pop(transfer)
                    self.now[rank] = max(self.now[rank], times[transfer])
                    self._advance_rank(rank)
        if stuck := [*self.waiting.values(), *self.draining.values()]:
            raise RuntimeError(
                f"the simulation of {self.job.schedule} is stuck: rank {min(stuck)} waits for a "
                "transfer that never begins"
            )
        self.now = [at + self.job.exchange for at in self.now]
        if self.job.tied:
            self._simulate_tied_grad_sum()
        if self.job.syncs_result:
            self._share_loss_and_norm()
        return max(self.now)

    def _advance_rank(self, rank: int) -> None:
        """Run a rank's operations up to a transfer for which it must wait."""
        program = self.programs[rank]
        now = self.now[rank]
        cursor = self.cursor[rank]
        while cursor < len(program):
            kind, seconds, transfer = program[cursor]
            if kind == _RUN:
                now += seconds
            elif kind == _SEND:
                seconds += self.job.network.sending * self.nbytes[transfer]
                now += seconds
                self.sent_at[transfer] = now
                self.events += 1
                self.issued[transfer] = self.events
                self._enqueue_if_ready(transfer)
            elif kind == _POST:
                self._post_receive(now, transfer)
            else:
                times, waits = (
                    (self.arrived, self.waiting) if kind == _RECEIVE else (self.left, self.draining)
                )
                done = times[transfer]
                if math.isnan(done):  # It is not known yet.
                    waits[transfer] = rank
                    break
                now = max(now, done) + seconds
            cursor += 1
        self.now[rank] = now
        self.cursor[rank] = cursor

    def _post_receive(self, when: float, transfer: int) -> None:
        self.events += 1
        heapq.heappush(self.queue, (when, self.events, transfer, True))

    def _notify_sender(self, when: float, transfer: int) -> None:
        """Notify the sender of a posted receive, behind everything queued in that direction."""
        sender, receiver = self.ends[transfer]
        left = max(when, self.last_left.get((receiver, sender), 0.0))
        self.known_at[transfer] = left + self.job.network.get_latency(receiver, sender)
        self._enqueue_if_ready(transfer)

    def _enqueue_if_ready(self, transfer: int) -> None:
        """Queue a transfer once both of its ends are ready."""
        sent = self.sent_at[transfer]
        announced = self.known_at[transfer]
        if not math.isnan(sent) and not math.isnan(announced):
            # transfers that a rank starts at the same time leave in the order of starting
            ready = max(sent, announced)
            heapq.heappush(self.queue, (ready, self.issued[transfer], transfer, False))

    def _route_transfer(self, ready: float, transfer: int) -> None:
        """Pass a transfer through the queues on its route."""
        source, target = route = self.ends[transfer]
        nbytes = self.nbytes[transfer]
        network = self.job.network
        self.sent[source] += nbytes
        bits = 8 * nbytes
        start = max(ready, self.up_free[source])
        end = self.up_free[source] = start + bits / network.hosts[source].up
        if route in network.rates:
            start = max(start, self.route_free.get(route, 0.0))
            slowed = max(0.0, self.last_left.get((target, source), 0.0) - start)
            seconds = _send_seconds(bits, network.rates[route], network.busy.get(route), slowed)
            end = self.route_free[route] = max(end, start + seconds)
        if route in network.uplink.users:
            start = max(start, self.uplink_free)
            self.uplink_free = start + bits / network.uplink.rate
            end = max(end, self.uplink_free)
        self.last_left[route] = end
        # a send completes once the kernel has buffered the rest of it
        unbuffered = max(0.0, 1 - _BUFFERED_BYTES / max(nbytes, 1.0))
        self.left[transfer] = start + (end - start) * unbuffered
        latency = network.get_latency(source, target)
        start = max(start + latency, self.down_free[target])
        end = max(end + latency, start + bits / network.hosts[target].down)
        self.arrived[transfer] = self.down_free[target] = end

    def _simulate_tied_grad_sum(self) -> None:
        """Sum the gradients of tied parameters at both ends of the pipeline, in two rounds."""
        job = self.job
        ends = 0, job.ranks - 1
        directions = ends, ends[::-1]
        rate = min(itertools.starmap(job.network.get_rate, directions))
        latency = sum(job.network.get_latency(*pair) for pair in directions)
        ended = max(self.now[rank] for rank in ends) + 8 * job.tied / rate + latency
        for rank in ends:
            self.now[rank] = ended
            self.sent[rank] += job.tied

    def _share_loss_and_norm(self) -> None:
        """Exchange loss and norm among the ranks, and wait for them."""
        latency = self.job.network.get_latency
        done = self.now[0]
        self.now[0] = max(at + latency(rank, 0) for rank, at in enumerate(self.now))
        if self.job.ranks > 2:  # The first rank collects them, and then sends them to all.
            done = self.now[0]
        for rank in range(1, self.job.ranks):
            self.now[rank] = max(self.now[rank], done + latency(0, rank))


def _send_seconds(bits: float, rate: float, busy_rate: float | None, busy_s: float) -> float:
    """Return the seconds for sending ``bits``, at ``busy_rate`` for the first ``busy_s``."""
    if busy_rate is None or bits <= busy_s * busy_rate:
        return bits / (busy_rate or rate)
    return busy_s + (bits - busy_s * busy_rate) / rate


def _transfer_bytes(edges: Sequence[EdgeCost], transfer: Transfer) -> float:
    message = edges[transfer.edge].get_message_cost(transfer.direction)
    return 0.0 if message is None else message.nbytes

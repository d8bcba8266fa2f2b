"""Measure the link between two ranks, with messages like those of training.

Both ends call ``measure_link``. Small messages measure the round trip and the fixed cost of a
message. Streams of large messages, whose receives are posted ahead, measure the rate in each
direction and in both at once. With a high latency, TCP's window may limit a stream but not a single
message, so single messages are timed as well.

That takes seconds. For runs that are being arranged, ``measure_sustained_link`` makes only the
round trips and the streams in one direction, until their rate settles. During training,
``probe_link`` makes only the round trips and the single messages.
"""

from __future__ import annotations

import functools
import json
import math
import statistics
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass

from thinwire.app.planning.measure.machine import read_tcp_counters
from thinwire.counters import Tally
from thinwire.network import Handle, Transport, TransportError
from thinwire.network.tls.transport import SealedTransport
from thinwire.utils.background import Background

_SMALL = 64
_PINGS = 20
_WARM_PINGS = 3
_SMALL_MESSAGES = 200
_TRICKLE = 1500  # messages with which packet loss is measured
_TRICKLE_S = 0.0005  # the pause after each of them
_TRIAL_MESSAGES = 16, 32 << 10  # messages, bytes
_FILL_S = 0.4  # to stream in each direction, plus some latencies for TCP to reach its full rate
_HIGH_LATENCY_S = 0.004  # the latency above which a link is warmed up
_LATENCIES = 30
_MESSAGES = 32
_SMALLEST = 16 << 10
_LARGEST = 2 << 20
_SKIPPED = 2  # the first half of the messages is not timed: TCP is still accelerating
_WINDOW = 14_000  # bytes of TCP's initial window; a link that needs no more has no slow start
_BURST = 512 << 10  # the most bytes of a single message
_BURSTS = 4  # single messages in each direction, of which the first one is not counted
PROBES = 3  # messages in each direction, of which the first one is not counted
_PROBE_CHANNEL = 1 << 30  # training does not use the channels from here on
_TIMEOUT_S = 60.0
SETTLING_S = 9.0  # in each direction, after which no further stream begins
_STREAM_S = 0.04, 1.5  # the least and the most that a stream should take while a rate settles
_FIRST_SIZE = 4 << 10  # bytes of the first stream's messages, few enough for the slowest lines
#: The most by which a stream is larger than the one before. Until the first packet is lost, a line
#: seems ten times as fast as it is over one connection.
_GROWTH = 2
_STEADY = 3  # streams from which a rate is taken
_RISE = 1.15  # a rate that grows by more than this factor has not settled
#: Where losses hold one connection back, several are faster by more than this factor.
_LANES_GAIN = 1.5
#: Several links are pinged at once, but threads may share a transport only to wait.
_USING_TRANSPORT = threading.Lock()


@dataclass(frozen=True)
class MeasuredLink:
    """A link as measured at one end. Rates are bit/s of payload, without packet headers.

    Attributes:
        latency: The one-way seconds, which are half the round trip of a small message.
        jitter: The 90th percentile of the latency minus its median.
        message: The fixed seconds per message.
        rate_out_both: The rate out, and ``rate_in_both`` the rate in, with both directions busy.
        burst_out: The rate out, and ``burst_in`` the rate in, of a single message.
        sending: The seconds that a rank is busy per byte that it sends.
        rate_lanes: The faster direction's rate over several connections; None with only one.
    """

    latency: float
    jitter: float
    message: float
    rate_out: float
    rate_in: float
    rate_out_both: float
    rate_in_both: float
    burst_out: float
    burst_in: float
    sending: float
    rate_lanes: float | None = None

    @property
    def effective_rates(self) -> tuple[float, float]:
        """Rates out and in, in bit/s, as training sees them: its messages come in bursts."""
        return (
            max(self.burst_out, min(self.rate_out, self.rate_out_both)),
            max(self.burst_in, min(self.rate_in, self.rate_in_both)),
        )

    @property
    def duplex_rates(self) -> tuple[float, float]:
        """Rates out and in, in bit/s, while the other direction is saturated: acknowledgements then
        queue behind its data."""
        return self.rate_out_both, self.rate_in_both


def measure_link(transports: Sequence[Transport], peer: int) -> MeasuredLink:
    """Measure the link to ``peer``, which has to call this too.

    Uses the first of ``transports``, each of which has its own connections, and then all of them at
    once. A long link that adapts its number of connections gets some seconds for that
    first. Raises TransportError if the peer is silent for a minute.
    """
    end = _LinkEnd(transports, peer)
    leads = transports[0].address < peer
    latency, jitter = end.time_pings(leads)
    if latency > _HIGH_LATENCY_S:
        end.warm_up_lanes(leads, latency)
    counted_share = 1 - 1 / _SKIPPED
    message = end.time_one_way(leads, _SMALL_MESSAGES, _SMALL) / (_SMALL_MESSAGES * counted_share)
    trial = end.time_one_way(leads, *_TRIAL_MESSAGES) / (_TRIAL_MESSAGES[0] * counted_share)
    seconds = _FILL_S + _LATENCIES * latency
    size = int(_TRIAL_MESSAGES[1] * seconds / _MESSAGES / max(trial, 1e-9))
    size = min(max(size, _SMALLEST), _LARGEST)
    (peer_size,) = end.swap_numbers(size)
    size = size if leads else int(peer_size)

    def measure_rates(sends: bool, receives: bool, lanes: int = 1) -> tuple[float, float]:
        began = time.perf_counter()
        seconds = end.time_stream(
            _MESSAGES if sends else 0, _MESSAGES if receives else 0, size, lanes
        )
        rate = 8 * size * _MESSAGES * counted_share / seconds if seconds else 0.0
        average = 8 * size * _MESSAGES / (time.perf_counter() - began)
        # after a lost packet, those behind it arrive all at once, and seem too fast
        if 2 * latency * average < 8 * _WINDOW:
            rate = min(rate, average)
        return end.swap_numbers(rate)[0], rate

    first_way = measure_rates(leads, not leads)
    second_way = measure_rates(not leads, leads)
    outgoing, incoming = (first_way[0], second_way[1]) if leads else (second_way[0], first_way[1])
    rates_both = measure_rates(True, True)
    lanes_rate = (
        max(measure_rates(leads, not leads, len(transports))) if len(transports) > 1 else None
    )
    bursts = end.measure_bursts(min(_BURST, 4 * size), latency, _BURSTS)
    return MeasuredLink(
        latency, jitter, message, outgoing, incoming, *rates_both, *bursts, end.sending, lanes_rate
    )


def measure_sustained_link(transport: Transport, peer: int) -> list[float]:
    """Keep a link busy until its rate settles; ``peer`` has to call this too.

    A few messages do not show what a line with packet loss carries: one lost packet holds them up,
    and the link adds connections only while it is busy.

    Returns:
        The one-way latency in seconds, and the rates out and in, in bit/s. Both ends get the same
        numbers.

    Raises:
        TransportError: The peer is silent for a minute, or sends invalid numbers.
    """
    end = _LinkEnd([transport], peer)
    leads = transport.address < peer
    latency, _ = end.time_pings(leads, PROBES)
    first = end.measure_steady_rate(leads, latency)
    second = end.measure_steady_rate(not leads, latency)
    return [latency, first, second] if leads else [latency, second, first]


def measure_packet_loss(transport: Transport, peers: Sequence[int]) -> float | None:
    """Return the share of this machine's packets that are lost, or None if the system does not say.

    All ``peers`` have to call this too. It sends a trickle, since a full line loses packets anyway.
    """
    handles = [
        transport.post_receive(peer, _PROBE_CHANNEL, _SMALL)
        for _ in range(_TRICKLE)
        for peer in peers
    ]
    before = read_tcp_counters()
    for _ in range(_TRICKLE):
        for peer in peers:
            transport.send(peer, _PROBE_CHANNEL, [bytes(_SMALL)])
        time.sleep(_TRICKLE_S)
    for handle in handles:
        transport.wait(handle, _TIMEOUT_S)
        transport.release(handle)
    transport.flush(_TIMEOUT_S)
    sent, repeated = (now - then for now, then in zip(read_tcp_counters(), before, strict=True))
    return repeated / sent if sent else None


def probe_link(
    transport: Transport, peer: int, size: int, sent: Tally | None = None, latency: float = 0.0
) -> list[float]:
    """Measure a link with a few messages; ``peer`` has to call this too, with the same numbers.

    Args:
        transport: The transport. It may be that of training, between two steps.
        peer: The other end.
        size: The bytes of a message.
        sent: Counts the messages that this end sends.
        latency: The one-way seconds, or 0 if they are not known yet.

    Returns:
        The latency, and the rates out and in, in bit/s.

    Raises:
        TransportError: The peer is silent for a minute.
    """
    end = _LinkEnd([transport], peer, sent)
    if not latency:
        latency, _ = end.time_pings(transport.address < peer, PROBES)
    return [latency, *end.measure_bursts(size, latency, PROBES)]


def measure_latencies(transport: Transport, peers: Sequence[int]) -> dict[int, float]:
    """Ping all ``peers`` at once, which have to do the same; return the one-way seconds to each."""

    def ping(peer: int) -> float:
        # The fastest ping has waited least for the others.
        return min(_LinkEnd([transport], peer).ping(transport.address < peer, PROBES))

    threads = {peer: Background(functools.partial(ping, peer)) for peer in peers}
    return {peer: thread.result() for peer, thread in threads.items()}


def is_measurement_list(numbers: object, count: int) -> bool:
    """Return whether a received value is a list of ``count`` finite floats, none negative."""
    if not isinstance(numbers, list) or len(numbers) != count:
        return False
    return all(isinstance(number, float) and 0 <= number < math.inf for number in numbers)


def _has_settled(rates: Sequence[float]) -> bool:
    """Return whether there are enough rates, and the latest is not clearly above those before."""
    return len(rates) >= _STEADY and rates[-1] <= _RISE * max(rates[-_STEADY:-1])


def _is_saturated(trials: Sequence[tuple[int, float]]) -> bool:
    """Return whether one connection has filled the line, by the connections and rates of streams.

    Two streams of each kind are compared, since a single one may be lucky or unlucky.
    """
    alone = [rate for lanes, rate in trials if lanes == 1]
    together = [rate for lanes, rate in trials if lanes > 1]
    return len(together) > 1 and max(together) < _LANES_GAIN * min(alone[-2:], default=0.0)


class _LinkEnd:
    """One end of the measured link; uses the two channels from ``_PROBE_CHANNEL`` on."""

    def __init__(
        self, transports: Sequence[Transport], peer: int, sent: Tally | None = None
    ) -> None:
        self.sent = sent or Tally()
        self.transports = transports
        self.peer = peer
        self.sending = 0.0  # seconds per byte, of the last message of ``measure_burst``
        # The seconds from the start of the last ``time_stream`` until both ends had all of it.
        self.streamed_s = 0.0

    def _post_receive(self, size: int, channel: int = 0, lane: int = 0) -> Handle:
        with _USING_TRANSPORT:
            return self.transports[lane].post_receive(self.peer, _PROBE_CHANNEL + channel, size)

    def _receive(self, handle: Handle, lane: int = 0) -> bytes:
        data = bytes(self.transports[lane].wait(handle, _TIMEOUT_S)[:_SMALL])
        with _USING_TRANSPORT:
            self.transports[lane].release(handle)
        return data

    def _send(self, data: bytes, channel: int = 0, lane: int = 0) -> None:
        with _USING_TRANSPORT:
            self.transports[lane].send(self.peer, _PROBE_CHANNEL + channel, [data])
        self.sent.add(len(data), len(data), 0)

    def ping(self, leads: bool, count: int) -> list[float]:
        """Return half the round trips of small messages, in seconds and in ascending order."""
        seconds = []
        for _ in range(count + _WARM_PINGS):
            handle = self._post_receive(_SMALL)
            start = time.perf_counter()
            if leads:
                self._send(bytes(_SMALL))
            self._receive(handle)
            if not leads:
                self._send(bytes(_SMALL))
            seconds.append((time.perf_counter() - start) / 2)
        return sorted(seconds[_WARM_PINGS:])

    def time_pings(self, leads: bool, count: int = _PINGS) -> tuple[float, float]:
        """Return the median one-way seconds of small messages, and the 90th percentile above
        it."""
        seconds = self.ping(leads, count)
        typical = statistics.median(seconds)
        numbers = typical, seconds[int(0.9 * len(seconds))] - typical
        other = self.swap_numbers(*numbers)
        return numbers if leads else (other[0], other[1])

    def measure_bursts(self, size: int, latency: float, count: int) -> tuple[float, float]:
        """Return the rates of single messages out and in, in bit/s."""
        leads = self.transports[0].address < self.peer
        first = self.measure_burst(leads, size, latency, count)
        second = self.measure_burst(not leads, size, latency, count)
        return (first, second) if leads else (second, first)

    def measure_burst(self, sends: bool, size: int, latency: float, count: int) -> float:
        """Return the rate of a single message in one direction, in bit/s, at both ends."""
        seconds = []
        payload = bytes(size if sends else 0)
        for _ in range(count):
            handle = self._post_receive(_SMALL if sends else size, 1)
            self.swap_numbers()  # the other end's receive is posted by now
            start = time.perf_counter()
            if sends:
                self._send(payload, 1)
                self.sending = (time.perf_counter() - start) / size
                self._receive(handle)
                seconds.append(time.perf_counter() - start - 2 * latency)
            else:
                self._receive(handle)
                self._send(bytes(_SMALL), 1)
        self.transports[0].flush(_TIMEOUT_S)
        rate = 8 * size / max(statistics.median(seconds[1:]), 1e-6) if sends else 0.0
        (peer_rate,) = self.swap_numbers(rate)
        return rate or peer_rate

    def swap_numbers(self, *values: float) -> list[float]:
        """Exchange numbers with the peer, which also synchronizes both ends.

        They keep all their digits, so that both ends can take the same decisions from them.
        """
        handle = self._post_receive(_SMALL)
        self._send(json.dumps([float(value) for value in values]).encode())
        data = self._receive(handle)
        try:
            numbers: list[float] = json.loads(data)
        except ValueError:
            raise TransportError(f"{self.peer} has sent {data!r} instead of numbers") from None
        if not is_measurement_list(numbers, len(values)):
            raise TransportError(f"{self.peer} has sent the invalid measurements {data!r}")
        return numbers

    def time_one_way(self, sends: bool, count: int, size: int) -> float:
        """Time a stream from the end that ``sends``; both ends return the same seconds."""
        seconds = self.time_stream(count, 0, size) if sends else self.time_stream(0, count, size)
        (peer_seconds,) = self.swap_numbers(seconds)
        return max(seconds, peer_seconds)

    def warm_up_lanes(self, leads: bool, latency: float) -> None:
        """Warm up each direction whose sender adapts its number of connections."""
        transport = self.transports[0]
        if not isinstance(transport, SealedTransport):
            return
        adapts = transport.adapts(self.peer)
        (peer_adapts,) = self.swap_numbers(adapts)
        for sends in (leads, not leads):
            sender_adapts = adapts if sends else peer_adapts
            if sender_adapts:
                self.measure_steady_rate(sends, latency)

    def measure_steady_rate(self, sends: bool, latency: float) -> float:
        """Stream in one direction until the rate settles; returns its bit/s at both ends."""
        count = _TRIAL_MESSAGES[0]
        target_s = min(_STREAM_S[0] + _LATENCIES * latency, _STREAM_S[1])
        began = time.perf_counter()
        size = _FIRST_SIZE
        rates: list[float] = []  # of the latest streams that were all long enough
        trials: list[tuple[int, float]] = []  # the sender's connections and rate in each stream
        while True:
            lanes = self._lanes_on_trial(latency)
            self.time_stream(count if sends else 0, 0 if sends else count, size)
            # All of a stream is timed: over several connections, its halves do not arrive in turn.
            seconds = max(self.streamed_s - 2 * latency, 1e-6)
            may_gain = False
            if sends and lanes and self._lanes_on_trial(latency):
                trials.append((lanes, 8 * count * size / seconds))
                may_gain = not _is_saturated(trials)
            local = seconds if sends else 0.0, time.perf_counter() - began, may_gain
            # Each end takes the larger of both numbers, so they decide alike.
            seconds, spent_s, continues = map(max, local, self.swap_numbers(*local))
            rate = 8 * count * size / max(seconds, 1e-6)
            if seconds >= target_s / 2 or size == _LARGEST:
                rates.append(rate)
            else:  # If earlier streams took longer, lost packets held them up.
                rates.clear()
            if spent_s > SETTLING_S or (_has_settled(rates) and not continues):
                # A loss near its end delays a whole stream, which a busy link would not wait for.
                return max(rates[-_STEADY:], default=rate)
            if seconds < target_s:
                size = min(int(size * target_s / max(seconds, target_s / _GROWTH)), _LARGEST)

    def _lanes_on_trial(self, latency: float) -> int | None:
        transport = self.transports[0]
        # On a short link, one connection recovers from a loss quickly enough.
        if latency > _HIGH_LATENCY_S and isinstance(transport, SealedTransport):
            return transport.lanes_on_trial(self.peer)
        return None

    def time_stream(self, outgoing: int, incoming: int, size: int, lanes: int = 1) -> float:
        """Send and receive so many messages back to back; return the timed ones' seconds."""
        handles = [self._post_receive(size, 1, number % lanes) for number in range(incoming)]
        self.swap_numbers()
        posted = start = end = time.perf_counter()
        payload = bytes(size)
        for number in range(outgoing):
            self._send(payload, 1, number % lanes)
        for number, handle in enumerate(handles):
            self._receive(handle, number % lanes)
            if number == incoming // _SKIPPED - 1:
                start = time.perf_counter()
        if incoming:
            end = time.perf_counter()
            # on a fast link most may have arrived before the first wait
            start = min(start, end - (end - posted) / (2 * _SKIPPED))
        self.swap_numbers()
        self.streamed_s = time.perf_counter() - posted
        for transport in self.transports[:lanes]:
            transport.flush(_TIMEOUT_S)
        return end - start if incoming else 0.0

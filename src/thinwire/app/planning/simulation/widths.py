"""Choose codecs for a pipeline's links: as few bits as hide messages behind compute, no fewer.

Fewer bits shorten a simulated step if its links limit it, and prolong training by the coding error:
the choice minimizes the product of both. No codec may exceed an error limit, once errors have been
measured. New samples are sent with as many bits as are hidden behind compute, or behind the slowest
link. An edge where compression gains nothing is left to torch's own operations.
"""

from __future__ import annotations

import dataclasses
import functools
import itertools
import math
import re
import time
from collections.abc import Mapping, Sequence

import torch

from thinwire.app.planning.resolve import budgets
from thinwire.app.planning.simulation.costs import EdgeCost, MessageCost, StepSpec
from thinwire.app.planning.simulation.depth import choose_depth
from thinwire.app.planning.simulation.run import simulate
from thinwire.codecs import codec
from thinwire.data_parallel.exchanges.knapsack import fewest_bytes
from thinwire.pipeline import OFF
from thinwire.schemes import scheme
from thinwire.schemes.delta import FIRST_VISIT

#: Forward schemes, the finest first: for changes, and for values if samples have no references.
CHANGES = (
    "delta(int8)",
    "delta(int6)",
    "delta(int4)",
    "delta(int3,second=int4)",
    "delta(int2,second=int4)",
)
VALUES = ("bf16", "int8", "int6", "tile", "tile:bits=3")
GRADIENTS = ("bf16", "int8", "int6", "int4", "int3")
#: For several links in sequence, where biased errors would add up: stochastic rounding has no bias.
GRADIENTS_FAR = (*GRADIENTS[:3], "int4:round=stochastic", "int3:round=stochastic")
_FIRST_CODECS = (str(FIRST_VISIT), "int6", "int4")
#: Relative errors: the limit, the estimate for four bits in groups, and the estimated size of
#: changes relative to values. The estimates are used until errors have been measured. The limit
#: admits three bits, which reach a loss sooner than four where the link bounds, but not two.
_MAX_ERROR = 0.25
_INT4_ERROR = 0.1
_CHANGE_RATIO = 0.3
_UNTRIED_BITS = 4  # the minimum until then
#: A ladder of budgets ends where training was found to be unharmed, and has no limit of the error.
#: This nominal error at no bits only makes more bits preferable where they cost little time.
_BUDGET_ERROR = 0.4
#: How much longer a step may take to avoid a squared error. Larger than what small models need to
#: reach the same loss (benchmarks/quality), since others gain less from longer training.
_ERROR_WEIGHT = 1.0
#: The limits of the search: transfer times to begin with, sweeps over all edges, and seconds.
_LOADS = 12
_SWEEPS = 3
_TIMEOUT_S = 1.0
_TOLERANCE = 1.002
_NEGLIGIBLE = 0.01  # of a plan's squared errors
#: The speed-up that compression must give on a link, and on all of them, to be used: more than the
#: error of the simulation.
_MIN_EDGE_GAIN = 1.01
_MIN_TOTAL_GAIN = 1.1

Pair = tuple[str, str]
Pairs = dict[int, Pair]
OFF_PAIR: Pair = OFF, OFF


@dataclasses.dataclass
class CodecChooser:
    """Chooses the codecs of a pipeline's edges from their measurements.

    Attributes:
        job: The step to simulate, whose edges are filled in for each choice.
        ladders: The forward and backward schemes to choose from, the finest first.
        coded: For each scheme, a micro-batch's message at each edge.
        raw: The uncompressed message at each edge.
        overhead: The seconds that compressed messages add to a step.
        errors: A scheme and its measured error, by edge and direction (``order.FORWARD`` or
            ``BACKWARD``).
        first_errors: The same for first visits, by edge.
        side: For each forward scheme and for off, what a side tensor adds at each edge, if any.
        cached: The share of the samples whose references fit; the others are always new.
    """

    job: StepSpec
    ladders: tuple[Sequence[str], Sequence[str]]
    coded: Mapping[str, Sequence[MessageCost]]
    raw: Sequence[MessageCost]
    overhead: float = 0.0
    errors: dict[tuple[int, int], tuple[str, float]] = dataclasses.field(default_factory=dict)
    first_errors: dict[int, tuple[str, float]] = dataclasses.field(default_factory=dict)
    side: Mapping[str, Sequence[MessageCost]] = dataclasses.field(default_factory=dict)
    cached: float = 1.0
    _counts_first: bool = False

    def step_seconds(self, pairs: Mapping[int, Pair], first: bool = False) -> float:
        """Return the duration of a step under these pairs. With ``first``, all samples are new."""
        return simulate(self.build_step_spec(pairs, first)).seconds

    def build_step_spec(self, pairs: Mapping[int, Pair], first: bool = False) -> StepSpec:
        """Return a step under these pairs."""
        edges = [EdgeCost(MessageCost(0.0), MessageCost(0.0))] * len(self.raw)
        for number, pair in pairs.items():
            edges[number] = self.build_edge_cost(number, pair, first)
        compressed = any(pair != OFF_PAIR for pair in pairs.values())
        overhead = self.overhead if compressed else 0.0
        return dataclasses.replace(self.job, edges=edges, overhead=overhead)

    def build_edge_cost(self, number: int, pair: Pair, first: bool = False) -> EdgeCost:
        """Return the messages on an edge under a pair of schemes."""
        if pair == OFF_PAIR:
            forward = self._add_side_tensor(self.raw[number], number, OFF)
            return EdgeCost(forward, self.raw[number], is_managed=False)
        return EdgeCost(
            self._forward_message_cost(number, pair[0], first), self.coded[pair[1]][number]
        )

    def _forward_message_cost(self, edge: int, spec: str, first: bool) -> MessageCost:
        usual, new = _split_first_visit_codec(spec)
        measured = spec if spec in self.coded else usual
        message = self.coded[measured][edge]
        if new is not None:
            cached = 0.0 if first else self.cached
            nbytes = codec(new).row_nbytes(int(self.raw[edge].nbytes / 4), torch.float32)
            message = dataclasses.replace(
                message, nbytes=cached * message.nbytes + (1 - cached) * nbytes
            )
        return self._add_side_tensor(message, edge, measured)

    def _add_side_tensor(self, message: MessageCost, edge: int, spec: str) -> MessageCost:
        return message + self.side[spec][edge] if spec in self.side else message

    def choose(
        self, pairs: Mapping[int, Pair], can_disable: bool = False, is_first: bool = True
    ) -> Pairs:
        """Return the best pair of schemes for each edge, starting from ``pairs``.

        With ``can_disable``, edges may be switched to torch's own operations, or back. Unless
        ``is_first`` says that samples are new, the codec of their first visits is kept.
        """
        # A budget comes with the bits of its first visits, which are not chosen apart.
        self._counts_first = is_first and all(map(budgets.parse_bit_budget, self.ladders[0]))
        edges = [edge for edge, pair in pairs.items() if can_disable or pair != OFF_PAIR]
        if self.job.ahead is None:  # until a run has chosen it
            coarsest = self.build_step_spec({**pairs, **self._finest_schemes_within(edges, 0.0)})
            self.job = dataclasses.replace(self.job, ahead=choose_depth(coarsest).ahead)
        deadline = time.monotonic() + _TIMEOUT_S
        limits = self._list_send_times(edges)
        candidates = (
            {**pairs, **self._finest_schemes_within(edges, seconds)} for seconds in limits
        )
        best = min(candidates, key=self._penalized_time, default=dict(pairs))
        for _ in range(_SWEEPS):
            before = dict(best)
            for edge, direction in itertools.product(edges, range(2)):
                if time.monotonic() < deadline:
                    self._tune_scheme(best, edge, self._allowed_schemes(edge, direction), direction)
            if best == before:
                break
        if can_disable:
            best_cost = self._penalized_time(best)
            uncompressed = dict.fromkeys(best, OFF_PAIR)
            if self._penalized_time(uncompressed) <= _MIN_TOTAL_GAIN * best_cost:
                return uncompressed
            for edge in best:
                if self._penalized_time({**best, edge: OFF_PAIR}) <= _MIN_EDGE_GAIN * best_cost:
                    best[edge] = OFF_PAIR
        best = self._minimize_bytes(best)
        if is_first:
            return self._add_first_visit_codecs(best)
        for edge, pair in best.items():
            first_codec = _split_first_visit_codec(pairs[edge][0])[1]
            if first_codec is not None and pair != OFF_PAIR:
                best[edge] = _set_first_visit_codec(pair, first_codec)
        return best

    def _list_send_times(self, edges: Sequence[int]) -> list[float]:
        """Return some of the transfer times that messages of these edges can have under any
        scheme."""
        loads = {
            self._send_time(edge, direction, spec)
            for edge, direction in itertools.product(edges, range(2))
            for spec in self._allowed_schemes(edge, direction)
        }
        ordered = sorted(loads)
        return [*ordered[:: 1 + len(ordered) // _LOADS], *ordered[-1:]]

    def _send_time(self, edge: int, direction: int, spec: str) -> float:
        """Return the seconds for which a scheme's message occupies its link."""
        message = self.coded[spec][edge]
        if direction == 0:
            message = self._add_side_tensor(message, edge, spec)
        return self._link_seconds(edge, direction, message.nbytes)

    def _link_seconds(self, edge: int, direction: int, nbytes: float) -> float:
        network = self.job.network
        ranks = self.job.ranks
        source = (edge + direction) % ranks
        target = (edge + 1 - direction) % ranks
        rate = network.get_rate(source, target)
        if (source, target) in network.uplink.users:
            rate = min(rate, network.uplink.rate / len(network.uplink.users))
        return 8 * nbytes / rate

    def _finest_schemes_within(self, edges: Sequence[int], seconds: float) -> Pairs:
        """Return, for each edge, the finest schemes whose messages take at most ``seconds``, or the
        coarsest."""
        pairs = {}
        for edge in edges:
            pair = []
            for direction in range(2):
                fine = self._allowed_schemes(edge, direction)
                fast = [spec for spec in fine if self._send_time(edge, direction, spec) <= seconds]
                pair.append(fast[0] if fast else fine[-1])
            pairs[edge] = pair[0], pair[1]
        return pairs

    def _tune_scheme(self, pairs: Pairs, edge: int, specs: Sequence[str], direction: int) -> None:
        """Move one direction of an edge along its schemes while that lowers the cost.

        Finer schemes are taken if they are as good.
        """
        cost = self._penalized_time(pairs)
        for step, margin in ((1, 1 / _TOLERANCE), (-1, _TOLERANCE)):
            index = specs.index(pairs[edge][direction]) + step
            while 0 <= index < len(specs):
                pair = pairs[edge]
                candidate = (pair[0], specs[index]) if direction else (specs[index], pair[1])
                new_cost = self._penalized_time({**pairs, edge: candidate})
                if new_cost > margin * cost:
                    break
                pairs[edge] = candidate
                cost = new_cost
                index += step

    def _minimize_bytes(self, chosen: Pairs) -> Pairs:
        """Choose smaller messages where that adds a negligible error to that of the whole plan.

        This is the choice that L-GreCo makes for gradients. No message becomes larger.
        """
        rows = []
        for edge, pair in chosen.items():
            if pair == OFF_PAIR:
                continue
            for direction in range(2):
                fine = self._allowed_schemes(edge, direction)
                rows.append((edge, direction, fine[fine.index(pair[direction]) :]))
        choice = fewest_bytes(
            [[self.coded[spec][edge].nbytes for spec in specs] for edge, _, specs in rows],
            [
                [self._coding_error(edge, side, spec) ** 2 for spec in specs]
                for edge, side, specs in rows
            ],
            [0] * len(rows),
            _NEGLIGIBLE,
        )
        picked = {row[:2]: row[2][k] for row, k in zip(rows, choice, strict=True)}
        fewer = {
            edge: (picked.get((edge, 0), forward), picked.get((edge, 1), backward))
            for edge, (forward, backward) in chosen.items()
        }
        is_as_fast = self.step_seconds(fewer) <= _TOLERANCE * self.step_seconds(chosen)
        return fewer if is_as_fast else chosen

    def _add_first_visit_codecs(self, chosen: Pairs) -> Pairs:
        """Add codecs for first visits: the finest that are hidden behind compute or the slowest
        link."""
        if len(self.ladders[0]) == 1:  # the user chose the scheme
            return chosen
        loads: dict[int, dict[str, float]] = {}
        for edge, (forward, _) in chosen.items():
            if _split_first_visit_codec(forward)[1] is not None:
                fine = _filter_by_error(_FIRST_CODECS, *self.first_errors.get(edge, ("", 0.0)))
                loads[edge] = {}
                for spec in fine:
                    pair = _set_first_visit_codec(chosen[edge], spec)
                    message = self.build_edge_cost(edge, pair, first=True).forward
                    loads[edge][spec] = self._link_seconds(edge, 0, message.nbytes)
        hidden = max(compute.forward + compute.backward for compute in self.job.compute)
        limit = max([hidden, *(min(by_codec.values()) for by_codec in loads.values())])
        for edge, by_codec in loads.items():
            spec = next(spec for spec, load in by_codec.items() if load <= limit)
            chosen[edge] = _set_first_visit_codec(chosen[edge], spec)
        return chosen

    def _penalized_time(self, pairs: Mapping[int, Pair]) -> float:
        """Return the seconds of a step, increased by the effect of the coding error."""
        lost = sum(
            self._coding_error(edge, direction, pair[direction]) ** 2
            for edge, pair in pairs.items()
            for direction in range(2)
            if pair != OFF_PAIR
        )
        return self.step_seconds(pairs, self._counts_first) * (1 + _ERROR_WEIGHT * lost)

    def _coding_error(self, edge: int, direction: int, spec: str) -> float:
        """Return a scheme's relative error, measured or estimated."""
        bits = budgets.parse_bit_budget(spec)
        if bits is not None:
            return _BUDGET_ERROR * math.pow(2, -bits)
        used, error = self.errors.get((edge, direction), ("", 0.0))
        if used:
            return _extrapolate_error(error, used, spec)
        is_stateless = _split_first_visit_codec(spec)[1] is None
        estimate = _INT4_ERROR if is_stateless else _INT4_ERROR * _CHANGE_RATIO
        return _extrapolate_error(estimate, "int4", spec)

    def _allowed_schemes(self, edge: int, direction: int) -> list[str]:
        """Return the schemes for a direction whose error is within the limit, the finest first."""
        used, error = self.errors.get((edge, direction), ("", 0.0))
        return _filter_by_error(self.ladders[direction], used, error)


def pairs_to_measure(ladders: tuple[Sequence[str], Sequence[str]]) -> list[Pair]:
    """Return pairs that together include each scheme of the ladders, to measure their cost."""
    forward, backward = ladders
    return [
        (upper or forward[-1], lower or backward[-1])
        for upper, lower in itertools.zip_longest(forward, backward)
    ]


def _filter_by_error(specs: Sequence[str], used: str, error: float) -> list[str]:
    """Return those of ``specs`` whose error is within the limit, given that ``used`` had
    ``error``."""

    def is_tolerable(spec: str) -> bool:
        if budgets.parse_bit_budget(spec) is not None:
            return True
        if used:
            return _extrapolate_error(error, used, spec) <= _MAX_ERROR
        return nominal_bits(spec) >= _UNTRIED_BITS

    return [spec for spec in specs if is_tolerable(spec)] or [specs[0]]


def _extrapolate_error(error: float, used: str, spec: str) -> float:
    """Estimate the error of ``spec`` from that of ``used``."""
    return error * math.pow(2, _effective_bits(used) - _effective_bits(spec))


def _set_first_visit_codec(pair: Pair, spec: str) -> Pair:
    """Return the pair with another codec for first visits."""
    if budgets.parse_bit_budget(pair[0]) is not None:  # It has its own.
        return pair
    return str(scheme(pair[0]).with_first(codec(spec))), pair[1]


@functools.cache
def _split_first_visit_codec(spec: str) -> tuple[str, str | None]:
    """Split a scheme into itself with the default first-visit codec, and its first-visit codec.

    The second result is None for a stateless scheme.
    """
    parsed = None if spec == OFF else scheme(spec)
    if parsed is None or not parsed.has_first:
        return spec, None
    return str(parsed.with_first(FIRST_VISIT)), str(parsed.codec_at(0))


def nominal_bits(spec: str) -> float:
    """Return the approximate bits for each value under a scheme of the ladders."""
    match = re.search(r"(?:int|bits=)(\d)", spec)
    if match:
        return float(match[1])
    return 4.0 if "tile" in spec else 16.0


def _effective_bits(spec: str) -> float:
    """Return the bits that determine the error: a cast loses as much as ten bits in groups do."""
    return min(nominal_bits(spec), 10.0)

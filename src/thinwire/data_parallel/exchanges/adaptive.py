"""Exchanges that choose how far to compress, by what is lost on the way.

``lgreco(int4:symmetric)`` gives each tensor the width, rank or share that pays there (Markov et al.
2024, "L-GreCo"): the fewest bytes that lose no more, in all, than the exchange in the parentheses.

``gravac(ef(topk:0.1))`` compresses all tensors further while enough of the gradient arrives and
steps become shorter (Tyagi and Swany 2023, "GraVAC").

``accordion(ef(topk:0.1))`` sends as the parentheses say while gradients change much, and else as
little as lets enough arrive.

``adaptive(…)`` finds how much may be lost as GraVAC does, or by ``rule=accordion``, and where as
L-GreCo does.

Now and then each rank measures what every option would lose of each tensor, residual included, and
tells the others beside the gradients of that step. After it all decide alike.

An option's *gain* is the energy that it would send, divided by that of the step's own gradient, as
in the code of GraVAC's authors. The residual is not in the denominator, since it is sent later.
With error feedback, the gain of the option in use thus tends to 1 at any share.
"""

from __future__ import annotations

import dataclasses
import functools
import math
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Literal, NamedTuple

import torch
from torch import Tensor

from thinwire.data_parallel.exchanges.accordion import Accumulated, Window
from thinwire.data_parallel.exchanges.base import Averaging, Call, Exchange, Member, Steps
from thinwire.data_parallel.exchanges.knapsack import fewest_bytes
from thinwire.data_parallel.exchanges.mixed import MixedAveraging
from thinwire.data_parallel.exchanges.named import exchange
from thinwire.data_parallel.exchanges.peers import Peers
from thinwire.utils.errors import LinkError, SpecError
from thinwire.utils.spec import Named, register

#: The first measurement; gradients of the very first steps say little of those that follow.
_FIRST = 10
#: By how much more of the gradient has to arrive in a second for further compression to pay.
_WORTH = 1.01
_MOST_OPTIONS = 12
#: Room for a report: its frame, and each number in it.
_REPORT_BYTES, _NUMBER_BYTES = 200, 26
#: In a state, the name of a tensor's residual begins with this.
_RESIDUAL = "worker."


class Search(NamedTuple):
    """Where GraVAC stands: the option that all tensors have on average, how much of the gradient
    arrived a second with the one before, and whether steps have stopped becoming shorter."""

    level: int
    throughput: float = 0.0
    is_over: bool = False


@register("exchange", "adaptive")
@register("exchange", "accordion", layers=False, rule="accordion")
@register("exchange", "gravac", layers=False, rule="gravac")
@register("exchange", "lgreco", gain=1.0, rule="gravac")
@dataclasses.dataclass(frozen=True)
class Adaptive(Exchange):
    """``uniform``: the exchange to begin with. ``gain``: the least gain at which more is
    compressed; 1: not more than by ``uniform``. ``layers``: tensors may differ. ``every``: steps
    between two decisions. ``rule``: what decides on more compression."""

    uniform: Named
    gain: float = 0.7
    layers: bool = True
    every: int = 100
    rule: Literal["gravac", "accordion"] = "gravac"

    def __post_init__(self) -> None:
        if self.every < 1:
            raise SpecError(f"every={self.every} is no number of steps")
        if not 0 < self.gain <= 1:
            raise SpecError(f"gain={self.gain} is no share of the gradient above 0 and up to 1")
        if self.gain == 1 and self.rule == "accordion":
            raise SpecError("rule=accordion compresses further only if gain is below 1")
        if len(self.options) < 2:
            raise SpecError(f"{self.uniform} has no width, rank or share to choose")

    @functools.cached_property
    def options(self) -> list[Exchange]:
        """The exchanges among which each tensor's is chosen, from the most bytes to the fewest."""
        found = list(exchange(self.uniform).variants())
        while self.gain < 1 and len(found) < _MOST_OPTIONS:
            further = found[-1].variants()
            after = further.index(found[-1]) + 1
            if after == len(further):
                break
            found.append(further[after])
        return found

    @property
    def _uniform_level(self) -> int:
        return self.options.index(exchange(self.uniform))

    @property
    def reason(self) -> str:
        tensors = "each tensor has the fewest bytes that lose no more in all"
        if self.gain == 1:
            return f"{tensors} than {self.uniform}"
        steady = "steps become shorter" if self.rule == "gravac" else "gradients change little"
        less = f"less than {self.uniform} while {100 * self.gain:g} % arrives and {steady}"
        return f"{less}; {tensors}" if self.layers else less

    def averaging(
        self, members: Sequence[Member], dtype: torch.dtype, device: torch.device, peers: Peers
    ) -> AdaptiveAveraging:
        return AdaptiveAveraging(self, members, dtype, device, peers)

    def nbytes(self, shape: Sequence[int]) -> int:
        return exchange(self.uniform).nbytes(shape)

    def end_step(self, buckets: Sequence[Averaging], peers: Peers) -> None:
        measured = [b for b in buckets if isinstance(b, AdaptiveAveraging) and b.reports]
        if not measured:
            return
        search = measured[0].search
        has_residuals = any(bucket.has_residuals for bucket in measured)
        try:
            reports = [report for bucket in measured for report in bucket.reports]
            errors = [
                of_tensor for bucket in measured for of_tensor in _mean_errors(bucket.reports)
            ]
            gains = self._compute_gains(reports, search.level, has_residuals)
            seconds = max(report["seconds"] for report in reports)
            window = _window(measured) if self.rule == "accordion" else None
        except (LookupError, TypeError, ValueError) as error:
            raise LinkError(f"a rank has reported losses that do not fit: {error}") from error
        if window is not None:
            search = self._step_accordion(window, measured, gains)
        elif self.gain < 1 and gains:
            search = self._step_gravac(search, gains, seconds, has_residuals)
        choice = [search.level] * len(errors)
        if self.layers:
            shapes = [member.shape for bucket in measured for member in bucket.members]
            sizes = [[option.nbytes(shape) for option in self.options] for shape in shapes]
            choice = fewest_bytes(sizes, errors, choice)
        numbers = iter(choice)
        for bucket in measured:
            bucket.reports, bucket.search = [], search
            bucket.choose([next(numbers) for _ in bucket.members])

    def shares(self, buckets: Sequence[Averaging]) -> dict[str, float]:
        values: Counter[int] = Counter()
        for bucket in buckets:
            if isinstance(bucket, AdaptiveAveraging):
                for option, member in zip(bucket.choice, bucket.members, strict=True):
                    values[option] += member.numel
        return {
            str(self.options[option]): count / values.total()
            for option, count in sorted(values.items())
        }

    def _compute_gains(
        self, reports: Sequence[Mapping[str, Any]], level: int, has_residuals: bool
    ) -> list[float]:
        """Return each option's gain over all buckets and ranks; none if all gradients are zero."""
        energy = sum(report["energy"] for report in reports)
        if not energy:
            return []
        sent = [sum(report["sent"][k] for report in reports) for k in range(len(self.options))]
        # A residual that grows raises all gains, which must not invite more compression. So the
        # option in use has a gain of 1 at most; for Accordion, which has no clock to stop it, the
        # uniform one has.
        usual = level if self.rule == "gravac" else self._uniform_level
        gains = [each / max(energy, sent[usual]) for each in sent]
        first_coarser = self._uniform_level + 1
        if has_residuals and first_coarser < len(gains):
            # Half as many values hold about 0.6 of the energy until their own residual has grown,
            # so this option would never be tried. The authors' code always tries it.
            gains[first_coarser] *= 2
        return gains

    def _step_gravac(
        self, search: Search, gains: Sequence[float], seconds: float, has_residuals: bool
    ) -> Search:
        """One step of GraVAC's search."""
        level = search.level
        # With error feedback a low gain only means a delay, which is no reason to send more than
        # the user has asked for.
        finest = self._uniform_level if has_residuals else 0
        if gains[level] < self.gain or level < finest:
            # The next measurement may be better, so the search goes on from there.
            return Search(max(level - 1, finest))
        arriving = 1.0 if has_residuals else gains[level]
        throughput = arriving / seconds if seconds else math.inf
        if throughput < search.throughput:
            return Search(max(level - 1, finest), is_over=True)
        if search.is_over or level + 1 == len(self.options) or gains[level + 1] < self.gain:
            return search._replace(throughput=0.0)
        return Search(level + 1, _WORTH * throughput if seconds else 0.0)

    def _step_accordion(
        self, window: Window, buckets: Sequence[AdaptiveAveraging], gains: Sequence[float]
    ) -> Search:
        """By Accordion's rule: ``uniform``, or the last option by which enough arrives."""
        last = buckets[0].last_window
        for bucket in buckets:
            bucket.last_window = window
        levels = [self._uniform_level]
        if not window.is_critical(last):
            levels += [level for level, gain in enumerate(gains) if gain >= self.gain]
        return Search(max(levels))


class AdaptiveAveraging(MixedAveraging):
    """``reports``: after a step in which the options were measured, what each rank has found."""

    def __init__(
        self,
        exchange_: Adaptive,
        members: Sequence[Member],
        dtype: torch.dtype,
        device: torch.device,
        peers: Peers,
    ) -> None:
        options = exchange_.options
        self.search = Search(options.index(exchange(exchange_.uniform)))
        choice = [self.search.level] * len(members)
        super().__init__(options, choice, members, dtype, device, peers)
        is_accordion = exchange_.rule == "accordion"
        self._every = exchange_.every
        self._first = self._every if is_accordion else _FIRST  # its windows are whole
        self._searches = exchange_.gain < 1 and not is_accordion
        self.has_residuals = any(name.startswith(_RESIDUAL) for name in self.inner_state())
        self.last_window = Window()
        self._accumulated = Accumulated(members, dtype, device) if is_accordion else None
        self.reports: list[dict[str, Any]] = []
        self._proposed: list[Any] = []  # the reports of this step
        self._last: tuple[int, float] | None = None  # a step, and when it began

    def average(self, tensors: Sequence[Tensor | None], call: Call) -> Steps:
        is_due = call.step == self._first or call.step % self._every == 0
        reports: Callable[[], list[Any]] = list
        if is_due:
            report = self._measure_options(tensors)
            report["seconds"] = self._step_seconds(call.step)
            if self._accumulated is not None:
                report["window"] = [self._accumulated.energy(), self.learning_rate]
            numbers = 2 + (1 + len(self.members)) * (1 + len(self.options))
            reports = self.peers.tell(report, _REPORT_BYTES + _NUMBER_BYTES * numbers)
        if self._accumulated is not None:
            self._accumulated.propose(tensors, anew=is_due)
        outcome = yield from super().average(tensors, call)
        self._proposed = reports()
        return outcome

    def _step_seconds(self, step: int) -> float:
        """Seconds a step since the last measurement; 0 at first, and always without GraVAC, so that
        a resumed run sends the same bytes."""
        before, self._last = self._last, (step, time.perf_counter())
        if before is None or not self._searches:
            return 0.0
        return (self._last[1] - before[1]) / (step - before[0])

    def _measure_options(self, tensors: Sequence[Tensor | None]) -> dict[str, Any]:
        """Return the ``energy`` of the gradients, the energy that each option would have ``sent``,
        and for each tensor the norms of the options' ``errors``."""
        state = self.inner_state()
        energy = 0.0
        sent = [0.0] * len(self.options)
        errors: list[list[float]] = []
        for member, gradient in zip(self.members, tensors, strict=True):
            if gradient is None or not bool(gradient.isfinite().all()):
                # It is absent on this rank, or the step will not count.
                errors.append([0.0] * len(self.options))
                continue
            x = gradient.to(self.dtype)
            energy += float(x.norm()) ** 2
            residual = state.get(_RESIDUAL + member.name)
            if residual is not None and residual.numel() == x.numel():
                x = x + residual.to(x)
            errors.append([option.error(x.view(member.shape)) for option in self.options])
            whole = float(x.norm()) ** 2
            for level, error in enumerate(errors[-1]):
                sent[level] += whole - error**2
        return {"energy": energy, "sent": sent, "errors": errors}

    def commit(self) -> None:
        super().commit()
        self.reports = self._proposed or self.reports
        if self._accumulated is not None:
            self._accumulated.commit()

    def discard(self) -> None:
        super().discard()
        if self._accumulated is not None:
            self._accumulated.discard()

    def state(self) -> dict[str, Tensor]:
        # of each tensor, since other buckets may be formed of them
        search = torch.tensor(self.search, dtype=torch.float64)
        state = super().state() | {f"search.{member.name}": search for member in self.members}
        if self._accumulated is not None:
            state |= self._accumulated.state(self.last_window)
        return state

    def load(self, state: Mapping[str, Tensor]) -> None:
        search = state.get(f"search.{self.members[0].name}")
        if search is None or search.shape != (3,) or not 0 <= search[0] < len(self.options):
            raise ValueError(f"the state has no 'search.{self.members[0].name}'")
        super().load(state)
        if self._accumulated is not None:
            self.last_window = self._accumulated.load(state)
        level, throughput, is_over = search.tolist()
        self.search = Search(int(level), throughput, bool(is_over))


def _mean_errors(reports: Sequence[Mapping[str, Any]]) -> list[list[float]]:
    """Return the errors of a bucket by tensor and option, averaged over the ranks."""
    by_tensor = zip(*(report["errors"] for report in reports), strict=True)
    return [[sum(each) / len(reports) for each in zip(*ranks, strict=True)] for ranks in by_tensor]


def _window(buckets: Sequence[AdaptiveAveraging]) -> Window:
    """The window that has ended, as all ranks have it."""
    windows = [report["window"] for bucket in buckets for report in bucket.reports]
    energy = sum(energy for energy, _ in windows) / len(buckets[0].reports)
    return Window(math.sqrt(energy), max(rate for _, rate in windows))

"""``LocalSteps``: replicas take several optimizer steps locally before they average their progress
(DiLoCo: Douillard et al. 2023, algorithm 1; local SGD if the outer step is plain).

Every N steps d <- parameters of the last exchange - parameters, averaged over the replicas; the
outer optimizer, SGD with Nesterov momentum, moves the parameters of the last exchange along d, and
all replicas continue from there.

With ``overlap`` the exchange goes on in the background during the next steps (Streaming DiLoCo:
Douillard et al. 2025). Replicas then continue from the new common parameters plus what they have
learned since the exchange began, so that no step is lost or counted twice.

With gossip, each replica keeps its own parameters of the last exchange, and d is their distance to
the mix of its parameters and its neighbours'. A plain outer step makes this decentralized SGD with
local updates (Koloskova et al. 2020).
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.distributed.tensor import DTensor
from torch.optim import Optimizer

from thinwire.data_parallel.averager import (
    Averaged,
    Averager,
    coding_device,
    hash_tensors,
    read_count,
    work_dtype,
)
from thinwire.data_parallel.averages import Averages
from thinwire.data_parallel.exchanges import Exchange, exchange
from thinwire.data_parallel.exchanges.local import check_rounds, suits_local_steps
from thinwire.data_parallel.first_step import WAITING
from thinwire.data_parallel.reducer import (
    FEEDBACK,
    Group,
    Params,
    check_seed,
    flat,
    make_peers,
    to_model,
)
from thinwire.data_parallel.synchronize import average_buffers, broadcast, say_broadcast
from thinwire.network import Transport
from thinwire.utils.background import Background
from thinwire.utils.devices import refuse_graph_capture
from thinwire.utils.errors import SpecError
from thinwire.utils.internal import Internal, internal

_END_S = 2.0  # for an exchange in the background, once the run ends


class LocalSteps(Averages):
    """Lets replicas take several optimizer steps locally before they average their progress.

    This class implements DiLoCo (Douillard et al. 2023, algorithm 1). Call :meth:`step` after each
    step of the inner optimizer. Every ``every``-th call runs an exchange, and the outer optimizer,
    SGD with momentum, applies the averaged progress.

    Creating an instance is collective. All ranks start from the parameters with which the inner
    optimizer takes its first step, or from those of :meth:`load_state_dict`. If these differ
    between ranks, all ranks start from those of the first rank.

    In addition to the memory of the exchange, it keeps two copies of the parameters in float32 or
    float64, or three with ``overlap``. The copies are on the device where the exchange is encoded,
    which is usually the host.

    Args:
        params: The model, or its parameters. If you pass the module, ``module.parameters()`` or
            ``module.named_parameters()``, buffers such as running statistics are synchronized too;
            with a list they are not. Floating-point buffers are averaged, and other buffers are
            copied from the first rank.
        every: The number of inner steps in a round, that is, between two exchanges.
        group: The process group of the replicas. If None, the default process group is used.
        spec: The exchange that averages the progress; see docs/library/data-parallelism.md.
            Default: ``"ef(int4:symmetric)"``.
        lr: The learning rate of the outer optimizer. ``lr=1, momentum=0`` is local SGD, which is
            the right choice for a small ``every``. Default: DiLoCo's 0.7, or 1.4 with
            ``sparseloco``.
        momentum: The momentum of the outer optimizer, in [0, 1). Default: DiLoCo's 0.9, or 0.5
            with ``sparseloco``.
        nesterov: Whether the outer optimizer uses Nesterov momentum, as DiLoCo does.
        overlap: The number of inner steps that are taken, without waiting, while an exchange runs
            in the background. It must be less than ``every // fragments``. If it is not 0, only
            ``step(now=True)`` synchronizes buffers.
        fragments: The number of fragments into which the parameters are divided, so that no
            message is large. The fragments are exchanged in turn, each once in ``every`` steps.
            It must divide ``every``.
        seconds: If given, a round ends after this many seconds unless it has already ended after
            ``every`` steps, so that a slow machine takes fewer steps.
        weighted: Whether to weight each rank's progress by the ``samples`` passed to :meth:`step`.
        seed: The seed for stochastic rounding, from 0 to 2^63 - 1.
        deadline: The timeout in seconds for each message, and for the ranks to connect.
        transport: A transport whose endpoints are the ranks. If None, a gloo group is created.

    Attributes:
        skipped: Whether the last exchange was discarded because parameters were not finite.

    Raises:
        ValueError: If ``every``, ``lr``, ``momentum`` or ``seconds`` is out of range.
        SpecError: If ``spec`` is invalid or cannot average local steps, or if ``overlap`` or
            ``fragments`` does not fit ``every``.

    Example::

        local_steps = tw.LocalSteps(model, every=100)
        for step, inputs in enumerate(batches, 1):
            optimizer.zero_grad()
            model(inputs).sum().backward()
            optimizer.step()
            local_steps.step(now=step == len(batches))
    """

    is_periodic = True

    def __init__(
        self,
        params: Params,
        every: int,
        group: Group = None,
        spec: str | Exchange = FEEDBACK,
        *,
        lr: float | None = None,
        momentum: float | None = None,
        nesterov: bool = True,
        overlap: int = 0,
        fragments: int = 1,
        seconds: float | None = None,
        weighted: bool = False,
        seed: int = 0,
        deadline: float = 300.0,
        transport: Transport | None = None,
    ) -> None:
        if not isinstance(every, int) or every < 1:
            raise ValueError(f"every={every!r} is not a number of steps from 1 on")
        gradient_exchange = exchange(spec)
        lr = gradient_exchange.outer[0] if lr is None else lr
        momentum = gradient_exchange.outer[1] if momentum is None else momentum
        if not lr > 0 or not 0 <= momentum < 1:
            raise ValueError(
                f"lr={lr}, momentum={momentum}: the outer step needs lr above 0, and momentum at "
                "least 0 and below 1"
            )
        check_rounds(every, overlap, fragments)
        if seconds is not None and not (isinstance(seconds, int | float) and seconds > 0):
            raise ValueError(f"seconds={seconds} is no time that a round can take")
        self._model = to_model(params)
        self._names = [name for name, _ in self._model.trained]
        self.trained_parameters: Internal[list[Tensor]] = [p for _, p in self._model.trained]
        self._lr, self._momentum, self._nesterov = lr, momentum, nesterov
        self._interval, self._overlap = every // fragments, overlap
        self.overlaps = overlap > 0 or fragments > 1
        self._seconds = None if seconds is None else seconds / fragments
        self._weighted, self._weight, self._rounds = weighted, 1.0, 0
        check_seed(seed)
        if not suits_local_steps(gradient_exchange):
            raise SpecError(f"{gradient_exchange} cannot average local steps; use {FEEDBACK}")
        self._gossips = gradient_exchange.averages == "parameters"
        peers = make_peers(group, transport, deadline)
        settings = {
            "every": every,
            "lr": lr,
            "momentum": momentum,
            "nesterov": nesterov,
            "overlap": overlap,
            "fragments": fragments,
            "seconds": seconds,
            "weighted": weighted,
            "buffers": sorted(self._buffers()),
        }
        self._fragments = _fragments([p.numel() for p in self.trained_parameters], fragments)
        values = sum(p.numel() for p in self.trained_parameters)
        #: Where each parameter's copies are. On the host, the outer step is the same on all ranks.
        self._homes = [
            p.device
            if isinstance(p, DTensor)
            else coding_device(gradient_exchange, p.device, values)
            for p in self.trained_parameters
        ]
        super().__init__(
            Averager(
                self._examples(),
                peers,
                gradient_exchange,
                seed,
                settings=settings,
                fragments=self._fragments,
            )
        )
        self._underway: Background[Averaged] | None = None
        #: By number the parameters as they were when the exchange began whose result is due.
        self._starts: dict[int, Tensor] = {}
        self._waited = 0.0
        self.averager.form()
        self.restart()

    def _examples(self) -> list[tuple[str, Tensor]]:
        """Return by name a tensor like each parameter, on the device of its copies."""
        return [
            (name, p if home == p.device else torch.empty_like(p, device=home))
            for (name, p), home in zip(self._model.trained, self._homes, strict=True)
        ]

    def _buffers(self) -> dict[str, Tensor]:
        """Return the module's current buffers by name; some modules replace theirs."""
        module = self._model.module
        return {} if module is None else dict(module.named_buffers())

    def restart(self, done: int = 0) -> None:
        """Reset the outer momentum, and start over from the inner optimizer's next step.

        The parameters with which that step is taken become the new starting point.

        Args:
            done: The number of inner steps taken so far.
        """
        self.wait()
        self._starts = {}
        self._copy_anchors()
        self._momenta = [torch.zeros_like(a) for a in self.anchors]
        self._last_buffers = {name: x.clone() for name, x in self._buffers().items()}
        self.steps_taken: Internal[int] = done
        self._samples = 0.0
        self._begin_round()
        self.skipped = self._compared = False
        WAITING.add(self)

    def _copy_anchors(self) -> None:
        """Copy the parameters as the common start of the next local steps."""
        self.anchors: Internal[list[Tensor]] = [*map(_wide, self.trained_parameters, self._homes)]

    def before_step(self, optimizer: Optimizer) -> None:
        """If ``optimizer`` is the inner one, take the current parameters as the start.

        Weights may have been loaded until now, but not later.
        """
        own_ids = {id(p) for p in self.trained_parameters}
        if any(id(p) in own_ids for group in optimizer.param_groups for p in group["params"]):
            self._copy_anchors()
            WAITING.discard(self)

    def end_step(self, last: bool = False, samples: float = 1.0) -> bool:
        return self.step(last, samples)

    def common(self) -> dict[str, Tensor]:
        return {
            f"{kind}.{name}": x
            for name, *both in zip(self._names, self.anchors, self._momenta, strict=True)
            for kind, x in zip(("anchor", "momentum"), both, strict=True)
        }

    @torch.no_grad()
    def regroup(self, done: int, is_new: bool) -> None:
        super().regroup(done, is_new)
        WAITING.discard(self)
        self.steps_taken, self._compared = done, True
        self._begin_round()
        for parameter, anchor in zip(self.trained_parameters, self.anchors, strict=True):
            if is_new:
                parameter.copy_(anchor)

    def leave_out(self, steps: int) -> None:
        """Count steps that other ranks may take but this rank does not.

        Args:
            steps: The number of steps to count. None of them may end a round.

        Raises:
            ValueError: If ``steps`` is negative or reaches the end of the round.
        """
        if not 0 <= steps < self._interval - self._since:
            raise ValueError(f"{steps} steps can't be left out: the round ends before")
        self.steps_taken += steps
        self._since += steps

    @torch.no_grad()
    def step(self, now: bool = False, samples: float = 1.0) -> bool:
        """Count a step of the inner optimizer, and run an exchange if one is due.

        An exchange is collective. If the parameters of any rank are not finite, all ranks return
        to the parameters of the last exchange, and ``skipped`` is set.

        Args:
            now: Whether to force an exchange of all parameters, for example after the last step.
                It must be equal on all ranks.
            samples: The number of samples that this rank used in the step. It has an effect only
                with ``weighted=True``.

        Returns:
            Whether an exchange was completed in this call. With ``overlap``, this is the call that
            applies the result, not the one that starts the exchange.
        """
        refuse_graph_capture()  # also between exchanges, since a replay would count no step
        self.steps_taken += 1
        self._since += 1
        self._samples += samples
        is_due = now or self.is_round_due()
        exchanged = False
        if self._starts and (is_due or self._since >= self._overlap):
            self.wait()
            self._continue()
            exchanged = True
        if not is_due:
            return exchanged
        with self.peers.shared():
            if not self._compared:
                self._synchronize_start()
            fragment = None if now else self._next_fragment()
            self._begin_round()
            if self._overlap and not now:
                self._begin(fragment)
                return exchanged
            samples, self._samples = self._samples, 0.0
            began = time.perf_counter()
            averaged = self._averaged(fragment, samples)
            self._waited += time.perf_counter() - began
            self._apply(averaged, fragment)
            if self._last_buffers and (now or not fragment):
                self._synchronize_buffers()
        return True

    def _begin_round(self) -> None:
        """Count the steps until the next exchange; without ``seconds`` it is due after a multiple
        of ``every`` steps, whatever came between."""
        self._since = 0 if self._seconds else self.steps_taken % self._interval
        self._began = time.monotonic()

    @internal
    def is_round_due(self) -> bool:
        """Return whether a round ends with this step."""
        if self._since >= self._interval:
            return True
        return self._seconds is not None and time.monotonic() - self._began >= self._seconds

    def _next_fragment(self) -> int:
        """Return the number of the fragment whose turn it is."""
        self._rounds = self._rounds + 1 if self._seconds else self.steps_taken // self._interval
        return self._rounds % len(self._fragments)

    def _synchronize_start(self) -> None:
        """Make ranks that started from other parameters than the first one start from the first
        one's.

        Their local steps so far are lost.
        """
        WAITING.discard(self)
        steps = torch.tensor(self.steps_taken)
        tensors: dict[str, Tensor] = dict(self._model.parameters)
        if self._seconds is None:  # else a slow rank may have taken fewer
            tensors = {"the number of steps": steps, **tensors}
        tensors |= dict(zip(self._names, self.anchors, strict=True))
        tensors |= {f"momentum of {n}": x for n, x in zip(self._names, self._momenta, strict=True)}
        # buffers that have changed are statistics of each replica's data
        constant = {n: x for n, x in self._buffers().items() if _same(x, self._last_buffers.get(n))}
        names = broadcast(self.peers, tensors | {f"buffer {n}": x for n, x in constant.items()})
        say_broadcast(self.peers, names, len(tensors))
        trained = zip(self._names, self.trained_parameters, self.anchors, strict=True)
        for name, parameter, anchor in trained:
            if name in names:
                parameter.copy_(anchor)
        self.steps_taken = int(steps)
        self._compared = True

    def _averaged(self, fragment: int | None, samples: float, message: Any = None) -> Averaged:
        def once() -> Averaged:
            if self._weighted:
                self._weight = self.peers.weight_of(samples)
            return self.averager.average(self._sent, message, fragment)

        averaged = self.peers.attempt(once)
        self.averager.settle(averaged.finite)
        return averaged

    def _apply(self, averaged: Averaged, fragment: int | None) -> None:
        """Move the common parameters of a fragment, or of all, and continue from there."""
        self.messages = []
        self._move_anchors(averaged)
        numbers = range(len(self.anchors)) if fragment is None else self._fragments[fragment]
        for number in range(len(self.anchors)) if self.skipped else numbers:
            self.trained_parameters[number].copy_(self.anchors[number])

    def _begin(self, fragment: int | None) -> None:
        """Begin an exchange that goes on while the next steps compute."""
        assert fragment is not None
        self._starts = {
            n: self.trained_parameters[n].detach().to(self._homes[n], copy=True)
            for n in self._fragments[fragment]
        }
        if not self._starts:
            return
        message, samples = self.message, self._samples
        self._samples = 0.0

        def exchange() -> Averaged:
            with torch.no_grad(), self.peers.shared():
                return self._averaged(fragment, samples, message)

        self._underway = Background(exchange)

    def wait(self) -> None:
        refuse_graph_capture()
        if self._underway is None:
            return
        began = time.perf_counter()
        underway, self._underway = self._underway, None
        averaged = underway.result()
        self._waited += time.perf_counter() - began
        self.messages = averaged.messages
        self._move_anchors(averaged)

    def _continue(self) -> None:
        """Go on from the common parameters and what was learned since the exchange began."""
        for number, anchor in enumerate(self.anchors):
            parameter = self.trained_parameters[number]
            if self.skipped:
                parameter.copy_(anchor)
            elif number in self._starts:
                now = _wide(parameter, anchor.device)
                parameter.copy_(now.sub_(self._starts[number]).add_(anchor))
        self._starts = {}

    def _move_anchors(self, averaged: Averaged) -> None:
        self.skipped = not averaged.finite
        for number, mean in enumerate(averaged.means):
            if averaged.finite and averaged.present[number] and mean is not None:
                self._move(number, mean)

    def _sent(self, number: int) -> Tensor | None:
        """Return the parameter's change since the last exchange, or None if it has been frozen.

        Gossip sends the changed parameter instead.
        """
        parameter = self.trained_parameters[number]
        value = self._starts.get(number, parameter)
        # the parameter's value then, which in half precision differs from the anchor
        start = self.anchors[number].to(parameter.dtype).to(self.anchors[number].dtype)
        change = (start - value.detach().to(start.device)).mul_(self._weight)
        if self._gossips:
            return flat(start - change)
        return flat(change) if parameter.requires_grad or bool(change.any()) else None

    def _move(self, number: int, mean: Tensor) -> None:
        anchor, momentum = self.anchors[number], self._momenta[number]
        mean = anchor - mean.view(anchor.shape) if self._gossips else mean.view(anchor.shape)
        momentum.mul_(self._momentum).add_(mean)
        change = mean + momentum * self._momentum if self._nesterov else momentum
        anchor.sub_(change * self._lr)

    def _synchronize_buffers(self) -> None:
        """Average the buffers of all ranks, or restore those of the last exchange if they are not
        finite."""
        buffers = self._buffers()
        if self.skipped or not average_buffers(self.peers, buffers):
            for name, x in buffers.items():
                x.copy_(self._last_buffers.get(name, x))
        self._last_buffers = {name: x.clone() for name, x in buffers.items()}

    def state_dict(self) -> dict[str, Tensor]:
        """Return this rank's state, after waiting for an exchange that runs in the background.

        Returns:
            Plain tensors by name. They include the parameters of the last exchange, the outer
            momentum, the number of steps, and the state of the exchange, such as residuals.
        """
        self.wait()
        state = {f"exchange.{k}": v for k, v in self.averager.state_dict().items()}
        state |= {name: x.clone() for name, x in self.common().items()}
        state |= {f"start.{self._names[n]}": x.clone() for n, x in self._starts.items()}
        if self._weighted:
            state["samples"] = torch.tensor(self._samples, dtype=torch.float64)
        return state | {"steps": torch.tensor(self.steps_taken)}

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        """Restore this rank's state.

        Args:
            state: The result of :meth:`state_dict` on the same rank.

        Raises:
            ValueError: If the state does not match the parameters or the exchange. Nothing is
                changed in that case.
        """
        steps = read_count(state, "steps")
        expected = {"steps", "samples", *self.common()}
        for key, x in self.common().items():
            if key not in state or state[key].shape != x.shape:
                raise ValueError(f"the state has no {key!r} of shape {tuple(x.shape)}")
            if state[key].dtype != x.dtype or not state[key].isfinite().all():
                raise ValueError(f"{key!r} holds no finite numbers of {x.dtype}")
        starts = {}
        for number, parameter in enumerate(self.trained_parameters):
            key = f"start.{self._names[number]}"  # of an exchange whose result was due later
            if key in state:
                expected.add(key)
                starts[number] = state[key].to(self._homes[number])
                if state[key].shape != parameter.shape or state[key].dtype != parameter.dtype:
                    raise ValueError(f"{key!r} is not of the parameter's shape and dtype")
        unknown = [k for k in state if k not in expected and not k.startswith("exchange.")]
        if unknown:
            raise ValueError(f"the state has {unknown[0]!r}, which LocalSteps does not use")
        inner = {
            k.removeprefix("exchange."): v for k, v in state.items() if k.startswith("exchange.")
        }
        self.wait()
        self.averager.load_state_dict(inner)
        self._starts = starts
        for key, x in self.common().items():
            x.copy_(state[key])
        self.steps_taken = steps
        self._compared = self._gossips  # With gossip, the replicas are meant to differ.
        self._samples = float(state.get("samples", 0.0))
        self._begin_round()
        WAITING.discard(self)

    def take_timers(self) -> dict[str, float]:
        """Return the time spent averaging since the last call, and reset the timers.

        Returns:
            The wall time as ``wall_s`` and this thread's CPU time as ``cpu_s``, in seconds. With
            ``overlap``, ``wall_s`` counts only the time spent waiting, ``cpu_s`` is 0, and
            ``hidden_s`` is the wall time that overlapped with the inner steps.
        """
        spent = super().take_timers()
        if not self._overlap:
            return spent
        waited, self._waited = self._waited, 0.0
        return {"wall_s": waited, "cpu_s": 0.0, "hidden_s": max(spent["wall_s"] - waited, 0.0)}

    def close(self) -> None:
        WAITING.discard(self)
        if self._underway is None or self._underway.ended(_END_S):
            super().close()  # else the thread still uses the transport, and ends with the process


def _fragments(sizes: Sequence[int], count: int) -> list[list[int]]:
    """Divide tensors of these ``sizes`` into as many runs of about equal size; some may be empty,
    where others are large."""
    fragments: list[list[int]] = [[] for _ in range(count)]
    for number, end in enumerate(itertools.accumulate(sizes)):
        middle = end - sizes[number] / 2
        fragments[min(int(count * middle / max(sum(sizes), 1)), count - 1)].append(number)
    return fragments


def _wide(parameter: Tensor, device: torch.device) -> Tensor:
    return parameter.detach().to(device, work_dtype(parameter.dtype), copy=True)


def _same(x: Tensor, before: Tensor | None) -> bool:
    """Return whether a buffer is unchanged, to the bit."""
    return before is not None and hash_tensors([x]) == hash_tensors([before])

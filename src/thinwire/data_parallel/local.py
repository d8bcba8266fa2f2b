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

import functools
import itertools
import math
import time
from collections.abc import Mapping, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.optim import Optimizer

from thinwire.codecs.finite import are_finite
from thinwire.data_parallel.averager import Averaged, hash_tensors
from thinwire.data_parallel.averages import Averages
from thinwire.data_parallel.exchanges import Exchange, Peers, exchange
from thinwire.data_parallel.exchanges.local import check_rounds, suits_local_steps
from thinwire.data_parallel.first_step import WAITING
from thinwire.data_parallel.model import Model, Params, to_model
from thinwire.data_parallel.outer import OuterOptimizer
from thinwire.data_parallel.placements import local, sum_over_mesh
from thinwire.data_parallel.rank_state import add_prefix, read_count, select_prefix
from thinwire.data_parallel.reducer import FEEDBACK, Group, check_seed, make_peers
from thinwire.data_parallel.synchronize import average_buffers, broadcast, say_broadcast
from thinwire.data_parallel.trained import ParameterAverager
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
    between ranks, all ranks start from those of the first rank. A frozen parameter is left out
    until all ranks unfreeze it, which they must do in the same round.

    A replica may be sharded by FSDP2 or by tensor parallelism. Each rank then averages its own
    shards, and ``group`` has the ranks that hold the same shards in the other replicas.

    In addition to the memory of the exchange, it keeps two copies of this rank's parameters in
    float32 or float64, or three with ``overlap``. The copies are on the device where the exchange
    is encoded, which is usually the host.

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
            ``every`` steps, so that a slow machine takes fewer steps. Shards do not support it.
        weighted: Whether to weight each rank's progress by the ``samples`` passed to :meth:`step`.
        seed: The seed for stochastic rounding, from 0 to 2^63 - 1.
        deadline: The timeout in seconds for each message, and for the ranks to connect.
        transport: A transport whose endpoints are the ranks. If None, a gloo group is created.

    Attributes:
        skipped: Whether the last exchange was discarded because parameters were not finite.

    Raises:
        ValueError: If ``every``, ``lr``, ``momentum`` or ``seconds`` is out of range, or if the
            ranks of ``group`` hold different shards.
        SpecError: If ``spec`` is invalid or cannot average these local steps, or if ``overlap`` or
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
    averager_prefix: Internal[str] = "exchange."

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
        model = to_model(params)
        if seconds is not None and model.mesh is not None:
            raise ValueError(
                "seconds does not work on shards, whose ranks would end a round at different "
                "steps; leave it out"
            )
        self._own_ids = {id(parameter) for _, parameter in model.parameters}
        self._interval, self._overlap = every // fragments, overlap
        self.overlaps = overlap > 0 or fragments > 1
        self._seconds = None if seconds is None else seconds / fragments
        self._weighted, self._rounds = weighted, 0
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
            "buffers": sorted(_get_buffers(model)),
        }
        divide = functools.partial(_divide, count=fragments)
        averager = ParameterAverager(
            model, peers, gradient_exchange, seed, settings=settings, divide=divide
        )
        if transport is None and not isinstance(group, Peers):
            _refuse_shared_mesh(model, group)
        averager.uploads_means = False
        super().__init__(averager)
        self.outer: Internal[OuterOptimizer] = OuterOptimizer(averager, lr, momentum, nesterov)
        self._underway: Background[Averaged] | None = None
        self._waited = 0.0
        self.restart()
        WAITING.add(self)

    def restart(self, done: int = 0) -> None:
        """Reset the outer momentum, and start over from the inner optimizer's next step.

        The parameters with which that step is taken become the new starting point.

        Args:
            done: The number of inner steps taken so far.
        """
        self.wait()
        self.outer.reset()
        self._copy_buffers()
        self.steps_taken: Internal[int] = done
        self._samples = 0.0
        self._begin_round()
        self.skipped = self._compared = False
        self._has_started = False
        #: The names of unfrozen parameters whose anchors the ranks have not compared yet.
        self._uncompared: list[str] = []

    def _copy_buffers(self) -> None:
        buffers = _get_buffers(self.averager.model)
        self._last_buffers = {name: x.clone() for name, x in buffers.items()}

    def before_step(self, optimizer: Optimizer) -> None:
        """If ``optimizer`` is the inner one, take parameters as the start before it changes them.

        Weights may have been loaded until its first step, but not later.
        """
        groups = optimizer.param_groups
        if not any(id(p) in self._own_ids for group in groups for p in group["params"]):
            return
        if not self._has_started:
            self.outer.reset()
        # torch's get_state_dict takes a step at a learning rate of 0, before weights are loaded.
        if all(group.get("lr") == 0 for group in groups):
            return
        self._has_started = True
        self._add_unfrozen()

    def _add_unfrozen(self) -> None:
        unfrozen = self.averager.find_unfrozen()
        if unfrozen:
            self.set_positions(self.averager.positions + unfrozen)
            self._uncompared += self.averager.names[-len(unfrozen) :]

    @internal
    def set_positions(self, positions: Sequence[int]) -> None:
        """Average the parameters at these positions of the model from now on."""
        self.wait()
        self.averager.set_positions(positions)
        self.outer.match_averager()

    def end_step(self, last: bool = False, samples: float = 1.0) -> bool:
        return self.step(last, samples)

    def common(self) -> dict[str, Tensor]:
        return self.outer.get_common()

    def regroup(self, done: int, is_new: bool) -> None:
        super().regroup(done, is_new)
        self.steps_taken = done
        self._has_started = self._compared = True
        self._begin_round()
        if is_new:
            self._uncompared = []
            self.outer.set_parameters(self.averager.names)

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

        Raises:
            ValueError: If a parameter was added to the module, or unfrozen on some ranks only.
        """
        refuse_graph_capture()  # also between exchanges, since a replay would count no step
        self.steps_taken += 1
        self._since += 1
        self._samples += samples
        is_due = now or self.is_round_due()
        self._add_unfrozen()  # A loop may update its parameters without one of torch's optimizers.
        if is_due or not self._compared:
            with self.peers.shared():
                self.averager.model.refuse_added()
        exchanged = False
        if self.outer.starts and (is_due or self._since >= self._overlap):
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
            self.outer.note_frozen()
            if self._overlap and not now:
                self._begin(fragment)
                return exchanged
            began = time.perf_counter()
            averaged = self._averaged(fragment, *self._end_round(fragment))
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
        return self._rounds % len(self.averager.fragments)

    def _synchronize_start(self) -> None:
        """Make ranks that started from other parameters than the first one start from the first
        one's.

        Their local steps so far are lost.
        """
        self._has_started = True
        steps = torch.tensor(self.steps_taken)
        tensors: dict[str, Tensor] = dict(self.averager.model.parameters)
        if self._seconds is None:  # else a slow rank may have taken fewer
            tensors = {"the number of steps": steps, **tensors}
        tensors |= self.outer.anchors | add_prefix("momentum of ", self.outer.momenta)
        # buffers that have changed are statistics of each replica's data
        buffers = _get_buffers(self.averager.model)
        constant = {n: x for n, x in buffers.items() if _same(x, self._last_buffers.get(n))}
        names = broadcast(self.peers, tensors | add_prefix("buffer ", constant))
        say_broadcast(self.peers, names, len(tensors))
        self.outer.set_parameters(self.outer.anchors.keys() & names)
        self.steps_taken = int(steps)
        self._compared = True

    def _list_names(self, fragment: int | None) -> list[str]:
        """Return the names of a fragment's parameters, or of all."""
        names = self.averager.names
        return names if fragment is None else [names[n] for n in self.averager.fragments[fragment]]

    def _end_round(self, fragment: int | None) -> tuple[float, bool]:
        """Return the replica's samples in this round, and whether another of its shards has failed.

        If a shard is not finite, the exchanges of all shards must be discarded. Their ranks agree
        on that here, since an exchange in the background can't use the mesh of the training.
        """
        samples, self._samples = self._samples, 0.0
        model = self.averager.model
        if model.mesh is None:
            return samples, False
        parameters = dict(model.parameters)
        is_finite = are_finite(local(parameters[name]) for name in self._list_names(fragment))
        samples, failures = sum_over_mesh([samples, float(not is_finite)], model.mesh)
        return samples, failures > 0

    def _averaged(
        self, fragment: int | None, samples: float, has_failed: bool, message: Any = None
    ) -> Averaged:
        def get_sent(number: int, weight: float) -> Tensor | None:
            name = self.averager.names[number]
            return self.outer.compute_progress(name, math.nan if has_failed else weight)

        def once() -> Averaged:
            weight = self.peers.weight_of(samples) if self._weighted else 1.0
            averaged = self.averager.average(lambda n: get_sent(n, weight), message, fragment)
            if self._uncompared:  # They differ if the first step was not a torch optimizer's.
                broadcast(self.peers, {name: self.outer.anchors[name] for name in self._uncompared})
            return averaged

        averaged = self.peers.attempt(once)
        self._uncompared = []
        self.averager.settle(averaged.finite)
        return averaged

    def _apply(self, averaged: Averaged, fragment: int | None) -> None:
        """Move the common parameters of a fragment, or of all, and continue from there."""
        self.messages = []
        self._move_anchors(averaged)
        self.outer.set_parameters(self._list_names(None if self.skipped else fragment))

    def _begin(self, fragment: int | None) -> None:
        """Begin an exchange that goes on while the next steps compute."""
        self.outer.mark_starts(self._list_names(fragment))
        if not self.outer.starts:
            return
        samples, has_failed = self._end_round(fragment)
        message = self.message

        def exchange() -> Averaged:
            with torch.no_grad(), self.peers.shared():
                return self._averaged(fragment, samples, has_failed, message)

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
        if self.skipped:
            self.outer.set_parameters(self.averager.names)
        else:
            self.outer.rebase_parameters()
        self.outer.starts = {}

    def _move_anchors(self, averaged: Averaged) -> None:
        self.skipped = not averaged.finite
        if averaged.finite:
            self.outer.step(averaged)

    def _synchronize_buffers(self) -> None:
        """Average the buffers of all ranks, or restore those of the last exchange if they are not
        finite."""
        buffers = _get_buffers(self.averager.model)
        if self.skipped or not average_buffers(self.peers, buffers):
            for name, x in buffers.items():
                x.copy_(self._last_buffers.get(name, x))
        self._copy_buffers()

    def collect_state(self) -> dict[str, Tensor]:
        self.wait()
        state = self.outer.collect_state()
        state |= add_prefix(self.averager_prefix, self.averager.state_dict())
        for name, x in self._last_buffers.items():
            state[f"buffer.{name}"] = x.clone(memory_format=torch.contiguous_format)
        if self._weighted:
            state["samples"] = torch.tensor(self._samples, dtype=torch.float64)
        # With overlap, this says how the result that is due will be applied.
        state["skipped"] = torch.tensor(self.skipped)
        state["started"] = torch.tensor(self._has_started)
        return state | {"steps": torch.tensor(self.steps_taken)}

    def restore_state(self, state: Mapping[str, Tensor], fits_ranks: bool = True) -> None:
        steps = read_count(state, "steps")
        self.wait()
        averager = self.averager.prepared(select_prefix(self.averager_prefix, state), fits_ranks)
        others = ("steps", "samples", "skipped", "started", "exchange", "buffer")
        outer_state = {key: x for key, x in state.items() if key.partition(".")[0] not in others}
        self.outer.restore_state(outer_state, averager)
        self.averager.adopt(averager)
        self._last_buffers |= select_prefix("buffer.", state)
        self.steps_taken = steps
        self._samples = float(state.get("samples", 0.0))
        self.skipped = bool(state.get("skipped", False))
        self._has_started = bool(state.get("started", True))
        self._compared = self._gossips  # With gossip, the replicas are meant to differ.
        self._uncompared = []
        self._begin_round()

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


def _divide(tensors: Sequence[Tensor], count: int) -> list[list[int]]:
    """Divide tensors into as many runs of about equal size; some may be empty, where others are
    large. A DTensor counts whole, so that all ranks of a replica divide alike."""
    sizes = [x.numel() for x in tensors]
    fragments: list[list[int]] = [[] for _ in range(count)]
    for number, end in enumerate(itertools.accumulate(sizes)):
        middle = end - sizes[number] / 2
        fragments[min(int(count * middle / max(sum(sizes), 1)), count - 1)].append(number)
    return fragments


def _refuse_shared_mesh(model: Model, group: dist.ProcessGroup | None) -> None:
    """Raise ValueError if the model's mesh spans the replicas, as with HSDP on the whole mesh."""
    if model.mesh is None:
        return
    ranks = set(dist.get_process_group_ranks(group or dist.group.WORLD))
    if len(ranks & set(model.mesh.mesh.flatten().tolist())) > 1:
        raise ValueError(
            "the model's mesh spans these replicas, so they communicate in every step; give "
            'fully_shard only the ranks of one replica, as in mesh["shard"]'
        )


def _get_buffers(model: Model) -> dict[str, Tensor]:
    """Return the module's current buffers by name; some modules replace theirs."""
    if model.module is None:
        return {}
    return {name: local(x) for name, x in model.module.named_buffers()}


def _same(x: Tensor, before: Tensor | None) -> bool:
    """Return whether a buffer is unchanged, to the bit."""
    return before is not None and hash_tensors([x]) == hash_tensors([before])

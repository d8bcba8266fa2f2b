"""Average named tensors over the ranks of a group, in buckets whose rounds overlap.

Inputs are not written to before all buckets have arrived. If values of any rank are not finite, the
step can be discarded, and every bucket's state is what it was before.
"""

from __future__ import annotations

import collections
import copy
import functools
import hashlib
import json
import logging
import math
import struct
import time
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from typing import Any, NamedTuple, Self

import torch
import xxhash
from torch import Tensor

from thinwire import reference_hashes
from thinwire.codecs.tile import Tile
from thinwire.data_parallel.exchanges import Averaging, Call, Exchange, Member, Peers, exchange
from thinwire.data_parallel.exchanges.base import Outcome, Steps
from thinwire.data_parallel.placements import get_sharding, local
from thinwire.data_parallel.rank_state import read_count
from thinwire.native import triton_use
from thinwire.utils import devices
from thinwire.utils.spec import respell_spec

#: Divides tensors into fragments, and returns their numbers.
Divide = Callable[[Sequence[Tensor]], Sequence[Sequence[int]]]
#: The most values in a bucket, unless a single tensor has more.
BUCKET = 1 << 20
#: From so many values on, Triton's kernels code an exchange; a CPU needs some 50 ms for as many.
LARGE = 1 << 24

_LOG = logging.getLogger(__name__)


def coding_device(chosen: Exchange, device: torch.device, values: int) -> torch.device:
    """Return where to code an exchange of so many ``values`` of ``device``, and keep its state.

    That is the host, unless the exchange is large and Triton reproduces the golden bytes there.
    """
    if device.type != "cuda" or values < LARGE:
        return devices.CPU
    coder = getattr(chosen, "codec", "int4:symmetric")
    if isinstance(coder, Tile):  # It has kernels only for the host.
        return devices.CPU
    spec = str(coder)
    reason = triton_use.why_not(device) or reference_hashes.difference(spec, device)
    if reason:
        _log_once(f"{chosen} is coded on the host: {reason}")
    return devices.CPU if reason else device


@functools.cache
def _log_once(line: str) -> None:
    _LOG.warning("%s", line)


def work_dtype(dtype: torch.dtype) -> torch.dtype:
    """Return the dtype in which tensors of ``dtype`` are averaged."""
    if not dtype.is_floating_point:
        raise ValueError(f"{dtype} cannot be averaged: gradients are floating-point numbers")
    return torch.float64 if dtype == torch.float64 else torch.float32


def make_seed(*numbers: int) -> int:
    """Return the seed for rounding one message, from non-negative numbers that identify it."""
    return xxhash.xxh3_64_intdigest(struct.pack(f"<{len(numbers)}Q", *numbers)) >> 1


class Averaged(NamedTuple):
    """The result of averaging all tensors once.

    ``finite``: whether every value was finite. ``means``: by tensor number, None where its bucket
    had non-finite values. ``present``: whether any rank had the tensor. ``messages``: what each
    rank sent along.
    """

    finite: bool
    means: list[Tensor | None]
    present: list[bool]
    messages: list[Any]


class _Kind(NamedTuple):
    """What the tensors of a bucket have in common.

    A tensor that several ranks of a replica hold must be coded alike on all of them. So it shares
    no bucket with shards, which differ between these ranks.
    """

    dtype: torch.dtype
    device: torch.device
    sharding: tuple[int, ...]


class Flow:
    """Buckets in flight: starting one advances those before it by a round."""

    def __init__(self) -> None:
        self.begun: list[int] = []
        self._running: list[tuple[int, Steps]] = []
        self.outcomes: dict[int, Outcome] = {}

    def begin(self, bucket: int, steps: Steps) -> None:
        if not isinstance(steps, Generator):
            raise TypeError("an exchange's average yields between sending and waiting")
        self.begun.append(bucket)
        self._running.append((bucket, steps))
        self._advance(list(reversed(self._running)))

    def finish(self) -> None:
        while self._running:
            self._advance(list(self._running))

    def _advance(self, running: Iterable[tuple[int, Steps]]) -> None:
        for bucket, steps in running:
            try:
                next(steps)
            except StopIteration as end:
                self.outcomes[bucket] = end.value
                self._running.remove((bucket, steps))


class Averager:
    """Averages ``tensors`` over ``peers``.

    ``tensors``: names, each with an example of the tensor's shape, dtype and device. Of a
    DTensor, this rank's shard is averaged. ``settings``: further JSON values by name that must be
    equal on all ranks. ``divide``: makes ``fragments``, which can be averaged apart and share no
    bucket.

    The constructor is collective: ranks compare their arguments, and all of them raise the same
    ValueError if these differ.
    """

    #: Whether the means go to the devices of their tensors, or stay where they were coded.
    uploads_means = True

    def __init__(
        self,
        tensors: Sequence[tuple[str, Tensor]],
        peers: Peers,
        exchange: Exchange,
        seed: int = 0,
        bucket: int = BUCKET,
        settings: Mapping[str, Any] | None = None,
        divide: Divide | None = None,
    ) -> None:
        self.peers, self.exchange, self._seed = peers, exchange, seed
        self._divide = divide
        if not isinstance(bucket, int) or bucket < 1:
            raise ValueError(f"bucket={bucket!r} is no number of values")
        self.drop_state()
        self.set_tensors(tensors)
        self._compare(tensors, {"bucket": bucket, **(settings or {})})
        self._steps = self._settled = 0  # begun and ended, including discarded ones
        self._generation, self._active = peers.generation, _among(exchange, peers)
        self._size = bucket
        self._spent = {"wall_s": 0.0, "cpu_s": 0.0}
        self.optimizer: torch.optim.Optimizer | None = None

    def drop_state(self) -> None:
        """Forget all buckets and their state."""
        self._buckets: dict[int, Averaging] = {}
        self._bucket_of: dict[int, tuple[int, ...]] = {}
        self._unassigned: dict[str, Tensor] = {}  # state of tensors that are in no bucket now
        self._flow = Flow()

    def set_tensors(self, tensors: Sequence[tuple[str, Tensor]]) -> None:
        """Average these tensors from the next step on. State stays with the tensor of its name."""
        self._dissolve(list(self._buckets))
        examples = [x for _, x in tensors]
        self.fragments = self._divide(examples) if self._divide else [range(len(tensors))]
        self._members = [
            Member(name, number, tuple(local(x).shape)) for number, (name, x) in enumerate(tensors)
        ]
        self._kinds = [_Kind(work_dtype(x.dtype), x.device, get_sharding(x)) for x in examples]
        # Uneven shards count as even ones, so that all ranks of a replica form the same buckets.
        self._sizes = [x.numel() // math.prod(get_sharding(x)) for x in examples]
        values = collections.Counter[torch.device]()
        for kind, size in zip(self._kinds, self._sizes, strict=True):
            values[kind.device] += size
        coded_on = {device: coding_device(self.exchange, device, n) for device, n in values.items()}
        #: Where each tensor is coded.
        self.homes = [coded_on[kind.device] for kind in self._kinds]

    def _compare(self, tensors: Sequence[tuple[str, Tensor]], settings: Mapping[str, Any]) -> None:
        names = [name for name, _ in tensors]
        if len(set(names)) != len(names):
            raise ValueError("two tensors have the same name")
        described = [[name, str(x.dtype), list(local(x).shape)] for name, x in tensors]
        digest = hashlib.sha256(json.dumps(described).encode()).hexdigest()
        own = {
            "exchange": str(self.exchange),
            "seed": self._seed,
            "number of tensors": len(tensors),
            "names, shapes or dtypes": digest,
            **settings,
        }
        all_settings = self.peers.gather(own)
        for rank, other in enumerate(all_settings):
            for what, theirs in other.items():
                if (ours := all_settings[0].get(what)) != theirs:
                    values = f": {ours} and {theirs}" if len(str(theirs)) < 60 else ""
                    raise ValueError(
                        f"rank 0 and rank {rank} of the group differ in their {what}{values}"
                    )

    def split(self, numbers: Iterable[int] | None = None) -> list[list[int]]:
        """Split the tensors with these numbers (None: all, fragment by fragment) into buckets of
        one kind, in order."""
        if numbers is None:
            return [bucket for fragment in self.fragments for bucket in self.split(fragment)]
        buckets: list[list[int]] = []
        open_buckets: dict[_Kind, tuple[list[int], int]] = {}
        for number in numbers:
            kind, numel = self._kinds[number], self._sizes[number]
            if kind not in open_buckets or open_buckets[kind][1] + numel > self._size:
                open_buckets[kind] = [], 0
                buckets.append(open_buckets[kind][0])
            members, size = open_buckets[kind]
            members.append(number)
            open_buckets[kind] = members, size + numel
        return buckets

    def begin(self) -> None:
        """Begin a step, on all ranks."""
        self._follow_group()
        self._flow = Flow()
        self._steps += 1
        self.peers.begin_step()

    def count_from(self, steps: int) -> None:
        """Continue as if so many steps had been averaged."""
        self._steps = self._settled = steps

    def _follow_group(self) -> None:
        """Drop all state if the group has changed, since it belongs to the earlier members."""
        if self._generation != self.peers.generation:
            self._generation = self.peers.generation
            self._active = _among(self.exchange, self.peers)
            self._steps = self._settled
            self.drop_state()
            self.form()

    def add(self, bucket: int, numbers: Sequence[int], tensors: Sequence[Tensor | None]) -> None:
        """Begin to average a bucket of ``tensors``, which are 1-D and contiguous, or None if absent
        here.

        ``numbers`` are the tensors' numbers, the same on all ranks. The division into buckets may
        change from step to step.
        """
        seed = make_seed(self._seed, self._steps, self.peers.rank, bucket)
        call, averaging = Call(bucket, seed, self._steps), self._bucket(bucket, tuple(numbers))
        if self.optimizer is not None:
            averaging.learning_rate = float(self.optimizer.param_groups[0]["lr"])
        tensors = devices.move_all(tensors, self.homes[numbers[0]])
        self._flow.begin(bucket, averaging.average(tensors, call))

    def finish(self) -> Averaged:
        """Wait for all buckets of the step. Their state is not updated before ``settle``."""
        self._flow.finish()
        means: list[Tensor | None] = [None] * len(self._members)
        present = [False] * len(self._members)
        for bucket, outcome in self._flow.outcomes.items():
            for index, number in enumerate(self._bucket_of[bucket]):
                mean = None if outcome.means is None else outcome.means[index]
                if mean is not None and self.uploads_means:
                    mean = devices.upload(mean, self._kinds[number].device)
                means[number] = mean
                present[number] = outcome.present[index]
        finite = all(outcome.means is not None for outcome in self._flow.outcomes.values())
        return Averaged(finite, means, present, [])

    def average(
        self,
        value: Callable[[int], Tensor | None],
        message: Any = None,
        fragment: int | None = None,
    ) -> Averaged:
        """Average all tensors once, or those of a fragment, in the buckets of ``split``.

        ``value`` returns a tensor by its number, as ``add`` takes it. ``message``: a JSON value to
        send along, unless it is None on all ranks.
        """
        own = None if fragment is None else set(self.fragments[fragment])
        began = time.perf_counter(), time.thread_time()

        def once() -> Averaged:
            self.begin()
            finish_comparison = self.compare_tensors()
            replies = list if message is None else self.peers.tell(message)
            for bucket, numbers in enumerate(self.split()):
                if own is None or numbers[0] in own:
                    self.add(bucket, numbers, [value(n) for n in numbers])
            averaged = self.finish()._replace(messages=replies())
            finish_comparison()
            if self.exchange.averages == "parameters":  # only neighbours have seen a bad value
                return averaged._replace(finite=all(self.peers.tell(averaged.finite)()))
            return averaged

        averaged = self.peers.attempt(once)
        self._spent["wall_s"] += time.perf_counter() - began[0]
        self._spent["cpu_s"] += time.thread_time() - began[1]
        return averaged

    def compare_tensors(self) -> Callable[[], None]:
        """Begin to check that all ranks still have the same tensors, if they can have changed.

        Returns a function that ends the check.
        """
        return lambda: None

    def take_timers(self) -> dict[str, float]:
        """Return the seconds spent in ``average`` since the last call: wall time, and this thread's
        CPU time."""
        spent, self._spent = self._spent, dict.fromkeys(self._spent, 0.0)
        return spent

    def settle(self, counts: bool) -> None:
        """Commit the state changes of the step if it ``counts``, else discard them."""
        for averaging in map(self._buckets.__getitem__, self._flow.begun):
            if counts:
                averaging.commit()
            else:
                averaging.discard()
        self._settled = self._steps
        if counts:
            self.exchange.end_step(list(self._buckets.values()), self.peers)

    def report(self) -> dict[str, Any]:
        """Return what this rank has sent, as plain numbers."""
        shares = self.shares
        report = self.peers.counters.report() | {"exchange": str(self.exchange)}
        return report | {"shares": shares, "reason": self.exchange.reason} if shares else report

    @property
    def steps(self) -> int:
        """The number of steps begun, discarded ones included."""
        return self._steps

    @property
    def shares(self) -> dict[str, float]:
        """The current ``Exchange.shares``."""
        return self.exchange.shares(list(self._buckets.values()))

    # Buckets and their state.

    def _bucket(self, bucket: int, numbers: tuple[int, ...]) -> Averaging:
        if self._bucket_of.get(bucket) != numbers:
            self._form(bucket, numbers)
        return self._buckets[bucket]

    def _form(self, bucket: int, numbers: tuple[int, ...]) -> None:
        """Create a bucket of these tensors; state that other buckets had for them moves along."""
        averaging, taken = self._new_bucket(numbers), set(numbers)
        self._dissolve([b for b, of in self._bucket_of.items() if b == bucket or taken & set(of)])
        if self._unassigned:
            self._unassigned = assign_state(self._unassigned, averaging)
        self._buckets[bucket], self._bucket_of[bucket] = averaging, numbers

    def _dissolve(self, buckets: Iterable[int]) -> None:
        """Remove buckets, and keep their state for those that get their tensors."""
        for bucket in buckets:
            self._unassigned |= _copy_state(self._buckets.pop(bucket).state())
            del self._bucket_of[bucket]

    def _new_bucket(self, numbers: Sequence[int]) -> Averaging:
        """Create the state of a bucket of these tensors."""
        members = [self._members[n] for n in numbers]
        dtype = self._kinds[numbers[0]].dtype
        return self._active.averaging(members, dtype, self.homes[numbers[0]], self.peers)

    def form(self) -> None:
        """Create the buckets of ``split``."""
        for bucket, numbers in enumerate(self.split()):
            self._bucket(bucket, tuple(numbers))

    def state_dict(self) -> dict[str, Tensor]:
        """Return copies of this rank's state, by plain names."""
        self._follow_group()
        spec = torch.frombuffer(bytearray(str(self.exchange).encode()), dtype=torch.uint8)
        state = {"steps": torch.tensor(self._steps), "spec": spec} | _copy_state(self._unassigned)
        for averaging in self._buckets.values():
            state |= _copy_state(averaging.state())
        return state

    def load_state_dict(self, state: Mapping[str, Tensor], fits_ranks: bool = True) -> None:
        """Continue from the ``state_dict`` of this rank; without ``fits_ranks``, from its step.

        Raises ValueError, with nothing changed, if it is of other tensors, another exchange,
        another rank or another number of ranks.
        """
        self.adopt(self.prepared(state, fits_ranks))

    def prepared(self, state: Mapping[str, Tensor], fits_ranks: bool = True) -> Self:
        """Return a copy that has loaded ``state``, for ``adopt``. This averager does not change."""
        self._follow_group()
        other = copy.copy(self)
        other.fill(state, fits_ranks)
        return other

    def fill(self, state: Mapping[str, Tensor], fits_ranks: bool) -> None:
        """Load ``state`` into new buckets. After a ValueError, the averager is of no use."""
        self.drop_state()
        self.count_from(read_count(state, "steps"))
        state = _upgrade_state(state, self._members)
        spec = state.get("spec")
        if spec is None or spec.dtype != torch.uint8:
            raise ValueError("the state has no 'spec': it was not saved by a gradient exchange")
        saved_spec = bytes(spec.cpu().contiguous().numpy()).decode("utf-8", "replace")
        if respell_spec(saved_spec, exchange) != str(self.exchange):
            raise ValueError(
                f"the state is of {saved_spec[:80]!r}, not of {str(self.exchange)!r}; resume with "
                "the saved exchange"
            )
        self.form()
        if not fits_ranks:
            return
        expected = {"steps", "spec"}
        for averaging in self._buckets.values():
            averaging.load(state)
            expected |= set(averaging.state())
        unknown = sorted(set(state) - expected)
        if unknown:
            raise ValueError(
                f"the state has {unknown[0]!r}, which {self.exchange} does not use at rank "
                f"{self.peers.rank} of {self.peers.size}"
            )

    def adopt(self, prepared: Self) -> None:
        """Continue from a result of ``prepared``."""
        vars(self).update(vars(prepared))


def assign_state(state: Mapping[str, Tensor], averaging: Averaging) -> dict[str, Tensor]:
    """Load the entries of ``state`` that belong to a new ``averaging``, and return the others."""
    averaging.load(_copy_state(averaging.state()) | dict(state))
    assigned = averaging.state()
    return {name: x for name, x in state.items() if name not in assigned}


def _upgrade_state(state: Mapping[str, Tensor], members: Sequence[Member]) -> dict[str, Tensor]:
    """Drop the number of stages that ``sidco`` of earlier releases saved for each tensor."""
    unused = {f"adaption.{member.name}" for member in members}
    return {name: x for name, x in state.items() if name not in unused}


def _among(chosen: Exchange, peers: Peers) -> Exchange:
    """Return the exchange that suits the replicas which are present."""
    active = chosen if peers.size == peers.slots else chosen.among(peers.size)
    if active != chosen and peers.size > 1 and peers.rank == 0:
        _log_once(f"{chosen} does not fit {peers.size} replicas, so they use {active}")
    return active


def sum_squares(x: Tensor) -> float:
    """Return the sum of the squares of all values, taken in float64 if the device has it."""
    return devices.squared_norms([x])[0]


def hash_tensors(tensors: Iterable[Tensor]) -> str:
    """Return a hash of all values, to compare ranks."""
    hashed = xxhash.xxh3_128()
    for x in tensors:
        hashed.update(x.detach().cpu().contiguous().view(-1).view(torch.uint8).numpy().data)
    return hashed.hexdigest()


def _copy_state(state: Mapping[str, Tensor]) -> dict[str, Tensor]:
    return {name: x.detach().clone() for name, x in state.items()}

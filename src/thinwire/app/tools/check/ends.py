"""Both ends of a link without a transport: sections pass through a frame, as on a real link."""

from __future__ import annotations

import copy
import random
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from thinwire import frame
from thinwire.app.tools.check.data import Step, describe_microbatch
from thinwire.app.tools.check.requirement import need, on
from thinwire.frame import Place, Section
from thinwire.schemes import Receiver, Scheme, Sender, Visit

#: Bytes of a message.
Frame = bytes


class Ends:
    """A sender and a receiver of one scheme."""

    def __init__(self, scheme: Scheme) -> None:
        self.scheme = scheme
        self.sender: Sender = scheme.sender()
        self.receiver: Receiver = scheme.receiver()

    def announce(self, step: Step) -> Step:
        """Return ``step`` as the link announces it, with slots of the batch as keys if the scheme
        uses these."""
        if self.scheme.keyed is None or self.scheme.keyed.by != "slot":
            return step
        announced: Step = []
        for visit, x in step:
            first = sum(len(before.lengths) for before, _ in announced)
            slots = tuple(range(first, first + len(visit.lengths)))
            announced.append((visit._replace(keys=slots), x))
        return announced

    def begin(self, step: Step, dense: bool = False) -> None:
        visits = [visit for visit, _ in step]
        self.sender.begin_step(visits, dense)
        self.receiver.begin_step(visits, dense)

    def end(self) -> None:
        """End the step at both ends."""
        self.sender.end_step()
        self.receiver.end_step()

    def send(self, x: Tensor, microbatch: int, visit: Visit, out: Tensor | None = None) -> Frame:
        """Return the message for a copy of ``x``."""
        return on_the_wire(self.sender.encode(x.clone(), microbatch, visit, out))

    def take(self, data: Frame, microbatch: int, visit: Visit) -> Tensor:
        return self.receiver.decode(off_the_wire(data), microbatch, visit)

    def step(
        self, step: Step, shuffled: int | None = None, dense: bool = False
    ) -> tuple[list[Frame], list[Tensor]]:
        """Run a whole training step, and return its messages and the received tensors.

        ``shuffled``: a seed for the order in which each end processes the micro-batches.
        """
        step = self.announce(step)
        self.begin(step, dense)
        orders = [list(range(len(step))) for _ in range(2)]
        if shuffled is not None:
            for place, order in enumerate(orders):
                random.Random(2 * shuffled + place).shuffle(order)
        sent: dict[int, Frame] = {}
        received: dict[int, Tensor] = {}
        for k in orders[0]:
            with on(describe_microbatch(*step[k])):
                sent[k] = self.send(step[k][1], k, step[k][0])
        for k in orders[1]:
            with on(describe_microbatch(*step[k])):
                received[k] = self.take(sent[k], k, step[k][0])
        self.end()
        places = range(len(step))
        return [sent[k] for k in places], [received[k] for k in places]

    @property
    def digests(self) -> tuple[int, int]:
        return self.sender.digest(), self.receiver.digest()

    def need_equal_digests(self) -> None:
        sender, receiver = self.digests
        need(sender == receiver, f"digests {sender:x} and {receiver:x}")

    @property
    def states(self) -> tuple[Any, ...]:
        """The states and digests of both ends, to be compared with ``equal``."""
        return (*self.digests, *(_copy(end.state_dict()) for end in (self.sender, self.receiver)))


def _copy(state: Mapping[str, Any]) -> dict[str, Any]:
    return {
        name: value.clone() if isinstance(value, Tensor) else copy.deepcopy(value)
        for name, value in state.items()
    }


def on_the_wire(sections: Sequence[Section]) -> Frame:
    for section in sections:
        section.payload = section.payload.cpu().contiguous()
    return b"".join(frame.build(Place(), sections))


def off_the_wire(data: Frame) -> list[Section]:
    return frame.parse(data, Place())[1]


def equal(one: Any, other: Any) -> bool:
    """Return whether two states are equal, including the tensors in containers."""
    if isinstance(one, Tensor) and isinstance(other, Tensor):
        same = one.dtype == other.dtype and one.shape == other.shape
        return same and torch.equal(one, other)
    if isinstance(one, Mapping) and isinstance(other, Mapping):
        return one.keys() == other.keys() and all(equal(one[key], other[key]) for key in one)
    if isinstance(one, list | tuple) and isinstance(other, list | tuple):
        return len(one) == len(other) and all(map(equal, one, other))
    return bool(one == other)

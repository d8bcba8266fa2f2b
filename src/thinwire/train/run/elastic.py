"""Local steps among replicas that come and go.

Each is a run of its own but for the exchange. After it all report to the first replica, whose
verdict says who is there from now on, and whether the exchange counts or is repeated by those.
"""

from __future__ import annotations

import contextlib
import json
import time
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import torch
from safetensors.torch import load, save
from torch import Tensor, nn

from thinwire.data_parallel.averager import Averaged, Averager, digest_of
from thinwire.data_parallel.exchanges import Local, Peers
from thinwire.data_parallel.first_step import WAITING
from thinwire.data_parallel.local import LocalSteps
from thinwire.data_parallel.synchronize import average_buffers
from thinwire.errors import LinkError
from thinwire.network.sealed.node import Node, Slot
from thinwire.network.sealed.transport import SealedTransport
from thinwire.network.transport import TransportError

_KNOCK, _REPORT, _VERDICT, _WEIGHTS = range(4)  # channels
_LEAST_PATIENCE_S, _FIRST_PATIENCE_S = 0.1, 6.0
_DAY_S = 86400.0  # for the first replica's round to end, as long as it is connected
_TRIES = 3


class Seat(NamedTuple):
    """A replica's links, its ``number``, and the nodes that were there when it came."""

    node: Node
    number: int
    names: Sequence[str]


class ElasticSteps(LocalSteps):
    """Call ``enter`` before the first step. ``tensors``: parameters and buffers by name."""

    def __init__(
        self, tensors: Mapping[str, Tensor], local: Local, seat: Seat, seed: int, deadline: float
    ) -> None:
        self._node, self._seat, self._first = seat.node, seat, seat.names[0]
        self._members, self._seed = [seat.node.card.name], seed
        self._statistics = {n: x for n, x in tensors.items() if not isinstance(x, nn.Parameter)}
        self._knocks: dict[str, Slot | None] = {}
        self._verdicts = 0
        super().__init__(
            [(name, x) for name, x in tensors.items() if isinstance(x, nn.Parameter)],
            local.every,
            spec=str(local.spec),
            lr=local.lr,
            momentum=local.momentum,
            seed=seed,
            deadline=deadline,
            transport=SealedTransport(self._node, self._members),
        )
        self._grouped = -1  # the verdict after which the averager was made
        self._changed = 0  # the last one that has changed anything

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        """Take all but the error feedback, which was of other company."""
        super().load_state_dict(
            self.state_dict() | {k: x for k, x in state.items() if not k.startswith("exchange.")}
        )

    @torch.no_grad()
    def enter(self, done: int) -> int:
        """Meet the others after ``done`` steps; returns theirs, whose model this one has then."""
        self._steps = done
        WAITING.discard(self)
        self._node.patience = dict.fromkeys(self._seat.names, _FIRST_PATIENCE_S)
        if self._seat.number:
            self._tell(self._first, _KNOCK, digest_of(self._common()))
            verdict = self._hear(self._first, _VERDICT, _DAY_S)
            if self._node.card.name in verdict["lacking"]:
                tensors = load(bytes(self._wait(self._first, _WEIGHTS, _DAY_S)))
                for number, x in enumerate(self._common()):
                    x.copy_(tensors[str(number)])
            self._follow(verdict)
        else:
            self._announce(self._members, counts=True, awaited=self._seat.names)
        for parameter, anchor in zip(self._parameters, self._anchors, strict=True):
            parameter.copy_(anchor)
        self._begin_round()
        return self._steps

    @property
    def present(self) -> int:
        """How many replicas train in this round."""
        return len(self._members)

    def _common(self) -> list[Tensor]:
        return [*self._anchors, *self._momenta, *self._statistics.values()]

    @torch.no_grad()
    def step(self, now: bool = False, samples: float = 1.0) -> bool:
        self._steps += 1
        if not now and self._steps % self._interval:
            return False
        patience = max((time.monotonic() - self._began) / 2, _LEAST_PATIENCE_S)
        for name in self._members[1:]:  # a link that has carried nothing may still look for its way
            is_used = name in self._node.links and self._node.links[name].received
            self._node.patience[name] = patience if is_used else _FIRST_PATIENCE_S
        settle, tries = self._report if self._seat.number else self._judge, 0
        while not settle(self._tried(), now, tries := tries + 1):
            pass
        self._begin_round()
        return True

    def _tried(self) -> Averaged | None:
        """Exchange among the members; None if one is lost meanwhile."""
        peers = before = self.peers
        try:
            if self._grouped != self._changed:
                transport = SealedTransport(self._node, self._members, f"verdict {self._changed}")
                peers = Peers(transport, deadline=before.deadline, run=self._changed)
                peers.counters, self._grouped = before.counters, self._changed
            with peers.shared():
                if peers is not before:
                    self._averager = Averager(
                        self._examples(),
                        peers,
                        self._averager.exchange,
                        self._seed + self._steps,
                    )
                averaged = self._averaged(None, 0.0)
                if self._statistics:
                    average_buffers(peers, self._statistics)
        except LinkError:
            return None
        return averaged

    def _report(self, averaged: Averaged | None, is_last: bool, tries: int) -> bool:
        self._tell(self._first, _REPORT, averaged is not None)
        verdict = self._hear(self._first, _VERDICT, _DAY_S)
        if verdict["counts"] and averaged is not None:
            self._apply(averaged, None)
        self._follow(verdict)
        return bool(verdict["counts"])

    def _judge(self, averaged: Averaged | None, is_last: bool, tries: int) -> bool:
        reports = {self._first: averaged is not None}
        for name in self._members[1:]:
            with contextlib.suppress(TransportError):
                reports[name] = self._hear(name, _REPORT, self.peers.deadline)
        if (counts := all(reports.values())) and averaged is not None:
            self._apply(averaged, None)
        elif tries >= _TRIES and len(reports) > 1:  # two reach this one, but not each other
            reports.popitem()
        self._announce([*reports], counts, None if is_last or not counts or self.message[0] else ())
        return counts

    def _announce(self, members: list[str], counts: bool, awaited: Sequence[str] | None) -> None:
        """Send the verdict; unless ``awaited`` is None, let these in and all who have knocked."""
        digests = {} if awaited is None else self._newcomers(awaited)
        own = digests and digest_of(self._common())
        self._verdicts += 1
        members, lacking = [*members, *digests], [name for name in digests if digests[name] != own]
        changed = self._changed if counts and members == self._members else self._verdicts
        verdict = {"members": members, "lacking": lacking, "counts": counts, "changed": changed}
        verdict |= {"steps": self._steps, "message": self.message}
        for name in members[1:]:
            self._tell(name, _VERDICT, verdict)
        for name in lacking:
            self._node.send(
                name,
                _WEIGHTS,
                save({str(k): x.cpu().contiguous() for k, x in enumerate(self._common())}),
            )
        self._follow(verdict)

    def _newcomers(self, awaited: Sequence[str]) -> dict[str, str]:
        """Return the digest of the model of each replica that has knocked."""
        digests = {}
        for name in [*self._node.links]:
            if name not in self._knocks:
                self._knocks[name] = self._node.expect(name, _KNOCK)
            if (slot := self._knocks[name]) is not None:
                with contextlib.suppress(TransportError):
                    seconds = self.peers.deadline if name in awaited else 0.0
                    digests[name] = json.loads(self._node.wait(name, slot, seconds, ""))
                    self._knocks[name] = None
        return digests

    def _follow(self, verdict: Mapping[str, Any]) -> None:
        for name in {*self._members} - {*verdict["members"]}:
            self._node.drop(name)
        self._members, self._changed = verdict["members"], verdict["changed"]
        self._steps, self.messages = verdict["steps"], [verdict["message"]]

    def _tell(self, name: str, channel: int, value: Any) -> None:
        self._node.send(name, channel, json.dumps(value).encode())

    def _hear(self, name: str, channel: int, seconds: float) -> Any:
        return json.loads(self._wait(name, channel, seconds))

    def _wait(self, name: str, channel: int, seconds: float) -> bytearray:
        return self._node.wait(
            name, self._node.expect(name, channel), seconds, "the others have gone on"
        )

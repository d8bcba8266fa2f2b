"""A rank's connection to the coordinator, through which it finds the other ranks."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
import time
from collections.abc import Callable
from typing import Any

from thinwire.app.config.config import Config
from thinwire.app.config.quantities import get_ports
from thinwire.app.launch.offer import Contact
from thinwire.app.launch.protocol.conversation import TICK_S, RpcEndpoint
from thinwire.app.train.place import Roster
from thinwire.network.tls import dialling, group, sockets
from thinwire.network.tls.key import Key
from thinwire.network.tls.node import Node, NodeInfo
from thinwire.network.tls.transport import SealedTransport
from thinwire.network.transport import ConnectionLost, Handle, TransportError
from thinwire.utils.errors import LinkError

_REPORT_S = 2.0


class RankClient:
    """Connects to the coordinator at once, so that it is noticed if this rank falls silent.

    In elastic training, the training loop calls its ``join``, ``roster`` and ``finish``.

    Args:
        config: The run's settings.
        rank: The rank among all processes of the run.
        size: The size of its process group: all ranks, or those of its replica if that is elastic.
        contact: How to reach the coordinator and the other ranks.
        is_whole: Whether each rank holds the whole model, so that a roster has all ranks.
    """

    def __init__(
        self, config: Config, rank: int, size: int, contact: Contact, is_whole: bool = False
    ) -> None:
        self._size = size
        self._is_whole = is_whole
        self.slot, self._position = divmod(rank, size)
        self.follows = contact.follows
        key = Key(contact.key)
        self._timeout = config.pipeline.first_deadline
        ports = get_ports(config.link) or [0]
        self.node = Node(key, tuple(contact.relay), contact.host, ports, contact.source)

        async def dial_coordinator() -> _CoordinatorLink:
            conn = _CoordinatorLink(self.node)
            dialling.Caller(conn.link, tuple(contact.address), key, contact.source)
            conn.send("rank", attempt=contact.attempt, rank=rank, card=self.node.info)
            return conn

        self._conn: _CoordinatorLink = self.node.run(dial_coordinator())

    def wait_for_group(self) -> list[str]:
        """Wait for the ranks of this one's process group, and return the names of their nodes."""
        self._wait_until(lambda: self._conn.nodes, self._timeout)
        # The node's thread stores the nodes before it creates their links, so let it finish.
        self.node.run(asyncio.sleep(0))
        return [info.name for info in self._conn.nodes]

    def roster_names(self, roster: Roster) -> dict[int, str]:
        """Return the names of the nodes in a roster of whole models, by rank."""
        assert isinstance(roster.transport, SealedTransport)
        ranks = (slot * self._size + k for slot in roster.members for k in range(self._size))
        return dict(zip(ranks, roster.transport.names, strict=True))

    def report_traffic(self, kinds: dict[str, list[int]]) -> None:
        """Tell the coordinator the bytes that were sent, and those before compression, by kind."""
        self._send("kinds", kinds=kinds)

    def init_group(self) -> None:
        """Wait for the other ranks, and create this rank's process group."""
        group.init_process_group(self.node, self.wait_for_group(), self._timeout)

    def _wait_until(self, condition: Callable[[], object], timeout: float) -> None:
        end = time.monotonic() + timeout
        while not condition():
            if self._conn.link.ended or time.monotonic() > end:
                raise LinkError(f"the other ranks have not come within {timeout:g} s")
            time.sleep(TICK_S / 5)

    def _send(self, kind: str, **values: Any) -> None:
        self.node.call(lambda: self._conn.send(kind, **values))

    def request(self, kind: str, **values: Any) -> Any:
        """Return the coordinator's answer to a question. Raises LinkError."""
        try:
            return self.node.run(self._conn.request(kind, **values))
        except OSError as error:
            raise LinkError(f"the starting machine does not answer: {error}") from None

    def cut_links(self) -> None:
        """End all links at once, so that whatever waits for another machine raises an error."""

        def end_links() -> None:
            for link in self.node.links.values():
                link.end("the run has ended")

        with contextlib.suppress(RuntimeError):  # They have been closed already.
            self.node.call(end_links)

    def join(self, step: int) -> Roster:
        """Ask to be admitted with the model of ``step``, and wait for the roster."""
        self._send("knock", step=step)
        self._wait_until(lambda: self._conn.admission, math.inf)
        return self._make_roster(**self._conn.admission)

    def roster(self, step: int) -> Roster | None:
        """Return the new roster if replicas join after ``step``, or else None."""
        try:
            answer = self.node.run(self._conn.request("roster", step=step))
        except OSError:
            raise LinkError("the other replicas have gone on without this one") from None
        return self._make_roster(**answer) if answer else None

    def finish(self) -> None:
        """Tell the coordinator that this rank has taken its last step."""
        self._send("finish")

    def _make_roster(self, members: list[Any], generation: int, is_first: bool) -> Roster:
        # A rank with a shard of the model averages with the rank at its position in each replica.
        shard = slice(None) if self._is_whole else slice(self._position, self._position + 1)
        names = [name for _, replica in members for name in replica[shard]]
        transport = _ReportingTransport(self.node, names, f"roster {generation}")
        transport.report = lambda name: self._send("overdue", name=name)
        return Roster(transport, [slot for slot, _ in members], generation, is_first)

    def close(self) -> None:
        """Leave all links, once everything that was sent has arrived."""
        self.node.call(self._conn.report_links)
        self.node.close()


class _CoordinatorLink(RpcEndpoint):
    """Receives the coordinator's messages in the thread of ``node``.

    Attributes:
        nodes: The addresses of this rank's process group, once all its ranks are there.
        admission: The roster with which this rank's replica is admitted.
    """

    def __init__(self, node: Node) -> None:
        super().__init__()
        self._node = node
        self.nodes: list[NodeInfo] = []
        self.admission: dict[str, Any] = {}
        node.links["hub"] = self.link
        node.on_waiting = lambda name: node.call(lambda: self._report_waiting(name))
        sockets.spawn(self._report_periodically())

    def _report_waiting(self, name: str) -> None:
        self.send("waiting", name=name, is_connected=bool(self._node.links[name].connections))

    def report_links(self) -> None:
        """Tell the coordinator how many bytes this rank has sent, and over which paths."""
        links = {name: link for name, link in self._node.links.items() if link is not self.link}
        paths: dict[str, bool | None] = {name: None for name, x in links.items() if x.is_needed}
        paths |= {name: link.is_relayed for name, link in links.items() if link.connections}
        self.send(
            "links",
            sent=sum(link.sent_bytes for link in links.values()),
            resent=sum(link.resent_bytes for link in links.values()),
            paths=paths,
        )

    async def _report_periodically(self) -> None:
        for pause in itertools.chain([0.5] * 10, itertools.repeat(_REPORT_S)):
            await asyncio.sleep(pause)
            self.report_links()

    def on_cards(self, own: list[list[Any]], others: list[list[Any]]) -> None:
        self.nodes = [NodeInfo(*info) for info in own]
        self._node.meet(NodeInfo(*info) for info in (*own, *others))

    def on_admitted(self, **roster: Any) -> None:
        self.admission = roster

    def on_drop(self, names: list[str]) -> None:
        for name in self._node.links.keys() & names:
            self._node.links[name].end("it was left out")


class _ReportingTransport(SealedTransport):
    """Reports a rank whose message times out to the coordinator, which then drops its replica."""

    report: Callable[[str], None]

    def wait(self, handle: Handle, timeout: float) -> memoryview:
        try:
            return super().wait(handle, timeout)
        except ConnectionLost:
            raise
        except TransportError:
            # Only the coordinator may declare a rank lost. If it does, the second wait ends.
            self.report(self.names[handle.source])
            return super().wait(handle, timeout)

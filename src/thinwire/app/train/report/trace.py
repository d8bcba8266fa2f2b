"""``--trace``: some steps of all ranks on the first one's clock, in Chrome's format for Perfetto.

Methods are wrapped for these steps alone, so that other steps pay nothing.
"""

from __future__ import annotations

import contextlib
import json
import socket
import time
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from thinwire import ranks
from thinwire.utils.disk import write_atomically

if TYPE_CHECKING:
    from thinwire.app.train.build import Run
TRACE = "trace.json"
_WARM_UP = 3
_PINGS = 8
_PASSES = {
    "forward_one_chunk": "forward",
    "backward_one_chunk": "backward",
    "backward_weight_one_chunk": "weights",
}


class Span(NamedTuple):
    """An operation of a rank, with its times in µs; ``link`` names its link, if it has one."""

    name: str
    link: str
    step: int
    microbatch: int | None
    begin: int
    end: int


class Trace:
    """Call ``begin_step`` and ``end_step`` on all ranks; ``done``: steps before this start."""

    def __init__(self, run: Run, folder: Path, done: int) -> None:
        self._run = run
        self._folder = folder
        count = run.config.trace or 0
        first = max(done, min(done + _WARM_UP, run.steps - count)) + 1
        self._steps = range(first, first + count)
        self._offset = _measure_clock_offset(run.place.rank, run.place.world_size) if count else 0.0
        self._spans: list[Span] = []
        self._wrapped = contextlib.ExitStack()
        self._step = 0
        self._began = 0

    def _now_us(self) -> int:
        return round(1e6 * (time.perf_counter() + self._offset))

    def begin_step(self, step: int) -> None:
        if step not in self._steps:
            return
        run = self._run
        place = self._run.place
        self._step = step
        self._began = self._now_us()
        prefix = f"from rank {place.pipeline_ranks[0]}: " if run.config.pipelines > 1 else ""
        for stage in run.pipeline.stages:
            here = stage.stage_index
            for method, name in _PASSES.items():
                self._trace_method(stage, method, f"{name}, stage {here}")
            for end, peer in ((stage.previous, here - 1), (stage.next, here + 1)):
                if end is not None:
                    self._trace_method(
                        end.outgoing, "send", "send", f"{prefix}stage {here} → {peer}"
                    )
                    self._trace_method(
                        end.incoming, "receive", "receive", f"{prefix}stage {peer} → {here}"
                    )
        self._trace_method(run.pipeline.transport, "wait", "wait")
        self._trace_method(run.optimizer, "step", "optimizer")
        label = f"rank {place.rank} ↔ replicas"
        if run.replicas.exchanges_after_step:
            self._trace_method(run.replicas, "end_step", "exchange", label)
        elif run.replicas.has_peers:
            self._trace_method(run.replicas.reducer, "average", "exchange", label)

    def _trace_method(self, owner: Any, method: str, name: str, link: str = "") -> None:
        inner = getattr(owner, method)

        def call_and_record(*args: Any, **kwargs: Any) -> Any:
            begin = self._now_us()
            result = inner(*args, **kwargs)
            microbatch = args[0] if args and type(args[0]) is int else None
            is_silent = getattr(owner, "silent", False)
            if not is_silent and microbatch not in getattr(owner, "resting", ()):
                self._spans.append(Span(name, link, self._step, microbatch, begin, self._now_us()))
            return result

        self._wrapped.callback(setattr, owner, method, inner)
        setattr(owner, method, call_and_record)

    def end_step(self, step: int, is_last: bool) -> Path | None:
        """Write the file once the traced steps are over and all ranks meet; returns its path."""
        if step in self._steps:
            self._wrapped.close()
            self._spans.append(Span(f"step {step}", "", step, None, self._began, self._now_us()))
        if not self._steps or step < self._steps[0]:
            return None
        ends_round = step % (self._run.config.parallel.sync_every or 1) == 0
        if not (is_last or (ends_round and step >= self._steps[-1])):
            return None
        traces = ranks.gather_json([self._run.place.rank, socket.gethostname(), self._spans])
        self._steps = range(0)
        self._spans = []
        if self._run.place.rank == 0:
            events = [*_to_chrome_events(traces)]
            write_atomically(self._folder / TRACE, json.dumps({"traceEvents": events}))
        return self._folder / TRACE


def _measure_clock_offset(rank: int, world_size: int) -> float:
    """Return the offset from this clock to that of rank 0, from the fastest of some round trips."""
    if rank == 0:
        for other in sorted([*range(1, world_size)] * _PINGS):
            ranks.receive_bytes(other)
            ranks.send_bytes(repr(time.perf_counter()).encode(), other)
        return 0.0
    trips = []
    for _ in range(_PINGS):
        sent = time.perf_counter()
        ranks.send_bytes(b"?", 0)
        remote = float(ranks.receive_bytes(0))
        back = time.perf_counter()
        trips.append((back - sent, remote - (sent + back) / 2))
    trip, offset = min(trips)
    return 0.0 if abs(offset) <= trip / 2 else offset  # as on one machine


def _to_chrome_events(traces: list[Any]) -> Iterator[dict[str, Any]]:
    spans = [(rank + 1, Span(*span)) for rank, _, rank_spans in traces for span in rank_spans]
    zero = min((span.begin for _, span in spans), default=0)
    links = traces[-1][0] + 2
    processes = [(rank + 1, f"rank {rank} on {host}") for rank, host, _ in traces]
    for pid, name in [*processes, (links, "links")]:
        yield {"ph": "M", "pid": pid, "name": "process_name", "args": {"name": name}}
    sent = {span[1:4]: span.end for _, span in spans if span.name == "send"}
    for number, (pid, span) in enumerate(sorted(spans, key=lambda s: (s[1].begin, -s[1].end))):
        about = {"step": span.step}
        if span.microbatch is not None:
            about["microbatch"] = span.microbatch
        times = {"ts": span.begin - zero, "dur": span.end - span.begin}
        yield {"ph": "X", "pid": pid, "tid": pid, "name": span.name, "args": about, **times}
        if span.link and span.name != "send":  # Messages overlap, which only async events may.
            message = {
                "pid": links,
                "tid": links,
                "cat": "link",
                "name": span.link,
                "id2": {"local": hex(number)},
            }
            begin = min(sent.get(span[1:4], span.begin), span.end)
            yield message | {"ph": "b", "ts": begin - zero, "args": about}
            yield message | {"ph": "e", "ts": span.end - zero}

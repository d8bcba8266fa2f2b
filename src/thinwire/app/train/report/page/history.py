"""Read the history of a run as its files grow, downsampled to as many points as a chart shows."""

from __future__ import annotations

import contextlib
import json
import math
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

_MAX_POINTS = 2000
PARSE_ERRORS = (ValueError, LookupError, TypeError, AttributeError, RecursionError)


class FileTail:
    """Iterates over the lines that were appended to a file since the last iteration."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._offset = 0
        self._last = b""

    @property
    def is_rewritten(self) -> bool:
        """Whether lines that were read are gone, as after a resume."""
        with contextlib.suppress(OSError), self._path.open("rb") as file:
            file.seek(self._offset - len(self._last))
            return file.read(len(self._last)) != self._last
        return self._offset > 0

    def __iter__(self) -> Iterator[bytes]:
        with contextlib.suppress(FileNotFoundError), self._path.open("rb") as file:
            file.seek(self._offset)
            for line in file:
                if not line.endswith(b"\n"):  # it is being written
                    return
                self._offset += len(line)
                self._last = line
                yield line


class History:
    """The time series of a run.

    ``points`` holds the step, the seconds, and the mean loss of ``width`` steps. ``sent`` holds the
    step and the bytes. ``events`` holds the step and a description of an automatic choice.
    ``latest`` maps each name in the records to its last value.
    """

    def __init__(self, folder: Path) -> None:
        self._metrics = FileTail(folder / "metrics.jsonl")
        self._times = FileTail(folder / "times.jsonl")
        self.points: list[list[float]] = []
        self.sent: list[list[float]] = []
        self.validation: list[list[float]] = []
        self.events: list[tuple[int, str]] = []
        self.times: list[dict[str, Any]] = []
        self.latest: dict[str, Any] = {}
        self.width = 1
        self._filled = 0
        self._seconds = 0.0
        self._bytes = 0

    @property
    def is_rewritten(self) -> bool:
        return self._metrics.is_rewritten or self._times.is_rewritten

    def read_new_records(self) -> None:
        """Read the new records; damaged lines are skipped."""
        for tail in (self._metrics, self._times):
            for line in tail:
                with contextlib.suppress(*PARSE_ERRORS):
                    self._add_record(json.loads(line, parse_constant=lambda name: None))
        limits = (self.sent, _MAX_POINTS), (self.validation, _MAX_POINTS), (self.times, 300)
        for series, limit in limits:
            while len(series) > limit:
                del series[-2::-2]

    def _add_record(self, record: dict[str, Any]) -> None:
        step = int(record["step"])
        self.events += [(step, text) for text in _describe_events(record)]
        if "ranks" in record:
            self.times.append(record)
        if "val_loss_codec" in record:
            self.validation.append([step, float(record["val_loss_codec"])])
        if "traffic" in record:  # Counters restart after a resume on other processes.
            now = int(record["traffic"]["sent_bytes"])
            added = now - self._bytes if now >= self._bytes else now
            self._bytes = now
            self.sent.append([step, added + (self.sent[-1][1] if self.sent else 0)])
        if "step_ms" in record:
            self._seconds += record["step_ms"] / 1e3
            if math.isfinite(record["loss"]) and record.get("tokens") != 0:
                self._add_loss_point(step, record["loss"])
        self.latest |= record

    def _add_loss_point(self, step: int, loss: float) -> None:
        if not self._filled and len(self.points) == _MAX_POINTS:
            pairs = zip(self.points[::2], self.points[1::2], strict=True)
            self.points = [[*second[:2], (first[2] + second[2]) / 2] for first, second in pairs]
            self.width *= 2
        before = self.points.pop()[2] * self._filled if self._filled else 0.0
        self.points.append([step, round(self._seconds, 3), (before + loss) / (self._filled + 1)])
        self._filled = (self._filled + 1) % self.width


def _describe_events(record: dict[str, Any]) -> Iterator[str]:
    if plan := record.get("plan"):
        yield format_plan(plan)
    if shares := record.get("gradients"):
        yield "gradients " + ", ".join(
            f"{100 * share:.0f} % in {spec}" for spec, share in shares.items()
        )
    if "replicas" in record:
        yield f"replicas that train: {record['replicas']}"
    if "ahead" in record:
        yield f"stages run {record['ahead']} micro-batches ahead"
    yield from (f"the run goes on without replica {k}" for k in record.get("lost_replicas", ()))


def format_plan(plan: Mapping[str, Any]) -> str:
    names = ("merge", "forward", "backward", "edges", "gradients")
    return ", ".join(f"{n} {plan[n]}" for n in names if plan.get(n) not in (None, 0, "default"))

"""Writes and reads ``metrics.jsonl``, which has a line for each step of a run."""

from __future__ import annotations

import contextlib
import json
import math
import os
from pathlib import Path
from typing import Any

from thinwire.app.runs.run_info import RunInfo
from thinwire.utils.disk import write_atomically

METRICS = "metrics.jsonl"


class MetricsWriter:
    """Appends one JSON object per line to ``metrics.jsonl``; each line is complete on disk.

    ``done`` is the number of steps that a resumed run has done. Lines of later steps are removed.
    """

    def __init__(self, folder: Path, done: int = 0, name: str = METRICS) -> None:
        path = folder / name
        records = [record for record in read_metrics(folder, name) if record["step"] <= done]
        write_atomically(path, "".join(json.dumps(record) + "\n" for record in records))
        self._file = path.open("a", encoding="utf-8")

    def write(self, record: dict[str, Any]) -> None:
        self._file.write(json.dumps(replace_non_finite(record), allow_nan=False) + "\n")
        self._file.flush()

    def sync(self) -> None:
        """Flush all lines to disk."""
        os.fsync(self._file.fileno())

    def close(self) -> None:
        self._file.close()


def replace_non_finite(value: Any) -> Any:
    """Replace NaN and infinities by None, since JSON has neither."""
    if isinstance(value, dict):
        return {key: replace_non_finite(inner) for key, inner in value.items()}
    if isinstance(value, list):
        return [replace_non_finite(inner) for inner in value]
    return None if isinstance(value, float) and not math.isfinite(value) else value


def read_metrics(folder: Path, name: str = METRICS) -> list[dict[str, Any]]:
    """Read the records of ``metrics.jsonl``, skipping truncated or damaged lines."""
    try:
        text = (folder / name).read_text(encoding="utf-8", errors="replace")
    except (FileNotFoundError, IsADirectoryError):
        return []
    records = []
    for line in text.split("\n"):
        with contextlib.suppress(ValueError, RecursionError):  # The process ended while writing it.
            records.append(json.loads(line))
    return [record for record in records if _is_valid_record(record)]


def has_taken_step(folder: Path) -> bool:
    """Return whether the run in ``folder`` has taken a step."""
    is_saved = RunInfo.read_if_any(folder).committed > 0
    return is_saved or any("loss" in record for record in read_metrics(folder))


def _is_valid_record(record: Any) -> bool:
    """Return whether a record has the fields that are read."""
    if not isinstance(record, dict) or type(record.get("step")) is not int:
        return False
    saved = record.get("checkpoint", {"bytes": 0, "seconds": 0.0})
    return isinstance(saved, dict) and all(
        isinstance(saved.get(name), int | float) for name in ("bytes", "seconds")
    )

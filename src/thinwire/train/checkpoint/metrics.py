"""The files of a run folder: ``config.toml``, ``metrics.jsonl`` and ``summary.json``."""

from __future__ import annotations

import contextlib
import datetime
import json
import math
import os
import re
from pathlib import Path
from typing import Any

from thinwire.config.config import Config, ConfigError
from thinwire.config.run_info import RunInfo
from thinwire.config.spelling import CONFIG_FILE, to_toml
from thinwire.data import files
from thinwire.utils.disk import write_atomically

METRICS = "metrics.jsonl"
SUMMARY = "summary.json"


def create_run_folder(config: Config, label: str = "") -> Path:
    """Make the run folder and write the settings there, which claims it for this run.

    Without ``--out`` it is a new one under ``runs/``, named by the time and the ``label`` or the
    plan. Raises ConfigError where another run has claimed it.
    """
    if config.out is not None:
        return claim_folder(Path(config.out), config)
    chosen = "auto" if config.plan.auto else f"{config.plan.forward} {config.plan.backward}"
    plan = re.sub(r"[^a-z0-9]+", "-", label.lower() or chosen).strip("-")
    now = datetime.datetime.now().strftime("%Y%m%d-%H%M%S")
    name = f"{now}-{plan[:40]}"
    folder = Path("runs") / name
    attempt = 1
    while folder.exists() or not _try_claim_folder(folder, config):
        attempt += 1
        folder = Path("runs") / f"{name}-{attempt}"
    return folder


def claim_folder(folder: Path, config: Config) -> Path:
    """Claim ``folder`` for this run and return it. Raises ConfigError if another run was first."""
    if not _try_claim_folder(folder, config):
        raise ConfigError(f"--out {folder} is in use by another run; name a new folder")
    return folder


def _try_claim_folder(folder: Path, config: Config) -> bool:
    """Claim the folder by creating its settings file; returns False if another run was first."""
    try:
        folder.mkdir(parents=True, exist_ok=True)
        with (folder / CONFIG_FILE).open("x", encoding="utf-8") as file:
            file.write(to_toml(config))
        return True
    except FileExistsError:
        return False
    except OSError as error:
        if error.filename is None:  # it was made but not written, and would block the next try
            (folder / CONFIG_FILE).unlink(missing_ok=True)
        raise ConfigError(f"can't make the run folder {folder}: {error.strerror}") from None


def write_config(folder: Path, config: Config) -> None:
    """Write the resolved settings, so that ``thinwire train folder/config.toml`` repeats the run
    from any directory."""
    data = config.data
    overrides: dict[str, Any] = {
        "data.path": data.path and files.to_absolute(data.path, data.rules),
        "model.path": _absolute_if_exists(config.model.path),
        "lora.adapter": _absolute_if_exists(config.lora.adapter),
        "verbose": False,
    }
    if data.mix:
        overrides["data.mix"] = tuple(
            f"{files.to_absolute(path, data.rules)}:{weight}"
            for path, weight in data.weights.items()
        )
    if data.validation_path:
        overrides["data.validation"] = files.to_absolute(data.validation_path, data.rules)
    write_atomically(folder / CONFIG_FILE, to_toml(config, overrides))


def _absolute_if_exists(path: str | None) -> str | None:
    """Make an existing path absolute; the id of a model on a hub is returned unchanged."""
    return path if path is None or not Path(path).exists() else str(Path(path).absolute())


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

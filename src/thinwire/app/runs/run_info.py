"""Reads and writes ``run.json``, which has the state of a run on one machine."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import json
import secrets
from collections.abc import Mapping, Sequence
from dataclasses import field
from pathlib import Path
from typing import Any

from thinwire.app.config.choices import Arrangement
from thinwire.app.config.given import Given
from thinwire.utils.console.errors import ConfigError
from thinwire.utils.disk import patiently, write_json
from thinwire.utils.json_records import get_field_types, parse_value

RUN_FILE = "run.json"
#: The id of a temporary folder that stands in for a run, so that a mere model can be used.
STAND_IN = "stand-in"


@dataclasses.dataclass(frozen=True)
class Owner:
    """The machine of a slot: the id of its run folder and its name.

    ``device`` describes the devices for which the slot was arranged, perhaps another machine's.
    """

    id: str
    host: str
    device: str


@dataclasses.dataclass(frozen=True)
class Placement:
    """The machines for which a run of ``start`` is arranged.

    Attributes:
        number: How often the run has been arranged.
        after_step: The checkpoints up to this step were written by an earlier arrangement.
        owners: The machine of each slot; none before the first start.
    """

    number: int = 0
    after_step: int = 0
    owners: Sequence[Owner] = ()


@dataclasses.dataclass(frozen=True)
class _RunState:
    """The entries without which a run can't go on, so that a damaged one is an error."""

    run: str = ""
    parts: Sequence[str] = ()
    steps: int = 0
    committed: int = 0
    best: int = 0
    slot: int = 0
    threads: int | None = None
    base: Mapping[str, Any] = field(default_factory=dict)
    system: str | None = None
    meeting: Mapping[str, str] | None = None
    interruptions: Sequence[Any] = ()
    sockets: dict[str, list[int]] = field(default_factory=dict)
    capacities: Mapping[str, int] = field(default_factory=dict)


@dataclasses.dataclass(frozen=True)
class RunInfo(_RunState):
    """The entries of ``run.json``, which docs/reference/run-folder.md describes.

    An entry has its default if it is missing, as in the runs of earlier releases. The entries below
    also have it if they are damaged.
    """

    #: The place of the folder when the run was last trained; earlier releases have not recorded it.
    path: str = ""
    #: This tells a copy from its original, whose branch it begins with.
    branch: str = ""
    #: The folders with the shards of a copy's original, until the copy has been restored from them.
    borrowed: Sequence[str] = ()
    #: The last start whose settings the ranks have accepted.
    attempt: str = ""
    command: str | None = None
    given: Given | None = None
    home: Arrangement | None = None
    placement: Placement = Placement()
    folder_id: str = ""
    arrange: Any = None
    #: Releases up to 3cc7fdf6 have stored this instead of ``given`` and ``home``.
    layout: Mapping[str, Any] | None = None
    plan: Mapping[str, Any] = field(default_factory=dict)
    #: None means that the run exports nothing, and "" that this is not recorded.
    export_to: str | None = ""
    result_on: str | None = None
    diverged: Sequence[str] = ()
    machines: Mapping[str, Any] = field(default_factory=dict)
    bandwidth: float | None = None
    chats: bool = False
    answers: Mapping[str, Any] = field(default_factory=dict)
    val_loss_before: float | None = None
    base_divergence: Mapping[str, Any] = field(default_factory=dict)
    compensated: str | None = None
    scores: Mapping[str, Any] = field(default_factory=dict)
    started: float | None = None
    records: Mapping[str, int] = field(default_factory=dict)
    files_sha256: str = ""
    continues: str = ""

    @property
    def result_step(self) -> int:
        """The step of the run's best model if it keeps one, or else of its last checkpoint."""
        return self.best or self.committed

    @classmethod
    def read(cls, folder: Path, is_strict: bool = True) -> RunInfo:
        """Return the state of the run in ``folder``.

        Raises:
            ConfigError: The file can't be read or, if ``is_strict``, a run could not go on with it.
        """
        info, is_intact = _parse_info(_read_file(folder), folder)
        if is_strict and not is_intact:
            raise ConfigError(f"{folder / RUN_FILE} is damaged")
        return info

    @classmethod
    def read_if_any(cls, folder: Path) -> RunInfo:
        """Return the intact entries in ``folder``, which need not be that of a run."""
        with contextlib.suppress(ConfigError):
            return cls.read(folder, is_strict=False)
        return cls()

    @staticmethod
    def create(folder: Path, run_id: str | None = None, **entries: Any) -> None:
        """Write the file of a run with this id, or with a new one. Raises OSError."""
        _write_entries(folder, {"run": run_id or secrets.token_hex(8), "parts": []}, entries)

    @staticmethod
    def update(folder: Path, **entries: Any) -> None:
        """Replace some entries, and keep all others, also unknown ones. Raises OSError."""
        _write_entries(folder, _parse_entries(_read_file(folder), folder), entries)

    @classmethod
    def record_launch(cls, folder: Path, **entries: Any) -> None:
        """Record how a run is started, if that has changed. Raises ConfigError."""
        info = cls.read(folder)
        # The run is not locked yet, so another process may be writing this file.
        if dataclasses.replace(info, **entries) == info:
            return
        try:
            cls.update(folder, **entries)
        except OSError as error:
            raise ConfigError(f"can't write {folder / RUN_FILE}: {error.strerror}") from None


@functools.lru_cache(maxsize=8)  # A coordinator reads the same file several times a second.
def _parse_info(content: bytes, folder: Path) -> tuple[RunInfo, bool]:
    """Return the intact entries of a file, and whether a run can go on with them."""
    stored = _parse_entries(content, folder)
    values = {}
    for name, kind in get_field_types(RunInfo).items():
        with contextlib.suppress(KeyError, TypeError):
            values[name] = parse_value(kind, stored[name])
    info = RunInfo(**values)
    damaged = (stored.keys() - values) & get_field_types(_RunState).keys()
    has_paths = all("\0" not in path for path in info.parts)
    has_pairs = all(len(counts) == 2 for counts in info.sockets.values())
    has_threads = info.threads is None or info.threads > 0
    return info, bool(info.run) and has_paths and has_pairs and has_threads and not damaged


def _read_file(folder: Path) -> bytes:
    try:
        return patiently((folder / RUN_FILE).read_bytes)
    except FileNotFoundError:
        raise ConfigError(f"{folder} is no run folder: it has no {RUN_FILE}") from None
    except OSError as error:
        raise ConfigError(f"can't read {folder / RUN_FILE}: {error.strerror}") from None
    except ValueError:
        raise ConfigError(f"{folder / RUN_FILE} is damaged") from None


def _parse_entries(content: bytes, folder: Path) -> dict[str, Any]:
    try:
        # A number that is not finite could not be written again.
        return {**json.loads(content, parse_constant=lambda word: None)}
    except (ValueError, TypeError, RecursionError):
        raise ConfigError(f"{folder / RUN_FILE} is damaged") from None


def _write_entries(folder: Path, stored: dict[str, Any], entries: Mapping[str, Any]) -> None:
    values = dataclasses.asdict(RunInfo(**entries))  # This refuses a name that is no entry.
    write_json(folder / RUN_FILE, stored | {name: values[name] for name in entries})

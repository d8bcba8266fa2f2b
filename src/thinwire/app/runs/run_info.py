"""Gives types to the entries of ``run.json``, which has the state of a run on one machine."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import json
import secrets
from collections.abc import Mapping, Sequence
from dataclasses import field
from pathlib import Path
from typing import Any, get_type_hints

import msgspec

from thinwire.app.config.choices import Arrangement
from thinwire.app.config.given import Given
from thinwire.app.runs import migration
from thinwire.app.runs.migration import RUN_FILE
from thinwire.utils.console.errors import ConfigError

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
    """The entries of ``run.json``.

    An entry has its default until it is recorded. Those that are not in ``_RunState`` also have it
    if they are damaged.

    Attributes:
        format: The version of the format of the run's folder.
        run: The run's id, a random number.
        started: The Unix time at which the run began.
        records: The number of ``chats``, ``pairs`` or ``texts``, and how many are ``held_out``.
        files_sha256: The digest of the data's files.
        steps: The number of steps that the run is to take.
        committed: The last step that all ranks have saved.
        best: The step of the best model, if the run keeps that one.
        path: The place of the folder when the run was last started or resumed.
        branch: A random suffix for each time that the run was moved or copied. It begins with the
            earlier branch.
        parts: The other local folders that have shards of its checkpoints.
        borrowed: The folders with the shards of a copy's original, until the copy has been restored
            from them.
        diverged: The checkpoints that are not used again, because the run diverged after them.
        plan: The schemes and exchanges in use, which ``auto`` or ``--plan.max-kl`` may have
            changed.
        given: The ``settings`` that the user gave in all commands, the names ``typed`` in the last
            one, and the ``arrange`` mode. All other settings are defaults, or were chosen by
            thinwire.
        home: The arrangement to which the run returns when all its machines are back. Each setting
            is stored under the last part of its name, beside the ``order`` of the present machines.
            It is empty if the arrangement was chosen by measuring.
        arrange: The request to measure the machines before the first step.
        placement: The ``number`` of the present arrangement, the step after which it began
            (``after_step``), and the ``owners`` of its slots. Each owner has an ``id``, a ``host``
            and the ``device`` for which the slot was arranged.
        base: The base model's ``commit``, or its ``digest`` and a ``stamp`` of its files' sizes and
            times. It also names the first ``file`` of the weights.
        continues: The id of the run whose adapter or exported model this run began with.
        folder_id: The id of this folder, on a machine that has joined.
        attempt: The id of the last start whose settings the ranks have accepted.
        command: The command that resumes the run.
        meeting: How the run's machines find each other.
        export_to: The path of the export, which is relative if it lies inside the run folder. It is
            null if the run exports nothing, and empty if that is not recorded.
        machines: The host, device, layers and memory of each of the ``ranks``, and the measured
            ``latency`` in seconds.
        bandwidth: The bandwidth of the slowest link in bit/s, if the run has measured its links.
        interruptions: The ``time`` and ``cause`` of each interruption, and the ``step`` from which
            the run resumed.
        chats: Whether the run has trained in the chat template. A run on plain texts takes this
            and ``prompt_end`` from the export that it continues.
        prompt_end: The text that training has put after a question, if the model has no chat
            template. The system prompt and an empty line then stand before the question.
        system: The system prompt that most training chats share.
        answers: The answers to the example prompts before training.
        val_loss_before, base_divergence: The same as in ``summary.json``.
        capacities: The bytes that each end of a link may cache, for each arrangement.
        threads: The number of threads, if it was lowered because other programs used the cores.
        slot: This machine's replica slot in elastic training.
        result_on: The machine that has the result of elastic training, if this one missed the end.
        sockets: The bytes that were sent under ``thinwire start``, for each kind of traffic.
        compensated, scores: The codec for which ``thinwire compensate`` has trained, and its
            scores.
    """

    format: int = migration.FORMAT
    path: str = ""
    branch: str = ""
    borrowed: Sequence[str] = ()
    attempt: str = ""
    command: str | None = None
    given: Given | None = None
    home: Arrangement | None = None
    placement: Placement = Placement()
    folder_id: str = ""
    arrange: Any = None
    plan: Mapping[str, Any] = field(default_factory=dict)
    export_to: str | None = ""
    result_on: str | None = None
    diverged: Sequence[str] = ()
    machines: Mapping[str, Any] = field(default_factory=dict)
    bandwidth: float | None = None
    chats: bool | None = None
    prompt_end: str | None = None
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

    def may_be_given(self, name: str) -> bool:
        """Return whether the user has given a setting, or the run has not recorded that."""
        return self.given is None or name in self.given

    @classmethod
    def read(cls, folder: Path, is_strict: bool = True) -> RunInfo:
        """Return the state of the run in ``folder``.

        Raises:
            ConfigError: The file can't be read or, if ``is_strict``, a run could not go on with it.
        """
        info, is_intact = _parse_info(json.dumps(migration.read_entries(folder)))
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
        identity = {"run": run_id or secrets.token_hex(8), "parts": []}
        migration.create_entries(folder, identity | _to_json(entries))

    @staticmethod
    def update(folder: Path, **entries: Any) -> None:
        """Replace some entries, and keep all others, also unknown ones. Raises OSError."""
        migration.update_entries(folder, _to_json(entries))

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
def _parse_info(content: str) -> tuple[RunInfo, bool]:
    """Return the intact entries of a file, and whether a run can go on with them."""
    stored = json.loads(content)
    values = {}
    for name, kind in get_type_hints(RunInfo).items():
        with contextlib.suppress(KeyError, ValueError):
            values[name] = msgspec.convert(stored[name], kind)
    info = RunInfo(**values)
    damaged = (stored.keys() - values) & get_type_hints(_RunState).keys()
    has_paths = all("\0" not in path for path in info.parts)
    has_pairs = all(len(counts) == 2 for counts in info.sockets.values())
    has_threads = info.threads is None or info.threads > 0
    return info, bool(info.run) and has_paths and has_pairs and has_threads and not damaged


def _to_json(entries: Mapping[str, Any]) -> dict[str, Any]:
    values = dataclasses.asdict(RunInfo(**entries))  # This refuses a name that is no entry.
    return {name: values[name] for name in entries}

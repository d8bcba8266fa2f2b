"""Run a study's missing cases, each in a process of its own, several in parallel."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import FrameType
from typing import IO, Any

from thinwire.app.config import by_name
from thinwire.app.config.config import KINDS, VISION
from thinwire.app.config.spelling import to_toml
from thinwire.app.runs.checkpoint import checkpoint_part
from thinwire.app.runs.metrics import has_taken_step
from thinwire.app.runs.migration import RUN_FILE
from thinwire.app.runs.stored_run import StoredRun
from thinwire.app.tasks.gpt.text import write_built_in_text
from thinwire.app.tools.study import results
from thinwire.app.tools.study.grid import Settings, StudyCase
from thinwire.app.tools.study.results import Result, from_failure, from_run, get_split, scores
from thinwire.utils.console.bar import Bar
from thinwire.utils.console.errors import ConfigError
from thinwire.utils.signals import handle_signals

_POLL_S = 0.2
_REFUSED = 2  # an exit code


class StudyStopped(Exception):
    """The study was stopped by the signal ``number``, and its runs with it."""

    def __init__(self, number: int) -> None:
        super().__init__(f"stopped by signal {number}")
        self.number = number


@dataclass
class _Running:
    """A started run.

    ``process``: None if an earlier study was stopped before it scored the run. ``resumed``: whether
    it continues a stopped run.
    """

    case: StudyCase
    folder: Path
    process: subprocess.Popen[str] | None
    stdout: IO[str]
    stderr: IO[str]
    resumed: bool = False

    @property
    def ended(self) -> bool:
        return self.process is None or self.process.poll() is not None

    @property
    def is_refused(self) -> bool:
        """Whether its settings or its data were refused."""
        return self.process is not None and self.process.returncode == _REFUSED

    @property
    def done(self) -> bool:
        """Whether it has finished, with all results."""
        has_succeeded = self.process is None or self.process.returncode == 0
        return has_succeeded and StoredRun(self.folder).is_complete


class Runner:
    """Runs cases in ``folder`` with up to ``jobs`` parallel processes, and stores the results
    there.

    ``say`` is called for each finished run. ``keep``: keep the runs' checkpoints.
    """

    def __init__(
        self, folder: Path, jobs: int, say: Callable[[str], None], keep: bool = False
    ) -> None:
        self._folder, self._jobs, self._say, self._keep = folder, jobs, say, keep
        self._running: list[_Running] = []
        self._signal: int | None = None  # that requested a stop

    def run(self, cases: Iterable[StudyCase]) -> dict[str, Result]:
        """Run all ``cases`` that have no result yet, and return the results by key.

        Raises ConfigError with the run's own message if one is refused or fails, and
        ``StudyStopped`` once runs that were asked to stop have saved their state.
        """
        done = results.load(self._folder)
        waiting = [case for key, case in {c.key: c for c in cases}.items() if key not in done]
        with handle_signals(self._on_signal), Bar("study", len(waiting)) as bar:
            return self._run(waiting, done, bar)

    def _run(
        self, waiting: list[StudyCase], done: dict[str, Result], bar: Bar
    ) -> dict[str, Result]:
        total = len(waiting)
        try:
            while waiting or self._running:
                for running in [r for r in self._running if r.ended]:
                    self._running.remove(running)
                    result = self._result(running)
                    results.append(self._folder, result)
                    self._clear(running)
                    done[running.case.key] = result
                    remaining = len(waiting) + len(self._running)
                    self._say(f"{total - remaining}/{total}  {_describe(running.case, result)}")
                    bar.advance()
                if self._signal is not None:
                    raise StudyStopped(self._signal)
                while waiting and len(self._running) < self._jobs:
                    self._running.append(self._start(waiting.pop(0)))
                time.sleep(_POLL_S)
        finally:
            self._end()
            for running in self._running:
                if running.process is not None:
                    running.process.wait()
        return done

    def _end(self) -> None:
        """Ask all runs to stop and save; a second time, to stop at once."""
        for running in self._running:
            if running.process is not None:
                running.process.terminate()

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        """Stop the study on the first signal, and end its runs at once on a second one."""
        if self._signal is not None:
            self._end()
            return
        self._signal = number
        self._say("stopping: runs are saved, and go on with the same command")

    def _start(self, case: StudyCase) -> _Running:
        folder = self._folder / "runs" / case.key
        if StoredRun(folder).is_complete:
            return _Running(case, folder, None, _temporary(), _temporary())
        # A run that was refused before its first step would resume with its copy of the old data.
        resumed = (folder / RUN_FILE).exists() and has_taken_step(folder)
        words = ["train", "--resume", str(folder)]
        words += [f"--plugin={file}" for file in case.settings.get("plugin", ())]
        if not resumed:
            if case.has_changed_inputs:
                raise ConfigError("the data or the model have changed; start the study again")
            shutil.rmtree(folder, ignore_errors=True)
            folder.parent.mkdir(parents=True, exist_ok=True)
            settings = folder.parent / f"{case.key}.toml"
            config = by_name.build(complete_settings(case.settings, folder.parent))
            settings.write_text(to_toml(config), encoding="utf-8")
            words = ["train", str(settings), "--out", str(folder)]
        return _Running(case, folder, *self._process([*words, "--json"]), resumed)

    def _process(self, words: Sequence[str]) -> tuple[subprocess.Popen[str], IO[str], IO[str]]:
        command = [sys.executable, "-m", "thinwire", *words]
        stdout = _temporary()
        stderr = _temporary()
        process = subprocess.Popen(
            command,
            stdout=stdout,
            stderr=stderr,
            env=_environment(),
            text=True,
            start_new_session=True,  # a terminal's signals reach only the study
        )
        return process, stdout, stderr

    def _result(self, run: _Running) -> dict[str, Any]:
        """Return the result of a run that has ended."""
        document = _read_and_close(run.stdout)
        line = _last(_read_and_close(run.stderr))
        if not run.done:
            if _is_not_finite(document):  # The plan itself causes that, so the study continues.
                return from_failure(run.case, line)
            if run.resumed:
                line += f"; remove {run.folder} to run it from scratch"
            elif run.is_refused:
                line += " (a study takes settings as --set NAME=VALUE)"
            raise ConfigError(f"{_name(run.case)}: {line}")
        summary = StoredRun(run.folder).read_summary()
        if any(score["loss"] is None for score in scores(summary)):
            return from_failure(run.case, "the final loss is not finite")
        return from_run(run.case, run.folder, summary, self._recalibrate(run, summary))

    def _clear(self, run: _Running) -> None:
        """Delete a run's checkpoints once its result is stored."""
        if not self._keep and run.done:
            for checkpoints in checkpoint_part.rank_folders(run.folder).values():
                checkpoint_part.delete_rank_folder(checkpoints)

    def _recalibrate(self, run: _Running, summary: Mapping[str, Any]) -> list[dict[str, Any]]:
        """Return the score with the codec off and recomputed batch-normalization statistics, if
        there are any."""
        if KINDS[summary["config"]["model"]["kind"]] != VISION:
            return []
        words = ["eval", str(run.folder), "--json", "--codec", "off", "--recalibrate"]
        command = [sys.executable, "-m", "thinwire", *words, "--split", get_split(summary)]
        process = subprocess.run(
            command,
            capture_output=True,
            text=True,
            check=False,
            env=_environment(),
            start_new_session=True,
        )
        if process.returncode != 0:
            raise ConfigError(f"{_name(run.case)}: {_last(process.stderr)}")
        scores = json.loads(process.stdout)["scores"]
        return [{**score, "codec": "off, recalibrated"} for score in scores]


def complete_settings(settings: Settings, folder: Path) -> Settings:
    """Return the settings with which a case runs; what is added here is no part of its key.

    A pretrained language model without data gets the built-in text, as a file in ``folder``.
    """
    added: dict[str, Any] = {}
    has_data = settings.get("data.path") or settings.get("data.mix")
    if settings.get("model.kind") == "causal-lm" and not has_data:
        added["data.path"] = str(write_built_in_text(folder).absolute())
    if model := settings.get("model.path"):  # No shell expands the ~ in --set model.path=~/model.
        added["model.path"] = os.path.expanduser(model)  # noqa: PTH111  Path would drop a "./".
    # A point of the curve needs the bytes so far, which only a logged step has.
    if settings.get("train.eval_steps") and not settings.get("train.log_every"):
        added["train.log_every"] = settings["train.eval_steps"]
    return {**settings, **added}


def _temporary() -> IO[str]:
    """Open a file for a process's output; ``Runner._result`` closes it."""
    return tempfile.TemporaryFile("w+", encoding="utf-8")


def _read_and_close(file: IO[str]) -> str:
    with file:
        file.seek(0)
        return file.read()


def _is_not_finite(document: str) -> bool:
    """Return whether the ``--json`` output of a failed run says that a value was not finite."""
    try:
        return bool(json.loads(document).get("not_finite"))
    except ValueError:  # A process that was killed has printed nothing.
        return False


def _environment() -> dict[str, str]:
    return os.environ | {"OMP_NUM_THREADS": "1"}


def _name(case: StudyCase) -> str:
    rate = "" if case.lr is None else f", lr {case.lr:g}"
    return f"{case.plan.name}, seed {case.seed}{rate}"


def _describe(case: StudyCase, result: Result) -> str:
    if "failed" in result:
        return f"{_name(case)}: {result['failed']}"
    measure = "accuracy" if "accuracy" in result["scores"][0] else "loss"
    factor, form = (1, "{} {:.4f}") if measure == "loss" else (100, "{} {:.2f} %")
    parts = [form.format(score["codec"], factor * score[measure]) for score in result["scores"]]
    split = result["scores"][0]["split"]
    return f"{_name(case)}: {split} {measure} with codec {', '.join(parts)}"


def _last(text: str) -> str:
    """Return the last line of a process's output, without its prefix."""
    lines = text.strip().splitlines() or ["it ended without a message"]
    return lines[-1].removeprefix("thinwire: error: ")

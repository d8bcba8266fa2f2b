"""The agent of one job of a staying machine, which runs in a process of its own."""

from __future__ import annotations

import contextlib
import dataclasses
import os
import signal
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

import msgspec

from thinwire.app.config.config import Config, ConfigError
from thinwire.app.config.spelling import KEPT
from thinwire.app.launch.agent import leftovers
from thinwire.app.launch.agent.joiner import Joiner
from thinwire.app.launch.offer import RunOffer, WorkerJob
from thinwire.app.launch.pairing import folders, pairs
from thinwire.app.launch.pairing.job_process import Ending, report_ending
from thinwire.app.launch.transfer.inputs import download_dir, expected_files
from thinwire.app.runs.checkpoint import checkpoint_part
from thinwire.app.runs.run_info import STAND_IN, RunInfo
from thinwire.utils import confinement, running
from thinwire.utils.console import status_line

_GREETING_S = 60.0  # The command has answered a moment ago, so it is there or has ended.
_PARENT = os.getppid()


class JobJoiner(Joiner):
    """Joins for a staying machine: it writes only in the work folder, and notes what it has used.

    It does not wait for a coordinator that it has lost, since the staying process does that.
    """

    redials = False
    _is_orphan = False
    _is_revoked = False
    _progress = ""
    #: The folder for the model's configuration and tokenizer, until the ranks have written it.
    _awaited_folder: Path | None = None

    @property
    def greeting_timeout_s(self) -> float:
        return _GREETING_S

    def handle_tick(self) -> None:
        if os.getppid() != _PARENT and not self._is_orphan:  # The staying process was killed.
            self._is_orphan = True
            self.handle_signal(signal.SIGTERM)
        self._record_model_files()
        # Ranks that train publish their steps by themselves.
        is_working = self.ranks_began is not None or isinstance(self.result, int)
        activity = "working" if is_working else status_line.STATE.text
        progress = self.status_texts()[1] or activity
        if progress != self._progress:
            self._progress = progress
            running.publish_progress(progress)

    def check_greeting(self, greeting: Mapping[str, Any]) -> None:
        self.send("staying")
        # The data that the owner has named are for runs that bring none, as with data.own.
        sources = msgspec.convert(greeting, RunOffer).sources
        if any(source.is_sent and source.setting.startswith("data.") for source in sources):
            self.overrides = {n: x for n, x in self.overrides.items() if not n.startswith("data.")}
        super().check_greeting(greeting)

    async def prepare_machine(self, scratch: Path) -> None:
        self._record_use()  # A transfer may fail halfway.
        root = self.overrides.get("checkpoint.dir")
        if root and self.offer.run:
            own = _choose_shard_root(Path(root), self.offer.run + self.offer.branch)
            self.overrides = {**self.overrides, "checkpoint.dir": str(own)}
        await super().prepare_machine(scratch)
        self._record_use()
        if not (self.folder / KEPT).exists() and self.folder != Path():
            self._awaited_folder = self.folder / KEPT

    def on_revoked(self) -> None:
        self._is_revoked = True

    async def serve(self) -> int:
        code = await super().serve()
        if self.next_absence is not None:
            self._report_end(f"the link to {self.next_absence.starter_name} is lost")
        return code

    def on_end(self, code: int, line: str) -> None:
        if self.exit_code is not None:
            return
        super().on_end(code, line)
        line = line.removeprefix("error: ").removeprefix("complete; ")
        # The line of a stop names the signal with which the staying process has passed it on.
        ending = self._describe_stop() if code > 128 else line
        with contextlib.suppress(OSError):  # The job may have ended for the names of its files.
            if self.starter_name:
                self._record_model_files()
                self._record_use(is_complete=code == 0 and self.phase_name == "complete")
            self._report_end(ending)

    def _describe_stop(self) -> str:
        info = RunInfo.read_if_any(self.folder)
        if self.offer.is_recoverable and info.committed:
            return f"stopped, with step {info.committed} of {info.steps} saved"
        return "stopped"

    def _report_end(self, line: str) -> None:
        """Tell the staying process why the job ends, and what it leaves."""
        keeps_data = bool(self.received.data_folders())
        report_ending(Ending(line, self.deletion, keeps_data, self._is_revoked))

    def _record_model_files(self) -> None:
        """Note the files of the model's folder as soon as it appears, when all are thinwire's."""
        folder = self._awaited_folder
        if folder is not None and folder.is_dir():
            self._awaited_folder = None
            self._record_use(written=filter(Path.is_file, folder.rglob("*")))

    def _record_use(self, is_complete: bool = False, written: Iterable[Path] = ()) -> None:
        """Add what this job has received or ``written`` to the record of its run."""
        offer = self.offer
        # Scripts and models without a run are told apart by their files.
        has_run = offer.run not in (None, STAND_IN)
        path = folders.locate_record(f"{offer.run}{offer.branch}" if has_run else offer.sources)
        record = folders.read_record(path) or folders.Record()
        sent = [source for source in offer.sources if source.is_sent]
        used = [*map(download_dir, sent), *({self.folder} - {Path()})]
        files = {str(x.path): x.size for source in sent for x in expected_files(source).values()}
        files |= {str(file): file.stat().st_size for file in written}
        is_on_hub = any(x.is_id and x.setting == "model.path" for x in offer.sources)
        models = [leftovers.locate_cached_model(str(offer.config.model.path))] if is_on_hub else []
        record = dataclasses.replace(
            record,
            folders=sorted({*record.folders, *map(str, used)}),
            files={**record.files, **files},
            models=sorted({*record.models, *map(str, models)}),
        )
        if offer.run is not None and not offer.is_stored_job:
            step = RunInfo.read_if_any(self.folder).committed if is_complete else record.step
            record = dataclasses.replace(record, is_unfinished=not is_complete, step=step)
        folders.write_record(path, record)

    def make_job(self, orders: dict[str, Any]) -> WorkerJob:
        job = super().make_job(orders)
        config = self.accept_settings(job.settings)  # The orders may change settings too.
        _check_outputs(config, self.config.get_ranks(int(orders["slot"])).start)
        confinement.check((job.request or {}).get("statistics"))
        return job


def _choose_shard_root(root: Path, run_id: str) -> Path:
    """Return the owner's ``checkpoint.dir``, or a folder in it if another run has taken that."""
    own = root / f"run-{pairs.clean_name(run_id)}"
    ranks = checkpoint_part.rank_folders(root).values()
    is_taken = any(checkpoint_part.has_other_run(rank, run_id) for rank in ranks)
    return own if is_taken or own.exists() else root


def _check_outputs(config: Config, first_rank: int) -> None:
    """Raise ConfigError if this machine would write or upload where the other one says."""
    may_take_over = config.parallel.keep_going and not config.parallel.elastic
    if first_rank == 0 or (may_take_over and config.export_to):
        raise ConfigError("a staying machine does not export, upload or log the result of a run")

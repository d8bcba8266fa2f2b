"""Creates, opens and locks the folder of a run on each machine.

Machines need no shared disk. Rank 0 creates and names the folder; the first rank of every other
machine creates one of the same name.
"""

from __future__ import annotations

import contextlib
import dataclasses
import secrets
import shutil
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from thinwire import ranks
from thinwire.app.config import by_name, plugins
from thinwire.app.config.config import Config, ConfigError, PlanConfig
from thinwire.app.config.spelling import BASE_ROWS, CONFIG_FILE, KEPT, to_toml
from thinwire.app.runs import out_folder
from thinwire.app.runs.checkpoint import checkpoint_part
from thinwire.app.runs.held_out import HELD_OUT
from thinwire.app.runs.kept_data import KEPT_DATA
from thinwire.app.runs.kept_samples import KEPT_SAMPLES
from thinwire.app.runs.migration import RUN_FILE
from thinwire.app.runs.run_info import STAND_IN, RunInfo
from thinwire.app.runs.stored_run import StoredRun
from thinwire.utils.console.details import DETAILS_FILE
from thinwire.utils.lock import LOCK_FILE, FolderInUseError, FolderLock, is_held

LOG_FILE = "coordinator.log"


@dataclasses.dataclass
class RunFolder:
    """The location of a run's files on this machine.

    ``shard_root`` contains the folders ``rank-<r>`` with this machine's checkpoint shards.
    ``run_id`` identifies the run, and ``attempt`` one start of its processes; shards of two
    attempts never form one checkpoint.
    """

    folder: Path
    shard_root: Path
    run_id: str
    attempt: str
    local_rank: int
    resumed: bool = False
    #: Whether this rank keeps the records in place of a lost replica.
    has_taken_over: bool = False
    #: These are stored instead of settings that were lowered, so that a resumed run tries them.
    usual_settings: Mapping[str, Any] = dataclasses.field(default_factory=dict)

    @property
    def is_stand_in(self) -> bool:
        """Whether there is no run and no checkpoint, but only a model and perhaps an adapter."""
        return self.run_id == STAND_IN

    @property
    def branch(self) -> str:
        """The suffix that tells a copy of a run from its original."""
        return RunInfo.read_if_any(self.folder).branch

    def update_info(self, **values: Any) -> None:
        """Update ``run.json`` on this machine."""
        if self.local_rank == 0 or self.has_taken_over:
            RunInfo.update(self.folder, **values)

    def record_settings(self, config: Config, steps: int, plan: PlanConfig) -> None:
        """Record the settings, the number of steps, the plan and the location of the shards.

        If a complete run is extended, its earlier summary is renamed.
        """
        if self.local_rank != 0:
            return
        if self.usual_settings:
            config = by_name.build({**by_name.to_values(config), **self.usual_settings})
        plugins.allow(self.run_id, config.plugin)
        out_folder.write_config(self.folder, config)
        elsewhere = [str(path) for path in self.all_shard_roots() if path != self.folder]
        out = _relative_if_inside(config.export_to, self.folder)
        self.update_info(
            attempt=self.attempt,
            steps=steps,
            plan=plan,
            path=str(self.folder.resolve()),
            parts=elsewhere,
            borrowed=[],
            result_on=None,
            export_to=out,
        )
        summary = StoredRun(self.folder).summary_path
        if summary.exists():
            summary.replace(self.folder / f"summary-before-{steps}-steps.json")

    @property
    def saved_exchange(self) -> str | None:
        """The exchange that replicas used when the run was last started, if it is recorded."""
        return RunInfo.read(self.folder).plan.get("gradients")

    @contextlib.contextmanager
    def lock(self, rank: int) -> Iterator[None]:
        """Lock the run, so that no other process can resume it (collective).

        Raises the same ConfigError on all ranks if another process has locked it.
        """
        with contextlib.ExitStack() as locks:

            def acquire_locks() -> None:
                folders = [checkpoint_part.rank_folder(self.shard_root, rank)]
                if rank == 0:  # Several machines may share this folder.
                    folders.append(self.folder)
                try:
                    for folder in folders:
                        locks.callback(FolderLock(folder).release)
                    # Until now, another job could take this start for an abandoned one.
                    if RunInfo.read(self.folder).run != self.run_id:
                        raise FolderInUseError(f"{self.folder} is in use")
                except FolderInUseError as error:
                    raise ConfigError(
                        f"{error} by a run in progress; wait until it ends, or stop it"
                    ) from None
                except OSError as error:
                    raise ConfigError(f"can't lock {folder}: {error.strerror}") from None

            _call_and_share_error(rank, acquire_locks)
            yield

    def all_shard_roots(self) -> list[Path]:
        """List all folders on this machine that may have checkpoint shards of the run."""
        earlier = [Path(path) for path in RunInfo.read(self.folder).parts]
        return list(dict.fromkeys([self.folder, *earlier, self.shard_root]))


def _relative_if_inside(out: str | None, folder: Path) -> str | None:
    """Return a path relative to ``folder`` if it is inside, so that it moves with the run."""
    if out is None:
        return None
    path = Path(out).resolve()
    folder = folder.resolve()
    return path.relative_to(folder).as_posix() if path.is_relative_to(folder) else str(path)


def create_new_run_folder(config: Config) -> Path:
    """Create the folder of a new run, on the machine of rank 0. Raises ConfigError."""
    folder = out_folder.create_run_folder(config)
    try:
        RunInfo.create(folder, path=str(folder.resolve()), given=config.given, started=time.time())
    except OSError as error:
        clear_if_unstarted(folder)
        raise ConfigError(f"can't make the run folder {folder}: {error.strerror}") from None
    plugins.allow(RunInfo.read(folder).run, config.plugin)
    return folder


def clear_if_unstarted(folder: Path, keeps_log: bool = False) -> None:
    """Empty the folder of a run that has ended before its first step.

    The same command can then be typed again, also if the folder keeps its log for a bug report.
    """
    paths = [path for path in folder.iterdir() if not (keeps_log and path.name == DETAILS_FILE)]
    prepared = {RUN_FILE, LOG_FILE, DETAILS_FILE, CONFIG_FILE, KEPT}
    prepared |= {KEPT_DATA, KEPT_SAMPLES, HELD_OUT, BASE_ROWS}
    if {path.name for path in paths} <= prepared:
        _delete_paths(paths)


def clear_abandoned_start(folder: Path) -> None:
    """Empty the folder of a job that was killed before it had set its run up.

    A job of torchrun has no command that could tidy up after it, and is simply submitted again.
    """
    info = RunInfo.read_if_any(folder)
    # Without this file, or the first attempt to write it, the others may be the user's.
    is_ours = info.run or (not (folder / RUN_FILE).exists() and any(folder.glob(f".{RUN_FILE}.*")))
    if not is_ours or info.steps or is_held(folder):
        return
    rank_folders = checkpoint_part.rank_folders(folder).values()
    for rank_folder in rank_folders:
        names = {path.name for path in rank_folder.iterdir()}
        if names - {LOCK_FILE, checkpoint_part.REFERENCES} or is_held(rank_folder):
            return
    paths = [*folder.iterdir()]
    # The last ones are files that were being written, with the id of their process.
    prepared = [RUN_FILE, CONFIG_FILE, DETAILS_FILE, KEPT_SAMPLES, LOCK_FILE, f"*{BASE_ROWS}"]
    prepared += [f".{RUN_FILE}.*", f".{CONFIG_FILE}.*"]
    if all(path in rank_folders or any(map(path.match, prepared)) for path in paths):
        # Without its id, a folder that is half empty would not be recognized again.
        _delete_paths(sorted(paths, key=lambda path: path.name == RUN_FILE))


def _delete_paths(paths: Iterable[Path]) -> None:
    for path in paths:
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink()


def add_local_folder(folder: Path, run_id: str, settings: str) -> None:
    """Make the folder of a run on this machine, unless it is there. Raises ConfigError.

    ``settings`` is the text of its ``config.toml``.
    """
    if RunInfo.read_if_any(folder).run == run_id:
        return
    clear_abandoned_start(folder)
    out_folder.check_out_folder(folder)
    out_folder.claim_folder(folder, settings)
    RunInfo.create(folder, run_id, path=str(folder.resolve()))


def create_subfolder(run_folder: RunFolder, name: str, config: Config, rank: int) -> RunFolder:
    """Create the subfolder for one of several runs that are compared (collective)."""
    folder = run_folder.folder / name
    if rank == 0:
        folder.mkdir()
        out_folder.write_config(folder, config)
        RunInfo.create(folder)
    return open_new_run_folder(config, folder, rank, run_folder.local_rank)


def open_new_run_folder(
    config: Config, folder: Path | None, rank: int, local_rank: int
) -> RunFolder:
    """Open the folder of a new run (collective).

    Rank 0 has created ``folder``; other ranks may pass None. Raises the same ConfigError on all
    ranks if a machine has other files at that path.
    """
    local = None
    if rank == 0:
        assert folder is not None
        run_id = RunInfo.read(folder).run
        local = {"folder": str(folder), "run": run_id, "attempt": secrets.token_hex(8)}
    identity = ranks.gather_json(local)[0]
    run_folder = _build_run_folder(
        config, Path(identity["folder"]), identity["run"], identity["attempt"], local_rank, False
    )
    _call_and_share_error(rank, lambda: _create_local_folder(config, run_folder))
    if not config.compare:  # each run that is compared has a folder of its own
        _call_and_share_error(rank, lambda: _prepare_rank_folder(run_folder, rank))
    return run_folder


def open_to_resume(config: Config, folder: Path, rank: int, local_rank: int) -> RunFolder:
    """Open the folder of a run in order to resume it (collective).

    Raises the same ConfigError on all ranks if ``folder`` is missing on a machine, or belongs to
    another run.
    """
    run_folder = open_read_only(config, folder, rank, local_rank)
    if RunInfo.read(folder).compensated:
        raise ConfigError(f"{folder} is compensated for use; resume the run that it was made from")
    _call_and_share_error(rank, lambda: _prepare_rank_folder(run_folder, rank))
    return run_folder


def open_read_only(config: Config, folder: Path, rank: int, local_rank: int) -> RunFolder:
    """Open the folder of a run like ``open_to_resume``, but without changing it."""
    local: dict[str, Any] = {"attempt": secrets.token_hex(8)}
    try:
        local["run"] = RunInfo.read(folder).run
    except ConfigError as error:
        local["error"] = f"rank {rank}: {error}"
    reports = ranks.gather_json(local)
    _raise_first_error([report.get("error") for report in reports])
    for other, report in enumerate(reports):
        if report["run"] != reports[0]["run"]:
            raise ConfigError(f"--resume {folder} is another run on rank {other} than on rank 0")
    first = reports[0]
    return _build_run_folder(config, folder, first["run"], first["attempt"], local_rank, True)


def _build_run_folder(
    config: Config, folder: Path, run_id: str, attempt: str, local_rank: int, resumed: bool
) -> RunFolder:
    shard_root = StoredRun(folder).find_shard_root(config)
    return RunFolder(folder, shard_root, run_id, attempt, local_rank, resumed)


def _create_local_folder(config: Config, run_folder: RunFolder) -> None:
    """Make the run's folder on this machine, unless rank 0 has made it here."""
    if run_folder.local_rank == 0:
        add_local_folder(run_folder.folder, run_folder.run_id, to_toml(config))


def _prepare_rank_folder(run_folder: RunFolder, rank: int) -> None:
    """Make this rank's folder, unless another run has it."""
    rank_folder = checkpoint_part.rank_folder(run_folder.shard_root, rank)
    # A rank deletes all shards in its folder but its newest ones, also after it has resumed.
    has_other_run = checkpoint_part.has_other_run(rank_folder, run_folder.run_id, run_folder.branch)
    if has_other_run or (not run_folder.resumed and checkpoint_part.step_folders(rank_folder)):
        raise ConfigError(_describe_other_run(run_folder.shard_root, rank_folder))
    try:
        checkpoint_part.create_rank_folder(rank_folder)
    except OSError as error:
        raise ConfigError(f"can't keep checkpoints in {rank_folder}: {error.strerror}") from None


def check_checkpoint_dir(config: Config, resume: Path | None) -> None:
    """Raise ConfigError if ``checkpoint.dir`` on the starting machine has shards of another run.

    That machine gathers the shards of all ranks there, so no rank's folder may be taken.
    """
    if not config.checkpoint.dir:
        return
    root = Path(config.checkpoint.dir)
    info = RunInfo() if resume is None else RunInfo.read(resume)
    copies = [root / checkpoint_part.COPY, *checkpoint_part.list_best_copies(root).values()]
    for parent in (root, *copies):
        for folder in checkpoint_part.rank_folders(parent).values():
            if checkpoint_part.has_other_run(folder, info.run, info.branch):
                raise ConfigError(_describe_other_run(root, folder))


def _describe_other_run(shard_root: Path, rank_folder: Path) -> str:
    return (
        f"{shard_root} holds checkpoints of another run in {rank_folder.relative_to(shard_root)}; "
        "name a new folder with --checkpoint.dir, or move them away"
    )


def _call_and_share_error(rank: int, action: Callable[[], None]) -> None:
    """Call ``action``, and raise the first ConfigError of any rank on all ranks (collective)."""
    try:
        action()
    except ConfigError as error:
        # Raised here, the shared error keeps this rank's cause, such as a full disk.
        _raise_first_error(ranks.gather_json(f"rank {rank}: {error}"))
    else:
        _raise_first_error(ranks.gather_json(None))


def _raise_first_error(problems: list[str | None]) -> None:
    problem = next((p for p in problems if p), None)
    if problem:
        raise ConfigError(problem)

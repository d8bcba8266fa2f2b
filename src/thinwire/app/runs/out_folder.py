"""Checks and claims the folder of a new run, and writes its settings there. It needs no torch."""

from __future__ import annotations

import datetime
import os
import re
from pathlib import Path
from typing import Any

from thinwire.app.config.config import Config, ConfigError
from thinwire.app.config.spelling import CONFIG_FILE, to_toml
from thinwire.app.data import files
from thinwire.app.runs import migration
from thinwire.app.runs.stored_run import StoredRun
from thinwire.app.runs.stored_settings import name_base
from thinwire.utils import running
from thinwire.utils.console.details import DETAILS_FILE
from thinwire.utils.disk import make_private_folder, write_atomically
from thinwire.utils.lock import is_held


def check_out_folder(out: str | Path | None) -> None:
    """Raise ConfigError if the run's output folder is not empty or can't be used."""
    if out is None:
        return
    out = Path(out)
    try:
        _check_not_running(out)
        if StoredRun(out).is_unfinished:
            raise ConfigError(
                f"--out {out} is not empty, but has an unfinished run; name a new folder, or go on "
                f"with: {StoredRun(out).resume_command}"
            )
        if any(entry.name != DETAILS_FILE for entry in os.scandir(out)):  # A failure leaves that.
            raise ConfigError(
                f"--out {out} is not empty; name a new folder, nothing is overwritten"
            )
    except FileNotFoundError:
        return
    except NotADirectoryError:
        raise ConfigError(f"--out {out} is a file, or in one; name a new folder") from None
    except OSError as error:
        raise ConfigError(f"--out: can't use {out}: {error.strerror}") from None


def _check_not_running(out: Path) -> None:
    """Raise ConfigError if a command is training in a folder, which must then not be resumed."""
    users = [str(x) for x in running.list_commands() if x.folder == os.path.realpath(out)]
    if users or is_held(out):
        user = users[0] if users else "a command"
        raise ConfigError(f"--out {out} is in use by {user}, which is running; name a new folder")


def create_run_folder(config: Config, label: str = "") -> Path:
    """Make the run folder and write the settings there, which claims it for this run.

    Without ``--out`` it is a new one under ``runs/``, named by the time and the ``label`` or the
    plan. Raises ConfigError where another run has claimed it.
    """
    if config.out is not None:
        return claim_folder(Path(config.out), to_toml(config))
    chosen = "auto" if config.plan.auto else f"{config.plan.forward} {config.plan.backward}"
    plan = re.sub(r"[^a-z0-9]+", "-", label.lower() or chosen).strip("-")
    now = datetime.datetime.now().strftime("%Y%m%d-%H%M%S")
    name = f"{now}-{plan[:40]}"
    folder = Path("runs") / name
    attempt = 1
    while folder.exists() or not _try_claim_folder(folder, to_toml(config)):
        attempt += 1
        folder = Path("runs") / f"{name}-{attempt}"
    return folder


def claim_folder(folder: Path, settings: str) -> Path:
    """Claim ``folder`` for this run and return it. Raises ConfigError if another run was first."""
    if not _try_claim_folder(folder, settings):
        raise ConfigError(f"--out {folder} is in use by another run; name a new folder")
    return folder


def _try_claim_folder(folder: Path, settings: str) -> bool:
    """Claim the folder by creating its settings file; returns False if another run was first."""
    try:
        make_private_folder(folder)  # Many of its files quote the data.
        with (folder / CONFIG_FILE).open("x", encoding="utf-8") as file:
            file.write(settings)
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
        "data.path": data.path and files.to_absolute(data.path),
        "model.path": _absolute_if_exists(config.model.path and name_base(config.model.path)),
        "lora.adapter": _absolute_if_exists(config.lora.adapter),
        "verbose": False,
    }
    if data.mix:
        overrides["data.mix"] = tuple(
            f"{files.to_absolute(path)}:{weight}" for path, weight in data.weights.items()
        )
    if data.validation_path:
        overrides["data.validation"] = files.to_absolute(data.validation_path)
    # A machine that has joined migrates here, where it gets the settings of the starting one.
    migration.migrate_folder(folder)
    write_atomically(folder / CONFIG_FILE, to_toml(config, overrides))


def _absolute_if_exists(path: str | None) -> str | None:
    """Make an existing path absolute; the id of a model on a hub is returned unchanged."""
    return path if path is None or not Path(path).exists() else str(Path(path).absolute())

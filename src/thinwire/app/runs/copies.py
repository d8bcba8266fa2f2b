"""Gives a run that was moved or copied places of its own, before it is trained further.

A copy has the id of its original, and with it the right to replace that run's checkpoints and
exports. Those outside the folder would be shared. A moved run is treated as a copy, since nothing
tells the two apart.
"""

from __future__ import annotations

import itertools
import os
import secrets
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from thinwire.app.config import spelling
from thinwire.app.config.config import ConfigError
from thinwire.app.runs import migration
from thinwire.app.runs.checkpoint import checkpoint_part
from thinwire.app.runs.new_folder import link_or_copy
from thinwire.app.runs.run_info import RunInfo
from thinwire.app.runs.stored_run import StoredRun
from thinwire.utils.console.errors import blame
from thinwire.utils.console.words import listed, printable
from thinwire.utils.disk import patiently, write_atomically
from thinwire.utils.lock import is_held

#: The settings that may name places outside a run's folder.
_PLACES = ("checkpoint.dir", "export_to", "push")


def separate_copy(folder: Path, typed: Mapping[str, Any]) -> str:
    """Give a copy of a run places of its own unless it has them, and return a note on them.

    Args:
        folder: The folder of the copy, which is about to be resumed.
        typed: The settings on the command line, which may name other places.

    Raises:
        ConfigError: The copy would still write to another run's place, or can't be written.
    """
    run = StoredRun(folder)
    # A machine that joins for the first time has no settings yet, and so no places.
    has_moved = run.has_moved and (folder / spelling.CONFIG_FILE).exists()
    _check_places(run, typed, has_own_places=not has_moved)
    note = ""
    with blame(f"can't prepare {folder}, which was moved or copied", OSError):
        if has_moved:
            note = _take_own_places(run, typed)
        # Machines that share the folder may each have some shards on a disk of their own.
        for root in run.info.borrowed:
            _copy_shards(Path(root), run)
    return note


def _check_places(run: StoredRun, typed: Mapping[str, Any], has_own_places: bool) -> None:
    """Refuse a place that a copy has not made, since the run's id can't tell whose it is."""
    own = [*run.info.parts, run.info.export_to or ""] if has_own_places else []
    inside = run.folder.resolve()
    for name in ("checkpoint.dir", "export_to"):
        if not typed.get(name):
            continue
        place = Path(typed[name]).resolve()
        is_own = place.is_relative_to(inside) or any(x and Path(x).resolve() == place for x in own)
        is_taken = place.exists()
        if name == "checkpoint.dir":
            rank_folders = checkpoint_part.rank_folders(place).values()
            is_taken = any(map(checkpoint_part.step_folders, rank_folders))
        if is_taken and not is_own:
            raise ConfigError(
                f"--{name.replace('_', '-')} {typed[name]} is taken, and {run.folder} may be a "
                "moved run or a copy, which replaces nothing of its original; name a new folder, "
                "or leave it out"
            )
    for rank_folder in checkpoint_part.rank_folders(run.folder).values():
        if not (has_own_places or rank_folder.resolve().is_relative_to(inside)):
            raise ConfigError(
                f"{rank_folder} is a link to checkpoints that a moved run or a copy may share with "
                "its original; copy the run with cp -rL, and resume that"
            )


def _take_own_places(run: StoredRun, typed: Mapping[str, Any]) -> str:
    """Record that a copy writes only inside its folder, and return the note that says so."""
    folder = run.folder
    info = run.info
    if is_held(folder):
        raise ConfigError(
            f"{folder} is in use by a run in progress; wait until it ends, or stop it"
        )
    stored = migration.read_settings(folder)
    entries: dict[str, Any] = {}
    changes: dict[str, Any] = {"checkpoint.dir": None, "push": None}
    effects = []
    if stored.get("checkpoint.dir") and not typed.get("checkpoint.dir"):
        effects.append(f"keeps its checkpoints in {folder} instead of {stored['checkpoint.dir']}")
    export = run.find_export(stored)
    if export is not None and not Path(export).resolve().is_relative_to(folder.resolve()):
        name = _choose_export_name(folder, "adapter" if stored.get("lora.rank") else "export")
        entries["export_to"] = name
        # The settings have a place only while the export is still to be done.
        changes["export_to"] = stored.get("export_to") and str(folder / name)
        if "export_to" not in typed:
            effects.append(f"exports to {folder / name} instead of {export}")
    if stored.get("push") and "push" not in typed:
        effects.append(f"does not upload to {stored['push']}")
    if not run.has_joined:  # The starting machine names the branch of the others.
        entries["branch"] = f"{info.branch}-{secrets.token_hex(4)}"
    if any(stored.get(name) != value for name, value in changes.items()):
        write_atomically(folder / spelling.CONFIG_FILE, spelling.format_toml(stored | changes))
    # This comes last, since the folder no longer counts as a copy then.
    RunInfo.update(
        folder,
        path=str(folder.resolve()),
        parts=[],
        borrowed=[*info.borrowed, *(str(root.resolve()) for root in run.list_shard_roots())],
        given=info.given and info.given.drop(_PLACES),
        **entries,
    )
    if not effects:
        return ""
    origin = f"was moved or copied from {printable(info.path)}" if info.path else "may be a copy"
    return f"note: {folder} {origin}, so it {listed(effects)}"


def _choose_export_name(folder: Path, name: str) -> str:
    """Return a free name, since the usual one may be a link to the original's export."""
    names = itertools.chain([name], (f"{name}-{number}" for number in itertools.count(2)))
    return next(name for name in names if not os.path.lexists(folder / name))


def _copy_shards(root: Path, run: StoredRun) -> None:
    """Give a copy those shards in ``root`` that its original had saved when it was copied."""
    run_id = run.info.run
    last_step = run.last_own_step
    parents = [root, root / checkpoint_part.COPY, *checkpoint_part.list_best_copies(root).values()]
    for parent in parents:
        for source in checkpoint_part.rank_folders(parent).values():
            target = run.folder / source.relative_to(root)
            lacking = [
                shard.folder
                for shard in checkpoint_part.iter_shards(source)
                if shard.manifest["run"] == run_id
                and shard.manifest["step"] <= last_step
                and not (target / shard.folder.name).exists()
            ]
            references = source / checkpoint_part.REFERENCES
            if lacking and references.is_dir():  # These files are changed in place.
                shutil.copytree(references, target / references.name, dirs_exist_ok=True)
            for shard_folder in lacking:
                _link_shard(shard_folder, target / shard_folder.name)


def _link_shard(source: Path, target: Path) -> None:
    """Copy a shard atomically. On one disk that takes no space, since its files never change."""
    temporary = target.with_name(f".{target.name}.{secrets.token_hex(4)}")
    shutil.copytree(source, temporary, copy_function=link_or_copy)
    patiently(temporary.rename, target)

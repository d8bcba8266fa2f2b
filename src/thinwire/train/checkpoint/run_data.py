"""Ties a run to the data that it has begun with: at its start, on resuming, and at its end."""

from __future__ import annotations

import contextlib
import json
from pathlib import Path

from thinwire.config import held_out, kept_data, stored_settings
from thinwire.config.config import Config, ConfigError, DataConfig
from thinwire.config.run_info import RunInfo
from thinwire.data import files
from thinwire.data.images import chat_files
from thinwire.tasks.base import Data
from thinwire.tasks.registry import task_of
from thinwire.train.checkpoint import run_folder
from thinwire.train.checkpoint.latest import scan_shards
from thinwire.utils.console.words import printable
from thinwire.utils.disk import write_json
from thinwire.utils.errors import DataError

_IMAGES = ".images.json"  # A run keeps no copy of its images, but can name one that has changed.
_MAX_NAMED = 3  # files that may have changed


def keep_run_data(config: Config, scratch: Path, folder: Path | None) -> None:
    """Give this command a copy of the data: that of the resumed run in ``folder``, or a new one."""
    if folder is not None and _has_copy(folder) and not _has_moved(config.data, folder):
        with contextlib.suppress(OSError):  # Then there is no room for a new copy either.
            kept_data.use_stored_data(scratch, folder)
    kept_data.keep_data(config.data, scratch)


def record_data(config: Config, data: Data, folder: Path) -> None:
    """Note the size of a run's data, and keep the held-out samples for ``thinwire eval``."""
    info = RunInfo.read(folder)
    # A machine that has joined keeps no data. With own data, this machine knows only a part.
    if data.records is None or info.folder_id or config.data.own:
        return
    RunInfo.update(folder, records=data.records)
    if data.images is not None:
        paths = [file.path for file in data.images.files]
        write_json(folder / _IMAGES, {"digests": [*data.images.numbers], "paths": paths})
    if data.held_out and not (folder / held_out.HELD_OUT).exists():
        held_out.store_records(data.held_out, config.data, folder)


def has_learned_images(folder: Path) -> bool:
    """Return whether the chats of the run in ``folder`` had images."""
    return (folder / _IMAGES).exists()


def check_data_paths(config: Config) -> None:
    """Raise ConfigError, with the option that mends it, if the data of a resumed run is gone."""
    data = config.data
    paths = [("--data.path", data.path), ("--data.validation", data.validation_path)]
    if data.mix:
        paths += [("--data.mix", path) for path in data.weights]
    for option, path in paths:
        try:
            if path is not None:
                files.check(path)
        except DataError as error:
            raise ConfigError(
                f"{error}; if the data has moved, resume with {option} and its new place"
            ) from None


def check_data_unchanged(config: Config, data: Data, folder: Path) -> None:
    """Raise ConfigError, which names the file, if the run in ``folder`` had other ``data``."""
    change = describe_data_change(config, data, folder)
    if change is None:
        return
    advice = "put the earlier data back, or resume with --data.path and their place"
    if _has_copy(folder) and _has_moved(config.data, folder):
        advice = "leave the new path out to go on with the run's copy of its data"
    raise ConfigError(
        f"{change}, so {task_of(config).mismatch_message}; {advice}; to train on the new data, "
        "begin a new run"
    )


def describe_data_change(config: Config, data: Data, folder: Path) -> str | None:
    """Name the file by which ``data`` differ from those of a run's checkpoints, if they do."""
    run = RunInfo.read(folder).run
    stored = run_folder.RunFolder(folder, Path(config.checkpoint.dir or folder), run, "", 0)
    checkpoints = scan_shards(stored).shards.values()
    digests = {shard.manifest["text"] for shards in checkpoints for shard in shards.values()}
    # With own data, the digest is that of all machines' data.
    if not digests or data.sha256 in digests or config.data.own:
        return None
    changed_image = _describe_changed_image(data, folder)
    if changed_image is not None:
        return changed_image
    unspecific = f"{data.source} gives other samples than the run's data"
    if _has_moved(config.data, folder):
        return unspecific
    kept = kept_data.read_kept_data(folder)
    if kept is not None:
        return kept.find_change(config.data) or unspecific
    # A complete run and one of an earlier release have no record of their files.
    stamps = kept_data.stamp_files(config.data)
    newest_first = sorted(stamps, key=lambda path: stamps[path][1:], reverse=True)
    names = [*map(kept_data.shorten_path, newest_first[:_MAX_NAMED])]
    if len(stamps) > _MAX_NAMED:
        names.append("another file")
    return f"{' or '.join(names) or data.source} has changed"


def _describe_changed_image(data: Data, folder: Path) -> str | None:
    """Name an image that differs from those of the run in ``folder``, if one can be found."""
    if data.images is None:
        return None
    with contextlib.suppress(OSError, ValueError, LookupError, TypeError):
        stored = json.loads((folder / _IMAGES).read_bytes())
        known = {*stored["digests"]}
        for file in data.images.files:
            if file.digest not in known:
                return printable(f"the image {file.name} of {file.where} has changed or is new")
        # A file that was overwritten with another image of the run brings no new digest.
        for path, digest in zip(stored["paths"], stored["digests"], strict=True):
            if chat_files.inspect_image(path, [folder], path).digest != digest:
                return printable(f"the image {kept_data.shorten_path(path)} has changed")
    return None


def _has_copy(folder: Path) -> bool:
    kept = kept_data.read_kept_data(folder)
    return kept is not None and kept.is_intact()


def _has_moved(data: DataConfig, folder: Path) -> bool:
    """Return whether the settings name other paths than those of the run in ``folder``."""
    stored = stored_settings.read_config(folder).data
    before = [*map(files.to_absolute, kept_data.list_paths(stored))]
    return before != [*map(files.to_absolute, kept_data.list_paths(data))]


def tidy_run_folder(folder: Path, has_failed: bool, is_new: bool) -> None:
    """Delete what a run no longer needs when its command ends; a stop counts as a failure."""
    from thinwire.train.jobs import result

    if has_failed and is_new:
        run_folder.clear_if_unstarted(folder)
    # To fetch a result, the ranks are started again, and they read the data.
    with contextlib.suppress(ConfigError):
        if not has_failed or (result.is_complete(folder) and result.has_local_result(folder)):
            kept_data.delete_kept_data(folder)

"""Ties a run to the data that it has begun with: at its start, on resuming, and at its end."""

from __future__ import annotations

import contextlib
import json
from pathlib import Path

from thinwire.app.config.config import CAUSAL, KINDS, Config, ConfigError, DataConfig
from thinwire.app.data import files
from thinwire.app.data.images import chat_files
from thinwire.app.runs import held_out, kept_data, kept_samples, migration, run_folder, split_hashes
from thinwire.app.runs.checkpoint.latest import scan_shards
from thinwire.app.runs.run_info import RunInfo
from thinwire.app.runs.stored_run import StoredRun
from thinwire.app.runs.stored_settings import IMAGES
from thinwire.app.tasks.base import Data
from thinwire.app.tasks.registry import task_of
from thinwire.utils.console.errors import blame
from thinwire.utils.console.words import printable, shell_line
from thinwire.utils.console.wrapping import to_stderr
from thinwire.utils.disk import write_json
from thinwire.utils.errors import DataError

_MAX_NAMED = 3  # files that may have changed


def keep_run_data(config: Config, scratch: Path, folder: Path | None) -> None:
    """Give this command the samples or the copy of the data of a resumed run, or a new copy."""
    if folder is not None and not has_moved(config.data, folder):
        has_samples = use_stored_samples(config, scratch, folder)
        if has_samples or _has_copy(folder):
            with contextlib.suppress(OSError):  # Then there is no room for a new copy either.
                kept_data.use_stored_data(scratch, folder)
        if has_samples:
            kept = kept_data.read_kept_data(folder)
            change = kept and kept.find_change(config.data)
            if change:
                kept_data.note_change(change, scratch)
            return
    kept_data.keep_data(config.data, scratch, config.stores_samples)


def use_stored_samples(config: Config, scratch: Path, folder: Path) -> bool:
    """Let this command read the samples of the run in ``folder``, and return whether it can.

    Raises ConfigError if they are damaged, and can't be made again.
    """
    samples = folder / kept_samples.KEPT_SAMPLES
    if not (samples / kept_samples.SAMPLES).exists():
        return False
    from thinwire.app.tasks.pretrained import sample_file, sample_store

    try:
        texts = sample_store.read_folder(samples)
    except sample_file.DamagedSamplesError as error:
        if not _has_copy(folder):
            with blame(str(error), ConfigError):
                check_data_paths(config)
        to_stderr(f"thinwire: note: {error}; it is made again from the data")
        return False
    if not sample_store.is_enough(config, texts):
        return False
    # The run keeps no copy of its images, and may have to encode them again.
    change = _describe_overwritten_image(folder)
    if change:
        raise _explain_change(config, change, folder)
    with contextlib.suppress(OSError):
        kept_samples.use_stored_samples(scratch, folder)
        return True
    return False


def store_samples(config: Config, data: Data, folder: Path) -> None:
    """Give a run its samples or only their hashes, unless its checkpoints will refuse them."""
    # A machine that has joined keeps no data.
    if RunInfo.read(folder).folder_id or not _fits_checkpoints(config, data, folder):
        return
    if KINDS[config.model.kind] == CAUSAL and data.folder is not None:
        kept_samples.store_samples(data.folder, folder)
    elif data.hashes is not None:
        split = split_hashes.SplitHashes(data.hashes, data.pinned, data.held_out)
        split_hashes.store_split(split, folder)


def record_data(config: Config, data: Data, folder: Path) -> None:
    """Note the size and the digest of a run's data, and keep the held-out records."""
    info = RunInfo.read(folder)
    # A machine that has joined keeps no data. With own data, this machine knows only a part.
    if data.records is None or info.folder_id or config.data.own:
        return
    digest = info.files_sha256 or held_out.hash_run_files(config.data, folder)
    RunInfo.update(folder, records=data.records, files_sha256=digest)
    if data.images is not None:
        paths = [file.path for file in data.images.files]
        write_json(folder / IMAGES, {"digests": [*data.images.numbers], "paths": paths})
    if data.held_out and not (folder / held_out.HELD_OUT).exists():
        held_out.store_records(data.held_out, digest, folder)


def has_outlived_files(data: DataConfig, folder: Path) -> bool:
    """Return whether a run has stored its held-out samples, and its files have changed since."""
    if not (folder / kept_samples.KEPT_SAMPLES / kept_samples.OWNED).exists():
        return False
    digest = RunInfo.read(folder).files_sha256
    return bool(digest) and digest != held_out.hash_files(kept_data.stamp_files(data))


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
    if migration.is_migrating(folder) and are_files_unchanged(config, folder) is None:
        command = shell_line("--data.path", str(config.data.path))
        raise ConfigError(
            f"{change}; if you have not changed the data, confirm that with {command}"
        )
    raise _explain_change(config, change, folder)


def are_files_unchanged(config: Config, folder: Path) -> bool | None:
    """Return whether the data are the files that a run began with, or None if nothing tells."""
    data = config.data
    stored = StoredRun(folder).read_config().data
    is_moved = has_moved(data, folder)
    # Only a migration is a reason for other samples to appear together with another path.
    if _is_reweighted(data, stored) or (is_moved and not migration.is_migrating(folder)):
        return False
    paths = [*kept_data.stamp_files(data)] if kept_data.are_local(data) else []
    kept = kept_data.read_kept_data(folder)
    if paths and kept is not None and not is_moved:
        return kept.is_intact() or kept.find_change(data) is None
    recorded = RunInfo.read(folder).files_sha256
    if paths and recorded:
        return recorded == held_out.hash_files(paths)
    # Files that are still in their place have not moved, so another path names other data.
    if is_moved and kept_data.stamp_files(stored):
        return False
    return True if migration.is_vouched_for(folder, paths) else None


def _explain_change(config: Config, change: str, folder: Path) -> ConfigError:
    advice = "put the earlier data back, or resume with --data.path and their place"
    if _has_copy(folder) and has_moved(config.data, folder):
        advice = "leave the new path out to go on with the run's copy of its data"
    return ConfigError(
        f"{change}, so {task_of(config).mismatch_message}; {advice}; to train on the new data, "
        "begin a new run"
    )


def read_digests(config: Config, folder: Path) -> set[str]:
    """Return the digests of the data that this machine's checkpoints of a run have recorded."""
    run = RunInfo.read_if_any(folder).run
    if not run:
        return set()
    stored = run_folder.RunFolder(folder, StoredRun(folder).find_shard_root(config), run, "", 0)
    checkpoints = scan_shards(stored).shards.values()
    return {shard.manifest["text"] for shards in checkpoints for shard in shards.values()}


def _fits_checkpoints(config: Config, data: Data, folder: Path) -> bool:
    digests = read_digests(config, folder)
    return not digests or not digests.isdisjoint([data.sha256, *config.data.earlier_digests])


def describe_data_change(config: Config, data: Data, folder: Path) -> str | None:
    """Name the file by which ``data`` differ from those of a run's checkpoints, if they do."""
    # With own data, the digest is that of all machines' data.
    if config.data.own or _fits_checkpoints(config, data, folder):
        return None
    changed_image = describe_changed_image(data, folder)
    if changed_image is not None:
        return changed_image
    unspecific = f"{data.source} gives other samples than the run's data"
    are_unchanged = are_files_unchanged(config, folder)
    if are_unchanged is None and migration.is_migrating(folder):
        return (
            f"{data.source} gives other samples than the run had, and the run has no record that "
            "tells whether the upgrade or an edit is the cause"
        )
    if are_unchanged or has_moved(config.data, folder):
        return unspecific
    kept = kept_data.read_kept_data(folder)
    if kept is not None:
        return kept.find_change(config.data) or unspecific
    # A complete run has no record of its single files.
    stamps = kept_data.stamp_files(config.data)
    newest_first = sorted(stamps, key=lambda path: stamps[path][1:], reverse=True)
    names = [*map(kept_data.shorten_path, newest_first[:_MAX_NAMED])]
    if len(stamps) > _MAX_NAMED:
        names.append("another file")
    return f"{' or '.join(names) or data.source} has changed"


def describe_changed_image(data: Data, folder: Path) -> str | None:
    """Name an image that differs from those of the run in ``folder``, if one can be found."""
    if data.images is None:
        return None
    with contextlib.suppress(OSError, ValueError, LookupError, TypeError):
        known = {*json.loads((folder / IMAGES).read_bytes())["digests"]}
        for file in data.images.files:
            if file.digest not in known:
                return printable(f"the image {file.name} of {file.where} has changed or is new")
    # A file that was overwritten with another image of the run brings no new digest.
    return _describe_overwritten_image(folder)


def _describe_overwritten_image(folder: Path) -> str | None:
    with contextlib.suppress(OSError, ValueError, LookupError, TypeError):
        stored = json.loads((folder / IMAGES).read_bytes())
        for path, digest in zip(stored["paths"], stored["digests"], strict=True):
            if (
                Path(path).exists()
                and chat_files.inspect_image(path, [folder], path).digest != digest
            ):
                return printable(f"the image {kept_data.shorten_path(path)} has changed")
    return None


def _has_copy(folder: Path) -> bool:
    kept = kept_data.read_kept_data(folder)
    return kept is not None and kept.is_intact()


def has_moved(data: DataConfig, folder: Path) -> bool:
    """Return whether the settings name other paths or weights than the run in ``folder``."""
    stored = StoredRun(folder).read_config().data
    before = [*map(files.to_absolute, kept_data.list_paths(stored))]
    now = [*map(files.to_absolute, kept_data.list_paths(data))]
    return _is_reweighted(data, stored) or before != now


def _is_reweighted(data: DataConfig, stored: DataConfig) -> bool:
    return [*stored.weights.values()] != [*data.weights.values()]


def tidy_run_folder(folder: Path, has_failed: bool, is_new: bool, keeps_log: bool = False) -> None:
    """Delete what a run no longer needs when its command ends; a stop counts as a failure."""
    from thinwire.app.runs import result

    if has_failed and is_new:
        run_folder.clear_if_unstarted(folder, keeps_log)
    # To fetch a result, the ranks are started again, and they read the data.
    with contextlib.suppress(ConfigError):
        if not has_failed or (StoredRun(folder).is_complete and result.has_local_result(folder)):
            kept_samples.delete_training_data(folder)

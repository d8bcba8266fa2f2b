"""Reads a run folder in today's form, and migrates it on the disk for a resume.

A migration first copies ``run.json`` and ``config.toml`` into ``EARLIER``. It then replaces
``config.toml``, and last ``run.json``. The copied settings count until ``run.json`` has a format
number, so a migration that is killed at any moment leaves a run that opens as it did before.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from thinwire.app.config import by_name, spelling
from thinwire.app.config.config import Config
from thinwire.app.config.model_kind import read_model_json
from thinwire.app.config.spelling import CONFIG_FILE, KEPT
from thinwire.app.runs.migration import effects, run_file, shards
from thinwire.app.runs.migration.entries import migrate_entries
from thinwire.app.runs.migration.run_file import FORMAT, RUN_FILE
from thinwire.app.runs.migration.settings import Settings, migrate_settings
from thinwire.utils.console.errors import ConfigError
from thinwire.utils.console.screen import notify
from thinwire.utils.console.words import listed
from thinwire.utils.disk import patiently, write_atomically

#: This folder has a run's earlier files, from its migration until its next checkpoint.
EARLIER = ".before-migration"
_RENEWED = "model-renewed"  # among them: the run has new files of its model


# run.json


def read_entries(folder: Path) -> dict[str, Any]:
    """Return the entries of ``run.json``. Raises ConfigError, also for a newer format."""
    stored = run_file.read_stored(folder)
    run_file.check_format(stored, folder)
    return stored if "format" in stored else migrate_entries(stored, folder)


def create_entries(folder: Path, entries: Mapping[str, Any]) -> None:
    """Write the ``run.json`` of a new run. Raises OSError."""
    run_file.write_stored(folder, {"format": FORMAT, **entries})


def update_entries(folder: Path, entries: Mapping[str, Any]) -> None:
    """Replace some entries, and keep all others and the format. Raises OSError or ConfigError."""
    copy_entries(folder, folder, entries)


def copy_entries(original: Path, folder: Path, entries: Mapping[str, Any]) -> None:
    """Give the copy of a run the entries and the format of its original, with some replaced."""
    stored = run_file.read_stored(original)
    run_file.check_format(stored, original)
    run_file.write_stored(folder, stored | dict(entries))


def replace_entries(folder: Path, entries: dict[str, Any]) -> None:
    """Write back an edited result of ``read_entries``. Raises OSError."""
    run_file.write_stored(folder, entries)


# The settings


def read_settings(folder: Path) -> Settings:
    """Return the settings of the run in ``folder`` by their dotted names. Raises ConfigError."""
    stored, number = _read_stored_settings(folder)
    if number == FORMAT:  # Commands ask often, and today's runs need nothing of their model.
        return stored
    return migrate_settings(stored, number, str(_read_model_config(folder).get("model_type")))


def read_saved_settings(
    manifest: Mapping[str, Any], folder: Path, present: Config | None = None
) -> Settings:
    """Return the settings with which a shard was saved. Raises ConfigError, which names ``folder``.

    Those of the model and the data can be compared with a run's ``present`` ones if it gives them.
    """
    stored, _ = _parse_settings(spelling.parse_toml(manifest["config"], folder), folder)
    number = shards.get_format(manifest)
    if present is None:
        return migrate_settings(stored, number, "")
    settings = migrate_settings(stored, number, shards.read_family(present))
    if number <= 5:  # Such a run may lack these, which its resume then chooses for its chats.
        return {"data.thinking": present.data.thinking, "data.date": present.data.date} | settings
    return settings


def read_settings_file(path: Path) -> Settings:
    """Return the settings in a TOML file for a new run, which may be those of a stored run."""
    settings, rules = _parse_settings(spelling.read_tables(path), path)
    if rules is not None and rules < 10:
        notify(f"note: data.rules in {path} has no effect, since a new run follows today's rules")
    dropped = by_name.list_facts()  # A new run finds them out itself.
    if path.name == CONFIG_FILE and path.with_name(RUN_FILE).exists():
        dropped += ["export_to", "push"]  # An unfinished run has yet to write its own result there.
    return {name: value for name, value in settings.items() if name not in dropped}


def _parse_settings(tables: dict[str, Any], path: Path) -> tuple[Settings, int | None]:
    """Return the settings in the tables of a TOML file, and apart from them ``data.rules``."""
    data = tables.get("data")
    rules = None
    if isinstance(data, dict):
        data.pop("estimate_lengths", None)
        if type(data.get("rules")) is int:
            rules = data.pop("rules")
    return spelling.flatten_tables(tables, path), rules


def _read_stored_settings(folder: Path) -> tuple[Settings, int]:
    """Return the settings of a run as they are stored, and their format."""
    is_migrated = not needs_migration(folder)
    path = folder / CONFIG_FILE
    tables = spelling.read_tables(path)
    # The copy is looked for afterwards, since another process may begin to migrate meanwhile.
    if not is_migrated and (folder / EARLIER / CONFIG_FILE).exists():
        tables = spelling.read_tables(folder / EARLIER / CONFIG_FILE)
    settings, rules = _parse_settings(tables, path)
    return settings, rules or (FORMAT if is_migrated else 1)


def needs_migration(folder: Path) -> bool:
    """Return whether a run is one of an earlier release. Raises ConfigError for a newer one."""
    try:
        stored = run_file.read_stored(folder)
    except ConfigError:  # The run of a script has no such file, and a damaged one can't go on.
        return False
    run_file.check_format(stored, folder)
    return "format" not in stored


def _read_model_config(folder: Path) -> dict[str, Any]:
    return read_model_json(str(folder / KEPT)) if (folder / KEPT).is_dir() else {}


# Writing the migration


def migrate_folder(folder: Path) -> str:
    """Store the run in ``folder`` in today's format, and return a line on what has changed.

    The line is empty if the run has that format already. The caller must have locked the run.

    Raises:
        ConfigError: The run can't be read.
        OSError: It can't be written, and is still as it was.
    """
    if not needs_migration(folder):
        return ""
    entries = read_entries(folder)
    line = ""
    # A machine that has joined has no settings before its first step.
    if (folder / CONFIG_FILE).exists():
        _, number = _read_stored_settings(folder)
        settings = read_settings(folder)
        line = _describe_migration(folder, number, settings)
        _keep_earlier(folder, RUN_FILE)
        _keep_earlier(folder, CONFIG_FILE)
        write_atomically(folder / CONFIG_FILE, spelling.format_toml(settings))
    create_entries(folder, entries)
    return line


def _keep_earlier(folder: Path, name: str) -> None:
    """Copy a file with its date into ``EARLIER``, unless an interrupted migration has done so."""
    copy = folder / EARLIER / name
    if copy.exists():
        return
    copy.parent.mkdir(exist_ok=True)
    dated = copy.with_name(f".{name}")
    original = (folder / name).stat()
    write_atomically(dated, (folder / name).read_bytes())
    os.utime(dated, ns=(original.st_atime_ns, original.st_mtime_ns))
    patiently(dated.replace, copy)


def _describe_migration(folder: Path, number: int, settings: Settings) -> str:
    facts = number, settings, _read_model_config(folder)
    changes = [*effects.list_model_effects(*facts), *effects.list_training_effects(*facts)]
    changes.append(f"the earlier files stay in {folder / EARLIER} until the next checkpoint")
    return f"migrated from format {number} to {FORMAT}; {'; '.join(changes)}"


def note_model_effects(folder: Path) -> None:
    """Tell the user if the model of a run differs from the one that its own release has made."""
    settings, number = _read_stored_settings(folder)
    changes = effects.list_model_effects(number, settings, _read_model_config(folder))
    if changes:
        notify(f"note: unlike in the release that trained {folder}, {listed(changes)}")


def delete_earlier_files(folder: Path) -> None:
    """End a migration, once the run has a complete checkpoint in today's format."""
    shutil.rmtree(folder / EARLIER, ignore_errors=True)


def find_earlier_settings(folder: Path) -> Path | None:
    """Return the ``config.toml`` that an earlier release has written, until its migration ends."""
    if (folder / EARLIER / CONFIG_FILE).is_file():
        return folder / EARLIER / CONFIG_FILE
    return folder / CONFIG_FILE if needs_migration(folder) else None


def is_migrating(folder: Path) -> bool:
    """Return whether a run has saved no checkpoint yet since an earlier release has stored it."""
    return find_earlier_settings(folder) is not None


def read_earlier_format(folder: Path) -> int:
    """Return the format that a run has, or that it had if its migration has not ended."""
    path = find_earlier_settings(folder)
    if path is None or not path.is_file():
        return FORMAT
    _, rules = _parse_settings(spelling.read_tables(path), path)
    return rules or 1


# The run's copy of its model's files


def has_own_model_layout(folder: Path) -> bool:
    """Return whether the copy is as transformers saves it, and not as the base has it."""
    return has_outdated_model_files(folder) and read_earlier_format(folder) <= 2


def has_outdated_model_files(folder: Path) -> bool:
    """Return whether the copy lacks what today's samples need, such as the template's defaults."""
    return read_earlier_format(folder) <= 5 and not (folder / EARLIER / _RENEWED).exists()


def renew_model_files(folder: Path, staging: Path) -> None:
    """Move the files in ``staging`` into an outdated copy, and keep that. Raises OSError.

    Each replaces an equivalent one atomically, so that the run always has its model's files.
    """
    kept = folder / KEPT
    earlier = folder / EARLIER / KEPT
    if not earlier.exists():
        partial = shutil.copytree(kept, earlier.with_name(f".{KEPT}"), dirs_exist_ok=True)
        patiently(partial.rename, earlier)
    stale = [path for path in kept.iterdir() if not (staging / path.name).exists()]
    shutil.copytree(staging, kept, copy_function=os.replace, dirs_exist_ok=True)
    for path in filter(Path.is_file, stale):
        path.unlink()
    (folder / EARLIER / _RENEWED).touch()

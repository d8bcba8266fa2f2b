"""The one door to a stored run, and the only package that knows the runs of earlier releases.

Whoever reads ``run.json``, ``config.toml`` or a manifest through this package gets today's form. A
command that only reads migrates in memory. ``migrate_folder`` writes the result once, for a resume.
Shards are never rewritten, since they are hashed and lie on several machines.

* ``run_file`` reads and writes the bytes of ``run.json``, and no other package may import it.
* ``folder`` is the door: it finds a run's format, applies the steps, and keeps the earlier files.
* ``entries``, ``settings`` and ``shards`` have the steps for ``run.json``, for the settings and for
  checkpoints. ``effects`` tells the user what a run does otherwise from now on.
* ``data_files`` and ``secrets`` stand in for records that early runs lack, or must not have.
* ``exports`` and ``summaries`` complete what has left a run, and what it has reported.
* ``prompts`` finds out whether a run was trained in the chat template.

Nothing here imports torch. ``docs/developers/source.md`` says how to add a step.
"""

from thinwire.app.runs.migration.data_files import (
    confirm_files,
    is_vouched_for,
    recall_held_out,
)
from thinwire.app.runs.migration.folder import (
    copy_entries,
    create_entries,
    delete_earlier_files,
    has_outdated_model_files,
    has_own_model_layout,
    is_migrating,
    migrate_folder,
    needs_migration,
    note_model_effects,
    read_entries,
    read_saved_settings,
    read_settings,
    read_settings_file,
    renew_model_files,
    replace_entries,
    update_entries,
)
from thinwire.app.runs.migration.run_file import FORMAT, RUN_FILE
from thinwire.app.runs.migration.secrets import has_secrets, is_secret, remove_secrets
from thinwire.app.runs.migration.shards import (
    find_renaming,
    has_other_rules,
    has_recorded_data,
    migrate_manifest,
)

__all__ = [
    "FORMAT",
    "RUN_FILE",
    "confirm_files",
    "copy_entries",
    "create_entries",
    "delete_earlier_files",
    "find_renaming",
    "has_other_rules",
    "has_outdated_model_files",
    "has_own_model_layout",
    "has_recorded_data",
    "has_secrets",
    "is_migrating",
    "is_secret",
    "is_vouched_for",
    "migrate_folder",
    "migrate_manifest",
    "needs_migration",
    "note_model_effects",
    "read_entries",
    "read_saved_settings",
    "read_settings",
    "read_settings_file",
    "recall_held_out",
    "remove_secrets",
    "renew_model_files",
    "replace_entries",
    "update_entries",
]

"""Answers the questions that commands have about a run folder. It needs no torch."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import math
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from thinwire.app.config import by_name, plugins, spelling
from thinwire.app.config.config import KINDS, PRETRAINED, Config, ConfigError
from thinwire.app.config.spelling import KEPT
from thinwire.app.runs import migration
from thinwire.app.runs.migration.prompts import derive_chats
from thinwire.app.runs.migration.summaries import complete_summary
from thinwire.app.runs.run_info import RunInfo
from thinwire.utils.console.words import printable, shell_line
from thinwire.utils.disk import write_json

#: The run folder of a machine that has joined has this subfolder.
CLAIM = ".joined"


@dataclasses.dataclass(frozen=True)
class StoredRun:
    """A run as its folder on this machine has it, which docs/formats/run-folder.md describes.

    Each answer is read anew, since the run may be in progress. The folder need not exist.
    ``result.py`` finds the weights in it, and ``RunFolder`` is the view of a rank that trains.
    """

    folder: Path

    # How far the run has come

    @property
    def info(self) -> RunInfo:
        """The intact entries of ``run.json``. ``RunInfo.read`` refuses a damaged file instead."""
        return RunInfo.read_if_any(self.folder)

    @property
    def is_complete(self) -> bool:
        """Whether all steps are done, and this machine has the summary."""
        return self.summary_path.exists()

    @property
    def has_joined(self) -> bool:
        """Whether another machine has started the run."""
        return (self.folder / CLAIM).exists()

    @property
    def has_invited(self) -> bool:
        """Whether this machine has started the run for others to join."""
        return self.info.meeting is not None

    @property
    def is_result_elsewhere(self) -> bool:
        """Whether this machine has joined the run, and lacks its result."""
        return self.has_joined and not self.is_complete

    @property
    def is_unfinished(self) -> bool:
        """Whether ``--resume`` has steps or an export to do here."""
        if not self.info.run or self.has_joined:  # Only the starting machine resumes.
            return False
        try:
            values = self.read_values()
        except ConfigError:
            return False
        # A run removes export_to from its settings once the export is done.
        return bool(values.get("export_to")) or not self.is_complete

    @property
    def command(self) -> str:
        """The name of the command with which the run was last started."""
        noted = self.info.command
        if noted in ("finetune", "start", "train"):
            return noted
        return "start" if self.has_invited else "train"  # The usual one is not noted.

    @property
    def resume_command(self) -> str:
        """The command line that resumes the run as it was last started."""
        return shell_line("thinwire", self.command, "--resume", str(self.folder))

    # Whether it has been moved or copied

    @property
    def has_moved(self) -> bool:
        """Whether the run is not known to be at its recorded path, until ``copies.py`` has acted.

        Nothing tells a moved run from a copy, since the original may have moved too.
        """
        recorded = self.info.path
        try:
            return not (recorded and self.folder.samefile(recorded))
        except (OSError, ValueError):
            return True

    def list_shard_roots(self) -> list[Path]:
        """Return the other folders on this machine that may have shards of its checkpoints."""
        info = self.info
        roots = [Path(part) for part in info.parts]
        if not (info.path and self.has_moved):
            return roots
        # A folder inside or beside the run's may have been moved with it.
        moved = []
        for root in roots:
            with contextlib.suppress(ValueError):  # It is on another drive.
                moved.append((self.folder / os.path.relpath(root, info.path)).resolve())
        return [*filter(os.path.isdir, moved), *roots]

    @property
    def last_own_step(self) -> float:
        """The newest step whose shards are this run's. The original of a copy may have gone on."""
        info = self.info
        is_shared = bool(info.borrowed or (info.parts and self.has_moved))
        # A run that has diverged has forgotten its step.
        if not is_shared or (info.diverged and not info.committed):
            return math.inf
        return info.committed

    # Its summary

    @property
    def summary_path(self) -> Path:
        """The place of ``summary.json``, which only a complete run has."""
        return self.folder / "summary.json"

    def read_summary(self) -> Any:
        """Return the content of ``summary.json``. Raises OSError or ValueError."""
        return complete_summary(json.loads(self.summary_path.read_bytes()))

    def write_summary(self, summary: dict[str, Any]) -> None:
        """Write ``summary.json``, which marks the run as complete. Raises OSError."""
        write_json(self.summary_path, summary)

    def delete_summary(self) -> None:
        """Mark the run as incomplete, so that its last steps are repeated."""
        self.summary_path.unlink(missing_ok=True)

    # Its settings

    def read_config(self) -> Config:
        """Return the settings with which the run was last trained. Raises ConfigError."""
        return by_name.build(self._read_settings_file(""))

    def read_values(self, option: str = "") -> dict[str, Any]:
        """Return the settings with which the run is used now, by name. Raises ConfigError.

        Errors begin with the ``option`` that has named the folder.
        """
        values = self._read_settings_file(option)
        if values.get("compare"):
            what = "resume" if option else "evaluate"
            raise ConfigError(
                f"{option}{self.folder} holds compared runs; {what} one of them, as "
                f"{self.folder / 'compressed'}"
            )
        if self._replaces_base(values):
            values["model.path"] = str(self.folder / KEPT)
        if KINDS[values.get("model.kind", "gpt")] in PRETRAINED and self.kept_files:
            values[by_name.KEPT_FILES] = self.kept_files
        # The weights that the run has read count, whichever its settings name.
        commit = self.base_identity.get("commit")
        if isinstance(commit, str):
            values["model.commit"] = commit
        return values

    def _read_settings_file(self, option: str) -> dict[str, Any]:
        path = self.folder / spelling.CONFIG_FILE
        if not path.is_file():
            raise ConfigError(
                f"{option}{self.folder} is not a run folder: it has no {path.name}; name the "
                "--out folder of a run"
            )
        values = migration.read_settings(self.folder)
        if "plugin" in values:  # No command may come upon the code that a stranger has named.
            values["plugin"] = tuple(
                x for x in values["plugin"] if plugins.is_allowed(self.info.run, x)
            )
        return values

    def check_plugins(self, option: str = "", may_be_missing: bool = False) -> None:
        """Raise ConfigError if the run has a plugin that needs ``--plugin``.

        Errors begin with the ``option`` that has named the folder.
        """
        for file in migration.read_settings(self.folder).get("plugin", ()):
            subject = f"{option}{self.folder}: its plugin {printable(file)}"
            if not os.path.isfile(file):  # noqa: PTH113  The name may be too long for Path.
                if not may_be_missing:
                    raise ConfigError(f"{subject} is not there; name where it is with --plugin")
            elif not plugins.is_allowed(self.info.run, file):
                raise ConfigError(
                    f"{subject} is code, and you are not known to have made this run; read the "
                    "file, and name it with --plugin if you trust it"
                )

    def _replaces_base(self, values: Mapping[str, Any]) -> bool:
        """Return whether the base model is gone, and the run has all that it needs of it."""
        source = values.get("model.path")
        if source is None or values.get("lora.rank") is not None:
            return False
        info = self.info
        # Without a checkpoint, the run begins again with the weights of its base.
        if not (info.committed or info.diverged or self.has_joined):
            return False
        # A machine that has joined may have received only its stages.
        is_whole = Path(source).exists() and not Path(source, "thinwire-partial.json").exists()
        return not is_whole and self.kept_files is not None

    # Its model

    @property
    def base_identity(self) -> Mapping[str, Any]:
        """The recorded base. A machine that has only its stages knows it from its backup."""
        return self.info.base or RunInfo.read_if_any(self.folder / spelling.BACKUP).base

    @property
    def kept_files(self) -> str | None:
        """The folder with the run's configuration and tokenizer, once it has begun to train."""
        kept = self.folder.absolute() / KEPT
        return str(kept) if (kept / "config.json").is_file() else None

    def find_shard_root(self, config: Config) -> Path:
        """Return the folder into which this machine's ranks write their checkpoints."""
        return Path(config.checkpoint.dir or self.folder)

    def list_rank_blocks(self) -> list[int]:
        """Return the number of blocks that each rank has held, if the run has recorded that."""
        try:
            return [int(rank["blocks"]) for rank in self.info.machines["ranks"]]
        except (LookupError, TypeError, ValueError):  # The run has not begun.
            return []

    def count_blocks(self, config: Config) -> int:
        """Return the number of blocks of the run's model, or 0 if the run has not recorded it."""
        blocks = self.list_rank_blocks()
        # Each pipeline has all blocks. In elastic training, some may have been absent.
        return sum(blocks) * config.ranks // max(1, len(blocks))

    @property
    def is_asked_in_template(self) -> bool | None:
        """Whether a prompt goes into the chat template, as in training; None if that is unknown.

        ``generate``, the model card and the suggested commands all follow this.
        """
        info = self.info
        if info.chats is not None:
            return info.chats
        chats = derive_chats(self.folder, info.records, info.may_be_given("data.loss"))
        if chats is None and info.system:  # Only chats have a system prompt.
            return True
        return chats

    def read_classes(self) -> tuple[str, ...]:
        """Return the classes of the run's pretrained classifier, if its folder has them."""
        kept = self.folder / KEPT / "config.json"
        if not kept.is_file():
            return ()
        try:
            names = json.loads(kept.read_text(encoding="utf-8"))["id2label"]
            return tuple(str(names[str(place)]) for place in range(len(names)))
        except (OSError, ValueError, KeyError, TypeError):
            raise ConfigError(f"{kept} does not list the classes of the run") from None

    def find_export(self, values: Mapping[str, Any]) -> str | None:
        """Return where a resumed run exports to, also if it has done so before or has moved."""
        noted = self.info.export_to
        if noted != "":
            return None if noted is None else str(self.folder / noted)
        if values.get("export_to") is None:
            return None
        # The run has not begun. ``finetune`` names its export so.
        own = self.folder / ("adapter" if values.get("lora.rank") else "export")
        stored = Path(values["export_to"])
        # The folder above was the run's, but the run has moved or is resumed from another place.
        has_moved = stored.name == own.name and not stored.parent.exists()
        return str(own if has_moved else stored)

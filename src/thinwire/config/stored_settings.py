"""Reads the settings of a stored run, and answers questions about its folder."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from thinwire.config import by_name, spelling
from thinwire.config.config import Config, ConfigError
from thinwire.config.run_info import RunInfo
from thinwire.utils.console.words import shell_line

KEPT = "model"  # in the folder of a pretrained model's run: its configuration and tokenizer
IMAGES = ".images.json"  # A run keeps no copy of its images, but can name one that has changed.


def read_config(folder: Path) -> Config:
    """Return the settings with which the run in ``folder`` was last trained. Raises ConfigError."""
    return by_name.build(_read_file(folder))


def read_values(folder: Path, option: str = "") -> dict[str, Any]:
    """Return the settings with which the run in ``folder`` is used. ``option`` has named it."""
    values = _read_file(folder, option)
    if values.get("compare"):
        what = "resume" if option else "evaluate"
        raise ConfigError(
            f"{option}{folder} holds compared runs; {what} one of them, as {folder / 'compressed'}"
        )
    _find_model(folder, values)
    # Earlier releases have recorded the commit only in run.json.
    commit = read_base_identity(folder).get("commit")
    if isinstance(commit, str):
        values["model.commit"] = commit
    return values


def _read_file(folder: Path, option: str = "") -> dict[str, Any]:
    if not (folder / spelling.CONFIG_FILE).is_file():
        raise ConfigError(
            f"{option}{folder} is not a run folder: it has no {spelling.CONFIG_FILE}; name the "
            "--out folder of a run"
        )
    values = spelling.read_toml(folder / spelling.CONFIG_FILE)
    return complete_old_settings(values)


def complete_old_settings(values: dict[str, Any]) -> dict[str, Any]:
    """Complete the settings of a stored run with those that its release did not have."""
    if values.get("model.kind") == "causal-lm":
        # Sharing changes the rows that links have cached, and a bound changes their bits.
        values = {"pipeline.share_prefix": False, "plan.max_kl": None} | values
        values = {"data.estimate_lengths": True} | values
    if "data.rules" in values:
        return values
    # The first release had no data rules, and it summed tied gradients without compression.
    return {"data.rules": 1, "plan.tied": "raw"} | values


def has_learned_answers(config: Config, folder: Path) -> bool:
    """Return whether the run in ``folder`` was trained on the answers in chats."""
    return config.data.loss == "assistant" or RunInfo.read_if_any(folder).chats


def read_base_identity(folder: Path) -> Mapping[str, Any]:
    """Return the recorded base. A machine that has only its stages knows it from its backup."""
    return RunInfo.read_if_any(folder).base or RunInfo.read_if_any(folder / spelling.BACKUP).base


def read_command(folder: Path) -> str:
    """Return the name of the command with which the run in ``folder`` was last started."""
    noted = RunInfo.read_if_any(folder).command
    if noted in ("finetune", "start", "train"):
        return noted
    # Earlier releases did not note it. Only a run that other machines join has a key.
    return "start" if (folder / "key").exists() else "train"


def resume_command(folder: Path) -> str:
    """Return the command line that resumes the run in ``folder`` as it was last started."""
    return shell_line("thinwire", read_command(folder), "--resume", str(folder))


def is_unfinished(folder: Path) -> bool:
    """Return whether ``--resume`` has steps or an export to do in ``folder``."""
    # Only the starting machine resumes.
    if not RunInfo.read_if_any(folder).run or (folder / ".joined").exists():
        return False
    try:
        values = read_values(folder)
    except ConfigError:
        return False
    # A run removes export_to from its settings once the export is done.
    return bool(values.get("export_to")) or not (folder / "summary.json").exists()


def find_export(folder: Path, values: Mapping[str, Any]) -> str | None:
    """Return where a resumed run exports to, also if it has done so before or has moved."""
    noted = RunInfo.read_if_any(folder).export_to
    if noted != "":
        return None if noted is None else str(folder / noted)
    # The run has not begun, or it is one of an earlier release.
    own = folder / ("adapter" if values.get("lora.rank") else "export")  # as finetune names it
    if values.get("export_to") is None:
        return str(own) if is_early_export(own) else None
    stored = Path(values["export_to"])
    # The folder above was the run's, but the run has moved or is resumed from another place.
    has_moved = stored.name == own.name and not stored.parent.exists()
    return str(own if has_moved else stored)


def is_early_export(out: Path) -> bool:
    """Return whether a folder was exported by a release that did not record the run there."""
    try:
        card = (out / "README.md").read_bytes()
    except OSError:
        return False
    return b", trained with thinwire" in card and b"thinwire_run" not in card


def is_kept(source: str) -> bool:
    """Return whether ``source`` is the copy of a model's files in a run folder, without weights."""
    folder = Path(source)
    return folder.name == KEPT and (folder.parent / spelling.CONFIG_FILE).is_file()


def count_machines(config: Config) -> int:
    """Return the number of machines over which a stored run has spread one copy of its model."""
    if not config.machines:
        return 1
    return config.get_machine(config.ranks * config.parallel.tensor - 1) + 1


def read_classes(folder: Path) -> tuple[str, ...]:
    """Return the classes of a run's pretrained classifier, if its folder has them."""
    kept = folder / KEPT / "config.json"
    if not kept.is_file():
        return ()
    try:
        names = json.loads(kept.read_text(encoding="utf-8"))["id2label"]
        return tuple(str(names[str(place)]) for place in range(len(names)))
    except (OSError, ValueError, KeyError, TypeError):
        raise ConfigError(f"{kept} does not list the classes of the run") from None


def _find_model(folder: Path, values: dict[str, Any]) -> None:
    """If the base model is gone and the run has all weights, use the files in the run folder."""
    source = values.get("model.path")
    if source is None or values.get("lora.rank") is not None:
        return
    # A machine that has joined may have received only its stages.
    is_whole = Path(source).exists() and not Path(source, "thinwire-partial.json").exists()
    if not is_whole and (folder / KEPT / "config.json").is_file():
        values["model.path"] = str(folder / KEPT)


def check_plugins(where: str, files: Iterable[str]) -> None:
    """Refuse a run whose plugins have moved."""
    for file in files:
        if not Path(file).is_file():
            raise ConfigError(
                f"{where}: its plugin {file} is not there; name where it is with --plugin"
            )


def identify_loss(settings: Mapping[str, str]) -> tuple[str, ...]:
    """Return the name of a run's loss, "" for the ordinary one, and the settings that define it."""
    if settings.get("train.dpo") != "true":
        return ("",)
    # This loss is relative to the model that the run began with.
    names = ("model.path", "lora.adapter", "train.beta", "train.loss_type")
    return "DPO", *(settings.get(name, "") for name in names)

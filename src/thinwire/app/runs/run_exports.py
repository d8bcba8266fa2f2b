"""Leads from an export to the run that has written it, and from a run to its exported result."""

from __future__ import annotations

import contextlib
import difflib
import json
import os
import re
from pathlib import Path
from typing import Any

import xxhash

from thinwire.app.config.config import Config, ConfigError
from thinwire.app.config.model_kind import read_model_file
from thinwire.app.config.spelling import CONFIG_FILE
from thinwire.app.runs import stored_settings
from thinwire.app.runs.migration import RUN_FILE
from thinwire.app.runs.migration.exports import is_early_export
from thinwire.app.runs.run_info import RunInfo
from thinwire.app.runs.stored_run import StoredRun
from thinwire.utils import confinement
from thinwire.utils.console.errors import blame
from thinwire.utils.console.words import shell_line
from thinwire.utils.digest_cache import find_cache_folder

CARD = "README.md"
#: The entries of a model card's metadata are these names behind ``thinwire_``.
RECORDED = ("run", "step", "base_commit", "base_digest", "base_file", "merged_into", "held_in")


def read_card_metadata(source: str | Path) -> dict[str, Any]:
    """Return the ``RECORDED`` entries that an export has, without their prefix."""
    # The text behind the metadata may quote any system prompt.
    card = (read_model_file(str(source), CARD) or "").partition("\n---\n")[0]
    record = {}
    for name, text in re.findall(rf"^thinwire_({'|'.join(RECORDED)}): (.{{1,80}})$", card, re.M):
        with contextlib.suppress(ValueError):
            record[name] = json.loads(text)
    return record


def has_file(folder: Path, *names: str) -> bool:
    """Return whether a folder has one of these files. Its name may be any text that was typed."""
    return any(os.path.isfile(folder / name) for name in names)  # noqa: PTH113


def is_loadable(folder: Path) -> bool:
    """Return whether a folder has a model of transformers, or an adapter of PEFT."""
    return has_file(folder, "config.json", "adapter_config.json")


def find_owner(folder: Path) -> Path | None:
    """Return the run in whose folder ``folder`` is, if that run has exported it."""
    if not os.path.isdir(folder):  # noqa: PTH112  the name may be too long for Path
        return None
    run = folder.resolve().parent
    if run == folder.parent.resolve():  # Messages then spell it as the user has.
        run = folder.parent
    if not (confinement.is_allowed(run) and confinement.is_allowed(folder / CARD)):
        return None
    run_id = RunInfo.read_if_any(run).run
    is_own = (
        read_card_metadata(folder).get("run") == run_id
        or is_early_export(folder)
        or stored_settings.is_kept(str(folder))
    )
    return run if run_id and is_own else None


def remember_run(run: Path) -> None:
    """Note where a run is, so that an export outside its folder leads back to it."""
    note = _locate_note(RunInfo.read_if_any(run).run)
    # Without the note, the run's records are only not recognized.
    with contextlib.suppress(OSError):
        note.parent.mkdir(parents=True, exist_ok=True)
        note.write_bytes(os.fsencode(run.absolute()))


def _locate_note(run_id: object) -> Path:
    return find_cache_folder() / "runs" / xxhash.xxh3_64_hexdigest(repr(run_id).encode())


def _find_exporter(folder: Path) -> Path | None:
    """Return the run that has exported ``folder``, also to a place outside its own."""
    owner = find_owner(folder)
    if owner is not None or not is_loadable(folder):
        return owner
    run_id = read_card_metadata(folder).get("run")
    with contextlib.suppress(OSError):
        run = Path(os.fsdecode(_locate_note(run_id).read_bytes()))
        # Another machine's job may name any run of this user's.
        if confinement.is_allowed(run) and RunInfo.read_if_any(run).run == run_id:
            return run
    return None


def list_earlier_runs(config: Config, recorded: str = "") -> list[Path]:
    """Return the run whose result a run trains further, and that one's, while they exist.

    ``recorded`` is the id that a stored run has noted for the first of them.
    """
    runs: list[Path] = []
    with contextlib.suppress(ConfigError):  # The settings of an earlier run may be damaged.
        while True:
            earlier = _find_exporter(Path(config.lora.adapter or config.model.path or ""))
            if earlier is None or earlier.resolve() in map(Path.resolve, runs):
                break
            info = RunInfo.read_if_any(earlier)
            if recorded not in ("", info.run):
                break  # Another run has taken its folder.
            config = StoredRun(earlier).read_config()
            recorded = info.continues
            runs.append(earlier)
    return runs


def list_continued_runs(run: Path) -> list[Path]:
    """Return ``list_earlier_runs`` of a stored run."""
    with contextlib.suppress(ConfigError):
        runs = list_earlier_runs(StoredRun(run).read_config(), RunInfo.read_if_any(run).continues)
        return [earlier for earlier in runs if earlier.resolve() != run.resolve()]
    return []


def is_result(folder: Path, run: Path) -> bool:
    """Return whether a folder of a run stands for its result, and not for another step."""
    step = RunInfo.read_if_any(run).result_step
    return bool(read_card_metadata(folder).get("step", step) == step)


def find_run(folder: Path, needs_result: bool = False) -> Path:
    """Return the run that has exported ``folder``, or else that folder itself.

    Raises:
        ConfigError: It is a model without its run, or the caller ``needs_result`` of another step.
    """
    if has_file(folder, CONFIG_FILE, RUN_FILE):
        return folder
    run = find_owner(folder)
    if run is not None and needs_result and not is_result(folder, run):
        raise ConfigError(f"{folder} is not the result of its run; for that, name {run}")
    if run is None and is_loadable(folder):
        raise ConfigError(
            f"{folder} is not a run folder, nor an export inside one; name the --out folder of a "
            "run, or give this model to thinwire chat, generate, eval or finetune"
        )
    return run or folder


def find_model(source: str) -> str:
    """Return the model or the adapter that is meant by ``source``, which may be a run.

    Raises:
        ConfigError: A run has not exported its result, or ``source`` is a mistyped run.
    """
    check_spelling(source)
    named = Path(source)
    if is_loadable(named) and not stored_settings.is_kept(source):
        return source
    run = find_run(named, needs_result=True)
    if not has_file(run, CONFIG_FILE):
        return source
    values = StoredRun(run).read_values()
    form = "adapter" if values.get("lora.rank") else "hf"
    run_id = RunInfo.read(run).run
    own = StoredRun(run).find_export(values)
    for folder in filter(is_loadable, map(Path, filter(None, [own, run / f"export-{form}"]))):
        is_own = read_card_metadata(folder).get("run", run_id) == run_id
        if is_own and is_result(folder, run):
            remember_run(run)
            return str(folder)
    export = shell_line("thinwire", "export", str(run), "--to", form)
    raise ConfigError(f"{run} has not exported its present result; first type: {export}")


def check_spelling(source: str, may_be_bare: bool = True) -> None:
    """Raise ConfigError if ``source`` is missing among runs, before the hub is asked for it.

    Unless it ``may_be_bare``, an id without an owner is refused if it resembles a run.
    """
    folder = Path(source)
    with blame(source, OSError):
        if folder.exists():
            return
    runs = list_runs(folder.parent)
    near = difflib.get_close_matches(folder.name, runs, 1)
    is_among_runs = runs or folder.parent.name == "runs" or has_file(folder.parent, RUN_FILE)
    if is_among_runs if len(folder.parts) > 1 else (near and not may_be_bare):
        hint = f"; did you mean '{folder.with_name(near[0])}'?" if near else ""
        raise ConfigError(f"there is no folder {source}{hint}")


def list_runs(parent: Path) -> list[str]:
    """Return the names of the runs in a folder, which may be any text that was typed."""
    files = parent.glob(f"*/{RUN_FILE}") if os.path.isdir(parent) else ()  # noqa: PTH112
    return sorted(file.parent.name for file in files)

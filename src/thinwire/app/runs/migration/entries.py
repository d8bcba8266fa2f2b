"""The steps that bring the entries of a ``run.json`` without a format number to today's form.

Each returns the entries that it adds or replaces. Today's code may have added entries to such a
file, so a step changes nothing that is in today's form already.
"""

from __future__ import annotations

import contextlib
import dataclasses
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from thinwire.app.config.choices import Arrangement, Recipe
from thinwire.app.config.field import Role
from thinwire.app.config.given import Given
from thinwire.app.config.spelling import CONFIG_FILE, read_tables
from thinwire.app.runs.migration.exports import is_early_export
from thinwire.app.runs.migration.secrets import KEY_FILE
from thinwire.app.runs.migration.settings import REMOVED

Entries = dict[str, Any]

#: Every run has had these filled in, so nothing shows whether it was given them.
_FILLED_IN = (
    *("nproc", "nprocs", "pipeline.stages", "pipeline.stages_per_rank"),
    *("pipeline.schedule", "pipeline.first_ahead"),
)
#: The forward and the backward scheme that the releases up to 3cc7fdf6 took by default.
_DEFAULT_BUDGETS = re.compile(
    r"(predicted\(entropy:[\d.]+|delta\(entropy:[\d.]+,first=entropy:[\d.]+,second=entropy:[\d.]+)"
    r",by=(token,weighted|mean)\) tokenwise:[\d.]+"
)
_DAMAGE = (AttributeError, LookupError, TypeError, ValueError, OSError, RecursionError)


def migrate_entries(stored: Entries, folder: Path) -> Entries:
    """Return the entries of the run in ``folder`` after all steps."""
    entries = dict(stored)
    for step in _STEPS:
        with contextlib.suppress(*_DAMAGE):  # Whoever needs a damaged entry reports it.
            entries |= step(entries, folder)
    entries.pop("layout", None)
    return entries


def drop_removed_settings(entries: Entries, folder: Path) -> Entries:
    """A run that began from a stored ``config.toml`` was given settings that are gone."""
    names = entries.keys() & {"given", "arrange"}
    return {name: _remove_settings(entries[name]) for name in names}


def _remove_settings(value: Any) -> Any:
    if not isinstance(value, dict):
        return value
    return {name: _remove_settings(x) for name, x in value.items() if name not in REMOVED}


def note_meeting(entries: Entries, folder: Path) -> Entries:
    """Up to a89ab461, only the file with its key told that others could join a run."""
    has_invited = entries.get("meeting") is None and (folder / KEY_FILE).exists()
    return {"meeting": {}} if has_invited else {}


def note_export(entries: Entries, folder: Path) -> Entries:
    """Up to a89ab461, a run forgot the place of its export once it had written that."""
    if "export_to" in entries:
        return {}
    tables = read_tables(folder / CONFIG_FILE)
    name = "adapter" if tables.get("lora", {}).get("rank") else "export"
    is_done = "export_to" not in tables and is_early_export(folder / name)
    return {"export_to": name} if is_done else {}


def note_files_digest(entries: Entries, folder: Path) -> Entries:
    """2b6fd98b has the digest of the data only at the start of the file of held-out records."""
    if entries.get("files_sha256"):
        return {}
    with (folder / ".held-out.json").open("rb") as file:
        match = re.match(rb'\{"sha256": "([0-9a-f]+)"', file.read(100))
    return {"files_sha256": match[1].decode()} if match else {}


def note_dtypes(entries: Entries, folder: Path) -> Entries:
    """Early tables of machines do not say in which dtype each rank has computed."""
    machines = entries["machines"]
    ranks = [{"dtype": "an unknown dtype", **rank} for rank in machines["ranks"]]
    return {"machines": machines | {"ranks": ranks}}


def split_layout(entries: Entries, folder: Path) -> Entries:
    """Up to 3cc7fdf6, a run stored a mixture of given and chosen settings.

    They become its ``given`` and its ``home``. All count as given, except the default budgets and
    the settings that every run has had filled in.
    """
    if entries.get("given") is not None:
        return {}
    layout = entries.get("layout") or {
        **entries["arrange"],
        "settings": entries["arrange"]["values"],
    }
    chosen = Arrangement.from_settings(layout["settings"])
    chosen = chosen.select(Role.PLACEMENT | Role.MEMORY | Role.TRAFFIC)
    home = Arrangement()
    arrange = _name_arrange(layout)
    if layout.get("processes"):
        home = chosen.place_on(dict(enumerate(layout["processes"])))
        home = dataclasses.replace(home, order=layout["homes"])
        arrange = "none"
    if _DEFAULT_BUDGETS.fullmatch(f"{chosen.forward} {chosen.backward}"):
        chosen = chosen.select(~Role.CODECS)
    given = Given(chosen.settings, arrange=arrange).drop(_FILLED_IN)
    # It decides how a run is asked. Nothing shows that such a run has chosen it by itself.
    if read_tables(folder / CONFIG_FILE).get("data", {}).get("loss") == "completion":
        given = Given({**given, "data.loss": "completion"}, arrange=arrange)
    return {"given": dataclasses.asdict(given), "home": dataclasses.asdict(home)}


def split_request(entries: Entries, folder: Path) -> Entries:
    """Up to 3cc7fdf6, the request to measure the machines had all its settings as one."""
    stored = entries["arrange"]
    given = Given(arrange=_name_arrange(stored)).add(stored["values"])
    recipe = vars(Recipe.from_settings(given)) | {"reasons": stored["lines"]}
    recipe |= {name: stored[name] for name in ("prefers_bf16", "fewer_targets") if name in stored}
    if stored.get("open_batch"):
        _, recipe["samples"], *_, sets_eval_steps = stored["open_batch"]
        chosen = ["train.batch", "train.eval_steps"] if sets_eval_steps else ["train.batch"]
        given = given.drop(chosen)
    return {"arrange": {"given": vars(given), "recipe": recipe, "arrangement": {}}}


def _name_arrange(stored: Mapping[str, Any]) -> str:
    return "all" if stored.get("uses_all") else "auto"


_STEPS = (
    drop_removed_settings,
    note_meeting,
    note_export,
    note_files_digest,
    note_dtypes,
    split_layout,
    split_request,
)

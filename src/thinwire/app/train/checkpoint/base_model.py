"""Records which base model a run has begun with, and refuses another one, later or elsewhere."""

from __future__ import annotations

import dataclasses
import socket
from pathlib import Path
from typing import Any

from thinwire import ranks
from thinwire.app.config.config import KINDS, PRETRAINED, Config, ConfigError, ResolvedConfig
from thinwire.app.config.model_kind import read_model_json
from thinwire.app.planning.waiting import wait_for_all_ranks
from thinwire.app.runs import run_exports
from thinwire.app.runs.base_config import find_differing_entry
from thinwire.app.runs.run_info import STAND_IN, RunInfo
from thinwire.app.runs.stored_run import StoredRun
from thinwire.app.runs.stored_settings import is_kept
from thinwire.app.train.place import RankPlace
from thinwire.utils.console.screen import notify
from thinwire.utils.console.words import printable


def use_kept_files(config: ResolvedConfig, folder: Path) -> ResolvedConfig:
    """Return the settings with the model's files in ``folder``, if the run has kept them by now.

    The ranks of a new run are started again after a failure, with the settings of its start.
    """
    if config.model.kept or KINDS[config.model.kind] not in PRETRAINED:
        return config
    model = dataclasses.replace(config.model, kept=StoredRun(folder).kept_files)
    return ResolvedConfig.freeze(config, model=model)


def record_or_check_base(config: Config, folder: Path) -> None:
    """Record the base of a run that begins, and check that of one that is resumed."""
    from thinwire.app.tasks.pretrained.base_model import provenance

    run_info = RunInfo.read(folder)
    # Once a run has trained, nothing shows that the present weights are those that it began with.
    if run_info.base or run_info.committed:
        check_base_unchanged(config, folder)
    elif _has_full_base_model(config):
        base = provenance.describe_base(config.model.source)
        RunInfo.update(folder, base=base, continues=_identify_continued_run(config))


def _identify_continued_run(config: Config) -> str:
    """Return the id of the run whose export a new run begins with, or "" if there is none."""
    source = Path(config.lora.adapter or config.model.source)
    if not run_exports.is_loadable(source):  # It is on the hub.
        return ""
    owner = run_exports.find_owner(source)  # Its card may have been edited.
    if owner is not None:
        return RunInfo.read_if_any(owner).run
    return str(run_exports.read_card_metadata(source).get("run") or "")


def check_base_unchanged(config: Config, folder: Path) -> None:
    """Raise ConfigError if the run in ``folder`` needs other weights than its base has now."""
    if _needs_base_weights(config, StoredRun(folder).info):
        _check_recorded_base(config, folder)


def describe_changed_base(config: Config, folder: Path) -> str | None:
    """Return how the base of a run of all weights has changed, which only its score depends on."""
    if config.lora.rank is None and _has_full_base_model(config):
        try:
            _check_recorded_base(config, folder)
        except ConfigError as error:
            return str(error)
    return None


def _check_recorded_base(config: Config, folder: Path) -> None:
    from thinwire.app.tasks.pretrained.base_model import provenance

    run = StoredRun(folder)
    recorded = run.base_identity
    # A machine that has joined may have recorded nothing, but the starting one checks the run.
    if recorded or not (run.has_joined or run.info.run == STAND_IN):
        provenance.check_weights_file(config.model.source, recorded, str(folder))
    provenance.check_base(config.model.source, recorded, str(folder))


def check_machines_agree(config: Config, folder: Path | None, place: RankPlace) -> None:
    """Raise ConfigError on all ranks if two machines have different base models (collective).

    ``folder`` is that of a stored run.
    """
    if KINDS[config.model.kind] not in PRETRAINED or place.local_world_size == place.world_size:
        return
    # A machine that joins compares the files or the commit of its weights before it is let in.
    is_joined = bool(config.machines) and config.address is None
    report = {"host": socket.gethostname(), "is_kept": config.model.kept is not None}
    report |= {"config": read_model_json(config.model.files)}
    if not is_joined:
        with wait_for_all_ranks(config.pipeline.first_deadline):  # A digest may take minutes.
            report |= _identify_weights(config, folder, place)
    first, *others = ranks.gather_json(report)
    for rank, other in enumerate(others, 1):
        name = f"rank {rank}"
        first_name = "rank 0"
        if other["host"] != first["host"]:
            name = printable(other["host"])
            first_name = printable(first["host"])
        difference = _describe_difference(first, other)
        if difference:
            raise ConfigError(
                f"{name} has another model than {first_name}: {printable(difference)}; give all "
                "machines the same one"
            )
        kinds = {kind for x in (first, other) for kind in ("commit", "digest") if kind in x}
        if len(kinds) > 1 and place.rank == 0:
            notify(
                f"note: the weights on {name} and {first_name} can't be compared, since only one "
                "of them takes the model from the hub"
            )


def _identify_weights(config: Config, folder: Path | None, place: RankPlace) -> dict[str, Any]:
    """Return the commit or the digest of the base on one rank of each machine that reads it."""
    from thinwire.app.tasks.pretrained.base_model import provenance

    run_info = RunInfo() if folder is None else RunInfo.read_if_any(folder)
    if place.rank % place.local_world_size or not _needs_base_weights(config, run_info):
        return {}
    return provenance.describe_base(config.model.source, run_info.base)


def _describe_difference(first: dict[str, Any], other: dict[str, Any]) -> str:
    """Return how the models in the reports of two ranks differ, or "" if they do not."""
    shared = first.keys() & other.keys()
    if "commit" in shared and first["commit"] != other["commit"]:
        return f"it is at commit {other['commit'][:8]} instead of {first['commit'][:8]}"
    if "commit" in shared and first["file"] != other["file"]:
        return f"it reads {other['file']} instead of {first['file']}"
    if "digest" in shared and first["digest"] != other["digest"]:
        return "its weights differ"
    is_changed_by_run = first["is_kept"] or other["is_kept"]
    entry = find_differing_entry(first["config"], other["config"], is_changed_by_run)
    return entry and f"its config.json differs in {entry}"


def _needs_base_weights(config: Config, run_info: RunInfo) -> bool:
    """Return whether a run reads the weights of its base, and this machine has all of them."""
    # Without adapters, all weights come from the run's checkpoint, once it has one.
    is_read = config.lora.rank is not None or not run_info.committed
    return is_read and _has_full_base_model(config)


def _has_full_base_model(config: Config) -> bool:
    """Return whether this machine has all weights of a pretrained model."""
    if KINDS[config.model.kind] not in PRETRAINED or is_kept(config.model.source):
        return False
    from thinwire.models.files import Files

    return not Files(config.model.source).partial

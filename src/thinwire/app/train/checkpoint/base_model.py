"""Records which base model a run has begun with, and refuses another one later."""

from __future__ import annotations

from pathlib import Path

from thinwire.app.config.config import KINDS, PRETRAINED, Config
from thinwire.app.runs.run_info import RunInfo
from thinwire.app.runs.stored_run import StoredRun
from thinwire.app.runs.stored_settings import is_kept


def record_or_check_base(config: Config, folder: Path) -> None:
    """Record the base of a run that begins, and check that of one that is resumed."""
    from thinwire.app.tasks.pretrained.base_model import provenance

    run_info = RunInfo.read(folder)
    # Runs of earlier releases have checkpoints, but have recorded no base.
    if run_info.base or run_info.committed:
        check_base_unchanged(config, folder)
    elif _has_full_base_model(config):
        RunInfo.update(folder, base=provenance.identify_model(config.model.source))


def check_base_unchanged(config: Config, folder: Path) -> None:
    """Raise ConfigError if the adapters of the run in ``folder`` were trained on other weights."""
    from thinwire.app.tasks.pretrained.base_model import provenance

    # Without adapters, all weights come from the run's checkpoint.
    if config.lora.rank is not None and _has_full_base_model(config):
        provenance.check_base(config.model.source, StoredRun(folder).base_identity, str(folder))


def _has_full_base_model(config: Config) -> bool:
    """Return whether this machine has all weights of a pretrained model."""
    if KINDS[config.model.kind] not in PRETRAINED or is_kept(config.model.source):
        return False
    from thinwire.models.files import Files

    return not Files(config.model.source).partial

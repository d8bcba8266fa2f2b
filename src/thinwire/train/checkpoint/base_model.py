"""Records which base model a run has begun with, and refuses another one later."""

from __future__ import annotations

from pathlib import Path

from thinwire.config.config import KINDS, PRETRAINED, Config
from thinwire.config.resumed_settings import is_kept
from thinwire.train.checkpoint import run_folder


def record(config: Config, folder: Path) -> None:
    """Record the base of a run that begins, and check that of one that is resumed."""
    from thinwire.tasks.pretrained import provenance

    facts = run_folder.read(folder)
    if "base" in facts or facts.get("committed"):  # Runs of earlier releases have recorded none.
        check(config, folder)
    elif _has_base(config):
        run_folder.note(folder, base=provenance.identity(config.model.source))


def check(config: Config, folder: Path) -> None:
    """Raise ConfigError if the adapters of the run in ``folder`` were trained on other weights."""
    from thinwire.tasks.pretrained import provenance

    # Without adapters, all weights come from the run's checkpoint.
    if config.lora.rank is not None and _has_base(config):
        provenance.check(config.model.source, run_folder.read(folder).get("base", {}), str(folder))


def _has_base(config: Config) -> bool:
    """Return whether this machine has all weights of a pretrained model."""
    if KINDS[config.model.kind] not in PRETRAINED or is_kept(config.model.source):
        return False
    from thinwire.models.files import Files

    return not Files(config.model.source).partial

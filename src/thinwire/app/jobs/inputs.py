"""Reads the data and the model of a run before its ranks start, and chooses the plan for them.

Nothing here imports torch before it is called.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from thinwire.app.config.config import Config, ConfigError, ResolvedConfig
from thinwire.app.planning.resolve.replication import check_replicas
from thinwire.app.runs.run_info import RunInfo
from thinwire.app.tasks.base import Data, TooFewBlocks, Undivided, share_models
from thinwire.utils.console.screen import console, waiting
from thinwire.utils.errors import is_caused_by


def check_inputs(config: Config, scratch: Path) -> Config:
    """Refuse bad data or a bad model, and return the settings with which machines are measured.

    The weights are not needed, since the configuration alone tells whether a run fits.
    """
    from thinwire.app.planning.resolve.choosing import pin_chat_settings
    from thinwire.app.planning.resolve.images import check_image_settings
    from thinwire.app.planning.resolve.placement import to_data_parallel
    from thinwire.app.tasks.registry import task_of

    try:
        config, data = _load_data(config, scratch, None, lambda line: None)
    except TooFewBlocks:  # Machines can also be measured as replicas, for any arrangement.
        config, data = _load_data(to_data_parallel(config.draft()), scratch, None, lambda _: None)
    check_image_settings(config, data)
    task_of(config).check_model(config, data)
    # A machine in another time zone would write another date into the chats.
    return pin_chat_settings(config, data)


@share_models()
def resolve_plan(
    config: ResolvedConfig, scratch: Path, resume_dir: Path | None = None, is_first: bool = True
) -> ResolvedConfig:
    """Read the data, and choose the plan that suits it.

    Args:
        config: The run's settings.
        scratch: A temporary folder, in which the workers may find what has been read.
        resume_dir: The folder of the run, if it is resumed.
        is_first: Whether this machine has the first ranks, and shows the choices.
    """
    from thinwire.app.planning.estimate import memory
    from thinwire.app.planning.resolve.choosing import choose_defaults
    from thinwire.app.planning.resolve.images import suit_images
    from thinwire.app.tasks.registry import task_of
    from thinwire.app.train.checkpoint import run_data
    from thinwire.app.train.report import overview
    from thinwire.models.files import NoWeights

    lines: list[str] = []
    source = f" and {config.model.path}" if config.model.path else ""
    if resume_dir is not None:
        RunInfo.read(resume_dir)
    estimate = memory.precheck_memory(config) if is_first and resume_dir is None else None
    try:
        with waiting(console(config.json, quiet=not is_first), f"reading the data{source} …"):
            draft, data = _load_data(config, scratch, resume_dir, lines.append)
            config = choose_defaults(suit_images(draft, data), data, lines.append)
            task_of(config).check_weights(config)
    except ConfigError as error:
        if resume_dir is not None:
            run_data.check_data_paths(config)
        if estimate and is_caused_by(error, NoWeights):
            raise ConfigError(f"{error}; by its configuration, {estimate}") from None
        raise
    if resume_dir is not None:
        run_data.check_data_unchanged(config, data, resume_dir)
    for line in lines:
        overview.make_line_printer(config, quiet=not is_first)(line)
    return config


def _load_data(
    config: Config, scratch: Path, resume_dir: Path | None, report: Callable[[str], None]
) -> tuple[Config, Data]:
    """Load the data. A model that can't be cut becomes a replica in each process of a new run."""
    from thinwire.app.planning.resolve.placement import to_data_parallel
    from thinwire.app.train.checkpoint.earlier_samples import load_run_data

    try:
        config, data = load_run_data(config.draft(), resume_dir, scratch)
    except Undivided as error:
        if resume_dir is not None or config.parallel.elastic:  # whose replicas have been counted
            raise
        report(f"{error.cause}: each process has the whole model")
        config = to_data_parallel(config.draft())
        check_replicas(config)
        config, data = load_run_data(config, None, scratch)
    if data.unused_images and resume_dir is None:
        raise ConfigError(data.unused_images)
    return config, data

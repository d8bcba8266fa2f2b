"""Composes the settings of a resumed run, which may change what does not affect its training.

They have the same three sources as those of a new run. The ``Given`` is that of the run's earlier
commands with the present one, the ``Recipe`` is stored, and ``kept_layout`` finds the
``Arrangement``.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from thinwire.app.config import by_name, chat_template, plugins, quantities
from thinwire.app.config.by_name import Setting
from thinwire.app.config.choices import Recipe, compose
from thinwire.app.config.config import BY_EPOCHS, Config, ConfigError, PlanConfig
from thinwire.app.config.field import Role
from thinwire.app.config.given import Given
from thinwire.app.planning.arrange.rearranging import read_given
from thinwire.app.planning.resolve.kept_layout import keep_layout
from thinwire.app.runs.stored_run import StoredRun
from thinwire.utils.console import words
from thinwire.utils.spec import respell_spec

#: All settings of these sections may change.
_SECTIONS = ("pipeline", "link", "parallel", "plan", "checkpoint")
_REFERENCES = ("ref.budget", "ref.disk")
#: These settings of ``parallel`` need several replicas.
_OF_REPLICAS = ("elastic", "sync_every", "sync_seconds", "keep_going")


def load_to_resume(
    folder: Path,
    typed: Mapping[str, Any],
    world_size: int | None = None,
    log: Callable[[str], None] | None = None,
) -> Config:
    """Return the settings with which the run in ``folder`` is resumed, for ``resolve`` to complete.

    Args:
        folder: The run's folder.
        typed: The settings on the present command line, by their dotted names.
        world_size: The number of processes that torchrun has started, if it has.
        log: Is given a line on earlier options that do not go with the typed ones.

    Raises:
        ConfigError: A typed setting would change what is trained.
    """
    run = StoredRun(folder)
    stored = run.read_values("--resume ")
    stored["export_to"] = run.find_export(stored)
    before = by_name.build(stored)
    typed = _check_typed_settings(folder, before, typed)
    given = _read_earlier_given(folder, before).add(typed)
    values = by_name.to_values(before)
    for name in _list_superseded(given):
        values.pop(name, None)
        given = given.drop({name} - {*typed})
    values |= typed
    recipe = Recipe(others=by_name.select(values, ~Role.ARRANGEMENT))
    # Only a built model knows its blocks otherwise, and building it takes seconds.
    max_stages = run.count_blocks(before) or math.inf
    arrangement, withdrawn = keep_layout(before, given, recipe, values, world_size, max_stages)
    if withdrawn and log is not None:
        options = [f"--{name.replace('_', '-')} {words.typed(given[name])}" for name in withdrawn]
        log(f"note: the new layout has no place for the run's earlier {words.listed(options)}")
    return compose(given.drop(withdrawn), recipe, arrangement)


def _check_typed_settings(
    folder: Path, before: Config, typed: Mapping[str, Any]
) -> Mapping[str, Any]:
    """Refuse settings that a run must keep. Returns them with the text of a template's file."""
    if "out" in typed:
        raise ConfigError(f"--out doesn't go with --resume: the run stays in {folder}")
    if "plugin" not in typed:
        StoredRun(folder).check_plugins("--resume ")
    template = typed.get("data.chat_template")
    if template is not None:
        if chat_template.read(template) != before.data.chat_template:
            raise ConfigError(
                f"--data.chat-template is not the template of the run in {folder}, which can't "
                "change; leave it out, or begin a new run"
            )
        typed = {**typed, "data.chat_template": before.data.chat_template}
    now = by_name.build({**by_name.to_values(before), **typed})
    for entry in iter_forbidden_changes(before, now):
        raise ConfigError(
            f"--{entry.name} can't change in a resumed run, where it is "
            f"{words.typed(entry.get_value(before))}; begin a new run for that"
        )
    return typed


def _read_earlier_given(folder: Path, before: Config) -> Given:
    """Return what the earlier commands of a run have given."""
    given, _ = read_given(folder, before)
    # The file may be damaged.
    given = given.drop({*given} - {entry.name for entry in by_name.iter_settings()})
    # Naming a codec lifts the bound on its harm. The stored settings have the result of that.
    given = given.drop(["plan.forward", "plan.edges"])
    if before.machines and "link.rate" in given:
        # On a real network, only a rate that was typed is emulated. The run has settled that.
        given = replace(given, typed=["link.rate"])
    return given


def _list_superseded(given: Given) -> list[str]:
    """Return the stored settings that would keep a typed one from taking effect."""
    typed = given.select_typed()
    names = []
    if "train.epochs" in typed:
        names.append("train.steps")
    if "pipeline.microbatch_tokens" in typed:
        names.append("pipeline.microbatches")
    if typed.get("parallel.data") == 1:
        names += [f"parallel.{name}" for name in _OF_REPLICAS]
    # Unless it is given, ``keep_references`` follows from the other two.
    is_outdated = "checkpoint.every" in typed and "checkpoint.keep_references" not in given
    if is_outdated or typed.get("checkpoint.copy_references") == "always":
        names.append("checkpoint.keep_references")
    return names


def iter_forbidden_changes(before: Config, now: Config) -> Iterator[Setting]:
    """Yield the settings that differ although a resumed run must keep them."""
    for entry in by_name.iter_settings():
        free = entry.resumable or entry.name.partition(".")[0] in _SECTIONS
        free &= entry.name != "plan.merge"  # which is a part of the model
        if entry.name == "data.validation":  # a path is as free as data.path
            free = bool(before.data.validation_path and now.data.validation_path)
        if entry.name == "data.encoding":  # Earlier releases have guessed it, and stored none.
            free = before.data.encoding is None
        if free or entry.name == "out" or entry.get_value(before) == entry.get_value(now):
            continue
        if entry.name == "train.optimizer" and _is_same_optimizer(before, now):
            continue
        if entry.name not in _REFERENCES or not _may_change(before, entry, now.plugin):
            yield entry


def _is_same_optimizer(before: Config, now: Config) -> bool:
    """Return whether two spellings name the same optimizer. This imports torch."""
    plugins.load_all([file for file in now.plugin if Path(file).is_file()], quiet=True)
    from thinwire.optim import optimizer

    stored = respell_spec(before.train.optimizer, optimizer)
    return stored == respell_spec(now.train.optimizer, optimizer)


def _may_change(before: Config, entry: Setting, files: Sequence[str]) -> bool:
    """Return whether a limit on references may change.

    The disk limit decides how many samples are cached. The RAM limit does so only without a disk.
    """
    disk = before.ref.disk
    if not _caches_samples(before.plan, files):
        return True
    ram_alone = disk is not None and quantities.parse_size(disk, "--ref.disk") == 0
    return entry.name == "ref.budget" and not ram_alone


def _caches_samples(plan: PlanConfig, files: Sequence[str]) -> bool:
    """Return whether links cache samples. This imports torch."""
    plugins.load_all([file for file in files if Path(file).is_file()], quiet=True)
    import thinwire as tw

    named = [spec for spec in (plan.forward, plan.backward) if spec not in (BY_EPOCHS, "off")]
    try:
        return any(tw.scheme(spec).keyed is not None for spec in named)
    except tw.SpecError:  # a missing plugin, which the caller reports next
        return False

"""``thinwire export`` and ``--export-to``: write a trained model as other libraries read it."""

from __future__ import annotations

import dataclasses
import os
from pathlib import Path

import torch
from safetensors import safe_open
from safetensors.torch import load, save_file
from torch import Tensor

import thinwire as tw
from thinwire.console import plugins
from thinwire.console.screen import console, say, waiting
from thinwire.train.commands import inspect as inspection
from thinwire.train.commands import publish
from thinwire.train.folder import checkpoint_part, metrics
from thinwire.train.folder.new_folder import writing
from thinwire.train.folder.weights import MODEL_FILE
from thinwire.train.report import loggers
from thinwire.train.run import ranks
from thinwire.train.run.build import RankPlace
from thinwire.train.run.run_folder import RunFolder
from thinwire.train.saved import resume
from thinwire.train.saved.latest import choose, replica_size
from thinwire.train.settings import by_name, resumed_settings, spelling
from thinwire.train.settings.config import KINDS, VISION, Config, ConfigError
from thinwire.train.settings.plans import OFF, forward_text
from thinwire.train.tasks.registry import task_of


def export(config: Config, folder: Path, form: str, out: Path) -> int:
    """Write the model of the run in ``folder`` into the new folder ``out``; returns the exit code.

    Raises ConfigError if it can't be exported; nothing is written then.
    """
    plugins.load(config.plugin)
    parts = first_replica(folder)
    check_targets(config)
    _write(config, folder, read(parts), parts[0].manifest["step"], form, out)
    return 0


def check_targets(config: Config) -> None:
    """Raise ConfigError if ``--log``, ``--export-to`` or ``--push`` would fail later in a run."""
    loggers.requested(config)
    if config.export_to is not None:
        out = Path(config.export_to).absolute()
        if os.path.lexists(out) or Path(config.out or "runs").absolute().is_relative_to(out):
            raise ConfigError(
                f"--export-to {config.export_to} is taken; name a new folder, or none"
            )
        parent = next(path for path in out.parents if os.path.lexists(path))
        if not parent.is_dir() or not os.access(parent, os.W_OK):
            raise ConfigError(f"--export-to {config.export_to}: can't make a folder in {parent}")
    if config.push is not None:
        publish.check_push(config.push)


def export_at_end(config: Config, place: RankPlace, home: RunFolder) -> None:
    """Bring the model of a complete run to rank 0, which writes it to ``export_to``
    (collective)."""
    choice, _ = choose(home, place.rank, place.world_size)
    assert choice is not None
    parts = resume.first_replica(choice)
    holders = ranks.gather_json([*parts])
    weights = read([*parts.values()]) if place.rank == 0 else {}
    for writer in sorted({writer for held in holders for writer in held} - {*holders[0]}):
        sender = next(rank for rank, held in enumerate(holders) if writer in held)
        if place.rank == sender:
            ranks.send_bytes((parts[writer].folder / MODEL_FILE).read_bytes(), 0)
        elif place.rank == 0:
            weights |= load(ranks.receive_bytes(sender))
    if place.rank == 0:
        whole = "safetensors" if KINDS[config.model.kind] == VISION else "hf"
        form, out = "adapter" if config.lora.rank else whole, Path(str(config.export_to))
        alone = resumed_settings.evaluated(home.folder, {"push": config.push, "json": config.json})
        _write(alone, home.folder, weights, choice.key.step, form, out)
    if home.local_rank == 0:  # which is done: to repeat the run, or make it longer, uploads nothing
        metrics.write_config(home.folder, dataclasses.replace(config, export_to=None, push=None))


def _write(
    config: Config, folder: Path, weights: dict[str, Tensor], step: int, form: str, out: Path
) -> None:
    screen = console(config.json)
    with writing(out) as temporary, waiting(screen, "writing the model …"):
        if form == "safetensors":
            save_file(weights, temporary / MODEL_FILE, metadata={"format": "pt"})
        else:
            task_of(config).export(config, weights, form, folder, temporary)
            publish.move_base(temporary, out)
        as_trained = by_name.build(spelling.read_toml(folder / spelling.CONFIG_FILE))
        publish.write_card(as_trained, form, step, temporary)
    values = sum(tensor.numel() for tensor in weights.values())
    merged = ", merged into their base" if form == "hf" and config.lora.rank else ""
    say(
        screen,
        f"step {step} of {folder}: {values:,} values in {len(weights)} tensors{merged}, in {out}",
        whole=True,
    )
    plan = config.plan
    if config.num_stages > 1 and (
        plan.merge or (plan.forward != OFF and tw.scheme(plan.forward).sparse)
    ):
        say(
            console(True),
            f"note: it was trained with {forward_text(plan)}, and may do worse without; see "
            "thinwire compensate",
        )
    if config.push is not None:
        say(screen, f"uploaded to {publish.push(out, config.push)}", whole=True)


def read(parts: list[checkpoint_part.CheckpointPart]) -> dict[str, Tensor]:
    """Read all weights of a checkpoint, by name."""
    tensors: dict[str, torch.Tensor] = {}
    for part in parts:
        with safe_open(part.folder / MODEL_FILE, framework="pt") as file:
            tensors |= {name: file.get_tensor(name) for name in part.manifest["weights"]["names"]}
    return tensors


def first_replica(folder: Path) -> list[checkpoint_part.CheckpointPart]:
    """Return the parts of the newest checkpoint that make up one model; raises ConfigError unless
    all are on this machine."""
    parts = inspection.newest_parts(folder)
    if not parts:
        raise ConfigError(
            f"{folder} has no complete checkpoint on this machine; copy the folders rank-… of the "
            "others here, or let the run save one"
        )
    return parts[: replica_size(parts[0])]

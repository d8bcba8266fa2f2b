"""Whole training runs inside the worker pool: begun, ended in any way, and resumed."""

from __future__ import annotations

import contextlib
import dataclasses
import hashlib
import io
import json
import os
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import torch
from rich.console import Console
from safetensors.torch import load_file

import thinwire as tw
from tests.app.train_line import parse_train_args
from thinwire import ranks
from thinwire.app.config.config import Config, ConfigError
from thinwire.app.planning.resolve.choosing import choose_defaults
from thinwire.app.planning.resolve.resolve import Launcher, resolve
from thinwire.app.runs import metrics, run_folder
from thinwire.app.runs.checkpoint import checkpoint_part, weights
from thinwire.app.tasks.base import Data
from thinwire.app.tasks.registry import task_of
from thinwire.app.train.build import build_run
from thinwire.app.train.checkpoint.resume import resume_run
from thinwire.app.train.checkpoint.stop import Stop, Stopped
from thinwire.app.train.place import RankPlace
from thinwire.app.train.trainer import run_training

WORDS = [f"{a}{b}{c}" for a in "mnprt" for b in "aeiou" for c in ("k", "l", "sh")]
TEXT = " ".join(WORDS[(7 * i * i + 3 * i) % len(WORDS)] for i in range(120))

#: A few steps an epoch, so that samples are visited again, and the last batch is a short one.
TINY = [
    "--model.dim=16",
    "--model.heads=2",
    "--model.context=16",
    "--train.batch=8",
    "--train.epochs=3",
    "--pipeline.microbatches=4",
    "--link.rate=none",
    "--threads=1",
    "--data.validation=0.2",
]
#: The same with a third of the work, for runs that need no more than two stages.
TINIEST = [*TINY, "--model.layers=2", "--pipeline.microbatches=2"]


class Crash(Exception):
    """What a test ends a run with."""


@dataclasses.dataclass(frozen=True)
class Ending:
    """How a run ends early: asked to stop before, or crashed after so many of its steps."""

    stop_at: int | None = None
    crash_after: int | None = None


class Ended(Stop):
    """A ``Stop`` that ends the run as a test wants, on rank ``world_size - 1``."""

    def __init__(self, ending: Ending, is_asked: bool) -> None:
        super().__init__()
        self.ending, self.is_asked = ending, is_asked

    @contextlib.contextmanager
    def track_training(self, pipeline: tw.Pipeline, folder: Path) -> Iterator[None]:
        step, count = pipeline.step, 0

        def counted(*args: Any, **kwargs: Any) -> tw.StepResult:
            nonlocal count
            count += 1
            if self.ending.crash_after is not None and count > self.ending.crash_after:
                raise Crash
            if count == self.ending.stop_at and self.is_asked:
                self.request(2)
            return step(*args, **kwargs)

        pipeline.step = counted  # type: ignore[method-assign]
        with super().track_training(pipeline, folder):
            yield


@dataclasses.dataclass
class Outcome:
    """How a rank's run ended, and what rank 0 showed."""

    how: str  # "complete", "stopped", "crashed", or the text of a ConfigError
    step: int | None
    shown: str


def run(
    rank: int,
    world_size: int,
    options: list[str],
    folder: str | dict[int, str],
    resumed: bool = False,
    ending: Ending = Ending(),
) -> Outcome:
    """Do a run in ``folder``, as one worker of it.

    Where ``folder`` has one for each rank, each is on a machine of its own.
    """
    apart = isinstance(folder, dict)
    own = Path(folder if isinstance(folder, str) else folder[rank])
    shown = io.StringIO()
    screen = Console(file=shown, width=200, quiet=rank != 0)
    stop = Ended(ending, is_asked=rank == world_size - 1)
    try:
        with (
            contextlib.chdir(own.parent),
            # What a run has shown includes the lines of its details.log.
            mock.patch("thinwire.utils.console.screen.record_detail", partial(print, file=shown)),
        ):
            _run(rank, world_size, options, Path(own.name), apart, resumed, screen, stop)
    except Stopped as stopped:
        return Outcome("stopped", stopped.step, shown.getvalue())
    except Crash:
        return Outcome("crashed", None, shown.getvalue())
    except ConfigError as error:
        return Outcome(str(error), None, shown.getvalue())
    return Outcome("complete", None, shown.getvalue())


def _run(
    rank: int,
    world_size: int,
    options: list[str],
    folder: Path,
    apart: bool,
    resumed: bool,
    screen: Console,
    stop: Stop,
) -> None:
    torch.set_num_threads(1)
    ranks.count_anew()  # a run that crashed before in this process has left its traffic
    config, data = _given(options, folder, world_size, resumed)
    local_rank = 0 if apart else rank
    if resumed:
        own = run_folder.open_to_resume(config, folder, rank, local_rank)
    else:
        own = run_folder.open_new_run_folder(
            config,
            run_folder.create_new_run_folder(config) if rank == 0 else None,
            rank,
            local_rank,
        )
    run_training(config, data, place_of(config, rank, world_size), own, screen, stop)


def _given(options: list[str], folder: Path, world_size: int, resumed: bool) -> tuple[Config, Data]:
    words = [*options, "--resume" if resumed else "--out", str(folder)]
    # The pool stands for torchrun, whose number of ranks outweighs that of a stored run.
    torchrun = {"RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": str(world_size)}
    with mock.patch.dict(os.environ, torchrun):
        requested, _ = parse_train_args(words)
    config = resolve(requested, Launcher(world_size, world_size))
    data = task_of(config).load_data(config)
    return choose_defaults(config, data), data


def place_of(config: Config, rank: int, world_size: int) -> RankPlace:
    return RankPlace(
        rank, world_size, torch.device("cpu"), 1, config.parallel.data, config.parallel.tensor
    )


def loaded(
    rank: int, world_size: int, options: list[str], folder: str | dict[int, str]
) -> tuple[dict[str, str], str]:
    """What a rank that resumes a run has before its first step, by name, and what it shows."""
    own = Path(folder if isinstance(folder, str) else folder[rank])
    config, data = _given(options, own, world_size, resumed=True)
    place = place_of(config, rank, world_size)
    where = run_folder.open_to_resume(config, own, rank, 0 if isinstance(folder, dict) else rank)
    shown = io.StringIO()
    made = build_run(config, data, place, checkpoint_part.rank_folder(where.shard_root, rank))
    resume_run(made, where, Console(file=shown, width=200))
    entries = made.collect_state()
    made.pipeline.close()
    return {name: entry_digest(entry) for name, entry in entries.items()}, shown.getvalue()


def saved(folder: Path) -> dict[str, str]:
    """What the newest parts in ``folder`` hold of weights and optimizer state, by name."""
    found = {}
    for ranks_own in checkpoint_part.rank_folders(folder).values():
        for part in list(checkpoint_part.iter_shards(ranks_own))[-1:]:
            written = part.manifest["weights"]
            for name, entry in weights.read_entries(part.folder, written, written["names"]).items():
                found[name] = entry_digest(entry)
    return found


def entry_digest(entry: weights.Entry) -> str:
    """A hash of a parameter and of all that its optimizer keeps of it."""
    return hashlib.sha256(weights.serialize_entry(entry)).hexdigest()


def text_in(folder: Path) -> str:
    """A small text to train on; returns its path."""
    path = folder / "text.txt"
    path.write_text(TEXT)
    return str(path)


#: What depends on the clock; control messages tell of it, and are part of all traffic.
TIMED = ("tokens_per_s", "images_per_s", "step_ms", "timers_ms", "checkpoint", "traffic")


def records(folder: Path, *left_out: str) -> list[dict[str, Any]]:
    """What ``metrics.jsonl`` says, times and checkpoints left out."""
    found = [
        {name: value for name, value in record.items() if name not in (*TIMED, *left_out)}
        for record in metrics.read_metrics(folder)
        if "checkpoint" not in record
    ]
    assert found
    return found


def results(folder: Path) -> dict[str, Any]:
    """What the summary says of losses and accuracies, and of traffic on the links."""
    summary = json.loads((folder / "summary.json").read_text())
    names = ("train_", "val_", "test_", "steps", "epochs", "tokens", "images", "links")
    found = {n: summary[n] for n in summary if n.startswith(names) and n != "train_s"}
    return {name: value for name, value in found.items() if name not in TIMED}


def digests(folder: Path, files: tuple[str, ...]) -> dict[str, str]:
    """The digests of files in the last checkpoint of every rank, by rank and name."""
    found = {}
    for ranks_own in checkpoint_part.rank_folders(folder).values():
        last = list(checkpoint_part.iter_shards(ranks_own))[-1]
        checkpoint_part.verify_files(last)
        for name, file in last.manifest["files"].items():
            if name.startswith(files):
                found[f"{ranks_own.name}/{name}"] = file["xxh3"]
    return found


def assert_equal_runs(one: Path, other: Path, *left_out: str) -> None:
    """Two runs with the same losses, traffic, weights, optimizer state and references.

    ``left_out``: what their steps may say otherwise.
    """
    assert records(one, *left_out) == records(other, *left_out)
    assert results(one) == results(other)
    files = ("model", "optimizer", "exchange")
    assert digests(one, files) == digests(other, files)
    assert references(one) == references(other)


def references(folder: Path) -> dict[str, Any]:
    """What the last checkpoint of every rank remembers: version, length, last visit, hash by key.

    Where the rows lie on disk depends on how often a run was begun; those that lie in the
    checkpoint are compared as they are.
    """
    found: dict[str, Any] = {}
    for ranks_own in checkpoint_part.rank_folders(folder).values():
        last = list(checkpoint_part.iter_shards(ranks_own))[-1]
        for path in sorted(last.folder.glob("link-*")):
            table = load_file(path)
            columns = [table[name].tolist() for name in ("keys", "versions", "values", "last")]
            kept = _rows(table) if "rows" in table else table["hashes"].tolist()
            found[f"{ranks_own.name}/{path.name}"] = {
                row[0]: row[1:] for row in zip(*columns, kept, strict=True)
            }
    return found


def _rows(table: dict[str, torch.Tensor]) -> list[list[int]]:
    """Each key's row, which lie end to end: as many bytes a value in all of them."""
    total = max(int(table["values"].sum()), 1)
    sizes = (table["values"] * len(table["rows"]) // total).tolist()
    return [row.tolist() for row in table["rows"].split(sizes)] if sizes else []

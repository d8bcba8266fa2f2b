"""Resumes a stored run, and notes what its ranks restore and which samples they then train on."""

import collections
import contextlib
import dataclasses
import json
import subprocess
import sys
from functools import partial
from pathlib import Path
from unittest import mock

import torch

from tests import forks
from tests.app import pooled_runs
from tests.released import faults, state, store
from thinwire.app.tasks.base import IGNORED
from thinwire.app.train import trainer


@dataclasses.dataclass
class Resumed:
    """The outcome of a resumed run.

    Attributes:
        losses: The loss of each step, also of those before the stop, and the validation loss.
        shown: The text that the run has shown.
        manifest: The manifest of the first rank's shard of the checkpoint.
        stored_states: The state of each rank in the checkpoint.
        restored_states: The state that each rank has held before its first step.
        rewritten: The files of the checkpoint that have had other bytes, or were gone, before the
            first step, and those of its tensors that have other bytes at the end.
        batches: A digest of the samples of each step after the stop.
    """

    losses: list[float]
    shown: str
    manifest: dict
    stored_states: list[dict]
    restored_states: list[dict]
    rewritten: set[str]
    batches: list[str]


def resume(pool, folder, case, fault=""):
    """Complete a stored run in ``folder``, with a fault of ``faults.FAULTS`` if one is named."""
    shards = state.find_newest_shards(folder / case)  # The run will delete them.
    manifest = state.read_manifest(shards[0])
    stored_states = [state.read_stored_state(shard) for shard in shards]
    notes = folder / "notes"
    notes.mkdir()
    digests = state.hash_files(file for shard in shards for file in shard.iterdir())
    (notes / "shards").write_text(json.dumps(digests))
    with mock.patch.object(forks, "command", partial(run_command, notes, fault)):
        losses, shown = store.resume(pool, folder, case, run_rank, notes=notes, fault=fault)
    restored_states = [json.loads(file.read_text()) for file in sorted(notes.glob("state-*"))]
    # A complete run deletes earlier shards, or takes their references out of their manifests.
    changed = [path for path in list_changed_files(notes) if not path.endswith("manifest.json")]
    rewritten = {path for path in changed if Path(path).exists()}
    for file in notes.glob("changed-*"):
        rewritten.update(json.loads(file.read_text()))
    batches = read_batches(notes)
    return Resumed(losses, shown, manifest, stored_states, restored_states, rewritten, batches)


def list_changed_files(notes):
    """Return the files of the stored checkpoint that have other bytes by now, or are gone."""
    if not (notes / "shards").exists():  # The run is a new one.
        return []
    stored = json.loads((notes / "shards").read_text())
    return [path for path, _ in stored.items() - state.hash_files(map(Path, stored)).items()]


def read_batches(notes):
    """Return a digest for each step. Its samples count in any order, and on any replica."""
    samples_by_step = collections.defaultdict(list)
    for file in notes.glob("samples-*"):
        for step, samples in map(json.loads, file.read_text().splitlines()):
            samples_by_step[step] += samples
    steps = [" ".join(sorted(samples_by_step[step])) for step in sorted(samples_by_step)]
    return [state.hash_bytes(samples.encode())[:6] for samples in steps]


def hash_samples(batch):
    """Yield a digest of each sample's tokens and targets. Padding does not count."""
    for inputs, target in zip(batch.inputs, batch.target, strict=True):
        trained = torch.nonzero(target != IGNORED)
        if target.dim() == 0:  # the class of a text
            yield state.hash_bytes(json.dumps([inputs.tolist(), target.item()]).encode())
        elif len(trained):
            end = int(trained[:, 0].max()) + 1
            tokens = [inputs[:end].tolist(), target[:end].tolist()]
            yield state.hash_bytes(json.dumps(tokens).encode())


@contextlib.contextmanager
def tap_ranks(notes, fault):
    """Let the ranks in this process and in its forks write to the folder ``notes``."""
    create_checkpoints = trainer.Checkpoints
    train_step = trainer.Trainer.train_step

    # By now all is restored, and a validation that the stop has put off has not yet run.
    def note_state(run, run_folder, journal, step):
        held = state.describe_rank(run, journal, step)
        (notes / f"state-{run.place.rank}").write_text(json.dumps(held))
        (notes / f"changed-{run.place.rank}").write_text(json.dumps(list_changed_files(notes)))
        return create_checkpoints(run, run_folder, journal, step)

    def note_samples(self, step, batch, *arguments):
        run = self.run
        # A stage in the middle may have no tokens, and the last one has the same as the first.
        if run.stages[0].stage_index == 0:
            samples = list(hash_samples(run.load_batch(batch)))
            with (notes / f"samples-{run.place.rank}").open("a") as file:
                print(json.dumps([step, samples]), file=file)
        return train_step(self, step, batch, *arguments)

    with (
        mock.patch.object(trainer, "Checkpoints", note_state),
        mock.patch.object(trainer.Trainer, "train_step", note_samples),
        faults.FAULTS[fault]() if fault else contextlib.nullcontext(),
    ):
        yield


def run_rank(*arguments, notes, fault):
    with tap_ranks(notes, fault):
        return pooled_runs.run(*arguments)


def run_command(notes, fault, words):
    """Run ``thinwire`` with the tap, also in workers that it can't fork, as on macOS."""

    class TappedProcess(subprocess.Popen):
        def __init__(self, command, *arguments, **options):
            if "_worker" in command:
                worker = command[command.index("_worker") :]
                command = [sys.executable, "-m", "tests.released.tap", notes, fault, *worker]
            super().__init__(command, *arguments, **options)

    with tap_ranks(notes, fault), mock.patch.object(subprocess, "Popen", TappedProcess):
        return forks.command(words)


if __name__ == "__main__":
    sys.exit(run_command(Path(sys.argv[1]), sys.argv[2], sys.argv[3:]))

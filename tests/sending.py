"""Measures the bytes of ``--send model``, and compares its runs with those that send nothing.

python -m tests.sending [CHECK …]

The machines are processes on loopback. Every byte of the joining one passes a counting proxy.
"""

import argparse
import dataclasses
import os
import shutil
import signal
import tempfile
from pathlib import Path

from tests.app.train_line import read_arguments
from tests.chaos import SOON_REPLACED, Cluster
from tests.models import saved
from thinwire.app.planning.resolve import consistency
from thinwire.app.tasks.registry import task_of

SIZES = {"hidden_size": 512, "intermediate_size": 2048, "num_hidden_layers": 4, "vocab_size": 8192}
NF4 = ("--lora.rank=2", "--model.dtype=nf4")
RUN = ("--forward=raw", "--backward=raw", "--train.batch=4", "--pipeline.microbatches=2")


class Machines(Cluster):
    """A cluster whose first machine has the model, and which counts the bytes before training."""

    def __init__(self, folder, model, *words):
        super().__init__(folder)
        shutil.copytree(model, folder / "first" / "base")
        data = saved.chats(folder / "data.jsonl")
        self.words = ["--model.path=base", f"--data.path={data}", *RUN, *words]
        self.passed, self.kill_after = [], None

    def begin(self, *words):
        first = self.start(*words)
        self.proxy.change, self.passed = self._count, []
        return first

    def _count(self, data):
        if self.kill_after is not None and sum(self.passed) > self.kill_after:
            self.kill_after = None
            os.killpg(self.started[-1].pid, signal.SIGKILL)
        if "parameters" not in self.started[0].out.read_text():
            self.passed.append(len(data))
        return data


def held_bytes(model, words):
    """Return the bytes of the second stage's frozen or pretrained tensors, once it is loaded."""
    config = read_arguments([*words, f"--model.path={model}"])
    config = consistency.complete_config(dataclasses.replace(config, machines=2, address="any"))
    task = task_of(config)
    (stage,) = task.build_model(config, task.load_data(config)).build_stages([1])
    tensors = (*stage.named_parameters(), *stage.named_buffers())
    return sum(x.nbytes for name, x in tensors if "lora_" not in name)


def undisturbed(folder, model, *words):
    """Return the losses of a run in which both machines have the model."""
    with Machines(folder / "plain", model, *words) as cluster:
        shutil.copytree(model, cluster.folder / "second" / "base")
        cluster.completes(cluster.begin(*cluster.words, "--out=run"), cluster.join())
        return cluster.losses()


def ratio(folder, model):
    """Send a stage in NF4, and resume the run."""
    with Machines(folder, model, *NF4, "--checkpoint.every=2") as cluster:
        first = cluster.begin(*cluster.words, "--steps=2", "--out=run", "--send=model")
        cluster.completes(first, cluster.join())
        passed, held = sum(cluster.passed), held_bytes(model, cluster.words)
        print(f"{passed:,} bytes on the socket, {held:,} held: {passed / held:.3f}")
        # The run has noted the model's absolute path, which the second machine would find.
        first = cluster.begin("--resume=run", "--model.path=base", "--steps=4", "--send=model")
        cluster.completes(first, cluster.join())
        shown = cluster.shown()
        assert (shown.count("base is in"), shown.count("of its stages")) == (2, 1), shown


def killed(folder, model):
    """Kill the joining machine in a transfer, and damage a file before it starts again."""
    with Machines(folder, model, *NF4, "--steps=3") as cluster:
        first = cluster.begin(*cluster.words, "--out=run", "--send=model")
        cluster.kill_after, second = 10**7, cluster.join()
        cluster.until(lambda: second.poll() is not None)
        received = folder.glob("second/thinwire-received/*/base/*.safetensors")
        damaged = min(received, key=lambda path: path.stat().st_size)
        damaged.write_bytes(damaged.read_bytes()[:-4] + b"junk")
        cluster.completes(first, cluster.join())
        assert "fetching 1 damaged file again" in cluster.shown(), cluster.shown()
        print(f"{sum(cluster.passed):,} bytes on the socket in both transfers")
        assert cluster.losses() == undisturbed(folder, model, *NF4, "--steps=3")


def replaced(folder, model):
    """Let a new machine stand in for a lost one, in full fine-tuning."""
    words = "--steps=12", "--checkpoint.every=2", *SOON_REPLACED
    with Machines(folder, model, *words) as cluster:
        first, second = cluster.begin(*cluster.words, "--out=run", "--send=model"), cluster.join()
        cluster.until((cluster.run / "copy").exists)
        os.killpg(second.pid, signal.SIGKILL)
        cluster.completes(first, cluster.join("third"))
        assert cluster.shown().count("of its stages") == 2, cluster.shown()
        assert cluster.losses() == undisturbed(folder, model, *words)


def main():
    checks = {check.__name__: check for check in (ratio, killed, replaced)}
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("checks", nargs="*", default=[*checks], help=", ".join(checks))
    with tempfile.TemporaryDirectory() as name:
        saved.save(model := Path(name, "model"), **SIZES)
        for check in parser.parse_args().checks:
            checks[check](Path(name, check), model)
            print(f"{check}: passed", flush=True)


if __name__ == "__main__":
    main()

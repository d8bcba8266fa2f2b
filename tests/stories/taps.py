"""What a story changes in the processes of its commands: it logs their tokens, and stops them."""

import dataclasses
import json
import os
import sys
import time
from pathlib import Path

from tests import forks
from tests.stories.log import Entry
from thinwire.app.data import large
from thinwire.app.train import build
from thinwire.app.train.trainer import Trainer
from thinwire.models.generate.generator import TextGenerator

#: The environment variable that has the tap, for the workers that are no forks.
VARIABLE = "STORY_TAP"
#: The characters from which a story's file takes the way of large ones.
SMALL_LIMIT = 100


@dataclasses.dataclass(frozen=True)
class Tap:
    """The changes in one command and its workers.

    Attributes:
        log: The file that their rows are added to.
        typed: A file with the command's input, or "".
        signal: A signal that the command's process group gets before ``signal_step``, or 0.
        group: That process group.
    """

    log: str
    is_large: bool
    typed: str = ""
    signal: int = 0
    signal_step: int = 0
    group: int = 0

    @property
    def prompts(self):
        """The file that gets a line with the tokens of each text that is continued."""
        return Path(self.log).with_suffix(".prompts")

    def install(self):
        if self.is_large:
            large.TOKENIZED = SMALL_LIMIT
        train_step = Trainer.train_step
        evaluate_batch = build.Run.evaluate_batch
        announce_prompts = TextGenerator.announce_prompts

        def train_and_log(trainer, number, batch, *arguments, **options):
            run = trainer.run
            self._log_batch(run, run.load_batch(batch), "train", batch.epoch)
            if self.signal and number == self.signal_step and run.place.rank == 0:
                os.killpg(self.group, self.signal)
                time.sleep(0.5)  # A tiny step would be over before the signal has been passed on.
            return train_step(trainer, number, batch, *arguments, **options)

        def evaluate_and_log(run, batch, samples, codec):
            if samples is not run.samples.training:
                self._log_batch(run, batch, "val" if samples is run.samples.validation else "test")
            return evaluate_batch(run, batch, samples, codec)

        def announce_and_log(generator, prompts, max_tokens):
            with self.prompts.open("a") as file:
                file.writelines(f"{[*ids]}\n" for ids in prompts)
            return announce_prompts(generator, prompts, max_tokens)

        TextGenerator.announce_prompts = announce_and_log
        Trainer.train_step = train_and_log
        build.Run.evaluate_batch = evaluate_and_log

    def _log_batch(self, run, batch, split, epoch=None):
        if run.place.pipeline_rank == 0:
            Entry.from_batch(batch, split, epoch).append_to(Path(self.log))


def run_command(words, tap, card, time_file):
    """Be a ``thinwire`` command in a fork, and write its CPU seconds to ``time_file``."""
    tap = dataclasses.replace(tap, group=os.getpid())
    os.environ[VARIABLE] = json.dumps(vars(tap))
    tap.install()
    if tap.typed:
        os.dup2(os.open(tap.typed, os.O_RDONLY), 0)
        sys.stdin = open(0, closefd=False)  # noqa: SIM115  A fork has closed its own.
    if card:
        import fake_gpu

        # A variable of the fork server would cost a server for each card.
        os.environ["FAKE_GPU_CARDS"] = card
        fake_gpu.set_card(*card.split(":"), 0)
    try:
        return forks.command(words)
    finally:
        time_file.write_text(str(sum(os.times()[:4])))


def install_in_worker():
    Tap(**json.loads(os.environ[VARIABLE])).install()

"""Draws the batches of a ``finetune`` line in this process, without computing a model."""

import contextlib
import dataclasses
import itertools
import os
from unittest import mock

import torch

from tests.stories.commands import Output
from tests.stories.log import Entry
from tests.stories.taps import SMALL_LIMIT
from tests.stories.verdicts import BrokenClaimError, RefusedError, expect
from thinwire.app.cli import finetune_line
from thinwire.app.cli.arguments import parse_settings
from thinwire.app.config.config import ConfigError
from thinwire.app.data import large
from thinwire.app.planning.resolve import choosing, preset
from thinwire.app.tasks.registry import task_of

_EPOCHS = 3
#: With these, the recipe is chosen without a look at the model's layers.
_ADAPTER = ["--lora.targets=q_proj", "--lora.tokens=none"]


def draw_batches(words, folder, is_large, check=lambda *_: None):
    """Return a summary and a log like a run's, and write its tokenizer to ``run/adapter``.

    ``check`` gets the settings, the data, that log and a temporary folder.

    Raises:
        RefusedError: The command would refuse to begin.
        BrokenClaimError: It would end in a step.
    """
    scratch = folder / "scratch"
    scratch.mkdir()
    with (
        contextlib.chdir(folder),
        mock.patch.dict(os.environ, THINWIRE_CACHE=str(folder / "cache")),
        mock.patch.object(large, "TOKENIZED", SMALL_LIMIT if is_large else large.TOKENIZED),
    ):
        try:
            given = _parse_line([*words, *_ADAPTER])
            config = preset._resolve_alone(given, preset.choose_recipe(given, {}, scratch))
            task = task_of(config)
            data = task.load_data(config, scratch)
            splits = task.build_splits(config, data)
            sampler = choosing.build_sampler(config, task, splits.training)
        except ConfigError as error:
            expect(len(str(error).splitlines()) == 1, "a refusal is one line", error)
            raise RefusedError(str(error)) from None
        try:
            log = _log_batches(sampler, splits)
        except ConfigError as error:
            raise BrokenClaimError(f"a run that has begun reaches its end: {error}") from None
        (folder / "run").mkdir()
        task.save_base_files(config, data, folder / "run")
        check(config, data, log, scratch)
        (folder / "run" / "model").rename(folder / "run" / "adapter")

    left_out = [dataclasses.asdict(thing) for thing in data.left_out]
    facts = {"notes": data.notes, "cut": data.cut, "left_out": left_out}
    return Output({"data": facts, "config": dataclasses.asdict(config)}, log)


def _parse_line(words):
    named, rest = finetune_line.split_model_and_data(words, ())
    settings = parse_settings(rest, "finetune", "", "")[1]
    return finetune_line.add_model_and_data({}, settings, named)


def _log_batches(sampler, splits):
    log = []
    steps = itertools.islice(sampler.iter_steps(), _EPOCHS * sampler.steps_per_epoch)
    for epoch, (indices,) in steps:
        log.append(Entry.from_batch(splits.training.get_batch(indices, epoch), "train", epoch))
    for name, samples in splits.eval_splits.items():
        if len(samples):
            log.append(Entry.from_batch(samples.get_batch(torch.arange(len(samples))), name))
    return log

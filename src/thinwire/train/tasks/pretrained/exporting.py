"""Writes a fine-tuned model as transformers and PEFT read it."""

from __future__ import annotations

import contextlib
import dataclasses
import shutil
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

import torch
from torch import Tensor

from thinwire.console.words import one_line
from thinwire.models.files import SHRUNK, WHOLE, Files
from thinwire.models.hub import HubError
from thinwire.models.shrinking.layers import LAYOUT
from thinwire.train.settings.config import IMAGE_CLASSIFIER, KINDS, QUANTIZED, Config, ConfigError
from thinwire.train.settings.resumed_settings import KEPT
from thinwire.train.tasks.pretrained.image_model import PROCESSOR
from thinwire.train.tasks.pretrained.model import Pretrained, configured, dropouts
from thinwire.train.tasks.pretrained.tokens import Tokenizer

_GENERATION = "generation_config.json"  # how the model likes to be sampled, and where it ends


def export(
    config: Config, weights: Mapping[str, Tensor], form: str, folder: Path, out: Path
) -> None:
    """Write an ordinary folder of the transformers library, or PEFT's adapter alone.

    Raises ConfigError where a run has trained no adapter, or the weights that it adds to are gone.
    """
    if form == "adapter" and config.lora.rank is None:
        raise ConfigError(f"{folder} has trained all weights, no adapter; take --to hf")
    if config.model.dtype in QUANTIZED:  # adapters are merged into the weights of the source
        config = dataclasses.replace(
            config, model=dataclasses.replace(config.model, dtype="float32")
        )
    model = restored(config, folder, 1)
    merges = form == "hf" and config.lora.rank is not None
    own = model.stages([0]) if merges else model.allocated([0])
    tensors = model.named_tensors(own)
    with torch.no_grad():
        for name, tensor in tensors.items():
            tensor.copy_(weights[name])
    whole = model.with_weights()
    if form == "adapter":
        for one in whole.peft_config.values():  # not what the run has kept of it
            one.base_model_name_or_path = config.model.path
        whole.save_pretrained(out, save_embedding_layers=False)
        _keep_inputs(config, kept_source(config, folder), out)
        return
    model.load_towers()
    if merges:
        whole = whole.merge_and_unload()
    source = kept_source(config, folder)
    for name, rate in dropouts(configured(config, source=source)).items():
        setattr(whole.config, name, rate)  # the run's own is no part of the model
    whole.save_pretrained(out)
    _keep_inputs(config, source, out)
    if getattr(whole.config, LAYOUT, None):
        (out / WHOLE).rename(out / SHRUNK)
        print(
            "note: the model is shrunk; tw.load(folder, 0, 1) reads it, from_pretrained does not",
            file=sys.stderr,
        )


def keep(config: Config, classes: Sequence[str], folder: Path) -> None:
    """Put the configuration, and what prepares texts or pictures, into a run's folder, so that it
    can do without the model's."""
    assert config.model.path is not None
    kept = folder / KEPT
    if kept.exists():
        return
    configured(config, classes).save_pretrained(kept)
    _keep_inputs(config, config.model.source, kept)


def _keep_inputs(config: Config, source: str, folder: Path) -> None:
    """Copy what prepares texts or pictures for the model in ``source``."""
    beside = PROCESSOR
    if KINDS[config.model.kind] != IMAGE_CLASSIFIER:
        Tokenizer(source).own.save_pretrained(folder)
        beside = _GENERATION
    with contextlib.suppress(HubError):  # many have none, which is not asked for without a hub
        if (file := Files(source).find(beside)) is not None:
            shutil.copyfile(file, folder / beside)


def kept_source(config: Config, folder: Path) -> str:
    """Return where the configuration and the tokenizer of the run in ``folder`` are."""
    kept = folder / KEPT
    return str(kept) if kept.is_dir() else config.model.source


def restored(config: Config, folder: Path, stages: int) -> Pretrained:
    """Return the model of the run in ``folder`` in so many stages, without its weights."""
    pipeline = dataclasses.replace(config.pipeline, stages=stages, cuts=None)
    try:
        return Pretrained(
            dataclasses.replace(config, pipeline=pipeline), 1, (), kept_source(config, folder)
        )
    except OSError as error:
        raise ConfigError(f"{folder}: {one_line(error)}") from None

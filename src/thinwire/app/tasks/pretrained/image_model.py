"""Pretrained image classifiers, and the preprocessing that their inputs need."""

from __future__ import annotations

import dataclasses
import hashlib
import json
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from thinwire.app.config.config import Config, ConfigError
from thinwire.app.tasks.pretrained.model import Pretrained
from thinwire.app.tasks.vision.images import Images, Normalization
from thinwire.app.tasks.vision.parts import ImageSplit
from thinwire.models.files import Files
from thinwire.utils.console.errors import blame

PROCESSOR = "preprocessor_config.json"


def read_processor_config(source: str) -> dict[str, Any]:
    """Return the image processor's settings of the model in ``source``."""
    file = Files(source).find(PROCESSOR)
    settings: dict[str, Any] = {} if file is None else json.loads(file.read_text(encoding="utf-8"))
    return settings


def read_image_size(source: str, default: int) -> int:
    """Return the image size that the model in ``source`` was trained on, or else ``default``."""
    settings = read_processor_config(source)
    size = (settings.get("do_center_crop") and settings.get("crop_size")) or settings.get("size")
    if isinstance(size, dict):
        size = size.get("height") or size.get("shortest_edge")
    return size if isinstance(size, int) else default


def preprocess_images(images: Images, source: str) -> Images:
    """Return ``images`` in RGB, normalized as the model in ``source`` expects."""
    settings = read_processor_config(source)
    mean, std = (tuple(settings.get(name) or (0.5,) * 3) for name in ("image_mean", "image_std"))
    if len(mean) != 3 or len(std) != 3:
        raise ConfigError(f"--model.path: {source} takes images with {len(mean)} channels, not 3")
    digest = hashlib.sha256(f"{images.sha256} {mean} {std}".encode()).hexdigest()
    return dataclasses.replace(
        images,
        train=_to_rgb(images.train),
        test=None if images.test is None else _to_rgb(images.test),
        normalization=Normalization(mean, std),
        sha256=digest,
    )


def _to_rgb(split: ImageSplit) -> ImageSplit:
    return ImageSplit(split.pixels.expand(-1, 3, -1, -1), split.labels)


class PretrainedVision(Pretrained):
    """A pretrained model that takes images of one ``shape``."""

    def __init__(self, config: Config, shape: Sequence[int], classes: Sequence[str]) -> None:
        self._shape = shape
        super().__init__(config, 0, classes)
        with blame(f"merge:{config.plan.merge}", ValueError):
            for stage in self.stages:
                stage.merge_tokens(config.plan.merge)
            self.meta_output(1)

    def example_input(self) -> Tensor:
        return torch.zeros(1, *self._shape)

    def meta_input(self, rows: int) -> Tensor:
        return torch.empty(rows, *self._shape, device="meta")

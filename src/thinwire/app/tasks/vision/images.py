"""Images as training samples: split, normalised, and optionally augmented.

A sample's number is its index among the training images. With augmentation, its key is that number
together with the variant, so that schemes that cache samples see the same image again.
"""

from __future__ import annotations

import hashlib
import json
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor

from thinwire.app.config.config import ConfigError, DataConfig
from thinwire.app.data.table import LeftOut
from thinwire.app.tasks import batches
from thinwire.app.tasks.base import IGNORED, Data
from thinwire.app.tasks.batches import Batch
from thinwire.app.tasks.vision import files
from thinwire.app.tasks.vision.augment import crop_flip
from thinwire.app.tasks.vision.parts import ImageSplit, RawImages
from thinwire.models.initial_weights import seeded_generator
from thinwire.utils.console.words import counted


@dataclass(frozen=True)
class Augmentation:
    """Seeded random crops and flips. Each image has ``variants`` that recur; with 0, none do."""

    seed: int
    variants: int


@dataclass(frozen=True)
class Normalization:
    """Mean and standard deviation of each channel of the images trained on; black is 0, white 1."""

    mean: tuple[float, ...]
    std: tuple[float, ...]

    def normalize(self, pixels: Tensor) -> Tensor:
        """Convert uint8 ``[rows, C, H, W]`` to normalized float32.

        No fused operation is used, so that the result is the same on all CPUs.
        """
        mean, std = (torch.tensor(stat)[:, None, None] * 255 for stat in (self.mean, self.std))
        return pixels.float().sub_(mean).div_(std)


class ImageSamples(batches.Samples):
    """The images of a split at the indices ``rows``.

    With ``limit``, only that many are used. They are evenly spread, since the images may be sorted
    by class.
    """

    def __init__(
        self,
        split: ImageSplit,
        rows: Tensor,
        scale: Normalization,
        augmentation: Augmentation | None = None,
        limit: int | None = None,
    ) -> None:
        rows = rows[batches.spaced_indices(len(rows), limit)]
        self.split, self.rows, self.scale = split, rows, scale
        self.augmentation = augmentation
        self.variants = 1 if augmentation is None else augmentation.variants

    def __len__(self) -> int:
        return len(self.rows)

    def get_batch(self, indices: Tensor, epoch: int = 0) -> Batch:
        """Return float32 ``inputs`` ``[rows, C, H, W]`` and an int64 ``target`` ``[rows]``."""
        rows = self.rows[indices]
        pixels, ids = self.split.pixels[rows], self.sample_ids(indices, epoch)
        if self.augmentation is not None:
            pixels = crop_flip(pixels, self.augmentation.seed, *ids.unbind(1))
        return Batch(self.scale.normalize(pixels), self.split.labels[rows], ids, lengths=None)

    def sample_ids(self, indices: Tensor, epoch: int) -> Tensor:
        """Return the numbers; with augmentation, ``[rows, 2]`` with each number and its variant."""
        if self.augmentation is None:
            return indices
        variant = epoch % self.variants if self.variants else epoch
        return torch.stack([indices, torch.full_like(indices, variant)], dim=1)

    def pad_batch(self, batch: Batch, rows: int) -> Batch:
        """Pad the batch with copies of its rows, since BatchNorm includes them in its
        statistics."""
        count = len(batch.inputs)
        copied = torch.arange(rows - count) % count
        ids = batch.sample_ids[copied].clone()
        unused = torch.arange(len(self), len(self) + len(ids))
        ids[(slice(None), 0) if ids.dim() == 2 else slice(None)] = unused
        return Batch(
            torch.cat([batch.inputs, batch.inputs[copied]]),
            torch.cat([batch.target, batch.target.new_full((len(ids),), IGNORED)]),
            torch.cat([batch.sample_ids, ids]),
            lengths=None,
        )


@dataclass(frozen=True)
class Images(Data):
    """The images of a run. ``training`` and ``validation`` are sorted indices into ``train``."""

    train: ImageSplit
    training: Tensor
    validation: Tensor
    test: ImageSplit | None
    classes: int
    normalization: Normalization
    sha256: str
    source: str
    skipped: Mapping[str, int]
    notes: Sequence[str] = ()
    class_names: Sequence[str] = ()
    left_out: Sequence[LeftOut] = ()

    def drop_training(self) -> Images:
        if len(self.validation) == len(self.train.labels):
            return self
        held = ImageSplit(self.train.pixels[self.validation], self.train.labels[self.validation])
        indices = torch.arange(len(self.validation))
        return replace(self, train=held, training=indices, validation=indices)

    @property
    def shape(self) -> tuple[int, int, int]:
        """Channels, height and width."""
        channels, height, width = self.train.pixels.shape[1:]
        return channels, height, width

    @property
    def description(self) -> str:
        channels, height, width = self.shape
        inside = f"{height}×{width} in {counted(channels, 'channel')}"
        return f"{self.source}, {inside} and {self.classes} classes"

    @property
    def statistics(self) -> dict[str, Any]:
        return {
            "train_images": len(self.training),
            "validation_images": len(self.validation),
            "test_images": 0 if self.test is None else len(self.test.labels),
            "shape": list(self.shape),
            "classes": self.classes,
            "mean": list(self.normalization.mean),
            "std": list(self.normalization.std),
        }


def load_images(config: DataConfig) -> Images:
    """Read and split images; raises ConfigError where they can't be read or are too few."""
    assert config.path is not None
    val_path = config.validation_path
    raw = files.read_images(config.path, config.size, val_path, config.label, config.encoding)
    if raw.classes < 2:
        raise ConfigError(
            f"--data.path: {config.path} has one class only; there is nothing to learn"
        )
    training, validation = _split_indices(raw, config)
    scale = _compute_mean_std(raw.train.pixels, training)
    return Images(
        raw.train,
        training,
        validation,
        raw.test,
        raw.classes,
        scale,
        _hash_images(raw, training, scale),
        config.path,
        raw.skipped,
        raw.notes,
        tuple(raw.class_names) or tuple(map(str, range(raw.classes))),
        raw.left_out,
    )


def _split_indices(raw: RawImages, config: DataConfig) -> tuple[Tensor, Tensor]:
    """Return the indices of the training and validation images.

    The validation split is the one that the data name, or else a fraction that the seed chooses.
    """
    count = len(raw.train.labels)
    if raw.num_val:
        indices = torch.arange(count)
        return indices[: -raw.num_val], indices[-raw.num_val :]
    if config.is_whole:
        return torch.arange(count), torch.arange(count)
    num_val = min(max(1, round(config.held_out * count)), count - 1)
    if not num_val:
        raise ConfigError(
            f"--data.path: {config.path} has one image to train on, and none would be left for "
            "validation"
        )
    order = torch.randperm(count, generator=seeded_generator(f"validation:{config.seed}"))
    return order[num_val:].sort().values, order[:num_val].sort().values


_CHUNK = 1 << 22  # values at a time: their squares take eight times their room


def _compute_mean_std(pixels: Tensor, indices: Tensor) -> Normalization:
    """Compute the statistics from integer sums, so that they are the same on every machine."""
    channels = pixels.shape[1]
    count = len(indices) * pixels[0, 0].numel()
    total = torch.zeros(channels, dtype=torch.int64)
    squares = torch.zeros(channels, dtype=torch.int64)
    for index in indices.split(max(1, _CHUNK // pixels[0].numel())):
        values = pixels[index].long()
        total += values.sum((0, 2, 3))
        squares += values.square_().sum((0, 2, 3))
    mean, std = [], []
    for sum_x, sum_sq in zip(total.tolist(), squares.tolist(), strict=True):
        variance = (count * sum_sq - sum_x**2) / count**2
        mean.append(sum_x / count / 255)
        std.append(math.sqrt(variance) / 255 or 1.0)  # all are alike: nothing to scale
    return Normalization(tuple(mean), tuple(std))


def _hash_images(raw: RawImages, training: Tensor, normalization: Normalization) -> str:
    """Return a digest of all images and labels, with their split and their normalisation."""
    splits = [raw.train] if raw.test is None else [raw.train, raw.test]
    head = [
        raw.classes,
        normalization.mean,
        normalization.std,
        *(list(split.pixels.shape) for split in splits),
    ]
    digest = hashlib.sha256(json.dumps(head).encode())
    for tensor in (training, *(t for split in splits for t in (split.pixels, split.labels))):
        digest.update(tensor.contiguous().numpy().data)
    return digest.hexdigest()

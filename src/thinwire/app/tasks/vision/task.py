"""The task of convolutional networks on images: each has one label, which is to be predicted."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

from thinwire.app.config.config import Config, ConfigError, shorten
from thinwire.app.config.model_kind import BUILT_IN, read_model_json
from thinwire.app.config.spelling import KEPT
from thinwire.app.tasks.base import Data, Model, Task
from thinwire.app.tasks.limits import sample_limits
from thinwire.app.tasks.vision.architecture import BLOCKS, count_activations
from thinwire.app.tasks.vision.cuts import parse_cuts, stage_ends
from thinwire.utils.console.words import counted
from thinwire.utils.ram import physical_memory

if TYPE_CHECKING:
    from pathlib import Path

    import thinwire as tw
    from thinwire.app.tasks.batches import Splits

_DEEPER = {"resnet8": "resnet20", "resnet10": "resnet20", "resnet20": "resnet18"}


class VisionTask(Task):
    """The task of training a built-in ResNet to classify images."""

    unit, noun = "images", "images"
    mismatch_message = "the images are not those that it was trained on"
    path_help = "a folder of images"
    context = frozenset({"target"})
    min_rows = 2  # of a single one BatchNorm has no statistics worth the name
    memory_options = "--train.batch, --data.size, or choose a smaller --model.kind"

    def check_config(self, config: Config) -> None:
        kind, train, data = config.model.kind, config.train, config.data
        if data.path is None:
            raise ConfigError(
                f"model.kind {kind} trains on images; name their folder with --data.path"
            )
        source = config.model.path
        if source is not None and read_model_json(source).get(BUILT_IN) != kind:
            raise ConfigError(
                f"--model.path {source} is not a {kind} that thinwire shrink has written"
            )
        if data.variants and data.augment == "none":
            raise ConfigError(
                f"data.variants is {data.variants}, but data.augment is none; set --data.augment "
                "crop-flip, or leave --data.variants out"
            )
        blocks = len(BLOCKS[kind])
        if train.frozen > blocks:
            raise ConfigError(
                f"train.frozen is {shorten(train.frozen)} but {kind} has {blocks} blocks: "
                f"nothing would be left to train; with {blocks} the head alone is trained"
            )

    def parse_cuts(self, config: Config) -> tuple[int, ...]:
        text = config.pipeline.cuts
        return () if text is None else parse_cuts(text, config.model.kind)

    def partition_key(self, config: Config) -> tuple[int, ...]:
        return stage_ends(config)

    def count_blocks(self, config: Config) -> int:
        return len(BLOCKS[config.model.kind])

    def check_stages(self, config: Config) -> None:
        kind, stages, blocks = config.model.kind, config.num_stages, self.count_blocks(config)
        if stages > blocks:
            raise ConfigError(
                f"{counted(stages, 'stage')} but {kind} has {blocks} blocks: a stage needs a "
                "block; lower --nproc or --pipeline.stages, or choose a deeper --model.kind"
            )
        fewest = config.shares.index(batch := min(config.shares))
        count = config.num_microbatches(fewest)
        if count <= batch < self.min_rows * count:
            raise ConfigError(
                f"train.batch {config.train.batch} in {counted(count, 'micro-batch')} leaves one "
                "image to some, but BatchNorm needs two; raise --train.batch or lower "
                "--pipeline.microbatches"
            )

    def suggest_more_compute(self, config: Config) -> str:
        deeper = _DEEPER.get(config.model.kind)
        # a later cut: fewer values cross it
        return f"--model.kind {deeper}" if deeper else "--pipeline.cuts layer3"

    def get_data_type(self) -> type[Data]:
        from thinwire.app.tasks.vision.images import Images

        return Images

    def read_data(self, config: Config, cache_dir: Path | None) -> Data:
        from thinwire.app.tasks.vision import images

        data = images.load_images(config.data)
        self._check_activations(config, *data.shape[1:])
        return data

    def _check_activations(self, config: Config, height: int, width: int) -> None:
        """Refuse images so large that one micro-batch exceeds this machine's memory.

        The processes share the activations. On a GPU nothing is checked, since it reports that
        itself.
        """
        memory, rows = physical_memory(), config.microbatch_rows
        needed = 4 * rows * count_activations(config.model.kind, height, width) // config.ranks
        if memory is not None and config.is_on_cpu and needed > memory:
            raise ConfigError(
                f"{counted(rows, 'image')} of {height}×{width} in a micro-batch need "
                f"{needed / 1e9:,.1f} GB for activations in each process, but this machine has "
                f"{memory / 1e9:,.1f} GB; lower {self.memory_options}, or raise "
                "--pipeline.microbatches"
            )

    def check_sample_count(self, config: Config, data: Data, count: int, microbatches: int) -> None:
        minimum = self.min_rows * microbatches
        if count < minimum and not config.data.is_whole:
            raise ConfigError(
                f"{data.source}: {counted(count, 'image')} to train on, fewer than the {minimum} "
                f"of a step of {microbatches} micro-batches; give more images or lower "
                "--pipeline.microbatches"
            )

    def build_splits(self, config: Config, data: Data) -> Splits:
        import torch

        from thinwire.app.tasks.batches import Splits
        from thinwire.app.tasks.vision.images import Augmentation, Images, ImageSamples

        assert isinstance(data, Images)
        max_train, max_eval = sample_limits(config)
        augmentation = None
        if config.data.augment != "none":
            augmentation = Augmentation(config.train.seed, config.data.variants)
        test = None
        if data.test is not None:
            rows = torch.arange(len(data.test.labels))
            test = ImageSamples(data.test, rows, data.normalization, limit=max_eval)
        training = ImageSamples(
            data.train, data.training, data.normalization, augmentation, max_train
        )
        validation = ImageSamples(data.train, data.validation, data.normalization, limit=max_eval)
        return Splits(training, validation, test)

    def build_model(self, config: Config, data: Data) -> Model:
        from thinwire.app.tasks.vision.images import Images
        from thinwire.app.tasks.vision.resnet import ResNet

        assert isinstance(data, Images)
        return ResNet(config, data.shape, data.classes)

    def save_base_files(self, config: Config, data: Data, folder: Path) -> None:
        if config.model.path is not None and not (folder / KEPT).exists():
            (folder / KEPT).mkdir()
            settings = read_model_json(config.model.path)
            (folder / KEPT / "config.json").write_text(json.dumps(settings))

    def build_loss(self, model: Model) -> tw.TokenLoss:
        import thinwire as tw
        from thinwire.app.tasks.base import IGNORED

        return tw.ClassLoss(IGNORED)

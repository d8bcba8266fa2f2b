"""The task of fine-tuning a pretrained image classifier."""

from __future__ import annotations

import dataclasses
from pathlib import Path
from typing import TYPE_CHECKING

from thinwire.app.config.config import Config
from thinwire.app.tasks.base import Data, Model, Task
from thinwire.app.tasks.pretrained.task import TextClassifier
from thinwire.app.tasks.vision.task import VisionTask

if TYPE_CHECKING:
    from thinwire.app.tasks.batches import Splits


class ImageClassifier(TextClassifier):
    """A model of the transformers library that classifies images of its own input size."""

    unit, noun = "images", "images"
    mismatch_message = VisionTask.mismatch_message
    path_help = VisionTask.path_help
    context = frozenset({"target"})
    uses_outline = False
    memory_options = "--train.batch"

    def load_data(self, config: Config, cache_dir: Path | None = None) -> Data:
        return Task.load_data(self, config, cache_dir)  # Its samples are not stored.

    def get_data_type(self) -> type[Data]:
        return VisionTask().get_data_type()

    def read_data(self, config: Config, cache_dir: Path | None) -> Data:
        from thinwire.app.tasks.pretrained.image_model import preprocess_images, read_image_size
        from thinwire.app.tasks.pretrained.meta_model import load_hf_config
        from thinwire.app.tasks.vision import images
        from thinwire.models.tracing.inputs import make_example

        facts = self.load_facts(config, cache_dir)
        facts.check_stages(config)
        example = make_example(facts.input_name, load_hf_config(config))
        size = config.data.size or read_image_size(config.model.files, example.shape[-1])
        dataset = images.load_images(dataclasses.replace(config.data, size=size))
        return preprocess_images(dataset, config.model.files)

    def check_sample_count(self, config: Config, data: Data, count: int, microbatches: int) -> None:
        VisionTask().check_sample_count(config, data, count, microbatches)

    def build_splits(self, config: Config, data: Data) -> Splits:
        return VisionTask().build_splits(config, data)

    def build_model(self, config: Config, data: Data) -> Model:
        from thinwire.app.tasks.pretrained.image_model import PretrainedVision
        from thinwire.app.tasks.vision.images import Images

        assert isinstance(data, Images)
        return PretrainedVision(config, data.shape, data.class_names)

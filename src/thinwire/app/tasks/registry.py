"""Finds the task of a run from the kind of its model, and from its objective."""

from __future__ import annotations

from thinwire.app.config.config import (
    CAUSAL,
    CLASSIFIER,
    IMAGE_CLASSIFIER,
    KINDS,
    LANGUAGE,
    SEQ2SEQ,
    TOKEN_CLASSIFIER,
    VISION,
    Config,
)
from thinwire.app.tasks.base import Task
from thinwire.app.tasks.gpt.task import GptTask
from thinwire.app.tasks.pretrained.image_task import ImageClassifier
from thinwire.app.tasks.pretrained.preferences.task import PreferenceTask
from thinwire.app.tasks.pretrained.seq2seq_task import Seq2Seq
from thinwire.app.tasks.pretrained.task import CausalTask, TextClassifier
from thinwire.app.tasks.pretrained.token_task import TokenClassifier
from thinwire.app.tasks.vision.task import VisionTask

_TASKS: dict[str, Task] = {
    LANGUAGE: GptTask(),
    CAUSAL: CausalTask(),
    CLASSIFIER: TextClassifier(),
    TOKEN_CLASSIFIER: TokenClassifier(),
    SEQ2SEQ: Seq2Seq(),
    IMAGE_CLASSIFIER: ImageClassifier(),
    VISION: VisionTask(),
}
_PREFERENCES = PreferenceTask()


def task_of(config: Config) -> Task:
    """Return the task of a run with these settings."""
    kind = KINDS[config.model.kind]
    return _PREFERENCES if config.train.dpo and kind == CAUSAL else _TASKS[kind]

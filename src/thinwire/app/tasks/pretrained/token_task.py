"""The task of token classification, such as named entity recognition (NER)."""

from __future__ import annotations

from typing import TYPE_CHECKING

from thinwire.app.tasks.base import Model
from thinwire.app.tasks.pretrained.task import TextClassifier

if TYPE_CHECKING:
    import thinwire as tw


class TokenClassifier(TextClassifier):
    """A model of the transformers library with a head that predicts the tag of each word."""

    path_help = "a CoNLL file, or a table as .jsonl or .parquet with 'tokens' and 'ner_tags'"
    head = "TokenClassification"

    def build_loss(self, model: Model) -> tw.TokenLoss:
        from thinwire.app.tasks.base import IGNORED
        from thinwire.app.tasks.pretrained.entities import EntityLoss
        from thinwire.app.tasks.pretrained.model import Pretrained

        assert isinstance(model, Pretrained)
        return EntityLoss(model.classes, IGNORED)

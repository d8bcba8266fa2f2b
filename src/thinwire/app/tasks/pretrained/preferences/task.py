"""The task of training a causal language model on pairs of a chosen and a rejected answer."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from thinwire.app.config.config import Config
from thinwire.app.tasks.base import Data, Model
from thinwire.app.tasks.pretrained.task import CausalTask
from thinwire.utils.console.words import counted

if TYPE_CHECKING:
    import thinwire as tw
    from thinwire.app.tasks.batches import Splits
    from thinwire.app.tasks.pretrained.model import Pretrained


class PreferenceTask(CausalTask):
    """Direct preference optimization. Its ``Texts`` have two texts for each pair."""

    unit = "pairs"
    sample_noun = "pair"
    has_perplexity = False
    path_help = "a table with chosen and rejected answers, as .jsonl, .csv or .parquet"

    def build_splits(self, config: Config, data: Data) -> Splits:
        from thinwire.app.tasks.pretrained.parts import TextSplit
        from thinwire.app.tasks.pretrained.preferences.samples import PreferenceSamples
        from thinwire.app.tasks.pretrained.texts import Texts

        assert isinstance(data, Texts)

        def build_samples(split: TextSplit, limit: int | None) -> PreferenceSamples:
            prefixes = split.tokens.starts[:0] if split.prefixes is None else split.prefixes
            return PreferenceSamples(split.tokens, prefixes, data.context, data.pad, limit)

        return self.map_splits(config, data, build_samples)

    def make_model(self, config: Config, context: int, classes: Sequence[str]) -> Pretrained:
        from thinwire.app.tasks.pretrained.preferences.model import PreferenceModel

        return PreferenceModel(config, context)

    def describe_model(self, config: Config, model: Model) -> list[str]:
        lora = config.lora
        reference = "the base model"
        if lora.adapter is not None:
            reference = f"a frozen copy of the adapter {lora.adapter}"
        line = f"note: DPO with beta {config.train.beta:g}; its reference is {reference}"
        if lora.tokens is not None:
            line += "; the adapter's token rows stay frozen"
        if lora.dropout or config.model.dropout:
            line += "; dropout is off, since the two passes would drop different values"
        return [line, *super().describe_model(config, model)]

    def explain_scores(self, scores: Mapping[str, float], samples: int) -> str | None:
        from thinwire.app.tasks.pretrained.preferences.loss import ACCURACY

        if not math.isfinite(scores["loss"]):
            return None
        share = scores[ACCURACY]
        return (
            f"the chosen answer is preferred in {round(share * samples):,} of "
            f"{counted(samples, 'held-out pair')} ({100 * share:.1f} %): compared with the "
            "reference, it has gained more probability than the rejected one"
        )

    def build_loss(self, model: Model) -> tw.Objective:
        from thinwire.app.tasks.pretrained.preferences.loss import PreferenceLoss
        from thinwire.app.tasks.pretrained.preferences.model import PreferenceModel

        assert isinstance(model, PreferenceModel)
        train = model.config.train
        return PreferenceLoss(train.beta, train.loss_type, model.use_reference_head)

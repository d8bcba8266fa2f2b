"""The task of fine-tuning a pretrained encoder-decoder on source and target texts."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from thinwire.app.config.config import Config
from thinwire.app.tasks.base import Data, GenerationSetup, Model, Task
from thinwire.app.tasks.pretrained.task import CausalTask

if TYPE_CHECKING:
    from thinwire.app.tasks.batches import Splits


class Seq2Seq(CausalTask):
    """An encoder-decoder of the transformers library on pairs of texts."""

    path_help = "a table with columns for question and answer, as .jsonl, .csv or .parquet"
    context, uses_outline = frozenset(), False

    def load_data(self, config: Config, cache_dir: Path | None = None) -> Data:
        return Task.load_data(self, config, cache_dir)  # Its samples are not stored.

    def get_data_type(self) -> type[Data]:
        from thinwire.app.tasks.pretrained.pairs import Pairs

        return Pairs

    def read_data(self, config: Config, cache_dir: Path | None) -> Data:
        from thinwire.app.tasks.pretrained import pairs
        from thinwire.app.tasks.pretrained.meta_model import build_meta_model

        facts = self.load_facts(config, cache_dir)
        facts.check_stages(config)
        return pairs.load_pairs(config, build_meta_model(config), facts.positions)

    def build_splits(self, config: Config, data: Data) -> Splits:
        from thinwire.app.tasks.pretrained.pairs import Pairs, PairSamples

        assert isinstance(data, Pairs)
        return self.map_splits(config, data, lambda split, limit: PairSamples(split, data, limit))

    def build_model(self, config: Config, data: Data) -> Model:
        from thinwire.app.tasks.pretrained.pairs import Pairs
        from thinwire.app.tasks.pretrained.seq2seq_model import PretrainedSeq2Seq

        assert isinstance(data, Pairs)
        return PretrainedSeq2Seq(config, data.widths)

    def build_generation(self, config: Config, folder: Path) -> GenerationSetup:
        from thinwire.app.tasks.pretrained.seq2seq_model import Seq2SeqGeneration

        return Seq2SeqGeneration(config, folder)

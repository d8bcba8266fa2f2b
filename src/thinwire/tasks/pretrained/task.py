"""The tasks of fine-tuning causal language models and text classifiers."""

from __future__ import annotations

import contextlib
import dataclasses
import datetime
import hashlib
import importlib.util
import json
import os
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar

from thinwire.config.config import CAUSAL, KINDS, Config, ConfigError
from thinwire.data.rules import switches
from thinwire.tasks.base import Data, Generation, Model, Task, limits
from thinwire.utils.console.words import counted

if TYPE_CHECKING:
    import torch
    from torch import Tensor

    import thinwire as tw
    from thinwire.tasks.batches import Split
    from thinwire.tasks.pretrained.tokens import Tokenizer

_NEEDED = ("transformers", "huggingface_hub")


class Causal(Task):
    """A causal language model of the transformers library."""

    unit, noun = "tokens", "text"
    other_data = "the texts are not those that it was trained on"
    path = "a text file, a table as .jsonl, .csv or .parquet, or a folder of them"
    context = frozenset({"token", "target"})
    predicts, outlines, perplexity = False, True, True
    to_lower = "--model.context"

    def check(self, config: Config) -> None:
        lacking = [name for name in _NEEDED if importlib.util.find_spec(name) is None]
        lacking += [] if config.lora.rank is None or importlib.util.find_spec("peft") else ["peft"]
        if lacking:
            raise ConfigError(
                f"model.kind {config.model.kind} needs {' and '.join(lacking)}; "
                "pip install 'thinwire[models]'"
            )
        if not config.model.path:
            raise ConfigError(
                f"model.kind {config.model.kind} is a pretrained model; name its folder, or its id "
                "on the hub, with --model.path"
            )
        source = Path(config.model.path)
        is_path = source.is_absolute() or config.model.path[0] in ".~" or len(source.parts) > 2
        if is_path and not (source / "config.json").is_file():
            raise ConfigError(
                f"--model.path: there is no {source / 'config.json'}; name the folder of a model, "
                "or its id on the hub"
            )
        if config.data.path is None:
            raise ConfigError(
                f"model.kind {config.model.kind} needs texts; name them with --data.path"
            )
        if config.lora.rank is None and config.model.dtype != "float32":
            advice = "train adapters beside them with --lora.rank 8, or leave --model.dtype out"
            if config.train.precision in ("auto", "fp32"):
                advice += " and take --train.precision bf16"
            raise ConfigError(
                f"in model.dtype {config.model.dtype} small changes of weights would be lost; "
                f"{advice}"
            )
        from thinwire.models.releases import outdated  # last: it imports torch

        if (old := outdated()) is not None:
            raise ConfigError(old)

    def blocks(self, config: Config) -> int:
        from thinwire.models import adapter_of
        from thinwire.tasks.pretrained.model import bare

        model = bare(config)
        return adapter_of(model).pieces(model)

    def check_stages(self, config: Config) -> None:
        """Do nothing; ``load`` checks the stages once the model is known."""

    def more_compute(self, config: Config) -> str:
        return f"--train.batch {2 * config.train.batch}"

    def load(self, config: Config, shared: Path | None = None) -> Data:
        return self._load(config, shared, None)

    def _load(self, config: Config, shared: Path | None, tokenizer: Tokenizer | None) -> Data:
        """Tokenize the data, unless a process of the command has left the tokens in ``shared``."""
        from thinwire.models.model_inputs import pools_last_token
        from thinwire.tasks.pretrained import outline, texts
        from thinwire.tasks.pretrained.large import LargePart
        from thinwire.tasks.pretrained.model import cuttable

        tokens = None if shared is None else shared / f"tokens-{_digest(config)}"
        if tokens is not None and tokens.exists():
            if config.num_stages > 1:  # They may have been made for another number.
                cuttable(config)
            return outline.from_bytes(tokens.read_bytes())
        model = cuttable(config)
        own, known = model.config.get_text_config(), self.known(config, model.config)
        words = getattr(own, "vocab_size", None)
        skipped = None
        if pools_last_token(model) and switches(config.data.rules).pools_by_pad_token:
            skipped = own.pad_token_id
        found = texts.load(
            config, self.limit(model.config), known, words, shared, skipped, tokenizer
        )
        if tokens is not None and not isinstance(found.train, LargePart):
            own = tokens.with_name(f"{tokens.name}-{os.getpid()}")
            own.write_bytes(outline.to_bytes(found, with_tokens=True))
            own.rename(tokens)
        return found

    def _check_weights(self, config: Config) -> None:
        from thinwire.tasks.pretrained.model import check_weights

        check_weights(config)

    def limit(self, configuration: Any) -> int:
        """Return the longest sequence that a model takes. RoBERTa's positions start after the
        padding index."""
        config = configuration.get_text_config()
        limit = int(getattr(config, "max_position_embeddings", 1 << 30))
        shifted = config.model_type in ("roberta", "xlm-roberta")
        return limit - (config.pad_token_id + 1 if shifted else 0)

    def known(self, config: Config, configuration: Any) -> list[str] | None:
        """Return the classes that the model has already."""
        return None

    def outline(self, data: Data) -> bytes:
        from thinwire.tasks.pretrained import outline
        from thinwire.tasks.pretrained.texts import Texts

        assert isinstance(data, Texts)
        return outline.to_bytes(data)

    def outlined(self, message: bytes) -> Data:
        from thinwire.tasks.pretrained import outline

        return outline.from_bytes(message)

    def check_samples(self, config: Config, data: Data, count: int) -> None:
        keeps_last = switches(config.data.rules).keeps_last_samples
        if keeps_last and not count:
            raise ConfigError(
                f"{data.source} has no sample left to train on; give more text, or lower "
                "--data.validation or --parallel.data"
            )
        if not keeps_last and count < config.pipeline.microbatches:
            raise ConfigError(
                f"{data.source}: {counted(count, 'sample')} to train on, fewer than the "
                f"{config.pipeline.microbatches} micro-batches of a step; give more text, or lower "
                "--model.context or --pipeline.microbatches"
            )

    def split(self, config: Config, data: Data) -> Split:
        from thinwire.tasks.batches import Samples as AnySamples
        from thinwire.tasks.batches import Split
        from thinwire.tasks.gpt.text import Samples as Packed
        from thinwire.tasks.pretrained.large import LargePart
        from thinwire.tasks.pretrained.parts import Part
        from thinwire.tasks.pretrained.samples import Samples, packed
        from thinwire.tasks.pretrained.texts import Texts

        assert isinstance(data, Texts)
        train, held = limits(config)
        packs = not data.classes and config.data.pack
        apart = switches(config.data.rules).keeps_texts_apart

        def samples(part: Part | LargePart, limit: int | None) -> AnySamples:
            if isinstance(part, LargePart):
                return part.samples(data.pad, limit)
            if data.whole or (packs and apart):
                spans = packed(part.tokens, data.context)
                return Samples(part.tokens, data.context, data.pad, None, limit, spans, apart)
            if packs:
                return Packed(part.tokens.ids, data.context, limit, part.tokens.counts)
            return Samples(part.tokens, data.context, data.pad, part.labels, limit, apart=apart)

        test = None if data.test is None else samples(data.test, held)
        return Split(samples(data.train, train), samples(data.validation, held), test)

    def model(self, config: Config, data: Data) -> Model:
        from thinwire.models.cutting import base_of
        from thinwire.tasks.pretrained.model import Pretrained
        from thinwire.tasks.pretrained.segments import mark_segments
        from thinwire.tasks.pretrained.texts import Texts

        assert isinstance(data, Texts)
        model = Pretrained(config, data.context, data.classes)
        if data.separator is not None:
            mark_segments(base_of(model.whole), data.separator)
        return model

    def early_model(self, config: Config) -> Model | None:
        from thinwire.tasks.pretrained.model import Pretrained, configured
        from thinwire.tasks.pretrained.texts import context_of

        with contextlib.suppress(ConfigError):  # which loading the data reports
            if KINDS[config.model.kind] == CAUSAL:
                limit = self.limit(configured(config))
                return Pretrained(config, context_of(config, limit, config.data.pack), ())
        return None

    def generation(self, config: Config, folder: Path) -> Generation:
        from thinwire.tasks.pretrained.generation import PretrainedGeneration
        from thinwire.tasks.pretrained.model import bare

        return PretrainedGeneration(config, folder, self.limit(bare(config).config))

    def keep(self, config: Config, data: Data, folder: Path) -> None:
        from thinwire.tasks.pretrained.exporting import keep

        keep(config, data.names, folder)

    def export(
        self,
        config: Config,
        weights: Mapping[str, Tensor],
        form: str,
        folder: Path,
        out: Path,
        dtype: torch.dtype | None = None,
    ) -> None:
        from thinwire.tasks.pretrained.exporting import export

        export(config, weights, form, folder, out, dtype)


class Classifier(Causal):
    """A model of the transformers library with a head that classifies texts."""

    unit, perplexity = "texts", False
    path = "a table as .jsonl, .csv or .parquet, or a folder of texts for each class"
    #: The class names of models that have such a head contain this text.
    head: ClassVar[str] = "SequenceClassification"

    def known(self, config: Config, configuration: Any) -> list[str] | None:
        """The classes that were named, or those of a model that has a head for them already."""
        if config.data.classes:
            return list(config.data.classes)
        own = configuration
        if not any(self.head in name for name in own.architectures or []):
            return None
        numbers = [str(place) for place in range(own.num_labels)]
        names = [str(own.id2label.get(int(place), place)) for place in numbers]
        return numbers if names == [f"LABEL_{place}" for place in numbers] else names

    def generation(self, config: Config, folder: Path) -> Generation:
        return Task.generation(self, config, folder)

    def loss(self, model: Model) -> tw.TokenLoss:
        import thinwire as tw
        from thinwire.tasks.batches import IGNORED

        return tw.ClassLoss(IGNORED)


def _digest(config: Config) -> str:
    """Return a digest of the settings that determine the tokens."""
    # The dtype and the date are filled in after the data have first been read.
    model = dataclasses.asdict(config.model) | {"dtype": None}
    date = config.data.date or datetime.date.today().isoformat()
    settings = model, dataclasses.asdict(config.data) | {"date": date}, config.train.examples
    return hashlib.sha256(json.dumps(settings).encode()).hexdigest()[:16]

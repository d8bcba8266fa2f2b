"""The tasks of fine-tuning causal language models and text classifiers."""

from __future__ import annotations

import contextlib
import dataclasses
import importlib.util
import logging
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar

from thinwire.app.config.config import CAUSAL, KINDS, Config, ConfigError
from thinwire.app.runs.stored_settings import is_kept
from thinwire.app.tasks.base import IGNORED, Data, GenerationSetup, Model, Task, read_files_or_copy
from thinwire.app.tasks.limits import count_needed_samples, sample_limits

if TYPE_CHECKING:
    import thinwire as tw
    from thinwire.app.data.records import Records
    from thinwire.app.tasks.batches import Samples, Splits
    from thinwire.app.tasks.pretrained.facts import ModelFacts
    from thinwire.app.tasks.pretrained.model import Pretrained
    from thinwire.app.tasks.pretrained.texts import Texts
    from thinwire.app.tasks.pretrained.tokens import Tokenizer

_REQUIRED_PACKAGES = ("transformers", "huggingface_hub")

# This logger warns in each process that a GPU kernel is missing, also on a CPU and while a model is
# traced. ``describe_model`` says that once, where it is true.
logging.getLogger("transformers.integrations.hub_kernels").setLevel(logging.ERROR)


class CausalTask(Task):
    """A causal language model of the transformers library."""

    unit, noun = "tokens", "text"
    mismatch_message = "the texts are not those that it was trained on"
    path_help = "a text file, a table as .jsonl, .csv or .parquet, or a folder of them"
    context = frozenset({"token", "target"})
    predicts, uses_outline, has_perplexity = False, True, True
    memory_options = "--model.context"

    def check_config(self, config: Config) -> None:
        missing = [name for name in _REQUIRED_PACKAGES if importlib.util.find_spec(name) is None]
        missing += [] if config.lora.rank is None or importlib.util.find_spec("peft") else ["peft"]
        if missing:
            raise ConfigError(
                f"model.kind {config.model.kind} needs {' and '.join(missing)}; "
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
        if config.lora.rank is None and config.lora.tokens is not None:
            raise ConfigError(
                "--lora.tokens needs --lora.rank; without it, all weights are trained"
            )
        if config.lora.rank is None and config.model.dtype != "float32":
            advice = "train adapters beside them with --lora.rank 8, or leave --model.dtype out"
            if config.train.precision in ("auto", "fp32"):
                advice += " and take --train.precision bf16"
            raise ConfigError(
                f"in model.dtype {config.model.dtype} small changes of weights would be lost; "
                f"{advice}"
            )
        from thinwire.models.releases import describe_outdated  # last: it imports torch

        if (old := describe_outdated()) is not None:
            raise ConfigError(old)

    def load_facts(self, config: Config, cache_dir: Path | None = None) -> ModelFacts:
        """Return the facts of the run's model. Unlike this file, they need torch."""
        from thinwire.app.tasks.pretrained.facts import load_facts

        return load_facts(config, cache_dir)

    def count_blocks(self, config: Config) -> int:
        return self.load_facts(config).blocks

    def check_stages(self, config: Config) -> None:
        """Do nothing; ``load_data`` checks the stages once the model is known."""

    def suggest_more_compute(self, config: Config) -> str:
        return f"--train.batch {2 * config.train.batch}"

    def load_data(self, config: Config, cache_dir: Path | None = None) -> Data:
        return self.load_texts(config, cache_dir)

    def load_texts(
        self,
        config: Config,
        cache_dir: Path | None,
        tokenizer: Tokenizer | None = None,
        dataset: Records | None = None,
    ) -> Texts:
        """Do ``load_data``, with the run's tokenizer and records if they are at hand."""
        from thinwire.app.tasks.pretrained import sample_store

        def read(config: Config) -> Texts:
            return self._tokenize_files(config, cache_dir, tokenizer, dataset)

        self.load_facts(config, cache_dir).check_stages(config)
        return sample_store.load_samples(
            config, cache_dir, lambda: read_files_or_copy(config, cache_dir, read)
        )

    def read_data(self, config: Config, cache_dir: Path | None) -> Data:
        return self._tokenize_files(config, cache_dir, None, None)

    def _tokenize_files(
        self,
        config: Config,
        cache_dir: Path | None,
        tokenizer: Tokenizer | None,
        dataset: Records | None,
    ) -> Texts:
        from thinwire.app.tasks.pretrained.meta_model import load_hf_config
        from thinwire.app.tasks.pretrained.texts import load_texts

        facts = self.load_facts(config, cache_dir)
        hf_config = load_hf_config(config)
        classes = self.model_classes(config, hf_config)
        pad_id = None
        if facts.pools_last_token:
            pad_id = hf_config.get_text_config().pad_token_id
        sizes = facts.positions, classes, facts.vocab_size
        return load_texts(config, *sizes, cache_dir, pad_id, tokenizer, dataset)

    def check_weights(self, config: Config) -> None:
        from thinwire.app.tasks.pretrained.meta_model import wrap_model_errors
        from thinwire.models.files import Files

        if not is_kept(config.model.source):
            with wrap_model_errors(config.model.source):
                Files(config.model.source).weights()

    def check_model(self, config: Config, data: Data) -> None:
        tried = self.load_facts(config).default_targets
        lora = config.lora
        # PEFT takes seconds for a large model, and need not accept the same adapters twice.
        if tried and tried.targets == lora.targets and not lora.modules_to_save:
            config = dataclasses.replace(config, lora=dataclasses.replace(lora, rank=None))
        self.build_model(config, data)

    def model_classes(self, config: Config, hf_config: Any) -> list[str] | None:
        """Return the classes that the model has already."""
        return None

    def get_data_type(self) -> type[Data]:
        from thinwire.app.tasks.pretrained.texts import Texts

        return Texts

    def write_sent_file(self, data: Data, path: Path) -> None:
        from thinwire.app.tasks.pretrained import sample_file
        from thinwire.app.tasks.pretrained.texts import Texts

        if isinstance(data, Texts):
            sample_file.write_sent_file(data, path)
        else:  # Subclasses have pairs of texts, or images.
            super().write_sent_file(data, path)

    def serialize_data_outline(self, data: Data) -> bytes:
        from thinwire.app.tasks.pretrained import sample_file
        from thinwire.app.tasks.pretrained.texts import Texts

        assert isinstance(data, Texts)
        # With images, the tokens decide the positions and the masks of every stage.
        return sample_file.to_bytes(data, with_tokens=data.images is not None)

    def parse_data_outline(self, message: bytes) -> Data:
        from thinwire.app.tasks.pretrained import sample_file

        return sample_file.from_bytes(message)

    def check_sample_count(self, config: Config, data: Data, count: int, microbatches: int) -> None:
        if not count:
            raise ConfigError(
                f"{data.source} has no sample left to train on; give more text, or lower "
                "--data.validation or --parallel.data"
            )

    def build_splits(self, config: Config, data: Data) -> Splits:
        from thinwire.app.tasks.pretrained.parts import TextSplit
        from thinwire.app.tasks.pretrained.samples import TextSamples, pack_sample_bounds
        from thinwire.app.tasks.pretrained.texts import Texts

        assert isinstance(data, Texts)
        packs = not data.classes and config.data.pack

        def build_samples(split: TextSplit, limit: int | None) -> Samples:
            tokens = split.tokens
            spans = None
            if split.spans is not None:
                spans = split.spans[:, 0], split.spans[:, 1]
            elif data.whole or packs:
                spans = pack_sample_bounds(tokens, data.context)
            if split.order is not None:  # The file may have more samples than this run takes.
                limit = count_needed_samples(config)
            return TextSamples(
                tokens, data.context, data.pad, split.labels, limit, spans, split.order
            )

        return self.map_splits(config, data, build_samples)

    def map_splits(self, config: Config, data: Any, build: Callable[..., Samples]) -> Splits:
        """Return the samples that ``build(split, limit)`` makes of each split of ``data``."""
        from thinwire.app.tasks.batches import Splits, rotate_pools

        max_train, max_eval = sample_limits(config)
        test = None if data.test is None else build(data.test, max_eval)
        training = build(data.train, None if data.train.pools else max_train)
        if data.train.pools:
            training.rotation = rotate_pools(config, len(training), data.train.pools)
        return Splits(training, build(data.validation, max_eval), test)

    def make_model(self, config: Config, context: int, classes: Sequence[str]) -> Pretrained:
        """Return the model for texts of up to ``context`` tokens, without its weights."""
        from thinwire.app.tasks.pretrained.model import Pretrained

        return Pretrained(config, context, classes)

    def build_model(self, config: Config, data: Data) -> Model:
        from thinwire.app.tasks.pretrained.segments import add_token_type_hooks
        from thinwire.app.tasks.pretrained.texts import Texts
        from thinwire.models.linear_attention import avoid_whole_layer_kernels

        assert isinstance(data, Texts)
        model = self.make_model(config, data.context, data.classes)
        if data.separator is not None:
            add_token_type_hooks(model.base, data.separator)
        if config.lora.rank is not None:
            avoid_whole_layer_kernels(model.module)
        return model

    def describe_model(self, config: Config, model: Model) -> list[str]:
        from thinwire.app.tasks.pretrained import adapters
        from thinwire.app.tasks.pretrained.meta_model import build_meta_model
        from thinwire.app.tasks.pretrained.model import Pretrained

        assert isinstance(model, Pretrained)
        lines = []
        if adapters.defaults_to_all_linear(model.base, config):
            plain = build_meta_model(config, model.classes, example=model.example_input())
            accepted = adapters.choose_default_targets(plain, config)
            assert accepted is not None  # The model has these adapters.
            lines += accepted.notes
        return lines

    def build_model_before_data(self, config: Config) -> Model | None:
        from thinwire.app.tasks.pretrained.texts import resolve_context

        with contextlib.suppress(ConfigError):  # which loading the data reports
            if KINDS[config.model.kind] == CAUSAL:
                limit = self.load_facts(config).positions
                return self.make_model(config, resolve_context(config, limit, config.data.pack), ())
        return None

    def build_generation(self, config: Config, folder: Path) -> GenerationSetup:
        from thinwire.app.tasks.pretrained.generation import PretrainedGeneration

        return PretrainedGeneration(config, folder)

    def save_base_files(self, config: Config, data: Data, folder: Path) -> None:
        from thinwire.app.tasks.pretrained.base_model.kept_files import save_base_files
        from thinwire.app.tasks.pretrained.texts import Texts

        arguments = data.arguments if isinstance(data, Texts) else None
        save_base_files(config, data.class_names, folder, arguments, data.images)


class TextClassifier(CausalTask):
    """A model of the transformers library with a head that classifies texts."""

    unit, has_perplexity = "texts", False
    path_help = "a table as .jsonl, .csv or .parquet, or a folder of texts for each class"
    #: The class names of models that have such a head contain this text.
    head: ClassVar[str] = "SequenceClassification"

    def model_classes(self, config: Config, hf_config: Any) -> list[str] | None:
        """Return the classes in ``data.classes``, or those of the model's existing head."""
        if config.data.classes:
            return list(config.data.classes)
        if not any(self.head in name for name in hf_config.architectures or []):
            return None
        numbers = [str(index) for index in range(hf_config.num_labels)]
        names = [str(hf_config.id2label.get(int(index), index)) for index in numbers]
        return numbers if names == [f"LABEL_{index}" for index in numbers] else names

    def build_generation(self, config: Config, folder: Path) -> GenerationSetup:
        return Task.build_generation(self, config, folder)

    def build_loss(self, model: Model) -> tw.TokenLoss:
        import thinwire as tw

        return tw.ClassLoss(IGNORED)

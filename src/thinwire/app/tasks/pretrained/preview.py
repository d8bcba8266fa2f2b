"""The tokens of a few records for ``thinwire data``, made as a run makes them."""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
from typing import Any

from thinwire.app.config.config import CAUSAL, KINDS, SEQ2SEQ, Config, ConfigError
from thinwire.app.data import large
from thinwire.app.data.record import Record, RecordList
from thinwire.app.data.records import Records
from thinwire.app.data.table import LeftOut
from thinwire.app.tasks.base import IGNORED, NO_LIMIT
from thinwire.app.tasks.batches import spaced_indices
from thinwire.app.tasks.pretrained import pairs, texts
from thinwire.app.tasks.pretrained.chats.checks import choose_asking
from thinwire.app.tasks.pretrained.image_chats.catalog import show_images
from thinwire.app.tasks.pretrained.meta_model import load_hf_config, read_max_positions
from thinwire.app.tasks.pretrained.screening import screen_dataset
from thinwire.app.tasks.pretrained.task import CausalTask
from thinwire.app.tasks.pretrained.tokens import Tokenizer
from thinwire.app.tasks.registry import task_of

_NUM_TRIED = 1000  # records of large data
_NUM_FIRST = 10  # beside them, since the first are shown


class Preview:
    """Shows how the model of a run tokenizes records, without loading its weights."""

    def __init__(self, config: Config) -> None:
        task = task_of(config)
        assert isinstance(task, CausalTask)
        self._config, self._tokenizer, self._limit = config, Tokenizer.from_config(config), NO_LIMIT
        #: Whether ``screen`` has returned only a sample.
        self.is_sampled = False
        #: The classes that the model has already.
        self.classes: list[str] | None = [*config.data.classes] or None
        with contextlib.suppress(ConfigError):  # A tokenizer alone will do.
            hf_config = load_hf_config(config)
            self._limit = read_max_positions(hf_config)
            self.classes = task.model_classes(config, hf_config)

    def screen(self, dataset: Records) -> Records:
        """Return the usable records of ``dataset``, which the other methods take.

        Of large data, these are among a sample of the training records, and a note says that.
        """
        train = dataset.train
        size = sum(record.size for record in train)
        self.is_sampled = size > large.TOKENIZED and len(train) > _NUM_TRIED and not train.are_texts
        if self.is_sampled:
            indices = {*range(_NUM_FIRST), *spaced_indices(len(train), _NUM_TRIED).tolist()}
            sample = RecordList(train[at] for at in sorted(indices))
            note = f"only {len(sample):,} rows were tried with the model; a run tries all"
            notes = note, *dataset.notes
            # The readers' faults are those of all rows, and must not count against the sample.
            dataset = dataclasses.replace(
                dataset, train=sample, notes=notes, complete=False, unusable=()
            )
        if KINDS[self._config.model.kind] != SEQ2SEQ:
            self._tokenizer.enable_cache()
            dataset = screen_dataset(self._config, self._tokenizer, dataset)
        show_images(self._config, self._tokenizer, dataset.list_image_chats())
        return dataset

    def list_left_out(self, dataset: Records) -> tuple[LeftOut, ...]:
        """Return all that a run leaves out of ``dataset``."""
        return texts.list_left_out(self._config, dataset, self._tokenizer)

    def list_notes(self, dataset: Records) -> list[str]:
        """Return the notes of a run that need few tokens."""
        config = self._config
        asking = choose_asking(config, dataset.train, self._tokenizer)
        notes = [*filter(None, [texts.explain_unused_images(config, dataset)]), *asking.notes]
        if self._tokenizer.images is not None:
            notes += self._tokenizer.images.notes
        if KINDS[config.model.kind] == CAUSAL:
            builder = texts.make_builder(config, self._tokenizer, dataset, self._limit, None)
            notes += builder.describe_sampled_turns(dataset.train)
        if config.train.dpo:
            return [*notes, *texts.template_notes(config, dataset, self._tokenizer)]
        return [*notes, *texts.loss_notes(config, dataset)]

    def tokenize_record(self, dataset: Records, record: Record) -> dict[str, Any]:
        """Return a record's ``tokens`` and which of them the loss ``counts``, and both as text.

        For a preference pair, ``rejected`` has the same of its other side. For a chat with
        branches, ``branches`` has the same of each whole text that the model reads.
        """
        config = self._config
        if KINDS[config.model.kind] == SEQ2SEQ:
            limit = min(self._limit, config.model.context or self._limit)
            pair_builder = pairs.PairBuilder(config, self._tokenizer, None, limit)
            (source,), (target,) = pair_builder.tokenize_pairs([record])
            return self._describe([*source, *target], [False] * len(source) + [True] * len(target))
        classes = self.classes or (None if record.tags else [*dataset.classes])
        builder = texts.make_builder(config, self._tokenizer, dataset, self._limit, classes)
        tokens = dataclasses.replace(builder, keeps_all=True).build_split([record]).tokens
        mask = tokens.loss_mask if tokens.targets is None else tokens.targets != IGNORED
        images = self._tokenizer.images
        ids = (tokens.ids if images is None else images.table.to_plain(tokens.ids)).tolist()
        counts = [True] * len(ids) if mask is None else mask.tolist()
        shared = [-1] * len(ids) if tokens.branches is None else tokens.branches.tolist()
        if record.rejected is None:
            return self._describe_row(ids, counts, shared)
        start = int(tokens.starts[1])
        chosen = self._describe_row(ids[:start], counts[:start], shared[:start])
        return chosen | {
            "rejected": self._describe_row(ids[start:], counts[start:], shared[start:])
        }

    def count_image_tokens(self, digest: str) -> int:
        """Return the number of an image's tokens."""
        images = self._tokenizer.images
        assert images is not None
        return len(images.table.get_layout(images.numbers[digest]))

    def _describe_row(
        self, ids: list[int], counts: list[bool], shared: list[int]
    ) -> dict[str, Any]:
        starts = [at for at, count in enumerate(shared) if count >= 0]
        branches = []
        text: list[int] = []
        for start, stop in itertools.pairwise([0, *starts, len(ids)] if starts else []):
            before = max(0, shared[start])
            text = text[:before] + ids[start:stop]
            branches.append(self._describe(text, [False] * before + counts[start:stop]))
        return self._describe(ids, counts) | ({"branches": branches} if branches else {})

    def _describe(self, ids: list[int], counts: list[bool]) -> dict[str, Any]:
        hf = self._tokenizer.hf
        learned = hf.decode([token for token, count in zip(ids, counts, strict=True) if count])
        names = hf.convert_ids_to_tokens(ids)
        return {"tokens": names, "counts": counts, "learned": learned, "rendered": hf.decode(ids)}

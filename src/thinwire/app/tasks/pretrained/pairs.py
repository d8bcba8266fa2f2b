"""Pairs of texts as samples: the source is the model's input, and the target is its output."""

from __future__ import annotations

import dataclasses
import hashlib
import json
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from thinwire.app.config.config import Config, ConfigError
from thinwire.app.data.record import Record
from thinwire.app.data.table import LeftOut
from thinwire.app.tasks import batches
from thinwire.app.tasks.base import Data
from thinwire.app.tasks.batches import Batch, Pool
from thinwire.app.tasks.pretrained.earlier_runs import EarlierRuns, hash_trained
from thinwire.app.tasks.pretrained.hf_tokenizer import choose_pad_token
from thinwire.app.tasks.pretrained.mix import Mix
from thinwire.app.tasks.pretrained.parts import count_truncated
from thinwire.app.tasks.pretrained.places import compress_locations
from thinwire.app.tasks.pretrained.samples import TextSamples, round_to_bucket
from thinwire.app.tasks.pretrained.texts import list_left_out, read_records
from thinwire.app.tasks.pretrained.token_lists import Tokens, tokens_from_lists
from thinwire.app.tasks.pretrained.tokens import Tokenizer
from thinwire.app.tasks.pretrained.validation import pin_held_out, split_validation
from thinwire.utils.console.words import counted


@dataclasses.dataclass(frozen=True)
class PairSplit:
    """A split of pairs: the source tokens, and the decoder's inputs with their targets."""

    inputs: Tokens
    outputs: Tokens
    # These are as in ``TextSplit``.
    places: Tensor | None = None
    pools: Sequence[Pool] = ()


@dataclasses.dataclass(frozen=True)
class Pairs(Data):
    """The pairs of texts of a run.

    ``widths`` are the token counts of the longest source and the longest target. ``cut`` is the
    number of texts that were truncated at ``model.context``.
    """

    train: PairSplit
    validation: PairSplit
    test: PairSplit | None
    widths: tuple[int, int]
    pad: int
    cut: int
    sha256: str
    source: str
    skipped: Mapping[str, int]
    notes: Sequence[str] = ()
    left_out: Sequence[LeftOut] = ()
    hashes: np.ndarray | None = None
    pinned: Sequence[int] = ()

    def drop_remarks(self) -> Pairs:
        return dataclasses.replace(super().drop_remarks(), hashes=None)

    def drop_training(self) -> Pairs:
        held = self.validation if len(self.validation.inputs) else self.test
        return dataclasses.replace(self, train=held or self.validation)

    @property
    def description(self) -> str:
        count = len(self.train.inputs)
        tokens = len(self.train.inputs.ids) + len(self.train.outputs.ids)
        cut = f", {counted(self.cut, 'text')} cut" if self.cut else ""
        return f"{self.source}, {tokens:,} tokens of {counted(count, 'pair')} of texts{cut}"

    @property
    def statistics(self) -> dict[str, Any]:
        splits = {"train": self.train, "validation": self.validation, "test": self.test}
        return {
            f"{name}_pairs": 0 if split is None else len(split.inputs)
            for name, split in splits.items()
        } | {"widths": list(self.widths), "cut": self.cut}


class PairSamples(batches.Samples):
    """One sample for each pair; ``lengths`` are those of the source texts."""

    def __init__(self, split: PairSplit, data: Pairs, limit: int | None) -> None:
        labels = torch.zeros(len(split.inputs), dtype=torch.int64)  # so that no token is a target
        self.inputs = TextSamples(split.inputs, data.widths[0], data.pad, labels, limit)
        self._outputs = TextSamples(split.outputs, data.widths[1], data.pad, None, limit)

    def __len__(self) -> int:
        return len(self.inputs)

    def get_batch(self, indices: Tensor, epoch: int = 0) -> Batch:
        """Return a batch whose ``target``, int64 [rows, positions], has the target texts."""
        return _pair_batches(self.inputs.get_batch(indices), self._outputs.get_batch(indices))

    def pad_batch(self, batch: Batch, rows: int) -> Batch:
        assert batch.decoder_inputs is not None
        labels = batch.sample_ids.new_zeros(len(batch.inputs))
        outputs = dataclasses.replace(batch, inputs=batch.decoder_inputs)
        return _pair_batches(
            self.inputs.pad_batch(dataclasses.replace(batch, target=labels), rows),
            self._outputs.pad_batch(outputs, rows),
        )

    def count_targets(self, indices: Tensor) -> int:
        return self._outputs.count_targets(indices)

    def count_tokens(self, indices: Tensor) -> int:
        return self.inputs.count_tokens(indices) + self._outputs.count_tokens(indices)


def _pair_batches(encoder: Batch, decoder: Batch) -> Batch:
    return dataclasses.replace(
        encoder,
        target=decoder.target,
        decoder_inputs=decoder.inputs,
        decoder_lengths=decoder.lengths,
    )


def load_pairs(config: Config, model: Any, limit: int) -> Pairs:
    """Read, split and tokenize the pairs of a run, at most ``limit`` tokens a text.

    Raises ConfigError.
    """
    data = config.data
    if not data.is_whole:
        limit = min(limit, config.model.context or limit)
    assert data.path is not None
    dataset = read_records(config)
    earlier = EarlierRuns.find(config)
    both: Sequence[Sequence[Record]] = (dataset.train, dataset.validation or ())
    if dataset.validation is None and data.validation != 0:
        both = split_validation(dataset.train, data, earlier)
    tokenizer = Tokenizer.from_config(config)
    builder = PairBuilder(config, tokenizer, model, limit)
    empty = PairSplit(tokens_from_lists([]), tokens_from_lists([]))
    splits = [builder.build_split(records) if records else empty for records in both]
    if isinstance(dataset, Mix):  # Each record is one sample.
        splits[0] = dataclasses.replace(splits[0], pools=dataset.pools)
    test = None if dataset.test is None else builder.build_split(dataset.test)
    present = [*splits, *([] if test is None else [test])]
    texts = [[split.inputs for split in present], [split.outputs for split in present]]
    longest = [max(int(x.starts.diff().max()) for x in side if len(x)) for side in texts]
    digest = hashlib.sha256(json.dumps(longest).encode())
    for side in texts:
        for tokens in side:
            digest.update(tokens.ids.numpy().tobytes() + tokens.starts.numpy().tobytes())
    for pool in splits[0].pools:
        digest.update(pool.key)
    return Pairs(
        splits[0],
        splits[1],
        test,
        (round_to_bucket(longest[0]), round_to_bucket(longest[1])),
        choose_pad_token(tokenizer.hf, getattr(model.config, "vocab_size", None)),
        builder.num_truncated,
        digest.hexdigest(),
        data.path,
        dataset.skipped,
        dataset.notes,
        list_left_out(config, dataset, tokenizer),
        hashes=hash_trained(both[0]),
        pinned=pin_held_out(data, earlier, both[1], dataset.test),
    )


@dataclasses.dataclass
class PairBuilder:
    """Turns records into tokens; ``num_truncated`` counts the texts that end at ``limit``."""

    config: Config
    tokenizer: Tokenizer
    model: Any
    limit: int
    num_truncated: int = 0

    def tokenize_pairs(self, records: Sequence[Record]) -> tuple[list[list[int]], list[list[int]]]:
        """Return the token ids of the source texts and of the target texts."""
        pairs = [_source_and_target(record) for record in records]
        inputs = self._tokenize_side(records, text=[question for question, _ in pairs])
        return inputs, self._tokenize_side(records, text_target=[answer for _, answer in pairs])

    def build_split(self, records: Sequence[Record]) -> PairSplit:
        inputs, targets = self.tokenize_pairs(records)
        shifted = [self._shift_right(ids) for ids in targets]
        flat = torch.tensor([token for ids in targets for token in ids], dtype=torch.int32)
        outputs = tokens_from_lists(shifted, targets=flat)
        return PairSplit(tokens_from_lists(inputs), outputs, compress_locations(records))

    def _tokenize_side(self, records: Sequence[Record], **texts: list[str]) -> list[list[int]]:
        """Tokenize source or target texts, and truncate long ones before their end token."""
        ids: list[list[int]] = self.tokenizer.hf(**texts, verbose=False)["input_ids"]
        if cut := count_truncated(self.config, records, [*map(len, ids)], self.limit):
            self.num_truncated += cut
            max_body = self.limit - 1  # and the mark at its end
            ids = [t if len(t) <= self.limit else [*t[:max_body], t[-1]] for t in ids]
        return ids

    def _shift_right(self, ids: list[int]) -> list[int]:
        """Return the decoder's inputs for the targets ``ids``, which are shifted by one."""
        shifted: Tensor = self.model.prepare_decoder_input_ids_from_labels(torch.tensor([ids]))
        return shifted[0].tolist()


def _source_and_target(record: Record) -> tuple[str, str]:
    """Return the source and the target text of a record."""
    if isinstance(record.content, str) or len(record.content) < 2:
        raise ConfigError(
            f"{record.where}: there is an input text, but no target text; name both columns, as in "
            "--data.text question,answer"
        )
    *before, answer = (message["content"] for message in record.content)
    return "\n\n".join(before), answer

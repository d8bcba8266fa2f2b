"""Pairs of texts as samples: the source is the model's input, and the target is its output."""

from __future__ import annotations

import dataclasses
import hashlib
import json
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from thinwire.config.config import Config, ConfigError
from thinwire.data.record import Record
from thinwire.data.table import LeftOut
from thinwire.tasks import batches
from thinwire.tasks.base import Data
from thinwire.tasks.batches import Batch
from thinwire.tasks.pretrained.mix import held_out
from thinwire.tasks.pretrained.parts import count_cut
from thinwire.tasks.pretrained.places import _packed
from thinwire.tasks.pretrained.samples import Samples, in_buckets
from thinwire.tasks.pretrained.texts import left_out, read
from thinwire.tasks.pretrained.tokens import Tokenizer, Tokens, joined
from thinwire.utils.console.words import counted


@dataclasses.dataclass(frozen=True)
class PairPart:
    """A split of pairs: the source tokens, and the decoder's inputs with their targets."""

    given: Tokens
    written: Tokens
    places: Tensor | None = None  # as in ``Part``


@dataclasses.dataclass(frozen=True)
class Pairs(Data):
    """The pairs of texts of a run.

    ``widths`` are the token counts of the longest source and the longest target. ``cut`` is the
    number of texts that were truncated at ``model.context``.
    """

    train: PairPart
    validation: PairPart
    test: PairPart | None
    widths: tuple[int, int]
    pad: int
    cut: int
    sha256: str
    source: str
    skipped: Mapping[str, int]
    notes: Sequence[str] = ()
    left_out: Sequence[LeftOut] = ()

    @property
    def described(self) -> str:
        count = len(self.train.given)
        tokens = len(self.train.given.ids) + len(self.train.written.ids)
        cut = f", {counted(self.cut, 'text')} cut" if self.cut else ""
        return f"{self.source}, {tokens:,} tokens of {counted(count, 'pair')} of texts{cut}"

    @property
    def facts(self) -> dict[str, Any]:
        parts = {"train": self.train, "validation": self.validation, "test": self.test}
        return {
            f"{name}_pairs": 0 if part is None else len(part.given) for name, part in parts.items()
        } | {"widths": list(self.widths), "cut": self.cut}


class PairSamples(batches.Samples):
    """One sample for each pair; ``lengths`` are those of the source texts."""

    def __init__(self, part: PairPart, data: Pairs, limit: int | None) -> None:
        labels = torch.zeros(len(part.given), dtype=torch.int64)  # so that no token is a target
        self._given = Samples(part.given, data.widths[0], data.pad, labels, limit)
        self._written = Samples(part.written, data.widths[1], data.pad, None, limit)

    def __len__(self) -> int:
        return len(self._given)

    def batch(self, numbers: Tensor, epoch: int = 0) -> Batch:
        """Return a batch whose ``target``, int64 [rows, positions], has the target texts."""
        return _together(self._given.batch(numbers), self._written.batch(numbers))

    def filled(self, batch: Batch, rows: int) -> Batch:
        assert batch.decoder_inputs is not None
        labels = batch.sample_ids.new_zeros(len(batch.inputs))
        written = dataclasses.replace(batch, inputs=batch.decoder_inputs)
        return _together(
            self._given.filled(dataclasses.replace(batch, target=labels), rows),
            self._written.filled(written, rows),
        )

    def targets(self, numbers: Tensor) -> int:
        return self._written.targets(numbers)

    def input_tokens(self, numbers: Tensor) -> int:
        return self._given.input_tokens(numbers) + self._written.input_tokens(numbers)


def _together(given: Batch, written: Batch) -> Batch:
    return dataclasses.replace(
        given, target=written.target, decoder_inputs=written.inputs, decoder_lengths=written.lengths
    )


def load(config: Config, model: Any, limit: int) -> Pairs:
    """The pairs of a run whose ``model`` takes ``limit`` tokens at most. Raises ConfigError."""
    data, limit = config.data, min(limit, config.model.context or limit)
    assert data.path is not None
    found = read(config)
    both: Sequence[Sequence[Record]] = (found.train, found.validation or ())
    if found.validation is None and data.validation != 0:
        both = held_out(found.train, data.held_out, data.seed)
    tokenizer = Tokenizer.of(config)
    maker = Maker(config, tokenizer, model, limit)
    parts = [maker.part(part) if part else PairPart(joined([]), joined([])) for part in both]
    test = None if found.test is None else maker.part(found.test)
    every = [*parts, *([] if test is None else [test])]
    texts = [[part.given for part in every], [part.written for part in every]]
    longest = [
        max(int(tokens.starts.diff().max()) for tokens in some if len(tokens)) for some in texts
    ]
    digest = hashlib.sha256(json.dumps(longest).encode())
    for some in texts:
        for tokens in some:
            digest.update(tokens.ids.numpy().tobytes() + tokens.starts.numpy().tobytes())
    return Pairs(
        parts[0],
        parts[1],
        test,
        (in_buckets(longest[0]), in_buckets(longest[1])),
        tokenizer._pad_among(getattr(model.config, "vocab_size", None)),
        maker.cut,
        digest.hexdigest(),
        data.path,
        found.skipped,
        found.notes,
        left_out(config, found, tokenizer),
    )


@dataclasses.dataclass
class Maker:
    """Turns records into tokens; ``cut`` counts the texts that end at ``limit``."""

    config: Config
    tokenizer: Tokenizer
    model: Any
    limit: int
    cut: int = 0

    def ids(self, found: Sequence[Record]) -> tuple[list[list[int]], list[list[int]]]:
        """Return the tokens that the model is given, and those that it is to write."""
        pairs = [_pair(record) for record in found]
        given = self._ids(found, text=[question for question, _ in pairs])
        return given, self._ids(found, text_target=[answer for _, answer in pairs])

    def part(self, found: Sequence[Record]) -> PairPart:
        given, targets = self.ids(found)
        written = [self._shifted(ids) for ids in targets]
        flat = torch.tensor([token for ids in targets for token in ids], dtype=torch.int32)
        return PairPart(joined(given), joined(written, targets=flat), _packed(found))

    def _ids(self, found: Sequence[Record], **texts: list[str]) -> list[list[int]]:
        """The tokens of texts that the model reads, or writes."""
        ids: list[list[int]] = self.tokenizer.own(**texts, verbose=False)["input_ids"]
        if cut := count_cut(self.config, found, [*map(len, ids)], self.limit):
            self.cut += cut
            most = self.limit - 1  # and the mark at its end
            ids = [t if len(t) <= self.limit else [*t[:most], t[-1]] for t in ids]
        return ids

    def _shifted(self, ids: list[int]) -> list[int]:
        """Return the decoder's inputs for the targets ``ids``, which are shifted by one."""
        shifted: Tensor = self.model.prepare_decoder_input_ids_from_labels(torch.tensor([ids]))
        return shifted[0].tolist()


def _pair(record: Record) -> tuple[str, str]:
    """Return the source and the target text of a record."""
    if isinstance(record.content, str) or len(record.content) < 2:
        raise ConfigError(
            f"{record.where}: there is an input text, but no target text; name both columns, as in "
            "--data.text question,answer"
        )
    *before, answer = (message["content"] for message in record.content)
    return "\n\n".join(before), answer

"""Turns records into the tokens and labels of a data split."""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Sequence

import torch
from torch import Tensor
from torch.nn import functional

from thinwire.config.config import KINDS, TOKEN_CLASSIFIER, Config, ConfigError
from thinwire.data.record import Record
from thinwire.data.rules import switches
from thinwire.tasks.batches import IGNORED
from thinwire.tasks.pretrained.places import compress_locations
from thinwire.tasks.pretrained.tags import tokenize_tagged
from thinwire.tasks.pretrained.tokens import Tokenizer, Tokens
from thinwire.utils.console.words import counted


@dataclasses.dataclass(frozen=True)
class TextSplit:
    """A split of tokenized texts, with one int64 label for each if they have labels.

    ``places`` holds the locations of the texts in their files; see ``compress_locations``.
    """

    tokens: Tokens
    labels: Tensor | None = None
    places: Tensor | None = None

    @property
    def description(self) -> str:
        """The size of the split, in words."""
        text = f"{len(self.tokens.ids):,} tokens of {counted(len(self.tokens), 'text')}"
        if self.tokens.loss_mask is not None:
            text += f", of which {int(self.tokens.loss_mask.sum()):,} count"
        return text

    @property
    def has_targets(self) -> bool:
        """Whether there is anything to predict."""
        if self.labels is not None:
            return len(self.labels) > 0
        mask, targets = self.tokens.loss_mask, self.tokens.targets
        if targets is not None:
            return bool((targets != IGNORED).any())
        return len(self.tokens.ids) > 1 and (mask is None or bool(mask[1:].any()))


@dataclasses.dataclass
class SplitBuilder:
    """Turns records into tokens and labels.

    Attributes:
        num_truncated: The number of texts that were truncated at ``context``.
        num_chunked: The number of texts that became several samples.
        dropped: The number of texts that were left out for their length.
        masked: The number of texts that were left out because the loss counts none of their tokens.
        unlearned: The number of packed texts of which the loss counts no token.
        keeps_all: Whether every record stays a sample.
        pad_id: The padding token of a decoder that classifies by the last other token. Texts end
            there, so that every stage knows that position.
        may_truncate: Whether long texts are truncated without being counted or refused.
    """

    config: Config
    tokenizer: Tokenizer
    classes: Sequence[str]
    context: int
    packed: bool
    num_truncated: int = 0
    num_chunked: int = 0
    dropped: int = 0
    masked: int = 0
    unlearned: int = 0
    keeps_all: bool = False
    pad_id: int | None = None
    may_truncate: bool = False

    def build_split(self, records: Sequence[Record]) -> TextSplit:
        """Tokenize records as one split.

        Raises ConfigError for a label that is not a class, and for a text that is too long unless
        truncation was requested.
        """
        if KINDS[self.config.model.kind] == TOKEN_CLASSIFIER:
            tokens, sizes = tokenize_tagged(self.tokenizer, records, self.classes, self.context)
            self._record_truncated(records, sizes)
            return TextSplit(tokens, places=compress_locations(records))
        if not self.classes:
            tokens = self.tokenizer.encode_for_lm(records, self.config.data.loss)
            return self._fit_to_context(records, tokens)
        tokens, sizes = self.tokenizer.encode_for_classifier(records, self.context)
        self._record_truncated(records, sizes)
        if self.pad_id is not None:
            tokens = _strip_padding(tokens, self.pad_id)
        labels = torch.tensor(list(map(self.class_index, records)))
        return TextSplit(tokens, labels, compress_locations(records))

    def _record_truncated(self, records: Sequence[Record], sizes: Sequence[int]) -> None:
        """Count or refuse the texts that are too long, unless ``may_truncate`` is set."""
        if not self.may_truncate:
            self.num_truncated += count_truncated(self.config, records, sizes, self.context)

    def list_notes(self) -> list[str]:
        """Return a note on the texts that were split or left out, if there are any."""
        longer = f"of more than {self.context:,} tokens"
        counts = [
            (self.num_chunked, "text", f"{longer} split into several samples"),
            (self.dropped, "text", f"{longer} dropped"),
            (self.unlearned, "text", "in which no token counts for the loss"),
            (self.masked, "sample", "left out in which no token counts for the loss"),
        ]
        note = ", ".join(f"{counted(count, noun)} {what}" for count, noun, what in counts if count)
        return [note] if note else []

    def drop_long(self, records: Sequence[Record]) -> list[Record]:
        """Return the records that fit into a sample, and count the others as dropped."""
        sizes = self.tokenizer.encode_for_lm(records, self.config.data.loss).starts.diff().tolist()
        short = [record for record, n in zip(records, sizes, strict=True) if n <= self.context]
        self.dropped += len(records) - len(short)
        return short

    def _fit_to_context(self, records: Sequence[Record], tokens: Tokens) -> TextSplit:
        """Return a language-modelling split, treating long texts as ``data.long_texts`` says."""
        policy, context, sizes = self.config.data.long_texts, self.context, tokens.starts.diff()
        if tokens.loss_mask is not None and self.packed and policy in (None, "split"):
            totals = functional.pad(tokens.loss_mask.long().cumsum(0), (1, 0))
            self.unlearned += int((totals[tokens.starts].diff() == 0).sum())
        if policy is None and self.packed:
            self.num_chunked += int((sizes > context + 1).sum())
            return TextSplit(tokens, places=compress_locations(records))
        if policy is None:
            self._record_truncated(records, sizes.tolist())
            if not switches(self.config.data.rules).cuts_to_context:
                # The samples of these runs keep one more token, as a target.
                return TextSplit(tokens, places=compress_locations(records))
        spans = [*itertools.pairwise(tokens.starts.tolist())]
        if policy == "split":
            self.num_chunked += int((sizes > context + 1).sum())
            if self.packed:
                return TextSplit(tokens, places=compress_locations(records))
            # The last target of a piece is the first input of the next, so that no token is lost.
            spans = [
                (at, min(at + context + 1, end))
                for first, end in spans
                for at in range(first, max(first + 1, end - 1), context)
            ]
        elif policy == "drop":
            self.dropped += int((sizes > context).sum())
            spans = [(first, end) for first, end in spans if end - first <= context]
        else:
            self.num_truncated += int((sizes > context).sum()) if policy else 0
            spans = [(first, min(end, first + context)) for first, end in spans]
        if tokens.loss_mask is not None and not self.keeps_all:  # as TRL leaves them out
            mask, before = tokens.loss_mask, len(spans)
            spans = [(first, end) for first, end in spans if mask[first + 1 : end].any()]
            self.masked += before - len(spans)
        firsts = torch.tensor([first for first, _ in spans], dtype=torch.int64)
        owners = torch.searchsorted(tokens.starts[:-1], firsts, right=True) - 1
        places = compress_locations(records[k] for k in owners.tolist())
        return TextSplit(_spans_to_texts(tokens, spans), places=places)

    def class_index(self, record: Record) -> int:
        """Return the index of a record's class. Raises ConfigError for an unknown label."""
        name = str(record.label)
        if name in self.classes:
            return self.classes.index(name)
        shown = ", ".join(self.classes[:8]) + (", …" if len(self.classes) > 8 else "")
        raise ConfigError(
            f"{record.where}: label '{name}' is not one of the {len(self.classes)} classes: {shown}"
        )


def _spans_to_texts(tokens: Tokens, spans: Sequence[tuple[int, int]]) -> Tokens:
    """Return the tokens of each ``(start, end)`` span as a separate text."""

    def gather_spans(values: Tensor) -> Tensor:
        return torch.cat([values[:0], *(values[first:end] for first, end in spans)])

    starts = torch.tensor([0, *(end - first for first, end in spans)]).cumsum(0)
    mask = None if tokens.loss_mask is None else gather_spans(tokens.loss_mask)
    return dataclasses.replace(tokens, ids=gather_spans(tokens.ids), starts=starts, loss_mask=mask)


def _strip_padding(tokens: Tokens, pad: int) -> Tokens:
    """Return the texts without the ``pad`` tokens at their ends; each keeps its first token."""
    ids, spans = tokens.ids.tolist(), []
    for first, end in itertools.pairwise(tokens.starts.tolist()):
        stops = (at + 1 for at in range(end - 1, first, -1) if ids[at] != pad)
        spans.append((first, next(stops, min(first + 1, end))))
    return _spans_to_texts(tokens, spans)


def count_truncated(
    config: Config, records: Sequence[Record], sizes: Sequence[int], limit: int
) -> int:
    """Return how many texts have more than ``limit`` tokens.

    Raises ConfigError for such a text, unless truncation was requested.
    """
    long = [index for index, size in enumerate(sizes) if size > limit]
    if long and not (config.model.context or config.data.is_whole):
        raise ConfigError(
            f"{records[long[0]].where} has {sizes[long[0]]:,} tokens, but {config.model.path} "
            f"takes at most {limit:,}; set --model.context {limit} to cut texts there"
        )
    return len(long)

"""Turns records into the tokens and labels of a data split."""

from __future__ import annotations

import collections
import dataclasses
import itertools
from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from thinwire.config.config import KINDS, TOKEN_CLASSIFIER, Config, ConfigError
from thinwire.data.record import Record
from thinwire.data.rules import switches
from thinwire.tasks.batches import IGNORED, spaced_indices
from thinwire.tasks.pretrained.chats.rows import describe_turns
from thinwire.tasks.pretrained.places import compress_locations
from thinwire.tasks.pretrained.tags import tokenize_tagged
from thinwire.tasks.pretrained.token_lists import Tokens, spans_to_texts
from thinwire.tasks.pretrained.tokens import Tokenizer
from thinwire.utils.console.words import counted

_NUM_PROBES = 100  # records


@dataclasses.dataclass(frozen=True)
class TextSplit:
    """A split of tokenized texts, with one int64 label for each if they have labels.

    ``places`` holds the locations of the texts in their files; see ``compress_locations``.
    ``prefixes`` has, for each pair of texts, the number of tokens that the two may share.
    """

    tokens: Tokens
    labels: Tensor | None = None
    places: Tensor | None = None
    prefixes: Tensor | None = None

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


class _Piece(NamedTuple):
    """The tokens of a record from ``first`` to ``end``. A ``bos`` replaces the first of them."""

    record: Record
    first: int
    end: int
    bos: int | None = None


@dataclasses.dataclass
class SplitBuilder:
    """Turns records into tokens and labels.

    Attributes:
        num_truncated: The number of texts that were truncated at ``context``.
        num_chunked: The number of texts that became several samples.
        dropped: The number of texts that were left out for their length.
        masked: The number of texts that were left out because the loss counts none of their tokens.
        unlearned: The number of packed texts of which the loss counts no token.
        num_lost_tokens: The number of tokens that were cut off, or dropped with their texts.
        num_lost_images: The number of images that were cut off.
        tally: The sums of ``Row.tally``.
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
    num_lost_tokens: int = 0
    num_lost_images: int = 0
    tally: collections.Counter[str] = dataclasses.field(default_factory=collections.Counter)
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
            tokens = self.tokenizer.encode_for_lm(records, self.config.data.loss, self.context)
            self.tally = self.tally + tokens.tally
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
            (self.num_lost_images, "image", f"cut off from chats {longer}"),
            (self.unlearned, "text", "in which no token counts for the loss"),
            (self.masked, "sample", "left out in which no token counts for the loss"),
        ]
        note = ", ".join(f"{counted(count, noun)} {what}" for count, noun, what in counts if count)
        if self.num_lost_tokens and self.config.data.long_texts is not None:
            lost = f"{counted(self.num_lost_tokens, 'token')} left out by --data.long-texts"
            note = f"{note}, {lost}" if note else lost
        return [*filter(None, [note, describe_turns(self.tally)])]

    def describe_sampled_turns(self, records: Sequence[Record]) -> list[str]:
        """Return the note on turns and lost images for some records, without tokenizing all."""
        sample = [records[at] for at in spaced_indices(len(records), _NUM_PROBES).tolist()]
        chats = [record for record in sample if not isinstance(record.content, str)]
        builder = dataclasses.replace(self, keeps_all=True, may_truncate=True)
        note = describe_turns(builder.build_split(chats).tokens.tally) if chats else ""
        if builder.num_lost_images:
            note = "; ".join(builder.list_notes())
        if note and len(sample) < len(records):
            note = f"in a sample of {len(sample)} records, {note}"
        return [note] if note else []

    def drop_long(self, records: Sequence[Record]) -> list[Record]:
        """Return the records that fit into a sample, and count the others as dropped."""
        tokens = self.tokenizer.encode_for_lm(records, self.config.data.loss, self.context)
        sizes = tokens.starts.diff().tolist()
        short = [record for record, n in zip(records, sizes, strict=True) if n <= self.context]
        self.dropped += len(records) - len(short)
        self.num_lost_tokens += sum(size for size in sizes if size > self.context)
        return short

    def _choose_policy(self, record: Record) -> str | None:
        """Return the value of ``data.long_texts`` for a record; None cuts it by default."""
        data = self.config.data
        is_document = isinstance(record.content, str) and switches(data.rules).splits_documents
        if record.images and (self.packed or data.long_texts == "split"):
            # A later piece would be trained without the image.
            return "drop" if data.long_texts == "drop" else "truncate"
        # Stored texts are read one for each sample, so there is no room for their pieces.
        splits = self.packed or (is_document and not self.may_truncate)
        return data.long_texts or ("split" if splits else None)

    def _fit_to_context(self, records: Sequence[Record], tokens: Tokens) -> TextSplit:
        """Return a language-modelling split, treating long texts as ``data.long_texts`` says."""
        context = self.context
        sizes = tokens.starts.diff().tolist()
        policies = [*map(self._choose_policy, records)]
        cut_sizes = [0 if policy else size for policy, size in zip(policies, sizes, strict=True)]
        self._record_truncated(records, cut_sizes)
        if None in policies and not switches(self.config.data.rules).cuts_to_context:
            # The samples of these runs keep one more token, as a target.
            return TextSplit(tokens, places=compress_locations(records))
        # Packing leaves out the samples without a target, and splits what needs no BOS.
        is_left_to_packing = self.packed and self.config.data.long_texts in (None, "split")
        pieces = []
        texts = zip(records, policies, itertools.pairwise(tokens.starts.tolist()), strict=True)
        for record, policy, (first, end) in texts:
            size = end - first
            if policy == "split":
                self.num_chunked += int(size > context + 1)
                bos = self.tokenizer.bos_id if isinstance(record.content, str) else None
                step = size if is_left_to_packing and bos is None else context
                # A piece begins one token before its first target, so that no token is lost.
                starts = range(first, max(first + 1, end - 1), max(1, step))
                pieces += [_Piece(record, at, min(at + step + 1, end), bos) for at in starts]
            elif policy == "drop" and size > context:
                self.dropped += 1
                self.num_lost_tokens += size
            else:
                self.num_truncated += int(policy is not None and size > context)
                length = self._truncate(record, tokens.ids[first:end])
                self.num_lost_tokens += size - length
                pieces.append(_Piece(record, first, first + length))
        mask = tokens.loss_mask
        if mask is not None and is_left_to_packing:
            self.unlearned += sum(not mask[piece.first : piece.end].any() for piece in pieces)
        elif mask is not None and not self.keeps_all:  # as TRL leaves them out
            before = len(pieces)
            pieces = [piece for piece in pieces if mask[piece.first + 1 : piece.end].any()]
            self.masked += before - len(pieces)
        tokens = spans_to_texts(tokens, [(piece.first, piece.end) for piece in pieces])
        for start, piece in zip(tokens.starts.tolist(), pieces, strict=False):
            if piece.bos is not None:
                tokens.ids[start] = piece.bos
        return TextSplit(tokens, places=compress_locations(piece.record for piece in pieces))

    def _truncate(self, record: Record, ids: Tensor) -> int:
        """Return how many of a text's tokens fit into the context, and count the lost images."""
        images = self.tokenizer.images
        if images is None or not record.images or len(ids) <= self.context:
            return min(len(ids), self.context)
        length = images.table.find_cut(ids[: self.context])
        self.num_lost_images += int(torch.isin(ids[length:], images.table.starts).sum())
        return length

    def class_index(self, record: Record) -> int:
        """Return the index of a record's class. Raises ConfigError for an unknown label."""
        name = str(record.label)
        if name in self.classes:
            return self.classes.index(name)
        shown = ", ".join(self.classes[:8]) + (", …" if len(self.classes) > 8 else "")
        raise ConfigError(
            f"{record.where}: label '{name}' is not one of the {len(self.classes)} classes: {shown}"
        )


def _strip_padding(tokens: Tokens, pad: int) -> Tokens:
    """Return the texts without the ``pad`` tokens at their ends; each keeps its first token."""
    ids, spans = tokens.ids.tolist(), []
    for first, end in itertools.pairwise(tokens.starts.tolist()):
        stops = (at + 1 for at in range(end - 1, first, -1) if ids[at] != pad)
        spans.append((first, next(stops, min(first + 1, end))))
    return spans_to_texts(tokens, spans)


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

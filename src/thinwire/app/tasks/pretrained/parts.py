"""Turns records into the tokens and labels of a data split."""

from __future__ import annotations

import collections
import dataclasses
import itertools
import warnings
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from thinwire.app.config.config import KINDS, TOKEN_CLASSIFIER, Config, ConfigError
from thinwire.app.data.record import Record
from thinwire.app.tasks.base import IGNORED
from thinwire.app.tasks.batches import Pool, spaced_indices
from thinwire.app.tasks.pretrained.chats.rows import describe_turns
from thinwire.app.tasks.pretrained.places import compress_locations
from thinwire.app.tasks.pretrained.samples import pack_sample_bounds
from thinwire.app.tasks.pretrained.tags import tokenize_tagged
from thinwire.app.tasks.pretrained.token_lists import (
    Tokens,
    concat_tokens,
    prepend_tokens,
    spans_to_texts,
)
from thinwire.app.tasks.pretrained.tokens import Tokenizer
from thinwire.utils.array_file import Spool
from thinwire.utils.console.words import counted, listed

_NUM_PROBES = 100  # records
#: The tensors of ``Tokens`` and of ``TextSplit`` that are stored.
_TOKEN_ARRAYS = {
    "ids": torch.int32,
    "starts": torch.int64,
    "loss_mask": torch.bool,
    "targets": torch.int32,
    "branches": torch.int32,
}
_SPLIT_ARRAYS = dict.fromkeys(["labels", "prefixes", "spans", "order"], torch.int64)
_SPLIT_ARRAYS["places"] = torch.uint8
_MAX_TRUNCATED = 0.05  # the share of samples that a default may cut
_MAX_LOST = 3  # texts that are named
#: The attributes in which a ``SplitBuilder`` counts.
_COUNTS = (
    *("num_truncated", "num_chunked", "dropped", "masked", "unlearned"),
    *("num_lost_tokens", "num_lost_images", "tally", "first_lost"),
)


@dataclasses.dataclass(frozen=True)
class TextSplit:
    """A split of tokenized texts, with one int64 label for each if they have labels.

    ``places`` holds the locations of the texts in their files; see ``compress_locations``.
    ``prefixes`` has, for each pair of texts, the number of tokens that the two may share.

    Attributes:
        spans: The start and the end of each packed sample, int64 [samples, 2]. If None, the samples
            are found from the tokens.
        pools: Those of a mix, in samples.
        order: For large data, the samples in a random order, int64. If they stand for all data,
            they recur in it until it is about as long as the order of all would be.
        is_partial: Whether that order goes on with samples that have not been tokenized.
        spool: The files that the tensors of large data are mapped from, until they are stored.
    """

    tokens: Tokens
    labels: Tensor | None = None
    places: Tensor | None = None
    prefixes: Tensor | None = None
    spans: Tensor | None = None
    pools: Sequence[Pool] = ()
    order: Tensor | None = None
    is_partial: bool = False
    spool: Spool | None = None

    def to_arrays(self) -> dict[str, np.ndarray]:
        """Return the tensors as 1-D arrays, without copying them."""
        owners = dict.fromkeys(_TOKEN_ARRAYS, self.tokens) | dict.fromkeys(_SPLIT_ARRAYS, self)
        tensors = {name: getattr(owner, name) for name, owner in owners.items()}
        return {name: x.numpy().reshape(-1) for name, x in tensors.items() if x is not None}

    @classmethod
    def from_arrays(cls, arrays: Mapping[str, np.ndarray]) -> TextSplit:
        """Return the split of a result of ``to_arrays``. Raises ValueError if they do not fit.

        Missing token ids are 0, and take no memory.
        """
        with warnings.catch_warnings(action="ignore"):  # Mapped arrays are read-only.
            tensors: dict[str, Any] = {name: torch.from_numpy(x) for name, x in arrays.items()}
        for name, tensor in tensors.items():
            if tensor.dtype != (_TOKEN_ARRAYS | _SPLIT_ARRAYS).get(name):
                raise ValueError(f"its array {name} is of an unknown kind")
        count = int(tensors["starts"][-1])
        tensors.setdefault("ids", torch.zeros(1, dtype=torch.int32).expand(max(0, count)))
        of_tokens = {name: tensors.pop(name) for name in _TOKEN_ARRAYS if name in tensors}
        if any(len(x) != count for name, x in of_tokens.items() if name != "starts"):
            raise ValueError("its arrays differ in their numbers of tokens")
        if "spans" in tensors:
            tensors["spans"] = tensors["spans"].view(-1, 2)
        return cls(Tokens(**of_tokens), **tensors)

    def count_samples(self) -> int:
        """Return the number of samples, if they are spans, pairs or single texts."""
        if self.spans is not None:
            return len(self.spans)
        return len(self.tokens if self.prefixes is None else self.prefixes)

    @property
    def is_sampled(self) -> bool:
        """Whether these are a few samples that stand for all of large data."""
        return self.order is not None and len(self.order) > self.count_samples()

    @property
    def description(self) -> str:
        """The size of the split, in words."""
        if self.order is not None and self.is_sampled:
            tokens = len(self.tokens.ids) * len(self.order) // self.count_samples()
            return f"about {tokens:,} tokens in {counted(len(self.order), 'sample')}"
        text = f"{len(self.tokens.ids):,} tokens of {counted(len(self.tokens), 'text')}"
        if self.tokens.loss_mask is not None:
            text += f", of which {np.count_nonzero(self.tokens.loss_mask.numpy()):,} count"
        return f"{text}, and each epoch takes a part of them" if self.pools else text

    @property
    def has_targets(self) -> bool:
        """Whether there is anything to predict."""
        if self.labels is not None:
            return len(self.labels) > 0
        if self.order is not None:  # Samples without a target have been left out.
            return len(self.order) > 0
        mask, targets = self.tokens.loss_mask, self.tokens.targets
        if targets is not None:
            return bool((targets != IGNORED).any())
        return len(self.tokens.ids) > 1 and (mask is None or bool(mask[1:].any()))


def concat_splits(splits: Sequence[TextSplit]) -> TextSplit:
    """Join splits, without letting a packed sample have texts of two of them."""

    def concat(tensors: Iterable[Tensor | None]) -> Tensor | None:
        present = [tensor for tensor in tensors if tensor is not None]
        return torch.cat(present) if present else None

    offsets = itertools.accumulate((len(split.tokens.ids) for split in splits), initial=0)
    spans = zip((split.spans for split in splits), offsets, strict=False)
    return TextSplit(
        concat_tokens([split.tokens for split in splits]),
        concat(split.labels for split in splits),
        concat(split.places for split in splits),
        concat(split.prefixes for split in splits),
        concat(bounds + offset for bounds, offset in spans if bounds is not None),
    )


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
        first_lost: The places of the first texts that ``dropped``, ``masked`` or ``unlearned``
            counts.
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
    first_lost: tuple[str, ...] = ()

    def build_split(self, records: Sequence[Record], leads: Mapping[int, int] = {}) -> TextSplit:
        """Tokenize records as one split.

        ``leads`` has, by the index of a record that continues a text, the token before it.

        Raises ConfigError for a label that is not a class, and for a text that is too long unless
        truncation was requested.
        """
        if KINDS[self.config.model.kind] == TOKEN_CLASSIFIER:
            tokens, sizes = tokenize_tagged(self.tokenizer, records, self.classes, self.context)
            self._record_truncated(records, sizes)
            return TextSplit(tokens, places=compress_locations(records))
        if self.config.data.unanswered and records:
            first = records[0]
            records = [record for record in records if not record.is_question]
            if not records:
                return self._build_without_targets(first)
        if not self.classes:
            tokens = self.tokenizer.encode_for_lm(records, self.config.data.loss, self.context)
            self.tally = self.tally + tokens.tally
            return self._fit_to_context(records, prepend_tokens(tokens, leads))
        tokens, sizes = self.tokenizer.encode_for_classifier(records, self.context)
        self._record_truncated(records, sizes)
        if self.pad_id is not None:
            tokens = _strip_padding(tokens, self.pad_id)
        labels = torch.tensor(list(map(self.class_index, records)))
        return TextSplit(tokens, labels, compress_locations(records))

    def _build_without_targets(self, question: Record) -> TextSplit:
        """Return a sample that stands for a file of questions, since stages are built for one."""
        ids = self.tokenizer.encode_for_lm([question], "all").ids
        ids = ids[: self._truncate(question, ids)]
        mask = torch.zeros(len(ids), dtype=torch.bool)
        return TextSplit(Tokens(ids, torch.tensor([0, len(ids)]), mask))

    def pack_split(self, split: TextSplit) -> TextSplit:
        """Return a split with its ``spans``, if texts are packed."""
        if not self.packed:
            return split
        spans = torch.stack(pack_sample_bounds(split.tokens, self.context), dim=1)
        return dataclasses.replace(split, spans=spans)

    def get_counts(self) -> dict[str, Any]:
        """Return all that has been counted, for ``add_counts`` of a builder in another process."""
        return {name: getattr(self, name) for name in _COUNTS}

    def add_counts(self, counts: Mapping[str, Any]) -> None:
        """Add a result of ``get_counts``."""
        for name in _COUNTS:
            setattr(self, name, getattr(self, name) + counts[name])
        self.first_lost = self.first_lost[:_MAX_LOST]

    def _name_lost(self, records: Iterable[Record]) -> None:
        places = itertools.chain(self.first_lost, (record.where for record in records))
        self.first_lost = tuple(itertools.islice(places, _MAX_LOST))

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
        if self.first_lost:
            note += (
                f"; the first that teach nothing are in {listed([*dict.fromkeys(self.first_lost)])}"
            )
        return [*filter(None, [note, describe_turns(self.tally)])]

    def describe_sampled_turns(self, records: Sequence[Record]) -> list[str]:
        """Return the note on turns and lost images for some records, without tokenizing all."""
        sample = [records[at] for at in spaced_indices(len(records), _NUM_PROBES).tolist()]
        chats = [record for record in sample if not isinstance(record.content, str)]
        builder = dataclasses.replace(self, keeps_all=True, may_truncate=True)
        note = describe_turns(builder.build_split(chats).tokens.tally) if chats else ""
        if builder.num_lost_images:
            note = "; ".join(builder.list_notes())
        if note and (len(sample) < len(records) or not isinstance(records, list)):
            note = f"in a sample of {len(sample)} records, {note}"
        return [note] if note else []

    def drop_long(self, records: Sequence[Record]) -> list[Record]:
        """Return the records that fit into a sample, and count the others as dropped."""
        tokens = self.tokenizer.encode_for_lm(records, self.config.data.loss, self.context)
        sizes = tokens.starts.diff().tolist()
        short = [record for record, n in zip(records, sizes, strict=True) if n <= self.context]
        self.dropped += len(records) - len(short)
        self._name_lost(x for x, size in zip(records, sizes, strict=True) if size > self.context)
        self.num_lost_tokens += sum(size for size in sizes if size > self.context)
        return short

    def choose_policy(self, record: Record) -> str | None:
        """Return the value of ``data.long_texts`` for a record; None cuts it by default."""
        data = self.config.data
        is_document = isinstance(record.content, str)
        if record.images and (self.packed or data.long_texts == "split"):
            # A later piece would be trained without the image.
            return "drop" if data.long_texts == "drop" else "truncate"
        return data.long_texts or ("split" if self.packed or is_document else None)

    def _fit_to_context(self, records: Sequence[Record], tokens: Tokens) -> TextSplit:
        """Return a language-modelling split, treating long texts as ``data.long_texts`` says."""
        context = self.context
        sizes = tokens.starts.diff().tolist()
        policies = [*map(self.choose_policy, records)]
        cut_sizes = [0 if policy else size for policy, size in zip(policies, sizes, strict=True)]
        self._record_truncated(records, cut_sizes)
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
                self._name_lost([record])
                self.num_lost_tokens += size
            else:
                self.num_truncated += int(policy is not None and size > context)
                length = self._truncate(record, tokens.ids[first:end])
                self.num_lost_tokens += size - length
                pieces.append(_Piece(record, first, first + length))
        if tokens.loss_mask is not None:
            pieces = self._select_learned(pieces, tokens.loss_mask.numpy(), is_left_to_packing)
        tokens = spans_to_texts(tokens, [(piece.first, piece.end) for piece in pieces])
        ids = tokens.ids.numpy()
        for start, piece in zip(tokens.starts.tolist(), pieces, strict=False):
            if piece.bos is not None:
                ids[start] = piece.bos
        return TextSplit(tokens, places=compress_locations(piece.record for piece in pieces))

    def _select_learned(
        self, pieces: list[_Piece], mask: np.ndarray, is_left_to_packing: bool
    ) -> list[_Piece]:
        """Count the pieces without a target, and drop them as TRL does, unless packing will."""
        if is_left_to_packing:
            lost = [piece.record for piece in pieces if not mask[piece.first : piece.end].any()]
            self.unlearned += len(lost)
            self._name_lost(lost)
        if is_left_to_packing or self.keeps_all:
            return pieces
        learned = []
        for piece in pieces:
            if mask[piece.first + 1 : piece.end].any():
                learned.append(piece)
            else:
                self.masked += 1
                self._name_lost([piece.record])
        return learned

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


def check_truncated_share(config: Config, count: int, total: int, context: int) -> None:
    """Raise ConfigError if a default cuts too many samples, whose answers then never end."""
    is_chosen = config.model.context or config.data.long_texts or config.data.is_whole
    files = ",".join(config.data.weights)
    if count > _MAX_TRUNCATED * total and not is_chosen:
        raise ConfigError(
            f"{count / total:.0%} of the samples of {files} have more than the context "
            f"of {context:,} tokens, and would lose the ends of their answers; give a larger "
            "--model.context if the model takes it, or --data.long-texts drop or truncate"
        )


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

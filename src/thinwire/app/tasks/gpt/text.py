"""Text as training samples: bytes are tokens, and samples are chunks that never overlap.

A sample's number is its position in the text, which is the same in every epoch. Delta schemes cache
the sample under this key.
"""

from __future__ import annotations

import bisect
import hashlib
import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from importlib import resources
from pathlib import Path
from typing import Any

import torch
import zstandard
from torch import Tensor

from thinwire.app.config.config import ConfigError, DataConfig
from thinwire.app.data import files, large
from thinwire.app.data.places import split_below
from thinwire.app.data.record import Record
from thinwire.app.data.records import Records
from thinwire.app.data.stored import StoredRecords
from thinwire.app.data.stream import TextStream
from thinwire.app.data.table import LeftOut, count_causes
from thinwire.app.tasks import batches, reading
from thinwire.app.tasks.base import IGNORED, Data
from thinwire.app.tasks.batches import Batch
from thinwire.utils.console.errors import blame
from thinwire.utils.errors import DataError

VOCABULARY = 256
#: From this many on, whole documents are held out; otherwise the end of the text is.
_MIN_DOCUMENTS = 10
_MIN_PARAGRAPH = 80  # bytes; shorter ones ("Note:", "and") are shared without being the same text
_SEPARATOR = b"\n\n"
_CRLF = b"\r\n"
_BUILT_IN = "pydoc_data.topics"  # the source of the text that comes with thinwire
_BUILT_IN_FILE = "python-3.11-reference.json.zst"


class StreamTokens:
    """The bytes of stored texts, which are read from disk on demand."""

    def __init__(self, stream: TextStream) -> None:
        self._stream = stream

    def __len__(self) -> int:
        return len(self._stream)

    def __getitem__(self, indices: Tensor) -> Tensor:
        """Return the bytes at rows of indices; the indices of a row must be close together."""
        rows = []
        for row in indices:
            first, last = int(row.min()), int(row.max())
            content = bytearray(self._stream.read(first, last + 1))
            rows.append(torch.frombuffer(content, dtype=torch.uint8)[row - first])
        return torch.stack(rows)


class ChunkSamples(batches.Samples):
    """A stream of tokens that is cut into chunks of ``context``; a short last chunk is padded.

    With ``limit``, only that many samples from the start are used.
    """

    def __init__(
        self, tokens: Tensor | bytes | TextStream, context: int, limit: int | None = None
    ) -> None:
        if isinstance(tokens, bytes):
            tokens = torch.frombuffer(bytearray(tokens), dtype=torch.uint8)
        self.tokens = StreamTokens(tokens) if isinstance(tokens, TextStream) else tokens
        self.context = context
        count = max(0, -(-(len(tokens) - 1) // context))  # the last token is only a target
        self.count = count if limit is None else min(limit, count)

    def __len__(self) -> int:
        return self.count

    def get_batch(self, indices: Tensor, epoch: int = 0) -> Batch:
        """Return the samples with these numbers; ``inputs`` and ``target`` are int64 ``[batch,
        context]``.

        Positions that the loss ignores have the target ``IGNORED``.
        """
        positions = indices[:, None] * self.context + torch.arange(self.context)
        last = len(self.tokens) - 1
        inputs = self.tokens[positions.clamp(max=last)].long()
        following = (positions + 1).clamp(max=last)
        target = self.tokens[following].long()
        target[positions >= last] = IGNORED
        return Batch(inputs, target, indices, self.valid_lengths(indices))

    def count_targets(self, indices: Tensor) -> int:
        return int(self.valid_lengths(indices).sum())

    def count_tokens(self, indices: Tensor) -> int:
        return int(self.valid_lengths(indices).sum())

    def valid_lengths(self, indices: Tensor) -> Tensor:
        """Return the number of tokens in each sample that have a next token."""
        return (len(self.tokens) - 1 - indices * self.context).clamp(max=self.context)

    def pad_batch(self, batch: Batch, rows: int) -> Batch:
        added = rows - len(batch.inputs)
        unused_ids = torch.arange(self.count, self.count + added)
        return Batch(
            torch.cat([batch.inputs, batch.inputs.new_zeros(added, self.context)]),
            torch.cat([batch.target, batch.target.new_full((added, self.context), IGNORED)]),
            torch.cat([batch.sample_ids, unused_ids]),
            lengths=None,
        )


@dataclass(frozen=True)
class Text(Data):
    """The training and validation splits of a text, with their SHA-256 digest and their source."""

    train: bytes | TextStream
    validation: bytes
    sha256: str
    source: str
    skipped: Mapping[str, int] = field(default_factory=dict)
    notes: Sequence[str] = ()
    left_out: Sequence[LeftOut] = ()

    def drop_training(self) -> Text:
        return replace(self, train=self.validation)

    @property
    def description(self) -> str:
        return "the Python language reference" if self.source == _BUILT_IN else self.source

    @property
    def statistics(self) -> dict[str, Any]:
        return {"train_bytes": len(self.train), "validation_bytes": len(self.validation)}


def load_text(config: DataConfig, context: int, cache_dir: Path | None = None) -> Text:
    """Read and split the text; raises ConfigError if it can't be read or is too short.

    ``cache_dir`` is the argument of ``Task.load_data``.
    """
    corpus = _read_corpus(config, cache_dir)
    train: bytes | TextStream
    if corpus.validation:
        train = corpus.stream or _SEPARATOR.join(corpus.texts.values())
        validation = _SEPARATOR.join(corpus.validation.values())
    elif config.is_whole:
        validation = _SEPARATOR.join(corpus.texts.values())
        train = validation
    else:
        train, validation = _split_documents(corpus.texts, config.held_out, config.seed)
    source = config.path or _BUILT_IN
    for split, name in ((train, "training"), (validation, "validation")):
        if len(split) < context + 1:
            raise ConfigError(
                f"{source}: {len(split)} bytes of {name} text, fewer than the {context + 1} of one "
                "sample; give more text, lower --model.context or change --data.validation"
            )
    content = train if isinstance(train, bytes) else train.records.sha256.encode()
    digest = hashlib.sha256(content + b"\0" + validation).hexdigest()
    return Text(train, validation, digest, source, corpus.skipped, corpus.notes, corpus.left_out)


@dataclass(frozen=True)
class _Corpus:
    """Texts by name, or a ``stream`` of stored texts.

    ``validation`` has the validation texts, if there are any. ``skipped`` counts the items that
    were left out, by reason.
    """

    texts: dict[str, bytes]
    skipped: dict[str, int]
    validation: dict[str, bytes] = field(default_factory=dict)
    notes: Sequence[str] = ()
    stream: TextStream | None = None
    left_out: Sequence[LeftOut] = ()


def _read_corpus(config: DataConfig, cache_dir: Path | None) -> _Corpus:
    """Read the texts of ``--data.path``. A table has them in one of its columns."""
    if config.path is None:
        return _Corpus(read_built_in_text(), {})
    with blame("--data.path", DataError):
        return _corpus_from_records(
            large.load(reading.make_gpt_data_request(config), cache_dir), config
        )


def _corpus_from_records(dataset: Records, config: DataConfig) -> _Corpus:
    unused = []
    if dataset.test is not None:
        unused.append(LeftOut("the test split", "texts to test on", len(dataset.test)))
    left_out = *dataset.account(reading.why_field_unused), *unused
    root = files.get_roots(str(config.path))
    skipped = dataset.skipped | count_causes(unused)
    validation = {} if dataset.validation is None else _texts_by_name(dataset.validation, root)
    if isinstance(dataset.train, StoredRecords):
        stream = TextStream(dataset.train, _SEPARATOR)
        return _Corpus({}, skipped, validation, dataset.notes, stream, left_out)
    texts = _texts_by_name(dataset.train, root)
    return _Corpus(texts, skipped, validation, dataset.notes, None, left_out)


def _texts_by_name(rows: Iterable[Record], root: str) -> dict[str, bytes]:
    """Return the texts by row number or path below ``root``, wherever the data are stored."""
    texts: dict[str, bytes] = {}
    for number, record in enumerate(rows):
        name = str(number) if record.place else "/".join(split_below(record.path, root))
        texts[f"{name}#{number}" if name in texts else name] = record.content.encode()
    return texts


def read_built_in_text() -> dict[str, bytes]:
    """Return the topics of Python's language reference.

    They come from one fixed release of Python, so that every version trains on the same text.
    """
    packed = (
        resources.files("thinwire.app.tasks.gpt").joinpath("texts", _BUILT_IN_FILE).read_bytes()
    )
    topics = json.loads(zstandard.ZstdDecompressor().decompress(packed))
    return {name: topics[name].encode() for name in sorted(topics)}


def write_built_in_text(folder: Path) -> Path:
    """Write the built-in text into ``folder``, for a pretrained model, and return its file.

    It is one text, so that its end is held out. Topics would overlap with those trained on.
    """
    file = folder / "python-reference.txt"
    content = _SEPARATOR.join(read_built_in_text().values())
    if not file.is_file() or file.read_bytes() != content:  # Other runs may be reading it.
        file.write_bytes(content)
    return file


def _split_documents(
    documents: dict[str, bytes], fraction: float, seed: int
) -> tuple[bytes, bytes]:
    """Return the training and validation text; many distinct documents are held out whole."""
    sizes = {name: _length_without_cr(text) for name, text in documents.items()}
    quota = fraction * sum(sizes.values())
    if len(documents) >= _MIN_DOCUMENTS:
        chosen: set[str] = set()
        size = 0
        groups = _group_overlapping(documents)
        groups.sort(key=lambda group: hashlib.sha256(f"{seed}:{group[0]}".encode()).digest())
        for group in groups:
            group_size = sum(sizes[name] for name in group)
            if size + group_size <= quota:
                chosen.update(group)
                size += group_size
        if size >= quota / 2:
            train = [text for name, text in documents.items() if name not in chosen]
            held_out = [text for name, text in documents.items() if name in chosen]
            return _SEPARATOR.join(train), _SEPARATOR.join(held_out)
    joined = _SEPARATOR.join(documents.values())
    cut = _length_without_cr(joined) - round(quota)
    if _CRLF in joined:
        cut = bisect.bisect_left(
            range(len(joined)), cut, key=lambda end: _length_without_cr(joined, end)
        )
    return joined[:cut], joined[cut:]


def _length_without_cr(text: bytes, end: int | None = None) -> int:
    """Return the length of a text up to ``end``, counting each CRLF as one byte."""
    return (len(text) if end is None else end) - text.count(_CRLF, 0, end)


def _group_overlapping(documents: dict[str, bytes]) -> list[list[str]]:
    """Group the documents that share a paragraph.

    The language reference repeats whole sections under several topics. Without the groups, a model
    would be validated on text that it was trained on.
    """
    groups = {name: [name] for name in documents}
    seen: dict[bytes, str] = {}
    for name, text in documents.items():
        for paragraph in map(bytes.strip, text.replace(_CRLF, b"\n").split(_SEPARATOR)):
            if len(paragraph) < _MIN_PARAGRAPH:
                continue
            group, other = groups[name], groups[seen.setdefault(paragraph, name)]
            if group is not other:
                other.extend(group)
                groups.update(dict.fromkeys(group, other))
    return list({id(members): members for members in groups.values()}.values())

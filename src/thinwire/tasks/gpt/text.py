"""Text as training samples: bytes are tokens, and samples are chunks that never overlap.

A sample's number is its position in the text, which is the same in every epoch. Delta schemes cache
the sample under this key.
"""

from __future__ import annotations

import bisect
import hashlib
import json
import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from importlib import resources
from pathlib import Path
from typing import Any

import torch
import zstandard
from torch import Tensor

from thinwire.config.config import ConfigError, DataConfig
from thinwire.data import files, large, records, tables
from thinwire.data.places import below
from thinwire.data.record import Record
from thinwire.data.records import Records
from thinwire.data.rules import switches
from thinwire.data.stored import StoredRecords
from thinwire.data.stream import TextStream
from thinwire.data.table import Contents, LeftOut, by_reason
from thinwire.tasks import batches, reading
from thinwire.tasks.base import Data
from thinwire.tasks.batches import IGNORED, Batch
from thinwire.utils.disk import by_name
from thinwire.utils.errors import DataError

VOCABULARY = 256
_MANY = 10  # from this many on, whole documents are held out; otherwise the end of the text is
_PARAGRAPH = 80  # bytes; shorter ones ("Note:", "and") are shared without being the same text
_JOINT = b"\n\n"
_WINDOWS = b"\r\n"
_BUILT_IN = "pydoc_data.topics"  # the source of the text that comes with thinwire
_TABLE = re.compile(r"\.(csv|tsv|tab|json|jsonl|ndjson)(\.txt)?$", re.IGNORECASE)
_PACKED = "python-3.11-reference.json.zst"


class StreamTokens:
    """The bytes of stored texts, read where they are asked for."""

    def __init__(self, stream: TextStream) -> None:
        self._stream = stream

    def __len__(self) -> int:
        return len(self._stream)

    def __getitem__(self, places: Tensor) -> Tensor:
        """Return the bytes at rows of indices; the indices of a row must be close together."""
        rows = []
        for row in places:
            first, last = int(row.min()), int(row.max())
            content = torch.frombuffer(
                bytearray(self._stream.read(first, last + 1)), dtype=torch.uint8
            )
            rows.append(content[row - first])
        return torch.stack(rows)


class Samples(batches.Samples):
    """A stream of tokens that is cut into chunks of ``context``; a short last chunk is padded.

    ``counts`` marks the tokens that the loss counts; None means all. With ``limit``, only that many
    samples from the start are used.
    """

    def __init__(
        self,
        tokens: Tensor | bytes | TextStream,
        context: int,
        limit: int | None = None,
        counts: Tensor | None = None,
    ) -> None:
        if isinstance(tokens, bytes):
            tokens = torch.frombuffer(bytearray(tokens), dtype=torch.uint8)
        self.tokens = StreamTokens(tokens) if isinstance(tokens, TextStream) else tokens
        self.context = context
        count = max(0, -(-(len(tokens) - 1) // context))  # the last token is only a target
        self.count = count if limit is None else min(limit, count)
        self._counts = counts

    def __len__(self) -> int:
        return self.count

    def batch(self, numbers: Tensor, epoch: int = 0) -> Batch:
        """Return the samples with these numbers; ``inputs`` and ``target`` are int64 ``[batch,
        context]``.

        Positions that the loss ignores have the target ``IGNORED``.
        """
        positions = numbers[:, None] * self.context + torch.arange(self.context)
        last = len(self.tokens) - 1
        inputs = self.tokens[positions.clamp(max=last)].long()
        following = (positions + 1).clamp(max=last)
        target = self.tokens[following].long()
        target[positions >= last] = IGNORED
        if self._counts is not None:
            target[~self._counts[following]] = IGNORED
        return Batch(inputs, target, numbers, self._lengths(numbers))

    def targets(self, numbers: Tensor) -> int:
        if self._counts is not None:
            return int((self.batch(numbers).target != IGNORED).sum())
        return int(self._lengths(numbers).sum())

    def input_tokens(self, numbers: Tensor) -> int:
        return int(self._lengths(numbers).sum())

    def _lengths(self, numbers: Tensor) -> Tensor:
        """The tokens of each sample that have a next one."""
        return (len(self.tokens) - 1 - numbers * self.context).clamp(max=self.context)

    def filled(self, batch: Batch, rows: int) -> Batch:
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

    @property
    def described(self) -> str:
        return "the Python language reference" if self.source == _BUILT_IN else self.source

    @property
    def facts(self) -> dict[str, Any]:
        return {"train_bytes": len(self.train), "validation_bytes": len(self.validation)}


def load(config: DataConfig, context: int, shared: Path | None = None) -> Text:
    """Read and split the text; raises ConfigError if it can't be read or is too short.

    ``shared`` is the argument of ``Task.load``.
    """
    found = _read(config, shared)
    train: bytes | TextStream
    if found.held:
        train, validation = (_JOINT.join(texts.values()) for texts in (found.texts, found.held))
        train = found.stream or train
    else:
        train, validation = _split(found.texts, config.held_out, config.seed)
    source = config.path or _BUILT_IN
    for part, name in ((train, "training"), (validation, "validation")):
        if len(part) < context + 1:
            raise ConfigError(
                f"{source}: {len(part)} bytes of {name} text, fewer than the {context + 1} of one "
                "sample; give more text, lower --model.context or change --data.validation"
            )
    content = train if isinstance(train, bytes) else train.records.sha256.encode()
    digest = hashlib.sha256(content + b"\0" + validation).hexdigest()
    return Text(train, validation, digest, source, found.skipped, found.notes, found.left_out)


@dataclass(frozen=True)
class _Found:
    """Texts by name, or a ``stream`` of stored texts.

    ``held`` has the validation texts, if there are any. ``skipped`` counts the items that were left
    out, by reason.
    """

    texts: dict[str, bytes]
    skipped: dict[str, int]
    held: dict[str, bytes] = field(default_factory=dict)
    notes: Sequence[str] = ()
    stream: TextStream | None = None
    left_out: Sequence[LeftOut] = ()


def _read(config: DataConfig, shared: Path | None) -> _Found:
    """Read the texts of ``--data.path``. A table has them in one of its columns."""
    if config.path is None or not switches(config.rules).gpt_reads_tables:
        return _Found(*documents(config.path))
    try:
        if not switches(config.rules).weighs_texts_against_tables:
            return _by_earlier_rules(config, config.path, shared)
        return _of_records(large.load(reading.of_bytes(config), shared), config)
    except DataError as error:
        raise ConfigError(f"--data.path: {error}") from None


def _by_earlier_rules(config: DataConfig, path: str, shared: Path | None) -> _Found:
    if config.format == "text" and not any(e.suffix for e in files.entries(path, config.rules)):
        return _Found(*documents(path))
    contents = tables.read(path, config.format, rules=config.rules)
    if not contents.tables:
        return _of_documents(contents, files.roots(path, config.rules))
    if contents.documents:
        found, skipped = documents(path)
        texts = {name: text for name, text in found.items() if not _TABLE.search(name)}
        if 0 < len(texts) < len(found):
            return _Found(texts, skipped | {"tables beside texts": len(found) - len(texts)})
        return _Found(found, skipped)
    request = reading.of_bytes(config)
    rows = large.stored(request, shared) or records.made_of(contents, path, request.wanted)
    return _of_records(rows, config)


def _of_records(found: Records, config: DataConfig) -> _Found:
    unused = []
    if found.test is not None:
        unused.append(LeftOut("the test split", "texts to test on", len(found.test)))
    left_out = *found.account(reading.beside_contents), *unused
    root, skipped = files.roots(str(config.path), config.rules), found.skipped | by_reason(unused)
    held = {} if found.validation is None else _written(found.validation, root)
    if isinstance(found.train, StoredRecords):
        return _Found({}, skipped, held, found.notes, TextStream(found.train, _JOINT), left_out)
    return _Found(_written(found.train, root), skipped, held, found.notes, None, left_out)


def _of_documents(contents: Contents, root: str) -> _Found:
    """Texts by their names; those that a card puts in other splits are not trained on."""
    splits: dict[str, dict[str, bytes]] = {"train": {}, "validation": {}, "test": {}}
    for one in contents.documents:
        name = "/".join(below(one.path, root)) + (f"#{one.span.first}" if one.span.first else "")
        splits[one.split or "train"][name] = one.text.encode()
    unused = {"texts to test on": len(splits["test"])} if splits["test"] else {}
    return _Found(splits["train"], by_reason(contents.left_out) | unused, splits["validation"])


def _written(found: Iterable[Record], root: str) -> dict[str, bytes]:
    """Texts by their number or their file below ``root``, the same wherever the data are."""
    texts: dict[str, bytes] = {}
    for number, record in enumerate(found):
        name = str(number) if record.place else "/".join(below(record.path, root))
        texts[f"{name}#{number}" if name in texts else name] = record.content.encode()
    return texts


def documents(path: str | None) -> tuple[dict[str, bytes], dict[str, int]]:
    """All UTF-8 files of ``--data.path`` by name, and how many others there are, by the reason."""
    if path is None:
        return _built_in(), {}
    root = Path(path)
    try:
        if not root.is_dir():
            content = root.read_bytes()
            if fault := flaw(content):
                raise ConfigError(f"--data.path: {root} is {fault}")
            return {root.name: content}, {}
        paths = sorted((file for file in root.rglob("*") if file.is_file()), key=by_name)
    except OSError as error:
        raise ConfigError(f"--data.path: can't read {path}: {error.strerror}") from None
    found: dict[str, bytes] = {}
    skipped: Counter[str] = Counter()
    for file in paths:
        name = file.relative_to(root)
        if any(part.startswith(".") for part in name.parts):
            skipped["hidden"] += 1
            continue
        try:
            content = file.read_bytes()
        except OSError as error:
            raise ConfigError(f"--data.path: can't read {file}: {error.strerror}") from None
        if fault := flaw(content):
            skipped[fault] += 1
        else:
            found[name.as_posix()] = content
    if not found:
        others = ", ".join(f"{number} {why}" for why, number in skipped.items())
        raise ConfigError(
            f"--data.path: no UTF-8 text among the {len(paths)} files in {path}"
            + (f" ({others})" if others else "")
        )
    return found, dict(skipped)


def _built_in() -> dict[str, bytes]:
    """The topics of Python's language reference: one release's, so that every Python trains on the
    same text."""
    packed = resources.files("thinwire.tasks.gpt").joinpath("texts", _PACKED).read_bytes()
    topics = json.loads(zstandard.ZstdDecompressor().decompress(packed))
    return {name: topics[name].encode() for name in sorted(topics)}


def flaw(content: bytes) -> str | None:
    """Return why a file can't be trained on, or None if it can."""
    if not content:
        return "empty"
    if b"\0" in content:
        return "binary, not text"
    try:
        content.decode()
    except UnicodeDecodeError:
        return "not UTF-8 text"
    return None


def _split(documents: dict[str, bytes], fraction: float, seed: int) -> tuple[bytes, bytes]:
    """Training and validation text; whole documents where they are many and differ."""
    sizes = {name: _length(text) for name, text in documents.items()}
    wanted = fraction * sum(sizes.values())
    if len(documents) >= _MANY:
        chosen: set[str] = set()
        size = 0
        families = _families(documents)
        families.sort(key=lambda family: hashlib.sha256(f"{seed}:{family[0]}".encode()).digest())
        for family in families:
            family_size = sum(sizes[name] for name in family)
            if size + family_size <= wanted:
                chosen.update(family)
                size += family_size
        if size >= wanted / 2:
            parts = [
                _JOINT.join(text for name, text in documents.items() if (name in chosen) == held)
                for held in (False, True)
            ]
            return parts[0], parts[1]
    joined = _JOINT.join(documents.values())
    cut = _length(joined) - round(wanted)
    if _WINDOWS in joined:
        cut = bisect.bisect_left(range(len(joined)), cut, key=lambda end: _length(joined, end))
    return joined[:cut], joined[cut:]


def _length(text: bytes, end: int | None = None) -> int:
    """How long a text is, up to ``end``, with the line ends of Unix."""
    return (len(text) if end is None else end) - text.count(_WINDOWS, 0, end)


def _families(documents: dict[str, bytes]) -> list[list[str]]:
    """Group the documents that share a paragraph.

    The language reference repeats whole sections under several topics. Without the groups, a model
    would be validated on text that it was trained on.
    """
    family_of = {name: [name] for name in documents}
    seen: dict[bytes, str] = {}
    for name, text in documents.items():
        for paragraph in map(bytes.strip, text.replace(_WINDOWS, b"\n").split(_JOINT)):
            if len(paragraph) < _PARAGRAPH:
                continue
            one, other = family_of[name], family_of[seen.setdefault(paragraph, name)]
            if one is not other:
                other.extend(one)
                family_of.update(dict.fromkeys(one, other))
    return list({id(family): family for family in family_of.values()}.values())

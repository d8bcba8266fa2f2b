"""The form in which tokenized texts are stored, and sent to other machines and ranks.

docs/formats/run-folder.md describes it. Ranks between the first and the last stage may get only
an outline, without the token ids: they have to compute the same batches and the same sizes of the
tensors that cross the links, but never look at a token.
"""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import numpy as np

from thinwire.app.config.config import Config, ConfigError
from thinwire.app.data.copied_records import pack_records, unpack_records
from thinwire.app.data.table import LeftOut
from thinwire.app.tasks.batches import Pool
from thinwire.app.tasks.image_set import ImageSet
from thinwire.app.tasks.pretrained.chats.checks import choose_asking
from thinwire.app.tasks.pretrained.estimated_samples import StoredSplit
from thinwire.app.tasks.pretrained.example_prompts import Example
from thinwire.app.tasks.pretrained.parts import SplitBuilder, TextSplit
from thinwire.app.tasks.pretrained.screening import select_inspected
from thinwire.app.tasks.pretrained.texts import Texts
from thinwire.app.tasks.pretrained.token_lists import tokens_from_lists
from thinwire.app.tasks.pretrained.tokens import Tokenizer
from thinwire.utils import array_file, confinement
from thinwire.utils.console.words import find_details, mark_details, one_line
from thinwire.utils.json_records import parse_record, parse_value

VERSION = 1
_SPLITS = ("train", "validation", "test")
#: The first keys of a file's JSON document, in their order. Each is an attribute of ``Texts``,
#: except that its ``examples`` are stored as the two lists ``prompts`` and ``expected``.
_KEYS = (
    *("context", "pad", "classes", "cut", "sha256", "source", "skipped", "whole", "notes"),
    *("left_out", "separator", "date", "prompts", "expected", "system", "thinking", "arguments"),
    *("has_pairs", "records", "held_out", "images", "num_examples", "pinned", "unused_images"),
)


class DamagedSamplesError(ConfigError):
    """Raised for a file of samples that can't be read."""


@dataclasses.dataclass(frozen=True)
class _Stored:
    """What it takes beside its records to rebuild a ``StoredSplit`` and its ``SplitBuilder``."""

    windows: bool
    packed: bool
    may_truncate: bool
    pad_id: int | None


def write_sent_file(texts: Texts, path: Path) -> None:
    """Write the part of ``texts`` that other machines get. Raises OSError."""
    texts = strip_private(texts)
    split = texts.train
    if isinstance(split, TextSplit):
        write_file(texts, path)
        return
    # These records are tokenized during training, by each machine.
    nothing = TextSplit(tokens_from_lists([]))
    document, arrays = _to_arrays(dataclasses.replace(texts, train=nothing), with_tokens=True)
    spool = array_file.Spool(path.parent)
    builder = split.builder
    pack_records(split.records, spool)
    document["stored"] = _Stored(
        split.windows, builder.packed, builder.may_truncate, builder.pad_id
    )
    arrays |= spool.arrays
    array_file.write_file(path, array_file.serialize(VERSION, document, arrays))


def write_file(texts: Texts, path: Path) -> None:
    """Write a file of samples. Raises OSError."""
    array_file.write_file(path, array_file.serialize(VERSION, *_to_arrays(texts, with_tokens=True)))


def read_file(path: Path, is_verified: bool = False) -> Texts:
    """Map a file, after checking its checksum unless it ``is_verified`` already."""
    confinement.check(path)
    with _blame_file(path):
        content = array_file.map_file(path, VERSION)
        if not is_verified:
            array_file.verify_file(path)
        return _build_texts(*content)


def read_sent_file(config: Config, scratch: Path | None) -> Texts:
    """Map the file that this machine has been sent instead of the data. Raises ConfigError."""
    path = Path(str(config.data.path))
    texts = read_file(path)
    document, arrays = array_file.map_file(path, VERSION)
    if "stored" not in document:
        return texts
    with _blame_file(path):
        stored = parse_record(_Stored, document["stored"])
        records = unpack_records(arrays, scratch)
    tokenizer = Tokenizer.from_config(config)
    choose_asking(config, select_inspected(config, tokenizer, records), tokenizer)
    builder = SplitBuilder(config, tokenizer, texts.classes, texts.context, stored.packed)
    builder.keeps_all = True
    builder.pad_id = stored.pad_id
    builder.may_truncate = stored.may_truncate
    return dataclasses.replace(texts, train=StoredSplit(records, builder, stored.windows))


@contextlib.contextmanager
def _blame_file(path: Path) -> Iterator[None]:
    try:
        yield
    except (OSError, ValueError, LookupError, TypeError, RecursionError) as error:
        reason = getattr(error, "strerror", None) or one_line(error)
        raise DamagedSamplesError(f"the file of samples {path} is damaged: {reason}") from None


def to_bytes(texts: Texts, with_tokens: bool = False) -> bytes:
    """Serialize ``texts`` for another rank; without ``with_tokens``, only their outline."""
    texts = strip_private(texts)
    if not with_tokens:
        texts = dataclasses.replace(texts, examples=(), system="")
        if not isinstance(texts.train, TextSplit):  # Its placeholder tokens give as many samples.
            texts = dataclasses.replace(texts, train=TextSplit(texts.train.tokens))
    return b"".join(array_file.serialize(VERSION, *_to_arrays(texts, with_tokens)))


def from_bytes(message: bytes) -> Texts:
    """Deserialize the result of ``to_bytes``. Missing token ids are 0, and take no memory."""
    return _build_texts(*array_file.parse(message, VERSION))


def strip_private(texts: Texts) -> Texts:
    """Return the part of ``texts`` that other machines may get."""
    texts = dataclasses.replace(texts.drop_remarks(), held_out="", hashes=None)
    if texts.train is texts.validation or texts.train is texts.test:  # They are only scored.
        texts = dataclasses.replace(texts, examples=())
    if texts.images is None:
        return texts
    # They do not even learn the names of images.
    images = dataclasses.replace(texts.images, files=())
    return dataclasses.replace(texts, images=images, examples=())


def _to_arrays(
    texts: Texts, with_tokens: bool
) -> tuple[dict[str, Any], dict[str, array_file.Array]]:
    """Return the JSON document of a file, and its arrays."""
    values = dict(vars(texts))
    values["prompts"] = [(example.text, example.ids) for example in texts.examples]
    values["expected"] = [(example.answer, example.is_trained) for example in texts.examples]
    document = {key: values[key] for key in _KEYS}
    document["prompt_end"] = texts.prompt_end
    document["details"] = find_details(texts.notes)
    document["images"] = texts.images and dataclasses.asdict(texts.images)
    arrays: dict[str, array_file.Array] = {}
    if texts.hashes is not None:
        arrays["hashes"] = texts.hashes.view(np.int64)
    for name in _SPLITS:
        split: TextSplit | None = getattr(texts, name)
        if split is None:
            continue
        document[name] = {"pools": split.pools, "is_partial": split.is_partial}
        spooled = {} if split.spool is None else split.spool.arrays
        for key, array in split.to_arrays().items():
            if with_tokens or key not in ("ids", "places"):
                arrays[f"{name}.{key}"] = spooled.get(key, array)
    return document, arrays


def _build_texts(document: Any, arrays: Mapping[str, np.ndarray]) -> Texts:
    fields = {key: document[key] for key in _KEYS}
    examples = zip(fields.pop("prompts"), fields.pop("expected"), strict=True)
    fields["examples"] = [Example(*prompt, *expected) for prompt, expected in examples]
    fields["prompt_end"] = document.get("prompt_end")  # The files of earlier releases lack it.
    fields["classes"] = tuple(fields["classes"])
    fields["notes"] = mark_details(fields["notes"], document["details"])
    fields["left_out"] = parse_value(list[LeftOut], fields["left_out"])
    fields["images"] = parse_value(ImageSet | None, fields["images"])
    fields["hashes"] = arrays["hashes"].view(np.uint64) if "hashes" in arrays else None
    fields["test"] = None
    for name in document.keys() & {*_SPLITS}:
        prefix = f"{name}."
        own = {key.removeprefix(prefix): x for key, x in arrays.items() if key.startswith(prefix)}
        fields[name] = dataclasses.replace(
            TextSplit.from_arrays(own),
            pools=parse_value(list[Pool], document[name]["pools"]),
            is_partial=bool(document[name]["is_partial"]),
        )
    return Texts(**fields)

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

import msgspec
import numpy as np

from thinwire.app.config.config import ConfigError
from thinwire.app.data.table import LeftOut
from thinwire.app.tasks.batches import Pool
from thinwire.app.tasks.image_set import ImageSet
from thinwire.app.tasks.pretrained.example_prompts import Example
from thinwire.app.tasks.pretrained.parts import TextSplit
from thinwire.app.tasks.pretrained.texts import Texts
from thinwire.utils import array_file, confinement
from thinwire.utils.console.words import find_details, mark_details, one_line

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


def write_sent_file(texts: Texts, path: Path) -> None:
    """Write the part of ``texts`` that other machines get. Raises OSError."""
    write_file(strip_private(texts), path)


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
    fields["left_out"] = msgspec.convert(fields["left_out"], list[LeftOut])
    fields["images"] = msgspec.convert(fields["images"], ImageSet | None)
    fields["hashes"] = arrays["hashes"].view(np.uint64) if "hashes" in arrays else None
    fields["test"] = None
    for name in document.keys() & {*_SPLITS}:
        prefix = f"{name}."
        own = {key.removeprefix(prefix): x for key, x in arrays.items() if key.startswith(prefix)}
        fields[name] = dataclasses.replace(
            TextSplit.from_arrays(own),
            pools=msgspec.convert(document[name]["pools"], list[Pool]),
            is_partial=bool(document[name]["is_partial"]),
        )
    return Texts(**fields)

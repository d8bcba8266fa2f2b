"""The outline of texts for ranks that never read them: their lengths and their loss masks.

Ranks between the first and the last stage never look at a token. They still have to compute the
same batches, and the same sizes of the tensors that cross the links.
"""

from __future__ import annotations

import dataclasses
import json
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError
from safetensors.torch import load, save
from torch import Tensor

from thinwire.data.table import LeftOut
from thinwire.models.tensor_files import read_metadata
from thinwire.tasks.pretrained.image_chats.image_set import ImageSet
from thinwire.tasks.pretrained.parts import TextSplit
from thinwire.tasks.pretrained.texts import Texts
from thinwire.tasks.pretrained.token_lists import Tokens
from thinwire.utils import confinement
from thinwire.utils.console.errors import blame
from thinwire.utils.console.words import find_details, mark_details
from thinwire.utils.json_records import parse_value

_SPLITS = ("train", "validation", "test")
_METADATA = [field.name for field in dataclasses.fields(Texts) if field.name not in _SPLITS]


def to_bytes(texts: Texts, with_tokens: bool = False) -> bytes:
    """Serialize ``texts``; the token ids are included only with ``with_tokens``."""
    tensors: dict[str, Tensor] = {}
    for name in _SPLITS:
        split: TextSplit | None = getattr(texts, name)
        if split is not None:
            entries = {"starts": split.tokens.starts, "counts": split.tokens.loss_mask}
            entries |= {"targets": split.tokens.targets, "branches": split.tokens.branches}
            entries["prefixes"] = split.prefixes
            entries |= {"labels": split.labels, "ids": split.tokens.ids if with_tokens else None}
            entries["places"] = split.places if with_tokens else None
            tensors |= {f"{name}.{key}": t for key, t in entries.items() if t is not None}
    metadata = {name: getattr(texts, name) for name in _METADATA}
    metadata["details"] = find_details(texts.notes)
    metadata["images"] = texts.images and dataclasses.asdict(texts.images)
    if not with_tokens:
        metadata |= {"prompts": (), "expected": (), "system": "", "held_out": ""}
    return save(tensors, metadata={"texts": json.dumps(metadata, default=vars)})


def from_bytes(data: bytes) -> Texts:
    """Deserialize the result of ``to_bytes``. Missing token ids are 0, and take no memory."""
    metadata = read_metadata(data, "texts")
    tensors = load(data)
    splits: list[Any] = [_unpack_split(tensors, name) for name in _SPLITS]
    metadata["classes"] = tuple(metadata["classes"])
    metadata["notes"] = mark_details(metadata["notes"], metadata.pop("details"))
    metadata["left_out"] = [LeftOut(**item) for item in metadata["left_out"]]
    metadata["images"] = parse_value(ImageSet | None, metadata["images"])
    return Texts(**dict(zip(_SPLITS, splits, strict=True)), **metadata)


def to_sent_tokens(texts: Texts) -> bytes:
    """Serialize the tokens for other machines, which do not even learn the names of images."""
    images = texts.images and dataclasses.replace(texts.images, files=())
    sent = dataclasses.replace(texts, images=images, prompts=(), expected=(), held_out="")
    return to_bytes(sent, with_tokens=True)


def read_sent_tokens(path: Path) -> Texts:
    """Return the chats with images that a file has in this form. Raises ConfigError."""
    confinement.check(path)
    with blame(f"can't read {path}", OSError, SafetensorError, ValueError, LookupError, TypeError):
        texts = from_bytes(path.read_bytes())
        if texts.images is None or texts.images.files:
            raise ValueError("it does not have the tokens of chats with images")
        return texts


def _unpack_split(tensors: dict[str, Tensor], name: str) -> TextSplit | None:
    def get(key: str) -> Tensor | None:
        return tensors.get(f"{name}.{key}")

    starts = get("starts")
    if starts is None:
        return None
    ids = get("ids")
    if ids is None:
        ids = torch.zeros(1, dtype=torch.int32).expand(int(starts[-1]))
    tokens = Tokens(ids, starts, get("counts"), get("targets"), get("branches"))
    return TextSplit(tokens, get("labels"), get("places"), get("prefixes"))

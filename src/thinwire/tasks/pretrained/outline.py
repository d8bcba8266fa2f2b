"""What ranks need to know of texts that they never read: how long each is, and what counts.

Between the first stage and the last nobody looks at a token, but all have to arrive at the same
batches, and at the same sizes of what crosses the links.
"""

from __future__ import annotations

import dataclasses
import json

import torch
from safetensors.torch import load, save
from torch import Tensor

from thinwire.data.table import LeftOut
from thinwire.models.tensor_files import noted
from thinwire.tasks.pretrained.parts import Part
from thinwire.tasks.pretrained.texts import Texts
from thinwire.tasks.pretrained.tokens import Tokens

_PARTS = ("train", "validation", "test")
_TOLD = (
    *("context", "pad", "classes", "cut"),
    *("sha256", "source", "skipped", "whole", "notes", "left_out", "separator", "date"),
)


def to_bytes(texts: Texts, with_tokens: bool = False) -> bytes:
    """All of ``texts``, their tokens only if they are asked for."""
    tensors: dict[str, Tensor] = {}
    for name in _PARTS:
        part: Part | None = getattr(texts, name)
        if part is not None:
            found = {"starts": part.tokens.starts, "counts": part.tokens.counts}
            found["targets"] = part.tokens.targets
            found |= {"labels": part.labels, "ids": part.tokens.ids if with_tokens else None}
            tensors |= {f"{name}.{key}": t for key, t in found.items() if t is not None}
    told = {name: getattr(texts, name) for name in _TOLD}
    return save(tensors, metadata={"texts": json.dumps(told, default=vars)})


def from_bytes(data: bytes) -> Texts:
    """What ``to_bytes`` was given; without tokens these are all 0, which takes no memory."""
    told = noted(data, "texts")
    tensors = load(data)
    parts: dict[str, Part | None] = {}
    for name in _PARTS:
        starts = tensors.get(f"{name}.starts")
        parts[name] = None
        if starts is not None:
            ids = tensors.get(f"{name}.ids")
            if ids is None:
                ids = torch.zeros(1, dtype=torch.int32).expand(int(starts[-1]))
            told_of = (tensors.get(f"{name}.{key}") for key in ("counts", "targets"))
            tokens = Tokens(ids, starts, *told_of)
            parts[name] = Part(tokens, tensors.get(f"{name}.labels"))
    train, validation = parts["train"], parts["validation"]
    assert train is not None
    assert validation is not None
    told["classes"] = tuple(told["classes"])
    told["left_out"] = [LeftOut(**one) for one in told["left_out"]]
    return Texts(train, validation, parts["test"], **told)


assert set(_PARTS + _TOLD) == {field.name for field in dataclasses.fields(Texts)}

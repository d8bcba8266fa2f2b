"""The places of texts in their files, in a form that takes little memory until it is needed."""

from __future__ import annotations

import json
import zlib
from collections.abc import Iterable

import torch
from torch import Tensor

from thinwire.data.record import Record

#: A file, and a place in it such as "line 7". The place is empty if the text is the whole file.
_Place = tuple[str, str]


def _packed(records: Iterable[Record]) -> Tensor:
    """Return the places of ``records`` as compressed JSON, 1-D uint8."""
    text = json.dumps([(record.path, record.place) for record in records])
    return torch.frombuffer(bytearray(zlib.compress(text.encode(), level=1)), dtype=torch.uint8)


def _unpacked(places: Tensor, numbers: Iterable[int]) -> list[_Place]:
    """Return the places of the texts with these ``numbers`` from the result of ``_packed``."""
    pairs = json.loads(zlib.decompress(places.numpy().tobytes()))
    return [(pairs[number][0], pairs[number][1]) for number in numbers]

"""The places of texts in their files, in a form that takes little memory until it is needed."""

from __future__ import annotations

import json
import zlib
from collections.abc import Iterable

import torch
from torch import Tensor

from thinwire.data.record import Record

#: A file, and a place in it such as "line 7". The place is empty if the text is the whole file.
Place = tuple[str, str]


def compress_locations(records: Iterable[Record]) -> Tensor:
    """Return the places of ``records`` as compressed JSON, 1-D uint8."""
    text = json.dumps([(record.path, record.place) for record in records])
    return torch.frombuffer(bytearray(zlib.compress(text.encode(), level=1)), dtype=torch.uint8)


def decompress_locations(places: Tensor, indices: Iterable[int]) -> list[Place]:
    """Return the places of the texts at ``indices`` from the result of ``compress_locations``."""
    pairs = json.loads(zlib.decompress(places.numpy().tobytes()))
    return [(pairs[index][0], pairs[index][1]) for index in indices]

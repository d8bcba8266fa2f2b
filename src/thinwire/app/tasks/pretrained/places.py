"""The places of texts in their files, in a form that takes little memory until it is needed."""

from __future__ import annotations

import gzip
import io
import json
from collections.abc import Iterable, Iterator

import torch
from torch import Tensor

from thinwire.app.data.record import Record

#: A file, and a place in it such as "line 7". The place is empty if the text is the whole file.
Place = tuple[str, str]


def compress_locations(records: Iterable[Record]) -> Tensor:
    """Return the places of ``records`` as compressed JSON, 1-D uint8. Results may be joined."""
    line = json.dumps([(record.path, record.place) for record in records]) + "\n"
    packed = gzip.compress(line.encode(), compresslevel=1, mtime=0)
    return torch.frombuffer(bytearray(packed), dtype=torch.uint8)


def iter_locations(places: Tensor) -> Iterator[Place]:
    """Yield the place of each text from results of ``compress_locations``."""
    for line in gzip.GzipFile(fileobj=io.BytesIO(places.numpy().data)):
        yield from map(tuple, json.loads(line))


def decompress_locations(places: Tensor, indices: Iterable[int]) -> list[Place]:
    """Return the places of the texts at ``indices``."""
    indices = [*indices]
    wanted = set(indices)
    found = {at: place for at, place in enumerate(iter_locations(places)) if at in wanted}
    return [found[index] for index in indices]

"""The rows that a run has trained on or evaluated, as they are logged and read."""

import dataclasses
import json
from typing import NamedTuple

from thinwire.app.tasks.base import IGNORED


class Text(NamedTuple):
    """The tokens of one text, and the target at each of them."""

    ids: tuple[int, ...]
    targets: tuple[int, ...]


class Row(NamedTuple):
    """A row of a batch without its padding. ``sizes`` is its entry of ``Batch.lengths``."""

    sample_id: int
    inputs: list[int]
    targets: list[int]
    sizes: list[int]

    @property
    def has_targets(self):
        return any(target != IGNORED for target in self.targets)

    def iter_texts(self):
        """Yield each text of a packed row. A branch begins with the tokens that it shares."""
        start = 0
        shared = 0
        ids = []
        for size in self.sizes:
            if size > 0:
                ids = ids[:shared] + self.inputs[start : start + size]
                yield Text(tuple(ids), (IGNORED,) * shared + (*self.targets[start : start + size],))
                start += size
            shared = max(0, -size)


@dataclasses.dataclass(frozen=True)
class Entry:
    """A batch of one replica. ``split`` is ``train``, ``val`` or ``test``."""

    split: str
    rows: list[Row]
    epoch: int | None = None

    @classmethod
    def from_batch(cls, batch, split, epoch=None):
        lengths = batch.lengths.view(len(batch.inputs), -1)
        columns = (x.tolist() for x in (batch.sample_ids, batch.inputs, batch.target, lengths))
        rows = []
        for sample_id, inputs, targets, sizes in zip(*columns, strict=True):
            length = sum(size for size in sizes if size > 0)
            sizes = [size for size in sizes if size]
            rows.append(Row(sample_id, inputs[:length], targets[:length], sizes))
        return cls(split, rows, epoch)

    def append_to(self, path):
        """Add a line to a file, in one write, since several ranks share it."""
        with path.open("ab", buffering=0) as file:
            file.write(json.dumps(vars(self)).encode() + b"\n")


def read_log(path):
    entries = [json.loads(line) for line in path.read_text().splitlines()]
    return [Entry(x["split"], [Row(*row) for row in x["rows"]], x["epoch"]) for x in entries]


def list_rows(log, split):
    """Return the rows of a split that have a target, which the fillers of a batch lack."""
    return [row for entry in log if entry.split == split for row in entry.rows if row.has_targets]


def list_texts(log, split):
    """Return the distinct texts of a split that have a target."""
    texts = dict.fromkeys(text for row in list_rows(log, split) for text in row.iter_texts())
    return [text for text in texts if max(text.targets) != IGNORED]

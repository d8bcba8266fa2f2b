"""Short passages of Jane Austen's novels, to continue or to name the novel of."""

from __future__ import annotations

import json
import random
import re
from pathlib import Path

NOVELS = ("emma", "mansfieldpark", "prideprejudice", "sensesensibility")
#: A name within a sentence. Without one, a passage can't be told apart after so few steps.
_NAME = re.compile(r"[a-z,] (?!Mr|Miss)[A-Z][a-z]{3,}")


def _read_passages(novel: Path, length: int) -> list[str]:
    """Return the passages of ``length`` words in a novel's folder, which do not overlap."""
    words = " ".join(file.read_text() for file in sorted(novel.iterdir())).split()
    return [" ".join(words[k : k + length]) for k in range(0, len(words) - length, length)]


def draw_rows(texts: Path, length: int, count: int, has_labels: bool, seed: int) -> list[str]:
    """Return ``count`` lines of JSON in random order, equally many of each novel in ``texts``."""
    source = random.Random(seed)
    rows = []
    for novel in NOVELS:
        passages = _read_passages(texts / novel, length)
        label = {}
        if has_labels:
            passages = list(filter(_NAME.search, passages))
            label = {"label": novel}
        rows += [{"text": text, **label} for text in source.sample(passages, count // len(NOVELS))]
    source.shuffle(rows)
    return [json.dumps(row) + "\n" for row in rows]

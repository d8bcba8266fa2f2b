"""``scores.jsonl``: the scores that ``thinwire eval`` has given a run, for its reports."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Sequence
from pathlib import Path

from thinwire.utils.json_records import parse_record

SCORES = "scores.jsonl"
HELD_OUT = "held out"  # the variant of a loss on the run's own validation samples


@dataclasses.dataclass(frozen=True)
class Score:
    """One score of a run; docs/reference/run-folder.md describes the fields."""

    file: str
    sha256: str
    samples: int
    targets: int
    variant: str
    step: int
    time: float
    value: float | None
    base: float | None = None

    @property
    def key(self) -> tuple[str, int, int, str]:
        """Scores can be compared if this is equal. Another tokenizer gives other ``targets``."""
        return self.sha256, self.samples, self.targets, self.variant


def append_scores(folder: Path, scores: Sequence[Score]) -> None:
    """Add scores in one write, so that those of two commands don't mix. Raises OSError."""
    lines = "".join(json.dumps(dataclasses.asdict(score)) + "\n" for score in scores)
    with (folder / SCORES).open("a+b", buffering=0) as file:
        file.seek(max(0, file.tell() - 1))
        if file.read(1) not in (b"", b"\n"):  # A full disk has cut the last line short.
            lines = f"\n{lines}"
        file.write(lines.encode())


def read_scores(folder: Path) -> tuple[list[Score], bool]:
    """Return the latest of each kind of score, and whether all lines could be read."""
    try:
        lines = (folder / SCORES).read_bytes().splitlines()
    except OSError as error:
        return [], isinstance(error, FileNotFoundError)
    scores: dict[object, Score] = {}
    is_intact = True
    for line in filter(None, lines):
        try:
            score = parse_record(Score, json.loads(line, parse_constant=lambda _: None))
        except (ValueError, TypeError, RecursionError):
            is_intact = False
            continue
        if score.base is None and score.key in scores:  # Training does not change the base.
            score = dataclasses.replace(score, base=scores[score.key].base)
        scores[score.key] = score
    return [*scores.values()], is_intact

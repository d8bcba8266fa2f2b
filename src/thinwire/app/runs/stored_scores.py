"""``scores.jsonl``: the scores that ``thinwire eval`` has given a run, for its reports."""

from __future__ import annotations

import dataclasses
import json
import re
from collections.abc import Mapping, Sequence
from pathlib import Path

import msgspec

from thinwire.app.runs.migration.summaries import add_score_digest
from thinwire.utils.disk import close_folder

SCORES = "scores.jsonl"
# These are parts of a score's variant.
HELD_OUT = "held out"  # on the run's own validation samples
MAYBE_TRAINED = "maybe trained on"
NAMED_LOSS = " loss"  # after the name of another loss than the ordinary one
LIMITED = "at most "  # before a limit of the generated answers that the user has given
EXACT_MATCH = "exact match of "  # before the number of prompts


@dataclasses.dataclass(frozen=True)
class Score:
    """One score of a run.

    Attributes:
        file, sha256: The name and the digest of the scored data.
        samples, targets: The number of samples, and of their tokens or labels that count.
        variant: How the score differs from an ordinary one, for example by a codec or a split.
        step: The step of the model that was scored.
        time: The Unix time of the evaluation.
        value: The loss, or the share of exact matches.
        base: The same for the base model, if that was scored.
        digest: A hash of the scored tokens, their loss mask and the images. Only scores with equal
            digests are ranked against each other. It is empty if the tokens are not known.
        trained: The number of scored records that the run has trained on.
        chats: For exact matches, the number of chats whose answers were generated.
        shares, base_shares: Further metrics, such as accuracy, of the run and of its base model.
    """

    file: str
    sha256: str
    samples: int
    targets: int
    variant: str
    step: int
    time: float
    value: float | None
    base: float | None = None
    digest: str = dataclasses.field(kw_only=True)
    trained: int = 0
    chats: int = 0
    shares: Mapping[str, float | None] = dataclasses.field(default_factory=dict)
    base_shares: Mapping[str, float | None] = dataclasses.field(default_factory=dict)

    @property
    def key(self) -> tuple[str, int, int, str, str]:
        """A later score replaces this one if this is equal."""
        return self.sha256, self.samples, self.targets, self.variant, self.digest

    @property
    def parts(self) -> list[str]:
        """The parts of the variant."""
        return [*filter(None, self.variant.split(", "))]

    @property
    def prompts(self) -> int:
        """The number of prompts if the value is a share of exact matches, and otherwise 0."""
        match = re.search(rf"{EXACT_MATCH}([0-9]{{1,12}})$", self.variant)
        return int(match[1]) if match else 0


def append_scores(folder: Path, scores: Sequence[Score]) -> None:
    """Add scores in one write, so that those of two commands don't mix. Raises OSError."""
    lines = "".join(json.dumps(dataclasses.asdict(score)) + "\n" for score in scores)
    close_folder(folder)  # A copy or an archive may have left it open.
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
            fields = json.loads(line, parse_constant=lambda _: None)
            score = msgspec.convert(add_score_digest(fields), Score)
        except (ValueError, TypeError, RecursionError):
            is_intact = False
            continue
        if score.base is None and score.key in scores:  # Training does not change the base.
            earlier = scores[score.key]
            score = dataclasses.replace(score, base=earlier.base, base_shares=earlier.base_shares)
        scores[score.key] = score
    return [*scores.values()], is_intact

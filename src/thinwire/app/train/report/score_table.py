"""The table of ``eval``, ``report`` and the page: a column for the base, and one for each run."""

from __future__ import annotations

import collections
import dataclasses
import enum
import io
import math
import sys
import textwrap
from collections.abc import Iterator, Mapping, Sequence
from pathlib import PurePath

from rich.cells import cell_len
from rich.console import Console
from rich.table import Table
from rich.text import Text

from thinwire.app.runs.stored_scores import (
    EXACT_MATCH,
    HELD_OUT,
    LIMITED,
    MAYBE_TRAINED,
    NAMED_LOSS,
    Score,
)
from thinwire.utils.console.words import listed, printable
from thinwire.utils.console.wrapping import get_columns

#: The ``file`` of the validation that a run has made itself.
VALIDATION = "validation"
#: The part of its variant while the run is not complete.
UNFINISHED = "so far"
_LOSS, _EXACT = "loss", "exact match"
_MISSING = "–"
_UNLIKE, _UNKNOWN = "other tokens", "old score"
_EXPLANATIONS = {
    _UNLIKE: "not ranked, since the samples, their prompts or the kind of loss differ; score the "
    "runs together on another file, with one --data.system",
    _UNKNOWN: "not ranked, since an earlier release has taken it in another way; score it again",
}
_CLEAR_RISE = 0.1  # of a loss; each token is then about a tenth less likely
_EQUAL = 1e-4  # Scores that are closer differ at most in their last shown digit.
_WIDTH = 100  # of a row, unless a terminal has another
_MIN_COLUMN = 16  # characters, below which a column is not wrapped
_GAP = 2


class Start(enum.Enum):
    """The model that a run has begun with, and whose abilities it may have lost."""

    SCRATCH = enum.auto()
    BASE = enum.auto()
    OTHER_RUN = enum.auto()  # No score has that model beside it.

    @classmethod
    def of_run(cls, is_pretrained: bool, continues: bool) -> Start:
        """Return the start of a run."""
        if continues:
            return cls.OTHER_RUN
        return cls.BASE if is_pretrained else cls.SCRATCH


@dataclasses.dataclass(frozen=True)
class Column:
    """A run: the step of its result, its scores, and other texts by the titles of their rows."""

    name: str
    step: int
    scores: Sequence[Score]
    start: Start
    facts: Mapping[str, str] = dataclasses.field(default_factory=dict)


@dataclasses.dataclass(frozen=True)
class ScoreTable:
    """The texts of a table.

    Attributes:
        names: The runs, which have the last columns.
        has_base: Whether the column before them is the base's.
        rows: Each has its title, and then its cells.
        notes: Explanations of the marks in the cells.
        verdict: One sentence on the best run, or "".
        subject: The run that the verdict is about.
    """

    names: Sequence[str]
    has_base: bool
    rows: Sequence[Sequence[str]]
    notes: Sequence[str]
    verdict: str
    subject: str


@dataclasses.dataclass
class _Row:
    """One measure on one file, with the latest score of each run that has one.

    ``is_own`` says that the runs have held these samples out of their own data.
    """

    file: str
    variant: str
    measure: str
    is_own: bool
    columns: Mapping[str, Column]
    scores: dict[str, Score] = dataclasses.field(default_factory=dict)

    @property
    def title(self) -> str:
        words = [self.variant] if self.variant else []
        if not (self.measure == _LOSS and self.variant.endswith(NAMED_LOSS)):
            words.append(self.measure)
        return self.file + (" " if self.file == VALIDATION else ", ") + ", ".join(words)

    @property
    def is_plain(self) -> bool:
        """Whether it scores the runs themselves, and not a codec, an export or the test split."""
        parts = filter(None, self.variant.split(", "))
        return all(part.endswith(NAMED_LOSS) or part.startswith(LIMITED) for part in parts)

    @property
    def precedence(self) -> tuple[bool, bool, int]:
        """Exact matches decide first, the more the earlier, and losses last."""
        prompts = max(score.prompts for score in self.scores.values())
        return self.measure == _LOSS, self.measure != _EXACT, -prompts

    def format_value(self, score: Score, value: float | None) -> str:
        if value is None:
            return "not finite"
        if self.measure == _EXACT:
            return f"{round(value * score.prompts):,}/{score.prompts:,}"
        return f"{value:.4f}" if self.measure == _LOSS else f"{100 * value:.2f} %"

    def compute_cost(self, value: float | None) -> float:
        """Return a number that is lower for a better value."""
        if value is None:
            return math.inf
        return value if self.measure == _LOSS else -value

    def list_alike(self) -> list[str]:
        """Return the largest group of runs that were scored on the same tokens, if it has two."""
        groups = collections.defaultdict(list)
        for name, score in self.scores.items():
            if score.digest:
                groups[score.digest, score.samples].append(name)
        largest: list[str] = max(groups.values(), key=len, default=[])
        return largest if len(largest) > 1 else []

    def list_ranked(self) -> list[str]:
        """Return the runs whose scores decide between them, if there are two."""
        names = [
            name
            for name in self.list_alike()
            if self.scores[name].step == self.columns[name].step
            and MAYBE_TRAINED not in self.scores[name].parts
        ]
        return names if len(names) > 1 else []

    def list_leaders(self) -> list[str]:
        """Return the ranked runs with the best score; none if all are equal."""
        costs = {name: self.compute_cost(self.scores[name].value) for name in self.list_ranked()}
        lowest = min(costs.values(), default=0.0)
        best = [name for name, cost in costs.items() if cost <= lowest + _EQUAL]
        return best if len(best) < len(costs) else []

    def list_best(self) -> list[str]:
        """Return the leaders, unless they may only have forgotten least.

        Another file tests what the runs were to learn only if none of them has lost on it, and the
        leaders have clearly gained. Otherwise it favours whichever run has changed least.
        """
        leaders = self.list_leaders()
        if self.is_own or all(self.columns[name].start is Start.SCRATCH for name in leaders):
            return leaders
        has_lost = any(map(self.is_worse_than_base, self.list_ranked()))
        return leaders if all(map(self._has_gained, leaders)) and not has_lost else []

    def _has_gained(self, name: str) -> bool:
        score = self.scores[name]
        if score.base is None or self.columns[name].start is Start.OTHER_RUN:
            return False
        # For a share, this is at least two standard errors.
        noise = 1 / math.sqrt(score.prompts or score.samples or 1)
        margin = _CLEAR_RISE if self.measure == _LOSS else noise
        return self.compute_cost(score.value) < self.compute_cost(score.base) - margin

    def lacks_base(self) -> bool:
        """Return whether the base's score could show that a leader is the best."""
        leaders = [x for x in self.list_leaders() if self.columns[x].start is Start.BASE]
        has_ordinary_loss = not self.variant.endswith(NAMED_LOSS)
        is_open = has_ordinary_loss and not self.list_best()
        return is_open and any(self.scores[name].base is None for name in leaders)

    def is_worse_than_base(self, name: str) -> bool:
        score = self.scores.get(name)
        if score is None or score.base is None or _is_outdated(score):
            return False
        margin = _CLEAR_RISE if self.measure == _LOSS else 0.0
        return self.compute_cost(score.value) > self.compute_cost(score.base) + margin

    def format_base(self) -> str:
        """Return the base's score, or "" unless the runs that have one agree on it."""
        current = [score for score in self.scores.values() if not _is_outdated(score)]
        bases = [(score.base, score) for score in current if score.base is not None]
        if not bases or any(abs(base - bases[0][0]) > _EQUAL for base, _ in bases):
            return ""
        base, score = bases[0]
        return self.format_value(score, base)

    def find_obstacle(self, name: str) -> str:
        """Return the mark of a run whose tokens are not known to be those of the others, or ""."""
        if name in self.scores and _is_outdated(self.scores[name]):
            return _UNKNOWN
        if name not in self.scores or len(self.scores) == 1 or name in self.list_alike():
            return ""
        if UNFINISHED in self.scores[name].parts:
            return UNFINISHED
        if not self.scores[name].digest:
            return _UNKNOWN
        has_rival = sum(bool(score.digest) for score in self.scores.values()) > 1
        return _UNLIKE if has_rival else ""

    def format_cell(self, name: str) -> str:
        score = self.scores.get(name)
        if score is None:
            return _MISSING
        text = self.format_value(score, score.value)
        if score.base is not None and (_is_outdated(score) or not self.format_base()):
            text += f" (base {self.format_value(score, score.base)})"
        marks = [self.find_obstacle(name)]
        if self.is_worse_than_base(name):
            marks.append("worse than base")
        elif name in self.list_best():
            marks.append("best")
        if MAYBE_TRAINED in score.parts:
            marks.append(f"trained on {score.trained:,}" if score.trained else MAYBE_TRAINED)
        if score.step != self.columns[name].step:
            marks.append(f"at step {score.step:,}")
        return f"{text} {', '.join(filter(None, marks))}".rstrip()


def _is_outdated(score: Score) -> bool:
    """Return whether these are exact matches of answers that the loss need not have counted."""
    return bool(score.prompts) and not score.digest


def build_table(columns: Sequence[Column]) -> ScoreTable:
    """Return the table of some runs: first their scores, the oldest on top, then their facts."""
    names = [column.name for column in columns]
    rows = _group_scores(columns)
    has_base = any(row.format_base() for row in rows)
    texts = [[row.title, row.format_base(), *map(row.format_cell, names)] for row in rows]
    facts = dict.fromkeys(title for column in columns for title in column.facts)
    texts += [[title, "", *(x.facts.get(title, _MISSING) for x in columns)] for title in facts]
    if not has_base:
        texts = [[title, *cells] for title, _, *cells in texts]
    marks = {row.find_obstacle(name) for row in rows for name in names}
    notes = [f"{mark}: {text}" for mark, text in _EXPLANATIONS.items() if mark in marks]
    return ScoreTable(names, has_base, texts, notes, *_judge_runs(rows, names))


def _group_scores(columns: Sequence[Column]) -> list[_Row]:
    by_name = {column.name: column for column in columns}
    scored = [(score, column.name) for column in columns for score in column.scores]
    rows: dict[tuple[str, str, str], _Row] = {}
    files: dict[str, str] = {}  # the title of each file's digest
    for score, name in sorted(scored, key=lambda pair: pair[0].time):
        # Each run holds out samples of its own, and the digests tell whether these are the same.
        source = HELD_OUT if HELD_OUT in score.parts else score.sha256
        if source not in files:
            title = HELD_OUT if source == HELD_OUT else shorten_paths(score.file)
            files[source] = _number_title(title, [*files.values()])
        plain = HELD_OUT, MAYBE_TRAINED, UNFINISHED, f"{EXACT_MATCH}{score.prompts}"
        variant = ", ".join(part for part in score.parts if part not in plain)
        for measure, measured in _iter_measures(score):
            row = _Row(files[source], variant, measure, source in (HELD_OUT, VALIDATION), by_name)
            rows.setdefault((source, variant, measure), row).scores[name] = measured
    return [*rows.values()]


def _number_title(title: str, taken: Sequence[str]) -> str:
    """Return a title that is not ``taken``, as for a file that has been edited."""
    titles = [title, *(f"{title} #{number}" for number in range(2, len(taken) + 2))]
    return next(x for x in titles if x not in taken)


def _iter_measures(score: Score) -> Iterator[tuple[str, Score]]:
    yield _EXACT if score.prompts else _LOSS, score
    for name, share in score.shares.items():
        yield name, dataclasses.replace(score, value=share, base=score.base_shares.get(name))


def shorten_paths(paths: str) -> str:
    """Return the last names of paths that commas separate."""
    return ",".join(PurePath(path).name or path for path in paths.split(","))


def _judge_runs(rows: Sequence[_Row], names: Sequence[str]) -> tuple[str, str]:
    """Return the verdict, and the run that it is about."""
    compared = [row for row in rows if row.list_ranked()]
    # Codecs and exports decide only if nothing else can, and losses only if answers are equal.
    plain = [row for row in compared if row.is_plain] or compared
    plain.sort(key=lambda row: row.precedence)
    deciding = next((row for row in plain if row.list_best()), None)
    if deciding is None:
        return _explain_no_best(rows, plain, names)
    best = deciding.list_best()
    ranked = deciding.list_ranked()
    verdict = f"{listed(best)} {'is' if len(best) == 1 else 'are'} best"
    if len(ranked) < len(names):
        verdict += f" among {listed(ranked)}"
    score = deciding.scores[best[0]]
    verdict += f" ({deciding.title}: {deciding.format_value(score, score.value)})"
    if files := _list_weak_files(rows, best):
        verdict += f", but worse than the base on {files}"
    return f"{verdict}.{_advise_base(plain[: plain.index(deciding)], best)}", best[0]


def _explain_no_best(
    rows: Sequence[_Row], compared: Sequence[_Row], names: Sequence[str]
) -> tuple[str, str]:
    """Return the result of ``_judge_runs`` if none of the ``compared`` rows decides."""
    verdict = ""
    checks = dict.fromkeys(row.file for row in compared if row.list_leaders())
    if checks:
        verdict = (
            f"The runs are not ranked: they can be told apart only on {listed([*checks])}, where "
            f"the run that has changed least may lead.{_advise_base(compared, ())} "
        )
    for name in names:
        if files := _list_weak_files(rows, [name]):
            return f"{verdict}{name} is worse than the base on {files}.", name
    if compared:
        return verdict.strip() or "The scores that can be compared are equal.", names[0]
    return "No two scores can be compared." if rows and len(names) > 1 else "", names[0]


def _advise_base(rows: Sequence[_Row], best: Sequence[str]) -> str:
    """Return a further sentence if the base's score could let one of these rows name others."""
    row = next((x for x in rows if x.lacks_base() and x.list_leaders() != best), None)
    return f" If {row.file} tests what they were to learn, score it with --base." if row else ""


def _list_weak_files(rows: Sequence[_Row], names: Sequence[str]) -> str:
    """Return the files on which one of these runs is worse than its base, in words."""
    weak = [row.file for row in rows if row.is_plain and any(map(row.is_worse_than_base, names))]
    return listed([*dict.fromkeys(weak)]) if weak else ""


def format_table(table: ScoreTable, width: int | None = None) -> list[str]:
    """Return a table as lines. Long cells are wrapped, and many runs go on in another table."""
    width = width or get_columns(sys.stdout) or _WIDTH
    head = ["", "base", *table.names] if table.has_base else ["", *table.names]
    columns = [[*map(printable, cells)] for cells in zip(head, *table.rows, strict=True)]
    leading = columns[: -len(table.names)]
    blocks: list[list[list[str]]] = [[]]
    for column in columns[len(leading) :]:
        if blocks[-1] and not _fit_columns([*leading, *blocks[-1], column], width)[1]:
            blocks.append([])
        blocks[-1].append(column)
    lines = [line for block in blocks for line in ("", *_format_columns(leading + block, width))]
    verdict = table.verdict if len(table.names) > 1 else ""  # The marks of one run say it all.
    for sentence in (*table.notes, verdict):
        lines += textwrap.wrap(printable(sentence), width, break_on_hyphens=False)
    return lines[1:]


def _fit_columns(columns: Sequence[Sequence[str]], width: int) -> tuple[list[int], bool]:
    """Return the widths of columns, of which the widest are narrowed, and whether they fit."""
    titles, *others = (max(1, *map(cell_len, cells)) for cells in columns)
    for limit in range(max(width, _MIN_COLUMN), _MIN_COLUMN - 1, -1):
        sizes = [min(titles, max(limit, width // 3)), *(min(size, limit) for size in others)]
        if sum(sizes) + _GAP * len(others) <= width:
            return sizes, True
    return sizes, False


def _format_columns(columns: Sequence[Sequence[str]], width: int) -> list[str]:
    sizes, _ = _fit_columns(columns, width)
    grid = Table.grid(padding=(0, _GAP))
    for size in sizes:
        grid.add_column(width=size, overflow="fold")
    for row in zip(*columns, strict=True):
        grid.add_row(*map(Text, row))
    text = io.StringIO()
    Console(file=text, width=sum(sizes) + _GAP * len(sizes), color_system=None).print(grid)
    return [line.rstrip() for line in text.getvalue().splitlines()]

"""Source and target texts other than questions and answers: translations and summaries."""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Iterator, Sequence
from typing import Any

from thinwire.app.data.broken_rows import BrokenRow
from thinwire.app.data.column_names import fold_name
from thinwire.app.data.table import Row, Table

_TRANSLATIONS = "translation"
_SOURCE, _TARGET = "source", "target"
_USUAL = (
    *(("article", "highlights"), ("document", "summary"), ("article", "summary")),
    *(("text", "summary"), ("src", "tgt")),
)


def spread_languages(table: Table, text: str | None) -> Table:
    """``table``; the texts in a column of translations, which are an object by languages, have
    columns of their own: ``source`` and ``target``, or by their languages where ``text`` names
    these."""
    if _TRANSLATIONS not in table.columns:
        return table
    first: Any = next((row.get(_TRANSLATIONS) for _, row in table.rows() if row), None)
    if not isinstance(first, dict) or len(first) < 2:
        return table
    languages = list(first) if text else list(itertools.islice(first, 2))
    names = languages if text else [_SOURCE, _TARGET]

    def rows() -> Iterator[Row]:
        for place, row in table.rows():
            texts = row.get(_TRANSLATIONS) or {}
            if not isinstance(texts, dict):
                row = BrokenRow(f"has no texts by their languages in '{_TRANSLATIONS}'")
            if isinstance(row, BrokenRow):
                yield place, row
                continue
            others = {name: value for name, value in row.items() if name != _TRANSLATIONS}
            yield (
                place,
                {**others, **{n: texts.get(k) for n, k in zip(names, languages, strict=True)}},
            )

    others = [name for name in table.columns if name not in (_TRANSLATIONS, *names)]
    notes = () if text else (f"translations from '{languages[0]}' to '{languages[1]}'",)
    table.omitted.update(
        {name: f"the language '{name}'" for name in first if name not in languages}
    )
    return dataclasses.replace(
        table, columns=(*others, *names), rows=rows, notes=(*table.notes, *notes)
    )


def find_usual(names: Sequence[str]) -> str | None:
    """Return the ``--data.text`` for columns whose names mean a pair, or None."""
    of_plain = {fold_name(name): name for name in names}
    pairs = (pair for pair in _USUAL if of_plain.keys() >= {*pair})
    return next((",".join(of_plain[name] for name in pair) for pair in pairs), None)

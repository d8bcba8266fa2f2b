"""``thinwire report``: runs as one HTML file that needs no network."""

from __future__ import annotations

import base64
import contextlib
import dataclasses
import hashlib
import itertools
import json
import os
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from thinwire.app.config.spelling import CONFIG_FILE
from thinwire.app.runs.run_exports import find_run, has_file
from thinwire.app.train.report.page.comparison import compare_runs
from thinwire.app.train.report.page.content import Runs
from thinwire.app.train.report.score_table import ScoreTable, format_table
from thinwire.utils.console.errors import ConfigError
from thinwire.utils.console.parser import Parser
from thinwire.utils.console.words import printable

REPORT = "report.html"
_JSON_FIELDS = (
    *("name", "started", "state", "step", "continues", "records", "options", "differences"),
    *("val_loss", "scores", "verdict"),
)
_EXAMPLES = """examples:
  thinwire report runs/                              compares all runs, in runs/report.html
  thinwire report runs/one                           writes runs/one/report.html
  thinwire report runs/one runs/two --out both.html  compares two runs
"""
_PAGE = """<!doctype html>
<html lang="en"><meta charset="utf-8"><title>thinwire</title>
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta http-equiv="Content-Security-Policy" content="default-src 'none'; connect-src 'self';
 img-src data:; style-src 'unsafe-inline'; script-src 'sha256-{digest}'">
<link rel="icon" href="data:,"><style>{style}</style>
<main><noscript>This page draws with JavaScript.</noscript></main>
<script type="application/json" id="data">{data}</script>
<script>{script}</script></html>
"""
#: Stored pages begin with these lines, by which they are told from a user's files.
_FIRST_LINES = (
    b"<!doctype html>",
    b'<html lang="en"><meta charset="utf-8"><title>thinwire</title>',
)


def read_content(runs: Runs) -> dict[str, Any]:
    """Return all that a page shows, as JSON values. Raises ConfigError."""
    pages = runs.read_all()
    table = dataclasses.asdict(compare_runs(pages)) if pages else None
    return {"runs": pages, "table": table, "skipped": runs.skipped}


def render_page(content: dict[str, Any], live: bool = False) -> bytes:
    """Return the page of a result of ``read_content``; a ``live`` one polls its server."""
    code = _read_assets("uplot/uPlot.iife.min.js", "page.js")
    script = f"/*\n{_read_assets('uplot/LICENSE')}*/\n{code}"
    data = json.dumps(content | {"live": live}, separators=(",", ":"))
    return _PAGE.format(
        digest=base64.b64encode(hashlib.sha256(script.encode()).digest()).decode(),
        style=_read_assets("uplot/uPlot.min.css", "page.css"),
        data=data.replace("<", "\\u003c"),
        script=script,
    ).encode()


def _read_assets(*names: str) -> str:
    return "\n".join((Path(__file__).parent / name).read_text(encoding="utf-8") for name in names)


def choose_page_path(folder: Path) -> Path:
    """Return ``report.html`` in ``folder``, or a numbered name if a user's file has that one."""
    names = itertools.chain([REPORT], (f"report-{number}.html" for number in itertools.count(2)))
    return next(folder / name for name in names if not _is_foreign(folder / name))


def describe_other_name(page: Path) -> str:
    """Return the note on why a page is not named ``report.html``."""
    return f"note: {page.with_name(REPORT)} is not a report of thinwire, so the page is {page}"


def _is_foreign(path: Path) -> bool:
    """Return whether writing to ``path`` would destroy anything but an earlier page."""
    if not os.path.isfile(path):  # noqa: PTH113  The name may be too long for Path.
        return False
    try:
        with path.open("rb") as file:
            beginning = file.read(256)
    except OSError:
        return True
    return bool(beginning) and tuple(beginning.splitlines()[:2]) != _FIRST_LINES


def _is_page(path: Path) -> bool:
    return os.path.isfile(path) and not _is_foreign(path)  # noqa: PTH113


def _is_run(folder: Path) -> bool:
    return has_file(folder, CONFIG_FILE)


def write_html(folders: Sequence[Path], out: Path) -> None:
    """Write the page of some runs. Raises ConfigError."""
    _write_page(read_content(Runs(folders)), out)


def _write_page(content: dict[str, Any], out: Path) -> None:
    page = render_page(content)
    try:
        out.parent.mkdir(parents=True, exist_ok=True)
        out.touch(0o600)  # The page quotes records, and may lie outside a run's private folder.
        if out.is_file():
            with contextlib.suppress(OSError):  # Some file systems have no modes.
                out.chmod(0o600)
        out.write_bytes(page)
    except OSError as error:
        raise ConfigError(f"can't write {out}: {error.strerror}") from None


def _write_into(content: dict[str, Any], folder: Path) -> Path:
    """Write a page into a folder, beside the user's files, and return its path."""
    page = choose_page_path(folder)
    _write_page(content, page)
    if page.name != REPORT:
        print(describe_other_name(page), file=sys.stderr)
    return page


def _write_to_out(content: dict[str, Any], out: str) -> Path:
    """Write a page to the file or the folder of ``--out``, and return its path."""
    # Path would drop the slash that makes it a folder.
    if os.path.isdir(out) or os.path.basename(out) in ("", "."):  # noqa: PTH112, PTH119
        return _write_into(content, Path(out))
    if _is_foreign(Path(out)):
        raise ConfigError(f"--out {out} is there, and is no report of thinwire; name another file")
    _write_page(content, Path(out))
    return Path(out)


def _write_beside_runs(content: dict[str, Any], folders: Sequence[Path]) -> Path:
    """Write a page into the only folder that was named, or else into the working folder."""
    if len(folders) == 1:
        try:
            return _write_into(content, find_run(folders[0]))
        except ConfigError as error:  # It may be read-only, or another user's.
            note = f"note: {error}, so the page goes into the working folder"
            print(printable(note), file=sys.stderr)
    return _write_into(content, Path())


def run(arguments: Sequence[str]) -> int:
    """Run ``thinwire report`` with these arguments, and return its exit code.

    Keys:
        page: The path of the HTML page.
        verdict: The sentence that compares the runs.
        runs: The ``name``, ``started``, ``state``, ``step``, ``continues``, ``records``,
            ``options``, ``differences``, ``val_loss`` and ``scores`` of each run. Its own
            ``verdict`` is empty unless the sentence is about this run.
    """
    parser = Parser(
        "thinwire report",
        "Write an HTML report of one run, or of several together.",
        epilog=_EXAMPLES,
    )
    parser.add_argument(
        "runs", nargs="+", type=Path, metavar="RUN", help="the folder of a run, or a folder of runs"
    )
    parser.add_argument(
        "-o", "--out", help=f"a file or a folder; default {REPORT}, in RUN if there is only one"
    )
    parser.add_json()
    options = parser.read(arguments)
    # With runs/*, the shell also names the page that an earlier report has written there.
    folders = [path for path in options.runs if not _is_page(path)] or options.runs
    content = read_content(Runs(folders))
    if options.out is None:
        out = _write_beside_runs(content, folders)
    else:
        out = _write_to_out(content, options.out)
    runs = content["runs"]
    table = ScoreTable(**content["table"])
    for reason in content["skipped"]:
        print(printable(f"left out: {reason}"), file=sys.stderr)
    if options.json:
        compared = [{name: run[name] for name in _JSON_FIELDS} for run in runs]
        print(json.dumps({"page": str(out), "runs": compared, "verdict": table.verdict}, indent=2))
        return 0
    # A script that names runs reads the page's path, and nothing else, from the output.
    are_named = all(map(_is_run, folders))
    if len(runs) > 1 or not are_named:
        print(*format_table(table), sep="\n", file=sys.stderr if are_named else sys.stdout)
    print(out)
    return 0

"""The common code of ``thinwire bench pipeline`` and ``exchange``: link options, namespaces, and
the JSON document."""

from __future__ import annotations

import argparse
import json
import sys
import textwrap
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from rich import box
from rich.table import Table

from thinwire.app.tools.bench.hosts import Say
from thinwire.app.tools.bench.option_values import number, parse_lists, writable
from thinwire.app.tools.bench.pipeline import shaped
from thinwire.utils.cgroups import read_load_average
from thinwire.utils.console.errors import ConfigError
from thinwire.utils.console.parser import Parser
from thinwire.utils.console.screen import LiveLine, console
from thinwire.utils.console.words import one_line
from thinwire.utils.units import parse_latency, parse_rate

Rows = list[dict[str, Any]]
#: By heading, the text of a row's cell.
Columns = Mapping[str, Callable[[dict[str, Any]], str]]

_INSIDE = "_inside"
MIN_RATE = 1e5
_MAX_BUSY = 256
WIDTH = 100  # of a paragraph
_OPTIONS = {
    "--rate": "bandwidth of the link in each direction, as 100mbit,1gbit (default 100mbit)",
    "--latency": "one-way latency, as 0,30ms (default 0)",
    "--busy": "other processes that keep a core busy meanwhile (default 0)",
    "--out": "a file to which the JSON document is written as well",
}


class LinkCommand:
    """The arguments of ``thinwire bench NAME``, which has ``more`` options with a value, and
    ``switches`` without one. Raises ConfigError."""

    def __init__(
        self,
        name: str,
        arguments: Sequence[str],
        more: Mapping[str, str],
        switches: Mapping[str, str] | None = None,
        **texts: str,
    ) -> None:
        self._is_inside = list(arguments[:1]) == [_INSIDE]
        self._inside = ["bench", name, _INSIDE, *arguments]
        parser = Parser(prog=f"thinwire bench {name}", **texts)
        for option, text in (switches or {}).items():
            parser.add_argument(option, help=text, action=argparse.BooleanOptionalAction)
        for option, text in {**more, **_OPTIONS}.items():
            action = "append" if option in ("--plan", "--rate", "--latency") else "store"
            parser.add_argument(option, metavar="VALUE", help=text, action=action)
        parser.add_argument("--json", action="store_true", help="print one JSON document on stdout")
        self.options = options = parser.read(arguments[self._is_inside :])
        self.rates = parse_lists("--rate", options.rate or ["100mbit"], parse_rate)
        if min(self.rates) < MIN_RATE:
            raise ConfigError(
                "--rate: below 100 kbit/s a row takes minutes; write 100kbit, or more"
            )
        self.latencies = parse_lists("--latency", options.latency or ["0"], parse_latency)
        self.busy = 0 if options.busy in (None, "0") else number("--busy", options.busy, _MAX_BUSY)
        self._out = None if options.out is None else writable(options.out)

    def run(
        self,
        measure: Callable[[Say], Iterable[tuple[Rows, dict[str, Any]]]],
        empty: Rows,
        workload: dict[str, Any],
        title: str,
        columns: Columns,
        conclude: Callable[[Rows], list[str]] = lambda rows: [],
    ) -> int:
        """Measure in new namespaces, print the results, and return the exit code.

        ``measure`` yields the rows of each link, and a description of the link. ``empty``: the rows
        where no link can be shaped. ``conclude`` returns the lines that follow the tables.

        Keys:
            rows: The result of each plan on each link.
            links: The measurements of each link, which are taken before its rows.
            why_null: The reason why no link can be shaped here, so that the rows have no figures,
                or null.
            title, workload, machine: Descriptions of the benchmark and of the machine.
            conclusions: The sentences that follow the tables.
        """
        from thinwire.app.tools.bench import machine

        if self._is_inside:
            shaped.settle()
            lacking = shaped.why_not()
        else:
            try:
                return shaped.enclose(self._inside)
            except RuntimeError as error:
                lacking = one_line(error)
        document: dict[str, Any] = {
            "rows": empty if lacking else [],
            "why_null": lacking,
            "links": [],
            "title": title,
        }
        document["workload"] = workload | {"busy": self.busy}
        document["machine"] = machine.describe() | {"load_average": read_load_average()}
        if lacking:
            print(f"thinwire: no link can be shaped here: {lacking}", file=sys.stderr)
        with LiveLine(console(to_stderr=True)) as line:
            for rows, link in () if lacking else measure(line.show):
                document["rows"] += rows
                document["links"].append(link)
                self._write(document)  # an interrupt loses no more than a link
        document["conclusions"] = conclude(document["rows"])
        text = self._write(document)
        if self.options.json:
            print(text, end="")
        else:
            _show(title, document["rows"], columns)
            for conclusion in document["conclusions"]:
                print(f"\n{textwrap.fill(conclusion, WIDTH)}")
        return 0

    def _write(self, document: dict[str, Any]) -> str:
        text = json.dumps(document, indent=1) + "\n"
        if self._out is not None:
            self._out.write_text(text, encoding="utf-8")
        return text


def add_speedups(rows: Rows) -> Rows:
    """Add to the rows of a link how many times as fast they are as the best of torch alone."""
    timed = [row for row in rows if row["step_ms"]]
    stock = [row["step_ms"] for row in timed if row["plan"].startswith("stock")]
    for row in timed if stock else ():
        row["x_stock"] = min(stock) / row["step_ms"]
    return rows


def cell(name: str, form: str = "", unit: float | None = None) -> Callable[[dict[str, Any]], str]:
    """Return a function that formats a field of a row."""
    return lambda row: (
        "–" if row[name] is None else format(row[name] / unit if unit else row[name], form)
    )


def _show(title: str, rows: Rows, columns: Columns) -> None:
    screen = console(to_stderr=False)
    screen.print(title, soft_wrap=True, markup=False)
    for link in dict.fromkeys((row["rate_mbit"], row["latency_ms"]) for row in rows):
        of_link = [row for row in rows if (row["rate_mbit"], row["latency_ms"]) == link]
        emulated = ", emulated" if any(row.get("emulated") for row in of_link) else ""
        screen.print(f"\n{link[0]:g} Mbit/s, {link[1]:g} ms{emulated}", style="bold")
        table = Table(box=box.SIMPLE_HEAD, show_edge=False, padding=(0, 1, 0, 0))
        for name in columns:
            is_text = name in ("plan", "schedule")
            table.add_column(name, justify="left" if is_text else "right", no_wrap=is_text)
        for row in of_link:
            table.add_row(*(text(row) for text in columns.values()))
        needed = screen.measure(table, options=screen.options.update(width=1000)).maximum
        screen.width = max(screen.width, needed)  # or rich would cut figures short
        screen.print(table)

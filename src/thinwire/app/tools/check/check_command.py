"""The command ``thinwire check``: parse its arguments, run the requirements, and show the
results."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from thinwire.app.config import plugins
from thinwire.app.config.config import PLUGIN_HELP
from thinwire.utils.console.errors import ConfigError, blame
from thinwire.utils.console.parser import Parser

if TYPE_CHECKING:
    from thinwire.app.tools.check.suite import Report

_EXAMPLES = """examples:
  thinwire check sign.py                            everything that the file registers
  thinwire check grid.py --spec grid:bits=5         with other options as well
  thinwire check --spec 'delta(int4)' --json        a built-in scheme
"""


@dataclass(frozen=True)
class Options:
    """The options of ``thinwire check``."""

    files: tuple[str, ...]
    specs: tuple[str, ...]
    plugins: tuple[str, ...]
    json: bool


def run(arguments: Sequence[str]) -> int:
    """Run ``thinwire check`` with these arguments and return its exit code. Raises ConfigError."""
    options = read_options(arguments)
    specs = _specs(options)
    from thinwire.app.tools.check import report
    from thinwire.app.tools.check.suite import examine
    from thinwire.utils.console.screen import LiveLine, console

    with contextlib.suppress(ValueError):  # only the main thread may set handlers
        signal.signal(signal.SIGINT, signal.default_int_handler)  # the live line cleans up
    reports: list[Report] = []
    screen = console(to_stderr=options.json)
    for spec in specs:
        with LiveLine(screen) as line:

            def progress(name: str, line: LiveLine = line, spec: str = spec) -> None:
                line.show(f"{spec}: {name}", False)

            with contextlib.redirect_stdout(sys.stderr):  # output of the checked code
                result = examine(spec, progress)
        reports.append(result)
        report.show(screen, result)
    if options.json:
        print(json.dumps(report.document(reports), indent=1))
    failures = report.complaint(reports)
    if failures is not None:
        sys.stdout.flush()
        print(f"thinwire: error: {failures}", file=sys.stderr)
    return 0 if failures is None else 1


def read_options(arguments: Sequence[str]) -> Options:
    """Parse the arguments, without importing torch; raises ConfigError."""
    parser = Parser(
        prog="thinwire check",
        description="Test a codec, scheme, exchange or optimizer against all requirements.",
        epilog=_EXAMPLES,
    )
    parser.add_argument(
        "files",
        nargs="*",
        metavar="FILE",
        help="a Python file; everything that it registers is checked",
    )
    parser.add_argument(
        "--spec",
        action="append",
        default=[],
        help="a codec, scheme, exchange or optimizer; may be given several times",
    )
    parser.add_argument(
        "--plugin", action="append", default=[], metavar="FILE", help=f"{PLUGIN_HELP}; not checked"
    )
    parser.add_json()
    given = parser.read(arguments)
    if not given.files and not given.spec:
        raise ConfigError("nothing to check: name a Python file, or a codec by --spec")
    for file in given.files:
        if set(file) & set("(:") and not file.endswith(".py") and not os.path.lexists(file):
            raise ConfigError(f"'{file}' is not a file; to check a spec, write --spec '{file}'")
    return Options(tuple(given.files), tuple(given.spec), tuple(given.plugin), given.json)


def _specs(options: Options) -> list[str]:
    """Return the specs to check, each once: those that the files register, and those of
    ``--spec``."""
    plugins.load_all(options.plugins)
    registered = plugins.load_all(options.files, quiet=True)
    import thinwire as tw
    from thinwire.app.tools.check.suite import read
    from thinwire.schemes.prediction.sources import is_source
    from thinwire.utils.spec import simplest

    specs = []
    for name in registered:
        try:
            specs.append(simplest(name))
        except tw.SpecError as error:
            if not any(spec.startswith(name.split()[-1]) for spec in options.specs):
                raise ConfigError(str(error)) from None
    sources = [name for file in options.files for name in plugins.list_sources(Path(file))]
    specs += [f"predicted(int8,by={name})" for name in sources if is_source(name)]
    for spec in options.specs:
        with blame("--spec", tw.SpecError):
            read(spec)
        specs.append(spec)
    if not specs:
        raise ConfigError(
            f"nothing to check: {', '.join(dict.fromkeys(sources))} is not a codec, scheme, "
            "exchange, optimizer or source; try a data format with thinwire data --plugin FILE"
        )
    return list(dict.fromkeys(specs))

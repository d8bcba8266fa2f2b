"""The command ``thinwire bench``: parse its arguments, run the benchmark, and print the results."""

from __future__ import annotations

import contextlib
import importlib
import json
import re
import signal
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from thinwire.app.config import plugins
from thinwire.app.config.config import PLUGIN_HELP
from thinwire.app.tools.bench import OPS, ROW
from thinwire.app.tools.bench.option_values import number, writable
from thinwire.utils import ram
from thinwire.utils.console.errors import ConfigError
from thinwire.utils.console.parser import Parser
from thinwire.utils.spec import names, nearest

if TYPE_CHECKING:
    from thinwire.codecs import Codec

_SIZES, _QUICK_SIZES = "4M,16M,64M", "4M"
_ROUNDS, _QUICK_ROUNDS = 15, 5
_MAX_ROUNDS = 10_000
_MAX_THREADS = 1024
_MAX_SIZE = 1 << 31  # values, the limit of top-k
_OPTIONS = {
    "--quick": "4M values and few rounds: less than a minute",
    "--sizes": f"numbers of values, as 64K or 4M (default {_SIZES})",
    "--codecs": "codecs, as int4,int4:group=1024 (default: the usual ones)",
    "--plugin": PLUGIN_HELP,
    "--ops": f"operations to measure (default {','.join(OPS)})",
    "--rounds": f"rounds, in each of which an operation runs once (default {_ROUNDS})",
    "--threads": "torch's threads; above 1 wall-clock time is measured (default 1)",
    "--level": "the kernels to time: v4 (AVX-512), v3 (AVX2), baseline, or eager for plain torch "
    "operations (default: the best that this CPU has)",
    "--json": "print one JSON document on stdout, everything else on stderr",
    "--out": "a file to which the JSON document is written as well",
}
_SUFFIXES = {"": 1, "K": 1 << 10, "M": 1 << 20, "G": 1 << 30}

_EXAMPLES = """examples:
  thinwire bench codecs                             4M, 16M and 64M values; some minutes
  thinwire bench codecs --quick                     4M values, less than a minute
  thinwire bench codecs --sizes 1M --codecs int4,int8:group=64 --json
  thinwire bench pipeline --rate 100mbit            sleeping stages over shaped links
  thinwire bench pipeline --paper                   the AQ-SGD paper's setting
  thinwire bench exchange --rate 100mbit            two replicas over a link
"""


@dataclass(frozen=True)
class Options:
    """The options of ``thinwire bench codecs``; ``codecs`` None: the default ones."""

    sizes: tuple[int, ...]
    codecs: str | None
    plugins: tuple[str, ...]
    ops: tuple[str, ...]
    rounds: int
    threads: int
    level: str | None
    json: bool
    out: Path | None


def run(arguments: Sequence[str]) -> int:
    """Run ``thinwire bench`` with these arguments and return its exit code. Raises ConfigError."""
    parser = Parser(
        prog="thinwire bench",
        description="Benchmark codecs, pipelines or gradient exchanges on this machine.",
        epilog=_EXAMPLES,
    )
    parser.add_argument("what", nargs="?", help="what to measure: codecs, pipeline or exchange")
    options, rest = parser.parse_known_args(list(arguments[:1]))
    if (name := options.what) in ("pipeline", "exchange"):
        if sys.platform != "linux":
            raise ConfigError(f"thinwire bench {name} needs Linux, whose kernel shapes its link")
        command = importlib.import_module(f"thinwire.app.tools.bench.{name}.{name}_command")
        return int(command.run(arguments[1:]))
    if rest or options.what != "codecs":
        requested = options.what or (rest[0] if rest else "")
        raise ConfigError(
            f"can't measure '{requested}'; write thinwire bench codecs, pipeline or exchange"
        )
    return measure(read_options(arguments[1:]))


def read_options(arguments: Sequence[str]) -> Options:
    """Parse the arguments of ``thinwire bench codecs``, without importing torch; raises
    ConfigError."""
    options = _parser().read(arguments)
    sizes = options.sizes or (_QUICK_SIZES if options.quick else _SIZES)
    rounds = options.rounds or str(_QUICK_ROUNDS if options.quick else _ROUNDS)
    return Options(
        tuple(dict.fromkeys(_size(text) for text in sizes.split(","))),
        options.codecs,
        tuple(options.plugin or ()),
        OPS if options.ops is None else _ops(options.ops),
        number("--rounds", rounds, _MAX_ROUNDS),
        number("--threads", options.threads or "1", _MAX_THREADS),
        options.level,
        options.json,
        None if options.out is None else writable(options.out),
    )


def _parser() -> Parser:
    parser = Parser(
        prog="thinwire bench codecs",
        description="Measure the codecs and the AQ-SGD step beside a copy and beside their peers.",
        epilog=_EXAMPLES,
    )
    for name, text in _OPTIONS.items():
        if name in ("--quick", "--json"):
            parser.add_argument(name, action="store_true", help=text)
        elif name == "--plugin":
            parser.add_argument(name, action="append", metavar="FILE", help=text)
        else:
            parser.add_argument(name, metavar="VALUE", help=text)
    return parser


def _size(text: str) -> int:
    match = re.fullmatch(r"([0-9]{1,12})([KMG]?)", text.strip().upper())
    if match is None:
        raise ConfigError(f"--sizes: '{text}' is not a number of values; write 64K, 4M or 4194304")
    numel = int(match[1]) * _SUFFIXES[match[2]]
    if numel % ROW or not 0 < numel < _MAX_SIZE:
        raise ConfigError(
            f"--sizes: {text} values; a size is a multiple of {ROW} from {ROW} to below 2G"
        )
    return numel


def _ops(text: str) -> tuple[str, ...]:
    operations = [op.strip() for op in text.split(",")]
    for op in operations:
        if op not in OPS:
            raise ConfigError(f"--ops: unknown operation '{op}'{nearest(op, OPS)}")
    return tuple(op for op in OPS if op in operations)


def _split_specs(text: str, codec_names: Sequence[str]) -> list[str]:
    """Split a comma-separated list of specs, which may contain commas themselves."""
    specs: list[str] = []
    for part in text.split(","):
        name = re.split(r"[:(]", part.strip())[0]
        if specs and ":" in specs[-1] and name not in codec_names:
            specs[-1] += "," + part
        else:
            specs.append(part)
    return specs


def measure(options: Options) -> int:
    """Run the benchmark, print its table, and write the JSON document; returns the exit code."""
    plugins.load_all(options.plugins)
    import thinwire.app.tools.bench.run
    from thinwire.app.tools.bench import report
    from thinwire.native import library
    from thinwire.utils.console.screen import LiveLine, console

    selected: list[Codec] | None = None
    if options.codecs is not None:
        selected = thinwire.app.tools.bench.run.named_codecs(
            _split_specs(options.codecs, names("codec"))
        )
    if options.level is not None and options.level not in (*library.levels(), library.EAGER):
        levels = (*library.levels(), library.EAGER)
        raise ConfigError(f"--level: no '{options.level}' here{nearest(options.level, levels)}")
    heap_kept = ram.keep_heap(even_large=True)
    with contextlib.suppress(ValueError):  # only the main thread may set handlers
        signal.signal(signal.SIGINT, signal.default_int_handler)  # the live line cleans up
    level = contextlib.nullcontext() if options.level is None else library.forced(options.level)
    with level, LiveLine(console(to_stderr=True)) as line:
        document = thinwire.app.tools.bench.run.document(
            options.sizes,
            selected,
            options.ops,
            options.rounds,
            options.threads,
            heap_kept,
            line.show,
        )
    report.show(console(to_stderr=options.json), document)
    text = json.dumps(document, indent=1) + "\n"
    if options.json:
        sys.stdout.write(text)
    if options.out is not None:
        try:
            options.out.write_text(text)
        except OSError as error:
            raise ConfigError(f"--out: can't write {options.out}: {error.strerror}") from None
    return 0

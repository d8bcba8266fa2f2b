"""The command ``thinwire study GRID.toml``."""

from __future__ import annotations

import dataclasses
import functools
import json
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from thinwire.app.config import plugins
from thinwire.app.config.config import PLUGIN_HELP
from thinwire.app.tools.study import tables
from thinwire.app.tools.study.grid import BUILT_IN_GRIDS, Grid, StudyPlan, read
from thinwire.app.tools.study.results import RESULTS, Result, load
from thinwire.utils.console.errors import ConfigError, blame
from thinwire.utils.console.parser import Parser
from thinwire.utils.console.screen import console, waiting
from thinwire.utils.disk import make_private_folder

if TYPE_CHECKING:
    from thinwire.app.tools.study.runner import Runner

_EPILOG = """examples:
  thinwire study aq-sgd --jobs 2                 a study that comes with thinwire
  thinwire study aq-sgd --set data.path=my.txt   a setting of all runs, instead of the file's
  thinwire study mine.toml --plugin sign.py --add sign --seeds 1
  thinwire study mine.toml --report              the table of the results so far

Runs that are finished are not run again: stop and start a study at will.
"""


@dataclasses.dataclass(frozen=True)
class Options:
    """The options of ``thinwire study``."""

    grid: Grid
    folder: Path
    jobs: int
    json: bool
    report: bool
    keep: bool


def run(arguments: Sequence[str]) -> int:
    """Run and report a study; returns the exit code. Raises ConfigError."""
    options = read_options(arguments)
    from thinwire.app.launch.messages import print_exit_reason, stop_reason
    from thinwire.app.tools.study.runner import Runner, StudyStopped  # torch takes seconds
    from thinwire.utils.lock import FolderInUseError, FolderLock

    folder = options.folder
    try:
        if options.report and not folder.is_dir():
            raise ConfigError(f"--report: there is no study in {folder}; run it first")
        make_private_folder(folder, own_names=rf"\.lock|runs|study\.\w+|{RESULTS}")
        _check_own_files(folder)
        lock = None if options.report else FolderLock(folder)
        status = console(to_stderr=True)
        note = functools.partial(status.print, soft_wrap=True, markup=False)
        with waiting(status, "training …"):
            document = _findings(options, Runner(folder, options.jobs, note, options.keep))
        if lock is not None:
            lock.release()
    except FolderInUseError:
        raise ConfigError(f"{folder} is in use by another study; wait, or give --out") from None
    except OSError as error:
        raise ConfigError(f"can't keep the study in {folder}: {error.strerror}") from None
    except StudyStopped as stopped:
        print_exit_reason(stop_reason(stopped.number))
        return 128 + stopped.number
    print(json.dumps(document, indent=2) if options.json else tables.markdown(document))
    return 0


def _check_own_files(folder: Path) -> None:
    """Raise ConfigError if the study would change a file that no study has written."""
    for name in (RESULTS, "study.json", "study.md", "study.tex", "study.png"):
        path = folder / name
        if path.is_file() and path.stat().st_size and not _is_study_file(path):
            raise ConfigError(
                f"{path} was not written by a study; move it away, or name a new folder with --out"
            )


def _is_study_file(path: Path) -> bool:
    """Return whether a file looks like the one that a study writes under its name."""
    if path.suffix == ".png":  # A study draws its plot only after it has written its tables.
        return any(path.with_suffix(suffix).is_file() for suffix in (".json", ".md"))
    text = path.read_text(encoding="utf-8", errors="replace")
    if path.name == RESULTS:  # Its only line may be incomplete.
        return text.startswith('{"key": ') or bool(load(path.parent))
    if path.suffix == ".json":
        return text.startswith('{\n  "title": ') and '\n  "baseline": ' in text
    if path.suffix == ".md":
        return text.startswith("# ") and "\n| plan | " in text and text.endswith("|\n")
    return text.startswith("% ") and "\nplan & " in text and text.endswith("\\end{tabular}\n")


def _findings(options: Options, runner: Runner) -> dict[str, Any]:
    """Run the missing cases, and return the study's findings, which are also written to its
    folder."""
    results = load(options.folder)
    best: dict[str, float | None] = {}
    for plan in options.grid.plans:
        if not options.report:
            results = runner.run(options.grid.trials(plan))
        best[plan.name] = chosen(options.grid, plan, results)
    if not options.report:
        finals = [
            case
            for plan in options.grid.plans
            for case in options.grid.finals(plan, best[plan.name])
        ]
        results = runner.run(sorted(finals, key=lambda case: case.seed))
    document = tables.document(options.grid, results, best)
    if any(plan["runs"] or plan["failed"] for plan in document["plans"]):
        write(options.folder, document, options.grid, results, best)
    elif results:
        note = f"the results in {options.folder} have other data or settings; give the same --set"
        print(f"note: {note}", file=sys.stderr)
    return document


def chosen(grid: Grid, plan: StudyPlan, results: Mapping[str, Result]) -> float | None:
    """Return the learning rate with the lowest final validation loss, codec on; None if there is no
    choice or no result."""
    scored = {
        case.lr: results[case.key]["curve"][-1]["val_loss_codec"]
        for case in grid.trials(plan)
        if "curve" in results.get(case.key, {})
    }
    return min(scored, key=lambda lr: scored[lr], default=None)


def write(
    folder: Path,
    findings: Mapping[str, Any],
    grid: Grid,
    results: Mapping[str, Result],
    best: Mapping[str, float | None],
) -> None:
    """Write a study's tables to its folder, and the plots if matplotlib is installed."""
    (folder / "study.json").write_text(json.dumps(findings, indent=2) + "\n", encoding="utf-8")
    (folder / "study.md").write_text(tables.markdown(findings), encoding="utf-8")
    (folder / "study.tex").write_text(tables.latex(findings), encoding="utf-8")
    try:
        from thinwire.app.tools.study.plot import draw
    except ImportError:
        print("no plot: pip install matplotlib, and add --report", file=sys.stderr)
        return
    curves = {plan.name: tables.final_results(grid, plan, results, best) for plan in grid.plans}
    if any(curves.values()):
        draw(findings, curves, folder / "study.png")


def read_options(arguments: Sequence[str]) -> Options:
    """Parse the arguments of ``thinwire study``; raises ConfigError."""
    options = _parser().read(arguments)
    path = Path(options.grid)
    if not path.is_file() and path.suffix.lower() != ".toml":  # a folder may have a study's name
        path = BUILT_IN_GRIDS / f"{options.grid}.toml"
    if not path.is_file():
        raise ConfigError(f"there is no study {options.grid}; built-in ones: {_list_built_in()}")
    grid = read(
        path,
        options.add or [],
        _whole("--seeds", options.seeds),
        options.plugin or [],
        options.set or [],
    )
    plugins.load_all(tuple(grid.settings.get("plugin", ())))
    check_specs(grid)
    folder = Path(options.out) if options.out else Path("studies") / path.stem
    return Options(
        grid,
        folder,
        _whole("--jobs", options.jobs) or 1,
        options.json,
        options.report,
        options.keep,
    )


def _list_built_in() -> str:
    return ", ".join(sorted(file.stem for file in BUILT_IN_GRIDS.glob("*.toml")))


def check_specs(grid: Grid) -> None:
    """Refuse plans whose schemes are invalid or incompatible, before anything runs."""
    import thinwire as tw

    for plan in grid.plans:
        settings = grid.case(plan, 0, None).settings
        forward = settings.get("plan.forward", "raw")
        backward = settings.get("plan.backward", "raw" if forward == "off" else "int8")
        with blame(f"the plan '{plan.name}'", tw.SpecError):
            forward, backward = (
                "raw" if spec == "default" else spec for spec in (forward, backward)
            )
            tw.Plan(forward, backward)


def _whole(name: str, text: str | None) -> int | None:
    if text is None:
        return None
    if not text.isascii() or not text.isdecimal() or len(text) > 3 or not 1 <= int(text) <= 100:
        raise ConfigError(f"{name}: '{text}' is not an integer from 1 to 100")
    return int(text)


def _parser() -> Parser:
    parser = Parser(
        prog="thinwire study",
        description="Compare plans over seeds: run the missing cases, and print one table.",
        epilog=_EPILOG,
    )
    parser.add_argument(
        "grid", metavar="GRID", help=f"a TOML file, or a built-in study: {_list_built_in()}"
    )
    parser.add_argument(
        "--add", action="append", metavar="SPEC", help="a further plan: int4, or 'int4 / int8'"
    )
    parser.add_argument("--plugin", action="append", metavar="FILE", help=PLUGIN_HELP)
    parser.add_argument(
        "--set",
        action="append",
        metavar="NAME=VALUE",
        help="a setting of all runs instead of the file's, as data.path=images",
    )
    parser.add_argument("--seeds", metavar="N", help="seeds for each plan, instead of the file's")
    parser.add_argument("--out", metavar="DIR", help="the study's folder (default studies/NAME)")
    parser.add_argument("--jobs", metavar="N", help="parallel runs, one thread each (default 1)")
    parser.add_argument(
        "--report", action="store_true", help="run nothing; print the table of existing results"
    )
    parser.add_argument("--keep", action="store_true", help="keep the checkpoints of all runs")
    parser.add_json()
    return parser

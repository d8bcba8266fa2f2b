"""Decides what a run keeps when its machines change, and asks for its next arrangement.

Beside what the user has given, a run may have a ``home``. That is the arrangement with which it
began, if its machines were not measured. It returns there when all of them are back. A home without
processes has only the codecs of such a run, which has been left to measuring since.

Nothing here imports torch.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec

from thinwire.app.config import by_name, spelling
from thinwire.app.config.choices import Arrangement, Recipe
from thinwire.app.config.config import BY_EPOCHS, BY_REPLICAS, Config, ConfigError
from thinwire.app.config.field import PathKind, Role
from thinwire.app.config.given import Given
from thinwire.app.config.requests import ArrangeRequest, Rearrangement
from thinwire.app.planning.resolve import budgets
from thinwire.app.planning.resolve.kept_layout import LAYOUT, read_layout
from thinwire.app.runs import migration
from thinwire.app.runs.migration import RUN_FILE
from thinwire.app.runs.run_info import RunInfo
from thinwire.app.runs.stored_run import StoredRun

#: Given with ``--resume``, these are meant for the next arrangement, and may not suit the last.
FOR_NEXT = Role.PLACEMENT | Role.MEMORY
#: A run stores the contents of these files, or paths that are valid in any working folder.
_PATHS = by_name.list_path_names(
    PathKind.DATA, PathKind.WEIGHTED_DATA, PathKind.INPUT, PathKind.FIRST_INPUT
)
#: Every run has these filled in, so its settings do not show whether it was given them.
_FILLED_IN = (
    *("nproc", "nprocs", "pipeline.stages", "pipeline.stages_per_rank"),
    *("pipeline.schedule", "pipeline.first_ahead"),
)
#: These settings lay out the processes, which an arrangement does.
_LAYS_OUT = (*by_name.list_names(Role.PROCESSES | Role.STAGES), "compare", "data.own")


class Rearranging(enum.Enum):
    """What ``--resume`` does with the arrangement of a run."""

    NO = enum.auto()
    LAID_OUT = enum.auto()  # The user has given another layout.
    MEASURED = enum.auto()  # The user has given ``--arrange``, or another number of ``--nodes``.


def choose_change(
    folder: Path, stored: Config, typed: Mapping[str, Any], nodes: int, arrange: str | None
) -> Rearranging:
    """Return what becomes of the arrangement of a resumed run. Raises ConfigError.

    ``nodes`` and ``arrange`` are the options with which it is resumed, or 0 and None.
    """
    machines = stored.machines or 1
    obstacle = "its training is elastic" if was_elastic(stored) else find_obstacle(stored)
    if arrange in ("auto", "all"):
        if obstacle:
            raise ConfigError(f"this run can't be arranged again, since {obstacle}")
        return Rearranging.MEASURED
    if typed.keys() & {*_LAYS_OUT, "parallel.data", "parallel.elastic"}:
        return Rearranging.LAID_OUT
    if nodes in (0, machines) or obstacle:
        return Rearranging.NO
    # Processes that the user has laid out continue to the bit if they are only spread out.
    _, home = read_given(folder, stored)
    is_whole = len(home.processes) == machines
    is_spread = is_whole and nodes > machines and stored.processes % nodes == 0
    if is_spread or arrange == "none":
        return Rearranging.LAID_OUT
    return Rearranging.MEASURED


def was_elastic(stored: Config) -> bool:
    """Return whether a run is elastic. Before there was a setting, plain local steps made it so."""
    parallel = stored.parallel
    if parallel.elastic is not None or not parallel.sync_every:
        return bool(parallel.elastic)
    is_plain = not (parallel.overlap or parallel.sync_seconds or stored.plan.auto)
    return is_plain and parallel.fragments == 1 and stored.processes == parallel.data


def find_layout_setting(values: Mapping[str, Any]) -> str | None:
    """Return the first of the settings that lays out the processes."""
    default = by_name.to_values(Config())
    return next(
        (name for name in _LAYS_OUT if values.get(name, default[name]) != default[name]), None
    )


def make_home(config: Config) -> Arrangement:
    """Return the whole arrangement of resolved settings."""
    home = Arrangement.from_settings(by_name.to_values(config)).select(FOR_NEXT | Role.TRAFFIC)
    return home.place_on({k: len(config.get_ranks(k)) for k in range(config.machines or 1)})


def can_grow_to(home: Arrangement, machines: int) -> bool:
    """Return whether a run may take so many machines by itself."""
    return not home.processes or machines <= len(home.processes)


def read_given(folder: Path, config: Config) -> tuple[Given, Arrangement]:
    """Return what was given to the run in ``folder``, which has ``config``, and its home."""
    info = RunInfo.read_if_any(folder)
    given = info.given
    home = info.home
    if given is None:
        given = _guess_given(config)
    try:
        by_name.build(_check_types(Arrangement.from_settings(given)).settings)
        is_shrunk = home and len(home.processes) > len(home.order) == (config.machines or 1)
    except (TypeError, ValueError):  # The entries are damaged.
        return Given(), make_home(config)
    if home is None or (home.processes and not is_shrunk):
        home = make_home(config)
    if "plugin" in given:  # The settings have only those that this user has allowed.
        given = given.add({"plugin": config.plugin})
    return replace(given, typed=()), home


def _check_types(arrangement: Arrangement) -> Arrangement:
    return msgspec.convert(vars(arrangement), Arrangement)


def _guess_given(config: Config) -> Given:
    """Return what counts as given in a folder that has only the settings, as a second machine's.

    That is their arrangement, except default budgets and the settings that are filled in.
    """
    asked = Arrangement.from_settings(by_name.to_values(config))
    if _has_default_budgets(asked):
        asked = asked.select(~Role.CODECS)
    return Given(asked.settings).drop(_FILLED_IN)


def _has_default_budgets(arrangement: Arrangement) -> bool:
    return budgets.is_default_pair(str(arrangement.forward), str(arrangement.backward))


def add_resume(
    folder: Path, config: Config, typed: Given, is_laid_out: bool = False
) -> tuple[Given, Arrangement]:
    """Return what is given, and the home, after ``typed`` has resumed the run in ``folder``."""
    given, home = read_given(folder, config)
    if is_laid_out:
        given = replace(given, arrange="none")
        home = make_home(config)
    elif typed.arrange != "none":
        if home.processes:  # The user withdraws the layout.
            given = given.drop(by_name.list_names(FOR_NEXT))
            home = home.select(Role.TRAFFIC)
        given = _set_arrange(given, typed.arrange)
    if home.settings:
        home = home.defer_to(by_name.select(typed, Role.TRAFFIC))
    if home.processes == make_home(config).processes:  # Otherwise it may return to its layout.
        layout = read_layout(config)
        given = given.drop([name for name in LAYOUT if given.get(name) != layout[name]])
    return given.add(typed), home


def record_resume(folder: Path, config: Config) -> None:
    """Record what a resume without a coordinator has given, for later resumes and for reports."""
    typed = config.given.select_typed()
    earlier = RunInfo.read(folder).given
    if by_name.select(typed, Role.ARRANGEMENT):
        given, home = add_resume(folder, config, typed)
        RunInfo.record_launch(folder, given=given, home=home)
    elif earlier is not None:
        RunInfo.record_launch(folder, given=earlier.add(typed))


def _set_arrange(given: Given, mode: str) -> Given:
    # Only a run that takes all its machines keeps a given number of stages.
    return replace(given if mode == "all" else given.drop(["parallel.pipeline"]), arrange=mode)


def read_first_request(
    folder: Path, typed: Given, arrange: str | None, machines: int
) -> ArrangeRequest | None:
    """Return the request to arrange the run in ``folder``, unless its training has begun.

    ``typed`` and ``arrange`` are the settings and the option with which it is resumed.
    """
    info = RunInfo.read(folder)
    if info.steps or info.arrange is None:
        return None
    try:
        first = msgspec.convert(info.arrange, ArrangeRequest)
        written = {name: value for name, value in first.given.items() if value is not None}
        settings = {**first.given, **spelling.convert_values(written, folder)}
    except (AttributeError, LookupError, TypeError, ValueError):
        raise ConfigError(f"{folder / RUN_FILE} is damaged") from None
    # A stranger may have named other code in the request than in the settings.
    allowed = {"plugin": StoredRun(folder).read_config().plugin}
    if "plugin" in settings:
        settings |= allowed
    given = replace(first.given, settings=settings).add(typed)
    given = _set_arrange(given, arrange or given.arrange)
    stored = migration.read_settings(folder)
    others = {**first.recipe.others, **{name: stored[name] for name in _PATHS if name in stored}}
    export_to = StoredRun(folder).find_export({**given, **others, **first.recipe.settings})
    others |= {name: stored.get(name) for name in ("checkpoint.dir", "push")}  # A copy has none.
    others |= allowed
    others |= {"out": None, "export_to": export_to} | by_name.select(typed, ~Role.ARRANGEMENT)
    # The default learning rate follows the rank and the optimizer, which may be typed now.
    recipe = replace(first.recipe, others=others).defer_to(others).fill(given, lr=None)
    return ArrangeRequest(given, recipe, Arrangement.for_machines(given, machines))


def find_obstacle(config: Config) -> str | None:
    """Return why a run can't be arranged again, if it can't."""
    if config.parallel.elastic:
        return "its training is elastic"
    if config.data.own:
        return "each machine has its own data"
    if config.plan.merge:
        return "its model merges tokens before each link"
    return None


def make_request(
    config: Config, given: Given, home: Arrangement, machines: int | None, typed: Mapping[str, Any]
) -> ArrangeRequest:
    """Return the request that arranges a run again, on so many ``machines`` or on this one alone.

    The recipe stays that of ``config``. ``typed`` are the settings of the present ``--resume``.
    """
    recipe = Recipe.from_config(config)
    # The numbers of replicas and stages are only wishes.
    typed = by_name.select(typed, Role.SCHEDULE | Role.MEMORY)
    if machines == len(home.processes):
        whole = home.defer_to(typed).place_on(dict(enumerate(home.processes)))
        return ArrangeRequest(given, recipe, whole, Rearrangement())
    asked = Arrangement.from_settings(given)
    fixed = _keep_traffic(config, asked, home)
    if (machines or 1) == 1:
        fixed = fixed.select(~Role.LOCAL_STEPS)
    wishes = Rearrangement()
    if not home.processes:
        fixed = fixed.defer_to(asked.select(Role.MEMORY).settings)
        wishes = Rearrangement(replicas=asked.data, stages=asked.pipeline)
    elif home.data and home.data > 1:
        wishes = Rearrangement(replicas=home.data, stages=sum(home.processes) // home.data)
    elif sum(home.processes) > 1:  # A single process is neither a pipeline nor replicas.
        wishes = Rearrangement(replicas=1)
    fixed = replace(fixed.defer_to(typed), machines=machines)
    return ArrangeRequest(given, recipe, fixed, wishes)


def _keep_traffic(config: Config, asked: Arrangement, home: Arrangement) -> Arrangement:
    """Return the codecs and the local steps that a run keeps on other machines."""
    kept = (home if home.settings else asked).select(Role.TRAFFIC)
    if kept.gradients == BY_REPLICAS:  # It would replace the search's choice.
        kept = replace(kept, gradients=None)
    names_codec = {asked.forward, asked.backward} - {None, BY_EPOCHS}
    if _has_default_budgets(kept) and not names_codec:  # They suit one number of links only.
        return kept.select(~Role.CODECS)
    if kept.forward or kept.backward:  # The search chooses both or neither.
        return kept.fill(kept.settings, forward=config.plan.forward, backward=config.plan.backward)
    return kept

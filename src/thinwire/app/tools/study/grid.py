"""Parse the TOML file of a study: plans, seeds, learning rates, and common settings.

    title = "Quantized activations and gradients"
    baseline = "raw / raw"
    seeds = 3

    [settings]                        # of thinwire train, for all runs
    train.epochs = 3

    [[plan]]
    forward = "raw"
    backward = "raw"

    [[plan]]                          # lists: all combinations
    forward = ["int4", "int2"]
    backward = ["int8", "int4"]
    settings = { plan.dense_epochs = 1 }
    seeds = 1                         # fewer than the others

A case is a plan with a seed and a learning rate. Two cases with the same seed have the same initial
weights, order of samples and dropout.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import hashlib
import itertools
import json
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from thinwire.app.config import by_name, config, plugins
from thinwire.app.config.field import PathKind
from thinwire.app.config.spelling import convert_values, from_text, read_tables
from thinwire.app.data import files as data_files
from thinwire.app.data import hub
from thinwire.app.runs import held_out, kept_data
from thinwire.utils.console.errors import ConfigError, blame
from thinwire.utils.digest_cache import CachedDigest
from thinwire.utils.errors import DataError
from thinwire.utils.spec import nearest
from thinwire.utils.units import parse_rate

Settings = Mapping[str, Any]

BUILT_IN_GRIDS = Path(__file__).parent / "grids"

#: All stages in one process with a single thread, but with real schemes and frames, for many
#: parallel runs.
_SHARED: dict[str, Any] = {"link.transport": "memory", "link.rate": "none", "threads": 1}
_RATES = ("1000mbit", "500mbit", "100mbit")
_KEYS = {
    *("title", "baseline", "seeds", "settings", "plan", "learning_rates", "rates", "target"),
    *("deviations", "not_run", "plugins"),
}
_PLAN_KEYS = {"name", "forward", "backward", "gradients", "settings", "seeds"}
_MOST_CASES = 10_000
_LARGEST = 1e300
#: The settings that name a file or folder to read. Plugins have a digest of their own.
_PLACES = [
    name
    for name in by_name.list_path_names(PathKind.INPUT, PathKind.FIRST_INPUT)
    if name != "plugin"
]


class Inputs(NamedTuple):
    """The settings that name files whose content decides the losses.

    Attributes:
        data: Those of the data.
        places: The model, its adapter and its chat template, as far as they are on this machine.
    """

    data: config.DataConfig
    places: tuple[str, ...]


def hash_inputs(inputs: Inputs) -> str:
    """Return a digest of the content of the data and of the model's files."""
    digests = [_hash_data(inputs.data), *map(_hash_place, inputs.places)]
    return hashlib.sha256(json.dumps(digests).encode()).hexdigest()


def _hash_place(place: str) -> str:
    """Return a digest of a file, or of the files of a folder. That of large weights is cached."""
    path = Path(place)
    with blame(f"can't read {place}", OSError):
        files = sorted(filter(Path.is_file, path.iterdir())) if path.is_dir() else [path]
        cached = CachedDigest("files", files)
    digest = cached.get()
    if digest is None:
        digest = held_out.hash_files(files)
        cached.put(digest)
    return digest


def _hash_data(data: config.DataConfig) -> list[tuple[str, str]]:
    """Return the digests of the data's files, with their names, which may be classes or splits."""
    paths = list(kept_data.stamp_files(data))
    for path in kept_data.list_paths(data):
        for entry in data_files.parse_path(path):
            if hub.is_id(entry.place):
                with contextlib.suppress(DataError):  # The run reports the error.
                    fetched = hub.fetch(entry.place, entry.spec, path == data.validation_path)
                    paths += [str(fetched.folder / name) for name in fetched.files]
    # The files may move together with the study.
    root = os.path.commonprefix(paths)  # noqa: RUF071  commonpath refuses several drives.
    return sorted((path.removeprefix(root), held_out.hash_files([path])) for path in paths)


@dataclasses.dataclass(frozen=True)
class StudyPlan:
    """A plan to compare: its settings, and its number of seeds if that differs from the study's."""

    name: str
    settings: Settings
    seeds: int | None = None


@dataclasses.dataclass(frozen=True)
class StudyCase:
    """One run: a plan, a seed and a learning rate."""

    plan: StudyPlan
    seed: int
    lr: float | None  # None: that of the settings
    settings: Settings
    hash_inputs_once: Callable[[Inputs], str]

    @property
    def inputs(self) -> Inputs:
        """The settings that name the files of the data and the model."""
        data = config.DataConfig(
            path=self.settings.get("data.path"),
            mix=tuple(self.settings.get("data.mix") or ()),
            validation=self.settings.get("data.validation", 0),
        )
        places = (os.path.expanduser(self.settings.get(name) or "") for name in _PLACES)  # noqa: PTH111
        # Unlike Path, this takes a template's text, which may be too long for a name.
        return Inputs(data, tuple(filter(os.path.exists, places)))

    @property
    def has_changed_inputs(self) -> bool:
        """Whether the data or the model are no longer those of the ``key``."""
        return hash_inputs(self.inputs) != self.hash_inputs_once(self.inputs)

    @property
    def key(self) -> str:
        """A digest of all settings, and of the contents of plugins, data and a local model.

        Runs with the same key give the same losses.
        """
        settings = dict(self.settings)
        inputs = self.inputs
        if kept_data.list_paths(inputs.data) or inputs.places:  # The built-in text never changes.
            settings["data"] = self.hash_inputs_once(inputs)
        if files := settings.pop("plugin", ()):
            with contextlib.suppress(OSError):  # loading the plugins reports the error
                settings["plugin"] = plugins.hash_plugins(files).hex()
        text = json.dumps(dict(sorted(settings.items())))
        return hashlib.sha256(text.encode()).hexdigest()[:16]


@dataclasses.dataclass(frozen=True)
class Grid:
    """A study's configuration.

    ``baseline`` names the plan with which the others are compared. ``learning_rates``: each plan is
    tried with all of them on one seed, and uses the best on validation. ``target``: the validation
    loss to which the time is predicted; None: the baseline's, plus 1 %. ``not_run``: why the study
    has not been run as it is. ``deviations``: how it differs from the publication that it
    replicates.
    """

    title: str
    settings: Settings
    plans: tuple[StudyPlan, ...]
    baseline: str
    seeds: int = 3
    learning_rates: tuple[float, ...] = ()
    rates: tuple[str, ...] = _RATES
    target: float | None = None
    deviations: tuple[str, ...] = ()
    not_run: str | None = None
    #: The keys of all cases are those of the files as the study has first found them.
    hash_inputs_once: Callable[[Inputs], str] = dataclasses.field(
        default_factory=lambda: functools.cache(hash_inputs), compare=False
    )

    def case(self, plan: StudyPlan, seed: int, lr: float | None) -> StudyCase:
        """Return a single run of a plan."""
        settings = {**_SHARED, **self.settings, **plan.settings, "train.seed": seed}
        if lr is not None:
            settings["train.lr"] = lr
        return StudyCase(plan, seed, lr, settings, self.hash_inputs_once)

    def trials(self, plan: StudyPlan) -> list[StudyCase]:
        """Return the runs that choose a plan's learning rate; empty if there is no choice."""
        return [self.case(plan, 0, lr) for lr in self.learning_rates]

    def finals(self, plan: StudyPlan, lr: float | None) -> list[StudyCase]:
        """Return the runs of a plan that are reported."""
        return [self.case(plan, seed, lr) for seed in range(plan.seeds or self.seeds)]


def read(
    path: Path,
    added: Sequence[str] = (),
    seeds: int | None = None,
    files: Sequence[str] = (),
    instead: Sequence[str] = (),
) -> Grid:
    """Parse the study in ``path``, with the plans ``added``, as ``forward / backward``.

    ``files``: further plugins. ``instead``: settings that replace the file's in all runs, such as
    ``data.path=images``. Raises ConfigError if something is unknown, mistyped, or occurs twice.
    """
    document = _document(path)
    shared = convert_values(_table(document, path), path) | _parse_settings(instead)
    file_plugins = [path.parent / file for file in _texts(document, "plugins", path)]
    if plugin_files := [*file_plugins, *map(Path, files)]:
        shared["plugin"] = tuple(str(file.absolute()) for file in plugin_files)
    entries = document.get("plan")
    if not (isinstance(entries, list) and entries and all(isinstance(e, dict) for e in entries)):
        raise ConfigError(f"{path}: a study needs plans, each under [[plan]]")
    # A few short lists have billions of combinations.
    combinations = (plan for entry in entries for plan in _plans(entry, seeds, path))
    plans = [*itertools.islice(combinations, _MOST_CASES + 1)]
    if len(plans) > _MOST_CASES:
        raise ConfigError(f"{path}: too many plans; the maximum is {_MOST_CASES:,} runs")
    plans += [_parse_plan(text) for text in added]
    names = [plan.name for plan in plans]
    if (duplicate := next((name for name in names if names.count(name) > 1), None)) is not None:
        raise ConfigError(
            f"{path}: the plan '{duplicate}' occurs twice; give one of them another name"
        )
    rates = _numbers(document, "learning_rates", path)
    for settings in (shared, *[plan.settings for plan in plans]):
        _check_settings(settings, bool(rates), path)
    targets = _numbers(document, "target", path)
    if len(targets) > 1:
        raise ConfigError(f"{path}: target: write one validation loss")
    baseline = _text(document, "baseline", names[0], path)
    if baseline not in names:
        raise ConfigError(f"{path}: no plan is called '{baseline}'{nearest(baseline, names)}")
    grid = Grid(
        _text(document, "title", path.stem, path),
        shared,
        tuple(plans),
        baseline,
        _seeds(document, seeds, path) or 3,
        tuple(rates),
        tuple(_texts(document, "rates", path) or _RATES),
        next(iter(targets), None),
        tuple(_texts(document, "deviations", path)),
        _text(document, "not_run", "", path) or None,
    )
    for rate in grid.rates:
        _check_rate(rate, path)
    if (runs := sum(len(grid.finals(plan, None)) for plan in plans)) > _MOST_CASES:
        raise ConfigError(f"{path}: {runs:,} runs; the maximum is {_MOST_CASES:,}")
    return grid


#: Settings that the study controls, or whose runs have no result of the usual form.
_OWN = {
    "train.seed": "the study's seeds are 0, 1, 2 and so on: set their number, as seeds = 3",
    "out": "a study's runs lie in its own folder: give that with --out",
    "json": "the study itself prints JSON, with --json",
    "compare": "compare plans by a [[plan]] for each",
}


def _check_settings(settings: Settings, rates: bool, path: Path) -> None:
    """Refuse settings that would be overridden, or that leave no results."""
    for name, reason in _OWN.items():
        value = settings.get(name)
        if value is not None and value is not False:  # a seed of 0 is one
            raise ConfigError(f"{path}: {name} can't be set; {reason}")
    if settings.get("data.validation") in (0, "0"):
        raise ConfigError(f"{path}: data.validation is 0, but a study compares validation losses")
    if rates and "train.lr" in settings:
        raise ConfigError(f"{path}: train.lr beside learning_rates: leave one of them out")


def _table(table: Mapping[str, Any], path: Path) -> dict[str, Any]:
    """Return the settings of a study or a plan under dotted names."""
    settings = table.get("settings", {})
    if not isinstance(settings, dict):
        raise ConfigError(f"{path}: settings = {settings!r} is not a table such as [settings]")
    return _flat(settings)


def _parse_settings(texts: Sequence[str]) -> dict[str, Any]:
    """Parse settings from ``name=value``."""
    setting_of = {entry.name: entry for entry in by_name.iter_settings()}
    values: dict[str, Any] = {}
    for text in texts:
        name, equals, value = text.partition("=")
        if not equals:
            raise ConfigError(f"--set {text}: write a setting and its value, as data.path=images")
        if name not in setting_of:
            raise ConfigError(f"--set {text}: unknown setting '{name}'{nearest(name, setting_of)}")
        values[name] = from_text(setting_of[name], value)
    return values


def _check_rate(text: str, path: Path) -> None:
    """Refuse a rate for which no time can be predicted."""
    with blame(f"{path}: rates", ValueError):
        rate = parse_rate(text)
    if rate is None:
        raise ConfigError(f"{path}: rates: '{text}' is not a rate; write 100mbit")


def _document(path: Path) -> dict[str, Any]:
    document = read_tables(path)
    for key in document:
        if key not in _KEYS:
            raise ConfigError(f"{path}: unknown key '{key}'{nearest(key, _KEYS)}")
    return document


def _plans(entry: Mapping[str, Any], seeds: int | None, path: Path) -> Iterator[StudyPlan]:
    """Yield the plans of a table, which are several if it has lists."""
    for key in entry:
        if key not in _PLAN_KEYS:
            raise ConfigError(f"{path}: unknown key '{key}' in a plan{nearest(key, _PLAN_KEYS)}")
    ways = ("forward", "backward", "gradients")
    settings = {f"plan.{way}": entry[way] for way in ways if way in entry}
    settings |= _table(entry, path)
    choices = [value if isinstance(value, list) else [value] for value in settings.values()]
    if not all(choices):
        raise ConfigError(f"{path}: an empty list in a plan leaves nothing to run")
    several = any(len(choice) > 1 for choice in choices)
    if several and "name" in entry:
        raise ConfigError(f"{path}: a plan with lists is several; leave its name out")
    for chosen in itertools.product(*choices):
        values = convert_values(dict(zip(settings, chosen, strict=True)), path)
        name = _text(entry, "name", _name(values), path)
        yield StudyPlan(name, values, _seeds(entry, seeds, path))


def _parse_plan(text: str) -> StudyPlan:
    forward, slash, backward = (part.strip() for part in text.partition(" / "))
    values = {"plan.forward": forward, "plan.backward": backward if slash else forward}
    return StudyPlan(_name(values), values)


def _name(values: Settings) -> str:
    """Return the default name of a plan: its schemes, and its other settings."""
    default = config.Config().plan
    forward = values.get("plan.forward", default.forward)
    backward = values.get("plan.backward", default.backward)
    schemes = [forward, backward, *([values[_GRADIENTS]] if _GRADIENTS in values else [])]
    others = [f"{key}={v}" for key, v in values.items() if key not in _SCHEMES]
    return ", ".join([" / ".join(schemes), *others])


_GRADIENTS = "plan.gradients"
_SCHEMES = ("plan.forward", "plan.backward", _GRADIENTS)


def _flat(table: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Return nested tables under dotted names."""
    values: dict[str, Any] = {}
    for key, value in table.items():
        if isinstance(value, dict):
            values |= _flat(value, f"{prefix}{key}.")
        else:
            values[prefix + key] = value
    return values


def _text(table: Mapping[str, Any], key: str, default: str, path: Path) -> str:
    value = table.get(key, default)
    if not isinstance(value, str):
        raise ConfigError(f"{path}: {key} = {value!r} is not a string")
    return value


def _texts(table: Mapping[str, Any], key: str, path: Path) -> list[str]:
    value = table.get(key, [])
    if not isinstance(value, list) or not all(isinstance(item, str) for item in value):
        raise ConfigError(f"{path}: {key} = {value!r} is not a list of strings")
    return value


def _numbers(table: Mapping[str, Any], key: str, path: Path) -> list[float]:
    value = table.get(key, [])
    values = value if isinstance(value, list) else [value]
    if not all(type(number) in (int, float) and 0 < number < _LARGEST for number in values):
        raise ConfigError(f"{path}: {key}: write finite numbers above 0")
    return [float(number) for number in values]


def _seeds(table: Mapping[str, Any], given: int | None, path: Path) -> int | None:
    value = table.get("seeds") if given is None else given
    if value is None:
        return None
    if type(value) is not int or not 1 <= value <= 100:
        where = f"{path}: seeds" if given is None else "--seeds"
        raise ConfigError(f"{where} = {value!r}: a whole number from 1 to 100")
    return value

"""Lists all settings by their dotted names, and builds a configuration from such names."""

from __future__ import annotations

import dataclasses
import functools
import math
import types
import typing
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from thinwire.app.config.config import (
    AUTO,
    BY_EPOCHS,
    BY_TASK,
    CAUSAL,
    KINDS,
    LAYERS,
    MICROBATCH_TOKENS,
    VISION,
    Config,
    ModelConfig,
    PlanConfig,
    shorten,
)
from thinwire.app.config.field import BATCH_SIZE, Bounds, PathKind, Role
from thinwire.app.config.given import Given
from thinwire.app.config.model_kind import detect_kind, get_model_source
from thinwire.app.config.traffic import TRAFFIC, unify_names
from thinwire.utils.console.errors import ConfigError
from thinwire.utils.spec import nearest

_AUTOMATIC = ("forward", "backward", "gradients")
_POLICIES = ("lgreco", "gravac", "accordion")
_ADAPTED = "int4:symmetric,round=stochastic"
#: The settings that have a meaning only with ``train.dpo``.
DPO_SETTINGS = ("train.beta", "train.loss_type", "plan.difference")
#: The name under which ``ModelConfig.kept`` is passed on with the settings.
KEPT_FILES = "model.kept"
ALIASES = {
    "steps": "train.steps",
    "quick": "train.quick",
    "dpo": "train.dpo",
    "forward": "plan.forward",
    "backward": "plan.backward",
    "gradients": "plan.gradients",
    TRAFFIC: f"{TRAFFIC}.preset",
    "skip-frozen": "pipeline.skip_frozen",
}


@dataclass(frozen=True)
class Setting:
    """One field as the command line sees it: its dotted name, type, default and help."""

    name: str
    kind: Any
    default: Any
    help: str
    choices: tuple[str, ...] | None
    tasks: tuple[str, ...] | None
    otherwise: Mapping[str, Any]
    bounds: Bounds
    per_machine: bool
    resumable: bool
    role: Role
    path: PathKind | None
    is_fact: bool

    @property
    def alternatives(self) -> tuple[Any, ...]:
        """The types that a value may have, ``None`` left out."""
        kinds = typing.get_args(self.kind) if isinstance(self.kind, types.UnionType) else ()
        return tuple(k for k in kinds or (self.kind,) if k is not types.NoneType)

    @property
    def repeated(self) -> bool:
        """Whether it is a list of texts, of which an option adds one."""
        return typing.get_origin(self.kind) is tuple

    @property
    def optional(self) -> bool:
        return types.NoneType in typing.get_args(self.kind)

    def applies_to(self, kind: str) -> bool:
        """Whether runs of a model of this kind have it."""
        return self.tasks is None or KINDS[kind] in self.tasks

    def get_value(self, config: Config) -> Any:
        """Its value in ``config``."""
        *sections, field = self.name.split(".")
        return getattr(getattr(config, sections[-1]) if sections else config, field)


def iter_settings(with_facts: bool = False) -> Iterator[Setting]:
    """Every setting, the top-level ones first, then section by section.

    The recorded facts of a model are stored like settings, but users do not give them.
    """
    return (entry for entry in _collect_settings() if with_facts or not entry.is_fact)


def list_facts() -> list[str]:
    """Return the names of the facts that a run may record of its model."""
    return [entry.name for entry in _collect_settings() if entry.is_fact]


@functools.cache  # Evaluating the annotations takes milliseconds, and a run asks dozens of times.
def _collect_settings() -> tuple[Setting, ...]:
    sections: list[tuple[str, Any]] = [("", Config)]
    hints = typing.get_type_hints(Config)
    for name, kind in hints.items():
        if dataclasses.is_dataclass(kind):
            sections.append((f"{TRAFFIC if name == 'traffic' else name}.", kind))
    found = []
    for prefix, section in sections:
        kinds = typing.get_type_hints(section)
        for field in dataclasses.fields(section):
            if "help" in field.metadata:
                name = prefix + field.name
                found.append(Setting(name, kinds[field.name], field.default, **field.metadata))
    return tuple(found)


def list_names(role: Role) -> list[str]:
    """Return the names of the settings that have ``role``, or one of the roles that it joins."""
    return [entry.name for entry in iter_settings() if entry.role in role]


def list_path_names(*kinds: PathKind) -> list[str]:
    """Return the names of the settings that can be paths: all, or those of some ``kinds``."""
    return [entry.name for entry in iter_settings() if entry.path in (kinds or [*PathKind])]


def select(values: Mapping[str, Any], role: Role) -> dict[str, Any]:
    """Return those of the settings by name that have ``role``."""
    names = list_names(role)
    if Role.PLAIN in role:
        names += [KEPT_FILES, *list_facts()]
    return {name: values[name] for name in names if name in values}


def to_values(config: Config) -> dict[str, Any]:
    """All settings by their dotted names, as ``build`` takes them."""
    values = {entry.name: entry.get_value(config) for entry in list_stored_settings(config)}
    if config.model.kept is not None:
        values[KEPT_FILES] = config.model.kept
    return values


def check_bounds(values: Mapping[str, Any]) -> None:
    """Raise ConfigError if a number among settings by name is outside the range of its setting."""
    for entry in iter_settings():
        value = values.get(entry.name)
        if isinstance(value, bool) or not isinstance(value, int | float):
            continue
        if isinstance(value, float) and not math.isfinite(value):
            raise ConfigError(f"{entry.name} is {value}; write a finite number")
        fault = entry.bounds.find_fault(value)
        if fault:
            raise ConfigError(f"{entry.name} is {shorten(value)}; it must be {fault}")


def list_stored_settings(config: Config) -> list[Setting]:
    """Return the settings to store. A number of micro-batches would replace their size."""
    entries = [x for x in _collect_settings() if not x.is_fact or x.get_value(config) is not None]
    if config.pipeline.microbatch_tokens is None:
        return entries
    return [entry for entry in entries if entry.name != "pipeline.microbatches"]


def list_shared(config: Config) -> list[tuple[Setting, Any]]:
    """Return the settings that all machines of a run must have in common."""
    found = []
    for entry in list_stored_settings(config):
        value = entry.get_value(config)
        if entry.name in ("export_to", "lora.adapter") and value is not None:
            value = "a folder"  # Only the first machine uses the path.
        if not entry.per_machine:
            found.append((entry, value))
    return found


def build(values: Mapping[str, Any], written: Given = Given()) -> Config:  # noqa: B008  frozen
    """Return the configuration with these dotted settings, and the others as they suit these.

    ``written`` are those among them that come from the user.
    """
    given = unify_names(values)
    if given.get("train.optimizer", "").lower() in (BY_TASK, "adamw", "sgd"):  # AdamW, as well
        given["train.optimizer"] = given["train.optimizer"].lower()
    if given.get("train.optimizer") == BY_TASK:
        del given["train.optimizer"]
    if given.get("model.path") is not None and "model.kind" not in given:
        given["model.kind"] = detect_kind(get_model_source(given), "data.label" in given)
    if KINDS[given.get("model.kind", ModelConfig.kind)] == CAUSAL and _fixes_bits(written):
        given["plan.max_kl"] = None
    top: dict[str, Any] = {}
    sections: dict[str, dict[str, Any]] = {}
    for name, value in (_choose_defaults(given) | given).items():
        if "." in name:
            *_, section, field = name.split(".")
            sections.setdefault(section, {})[field] = value
        else:
            top[name] = value
    defaults = Config()
    for section, fields in sections.items():
        top[section] = dataclasses.replace(getattr(defaults, section), **fields)
    config = _fill_auto_defaults(Config(**top, given=written))
    if "pipeline.microbatches" not in given:
        config = _fit_microbatches(config)
    config = _choose_microbatch_tokens(config, given)
    if config.train.accumulate > 1:
        config = _apply_accumulation(config)
    if config.data.mix and config.data.path is None:
        first = next(iter(config.data.weights))
        config = dataclasses.replace(config, data=dataclasses.replace(config.data, path=first))
    return config


def _fixes_bits(written: Given) -> bool:
    """Return whether the user has named a codec for activations, and no bound for its harm."""
    named = unify_names(written)
    names_codec = named.get("plan.forward", AUTO) not in (AUTO, BY_EPOCHS)
    return (names_codec or bool(named.get("plan.edges"))) and "plan.max_kl" not in named


def _choose_microbatch_tokens(config: Config, given: Mapping[str, Any]) -> Config:
    """Decide whether micro-batches are made by their tokens, or by their number."""
    tokens = config.pipeline.microbatch_tokens
    if "pipeline.microbatches" in given or config.needs_padding:
        tokens = None
    elif "pipeline.microbatch_tokens" not in given and config.has_own_widths:
        tokens = MICROBATCH_TOKENS
    pipeline = dataclasses.replace(config.pipeline, microbatch_tokens=tokens)
    return dataclasses.replace(config, pipeline=pipeline)


def _fit_microbatches(config: Config) -> Config:
    """Halve the number of micro-batches until a small batch has enough samples for each."""
    least_rows = 2 if KINDS[config.model.kind] == VISION else 1  # for BatchNorm
    rows = min(config.shares) if config.parallel.data in range(1, 1025) else 1
    parts = config.pipeline.microbatches
    while parts > 1 and rows < least_rows * parts:
        parts //= 2
    return dataclasses.replace(
        config, pipeline=dataclasses.replace(config.pipeline, microbatches=parts)
    )


def _apply_accumulation(config: Config) -> Config:
    """Apply gradient accumulation: join the batches of a step, and multiply the micro-batches.

    The micro-batches take the same memory, and the pipeline has no bubble between two batches.
    """
    times = config.train.accumulate
    if times * config.train.batch > BATCH_SIZE.most:
        raise ConfigError(f"train.accumulate × train.batch must be at most {BATCH_SIZE.most}")
    train = dataclasses.replace(config.train, batch=times * config.train.batch, accumulate=1)
    rows = max(1, train.batch // max(1, config.parallel.data))
    parts = min(times * config.pipeline.microbatches, rows)
    pipeline = dataclasses.replace(config.pipeline, microbatches=parts)
    shares = config.parallel.shares and ",".join(str(times * share) for share in config.shares)
    parallel = dataclasses.replace(config.parallel, shares=shares)
    return dataclasses.replace(config, train=train, pipeline=pipeline, parallel=parallel)


def _expand_policy(plan: PlanConfig) -> PlanConfig:
    """``plan`` with ``auto:lgreco`` as the exchange that it stands for."""
    automatic, colon, policy = plan.gradients.partition(":")
    if automatic != AUTO or not colon:
        return plan
    if policy not in _POLICIES:
        raise ConfigError(f"--gradients: unknown policy '{policy}'{nearest(policy, _POLICIES)}")
    return dataclasses.replace(plan, gradients=f"{policy}({_ADAPTED})")


def _fill_auto_defaults(config: Config) -> Config:
    """Replace each ``auto`` in the plan with its default, and record it in ``plan.auto``."""
    plan, usual = _expand_policy(config.plan), PlanConfig()
    config = dataclasses.replace(config, plan=plan)
    given = [name for name in _AUTOMATIC if getattr(plan, name) == AUTO]
    if not given:
        return config
    if "off" in (plan.forward, plan.backward):
        raise ConfigError("off leaves a link to torch both ways; leave auto out, or off")
    chosen = {name: getattr(usual, name) for name in given}
    noted = [name for name in _AUTOMATIC if name in (*given, *plan.auto.split())]
    noted += [LAYERS] if "gradients" in given else []
    return dataclasses.replace(
        config, plan=dataclasses.replace(plan, **chosen, auto=" ".join(noted))
    )


def _choose_defaults(given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the defaults that depend on the task and the optimizer in ``given``."""
    known = {entry.name: entry for entry in iter_settings()}
    task, optimizer = KINDS[given.get("model.kind", ModelConfig.kind)], known["train.optimizer"]
    chosen = given.get(optimizer.name, optimizer.otherwise.get(task, optimizer.default))
    under = [task, chosen.partition("(")[0].strip()]
    under += [] if given.get("lora.rank") is None else ["lora"]
    under += ["dpo"] if given.get("train.dpo") and task == CAUSAL else []
    under += [] if given.get("address") is None else ["address"]
    return {
        entry.name: entry.otherwise[one]
        for entry in known.values()
        for one in under
        if one in entry.otherwise
    }

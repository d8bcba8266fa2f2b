"""What thinwire chooses for a run, and the function that joins it with what the user has given.

A choice has a field for each setting of its role, with the last word of that setting's name. The
field has the user's value if there is one, and is None while the setting is open.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, ClassVar, Self

from thinwire.app.config import by_name
from thinwire.app.config.config import JOINED, Config, parse_counts
from thinwire.app.config.field import Role
from thinwire.app.config.given import Given

RANK = 16  # of the adapters of ``finetune``
_TIMEOUT_S = 600.0  # long enough for a machine to boot and join again


@dataclasses.dataclass(frozen=True)
class _Choice:
    ROLE: ClassVar[Role]

    @classmethod
    def _map_names(cls) -> dict[str, str]:
        """Return the name of the setting that each field stands for."""
        return {name.rpartition(".")[2]: name for name in by_name.list_names(cls.ROLE)}

    @classmethod
    def from_settings(cls, settings: Mapping[str, Any]) -> Self:
        """Return the choices that settings by name have made."""
        return cls().defer_to(settings)

    @property
    def settings(self) -> dict[str, Any]:
        """The settings that are not open, by their dotted names, in the order of the fields."""
        names = self._map_names()
        fields = (field.name for field in dataclasses.fields(self) if field.name in names)
        values = {names[field]: getattr(self, field) for field in fields}
        return {name: value for name, value in values.items() if value is not None}

    def fill(self, given: Mapping[str, Any], **defaults: Any) -> Self:
        """Return the choices with these values of fields, except where the user has given one."""
        names = self._map_names()
        values = {field: given.get(names[field], value) for field, value in defaults.items()}
        return replace(self, **values)

    def defer_to(self, settings: Mapping[str, Any]) -> Self:
        """Return the choices with the values of ``settings`` wherever those have one."""
        return self.fill(settings, **{field: getattr(self, field) for field in self._map_names()})


@dataclasses.dataclass(frozen=True)
class Recipe(_Choice):
    """The choices that decide a run's result. They are made once, before its first step.

    Attributes:
        others: Plain settings by name: a command's own defaults, or all of a run that has begun.
        prefers_bf16: Whether an open dtype is bfloat16 if 16 bits are faster on the devices.
        fewer_targets: The ``targets`` to take if adapters on a model's experts are too large.
        samples: The number of training samples, if a deep pipeline may still enlarge the batch.
        reasons: The lines that explain the choices.
    """

    ROLE = Role.RECIPE

    dtype: str | None = None
    precision: str | None = None
    rank: int | None = None
    alpha: float | None = None
    targets: str | None = None
    tokens: str | None = None
    context: int | None = None
    loss: str | None = None
    pack: bool | None = None
    validation: float | str | None = None
    accumulate: int | None = None
    batch: int | None = None
    epochs: int | None = None
    lr: float | None = None
    eval_steps: int | None = None
    load_best_model_at_end: bool | None = None
    save_best: bool | None = None

    others: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    prefers_bf16: bool = False
    fewer_targets: str | None = None
    samples: int | None = None
    reasons: Sequence[str] = ()

    @classmethod
    def from_config(cls, config: Config) -> Recipe:
        """Return the recipe of a run that has begun, which keeps the samples of each step."""
        values = by_name.to_values(config)
        sampling = ",".join(f"{share}:{count}" for share, count in config.sampled_replicas)
        values |= {"parallel.sampling": sampling, "parallel.elastic": False}
        # A setting that is none must stay so, whatever an earlier command has given.
        return cls(others=by_name.select(values, ~Role.ARRANGEMENT)).defer_to(values)

    def add_reason(self, line: str) -> Recipe:
        """Return the recipe with one more line that explains it."""
        return replace(self, reasons=[*self.reasons, line])

    def reduce_targets(self) -> Recipe:
        """Return the recipe with adapters on ``fewer_targets``."""
        return replace(self, targets=self.fewer_targets, fewer_targets=None)

    def apply_accumulation(self, config: Config) -> Recipe:
        """Return the recipe for micro-batches that a search has counted for the whole step."""
        if self.accumulate is None:
            return self
        return replace(self, accumulate=1, batch=config.train.batch)


@dataclasses.dataclass(frozen=True)
class Arrangement(_Choice):
    """The choices that suit a run's machines. They are made again when the machines change.

    Attributes:
        order: The numbers of the machines that take part, in the order of training.
    """

    ROLE = Role.ARRANGEMENT

    machines: int | None = None
    address: str | None = None
    nproc: int | None = None
    nprocs: str | None = None
    transport: str | None = None
    inprocess: bool | None = None
    microbatches: int | None = None
    microbatch_tokens: int | None = None
    recompute: bool | None = None
    recompute_above: str | None = None
    offload_embeddings: bool | None = None
    schedule: str | None = None
    ahead: int | None = None
    first_ahead: int | None = None
    pipeline: int | None = None
    tensor: int | None = None
    stages: int | None = None
    stages_per_rank: int | None = None
    cuts: str | None = None
    forward: str | None = None
    backward: str | None = None
    edges: str | None = None
    data: int | None = None
    gradients: str | None = None
    shares: str | None = None
    sync_every: int | None = None
    sync_seconds: float | str | None = None
    overlap: int | None = None
    fragments: int | None = None
    keep_going: bool | None = None

    order: Sequence[int] = ()

    @classmethod
    def for_machines(cls, given: Given, machines: int | None) -> Arrangement:
        """Return what is fixed of a new run that so many ``machines`` join, or of a local one."""
        address = JOINED if machines else None
        return replace(cls.from_settings(given), machines=machines, address=address)

    @property
    def processes(self) -> tuple[int, ...]:
        """The number of processes on each machine, or nothing if that is open."""
        return parse_counts(self.nprocs, "nprocs") if self.nprocs else ()

    def select(self, role: Role) -> Arrangement:
        """Return the arrangement in which only the choices of ``role`` are made."""
        return Arrangement.from_settings(by_name.select(self.settings, role))

    def place_on(self, processes: Mapping[int, int]) -> Arrangement:
        """Return the arrangement with so many ``processes`` on the machines of these numbers."""
        nprocs = ",".join(map(str, processes.values()))
        return replace(self, machines=len(processes), nprocs=nprocs, order=[*processes])

    def for_survey(self, has_begun: bool) -> Arrangement:
        """Return the arrangement in which the machines are measured, with a process on each."""
        if not has_begun:
            survey = self.select(Role.MEETING | Role.MEMORY | Role.CODECS)
            return replace(survey, nproc=1, microbatches=None, microbatch_tokens=None)
        # The coordinator does not resolve these settings. Any model allows replicas of one stage.
        survey = self.select(Role.MEETING | Role.MEMORY | Role.TRAFFIC)
        survey = replace(survey, nproc=1, data=self.machines, schedule="LoopedBFS")
        return replace(survey, stages=1, stages_per_rank=1)

    def for_inference(self) -> Arrangement:
        """Return one replica with the same stages and codecs, whose processes are open."""
        replica = self.select(Role.MEMORY | Role.CODECS | Role.EXCHANGE)
        return replace(replica, stages=self.stages, cuts=self.cuts, edges=self.edges)


def compose(
    given: Given, recipe: Recipe | None = None, arrangement: Arrangement | None = None
) -> Config:
    """Return the settings of a run, for ``resolve`` to complete.

    An ``arrangement`` replaces all given settings of its roles, also those that it leaves open.
    """
    values = dict(given)
    if recipe is not None:
        values |= {**recipe.others, **recipe.settings}
    if arrangement is None:
        return by_name.build(values, given)
    values = by_name.select(values, ~Role.ARRANGEMENT) | arrangement.settings
    # Of this setting alone, none is a value instead of a gap.
    if given.get("pipeline.microbatch_tokens", 0) is None:
        values["pipeline.microbatch_tokens"] = None
    if arrangement.address == JOINED:
        timeout = values.setdefault("pipeline.deadline", _TIMEOUT_S)
        values.setdefault("pipeline.first_deadline", max(timeout, _TIMEOUT_S))
        if values.get("data.own"):
            values.setdefault("parallel.data", arrangement.machines)
            # References are activations, from which samples could be recovered.
            values.setdefault("checkpoint.copy_references", "never")
    return by_name.build(values, given)

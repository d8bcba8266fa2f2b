"""Estimate the memory of each process before the model is loaded, and refuse runs that can't
fit."""

from __future__ import annotations

import collections
import dataclasses
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, nn

import thinwire as tw
from thinwire import devices, optimizers
from thinwire.console.words import listed
from thinwire.pipeline.ahead_schedule import AHEAD, USUAL_DEPTH, in_flight
from thinwire.ranks import gather_json
from thinwire.resolving.device import precision_on
from thinwire.settings.config import Config, ConfigError
from thinwire.tasks.base import Model
from thinwire.tasks.batches import Samples
from thinwire.tasks.memory import physical_memory, resident_memory
from thinwire.tasks.registry import task_of
from thinwire.units import bytes_text

#: The share of the estimated activations that a refusal counts on; the other parts are exact.
_SURE = 0.7
_LOOKED_AT = 32  # samples, of which the longest stands for all
_ADAM = 8  # bytes of state for a parameter


@dataclasses.dataclass(frozen=True)
class Need:
    """The bytes that one process needs on its device."""

    weights: int
    gradients: int
    optimizer: int
    activations: int = 0

    @property
    def total(self) -> int:
        return sum(dataclasses.astuple(self))

    def __add__(self, other: Need) -> Need:
        return Need(*map(sum, zip(*map(dataclasses.astuple, (self, other)), strict=True)))

    def __str__(self) -> str:
        names = "weights", "gradients", "optimizer state", "activations"
        sizes = zip(names, dataclasses.astuple(self), strict=True)
        parts = ", ".join(f"{name} {bytes_text(size)}" for name, size in sizes if size)
        return f"{bytes_text(self.total)} ({parts})"


def need_of(
    config: Config, model: Model, position: int, device: torch.device, tokens: int
) -> Need | None:
    """Estimate the memory of the process at ``position`` in its pipeline, for samples of length
    ``tokens``. Returns None for a kind of model that has no estimate."""
    stages = _stages(config, position)
    if (sizes := model.weight_bytes(stages)) is None:
        return None
    weights, trained = sizes
    is_mixed, rows = precision_on(device, config) in ("bf16", "fp16"), config.microbatch_rows
    is_offloaded = config.train.offload and device.type not in ("cpu", "mps")
    found = {stage: model.activations(stage, rows, tokens, is_mixed) for stage in stages if tokens}
    activations = max((one.passing for one in found.values()), default=0)
    for stage, one in found.items():
        activations += (one.boundary + one.held * (not is_offloaded)) * _in_flight(config, stage)
    return Need(weights, 4 * trained, round(_state_bytes(config) * trained), round(activations))


def _stages(config: Config, position: int) -> list[int]:
    return tw.stages_of_rank(config.pipeline.schedule, position, config.ranks, config.num_stages)


def _in_flight(config: Config, stage: int) -> int:
    """Return how many micro-batches a stage holds at once."""
    pipeline, stages = config.pipeline, config.num_stages
    if pipeline.schedule in ("GPipe", "LoopedBFS"):
        return pipeline.microbatches
    if stages > config.ranks:
        return min(pipeline.microbatches, 2 * config.ranks - (config.ranks == 1))
    depth = 1 if pipeline.schedule == "1F1B" else USUAL_DEPTH
    depth = pipeline.ahead or depth if pipeline.schedule == AHEAD else depth
    return in_flight(depth, stage, stages, pipeline.microbatches)


def _state_bytes(config: Config) -> float:
    """Return the optimizer's bytes for a parameter, by one step on a small matrix."""
    spec = optimizers.optimizer(config.train.optimizer)
    if spec.exchanges or spec.takes_closures:
        return _ADAM
    matrix = nn.Parameter(torch.ones(256, 256))
    matrix.grad = torch.ones_like(matrix)
    optimizer = spec.over([matrix], config.train.lr, seed=config.train.seed)
    with torch.random.fork_rng(devices=[]):
        optimizer.step()
    state = [x for x in optimizer.state[matrix].values() if isinstance(x, Tensor) and x.dim()]
    return sum(x.nbytes for x in state) / matrix.numel()


def _checked(config: Config, model: Model, ranks: Sequence[int], tokens: int) -> dict[int, Need]:
    """Return the needs of ``ranks``, the processes of this machine in their order.

    Raises:
        ConfigError: A device cannot hold its processes.
    """
    needs: dict[int, Need] = {}
    sharing: dict[torch.device, list[int]] = collections.defaultdict(list)
    for local_rank, rank in enumerate(ranks):
        device = devices.choose(config.device, local_rank)
        if need := need_of(config, model, _position(config, rank), device, tokens):
            needs[rank] = need
            sharing[device].append(rank)
    for device, own in sharing.items():
        first, *others = (needs[rank] for rank in own)
        need, capacity = sum(others, first), _capacity(device)
        is_checked = config.train.check_memory
        if is_checked and capacity and need.total - (1 - _SURE) * need.activations > capacity:
            stages = sorted(s for rank in own for s in _stages(config, _position(config, rank)))
            raise ConfigError(
                f"the run does not fit: {_named(stages)} of {config.model.path} would take "
                f"{'about' if tokens else 'at least'} {need} {_where(device)}, which has "
                f"{bytes_text(capacity)}; {_advice(config, need, capacity)} (to try it anyway: "
                "--train.check-memory false)"
            )
    return needs


def _position(config: Config, rank: int) -> int:
    return rank // config.parallel.tensor % config.ranks


def _capacity(device: torch.device) -> int | None:
    return physical_memory() if device.type == "cpu" else devices.capacity(device)


def _named(stages: Sequence[int]) -> str:
    return f"stage{'s' * (len(stages) > 1)} {listed([*map(str, stages)])}"


def _where(device: torch.device) -> str:
    return "in this machine's RAM" if device.type == "cpu" else f"on {device}"


def _advice(config: Config, need: Need, capacity: int) -> str:
    """Name the settings that make the largest parts of ``need`` smaller."""
    train, pipeline, options = config.train, config.pipeline, []
    if config.lora.rank is None:
        options.append("train adapters with --lora.rank 8 --model.dtype nf4")
    elif config.model.dtype != "nf4":
        options.append("set --model.dtype nf4")
    options += ["set --train.recompute"] * (not train.recompute and not train.offload)
    if need.total - need.activations < capacity:
        is_deep = pipeline.schedule == AHEAD and pipeline.ahead != 1 and pipeline.microbatches > 2
        options += ["set --pipeline.ahead 1"] * is_deep
        options += ["raise --pipeline.microbatches"] * (config.microbatch_rows > 1)
        options.append("lower --model.context")
    return f"{', '.join(options)}{', or ' * bool(options)}spread the model over more machines"


def check_early(config: Config) -> str | None:
    """Refuse a run that cannot fit before its data and weights are read.

    Returns:
        The estimate for this machine, if the model is known without the data.
    """
    if (model := task_of(config).early_model(config)) is None:
        return None
    tokens = model.inputs(1).shape[1] if config.data.pack else 0  # Packed samples are full.
    needs = _checked(config, model, range(config.nproc or 1), tokens)
    return "; ".join(_line(config, rank, rank, need) for rank, need in needs.items())


def _line(config: Config, rank: int, local_rank: int, need: Need) -> str:
    device = devices.choose(config.device, local_rank)
    stages, capacity = _named(_stages(config, _position(config, rank))), _capacity(device)
    line = f"memory of {stages}: about {need} {_where(device)}"
    line += f", which has {bytes_text(capacity)}" if capacity else ""
    if capacity and need.total > capacity:
        line += f" (it may not fit; {_advice(config, need, capacity)})"
    return line


def announced(
    config: Config,
    ranks: range,
    rank: int,
    say: Callable[[str], None],
    model: Model,
    samples: Samples,
    kept: int,
) -> Need | None:
    """Check this machine, and describe the needs of all ranks (collective).

    Args:
        config: The run's settings.
        ranks: The ranks on this machine.
        rank: The rank of this process, whose need is returned.
        say: Called with each line.
        model: The run's model, which is not loaded yet.
        samples: The training samples.
        kept: The bytes of this rank's references in RAM.
    """
    if model.weight_bytes([]) is None:
        return None
    some = samples.batch(torch.arange(min(len(samples), _LOOKED_AT))).inputs
    need = _checked(config, model, ranks, 0 if some.is_floating_point() else some.shape[1])[rank]
    line = _line(config, rank, ranks.index(rank), need)
    line += f"; {bytes_text(kept)} of references in RAM" if kept else ""
    for text in dict.fromkeys(gather_json(line)):
        say(text)
    return need


def facts(need: Need | None, device: torch.device) -> list[dict[str, Any]]:
    """Return each rank's device, its estimate and its peaks, for the summary (collective)."""
    memory = devices.memory(device)
    own = {
        "device": str(device),
        "estimate": need and dataclasses.asdict(need),
        "device_peak": memory and memory.peak,
        "ram_peak": resident_memory()[1],
    }
    return gather_json(own)

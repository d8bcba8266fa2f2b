"""Estimate the memory of each process before the model is loaded, and refuse runs that can't
fit."""

from __future__ import annotations

import collections
import dataclasses
import functools
import math
import operator
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from thinwire import optim
from thinwire.app.config.config import Config
from thinwire.app.planning.arithmetic import Arithmetic, resolve_arithmetic
from thinwire.app.planning.waiting import wait_for_all_ranks
from thinwire.app.tasks.base import (
    ActivationBytes,
    MicrobatchSpec,
    Model,
    find_pipeline_rank,
    find_row_tie,
    list_stages,
)
from thinwire.app.tasks.batches import SampleLengths, Samples
from thinwire.app.tasks.microbatches import Microbatching, estimate_run_lengths
from thinwire.app.tasks.registry import task_of
from thinwire.models.flattening.mixers import MAX_MIXER_FACTOR
from thinwire.models.packing import MAX_PADDING
from thinwire.pipeline.ahead_schedule import AHEAD, USUAL_DEPTH, count_held
from thinwire.ranks import gather_json
from thinwire.utils import devices
from thinwire.utils.console.errors import DoesNotFitError
from thinwire.utils.console.words import Detail, listed
from thinwire.utils.ram import physical_memory, resident_memory
from thinwire.utils.units import bytes_text

#: The share of the estimated activations that a refusal counts on; the other parts are exact. They
#: are estimated for the worst micro-batch, which a run may never meet.
_CERTAIN_SHARE = 0.7
#: The allocator of a CPU holds about this share of the activations again, as measured on Linux. It
#: gives large tensors back at once, so that this does not grow without end. In bfloat16 on texts
#: of many lengths it is too low: SmolLM2-135M took 2.6 GB after 70 steps, for an estimate of 2.0.
_CPU_SLACK = 0.95
_MAX_CPU_SLACK = 2e9
#: Without expandable segments, gaps that CUDA's allocator can't give back take this share of the
#: activations again. It is an assumption; the rest of its cache is freed when memory is short.
_CUDA_SLACK = 0.3
_ADAM_BYTES = 8  # bytes of state for a parameter


@dataclasses.dataclass(frozen=True)
class MemoryNeed:
    """The bytes that one process needs on its device.

    ``runtime`` is the reserve of its allocator, and on a CPU also its libraries.
    """

    weights: int
    gradients: int
    optimizer: int
    activations: int = 0
    runtime: int = 0

    @property
    def total(self) -> int:
        return self.weights + self.gradients + self.optimizer + self.activations + self.runtime

    def __add__(self, other: MemoryNeed) -> MemoryNeed:
        pairs = zip(dataclasses.astuple(self), dataclasses.astuple(other), strict=True)
        return MemoryNeed(*(left + right for left, right in pairs))

    def __str__(self) -> str:
        names = "weights", "gradients", "optimizer state", "activations", "reserve"
        sizes = zip(names, dataclasses.astuple(self), strict=True)
        parts = ", ".join(f"{name} {bytes_text(size)}" for name, size in sizes if size)
        return f"{bytes_text(self.total)} ({parts})"


class RankMemoryModel(NamedTuple):
    """How a rank computes, in a run or in an arrangement that the planner considers.

    Attributes:
        threshold: The tokens of a micro-batch above which it checkpoints activations, or None.
        math_attention: The dtypes, by name, in which its device has no fused attention kernel.
    """

    microbatching: Microbatching
    schedule: str
    ahead: int | None
    threshold: int | None
    offloads: bool
    device_type: str
    arithmetic: Arithmetic
    math_attention: tuple[str, ...]
    has_fixed_segments: bool

    def estimate_need(
        self,
        sizes: tuple[float, int],
        state: float,
        extent: SampleLengths,
        stages: Mapping[int, Callable[[MicrobatchSpec], ActivationBytes]],
        borrowed: int = 0,
    ) -> MemoryNeed:
        """Add up the memory, given a function for the activations of each of its ``stages``.

        ``sizes`` are the bytes of its weights and the number of its trainable parameters. Of
        these, the ``borrowed`` ones of a tied embedding have a gradient, but no optimizer state.
        """
        load = MicrobatchSpec(
            1,
            extent.longest,
            self.arithmetic.is_mixed,
            converted_to=self.arithmetic.converted_to,
            trained=extent.most_trained,
            is_on_cpu=self.device_type == "cpu",
            math_attention=self.math_attention,
            max_tokens=self.microbatching.tokens,
        )
        microbatching = self.microbatching
        in_stages = []
        for stage, activations in stages.items():
            count = max_in_flight(self.schedule, self.ahead, stage, microbatching)
            widths = microbatching.max_microbatch_rows(extent, count, spreads=bool(self.threshold))
            loads = [
                _fill_with_texts(load._replace(rows=rows), microbatching, extent) for rows in widths
            ]
            if extent.branches:
                loads = [_add_branches(variant, extent) for variant in loads]
            estimates = [self._estimate_microbatch(activations, variant) for variant in loads]
            held, boundary, transient = zip(*estimates, strict=True)
            # A stage between two others keeps both its input and its output.
            ends = 2 if 0 < stage < microbatching.stages - 1 else 1
            mean = ActivationBytes(
                sum(held) / len(loads), ends * sum(boundary) / len(loads), max(transient)
            )
            in_stages.append((mean, len(loads)))
        need = sum_memory(
            *sizes, state, in_stages, self.device_type, self.offloads, self.has_fixed_segments
        )
        return dataclasses.replace(need, optimizer=need.optimizer - round(state * borrowed))

    def _estimate_microbatch(
        self, activations: Callable[[MicrobatchSpec], ActivationBytes], load: MicrobatchSpec
    ) -> ActivationBytes:
        if self.threshold == 0:
            return activations(load._replace(recomputes=True))
        plain = activations(load)
        tokens = load.rows * load.positions
        if self.threshold is None or tokens <= self.threshold:
            return plain
        share = self.threshold / tokens  # of the blocks
        checkpointed = activations(load._replace(recomputes=True))
        held = share * plain.held + (1 - share) * checkpointed.held
        # The kept blocks are freed before the first of the others is recomputed. Their number is
        # rounded down, perhaps to none, so the inputs of all blocks may still be held then.
        recomputing = checkpointed.held + checkpointed.transient
        transient = max(plain.transient, recomputing - held)
        return ActivationBytes(held, plain.boundary, transient)


def _fill_with_texts(
    load: MicrobatchSpec, microbatching: Microbatching, extent: SampleLengths
) -> MicrobatchSpec:
    """Return a micro-batch with the worst case of the texts that may have its tokens."""
    if not extent.lengths:  # All micro-batches are padded to the width of their batch.
        return load._replace(is_uneven=extent.valid < 1)
    own_tokens = map(operator.sub, extent.lengths, map(len, extent.prefixes))
    shortest = max(1, min(own_tokens, default=extent.lengths[0]))
    tokens = load.rows * extent.longest
    if microbatching.tokens is None:
        most_texts = math.ceil(microbatching.share / microbatching.num_microbatches)
        together = tokens
    else:
        most_texts = microbatching.max_samples
        together = min(tokens, microbatching.tokens + extent.longest_prefix)
    # The first text brings the prefix, and the others only their own tokens.
    texts = min(most_texts, 1 + int((together - extent.lengths[0]) / shortest))
    # A long text has a micro-batch to itself, and may need more than any short ones together.
    if texts <= 1 or MAX_MIXER_FACTOR * together <= tokens:
        return load
    prefix = extent.longest_prefix
    padded = texts * extent.longest
    if microbatching.tokens is not None:  # It limits the padding of the texts' own tokens too.
        limit = microbatching.max_group_tokens(extent, most_texts)
        padded = min(padded, limit + prefix + texts * prefix)
    # The models that pack are strictly causal, and need no mask for a little padding.
    tolerated = MAX_PADDING if microbatching.packs else 1
    is_uneven = extent.longest > tolerated * shortest
    return load._replace(texts=texts, is_uneven=is_uneven, spread=padded / tokens, prefix=prefix)


def _add_branches(load: MicrobatchSpec, extent: SampleLengths) -> MicrobatchSpec:
    """Return a micro-batch whose samples all branch as often as any does."""
    return load._replace(
        texts=load.texts + math.ceil(extent.branches * load.rows * extent.longest),
        is_uneven=True,
        spread=load.spread * extent.spread,
        prefix=extent.longest,
    )


def estimate_need(
    config: Config,
    model: Model,
    position: int,
    device: torch.device,
    extent: SampleLengths,
    replica: int = 0,
    is_own_device: bool = False,
) -> MemoryNeed | None:
    """Estimate the memory at a ``position`` in a replica; None if the model has no estimate.

    A process tries only its own device, since a context on another would take memory there. Other
    devices are taken to have fused attention, and the dtype that their generation suggests.
    """
    stages = list_stages(config, position)
    sizes = model.estimate_weight_size(stages)
    if sizes is None:
        return None
    process = RankMemoryModel(
        Microbatching.from_config(config, model, replica),
        config.pipeline.schedule,
        config.pipeline.depth,
        config.recompute_above(replica * config.ranks + position),
        config.train.offload,
        device.type,
        resolve_arithmetic(config, device, may_time=is_own_device),
        model.math_attention_dtypes(device) if is_own_device else (),
        devices.has_fixed_segments(device),
    )
    activations = {}
    if extent.longest:  # Before the data is read, the size of a micro-batch may be unknown.
        activations = {
            stage: functools.partial(model.estimate_activations, stage) for stage in stages
        }
    tie = find_row_tie(config, model.ties)
    borrowed = math.prod(tie.shape) if tie is not None and tie.is_borrowed_by(stages) else 0
    return process.estimate_need(sizes, optimizer_bytes(config), extent, activations, borrowed)


def describe_microbatch(
    config: Config, model: Model, rows: int, positions: int, device: torch.device
) -> MicrobatchSpec:
    """Return a micro-batch as a device of this process computes it."""
    arithmetic = resolve_arithmetic(config, device)
    return MicrobatchSpec(
        rows,
        positions,
        arithmetic.is_mixed,
        is_on_cpu=device.type == "cpu",
        math_attention=model.math_attention_dtypes(device),
        converted_to=arithmetic.converted_to,
        max_tokens=config.pipeline.microbatch_tokens,
    )


def measure_ratios(
    config: Config, model: Model, stages: Sequence[int], positions: int, device: torch.device
) -> Mapping[str, tuple[float, float]]:
    """Return the result of ``Model.measure_activations``, for samples of ``positions`` tokens."""
    # A CPU runs the code that was counted, and MPS records no peak.
    if device.type in ("cpu", "mps") or not positions:
        return {}
    load = describe_microbatch(config, model, 1, positions, device)
    if load.converted_to:  # The trial would compute in bfloat16, with other kernels.
        return {}
    return model.measure_activations(stages, load, device)


def sum_memory(
    weights: float,
    trained: int,
    state: float,
    stages: Sequence[tuple[ActivationBytes, int]],
    device_type: str,
    offloads: bool,
    has_fixed_segments: bool = False,
) -> MemoryNeed:
    """Return the need of a process.

    Args:
        weights: The bytes of its weights.
        trained: The number of its trainable parameters.
        state: The optimizer's bytes for each of those.
        stages: A micro-batch in each of its stages, and how many of them the stage holds at once.
        device_type: The type of its device.
        offloads: Whether an accelerator keeps the inputs of blocks in RAM.
        has_fixed_segments: Whether it is a CUDA device without expandable segments.
    """
    is_held = not offloads or device_type in ("cpu", "mps")
    activations = max((size.transient for size, _ in stages), default=0)
    activations += sum(
        (size.boundary + (size.held if is_held else 0)) * count for size, count in stages
    )
    if stages and state and device_type not in ("cpu", "mps"):
        activations = max(activations, 4 * trained)  # Adam updates all parameters at once there.
    unused = min(_CPU_SLACK * activations, _MAX_CPU_SLACK) if device_type == "cpu" else 0
    if has_fixed_segments:
        unused = _CUDA_SLACK * activations
    return MemoryNeed(
        round(weights), 4 * trained, round(state * trained), round(activations), round(unused)
    )


def max_in_flight(
    schedule: str, ahead: int | None, stage: int, microbatching: Microbatching
) -> int:
    """Return how many micro-batches a stage holds at once."""
    ranks = microbatching.ranks
    stages = microbatching.stages
    microbatches = microbatching.max_microbatches
    if schedule in ("GPipe", "LoopedBFS"):
        return microbatches
    if stages > ranks:
        return min(microbatches, 1 if ranks == 1 else 2 * ranks)
    depth = 1 if schedule == "1F1B" else USUAL_DEPTH
    return count_held(ahead or depth, stage, stages, microbatches)


def optimizer_bytes(config: Config) -> float:
    """Return the optimizer's bytes for a parameter, by one step on a small matrix."""
    spec = optim.optimizer(config.train.optimizer)
    if spec.exchanges or spec.takes_closures:
        return _ADAM_BYTES
    matrix = nn.Parameter(torch.ones(256, 256))
    matrix.grad = torch.ones_like(matrix)
    optimizer = spec.over([matrix], config.train.lr, seed=config.train.seed)
    with torch.random.fork_rng(devices=[]):
        optimizer.step()
    state = [x for x in optimizer.state[matrix].values() if isinstance(x, Tensor) and x.dim()]
    return sum(x.nbytes for x in state) / matrix.numel()


def _check_memory(
    config: Config,
    model: Model,
    ranks: Sequence[int],
    extent: SampleLengths,
    own_device: torch.device | None = None,
) -> dict[int, MemoryNeed]:
    """Return the needs of ``ranks``, the processes of this machine in their order.

    Nothing is computed on any device but ``own_device``.

    Raises:
        ConfigError: A device cannot hold its processes.
    """
    needs: dict[int, MemoryNeed] = {}
    sharing: dict[torch.device, list[int]] = collections.defaultdict(list)
    for local_rank, rank in enumerate(ranks):
        device = devices.choose(config.device, local_rank)
        position = find_pipeline_rank(config, rank)
        replica = rank // config.parallel.tensor // config.ranks
        need = estimate_need(config, model, position, device, extent, replica, device == own_device)
        if need is not None:
            needs[rank] = need
            sharing[device].append(rank)
    for device, members in sharing.items():
        first, *others = (needs[rank] for rank in members)
        need = sum(others, first)
        capacity = device_capacity(device)
        surely_needed = need.total - need.runtime - (1 - _CERTAIN_SHARE) * need.activations
        if config.train.check_memory and capacity and surely_needed > capacity:
            positions = (find_pipeline_rank(config, rank) for rank in members)
            stages = sorted(s for position in positions for s in list_stages(config, position))
            advice = _suggest_memory_savings(config, need, capacity)
            raise DoesNotFitError(
                f"the run does not fit: {_format_stages(stages)} of {config.model.path} would take "
                f"{'about' if extent.longest else 'at least'} {need} {_format_location(device)}, "
                f"which has {bytes_text(capacity)}",
                f"{advice} (to try it anyway: --train.check-memory false)",
            )
    _check_tables_fit_ram(config, model, ranks)
    return needs


def _count_tables_in_ram(config: Config, model: Model, rank: int) -> int:
    """Return the bytes of the embedding tables that a rank keeps in RAM, beside its device."""
    if not (config.train.offload_embeddings and devices.has_own_memory(config.device)):
        return 0
    return model.estimate_table_size(list_stages(config, find_pipeline_rank(config, rank)))


def _check_tables_fit_ram(config: Config, model: Model, ranks: Sequence[int]) -> None:
    tables = sum(_count_tables_in_ram(config, model, rank) for rank in ranks)
    capacity = physical_memory()
    if config.train.check_memory and capacity and tables > capacity:
        raise DoesNotFitError(
            f"the run does not fit: the embeddings of {config.model.path} would take "
            f"{bytes_text(tables)} in this machine's RAM, which has {bytes_text(capacity)}",
            "set --train.offload-embeddings false, or spread the model over more machines",
        )


def device_capacity(device: torch.device) -> int | None:
    return physical_memory() if device.type == "cpu" else devices.capacity(device)


def _format_stages(stages: Sequence[int]) -> str:
    noun = "stages" if len(stages) > 1 else "stage"
    return f"{noun} {listed([*map(str, stages)])}"


def _format_location(device: torch.device) -> str:
    return "in this machine's RAM" if device.type == "cpu" else f"on {device}"


def _suggest_memory_savings(config: Config, need: MemoryNeed, capacity: int) -> str:
    """Name the settings that make the largest parts of ``need`` smaller."""
    train = config.train
    pipeline = config.pipeline
    options = []
    if config.lora.rank is None:
        options.append("train adapters with --lora.rank 8 --model.dtype nf4")
    elif config.model.dtype != "nf4":
        options.append("set --model.dtype nf4")
    # Adapters matter where they, their gradients and their state take a good part of the memory.
    if config.lora.rank is not None and 2 * need.gradients + need.optimizer > capacity / 10:
        options.append("name fewer --lora.targets")
    if not train.recompute and not train.offload:
        options.append("set --train.recompute")
    # The following settings only reduce activations, which helps if all else fits.
    if need.total - need.runtime - need.activations < capacity:
        if pipeline.schedule == AHEAD and pipeline.depth != 1 and pipeline.microbatches > 2:
            options.append("set --pipeline.ahead 1")
        if pipeline.microbatch_tokens is not None:
            options.append("lower --pipeline.microbatch-tokens")
        elif config.microbatch_rows > 1:
            options.append("raise --pipeline.microbatches")
        options.append("lower --model.context")
    last = "spread the model over more machines"
    return f"{', '.join(options)}, or {last}" if options else last


def precheck_memory(config: Config) -> str | None:
    """Refuse a run that cannot fit before its data and weights are read.

    Returns:
        The estimate for this machine, if the model is known without the data.
    """
    model = task_of(config).build_model_before_data(config)
    if model is None:
        return None
    tokens = model.meta_input(1).shape[1] if config.data.pack else 0  # Packed samples are full.
    needs = _check_memory(config, model, config.get_ranks(0), SampleLengths(tokens))
    return "; ".join(_describe_memory(config, rank, rank, need) for rank, need in needs.items())


def _describe_memory(
    config: Config, rank: int, local_rank: int, need: MemoryNeed, libraries: int = 0
) -> str:
    device = devices.choose(config.device, local_rank)
    stages = _format_stages(list_stages(config, find_pipeline_rank(config, rank)))
    capacity = device_capacity(device)
    line = f"memory of {stages}: about {need}"
    if libraries:
        need = dataclasses.replace(need, runtime=need.runtime + libraries)
        line += f" and {bytes_text(libraries)} for the libraries, together {bytes_text(need.total)}"
    line += f" {_format_location(device)}"
    if capacity:
        line += f", which has {bytes_text(capacity)}"
    if capacity and need.total > capacity:
        return f"{line} (it may not fit; {_suggest_memory_savings(config, need, capacity)})"
    return Detail(line)


def check_and_log_memory(
    config: Config,
    ranks: range,
    rank: int,
    log: Callable[[str], None],
    model: Model,
    samples: Samples,
    ref_bytes: int,
) -> MemoryNeed | None:
    """Check this machine, and describe the needs of all ranks (collective).

    Args:
        config: The run's settings.
        ranks: The ranks on this machine.
        rank: The rank of this process, whose need is returned.
        log: Called with each line.
        model: The run's model, which is not loaded yet.
        samples: The training samples.
        ref_bytes: The bytes of this rank's references in RAM.
    """
    if model.estimate_weight_size([]) is None:
        return None
    current = devices.indexed(torch.device(devices.kind_of(config.device)))
    extent = estimate_run_lengths(config, samples, model)
    stages = [s for other in ranks for s in list_stages(config, find_pipeline_rank(config, other))]
    with wait_for_all_ranks(config.pipeline.first_deadline):  # Kernels may be compiled.
        model.correct_activations(measure_ratios(config, model, stages, extent.longest, current))
    need = _check_memory(config, model, ranks, extent, current)[rank]
    libraries = resident_memory()[0] if config.is_on_cpu else 0
    line = _describe_memory(config, rank, ranks.index(rank), need, libraries)
    is_detail = isinstance(line, Detail)  # Neither a longer line nor JSON keeps the mark.
    if tables := _count_tables_in_ram(config, model, rank):
        line += f"; {bytes_text(tables)} of embeddings in RAM"
    if ref_bytes:
        line += f"; {bytes_text(ref_bytes)} of references in RAM"
    for text, is_marked in dict(gather_json([line, is_detail])).items():
        log(Detail(text) if is_marked else text)
    return dataclasses.replace(need, runtime=need.runtime + libraries)


def gather_memory_stats(need: MemoryNeed | None, device: torch.device) -> list[dict[str, Any]]:
    """Return each rank's device, its estimate and its peaks, for the summary (collective)."""
    memory = devices.memory(device)
    stats = {
        "device": str(device),
        "estimate": need and dataclasses.asdict(need),
        "device_peak": memory and memory.peak,
        "ram_peak": resident_memory()[1],
    }
    return gather_json(stats)

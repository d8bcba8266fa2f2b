"""Times the blocks of a model on a device, in a few seconds and without its weights.

One block stands for all that are alike. The kinds of blocks are timed one after the other, some in
a single pass, so other work on a CPU would slow each by another factor. They are therefore compared
by their CPU time, and then all get the factor by which the whole measuring was slowed.
"""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import functools
import math
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch

from thinwire.app.config.config import Config
from thinwire.app.planning import precision
from thinwire.app.planning.estimate import memory
from thinwire.app.planning.estimate.work import BlockTiming, ModelWorkload, example_inputs
from thinwire.app.planning.measure.compute import average_timings, time_stage
from thinwire.app.planning.widening import upcast_if_slow
from thinwire.app.tasks import cuts
from thinwire.app.tasks.base import Model
from thinwire.utils import devices
from thinwire.utils.console.errors import ConfigError
from thinwire.utils.console.words import one_line
from thinwire.utils.weight_formats import FORMATS

_WINDOW_S = 0.8  # for one size of micro-batch in all blocks; several periods of a CPU quota
_MAX_PASS_S = 0.12  # for a pass of a block, beyond which no larger micro-batch is tried
_LARGE_BYTES = 300e6  # bytes of weights, beyond which a CPU times only the smallest block
_SHORT_TOKENS = 16  # A pass of so many tokens shows the seconds that any pass takes.
#: A trial repeats one shape. Texts of many lengths take so many times as long in bfloat16 on a CPU,
#: which compiles products for each new shape, and takes more pages from the system.
#: float32 gets no factor, though its plans tend to be a tenth too low for SmolLM2-135M, and were 17
#: to 30 % too low for a Llama of 8 million parameters in two stages on two cores.
_UNEVEN_FACTOR = 1.15
_UNFIT = BlockTiming((1e3, 1e3), (1e3, 1e3))


class _Clock:
    """Reads the CPU time of this thread on a CPU, and the real time on an accelerator."""

    def __init__(self, device: torch.device) -> None:
        self.read = time.thread_time if device.type == "cpu" else time.perf_counter
        self._read_s = 0.0
        self._real_s = 0.0

    @contextlib.contextmanager
    def compare(self) -> Iterator[None]:
        """Let the work in this block count for ``slowdown``."""
        self._read_s -= self.read()
        self._real_s -= time.perf_counter()
        yield
        self._read_s += self.read()
        self._real_s += time.perf_counter()

    @property
    def slowdown(self) -> float:
        """The real seconds that a second of this clock takes."""
        return self._real_s / self._read_s if self._read_s else 1.0


def time_blocks(
    config: Config, model: Model, work: ModelWorkload, device: torch.device, free: float
) -> list[BlockTiming]:
    """Return the times of each block on ``device``, which has ``free`` bytes for that.

    The other arguments are those of ``estimate_work`` and its results.
    """
    blocks = work.blocks
    last = len(blocks) - 1
    kinds = collections.defaultdict(list)
    for index, block in enumerate(blocks):
        entering = blocks[index - 1].shape if index else None
        kinds[entering, block.shape, block.weights, block.parameters].append(index)
    sizes = [block.weights + (4 + work.state) * block.parameters for block in blocks]
    smallest = min((alike[0] for alike in kinds.values()), key=sizes.__getitem__)
    limit = min(free / 2, _LARGE_BYTES if device.type == "cpu" else math.inf)
    if sizes[smallest] > free:
        return [_UNFIT] * len(blocks)
    times: dict[int, BlockTiming] = {}
    clock = _Clock(device)
    with upcast_if_slow(config) if device.type == "cpu" else contextlib.nullcontext():
        # The smallest block comes first, since the times of large ones are scaled from it.
        for first, *others in sorted(kinds.values(), key=lambda alike: smallest not in alike):
            if first == smallest or sizes[first] <= limit:
                window = _WINDOW_S * max(0.25, (1 + len(others)) / len(blocks))
                spare = free - sizes[first]
                timing = _time_block(config, model, work, first, device, spare, window, clock)
                if device.type != "cpu":  # A stage refers to itself, and would stay on the device.
                    devices.release_memory(device)
            elif first == last:
                # The head is multiplied only where there are targets.
                head = work.extent.trained * (sizes[last] / sizes[smallest] - 1)
                timing = times[smallest].scale(1 + head * _block_bits_ratio(config))
            elif first == 0:
                timing = times[smallest]  # An embedding is looked up, and not multiplied.
            else:
                timing = times[smallest].scale(sizes[first] / sizes[smallest])
            times |= dict.fromkeys((first, *others), timing)
    factor = clock.slowdown
    if device.type == "cpu" and config.model.dtype == "bfloat16" and work.extent.lengths:
        factor *= _UNEVEN_FACTOR
    return [times[index].scale(factor) for index in range(len(blocks))]


def _block_bits_ratio(config: Config) -> float:
    """Return the bits of a value in a block over those of a value in the head."""
    form = FORMATS.get(config.model.dtype)
    return form.bits / 16 if form else 1.0


def _time_block(
    config: Config,
    model: Model,
    work: ModelWorkload,
    index: int,
    device: torch.device,
    free: float,
    window: float,
    clock: _Clock,
) -> BlockTiming:
    """Time a block on a small and a large micro-batch, and fit a line through both times."""
    stage = model.build_dummy_stage(index, device)
    eager = dataclasses.replace(config, train=dataclasses.replace(config.train, compile=None))
    stage = precision.prepare_stage(stage, eager, device)
    model.reduce_memory([stage])
    model.wrap_stage(stage)
    block = work.blocks[index]
    usual = work.extent.usual
    trained = work.extent.trained
    time_once = functools.partial(
        time_stage, stage, trained=trained, warm_ups=0, runs=1, clock=clock.read
    )
    # These trials also warm the block up. Each is a number of samples, and the inputs for them.
    tried: list[tuple[float, list[torch.Tensor]]] = []
    is_large = block.weights > _LARGE_BYTES / 8 and device.type == "cpu"
    has_any_width = model.copy_for_length(_SHORT_TOKENS) is not model
    shortest = math.inf
    for rows, width in _iter_trial_shapes(work, has_any_width, is_large):
        load = memory.describe_microbatch(config, model, rows, width, device)
        if tried and sum(block.activations(load)) > free:
            break
        narrow = model.copy_for_length(width)
        inputs = example_inputs(narrow, index, config.num_stages, rows, device)
        tried.append((rows * width / usual if usual else rows, inputs))
        seconds = sum(time_once(inputs))
        # A head takes long even for a few tokens, and what each adds would be lost in the noise.
        if seconds > max(_MAX_PASS_S, 2 * shortest):
            break
        shortest = min(shortest, seconds)
    few, small_inputs = tried[0]
    many, large_inputs = tried[-1]
    with clock.compare():
        small = time_once(small_inputs, window=window)
        large = time_once(large_inputs, window=window)
    forward_fixed, forward_sample = _fit_linear_cost(few, small[0], many, large[0])
    backward_fixed, backward_sample = _fit_linear_cost(few, small[1], many, large[1])
    learned = [p for p in stage.parameters() if p.grad is not None]
    return BlockTiming(
        (forward_fixed, backward_fixed),
        (forward_sample, backward_sample),
        _time_optimizer_step(learned, device, window / 4, clock),
    )


def _fit_linear_cost(few: float, few_s: float, many: float, many_s: float) -> tuple[float, float]:
    """Return the fixed seconds of a pass and those of each sample, from the seconds of a pass with
    ``few`` and with ``many`` samples."""
    sample_s = many_s / many
    if many > few:
        # The limits keep noise from making samples free, or the fixed seconds negative.
        slope = (many_s - few_s) / (many - few)
        sample_s = min(max(slope, sample_s / 8), sample_s)
    return many_s - many * sample_s, sample_s


def _iter_trial_shapes(
    work: ModelWorkload, has_any_width: bool, is_slow: bool
) -> Iterator[tuple[int, int]]:
    """Yield the rows and the width of ever larger micro-batches, in small steps if ``is_slow``."""
    rows = work.least_rows
    widest = work.extent.usual
    if lengths := work.extent.lengths:
        # Attention takes longer for a token of a long text, and most tokens are in those.
        widest = min(sum(length**2 for length in lengths) // sum(lengths), work.extent.longest)
    width = _SHORT_TOKENS if has_any_width else widest
    while width < widest:
        yield rows, width
        width = 4 * width if is_slow else widest
    most = max(rows, work.batch * work.extent.usual // widest) if widest else work.batch
    while rows < most:
        yield rows, widest
        rows *= 4
    yield most, widest


def _time_optimizer_step(
    parameters: Sequence[torch.Tensor], device: torch.device, window: float, clock: _Clock
) -> float:
    """Return the mean seconds of AdamW's step, which is repeated for ``window`` seconds."""
    if not parameters:
        return 0.0
    optimizer = torch.optim.AdamW(parameters, 0.0)

    def step() -> tuple[float]:
        start = clock.read()
        optimizer.step()
        devices.synchronize(device)
        return (clock.read() - start,)

    step()  # The first step allocates the state.
    return average_timings(step, 1, window)[0]


def from_measurements(
    work: ModelWorkload, model: Model, replicas: int, measured: Mapping[str, Any]
) -> list[BlockTiming]:
    """Return the times of each block on the machine of rank 0, from those of the stages that
    ``thinwire doctor`` has measured. Raises ConfigError."""
    stages: dict[int, list[float]] = {}
    try:
        for rank in measured["ranks"]:
            for stage in rank["stages"]:
                times = stage["forward_s"], stage["backward_s"]
                if not all(0 <= seconds < math.inf for seconds in times):
                    raise ValueError("a stage takes no time")
                speed = rank["speed"] / measured["ranks"][0]["speed"] / stage["rows"]
                scaled = speed * times[0], speed * times[1], stage["parameters"]
                sums = stages.get(stage["stage"], [0.0] * 3)
                stages[stage["stage"]] = [
                    a + b / replicas for a, b in zip(sums, scaled, strict=True)
                ]
        parameters = sum(round(sums[2]) for sums in stages.values())
    except (ArithmeticError, LookupError, TypeError, ValueError) as error:
        raise ConfigError(
            f"--links: it lacks the stage times that thinwire doctor --json writes: "
            f"{type(error).__name__} {one_line(error)}"
        ) from None
    # A tied matrix counts at both of its ends.
    if not 0.5 < parameters / model.num_parameters < 2 or len(stages) > len(work.blocks):
        raise ConfigError(
            f"--links: {parameters:,} parameters were measured, but this run has "
            f"{model.num_parameters:,}: measure it with the same settings"
        )
    ends = cuts.even_stage_ends(len(work.blocks), len(stages))  # The blocks of a stage count alike.
    timings: list[BlockTiming] = []
    for number, stage_index in enumerate(sorted(stages)):
        forward, backward, _ = stages[stage_index]
        count = len(cuts.stage_blocks(ends, number))
        timings += [BlockTiming((0.0, 0.0), (forward, backward)).scale(1 / count)] * count
    return timings

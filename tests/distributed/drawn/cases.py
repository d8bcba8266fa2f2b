"""Draws a pipeline from a seed."""

import dataclasses
import itertools
import math
import random

import torch

from tests.distributed.own_pipelines import SCHEDULES, SINGLE, V_SHAPED

SIDES = ("positions", "targets", "rotary", "mask", "bias", "integers")
#: The least and the most bits that a value may take, without the headers.
FORWARD_BITS = {
    "int4": (4, 5),
    "int8": (8, 9),
    "delta(int4,first=int8)": (4, 9),
    None: (0, 6.5),  # the default, which has most for small messages
}
BACKWARD_BITS = {"int4": (4, 5), "int8": (8, 9), "tokenwise:6": (0, 6.5), None: (0, 6.5)}
_MAX_BYTES = 30_000_000
#: These limit the traffic of a case, so that a seed takes about three seconds.
_USUAL_BYTES = 64e6
_RARE_BYTES = 400e6
_MAX_MESSAGES = 1200


@dataclasses.dataclass(frozen=True)
class Schedule:
    """One of torch's schedules, for ``compress_pipeline``."""

    name: str
    is_interleaved: bool  # whether each rank has two stages
    has_static_shapes: bool
    evaluates_with_grad: bool


@dataclasses.dataclass(frozen=True)
class Loop:
    """A hand-written loop, for ``tw.Links``."""

    order: str
    is_interleaved: bool
    style: str  # the calls that send and receive
    receives: str  # when a receive that does not block is started
    activation: str  # the methods that are called on an activation before it is sent
    gradient: str  # the same for its gradient
    varies_lengths: bool
    sees_on_all_stages: bool
    passes_keywords: bool
    names_kinds: bool


@dataclasses.dataclass(frozen=True)
class Failure:
    how: str
    rank: int
    moment: float  # the share of the rank's forward passes, losses and backward passes before it
    has_raw_links: bool


@dataclasses.dataclass(frozen=True)
class Case:
    seed: int
    driver: Schedule | Loop
    ranks: int
    stages: int
    microbatches: int
    calls: tuple[str, ...]
    shape: tuple[int, int, int]  # rows, positions and width
    dtype: torch.dtype
    layout: str
    tensors: tuple[str, ...]  # the outputs of each stage but the last
    masked_value: float
    outlier_channel: int | None  # of the first token of each row
    is_frozen: bool
    forward: str | None
    backward: str | None
    hosts: str  # a letter for each rank
    exits_at_once: bool
    failure: Failure | None


def draw_case(seed):
    """Draw a driver and the size of a message, and then pipelines until one suits them."""
    draw = random.Random(seed)
    driver = _draw_schedule(draw) if draw.random() < 0.5 else _draw_loop(draw)
    nbytes = min(_draw_scale(draw, draw.choice([8, 256]), 1.5 * _MAX_BYTES), _MAX_BYTES)
    max_bytes = _RARE_BYTES if draw.random() < 0.05 else _USUAL_BYTES
    for attempt in itertools.count(1):
        if attempt % 500 == 0:  # Some schedules need too many messages for this size.
            nbytes //= 2
        case = _draw_pipeline(draw, seed, driver, nbytes)
        hops = len(case.calls) * case.microbatches * (case.stages - 1)
        traffic = hops * nbytes * (2 if "targets" in case.tensors else 1)
        is_quick = traffic <= max_bytes and hops * len(case.tensors) <= _MAX_MESSAGES
        if is_quick and _works_in_torch(case):
            break
    return case


def _draw_scale(draw, least, most):
    """Return an integer whose logarithm is uniform."""
    return round(least * (most / least) ** draw.random())


def _draw_pipeline(draw, seed, driver, nbytes):
    ranks = draw.randint(2, 4)
    calls = ["step", *draw.choices(["step", "eval"], k=draw.randint(0, 3))]
    draw.shuffle(calls)
    tensors = ["activation", *draw.sample(SIDES, draw.choice([0, 0, 1, 1, 2, 3, 6]))]
    draw.shuffle(tensors)
    dtype = draw.choice([torch.float32, torch.float32, torch.bfloat16])
    shape = _draw_shape(draw, nbytes // dtype.itemsize)
    # In a narrower activation, outliers would be as frequent as the values of a mask. In a row of
    # a few tokens, the codecs have no bytes to spare for one.
    has_outlier = shape[1] >= 8 and shape[2] >= 64 and draw.random() < 0.3
    # With as many rows as positions, one in the first or last channel can't be told from padding.
    channels = [7] * 3 if 0 <= shape[1] - shape[0] < 5 else [0, 7, -1]
    how = draw.choice(["kill", "close" if isinstance(driver, Loop) else "raise"])
    moment = draw.choice([0, draw.random(), draw.random(), draw.random()])
    failure = Failure(how, draw.randrange(ranks), moment, draw.random() < 0.3)
    return Case(
        seed=seed,
        driver=driver,
        ranks=ranks,
        stages=2 * ranks if driver.is_interleaved else ranks,
        microbatches=min(_draw_scale(draw, 1, 150), 100),
        calls=tuple(calls),
        shape=shape,
        dtype=dtype,
        layout=draw.choice(["rows", "positions", "tokens", "flat"]),
        tensors=tuple(tensors),
        masked_value=draw.choice([-1e4, -1e9, torch.finfo(dtype).min, -math.inf]),
        outlier_channel=draw.choice(channels) if has_outlier else None,
        is_frozen=draw.random() < 0.2,
        forward=draw.choice(list(FORWARD_BITS)),
        backward=draw.choice(list(BACKWARD_BITS)),
        hosts="".join(draw.choices(draw.choice(["A", "A", "AB"]), k=ranks)),
        exits_at_once=draw.random() < 0.3,
        failure=failure if draw.random() < 0.5 else None,
    )


def _draw_schedule(draw):
    name = draw.choice(SCHEDULES)
    return Schedule(
        name=name,
        is_interleaved=name not in SINGLE,
        has_static_shapes=draw.random() < 0.5,
        evaluates_with_grad=draw.random() < 0.3,
    )


def _draw_loop(draw):
    is_interleaved = draw.random() < 0.3
    order = draw.choice(["1F1B", "1F1B", "forward first", "backward reversed", "stage by stage"])
    style = draw.choice(["send and recv", "isend and recv", "isend and irecv", "batches"])
    holds_several = is_interleaved or order == "stage by stage"
    return Loop(
        order=order,
        is_interleaved=is_interleaved,
        style=style,
        receives=draw.choice(["at the start", "with the send", "when needed"]),
        activation=draw.choice(["", "detach", "clone", "detach clone", "detach flatten"]),
        gradient=draw.choice(["", "", "flatten", "clone"]),
        varies_lengths=draw.random() < 0.3,
        sees_on_all_stages=holds_several or draw.random() < 0.5,
        passes_keywords=draw.random() < 0.3,
        names_kinds=style != "batches" and draw.random() < 0.25,
    )


def _draw_shape(draw, values):
    width = min(draw.choice([16, 64, 96, 256]), max(values // 2, 1))
    tokens = max(values // width, 2)
    positions = draw.randint(2, min(tokens, 32))
    # A message of 30 MB has the rows and positions of a real one, in which a mask stays small.
    if tokens > 4096:
        positions = 128
        width = 1024
    return max(values // (positions * width), 1), positions, width


def _works_in_torch(case):
    name = case.driver.name if isinstance(case.driver, Schedule) else ""
    if name in V_SHAPED and "eval" in case.calls:  # Torch 2.13 fails an assertion of its own.
        return False
    # If these split the backward pass of a stage whose input needs no gradient, they skip it.
    if name in (*V_SHAPED, "InterleavedZeroBubble") and case.is_frozen:
        return False
    if name.startswith("Interleaved"):
        rounds = max(case.microbatches // case.ranks, 1)
        return case.microbatches % rounds == 0
    return name not in ("1F1B", "DualPipeV") or case.microbatches >= case.stages

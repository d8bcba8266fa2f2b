"""Draws a wrapper, an exchange and events from a seed."""

import dataclasses
import itertools
import math
import random

from tests.distributed.drawn_replicas.model import BLOCKS, LAYERS

#: How often each is drawn. The trainer is slow.
WRAPPERS = {"reducer": 4, "ddp": 4, "fsdp": 3, "hsdp": 3, "local": 7, "trainer": 2}
#: None is the wrapper's default. ``compress_fsdp`` takes only these.
DENSE = (None, "int8", "ef(int4:symmetric)", "ef(sign)", "ef(int8,residual=bf16)")
#: ``gravac`` and ``adaptive`` go by measured times, so their runs can't be repeated.
OF_GRADIENTS = (
    *DENSE,
    "topk:0.1/int8",
    "ef(topk:0.1)",
    "sidco:0.1",
    "dgc:0.1,warmup=4",
    "powersgd:2",
    "lgreco(ef(int4:symmetric),every=2)",
    "lgreco(powersgd:4,every=3)",
    "accordion(ef(topk:0.1),every=2)",
)
OF_PROGRESS = ("sparseloco", "sparseloco:0.1,decay=0.95")
GOSSIP = ("gossip(int8)", "choco(topk:0.2,gamma=0.3)", "powergossip:ring")


@dataclasses.dataclass
class Case:
    """A run. Steps count from 0, and each micro-batch of each rank has a number."""

    seed: int
    wrapper: str
    ranks: int
    steps: int
    width: int
    microbatches: int
    shards: int = 0  # of a replica; 0 without FSDP2
    nested: tuple = ()  # the submodules that are FSDP2's too
    expert_shards: int = 0  # 0 if the experts are on the mesh of the other parameters
    spec: str | None = None
    rounds: dict | None = None  # the arguments of local steps
    options: dict = dataclasses.field(default_factory=dict)  # further ones of thinwire's call
    ddp_options: dict | None = None
    defers: str | None = None  # what only the last micro-batch of a step does
    always_trained: str = ""  # Torch needs one such layer for a backward pass.
    frozen: list = dataclasses.field(default_factory=list)  # the names, by step
    unused: set = dataclasses.field(default_factory=set)  # micro-batches with their blocks
    reduces_unused: bool = False  # whether FSDP2 gives unused parameters a gradient of zero
    overflows: dict = dataclasses.field(default_factory=dict)  # where and what, by micro-batch
    resumed_step: int = 0
    frozen_at_resume: frozenset = frozenset()  # while the new objects are built
    checkpoint: str = "trainer"

    def list_batches(self, step, rank):
        first = step * self.microbatches
        return [(first + k) * self.ranks + rank for k in range(self.microbatches)]

    def is_skipped(self, step):
        return any(batch // (self.microbatches * self.ranks) == step for batch in self.overflows)

    def list_shards(self, rank, name=""):
        """Return the ranks that hold one copy of a parameter together with ``rank``."""
        if self.expert_shards and ".expert." in name:
            experts = self.ranks // self.expert_shards
            return list(range(rank % experts, self.ranks, experts))
        size = self.shards or 1
        first = rank - rank % size
        return list(range(first, first + size))

    def list_peers(self, rank, name):
        """Return the ranks over which each step averages a parameter's gradient."""
        if self.rounds or (self.expert_shards and ".expert." in name):
            return self.list_shards(rank, name)
        return list(range(self.ranks))


def draw_case(seed):
    draw = random.Random(seed)
    case = Case(
        seed,
        wrapper=draw.choices(list(WRAPPERS), list(WRAPPERS.values()))[0],
        ranks=draw.choice([2, 2, 3, 4]),
        steps=draw.randint(4, 7),
        width=draw.choice([9, 24, 33, 50]),
        microbatches=draw.choice([1, 1, 2, 3]),
    )
    _draw_mesh(draw, case)
    if case.wrapper == "local" or (case.wrapper == "trainer" and draw.random() < 0.6):
        _draw_rounds(draw, case)
    _draw_exchange(draw, case)
    _draw_accumulation(draw, case)
    _draw_frozen(draw, case)
    _draw_unused(draw, case)
    _draw_overflows(draw, case)
    if _has_ddp(case):
        _draw_ddp_options(draw, case)
    _draw_resume(draw, case)
    return case


def _has_ddp(case):
    return case.wrapper in ("ddp", "trainer") and not case.rounds


def _draw_mesh(draw, case):
    if case.wrapper == "fsdp":
        case.shards = case.ranks
    elif case.wrapper == "hsdp" or (case.wrapper in ("reducer", "local") and draw.random() < 0.45):
        case.ranks, case.shards = draw.choice([(4, 2), (4, 2), (4, 2), (2, 1), (3, 1)])
    else:
        return
    case.nested = tuple(name for name in (*BLOCKS, "head") if draw.random() < 0.5)
    if case.wrapper in ("fsdp", "hsdp") and draw.random() < 0.35:
        # FSDP2 refuses a second mesh that has the process group of the first.
        case.expert_shards = draw.choice([1, 2]) if case.ranks == 4 else 1


def _draw_rounds(draw, case):
    fragments = draw.choice([1, 1, 2, 3])
    interval = draw.randint(1, 3)
    case.rounds = {
        "every": interval * fragments,
        "fragments": fragments,
        "overlap": draw.randrange(interval),
    }
    case.rounds |= draw.choice([{}, {"lr": 1.0, "momentum": 0.0}, {"lr": 0.5, "momentum": 0.6}])
    case.steps += 2 * interval


def _draw_exchange(draw, case):
    specs = OF_GRADIENTS
    if case.wrapper in ("fsdp", "hsdp"):
        specs = DENSE
    elif case.wrapper == "local":
        specs += OF_PROGRESS + GOSSIP
    elif case.rounds:
        specs += OF_PROGRESS
    case.spec = "raw" if draw.random() < 0.3 else draw.choice(specs)
    if case.wrapper == "reducer" and draw.random() < 0.5:
        case.options["bucket"] = 600
    if specs == DENSE and case.spec != "raw" and draw.random() < 0.3:
        case.options["params"] = "bf16"


def _draw_accumulation(draw, case):
    choices = [None]
    if case.wrapper == "ddp" or case.shards:
        choices.append("gradient_sync")
    if case.wrapper == "hsdp":
        choices.append("all_reduce")
    if case.microbatches > 1:
        case.defers = draw.choice(choices)


def _draw_frozen(draw, case):
    case.always_trained = draw.choice([*(f"{block}.dense" for block in BLOCKS), "head"])
    layers = [layer for layer in LAYERS if layer != case.always_trained]

    def draw_names():
        layer = draw.choice(layers)
        kinds = draw.choice([("weight", "bias"), ("weight", "bias"), ("weight",), ("bias",)])
        return frozenset(f"{layer}.{kind}" for kind in kinds)

    at_first = frozenset().union(*(draw_names() for _ in range(draw.choice([0, 1, 2, 8]))))
    rate = draw.choice([0, 0.3, 0.6])
    case.frozen = [at_first]
    for _ in range(1, case.steps):
        frozen = case.frozen[-1]
        if draw.random() < rate:
            frozen |= draw_names()
        if draw.random() < rate:
            frozen = frozenset(name for name in sorted(frozen) if draw.random() < 0.5)
        if _has_ddp(case):  # It can't unfreeze these. ``check_refusal`` tries that at the end.
            frozen |= at_first
        case.frozen.append(frozen)


def _draw_unused(draw, case):
    rate = draw.choice([0, 0.3, 0.7])
    case.reduces_unused = case.shards > 0 and draw.random() < 0.3
    together = 1
    if case.shards and (not case.reduces_unused or _may_reorder_collectives(case)):
        # FSDP2 reduces a buffer of the gradients that exist, so its ranks must have the same ones.
        together = case.ranks if case.wrapper == "hsdp" else case.shards
    for step, first, block in itertools.product(
        range(case.steps), range(0, case.ranks, together), BLOCKS
    ):
        is_unused = draw.random() < rate
        for batch in case.list_batches(step, first):
            if is_unused:
                case.unused |= {(batch + k, block) for k in range(together)}
            # FSDP2 adds up these buffers until the all-reduce, and fails if their sizes differ.
            if case.defers != "all_reduce" and draw.random() < 0.5:
                is_unused = draw.random() < rate


def _may_reorder_collectives(case):
    """Return whether, in some step, a block's output needs a gradient only if a layer is used.

    FSDP2 reduces a module later if its input needs none. If its ranks differ in that, plain torch
    mixes up their buffers, and crashes.
    """
    if not case.nested:
        return False
    for frozen, end in itertools.product(case.frozen, range(1, len(BLOCKS) + 1)):
        layers = [layer for layer in LAYERS if layer.startswith(BLOCKS[:end])]
        trained = [x for x in layers if not {f"{x}.weight", f"{x}.bias"} <= frozen]
        if trained and all(layer.endswith(".optional") for layer in trained):
            return True
    return False


def _draw_overflows(draw, case):
    for _ in range(draw.choice([0, 1, 1, 2])):
        batch = draw.randrange(case.steps * case.microbatches * case.ranks)
        case.overflows[batch] = draw.choice(["loss", "value"]), draw.choice([math.nan, math.inf])


def _draw_ddp_options(draw, case):
    has_unused = bool(case.unused) or len(set(case.frozen)) > 1
    case.ddp_options = {
        "find_unused_parameters": has_unused or draw.random() < 0.3,
        "bucket_cap_mb": draw.choice([25, 0.004, 0.0001]),
    }
    if case.wrapper == "ddp":
        case.ddp_options["gradient_as_bucket_view"] = draw.random() < 0.3


def _draw_resume(draw, case):
    if case.wrapper == "trainer":  # It saves only after a step.
        case.resumed_step = draw.randrange(1, case.steps)
    else:
        case.resumed_step = draw.randrange(case.steps)
        case.checkpoint = draw.choice(["distributed", "distributed", "torch.save"])
    remaining = case.frozen[case.resumed_step :]
    # DDP must be built with all parameters that it will ever train.
    current = frozenset.intersection(*remaining) if _has_ddp(case) else remaining[0]
    case.frozen_at_resume = draw.choice([case.frozen[0], current])

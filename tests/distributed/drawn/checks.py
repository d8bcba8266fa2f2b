"""Runs a drawn pipeline with torch's own calls, with raw and compressed links, and to a failure."""

import dataclasses
import itertools
import os
import pickle
import pprint
import signal
import tempfile
import time
import traceback
from pathlib import Path

import torch.distributed as dist

import thinwire as tw
from tests.distributed.drawn.cases import BACKWARD_BITS, FORWARD_BITS, Loop, draw_case
from tests.distributed.drawn.drivers import LoopDriver, ScheduleDriver, find_rank
from tests.distributed.drawn.model import Stage, sketch
from tests.distributed.own_pipelines import place_on_host

RAW = ("raw", "raw")
#: A smaller tensor always travels exactly.
MIN_VALUES = 64
#: The most bytes of a message's headers, and of those for each row.
HEADER_BYTES = 600
ROW_BYTES = 16
#: The time in which all ranks must hear of a failure, on a busy machine.
FAILURE_SECONDS = 15
HANG_SECONDS = 90


@dataclasses.dataclass
class Outcome:
    """What a rank has seen. ``passes`` has the sketches by call, stage and micro-batch."""

    passes: dict = dataclasses.field(default_factory=dict)
    losses: list = dataclasses.field(default_factory=list)
    weights: list = dataclasses.field(default_factory=list)
    report: dict | None = None
    ticks: int = 0
    failed_at: float | None = None
    error: Exception | None = None


def train(rank, world, case, schemes, folder, failing_tick):
    """Write this rank's outcome to a file, since the process may end without an answer."""
    outcome = Outcome()

    def save():
        (folder / str(rank)).write_bytes(pickle.dumps(outcome))

    def tick():
        outcome.ticks += 1
        if outcome.ticks != failing_tick or rank != case.failure.rank:
            return
        outcome.failed_at = time.monotonic()
        if case.failure.how == "kill":
            save()
            os.kill(os.getpid(), signal.SIGKILL)
        if case.failure.how == "close":
            driver.links.close()
        raise KeyError("the drawn failure")

    indices = [index for index in range(case.stages) if find_rank(case, index) == rank]
    modules = {index: Stage(case, index, tick) for index in indices}
    kind = LoopDriver if isinstance(case.driver, Loop) else ScheduleDriver
    with place_on_host(case.hosts[rank]):
        driver = kind(case, modules, schemes)
    if failing_tick:
        try:
            # A rank that only sends may be calls ahead of the failure.
            make_calls(driver, modules, itertools.cycle(case.calls), outcome)
        except Exception as error:  # noqa: BLE001 - It is checked later.
            outcome.failed_at = outcome.failed_at or time.monotonic()
            outcome.error = error if isinstance(error, tw.LinkError) else traceback.format_exc()
        save()
        # No closed socket may tell the others, unless they wait in torch's own operations.
        is_schedule = not isinstance(case.driver, Loop)
        if is_schedule and any(is_fast(case, edge) for edge in range(case.stages - 1)):
            os._exit(0)
        while len(list(folder.iterdir())) < world:
            time.sleep(0.01)
    else:
        make_calls(driver, modules, case.calls, outcome)
        outcome.report = driver.links and driver.links.report()
        save()
    if schemes and case.exits_at_once:
        dist.destroy_process_group()
        os._exit(0)
    if schemes:
        driver.links.close()


def make_calls(driver, modules, calls, outcome):
    weights = [x for module in modules.values() for x in module.parameters()]
    for number, call in enumerate(calls):
        outcome.losses += driver.run(call)
        for index, module in modules.items():
            # Earlier passes were trials, in which torch finds the shapes.
            for microbatch, sketches in enumerate(module.passes[-driver.case.microbatches :]):
                outcome.passes[number, index, microbatch] = sketches
        for x in weights:
            if x.grad is not None:
                x.data -= 0.01 * x.grad.tanh()
                x.grad = None
    outcome.weights = [sketch(x) for x in weights]


def run_case(pool, case, schemes, failing_tick=None):
    """Return the outcomes by rank. The pool raises an error if a rank hangs."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        arguments = case, schemes, folder, failing_tick
        options = {"world_size": case.ranks, "timeout": HANG_SECONDS, "raises": False}
        errors = pool.run(train, *arguments, **options)
        files = [folder / str(rank) for rank in range(case.ranks)]
        texts = [f"{error.message}\n{error.traceback}" for error in errors if error]
        assert all(file.exists() for file in files), "\n".join([f"with {schemes}:", *texts])
        assert all(error.type_name == "WorkerDied" for error in errors if error), "\n".join(texts)
        return [pickle.loads(file.read_bytes()) for file in files]


def list_messages(case, outcomes):
    """Yield the place, name and sender of each message, and its sketches at both ends."""
    passes = {key: value for outcome in outcomes for key, value in outcome.passes.items()}
    for (call, stage, microbatch), sketches in passes.items():
        for (end, name), earlier in sketches.items():
            ranks = find_rank(case, stage), find_rank(case, stage + 1)
            if end == "input" or ranks[0] == ranks[1]:
                continue
            later = passes[call, stage + 1, microbatch]["input", name]
            if name.startswith("gradient"):
                yield (call, stage, microbatch), name, ranks[1], later, earlier
            else:
                yield (call, stage, microbatch), name, ranks[0], earlier, later


def is_in_doubt(case, call, stage, microbatch):
    """Return whether nothing tells ``tw.Links`` that an activation is one."""
    if not isinstance(case.driver, Loop) or case.driver.names_kinds:
        return False
    if "step" in case.calls[: call + 1] and (stage > 0 or not case.is_frozen):
        return False
    has_other_floats = bool(set(case.tensors) - {"activation", "integers"})
    # What goes back to the first rank or to the sender of the input could be logits.
    goes_back = stage > 0 and find_rank(case, stage + 1) in (0, find_rank(case, stage - 1))
    is_first = microbatch == 0 and call in (0, case.calls.index("step"))
    return has_other_floats or goes_back or is_first


def is_fast(case, edge):
    ranks = {find_rank(case, stage) for stage in (edge, edge + 1)}
    return len({case.hosts[rank] for rank in ranks}) < min(len(ranks), len(set(case.hosts)))


def check_compression(case, outcomes):
    compressed = {"activation": [], "gradient of activation": []}
    for place, name, rank, sent, received in list_messages(case, outcomes):
        where = f"the {name} of call {place[0]}, stage {place[1]} and micro-batch {place[2]}"
        is_exact = sent.digest == received.digest
        if name not in compressed or sent.size < MIN_VALUES or is_fast(case, place[1]):
            assert is_exact, f"{where} has changed"
        elif is_exact:
            assert name == "activation" and is_in_doubt(case, *place), f"{where} is exact"  # noqa: PT018
        else:
            error = max(abs(x - y) for x, y in zip(sent.sample, received.sample, strict=True))
            assert error < sent.largest / 4, f"{where} is off by {error}, of {sent.largest}"
            compressed[name].append((rank, sent.size))
    rows = case.shape[0] * (case.shape[1] if case.layout == "tokens" else 1)
    for rank, outcome in enumerate(outcomes):
        report = outcome.report
        keys = "forward_bytes", "backward_bytes"
        bits = FORWARD_BITS[case.forward], BACKWARD_BITS[case.backward]
        for key, (least, most), messages in zip(keys, bits, compressed.values(), strict=True):
            sizes = [size for sender, size in messages if sender == rank]
            least = least * sum(sizes) / 8
            most = most * sum(sizes) / 8 + len(sizes) * (HEADER_BYTES + ROW_BYTES * rows)
            assert least <= report[key] <= most, f"rank {rank}: {key} not {least}-{most}: {report}"
        parts = report["forward_bytes"] + report["backward_bytes"] + report["exact_bytes"]
        assert report["sent_bytes"] == parts, f"rank {rank}: {report}"


def check_failure(case, outcomes):
    start = outcomes[case.failure.rank].failed_at
    for rank, outcome in enumerate(outcomes):
        if rank != case.failure.rank:
            assert isinstance(outcome.error, tw.LinkError), f"rank {rank}: {outcome.error}"
            seconds = outcome.failed_at - start
            assert 0 < seconds < FAILURE_SECONDS, f"rank {rank}, {seconds:.1f} s: {outcome.error}"


def check_seed(pool, seed):
    """Raise an error, with a note that shows the case, unless the pipeline of a seed holds."""
    case = draw_case(seed)
    schemes = case.forward, case.backward
    try:
        plain = run_case(pool, case, None)
        for ours, theirs in zip(run_case(pool, case, RAW), plain, strict=True):
            for name in ("passes", "losses", "weights"):
                is_equal = getattr(ours, name) == getattr(theirs, name)
                assert is_equal, f"raw links have changed the {name}"
        check_compression(case, run_case(pool, case, schemes))
        if failure := case.failure:
            tick = 1 + int(failure.moment * plain[failure.rank].ticks)
            schemes = RAW if failure.has_raw_links else schemes
            check_failure(case, run_case(pool, case, schemes, tick))
    except Exception as error:
        error.add_note(pprint.pformat(case))
        raise

"""Run the codec benchmark for each tensor size, and build its JSON document."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import torch

import thinwire as tw
from thinwire.app.tools.bench import ROW, codecs, machine, peers, timing
from thinwire.app.tools.bench.codecs import BenchCase, Data
from thinwire.app.tools.bench.timing import TimedOperation, Timing
from thinwire.codecs import Codec
from thinwire.native import library
from thinwire.utils.cgroups import read_load_average
from thinwire.utils.console.errors import ConfigError, blame
from thinwire.utils.errors import SpecError
from thinwire.utils.ram import give_back_heap, physical_memory

COPIES_A_ROUND = 4


class Payload(NamedTuple):
    """Payload size, and for sparse codecs the values kept as a fraction of those requested."""

    nbytes: int
    kept_of_asked: float | None


Key = tuple[BenchCase, type[peers.Peer] | None] | str


def named_codecs(specs: Sequence[str]) -> list[Codec]:
    """Parse the codecs of ``--codecs``; raises ConfigError."""
    codecs: dict[Codec, None] = {}
    for spec in specs:
        with blame("--codecs", SpecError):
            value = tw.parse(spec)
        if not isinstance(value, Codec):
            raise ConfigError(f"--codecs: {spec} is a scheme; name its codecs, as int4")
        codecs[value] = None
    return list(codecs)


def document(
    sizes: Sequence[int],
    coders: Sequence[Codec] | None,
    ops: Sequence[str],
    rounds: int,
    threads: int,
    heap_kept: bool,
    progress: Callable[[str, bool], None],
) -> dict[str, Any]:
    """Run the benchmark, and return its results as JSON values.

    ``sizes``: numbers of values, multiples of ``ROW``. ``coders``: None for the default ones.
    ``heap_kept``: the result of ``keep_heap``. Raises ConfigError if nothing is left to measure, or
    a size needs too much memory.

    Keys:
        machine: A description of the machine and of the method.
        rows: Each case has its ``op``, ``codec``, ``group``, ``dtype``, ``numel``, ``reference``,
            ``in_place`` and ``level``, which is the kernels' instruction set or ``eager``. Its
            results are ``bits_per_value``, ``kept_of_asked`` (for codecs that keep a share),
            ``ms``, ``ms_quartiles``, ``samples``, ``gb_per_s``, ``copy_ms``, ``copy_ms_quartiles``,
            ``x_copy`` and ``page_faults``. A comparison with another library also has ``peer``,
            ``x_peer``, and that library's times with the prefix ``peer_``.
        peers: A remark on each other library, by its name.
    """
    _check_memory(max(sizes))
    selected = list(codecs.cases(coders, ops))
    if not selected:
        raise ConfigError("--ops and --codecs leave nothing to measure; changes are of int1 … int8")
    described = _machine_document(threads, rounds, heap_kept)
    rows: list[dict[str, Any]] = []
    remarks: dict[str, str] = {}
    with _threads(threads):
        for numel in sizes:
            timings, payloads = _measure(numel, selected, rounds, threads, progress)
            give_back_heap()
            rows += _rows(numel, timings, payloads)
            peer_types = [key[1] for key in timings if isinstance(key, tuple)]
            remarks |= {peer.name: peer.remark for peer in peer_types if peer is not None}
    described["load_average_at_end"] = read_load_average()
    peak = machine.peak_memory()
    described["peak_memory_gb"] = None if peak is None else peak / 1e9
    return {"machine": described, "rows": rows, "peers": remarks}


def _check_memory(numel: int) -> None:
    needed, memory = numel * codecs.BYTES_A_VALUE, physical_memory()
    if memory is not None and needed > memory:
        raise ConfigError(
            f"--sizes: {numel:,} values take {needed / 1e9:.1f} GB, but this machine has "
            f"{memory / 1e9:.1f} GB; name smaller sizes"
        )


@contextlib.contextmanager
def _threads(count: int) -> Iterator[None]:
    previous = torch.get_num_threads()
    torch.set_num_threads(count)
    try:
        yield
    finally:
        torch.set_num_threads(previous)


def _measure(
    numel: int,
    chosen: Sequence[BenchCase],
    rounds: int,
    threads: int,
    progress: Callable[[str, bool], None],
) -> tuple[dict[Key, Timing], dict[BenchCase, Payload]]:
    """Time all cases for one size. Returns the timings, of plain copies by dtype, and the
    payloads."""
    data = Data(numel)
    baselines = peers.Peers(data)
    work: dict[Key, TimedOperation] = {
        dtype: TimedOperation(functools.partial(data.copy, dtype), COPIES_A_ROUND)
        for dtype in dict.fromkeys(case.dtype for case in chosen)
    }
    for case in chosen:
        work[case, None] = TimedOperation(data.task(case))
        for cls, run in baselines.tasks(case):
            work[case, cls] = TimedOperation(run)
    _, now = timing.clock(threads)
    size = size_text(numel)

    def show(text: str, stage: bool) -> None:
        progress(f"{size} values: {text}", stage)

    timings = timing.measure(work, rounds, now, show)
    return timings, {
        case: Payload(data.payload_nbytes(case), data.kept_of_asked(case)) for case in chosen
    }


def _rows(
    numel: int, timings: dict[Key, Timing], payloads: dict[BenchCase, Payload]
) -> Iterator[dict[str, Any]]:
    """Yield a row for each case, followed by one for each peer it is compared to."""
    for key, timing_of_peer in timings.items():
        if isinstance(key, str):
            continue
        case, peer = key
        own_timing, copy = timings[case, None], timings[case.dtype]
        nbytes = numel * codecs.DTYPES[case.dtype].itemsize
        row = {
            "op": case.op,
            "codec": str(case.codec),
            "dtype": case.dtype,
            "numel": numel,
            "reference": case.reference,
            "in_place": case.in_place,
            "group": codecs.get_group(case.codec),
            "level": case.level,
            "bits_per_value": 8 * payloads[case].nbytes / numel,
            "kept_of_asked": payloads[case].kept_of_asked,
            "ms": own_timing.ms,
            "ms_quartiles": [own_timing.ms_low, own_timing.ms_high],
            "gb_per_s": nbytes / own_timing.ms / 1e6,
            "copy_ms": copy.ms,
            "copy_ms_quartiles": [copy.ms_low, copy.ms_high],
            "x_copy": copy.ms / own_timing.ms,
            "samples": own_timing.samples,
            "page_faults": own_timing.page_faults,
            "peer": None,
            "x_peer": None,
        }
        if peer is not None:
            row |= {
                "peer": peer.name,
                "x_peer": timing_of_peer.ms / own_timing.ms,
                "peer_ms": timing_of_peer.ms,
                "peer_ms_quartiles": [timing_of_peer.ms_low, timing_of_peer.ms_high],
                "peer_x_copy": copy.ms / timing_of_peer.ms,
                "peer_samples": timing_of_peer.samples,
                "peer_page_faults": timing_of_peer.page_faults,
            }
        yield row


def _machine_document(threads: int, rounds: int, heap_kept: bool) -> dict[str, Any]:
    """Describe the machine and the method."""
    measured, _ = timing.clock(threads)
    return {
        **machine.describe(),
        "level": library.level(),
        "why_eager": library.why_missing() or None,
        "threads": threads,
        "rounds": rounds,
        "clock": measured,
        "heap_kept": heap_kept,
        "row": ROW,
        "load_average_at_start": read_load_average(),
    }


def size_text(numel: int) -> str:
    """Format a number of values as ``--sizes`` accepts it: 4M for 4 · 2^20."""
    for factor, suffix in ((1 << 30, "G"), (1 << 20, "M"), (1 << 10, "K")):
        if numel % factor == 0:
            return f"{numel // factor}{suffix}"
    return str(numel)

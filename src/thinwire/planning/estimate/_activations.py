"""The activations that a stage holds at once, when its micro-batches differ in size."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from thinwire.tasks.base import Activations, Load
from thinwire.tasks.batches import Extent


def largest_rows(
    extent: Extent, tokens: int | None, rows: int, samples: int, held: int
) -> list[float]:
    """Return upper bounds for the ``held`` largest micro-batches of any step.

    Args:
        extent: The size of the samples. The results count rows of its longest sample.
        tokens: The tokens up to which samples share a micro-batch, if that decides their size.
        rows: Otherwise, the samples in a micro-batch.
        samples: The samples of a step.
        held: The number of micro-batches that a stage holds at once.
    """
    if not extent.longest:
        return [rows] * held
    known = [min(length, extent.longest) / extent.longest for length in extent.largest] or [1.0]
    lengths = known + known[-1:] * max(samples, held * rows)
    if tokens is None:
        return [rows * lengths[number * rows] for number in range(held)]
    tokens += extent._longest_prefix
    sizes: list[float] = []
    left = sum(lengths[:samples])
    while len(sizes) < held and left > 1e-9:
        sizes.append(min(left, max(tokens / extent.longest, lengths[len(sizes)])))
        left -= sizes[-1]
    return sizes


def in_flight(
    activations: Callable[[Load], Activations], load: Load, rows: Sequence[float], kept: int | None
) -> tuple[Activations, int]:
    """Return the mean memory of micro-batches of these ``rows``, and their number.

    ``kept`` is the size in tokens above which they use activation checkpointing, or None.
    """
    each = [_one(activations, load._replace(rows=size), kept) for size in rows]
    held, boundary, passing = zip(*each, strict=True)
    return Activations(sum(held) / len(each), sum(boundary) / len(each), max(passing)), len(each)


def _one(activations: Callable[[Load], Activations], load: Load, kept: int | None) -> Activations:
    if kept == 0:
        return activations(load._replace(recomputes=True))
    plain = activations(load)
    tokens = load.rows * load.positions
    if kept is None or tokens <= kept:
        return plain
    share = kept / tokens  # of the blocks
    checkpointed = activations(load._replace(recomputes=True))
    held = share * plain.held + (1 - share) * checkpointed.held
    # The kept blocks are freed before the first of the others is recomputed.
    passing = max(plain.passing, checkpointed.passing - share * plain.held)
    return Activations(held, plain.boundary, passing)

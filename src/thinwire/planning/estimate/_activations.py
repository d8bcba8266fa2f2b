"""The activations that a stage holds at once, when its micro-batches differ in size."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from thinwire.tasks.base import Activations, Load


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

"""Predict how long a run would take on a slow link, from its compute times and traffic.

A step takes the longer of two overlapping times: compute, as if each stage had a processor of its
own, with the filling and draining of the pipeline; and the busiest link's transfer. Latency is
ignored, since enough micro-batches hide it.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any


def seconds_to(result: Mapping[str, Any], rate: float, target: float) -> float | None:
    """Return the seconds until the validation loss, codec on, falls to ``target`` at ``rate``
    bit/s.

    None if it never does. Linear interpolation between validations.
    """
    return interpolate_seconds(_epochs(result, rate), target)


def interpolate_seconds(intervals: Iterable[tuple[float, float]], target: float) -> float | None:
    """Return the seconds until a loss first falls to ``target``, or None if it never does.

    ``intervals`` has the seconds before each validation, since the one before, and its loss.
    """
    spent, before = 0.0, None
    for seconds, loss in intervals:
        if loss <= target:
            fraction = (
                1.0 if before is None or before <= loss else (before - target) / (before - loss)
            )
            return float(spent + seconds * fraction)
        spent, before = spent + seconds, loss
    return None


def compute_s(result: Mapping[str, Any]) -> float:
    """Return the compute seconds of a step, with stages in parallel."""
    stages, microbatches = int(result["stages"]), int(result["microbatches"])
    return float(result["compute_ms"]) / 1e3 / stages * (microbatches + stages - 1) / microbatches


def _epochs(result: Mapping[str, Any], rate: float) -> list[tuple[float, float]]:
    """Return the seconds of each epoch, and the validation loss at its end."""
    compute, step, sent = compute_s(result), 0, dict[str, int]()
    epochs: list[tuple[float, float]] = []
    for point in result["curve"]:
        steps = point["step"] - step
        busiest = max((n - sent.get(link, 0) for link, n in point["bytes"].items()), default=0)
        epochs.append((max(steps * compute, 8 * busiest / rate), point["val_loss_codec"]))
        step, sent = point["step"], point["bytes"]
    return epochs


def loss_after(result: Mapping[str, Any], nbytes: float) -> float | None:
    """Return the validation loss, codec on, once all links together had sent ``nbytes``.

    None before the end of the first epoch. Linear interpolation between epochs.
    """
    before: tuple[float, float] | None = None
    for point in result["curve"]:
        sent, loss = float(sum(point["bytes"].values())), float(point["val_loss_codec"])
        if sent >= nbytes:
            if before is None:
                return loss if sent == nbytes else None
            share = (nbytes - before[0]) / (sent - before[0])
            return before[1] + share * (loss - before[1])
        before = sent, loss
    return None if before is None else before[1]

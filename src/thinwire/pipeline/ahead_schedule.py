"""1F1B that runs further ahead, so that a stage has work while messages cross a slow link.

Forward passes keep their order, and so do backward passes: the depth changes no result.
"""

from __future__ import annotations

from thinwire.pipeline.torch_internals import ReorderedSchedule

AHEAD = "Ahead1F1B"
#: The depth of torch's Interleaved1F1B with one stage on each rank; 1F1B has 1.
USUAL_DEPTH = 2


def count_held(depth: int, stage: int, stages: int, microbatches: int) -> int:
    """Return the most micro-batches whose activations a stage holds at once."""
    return min(1 + depth * (stages - 1 - stage), microbatches)


def forwards_ahead(
    schedule: str, depth: int | None, ranks: int, stages: int, microbatches: int
) -> int:
    """Return a bound for the forward passes of the first stage before its first backward pass."""
    if stages > ranks or schedule not in ("1F1B", AHEAD):
        return microbatches
    return count_held(1 if schedule == "1F1B" else depth or USUAL_DEPTH, 0, stages, microbatches)


class ScheduleAhead1F1B(ReorderedSchedule):
    """A stage runs ``depth`` forward passes for each stage after it, and then forward and backward
    passes in turn. With several stages on a rank it is Interleaved1F1B."""

    depth = USUAL_DEPTH

    def run_ahead(self, depth: int) -> None:
        """Change the depth between two steps, equally on all ranks."""
        if not isinstance(depth, int) or depth < 1:
            raise ValueError(f"ahead={depth!r} is not a number of forward passes from 1 on")
        if depth != self.depth:
            self.depth = depth
            self.reorder()

    def order(self, rank: int, ranks: int, microbatches: int) -> list[str]:
        held = count_held(self.depth, rank, ranks, microbatches)
        actions = [f"{rank}F{number}" for number in range(held)]
        for number in range(microbatches):
            actions.append(f"{rank}B{number}")
            if held + number < microbatches:
                actions.append(f"{rank}F{held + number}")
        return actions

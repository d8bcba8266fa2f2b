"""Where a network on images is cut into stages: after the ReLU at the end of a block."""

from __future__ import annotations

import functools
import itertools

from thinwire.app.config.config import Config, ConfigError
from thinwire.app.tasks.vision.architecture import BLOCKS, block_costs
from thinwire.utils.spec import nearest


def stage_ends(config: Config) -> tuple[int, ...]:
    """Return the number of blocks before the end of each stage of a resolved configuration."""
    kind, text = config.model.kind, config.pipeline.cuts
    if text is not None:
        return (*parse_cuts(text, kind), len(BLOCKS[kind]))
    return split_by_cost(tuple(block_costs(kind)), config.num_stages)


def parse_cuts(text: str, kind: str) -> tuple[int, ...]:
    """Return the number of blocks before each cut that ``pipeline.cuts`` names."""
    ends = {}
    for number, block in enumerate(BLOCKS[kind], start=1):
        ends[block.name] = ends[block.name.partition(".")[0]] = ends[str(number)] = number
    cuts: list[int] = []
    for name in (item.strip() for item in text.split(",")):
        if name not in ends:
            layers = [key for key in ends if "." not in key and not key.isdecimal()]
            close = nearest(name, ends if "." in name else layers) if name else ""
            raise ConfigError(
                f"--pipeline.cuts {text}: {kind} has no '{name}' to be cut after"
                f"{close or '; write as layer1,layer2.0'}"
            )
        if ends[name] == len(BLOCKS[kind]):
            raise ConfigError(
                f"--pipeline.cuts {text}: after '{name}' nothing is left of {kind} but its head; "
                "cut before it"
            )
        if cuts and ends[name] <= cuts[-1]:
            raise ConfigError(
                f"--pipeline.cuts {text}: the cut after '{name}' is not after the previous one; "
                "name them in order, each once"
            )
        cuts.append(ends[name])
    return tuple(cuts)


@functools.cache
def split_by_cost(costs: tuple[int, ...], stages: int) -> tuple[int, ...]:
    """Return the ends of ``stages`` non-empty ranges of items that minimize the highest cost."""
    if stages == 1:
        return (len(costs),)
    splits = [
        (*split_by_cost(costs[:stop], stages - 1), len(costs))
        for stop in range(stages - 1, len(costs))
    ]

    def highest_cost(ends: tuple[int, ...]) -> int:
        return max(sum(costs[first:stop]) for first, stop in itertools.pairwise((0, *ends)))

    return min(splits, key=highest_cost)

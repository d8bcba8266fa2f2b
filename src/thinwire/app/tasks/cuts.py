"""Where a model of numbered blocks is cut into stages."""

from __future__ import annotations

from collections.abc import Sequence

from thinwire.app.config.config import Config, ConfigError


def parse_cuts(text: str, blocks: int | None = None) -> tuple[int, ...]:
    """Return the number of blocks before each cut in a ``pipeline.cuts`` such as ``3,5``.

    ``blocks`` is the number of blocks of the model, if it is known. Raises ConfigError.
    """
    cuts: list[int] = []
    for item in (item.strip() for item in text.split(",")):
        if not item.isdecimal() or len(item) > 9:
            raise ConfigError(
                f"--pipeline.cuts {text}: '{item}' is not a block count; write 3,5 to cut after "
                "the third and the fifth"
            )
        if int(item) <= (cuts[-1] if cuts else 0):
            raise ConfigError(
                f"--pipeline.cuts {text}: {item} is not after the previous cut; count blocks "
                "from the first one, as 3,5"
            )
        cuts.append(int(item))
    if blocks is not None and cuts[-1] >= blocks:
        raise ConfigError(
            f"--pipeline.cuts {text}: the model has {blocks} blocks, so nothing is left after "
            f"number {cuts[-1]}; cut before it"
        )
    return tuple(cuts)


def stage_ends(config: Config, blocks: int) -> tuple[int, ...]:
    """Return the number of blocks before the end of each stage."""
    if config.pipeline.cuts is not None:
        return (*parse_cuts(config.pipeline.cuts, blocks), blocks)
    return even_stage_ends(blocks, config.num_stages)


def even_stage_ends(blocks: int, stages: int, first: int = 0) -> tuple[int, ...]:
    """Return the ends of even stages, of which the first has at least ``first`` blocks."""
    if stages > 1 and blocks // stages < first:
        return first, *(first + end for end in even_stage_ends(blocks - first, stages - 1))
    return tuple(blocks * (stage + 1) // stages for stage in range(stages))


def stage_blocks(ends: Sequence[int], stage: int) -> range:
    """Return the indices of a stage's blocks."""
    return range(ends[stage - 1] if stage else 0, ends[stage])

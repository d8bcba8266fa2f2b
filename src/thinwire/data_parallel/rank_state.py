"""The form in which a public ``state_dict`` returns state that differs between ranks.

``torch.distributed.checkpoint`` keeps one rank's value for each key, and loads only the keys and
shapes that a new object has already. So the state is a single tuple, which it treats as one value,
under a key that names the rank.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from thinwire.data_parallel.exchanges import Peers

_LOG = logging.getLogger(__name__)


class RankState(NamedTuple):
    """A rank's saved ``content``, and whether its residuals fit the ranks that load it."""

    content: Mapping[str, Any]
    fits_ranks: bool


def name_rank() -> str:
    """Return the key of this rank's state."""
    return f"rank{dist.get_rank() if dist.is_initialized() else 0}"


def pack_state(
    content: Mapping[str, Any], groups: Sequence[Peers], shards: str = ""
) -> dict[str, Any]:
    """Return a ``content`` that belongs to this rank's ``shards`` and its places in ``groups``.

    Without groups it is equal on all replicas, so that one rank may save it for all.
    """
    ranks = [peers.rank for peers in groups]
    sizes = [peers.size for peers in groups]
    return {name_rank(): (dict(content), ranks, sizes, shards)}


def is_packed(state: Mapping[str, Any]) -> bool:
    """Return whether ``state`` is a result of ``pack_state``, and not just its content."""
    if not isinstance(state, Mapping):
        raise ValueError(f"a state is a dictionary, not a {type(state).__name__}")
    return any(re.fullmatch(r"rank\d+", str(key)) for key in state)


def unpack_state(state: Mapping[str, Any], groups: Sequence[Peers], shards: str = "") -> RankState:
    """Return this rank's content; raises ValueError if it is that of another rank or shard."""
    if not is_packed(state):  # Runs store the content alone, and earlier releases returned it.
        return RankState(state, fits_ranks=True)
    is_own = name_rank() in state
    match state[name_rank()] if is_own else next(iter(state.values())):
        case (Mapping() as content, [*ranks], [*sizes], str(saved_shards)) if is_own or not ranks:
            pass
        case _:
            raise ValueError(
                f"the state has no exchange of {name_rank()}: save it on every rank, and load it "
                "on the same one"
            )
    if saved_shards and saved_shards != shards:
        raise ValueError(
            f"{name_rank()} holds {shards}, but its state is for {saved_shards}: resume on the "
            "same mesh, or leave the exchange's state out"
        )
    if not ranks:
        return RankState(content, fits_ranks=True)
    own_sizes = [peers.size for peers in groups]
    if sizes != own_sizes:
        _LOG.warning(
            "the exchange's state was saved among %s ranks, and there are %s now, so its "
            "residuals restart from zero",
            " and ".join(map(str, sizes)),
            " and ".join(map(str, own_sizes)),
        )
        return RankState(content, fits_ranks=False)
    # Other ranks may have kept their places, and would not know that this one restarts.
    if ranks != [peers.rank for peers in groups]:
        raise ValueError(
            f"{name_rank()} had another place in its group when the state was saved: resume with "
            "the same groups, or leave the exchange's state out"
        )
    return RankState(content, fits_ranks=True)


def read_count(state: Mapping[str, Tensor], name: str) -> int:
    """Return the counter ``name`` of a saved state; raises ValueError if there is none."""
    if not isinstance(state, Mapping) or not all(isinstance(x, Tensor) for x in state.values()):
        raise ValueError("a state is a dictionary of tensors")
    count = state.get(name)
    if count is None or count.dtype != torch.int64 or count.dim() or not 0 <= int(count) < 1 << 53:
        raise ValueError(f"the state has no {name!r}: it was saved by something else")
    return int(count)


def add_prefix(prefix: str, state: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return ``state`` as a part of a larger one."""
    return {prefix + name: x for name, x in state.items()}


def select_prefix(prefix: str, state: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return the part of ``state`` that ``add_prefix`` has made."""
    return {name.removeprefix(prefix): x for name, x in state.items() if name.startswith(prefix)}

"""``tw.compress_torchrec``: our all-to-all under the pooled embeddings of a torchrec model.

torchrec's own interface for codecs needs the size of a message before it is coded, which an error
bound cannot tell. So the module that sends is replaced.
"""

from __future__ import annotations

import itertools
from typing import Any

import torch
from torch import Tensor, nn

from thinwire.codecs import Codec
from thinwire.model_parallel.collective import RAW, Collective, stateless
from thinwire.model_parallel.routing import Route


def compress_torchrec(
    model: nn.Module, forward: str | Codec = "bound:0.01", backward: str | Codec = "raw"
) -> Collective:
    """Code the table-wise and column-wise shards of every ``EmbeddingBagCollection`` in a
    ``DistributedModelParallel``; the result's ``report`` tells what was sent.

    Collective. Raises ValueError if the model has no such shards.
    """
    coders = stateless(forward), stateless(backward)
    senders = [
        (module, sender)
        for module in model.modules()
        for sender in getattr(module, "_output_dists", ())
        if type(sender).__name__ == "TwPooledEmbeddingDist"
    ]
    if not senders:
        raise ValueError(
            "the model has no EmbeddingBagCollection that is sharded table-wise or column-wise; "
            "give torchrec's DistributedModelParallel"
        )
    collective = Collective(senders[0][1]._pg)
    for module, sender in senders:
        sender.forward = _PooledAllToAll(module, sender, collective, *coders)
    return collective


class _PooledAllToAll:
    """[all ranks' batches, this rank's features] to [this rank's batch, all features]."""

    def __init__(
        self,
        module: nn.Module,
        sender: Any,
        collective: Collective,
        forward: Codec,
        backward: Codec,
    ) -> None:
        self._module, self._collective, self._coders = module, collective, (forward, backward)
        self._dims = sender._emb_dim_per_rank_per_feature[collective.rank]
        self._callbacks = sender._callbacks or ()

    def __call__(self, pooled: Tensor, context: Any = None) -> Any:
        from torchrec.distributed.comm_ops import get_gradient_division
        from torchrec.distributed.types import NoWait

        if getattr(context, "variable_batch_per_feature", False):
            raise ValueError("compress_torchrec takes features that have the same batch size")
        ranks, (forward, backward) = self._collective.size, self._coders
        sizes = getattr(context, "batch_size_per_rank", None) or [len(pooled) // ranks] * ranks
        divisor = ranks if get_gradient_division() else 1
        route = Route(
            self._collective, forward if self._module.training else RAW, backward, divisor
        )
        wholes = [feature.split(sizes) for feature in pooled.split(self._dims, 1)]
        features = torch.cat(list(itertools.chain(*route.send(wholes, pooled.device))), 1)
        for callback in self._callbacks:
            features = callback(features)
        return NoWait(features)

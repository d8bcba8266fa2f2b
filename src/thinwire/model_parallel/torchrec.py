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
    """Compress the all-to-all of pooled embeddings in a TorchRec model.

    This function modifies the model in place. It applies to the table-wise and column-wise shards
    of every ``EmbeddingBagCollection``, whose features must all have the same batch size. It is
    collective: all ranks must call it.

    Args:
        model: A TorchRec ``DistributedModelParallel``.
        forward: The codec of the pooled embeddings. After ``eval()``, they are sent uncompressed.
        backward: The codec of their gradients.

    Returns:
        The :class:`Collective` that sends the tensors. Its ``report`` method returns this rank's
        traffic statistics.

    Raises:
        ValueError: If the model has no table-wise or column-wise shards.
        SpecError: If a codec is invalid or works only on the links of a pipeline.

    Example::

        model = DistributedModelParallel(module)
        collective = tw.compress_torchrec(model, forward="bound:0.01")
        model(batch).sum().backward()
        print(collective.report())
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
    collective = Collective(senders[0][1]._pg)  # noqa: SLF001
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
        self._dims = sender._emb_dim_per_rank_per_feature[collective.rank]  # noqa: SLF001
        self._callbacks = sender._callbacks or ()  # noqa: SLF001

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

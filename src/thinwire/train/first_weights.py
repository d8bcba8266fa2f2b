"""Gives all ranks the weights of the adapter that a run trains further."""

from __future__ import annotations

from thinwire import ranks
from thinwire.train.build import Run
from thinwire.train.checkpoint import weights


def _begin_with_adapter(run: Run) -> None:
    """Load ``lora.adapter`` into this rank's stages (collective).

    Only the first rank reads it, and sends each other rank its part. Raises ConfigError there.
    """
    from thinwire.tasks.pretrained import continued_adapter

    names = ranks.gather_json(sorted(run.model.named_tensors(run.stages)))
    if run.place.rank:
        own = names[run.place.rank]
        entries = {name: weights.from_bytes(ranks.receive_bytes(0)) for name in own}
    else:
        values = continued_adapter.weights(run.config, run.data.names)
        entries = {name: weights.Entry(value, {}) for name, value in values.items()}
        for rank, wanted in enumerate(names[1:], 1):
            for name in wanted:
                ranks.send_bytes(weights.to_bytes(entries[name]), rank)
    run.adopt(entries)
    run.replicas.restart(0)

"""Gives all ranks the weights of the adapter that a run trains further."""

from __future__ import annotations

from thinwire import ranks
from thinwire.tasks.base import INITIAL_PREFIX
from thinwire.train.build import Run
from thinwire.train.checkpoint import weights


def load_initial_adapter(run: Run) -> None:
    """Load ``lora.adapter`` into this rank's stages (collective).

    Only the first rank reads it, and sends each other rank its part. Raises ConfigError there.
    """
    from thinwire.tasks.pretrained import continued_adapter

    names = ranks.gather_json(sorted({n.removeprefix(INITIAL_PREFIX) for n in run.named_tensors()}))
    if run.place.rank:
        local_names = names[run.place.rank]
        entries = {name: weights.deserialize_entry(ranks.receive_bytes(0)) for name in local_names}
    else:
        values = continued_adapter.load_adapter_weights(run.config, run.data.class_names)
        entries = {name: weights.Entry(value, {}) for name, value in values.items()}
        for rank, rank_names in enumerate(names[1:], 1):
            for name in rank_names:
                ranks.send_bytes(weights.serialize_entry(entries[name]), rank)
    run.load_state(entries | {INITIAL_PREFIX + name: entry for name, entry in entries.items()})
    run.replicas.reset_exchange(0)

"""Gives all ranks the weights of the adapter that a run trains further, or that a job uses."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from thinwire import ranks
from thinwire.app.config.config import Config
from thinwire.app.runs.checkpoint import weights
from thinwire.app.runs.checkpoint.weights import INITIAL_PREFIX
from thinwire.app.train.build import Run


def load_initial_adapter(run: Run) -> None:
    """Load ``lora.adapter`` into this rank's stages (collective)."""
    names = {name.removeprefix(INITIAL_PREFIX) for name in run.named_tensors()}
    entries = fetch_adapter(run.config, names, run.place.rank, run.data.class_names)
    run.load_state(entries | {INITIAL_PREFIX + name: entry for name, entry in entries.items()})
    run.replicas.reset_exchange(0)


def fetch_adapter(
    config: Config, own_names: Iterable[str], rank: int, classes: Sequence[str] = ()
) -> dict[str, weights.Entry]:
    """Return the tensors of ``lora.adapter`` that this rank names (collective).

    Only the first rank reads it, and sends each other rank its part. Raises ConfigError there.
    """
    from thinwire.app.tasks.pretrained import continued_adapter

    names = ranks.gather_json(sorted(own_names))
    if rank:
        return {name: weights.deserialize_entry(ranks.receive_bytes(0)) for name in names[rank]}
    values = continued_adapter.load_adapter_weights(config, classes)
    continued_adapter.note_edited_base(config)
    entries = {name: weights.Entry(value, {}) for name, value in values.items()}
    for other, other_names in enumerate(names[1:], 1):
        for name in other_names:
            ranks.send_bytes(weights.serialize_entry(entries[name]), other)
    return entries

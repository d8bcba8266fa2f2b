"""Elastic training: replicas join a running group, and catch up with it.

Apart from its exchanges, each replica is a separate run with its own process group and run folder.
The ``ReplicaGroup`` handles lost replicas. At fixed steps its members ask the coordinator for a
roster that includes the waiting replicas, and the oldest member sends them the state they lack.
"""

from __future__ import annotations

import itertools
from typing import Any

import torch

from thinwire.app.runs.checkpoint import weights
from thinwire.app.train.build import Run, share_emulated_link
from thinwire.app.train.place import Roster
from thinwire.data_parallel import ReplicaGroup
from thinwire.data_parallel.averager import hash_tensors
from thinwire.utils.errors import LinkError

_ADMIT_EVERY = 10  # steps, if the replicas exchange in each
_TRANSFER_TIMEOUT_S = 86400.0  # for a model to arrive; the coordinator notices a lost machine


def join_replicas(run: Run, done: int) -> int:
    """Join the other replicas after ``done`` steps, and return the step that they continue from."""
    coordinator = run.place.coordinator
    if coordinator is None:
        return done
    return _reform_group(run, coordinator.join(done), done, is_new=True)


def admit_replicas(run: Run, step: int, is_last: bool) -> None:
    """Admit the replicas that wait, if no exchange is under way after this step (collective)."""
    coordinator = run.place.coordinator
    parallel = run.config.parallel
    interval = (parallel.sync_every or _ADMIT_EVERY) // parallel.fragments
    if coordinator is None:
        return
    if is_last:
        coordinator.finish()
    elif step % interval == parallel.overlap:
        roster = coordinator.roster(step)
        if roster is not None:
            _reform_group(run, roster, step, is_new=False)


def _reform_group(run: Run, roster: Roster, done: int, is_new: bool) -> int:
    """Form the group of ``roster``, and return the step that it continues from (collective).

    ``is_new`` says whether this replica is one of those that join.
    """
    replicas = run.replicas
    group = replicas.group
    averages = replicas.averages
    saved_members, saved = replicas.resumed_state
    assert group is not None
    assert averages is not None
    averages.wait()
    transport = share_emulated_link(roster.transport, run.pipeline.transport)
    group.reform(transport, roster.members, roster.generation)
    has_model = not is_new or (roster.is_first and group.rank == 0)
    status = {
        "step": done,
        "is_new": is_new,
        "has_model": has_model,
        "fits": is_new and saved_members == [run.place.data_shard, *roster.members],
        "scale": run.scale.to_tensor().tolist(),
    }
    timeout = group.deadline
    group.deadline = _TRANSFER_TIMEOUT_S
    first, is_unchanged = group.attempt(lambda: _sync_new_replicas(run, group, status))
    group.deadline = timeout
    replicas.resumed_state = ([], {})
    if is_unchanged and group.members == roster.members:
        averages.restore_state(saved)
    else:
        averages.regroup(first["step"], is_new)
    if replicas.reducer is not None:
        run.scale.load_state(torch.tensor(first["scale"]))
    return int(first["step"])


def _sync_new_replicas(
    run: Run, group: ReplicaGroup, status: dict[str, Any]
) -> tuple[dict[str, Any], bool]:
    """Send the first member's state to the new ones that lack it.

    Returns:
        The first member's status, and whether all members resume the checkpoint that they saved
        together, so that they can keep their error feedback.
    """
    averages = run.replicas.averages
    assert averages is not None
    common = averages.common()
    tensors = common | run.replicas.buffers if common else run.replicas.tensors
    is_compared = averages.agrees and (status["is_new"] or group.rank == 0)
    state = [status["step"], is_compared and hash_tensors((common or tensors).values())]
    statuses = group.gather(status | {"state": state})
    first = statuses[0]
    if not first["has_model"]:
        raise LinkError("the replicas that had the model have left")
    lacking = [
        r for r, peer in enumerate(statuses) if peer["is_new"] and peer["state"] != first["state"]
    ]
    if lacking and group.rank in (0, *lacking):
        peers = group.without(set(range(1, group.size)) - set(lacking))
        is_sender = peers.rank == 0
        tensors = tensors | run.model.constant_tensors(run.stages)
        entries = weights.collect_entries(tensors, run.optimizer) if is_sender else {}
        blobs = [weights.serialize_entry(entry) for entry in entries.values()]
        sizes = peers.gather([len(blob) for blob in blobs])[0]
        data = bytearray().join(blobs) if is_sender else bytearray(sum(sizes))
        # torch.frombuffer refuses an empty buffer.
        peers.broadcast(torch.frombuffer(data, dtype=torch.uint8) if data else torch.empty(0))
        if not is_sender:
            bounds = itertools.pairwise(itertools.accumulate(sizes, initial=0))
            received = (weights.deserialize_entry(bytes(data[start:end])) for start, end in bounds)
            entries = dict(zip(tensors, received, strict=True))
            if common:  # With local steps, each replica has an inner optimizer of its own.
                weights.copy_values(entries, tensors)
            else:
                weights.load_entries(entries, tensors, run.optimizer)
    return first, not lacking and all(peer["fits"] for peer in statuses)

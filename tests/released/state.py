"""Describes the state of a rank, both as a checkpoint stores it and as a resumed run holds it.

A description maps names to JSON values. A tensor is described by its dtype, its shape and a digest
of its bytes. Restoring computes nothing, so the two descriptions are equal on any CPU.
"""

import hashlib
import json
import tempfile
from pathlib import Path

import torch
from safetensors.torch import load_file

from thinwire.codecs.reference_format import REFERENCE_FORMATS

#: These folders of a run have copies of the ranks' own checkpoints.
COPIES = {"copy", "backup"}
#: The columns of a link's file that say which sample a reference belongs to, and how old it is.
COLUMNS = ("keys", "versions", "values", "last")
#: The parts of a journal that decide later steps or the result. The others are times and traffic.
JOURNAL = ("tokens", "loss", "health", "best", "link_harm")


def hash_bytes(content):
    return hashlib.sha256(content).hexdigest()[:16]


def to_bytes(tensor):
    return tensor.detach().cpu().contiguous().reshape(-1).view(torch.uint8).numpy().tobytes()


def describe_values(prefix, values):
    """Describe tensors and numbers, and put ``prefix`` before their names."""
    described = {}
    for name, value in values.items():
        if isinstance(value, torch.Tensor):
            value = f"{value.dtype} {list(value.shape)} {hash_bytes(to_bytes(value))}"
        described[f"{prefix}/{name}"] = value
    return described


def describe_references(link, table, rows):
    """Describe the references of a link's end by their samples, since their order is free."""
    described = {f"references/{link}/clock": table["clock"].tolist()}
    columns = [table[name].tolist() for name in COLUMNS]
    for key, *numbers, row in zip(*columns, rows, strict=True):
        described[f"references/{link}/{key}"] = [*numbers, hash_bytes(row)]
    return described


def describe_journal(journal):
    described = {}
    for name in journal.keys() & JOURNAL:
        if isinstance(journal[name], dict):
            described |= describe_values(f"journal/{name}", journal[name])
        else:
            described[f"journal/{name}"] = journal[name]
    return described


def describe_files(folder):
    """Describe the links' predictors and the residuals of tied gradients and of an exchange."""
    described = {}
    for file in sorted(folder.glob("*.safetensors")):
        if not file.stem.startswith(("model", "optimizer", "progress", "link-")):
            described |= describe_values(file.stem, load_file(file))
    return described


def find_newest_shards(folder):
    """Return the folders of the newest checkpoint below ``folder``, by rank."""
    files = folder.rglob("rank-*/step-*/manifest.json")
    shards = [x.parent for x in files if COPIES.isdisjoint(x.relative_to(folder).parts)]
    newest = max(shard.name for shard in shards)
    return sorted((x for x in shards if x.name == newest), key=lambda shard: shard.parent.name)


def hash_files(paths):
    """Return a digest for each of these paths that is a file."""
    return {str(path): hash_bytes(path.read_bytes()) for path in paths if path.is_file()}


def read_manifest(shard):
    return json.loads((shard / "manifest.json").read_text())["manifest"]


def read_stored_state(shard):
    """Return the state in a shard. This avoids thinwire's reader, which is being tested."""
    manifest = read_manifest(shard)
    state = {
        "rank": manifest["rank"],
        "samples": manifest["text"],
        "step": manifest["step"],
        "steps": manifest["steps"],
        "steps_per_epoch": manifest["steps_per_epoch"],
        "pipeline_step": manifest["pipeline"]["step"],
    }
    state |= describe_values("weights", load_file(shard / "model.safetensors"))
    state |= describe_values("optimizer", load_file(shard / "optimizer.safetensors"))
    state |= describe_values("optimizer", manifest["weights"]["numbers"])
    progress = load_file(shard / "progress.safetensors")
    del progress["steps_ms"]
    state |= describe_values("progress", progress)
    for entry in manifest["pipeline"]["references"]:
        link = name_link(entry)
        table = load_file(shard / f"link-{link}.safetensors")
        state |= describe_references(link, table, read_stored_rows(shard, entry, table))
    return state | describe_journal(manifest["journal"]) | describe_files(shard)


def name_link(place):
    return "{edge}-{direction}-{tensor}-{role}".format(**place)


def read_stored_rows(shard, entry, table):
    """Yield the bytes of each reference, from the link's file or from the slots that it names."""
    start = 0
    for index, values in enumerate(table["values"].tolist()):
        size = REFERENCE_FORMATS[entry["precision"]].nbytes(values)
        if "slots" in table:
            slot_size, slot = table["slots"][index].tolist()
            file = shard.parent / "references" / f"{name_link(entry)}-{slot_size}.rows"
            yield file.read_bytes()[slot * slot_size :][:size]
        else:
            yield to_bytes(table["rows"][start : start + size])
            start += size


def describe_rank(run, journal, step):
    """Return the state that a rank holds after ``step`` steps, without changing it."""
    with tempfile.TemporaryDirectory() as name:
        # References would be pinned to this folder, so they are read from their stores.
        pipeline = run.pipeline.checkpoint(name, references=False)
        run.replicas.save(Path(name))
        state = describe_files(Path(name))
    state |= {
        "rank": run.place.rank,
        "samples": run.data.sha256,
        "step": step,
        "steps": run.steps,
        "steps_per_epoch": run.steps_per_epoch,
        "pipeline_step": pipeline["step"],
    }
    tensors = run.named_tensors()
    state |= describe_values("weights", tensors)
    for name, tensor in tensors.items():
        state |= describe_values(f"optimizer/{name}", run.optimizer.state.get(tensor, {}))
    progress = {
        "rng.cpu": torch.get_rng_state(),
        "loss_scale": run.scale.to_tensor(),
        "has_left_float16": torch.tensor(run.fallback.is_done),
    }
    state |= describe_values("progress", progress)
    for place, _, store in run.pipeline._references.placed:
        table = store.table(store.references)
        state |= describe_references(name_link(place), table, read_held_rows(store))
    return state | describe_journal(journal.state_dict())


def read_held_rows(store):
    """Yield the bytes that a step would get for each reference, but leave it on the disk."""
    for reference in store.references:
        row = reference.row
        if row is None:
            (row,) = store.tier._read([(reference.slot, reference.length, reference.hash)])
        yield b"" if row is None else to_bytes(row)

"""Types ``finetune --nodes 2`` and ``join`` for a model of published size, on two null cards."""

import contextlib
import json
import os
import subprocess
from typing import NamedTuple

import huggingface_hub
import torch
import transformers

from tests.models import todays
from tests.null_cuda.build import with_card
from tests.plain_install import PLAIN
from tests.ports import reserve_port
from thinwire.app.runs import migration
from thinwire.models._transformers_internals import get_saved_layout, to_saved


class Machine(NamedTuple):
    """What a machine has printed and logged, and the bytes of its card."""

    output: str
    events: list[dict]
    estimate: int
    peak: int

    def select(self, event):
        return [entry for entry in self.events if entry["event"] == event]


def save_sparse_model(family, folder, **changes):
    """Write a model of the published widths, whose weights take no space on disk."""
    config = todays.published_config(family, **changes)
    config.save_pretrained(folder)
    todays.tokenizer_of(family).save_pretrained(folder)
    todays.build(family).generation_config.save_pretrained(folder)
    with torch.device("meta"):
        model = getattr(transformers, config.architectures[0])(config)
    tensors = to_saved(model, get_saved_layout(model.bfloat16()))
    # A file that is larger than the RAM could not be mapped, and its holes would be read.
    shards = huggingface_hub.split_state_dict_into_shards_factory(
        tensors, get_storage_size=lambda x: x.nbytes, filename_pattern="model{suffix}.safetensors"
    )
    for file, names in shards.filename_to_tensors.items():
        write_sparse_file(folder / file, {name: tensors[name] for name in names})
    index = {"metadata": shards.metadata, "weight_map": shards.tensor_to_filename}
    (folder / "model.safetensors.index.json").write_text(json.dumps(index))


def write_sparse_file(path, tensors):
    """Write the safetensors header of tensors in bfloat16, and a hole for their values."""
    entries = {}
    end = 0
    for name, x in tensors.items():
        start = end
        end += x.nbytes
        entries[name] = {"dtype": "BF16", "shape": x.shape, "data_offsets": [start, end]}
    header = json.dumps(entries).encode()
    header += b" " * (-len(header) % 8)
    with path.open("wb") as file:
        file.write(len(header).to_bytes(8, "little") + header)
        file.truncate(file.tell() + end)


def write_chats(path, tokens):
    """Write chats of uneven lengths, of which a quarter have nearly ``tokens`` tokens."""
    longest = tokens - 100  # The template adds the rest.
    todays.write_chats(path, 6, shortest=longest, longest=longest, seed=1)
    long_chats = path.read_text()
    todays.write_chats(path, 18, shortest=50, longest=longest)
    path.write_text(path.read_text() + long_chats)


def finetune(folder, cards, options=(), tokens=2000, timeout=900, chats=None, **variables):
    """Train ``folder/model`` for two steps, and return the settings and a ``Machine`` per card."""
    if chats is None:
        chats = folder / "chats.jsonl"
        write_chats(chats, tokens)
    address = f"127.0.0.1:{reserve_port()}"
    run = folder / "run"
    line = ["finetune", folder / "model", chats, "--steps=2", f"--out={run}"]
    if len(cards) > 1:
        line += [f"--nodes={len(cards)}", f"--address={address}", f"--listen={address}"]
        line += ["--send=data", "--arrange=all"]
    variables |= {"OMP_NUM_THREADS": "1", "THINWIRE_KEY": "k7qzt2mwb5xhd3rfy6cnp4ja"}
    homes = [folder / f"machine-{number}" for number in range(len(cards))]
    with contextlib.ExitStack() as cleanup:
        processes = []
        for card, home in zip(cards, homes, strict=True):
            home.mkdir()
            words = ["join", address] if processes else [*line, *options]
            process = subprocess.Popen(
                [PLAIN / "bin/thinwire", *words],
                cwd=home,
                env=os.environ | with_card(card) | variables | {"NULL_CUDA_LOG": home / "events"},
                stdin=subprocess.DEVNULL,
                stdout=cleanup.enter_context((home / "output").open("w")),
                stderr=subprocess.STDOUT,
            )
            cleanup.callback(process.kill)
            processes.append(process)
        has_failed = any(process.wait(timeout) for process in processes)
    outputs = [(home / "output").read_text() for home in homes]
    assert not has_failed, "\n".join(outputs)
    machines = []
    ranks = json.loads((run / "summary.json").read_text())["memory"]
    for home, output, rank in zip(homes, outputs, ranks, strict=True):
        events = [*map(json.loads, (home / "events").read_text().splitlines())]
        estimate = sum(rank["estimate"].values())
        machines.append(Machine(output, events, estimate, rank["device_peak"]))
    return migration.read_settings(run), machines

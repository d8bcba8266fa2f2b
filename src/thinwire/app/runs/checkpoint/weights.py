"""Save, load and transfer weights and optimizer state by global name.

A name such as ``blocks.3.qkv.weight`` does not depend on the number of stages, so a run can be
resumed with another one.
"""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load, save, save_file
from torch import Tensor

from thinwire.models.files import open_any_size
from thinwire.models.tensor_files import read_metadata
from thinwire.utils.console.errors import ConfigError
from thinwire.utils.console.words import counted, printable

MODEL_FILE = "model.safetensors"
OPTIMIZER_FILE = "optimizer.safetensors"
#: Before the name of a trained tensor, this names a copy of the value with which the run began.
INITIAL_PREFIX = "initial."
_NUMBERS = "numbers"  # in the metadata of an entry's bytes


@dataclasses.dataclass(frozen=True)
class Entry:
    """A parameter or buffer, with its optimizer ``state`` as tensors and numbers by key."""

    value: Tensor
    state: dict[str, Any]


def collect_entries(
    tensors: Mapping[str, Tensor], optimizer: torch.optim.Optimizer
) -> dict[str, Entry]:
    """Return the entries of named parameters and buffers, which share the tensors' memory."""
    return {
        name: Entry(tensor.detach(), dict(optimizer.state.get(tensor, {})))
        for name, tensor in tensors.items()
    }


def load_entries(
    entries: Mapping[str, Entry], tensors: Mapping[str, Tensor], optimizer: torch.optim.Optimizer
) -> None:
    """Copy ``entries`` into the parameters and buffers of the same names, and into the optimizer.

    Raises ValueError if an entry doesn't fit; nothing is copied then.
    """
    copy_values(entries, tensors)
    names = {id(tensor): name for name, tensor in tensors.items()}
    parameters = [p for group in optimizer.param_groups for p in group["params"]]
    optimizer_states = {index: entries[names[id(p)]].state for index, p in enumerate(parameters)}
    state = optimizer.state_dict() | {"state": {i: k for i, k in optimizer_states.items() if k}}
    optimizer.load_state_dict(state)  # moves each tensor to the right device and dtype


def check_all_used(stored: Iterable[str], expected: Collection[str]) -> None:
    """Raise ConfigError if a checkpoint has a tensor for which its model has no place.

    Without that tensor, the model would silently be another one than was trained.
    """
    unused = [x for x in stored if x not in expected and not x.startswith(INITIAL_PREFIX)]
    if unused:
        raise ConfigError(
            f"the checkpoint has {counted(len(unused), 'tensor')} for which the run's model has no "
            f"place, such as {printable(min(unused))}; the model or the settings of LoRA have "
            "changed since, so put them back"
        )


def copy_values(entries: Mapping[str, Entry], tensors: Mapping[str, Tensor]) -> None:
    """Copy only the values; raises ValueError if an entry doesn't fit, with nothing copied."""
    for name, tensor in tensors.items():
        _check_entry_fits(name, entries[name], tensor)
    with torch.no_grad():
        for name, tensor in tensors.items():
            tensor.copy_(entries[name].value)


def _check_entry_fits(name: str, entry: Entry, tensor: Tensor) -> None:
    """Raise ValueError unless an entry's value and optimizer state fit ``tensor``."""
    states = {f"/{key}": x for key, x in entry.state.items() if isinstance(x, Tensor)}
    tensors = {"": entry.value} | states
    for key, value in tensors.items():
        fits = value.shape == tensor.shape or (key and value.dim() == 0)
        is_code = key == "/offset" and value.dtype in (torch.int8, torch.int16)  # of HALP
        if not fits or (value.is_floating_point() != tensor.is_floating_point() and not is_code):
            raise ValueError(
                f"{name}{key} is {value.dtype} of shape {tuple(value.shape)}, not {tensor.dtype} "
                f"of {tuple(tensor.shape)}"
            )


def write_entries(entries: Mapping[str, Entry], folder: Path) -> dict[str, Any]:
    """Write the entries to two files in ``folder``; returns their section of the manifest."""
    optimizer_tensors = {}
    numbers = {}
    for name, entry in entries.items():
        for key, value in entry.state.items():
            if isinstance(value, Tensor):
                optimizer_tensors[f"{name}/{key}"] = _to_cpu(value)
            else:
                numbers[f"{name}/{key}"] = value
    save_file({name: _to_cpu(e.value) for name, e in entries.items()}, folder / MODEL_FILE)
    save_file(optimizer_tensors, folder / OPTIMIZER_FILE)
    return {"names": sorted(entries), "numbers": numbers}


def read_entries(folder: Path, index: Mapping[str, Any], names: Iterable[str]) -> dict[str, Entry]:
    """Read the entries of ``names`` from ``folder``; ``index`` comes from ``write_entries``."""
    entries = {}
    with (
        open_any_size(folder / MODEL_FILE) as values,
        open_any_size(folder / OPTIMIZER_FILE) as states,
    ):
        state_keys: dict[str, list[str]] = {}
        for key in states.keys():  # noqa: SIM118  no mapping: it can't be iterated over
            state_keys.setdefault(key.rpartition("/")[0], []).append(key)
        for name in names:
            # an optimizer keeps its tensors, and Windows deletes no file that they still map
            optimizer_state = {
                k.rpartition("/")[2]: states.get_tensor(k).clone() for k in state_keys.get(name, [])
            }
            entries[name] = Entry(values.get_tensor(name), optimizer_state)
    for key, number in index["numbers"].items():
        name, _, kind = key.rpartition("/")
        if name in entries:
            entries[name].state[kind] = number
    return entries


def serialize_entry(entry: Entry) -> bytes:
    """Serialize an entry as a safetensors document."""
    tensors = {f"kept/{k}": _to_cpu(v) for k, v in entry.state.items() if isinstance(v, Tensor)}
    numbers = {k: v for k, v in entry.state.items() if not isinstance(v, Tensor)}
    tensors["value"] = _to_cpu(entry.value)
    return save(tensors, metadata={_NUMBERS: json.dumps(numbers)})


def deserialize_entry(data: bytes) -> Entry:
    """Deserialize the result of ``serialize_entry``."""
    tensors = load(data)
    numbers = read_metadata(data, _NUMBERS)
    optimizer_tensors = {k.removeprefix("kept/"): t for k, t in tensors.items() if k != "value"}
    return Entry(tensors["value"], optimizer_tensors | numbers)


def _to_cpu(tensor: Tensor) -> Tensor:
    return tensor.detach().cpu().contiguous()

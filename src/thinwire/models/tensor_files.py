"""Reads and writes safetensors files one tensor at a time.

The safetensors library writes a file only from tensors that are all in memory. Here the header is
written first, from shapes alone, and each tensor is then put into its place.
"""

from __future__ import annotations

import functools
import json
import shutil
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import save
from torch import Tensor

from thinwire.models.files import INDEX, open_tensors
from thinwire.utils.console.bar import Bar
from thinwire.utils.console.errors import ConfigError, NoSpaceError
from thinwire.utils.console.words import one_line
from thinwire.utils.units import bytes_text

_LENGTH = 8  # A file begins with the length of its header, in this many bytes.


class TensorFiles(Mapping[str, Tensor]):
    """The tensors of safetensors files by name; each takes memory only while it is in use.

    ``rename`` gives each tensor its name here from that in its file.

    Raises:
        ConfigError: A file is damaged or gone, now or when one of its tensors is read.
    """

    def __init__(self, paths: Iterable[Path], rename: Callable[[str], str] = str) -> None:
        try:
            places = [(path, name) for path in paths for name in open_tensors(path).keys()]  # noqa: SIM118
        except ValueError as error:
            raise ConfigError(one_line(error)) from None
        self._places = {rename(name): (path, name) for path, name in places}

    def leave_out(self, prefix: str) -> None:
        """Forget the tensors whose names begin with ``prefix``."""
        self._places = {n: place for n, place in self._places.items() if not n.startswith(prefix)}

    def __getitem__(self, name: str) -> Tensor:
        path, stored_name = self._places[name]
        try:
            # A file that stays open keeps what was read.
            with open_tensors(path) as file:
                tensor: Tensor = file.get_tensor(stored_name)
        except ValueError as error:
            raise ConfigError(f"{one_line(error)}; export when the run has stopped") from None
        return tensor

    def __iter__(self) -> Iterator[str]:
        return iter(self._places)

    def __len__(self) -> int:
        return len(self._places)


def to_layout(tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return tensors of the same shapes and dtypes on the meta device."""
    return {name: tensor.to("meta") for name, tensor in tensors.items()}


def check_space(folder: Path, size: int) -> None:
    """Raise ConfigError unless ``size`` bytes are free on the disk of ``folder``."""
    if size > (free := shutil.disk_usage(folder).free):
        raise NoSpaceError(
            f"the export needs {bytes_text(size)}, but its disk has {bytes_text(free)} free; make "
            "room, or export to another disk"
        )


def write_tensors(
    layout: Mapping[str, Tensor],
    tensors: Iterable[tuple[str, Tensor]],
    path: Path,
    dtype: torch.dtype | None = None,
    shard_bytes: int | None = None,
) -> None:
    """Write a safetensors file while holding one tensor at a time.

    Args:
        layout: A tensor with the shape and dtype of each of ``tensors``, usually a meta tensor.
        tensors: The names and values, in any order.
        path: The file to write.
        dtype: The type in which floating-point tensors are stored. Default: their own.
        shard_bytes: Tensors that take more are written as shards and an index beside ``path``, as
            transformers does it. Default: one file of any size.

    Raises:
        ConfigError: The disk has too little space, or a value is too large for ``dtype``.
    """
    layout = {n: x.to("meta", dtype if x.is_floating_point() else None) for n, x in layout.items()}
    size = sum(x.nbytes for x in layout.values())
    check_space(path.parent, size)
    files = {path: [*layout]}
    if shard_bytes is not None and size > shard_bytes:
        files = _plan_shards(layout, path, shard_bytes)
    places = {
        name: (shard, offset)
        for shard, names in files.items()
        for name, offset in _write_header({name: layout[name] for name in names}, shard).items()
    }
    with Bar("writing the model", size) as bar:
        for name, tensor in tensors:
            assert tensor.shape == layout[name].shape, name
            _write_at(_cast(name, tensor, layout[name].dtype), *places.pop(name))
            bar.advance(layout[name].nbytes)
            del tensor  # before the next one is computed
    assert not places, [*places]


def _plan_shards(layout: dict[str, Tensor], path: Path, limit: int) -> dict[Path, list[str]]:
    """Return the names of the tensors in each shard, and write the index of the shards."""
    from huggingface_hub import split_state_dict_into_shards_factory

    split = split_state_dict_into_shards_factory(
        layout,
        get_storage_size=lambda x: x.nbytes,
        filename_pattern="model{suffix}.safetensors",
        max_shard_size=limit,
    )
    index = {"metadata": split.metadata, "weight_map": split.tensor_to_filename}
    path.with_name(INDEX).write_bytes(json.dumps(index, indent=2, sort_keys=True).encode() + b"\n")
    return {path.with_name(file): names for file, names in split.filename_to_tensors.items()}


def _write_header(layout: Mapping[str, Tensor], path: Path) -> dict[str, int]:
    """Begin a file for the tensors of ``layout``, and return the offset of each in bytes."""
    entries, starts, end = {}, {}, 0
    for name, x in sorted(
        layout.items(), key=lambda item: -item[1].element_size()
    ):  # for alignment
        starts[name], end = end, end + x.nbytes
        offsets = [starts[name], end]
        entries[name] = {"dtype": _get_code(x.dtype), "shape": [*x.shape], "data_offsets": offsets}
    header = json.dumps({"__metadata__": {"format": "pt"}} | entries).encode()
    header += b" " * (-len(header) % _LENGTH)
    path.write_bytes(len(header).to_bytes(_LENGTH, "little") + header)
    return {name: _LENGTH + len(header) + start for name, start in starts.items()}


@functools.cache
def _get_code(dtype: torch.dtype) -> str:
    """Return the name that safetensors has for a dtype, such as ``BF16``."""
    return str(json.loads(save({"x": torch.empty(0, dtype=dtype)})[_LENGTH:])["x"]["dtype"])


def _cast(name: str, tensor: Tensor, dtype: torch.dtype) -> Tensor:
    cast = tensor.detach().to(dtype)
    if dtype == torch.float16 != tensor.dtype and cast.isinf().any():
        raise ConfigError(f"--dtype float16: {name} has values that are too large; take bfloat16")
    return cast


def _write_at(tensor: Tensor, path: Path, offset: int) -> None:
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(tensor.contiguous().view(-1).view(torch.uint8).numpy().data)


def read_metadata(data: bytes, name: str) -> Any:
    """Read a JSON value from the metadata of a safetensors document."""
    size = int.from_bytes(data[:8], "little")  # of the header, as safetensors writes it
    return json.loads(json.loads(data[8 : 8 + size])["__metadata__"][name])

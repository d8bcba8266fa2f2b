"""The weights of some stages, with the values that a GGUF export of their model would have.

They are rounded once, into a temporary file without a name, and decoded whenever they are read.
"""

from __future__ import annotations

import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import IO, NamedTuple

import gguf
import numpy as np
import torch
from gguf import GGMLQuantizationType as Type
from torch import Tensor

from thinwire.app.export.disk_needs import DiskNeeds
from thinwire.app.export.gguf.families import build_converter
from thinwire.app.export.gguf.tensors import MergedTensors
from thinwire.app.export.gguf.writing import FLOATS, choose_types, encode_tensor
from thinwire.app.export.trained import TrainedModel
from thinwire.models.columns import take_part
from thinwire.models.stored_weights import plain_name
from thinwire.utils.console.bar import tracked
from thinwire.utils.console.errors import blame

_SCALE_BYTES = 2  # A block of integers begins with its scale in f16.
_, _BLOCK_BYTES = gguf.GGML_QUANT_SIZES[Type.Q8_0]
#: A CPU decodes five times as fast to float32, in which a large head would take gigabytes.
_MAX_WIDE_BYTES = 1 << 26


class _Entry(NamedTuple):
    """A tensor of the merged model, with its type in the export, whose blocks lie along inputs."""

    source: str
    kind: Type
    is_transposed: bool


class RoundedWeights:
    """Rounds the tensors that an export would change.

    The export also reorders rows and whole heads, which leaves its blocks as they are.

    Args:
        trained: The run's model.
        first_names: The names of the stages' tensors, each with the first name of a tied one.
        dtype: A type that the gguf package can encode.

    Attributes:
        names: Those of ``first_names`` whose values in the export are not the run's.

    Raises:
        ConfigError: The export would fail, or the temporary folder has too little space.
    """

    def __init__(self, trained: TrainedModel, first_names: Mapping[str, str], dtype: str) -> None:
        self._entries = _list_entries(trained, first_names, dtype)
        self.names = set(self._entries)
        layout = {x: _make_bytes(x, trained.layout[x.source]) for x in self._entries.values()}
        sizes = [x.numel() for x in layout.values()]
        if not sizes:
            return
        folder = Path(tempfile.gettempdir())
        sources = [entry.source for entry in layout]
        needs = DiskNeeds(folder)
        needs.written = sum(sizes)
        needs.add_download(trained.base, trained.list_base_tensors(sources))
        needs.check()
        trained.fetch_base(sources)
        with blame(str(folder), OSError), tempfile.TemporaryFile() as file:
            for entry in tracked(f"rounding to {dtype}", layout, len(layout)):
                _write_entry(trained, entry, file)
            file.flush()
            parts = torch.from_numpy(np.memmap(file, np.uint8, "c")).split(sizes)
        self._bytes = {x: part.view_as(layout[x]) for x, part in zip(layout, parts, strict=True)}

    def read(
        self, name: str, device: torch.device | str = "cpu", rows: Tensor | None = None
    ) -> Tensor:
        """Return a stage's tensor in the model's layout, or the ``rows`` of an embedding."""
        entry = self._entries[name]
        data = self._bytes[entry] if rows is None else self._bytes[entry][rows.cpu()]
        if entry.kind in FLOATS:
            values = data.to(device, copy=True).view(FLOATS[entry.kind])
        else:
            blocks = data.to(device).unflatten(-1, (-1, _BLOCK_BYTES))
            scales = blocks[..., :_SCALE_BYTES].contiguous().view(torch.float16)
            is_wide = blocks.is_cpu and blocks.numel() <= _MAX_WIDE_BYTES
            dtype = torch.float32 if is_wide else torch.float16
            integers = blocks[..., _SCALE_BYTES:].view(torch.int8)
            values = integers.to(dtype).mul_(scales.to(dtype)).flatten(-2)
        if rows is not None:
            return take_part(name, values.flatten(0, -2)).view(*rows.shape, -1)
        return take_part(name, values.mT if entry.is_transposed else values)


def _list_entries(
    trained: TrainedModel, first_names: Mapping[str, str], dtype: str
) -> dict[str, _Entry]:
    converter = build_converter(trained.skeleton.config)
    merged = MergedTensors(trained, converter)
    types = choose_types(merged.layout, dtype, merged.list_mxfp4())
    tensors = trained.skeleton.state_dict()
    entries = {}
    for name, first_name in first_names.items():
        plain = plain_name(name)
        # The merged model has neither adapters nor the originals of layers that were trained whole.
        if plain not in tensors or ".original_module." in name:
            continue
        source = plain if plain in trained.layout else plain_name(first_name)
        *_, (target, _) = converter.convert_tensor(plain, tensors[plain])
        kind = types.get(target, types["token_embd.weight"])  # A tied head is not written again.
        if kind in (Type.F32, Type.MXFP4):  # These types are exact.
            if not trained.is_rounded_in_run(source):
                continue
            kind = Type.BF16 if kind == Type.MXFP4 else kind  # It holds the same values.
        entries[name] = _Entry(source, kind, converter.is_transposed(plain))
    return entries


def _make_bytes(entry: _Entry, like: Tensor) -> Tensor:
    """Return the bytes of an entry on the meta device, as [..., outputs, bytes of a row]."""
    shape = (like.mT if entry.is_transposed else like).shape
    kind = entry.kind if entry.kind in FLOATS else Type.Q8_0
    return torch.empty(gguf.quant_shape_to_byte_shape(shape, kind), device="meta")


def _write_entry(trained: TrainedModel, entry: _Entry, file: IO[bytes]) -> None:
    ((name, tensor),) = trained.iter_tensors([entry.source], widens=False)
    tensor = tensor.mT if entry.is_transposed else tensor
    for chunk in encode_tensor(name, tensor, entry.kind, trained.is_trained(name)):
        file.write(chunk if entry.kind in FLOATS else _unpack_blocks(chunk, entry.kind))


def _unpack_blocks(chunk: bytes, kind: Type) -> bytes:
    """Return blocks of integers with the same values in q8_0, which any device decodes quickly."""
    blocks = np.frombuffer(chunk, np.uint8).reshape(-1, gguf.GGML_QUANT_SIZES[kind][1])
    unscaled = blocks.copy()
    unscaled[:, :_SCALE_BYTES] = np.ones(1, np.float16).view(np.uint8)
    integers = gguf.dequantize(unscaled, kind).astype(np.int8)
    return np.hstack([blocks[:, :_SCALE_BYTES], integers.view(np.uint8)]).tobytes()

"""Writes a GGUF file one tensor at a time.

The gguf library writes the header from shapes alone, and each tensor is then put into its place.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

import gguf
import numpy as np
import torch
from gguf import GGMLQuantizationType as Type
from torch import Tensor

from thinwire.app.config.config import ConfigError
from thinwire.app.export.gguf import MIXED_TYPES, NARROW_TYPES, llama_quantize
from thinwire.app.export.rounding import make_generator, round_trained
from thinwire.models.tensor_files import check_space
from thinwire.utils.console.bar import Bar

_CHUNK = 2**20  # The number of values that are converted at once.
FLOATS = {Type.F32: torch.float32, Type.F16: torch.float16, Type.BF16: torch.bfloat16}
_F16_MAX = torch.finfo(torch.float16).max
#: The largest magnitudes. A block has 32 integers up to 127, 16 or 8, and one scale in f16.
_LARGEST = {
    Type.F16: _F16_MAX,
    Type.Q8_0: 127 * _F16_MAX,
    Type.Q5_0: 16 * _F16_MAX,
    Type.Q4_0: 8 * _F16_MAX,
}
#: The code of each doubled magnitude of MXFP4, which are 0, 1, 2, 3, 4, 6, 8 and 12.
_MXFP4_CODES = torch.tensor([0, 1, 2, 3, 4, 0, 5, 0, 6, 0, 0, 0, 7], dtype=torch.uint8)


def write_gguf(
    path: Path,
    architecture: str,
    metadata: Mapping[str, Any],
    layout: Mapping[str, Tensor],
    tensors: Iterable[tuple[str, Tensor]],
    dtype: str,
    mxfp4: Collection[str] = (),
    trained: Collection[str] = (),
) -> list[str]:
    """Write a GGUF file while holding one tensor at a time, and return notes for the user.

    Args:
        path: The file to write.
        architecture: The name of the architecture in llama.cpp.
        metadata: The values by their keys. Integers are stored as uint32, and in lists as int32.
        layout: A tensor with the shape of each of ``tensors``, usually a meta tensor.
        tensors: The names and values, in any order.
        dtype: The type of the matrices, such as f16, q4_0 or q4_k_m.
        mxfp4: The tensors whose values come from MXFP4. In place of q8_0, q5_0 and q4_0 they get
            that type again, which is smaller and exact.
        trained: The tensors whose small changes are to be kept in bf16.

    Raises:
        ConfigError: The disk has too little space, a value is too large for ``dtype``, or
            ``llama-quantize`` has failed.
    """
    if dtype not in MIXED_TYPES:
        return _write_file(path, architecture, metadata, layout, tensors, dtype, mxfp4, trained)
    # llama-quantize reads a whole file, and refuses one that is quantized already.
    check_space(path.parent, estimate_disk_bytes(layout, dtype))
    source = path.with_name(".unquantized.gguf")
    try:
        _write_file(source, architecture, metadata, layout, tensors, "f16")
        return llama_quantize.quantize(source, path, dtype)
    finally:
        source.unlink(missing_ok=True)


def _write_file(
    path: Path,
    architecture: str,
    metadata: Mapping[str, Any],
    layout: Mapping[str, Tensor],
    tensors: Iterable[tuple[str, Tensor]],
    dtype: str,
    mxfp4: Collection[str] = (),
    trained: Collection[str] = (),
) -> list[str]:
    """Write a file in a type that the gguf package can encode."""
    requested = Type[dtype.upper()]
    writer = gguf.GGUFWriter(path, architecture)
    file_type = "ALL_F32" if dtype == "f32" else f"MOSTLY_{requested.name}"
    writer.add_file_type(gguf.LlamaFileType[file_type])
    writer.add_quantization_version(gguf.GGML_QUANT_VERSION)
    for key, value in metadata.items():
        if type(value) is int:
            writer.add_uint32(key, value)
        elif value != []:
            writer.add_key_value(key, value, gguf.GGUFValueType.get_type(value))
    types = choose_types(layout, dtype, mxfp4)
    offsets = {}
    end = 0
    for name, tensor in layout.items():
        size = _tensor_bytes(tensor, types[name])
        writer.add_tensor_info(name, tensor.shape, np.dtype(np.float32), size, types[name])
        offsets[name] = end
        end += writer.ggml_pad(size, writer.data_alignment)
    check_space(path.parent, end)
    try:
        writer.write_header_to_file()
        writer.write_kv_data_to_file()
        writer.write_ti_data_to_file()
    finally:
        writer.close()
    start = writer.ggml_pad(path.stat().st_size, writer.data_alignment)
    with path.open("r+b") as file, Bar("writing the model", end) as bar:
        for name, tensor in tensors:
            assert tensor.shape == layout[name].shape, name
            file.seek(start + offsets.pop(name))
            for chunk in encode_tensor(name, tensor, types[name], name in trained):
                bar.advance(file.write(chunk))
            del tensor  # It is freed before the next one is computed.
        file.truncate(start + end)  # This pads the last tensor.
    assert not offsets, [*offsets]
    count = [*types.values()].count(Type.F16)
    if count and requested not in FLOATS:
        reason = f"{dtype} needs rows of 32 × n values"
        return [f"{count} of {len(types)} tensors are f16, since {reason}"]
    return []


def _head_name(layout: Mapping[str, Tensor]) -> str:
    """Return the name of the matrix that gives the logits, which is the embedding if it is tied."""
    return "output.weight" if "output.weight" in layout else "token_embd.weight"


def choose_types(
    layout: Mapping[str, Tensor], dtype: str, mxfp4: Collection[str] = ()
) -> dict[str, Type]:
    """Return the type of each tensor in a file of ``dtype``."""
    requested = Type[dtype.upper()]
    types = {name: _choose_type(name, tensor, requested) for name, tensor in layout.items()}
    head = _head_name(layout)
    if dtype in NARROW_TYPES and head in layout:
        # Its errors go straight into the logits. llama.cpp keeps it in q6_k, or else in q8_0.
        types[head] = _choose_type(head, layout[head], Type.Q8_0)
    if requested not in FLOATS:
        types |= dict.fromkeys(mxfp4, Type.MXFP4)
    return types


def _tensor_bytes(tensor: Tensor, kind: Type) -> int:
    return math.prod(gguf.quant_shape_to_byte_shape(tensor.shape, kind))


def estimate_file_size(
    layout: Mapping[str, Tensor], dtype: str, mxfp4: Collection[str] = ()
) -> int:
    """Return the bytes of a file's tensors; for ``llama-quantize``, that is a generous estimate."""
    if dtype not in MIXED_TYPES:
        types = choose_types(layout, dtype, mxfp4)
        return sum(_tensor_bytes(layout[name], kind) for name, kind in types.items())
    total = 0
    # The head, and rows that do not fill blocks of 256 values, get other types up to q8_0.
    for name, widest in choose_types(layout, "q8_0").items():
        tensor = layout[name]
        if widest == Type.Q8_0 and name != _head_name(layout) and tensor.shape[-1] % gguf.QK_K == 0:
            total += math.ceil(tensor.numel() * MIXED_TYPES[dtype] / 8)
        else:
            total += _tensor_bytes(tensor, widest)
    return total


def estimate_disk_bytes(
    layout: Mapping[str, Tensor], dtype: str, mxfp4: Collection[str] = ()
) -> int:
    """Return the bytes that ``write_gguf`` needs, with those of its temporary file."""
    temporary = estimate_file_size(layout, "f16") if dtype in MIXED_TYPES else 0
    return temporary + estimate_file_size(layout, dtype, mxfp4)


def _choose_type(name: str, tensor: Tensor, requested: Type) -> Type:
    if tensor.dim() == 1 or name.endswith(".bias") or "ssm_conv1d" in name:
        return Type.F32  # llama.cpp computes with these in no other type.
    if "ffn_gate_inp" in name:
        return Type.F32  # The choices of a router must not change.
    return Type.F16 if tensor.shape[-1] % gguf.GGML_QUANT_SIZES[requested][0] else requested


def encode_tensor(name: str, tensor: Tensor, kind: Type, is_trained: bool) -> Iterator[bytes]:
    """Yield the bytes of a tensor, a few rows at a time."""
    generator = make_generator(name)
    for matrix in tensor.detach() if tensor.dim() == 3 else [torch.atleast_2d(tensor.detach())]:
        for rows in matrix.split(max(1, _CHUNK // matrix.shape[1])):
            rows = rows.float().contiguous()
            if kind in _LARGEST and rows.abs().max() > _LARGEST[kind]:
                advice = f"too large for {kind.name.lower()}; use --dtype bf16"
                raise ConfigError(f"{name} has values that are {advice}")
            if kind == Type.BF16 and is_trained:
                rows = round_trained(rows, generator)
            if kind in FLOATS:
                yield rows.to(FLOATS[kind]).view(torch.uint8).numpy().tobytes()
            elif kind in _LARGEST:
                yield gguf.quantize(rows.numpy(), kind).tobytes()
            else:
                yield _pack_mxfp4(rows).numpy().tobytes()


def _pack_mxfp4(rows: Tensor) -> Tensor:
    """Return the blocks of values that MXFP4 holds exactly, which need no search for the nearest.

    A block has a biased exponent of 2, and 16 bytes with its first half in the low four bits.
    """
    blocks = rows.view(-1, 32)
    # The largest magnitude of a block becomes 4 or 6.
    exponents = (torch.frexp(blocks.abs().amax(1, keepdim=True)).exponent - 3).clamp(min=-126)
    doubled = blocks.abs() * torch.exp2(1.0 - exponents)
    codes = _MXFP4_CODES[doubled.round().int()] | (blocks < 0).to(torch.uint8) << 3
    return torch.cat([(exponents + 127).to(torch.uint8), codes[:, :16] | codes[:, 16:] << 4], 1)

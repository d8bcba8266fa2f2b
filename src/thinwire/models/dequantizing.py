"""Dequantizes the tensors of a checkpoint that is stored in bitsandbytes' formats, FP8 or MXFP4.

FP8 and MXFP4 go through the conversions of transformers. The formats of bitsandbytes are decoded
here, so that reading them needs neither that package nor a device that it supports. Experts that
are also held in MXFP4 are not decoded at all.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor

from thinwire.models.files import Files, read, tensor_file
from thinwire.models.weight_encoding import encode
from thinwire.models.widening import empty_parts
from thinwire.utils.weight_formats import MXFP4

KEY = "quantization_config"
_STATES = (".quant_state.bitsandbytes__nf4", ".quant_state.bitsandbytes__fp4")
_MAPS = ("absmax", "quant_map", "nested_absmax", "nested_quant_map")
#: The ends of names that only quantized checkpoints have, also those whose method is not read.
_QUANTIZED_NAME = re.compile(
    r"(_scale_inv|\.weight_scale|_proj_scales?|\.SCB|\.qweight|\.bitsandbytes__\w+)$"
)
# With these scale bytes, ``encode`` keeps every value of MXFP4. It rounds values below 1e-30, and
# refuses those that overflow.
_LEAST_EXACT_SCALE = 25
_GREATEST_EXACT_SCALE = 252


def get_method(settings: Any, source: object) -> str | None:
    """Return the method that a ``quantization_config`` names, or None if there is none.

    Raises:
        ValueError: Checkpoints of this method are not read.
    """
    if settings is None:
        return None
    settings = settings if isinstance(settings, dict) else {}
    is_bitsandbytes = settings.get("load_in_4bit") or settings.get("load_in_8bit")
    method = "bitsandbytes" if is_bitsandbytes else str(settings.get("quant_method", "unnamed"))
    if method not in ("bitsandbytes", "fp8", "mxfp4"):
        raise ValueError(
            f"{source} is quantized with the method {method!r}, but only bitsandbytes, fp8 and "
            "mxfp4 are read; use the unquantized model, with a dtype such as int8"
        )
    return method


def read_quantization(files: Files) -> Any:
    """Return the ``quantization_config`` of a checkpoint or of its language model, or None."""
    config = json.loads(files.need("config.json").read_bytes())
    return config.get(KEY) or (config.get("text_config") or {}).get(KEY)


class Dequantized:
    """The tensors of a checkpoint under their stored names, as if none of them were quantized.

    Attributes:
        method: The checkpoint's method of quantization, or None.
        names: The names that the tensors would have in an unquantized checkpoint.
        parts: For each quantized tensor, the stored name of each of its parts.

    Raises:
        ValueError: The checkpoint has no intact safetensors files, or its method is not read.
    """

    def __init__(self, files: Files) -> None:
        self._files, self._file_of = files, files.weights()
        self._settings = read_quantization(files)
        self.method = get_method(self._settings, files.source)
        if self.method is None:
            self._refuse_scales(filter(_QUANTIZED_NAME.search, self._file_of))
        self.parts = _find_parts(self.method, self._file_of) if self.method else {}
        used = {key for parts in self.parts.values() for key in parts.values()}
        self.names = (self._file_of.keys() - used) | self.parts.keys()

    def list_sources(self, name: str) -> list[str]:
        """Return the stored names that ``read`` needs for a tensor."""
        return [*self.parts[name].values()] if name in self.parts else [name]

    def read(self, name: str, dtype: torch.dtype, is_narrow: bool = False) -> Tensor:
        """Return the tensor for a parameter or buffer of ``dtype``.

        An unquantized tensor keeps its own type, and may be mapped from its file. With
        ``is_narrow``, one that a joining machine has received in bfloat16 is enough.
        """
        names, file_of = self.parts.get(name, {"weight": name}), self._file_of
        if is_narrow and self._files.partial and self._files.find(tensor_file(name, "bfloat16")):
            file_of = {name: tensor_file(name, "bfloat16")}
        parts = read(self._files, names, file_of, lambda name, tensor: tensor)
        if self.method is None and parts["weight"].element_size() == 1:
            # Unquantized layers have names like ".scale" too, but no weights of one byte.
            scale_name = re.compile(re.escape(name.rpartition(".")[0]) + r"\.\w*scale\w*")
            self._refuse_scales(filter(scale_name.fullmatch, self._file_of))
        try:
            if name in self.parts:
                return self._decode(parts).to(dtype)
            if self.method and dtype.is_floating_point and parts["weight"].element_size() == 1:
                raise ValueError("its scales are missing")
        except (RuntimeError, ValueError, LookupError, TypeError, ArithmeticError) as error:
            reason = f"it lacks {error}" if isinstance(error, KeyError) else str(error)
            raise ValueError(
                f"{self._files.source}: {name} cannot be dequantized from {self.method}: "
                + reason.partition("\n")[0]
            ) from None
        tensor: Tensor = parts["weight"]
        return tensor

    def read_mxfp4(self, name: str, shape: Sequence[int]) -> dict[str, Tensor] | None:
        """Return the buffers of ``QuantizedExperts`` for a tensor that is stored in MXFP4.

        Returns None unless its parts are intact and of ``shape``, [experts, outputs, inputs]. Then
        ``read`` decodes them, or says what is wrong.

        Raises:
            ValueError: A value is not finite.
        """
        if self.method != MXFP4 or self.parts.get(name, {}).keys() != {"blocks", "scales"}:
            return None
        stored = read(self._files, self.parts[name], self._file_of, lambda name, tensor: tensor)
        blocks = stored["blocks"]
        scales = stored["scales"]
        parts = empty_parts(shape, MXFP4, "cpu")
        if blocks.shape != parts["codes"].shape or scales.shape != blocks.shape[:-1]:
            return None
        if {blocks.dtype, scales.dtype} != {torch.uint8} or 2 * blocks[0, 0].numel() != shape[-1]:
            return None
        for expert in range(len(blocks)):  # One at a time needs little temporary memory.
            codes, exponents = _convert_mxfp4(blocks[expert], scales[expert])
            parts["codes"][expert] = codes
            parts["scales"][expert] = exponents
        return parts

    def _refuse_scales(self, names: Iterable[str]) -> None:
        """Raise ValueError if there are such tensors, which nothing says how to apply."""
        if name := min(names, default=None):
            raise ValueError(
                f"{self._files.source} has quantized weights, as {name} shows, but its config.json "
                f"has no {KEY}; restore that entry, or use the unquantized model"
            )

    def _decode(self, parts: Mapping[str, Tensor]) -> Tensor:
        if self.method == "fp8":
            block = self._settings.get("weight_block_size", (128, 128))
            return _decode_fp8(parts["weight"], parts["scales"], block)
        if self.method == "mxfp4":
            return _decode_mxfp4(parts["blocks"], parts["scales"])
        return _decode_4bit(parts) if "state" in parts else _decode_8bit(parts)


def _find_parts(method: str, stored: Collection[str]) -> dict[str, dict[str, str]]:
    """Find the quantized tensors by the names of their scales, since any layer may be skipped."""
    found = {}
    for key in stored:
        if method == "mxfp4" and key.endswith("_blocks"):
            name = key.removesuffix("_blocks")
            found[name] = {"blocks": key, "scales": f"{name}_scales"}
        elif method == "fp8" and key.endswith("_scale_inv"):
            name = key.removesuffix("_scale_inv")
            found[name] = {"weight": name, "scales": key}
        elif method == "bitsandbytes" and key.endswith(_STATES):
            name = key.rpartition(".quant_state.")[0]
            found[name] = {"weight": name, "state": key} | {m: f"{name}.{m}" for m in _MAPS}
        elif method == "bitsandbytes" and key.endswith(".SCB"):
            name = key.removesuffix("SCB") + "weight"
            found[name] = {"weight": name, "scales": key, "format": f"{name}_format"}
    return {
        name: {part: key for part, key in parts.items() if key in stored}
        for name, parts in found.items()
    }


def _decode_fp8(weight: Tensor, scales: Tensor, block: Any) -> Tensor:
    """Dequantize a matrix, or a stack of them, that has one scale for each block."""
    try:
        from transformers.integrations.finegrained_fp8 import Fp8Dequantize
    except ImportError as error:  # Older releases of transformers import Triton.
        raise ValueError(f"{error}; pip install -U transformers") from None

    if not (weight.is_floating_point() and scales.is_floating_point()):
        raise ValueError(f"it has {weight.dtype} values and {scales.dtype} scales, not floats")
    (rows, columns), grid = weight.shape[-2:], (1, 1, *scales.shape)[-2:]
    if not block or grid != (math.ceil(rows / block[0]), math.ceil(columns / block[1])):
        if rows % grid[0] or columns % grid[1]:
            raise ValueError(f"it has {grid} scales for {(rows, columns)} values")
        block = rows // grid[0], columns // grid[1]  # such as one scale for the whole matrix
    block = min(block[0], rows), min(block[1], columns)
    # The conversion needs whole blocks, but the last ones may be cut off.
    whole = torch.nn.functional.pad(weight.float(), (0, -columns % block[1], 0, -rows % block[0]))
    # Older releases of transformers ask a quantizer for the block, and name the values "weight$".
    quantizer = SimpleNamespace(quantization_config=SimpleNamespace(weight_block_size=block))
    inputs = {"weight": [whole], "weight$": [whole], "weight_scale_inv": [scales.float()]}
    conversion: Any = Fp8Dequantize
    result: Tensor = conversion(quantizer).convert(inputs, full_layer_name="weight")["weight"]
    return result[..., :rows, :columns].contiguous()


def _decode_mxfp4(blocks: Tensor, scales: Tensor) -> Tensor:
    """Dequantize the experts of a layer to bfloat16, which holds their values exactly."""
    from transformers.integrations.mxfp4 import convert_moe_packed_tensors

    if blocks.shape[:-1] != scales.shape:
        raise ValueError(f"it has {(*blocks.shape[:-1],)} blocks but {(*scales.shape,)} scales")
    return convert_moe_packed_tensors(blocks, scales, rows_per_chunk=2**16)


def _convert_mxfp4(blocks: Tensor, scales: Tensor) -> tuple[Tensor, Tensor]:
    """Return our codes and scales for one matrix, whose ``blocks`` are [outputs, groups, 16]."""
    # A checkpoint has the first of two values in the low half of their byte, and we in the high.
    codes = (blocks >> 4).add_(blocks, alpha=16)
    exponents = scales[..., None].clone()
    is_extreme = (scales < _LEAST_EXACT_SCALE) | (scales > _GREATEST_EXACT_SCALE)
    if is_extreme.any():
        # These groups are rare, and mostly zeros. Each is encoded as a row of its own.
        values = _decode_mxfp4(blocks[is_extreme][None, :, None], scales[is_extreme][None, :, None])
        encoded = encode(values[0].T, MXFP4)
        codes[is_extreme] = encoded["codes"][:, 0]
        exponents[is_extreme] = encoded["scales"][:, 0]
    return codes, exponents


def _decode_4bit(parts: Mapping[str, Tensor]) -> Tensor:
    """Dequantize NF4 or FP4: two indices into a table in each byte, and a scale for each block."""
    state = json.loads(parts["state"].numpy().tobytes())
    shape, scales = torch.Size(state["shape"]), parts["absmax"]
    if "nested_offset" in state:  # double quantization
        nested = parts["nested_quant_map"][scales.int()]
        scales = _scale_blocks(nested, parts["nested_absmax"], state["nested_blocksize"])
        scales += state["nested_offset"]
    packed = parts["weight"].flatten().view(torch.uint8)  # which may be stored as any type
    pairs = torch.cartesian_prod(*[parts["quant_map"].float()] * 2)  # the two values of each byte
    values = pairs.index_select(0, packed.int()).flatten()[: shape.numel()]
    dtype = {"float16": torch.float16, "bfloat16": torch.bfloat16}.get(state["dtype"], values.dtype)
    return _scale_blocks(values, scales, state["blocksize"]).view(shape).to(dtype)


def _scale_blocks(values: Tensor, scales: Tensor, block: int) -> Tensor:
    """Multiply each block of ``values`` by its scale, in place. The last block may be shorter."""
    if scales.shape != (math.ceil(len(values) / block),):
        raise ValueError(f"it has {scales.numel()} scales for {len(values)} values")
    whole = len(values) // block
    values[: whole * block].view(whole, block).mul_(scales[:whole, None])
    values[whole * block :].mul_(scales[-1])
    return values


def _decode_8bit(parts: Mapping[str, Tensor]) -> Tensor:
    """Dequantize LLM.int8(), which stores the largest magnitude of each row."""
    if "format" in parts and parts["format"].item() != 0:
        raise ValueError("its values are in the order of one kind of GPU, not in rows")
    return parts["weight"] * parts["scales"].view(len(parts["weight"]), 1) * (1 / 127)

"""Checkpoints in the formats of bitsandbytes, written by hand so that it need not be installed."""

import json

import pytest
import torch
from safetensors.torch import save_file

from thinwire.models.dequantizing import Dequantized
from thinwire.models.files import Files

#: The value of the 4-bit index i is i - 8.
TABLE = torch.arange(16.0) - 8
#: The indices 9, 10, 11, 12, 7, 6, 5, 15 and 0: the first of a pair is in a byte's high bits.
PACKED = torch.tensor([[0x9A], [0xBC], [0x76], [0x5F], [0x00]], dtype=torch.uint8)
#: Their values, with the scales 1, 2 and 0.5 for blocks of 4.
EXPECTED = [[1, 2, 3], [4, -2, -4], [-6, 14, -4]]


def checkpoint(folder, tensors, **settings):
    (folder / "config.json").write_text(json.dumps({"quantization_config": settings}))
    save_file(tensors, folder / "model.safetensors")
    return Dequantized(Files(folder))


def four_bits(folder, parts, kind="nf4", **state):
    state = {"shape": [3, 3], "blocksize": 4, "dtype": "float32"} | state
    encoded = torch.tensor(list(json.dumps(state).encode()), dtype=torch.uint8)
    parts = parts | {"quant_map": TABLE, f"quant_state.bitsandbytes__{kind}": encoded}
    tensors = {f"layer.weight.{name}": part for name, part in parts.items()}
    tensors |= {"layer.weight": PACKED, "layer.bias": torch.ones(3)}
    return checkpoint(folder, tensors, load_in_4bit=True)


def eight_bits(folder, weight_format):
    tensors = {
        "layer.weight": torch.tensor([[127, -1], [2, -127]], dtype=torch.int8),
        "layer.SCB": torch.tensor([127.0, 254.0]),
        "layer.weight_format": torch.tensor(weight_format, dtype=torch.uint8),
    }
    return checkpoint(folder, tensors, load_in_8bit=True)


@pytest.mark.parametrize("kind", ["nf4", "fp4"])
def test_four_bits_are_the_values_of_the_table_times_the_scale_of_their_block(tmp_path, kind):
    stored = four_bits(tmp_path, {"absmax": torch.tensor([1, 2, 0.5])}, kind)
    assert stored.read("layer.weight", torch.float32).tolist() == EXPECTED


def test_double_quantization_stores_the_scales_as_indices_with_scales_and_an_offset(tmp_path):
    parts = {
        "absmax": torch.tensor([1, 2, 0], dtype=torch.uint8),
        "nested_quant_map": torch.tensor([-0.5, -0.125, 0.125]),
        "nested_absmax": torch.tensor([4.0, 2.0]),
    }
    stored = four_bits(tmp_path, parts, nested_offset=1.5, nested_blocksize=2)
    assert stored.read("layer.weight", torch.float32).tolist() == EXPECTED


@pytest.mark.parametrize("dtype", ["float16", "bfloat16"])
def test_four_bits_are_rounded_to_the_dtype_that_was_quantized(tmp_path, dtype):
    stored = four_bits(tmp_path, {"absmax": torch.tensor([1, 2, 0.5]) / 3}, dtype=dtype)
    expected = (torch.tensor(EXPECTED) / 3).to(getattr(torch, dtype)).float()
    assert torch.equal(stored.read("layer.weight", torch.float32), expected)


def test_scales_and_tables_are_not_among_the_names(tmp_path):
    stored = four_bits(tmp_path, {"absmax": torch.ones(3)})
    assert stored.names == {"layer.weight", "layer.bias"}


@pytest.mark.parametrize(
    ("parts", "message"),
    [({"absmax": torch.ones(2)}, "it has 2 scales for 9 values"), ({}, "it lacks 'absmax'")],
)
def test_four_bits_without_a_scale_for_each_block_are_refused(tmp_path, parts, message):
    with pytest.raises(ValueError, match=f"layer.weight cannot be dequantized .*: {message}"):
        four_bits(tmp_path, parts).read("layer.weight", torch.float32)


def test_in_eight_bits_127_is_the_largest_magnitude_of_the_row(tmp_path):
    weight = eight_bits(tmp_path, weight_format=0).read("layer.weight", torch.float32)
    torch.testing.assert_close(weight, torch.tensor([[127.0, -1.0], [4.0, -254.0]]))


def test_eight_bits_that_are_not_stored_by_rows_are_refused(tmp_path):
    with pytest.raises(ValueError, match="not in rows"):
        eight_bits(tmp_path, weight_format=1).read("layer.weight", torch.float32)

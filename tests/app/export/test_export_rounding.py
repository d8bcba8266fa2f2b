"""An export in bfloat16 keeps a small change, and adds no noise to a large one."""

import gguf
import pytest
import torch
from safetensors.torch import load_file

from tests.app.export.gguf_runs import Run, save_base
from thinwire.app.export.rounding import make_generator, round_trained


def draw(deviation, seed):
    return deviation * torch.randn(600, 512, generator=torch.Generator().manual_seed(seed))


def kept_share(rounded, base, exact):
    change = exact - base
    return float(((rounded - base) * change).sum() / change.square().sum())


@pytest.mark.parametrize("size", [1e-5, 6e-5, 2e-4, 1e-3])
@pytest.mark.parametrize("deviation", [0.03, 0.15])
def test_a_change_of_any_size_is_kept(deviation, size):
    base = draw(deviation, 0).bfloat16().float()
    exact = base + draw(size, 1)
    rounded = round_trained(exact, make_generator("w"))
    assert kept_share(rounded, base, exact) == pytest.approx(1, abs=0.05)


@pytest.mark.parametrize(
    ("stored", "size"), [(torch.bfloat16, 1e-3), (torch.float32, 1e-5), (torch.float16, 0)]
)
def test_values_that_are_not_near_the_grid_are_rounded_to_nearest(stored, size):
    exact = draw(0.03, 0).to(stored) + draw(size, 1)
    assert torch.equal(round_trained(exact, make_generator("w")), exact.bfloat16())


def test_unchanged_rows_keep_their_bits_and_do_not_hide_a_changed_one():
    base = draw(0.15, 0).bfloat16().float()
    base[1, :4] = torch.tensor([torch.inf, -torch.inf, -0.0, 1e-39]).bfloat16()
    exact = base.clone()
    exact[0] += draw(2e-4, 1)[0]
    rounded = round_trained(exact, make_generator("w"))
    assert torch.equal(rounded[1:].view(torch.int16), base[1:].bfloat16().view(torch.int16))
    assert kept_share(rounded[0], base[0], exact[0]) > 0.75


def read_matrices(path):
    """Return the values of all matrices in a model's folder or GGUF file."""
    if path.is_dir():
        tensors = [x for _, x in sorted(load_file(path / "model.safetensors").items())]
    else:
        stored = gguf.GGUFReader(path).tensors
        tensors = [torch.tensor(gguf.dequantize(x.data, x.tensor_type)) for x in stored]
    return torch.cat([x.float().flatten() for x in tensors if x.dim() > 1])


@pytest.mark.long_except("hf-lora")
@pytest.mark.parametrize("method", ["lora", "full"])
@pytest.mark.parametrize("form", ["hf", "gguf"])
def test_an_export_keeps_a_small_change_with_the_same_bytes(form, method, tmp_path):
    save_base(tmp_path).bfloat16().save_pretrained(tmp_path / "base")
    run = Run(tmp_path, *["--lora.rank=2", "--lora.targets=all-linear"] * (method == "lora"))
    for name, tensor in run.weights.items():
        tensor.copy_(tensor.bfloat16() * ("lora_B" not in name))

    def export(dtype, name):
        path = run.export(form, dtype)
        values = read_matrices(path)
        (path if path.is_dir() else path.parent).rename(tmp_path / name)
        return values

    base = export("f32", "before")
    for tensor in run.weights.values():
        tensor.add_(torch.randn_like(tensor), alpha=3e-5)
    exact, rounded = export("f32", "exact"), export("bf16", "rounded")
    assert kept_share(exact.bfloat16(), base, exact) < 0.7
    assert kept_share(rounded, base, exact) == pytest.approx(1, abs=0.1)
    assert torch.equal(rounded[exact == base], base[exact == base])
    assert torch.equal(export("bf16", "again"), rounded)

"""The kernels of quantized weights against plain torch, in Triton's interpreter and compiled.

As a script it runs the comparisons, since the interpreter is chosen before Triton is imported.
"""

import itertools
import mmap
import re
from unittest import mock

import pytest
import torch

from tests.native.interpreter import run_under_the_interpreter
from tests.native.test_triton import equal, ptx
from thinwire.models import kernel_choice, quantized, weight_kernels
from thinwire.models.widening import Parts, empty_parts, widen_by_torch
from thinwire.native import triton_launch, triton_use

FORMS = [*quantized.GROUPS, "mxfp4"]
DTYPES = [torch.bfloat16, torch.float16, torch.float32]
#: These have one output, no outliers, parts of groups and tiles, and two rounds of outliers.
SHAPES = [(1, 7), (9, 1101), (2, 10_600)]


def encode_stack(form, outputs, inputs, device):
    """Return two matrices whose smallest values are subnormal in float16."""
    weights = torch.randn(2, outputs, inputs) * torch.logspace(0, -6, outputs)[:, None]
    encoded = [quantized.encode(weight, form).values() for weight in weights]
    return Parts(*(torch.stack(pair).to(device) for pair in zip(*encoded, strict=True)))


def assert_same_bits(parts, dtype, chosen=None):
    found = weight_kernels.widen(parts, dtype, chosen)
    expected = widen_by_torch(parts, dtype, chosen)
    assert found.shape == expected.shape
    assert equal(found, expected), (parts.codes.shape, dtype)


def assert_rounded_once(found, x, weights, addend=0):
    terms = weights[..., : x.shape[-1]].double() * x.double()[..., None, :]
    expected = terms.sum(-1) + addend
    info = torch.finfo(x.dtype)
    allowed = info.eps / 2 * (expected.abs() + info.tiny) + 1e-6 * terms.abs().sum(-1)
    assert (found.dtype, found.shape) == (x.dtype, expected.shape)
    assert ((found - expected).abs() <= allowed).all(), (weights.shape, x.dtype)


def check_shapes(device):
    chosen = torch.tensor([1, 0, 1], device=device)
    for form, (outputs, inputs) in itertools.product(FORMS, SHAPES):
        stack = encode_stack(form, outputs, inputs, device)
        single = Parts(*(x[1] for x in stack))
        weights = widen_by_torch(stack, torch.float32, chosen)
        for dtype in DTYPES:
            x = torch.randn(inputs, 3, dtype=dtype, device=device).T
            addend = torch.randn(outputs, 3, dtype=dtype, device=device).T
            assert_same_bits(single, dtype)
            assert_rounded_once(
                weight_kernels.multiply(x[None, 1:], single), x[None, 1:], weights[0]
            )
            if outputs > 2 or inputs < 10:  # The interpreter is slow.
                assert_same_bits(stack, dtype, chosen)
                found = weight_kernels.multiply(x, stack, addend, chosen)
                assert_rounded_once(found, x, weights, addend)


def check_all_exponents_of_mxfp4(device):
    parts = Parts(**empty_parts((1, 255 * 32), "mxfp4", device))
    parts.codes[:] = torch.arange(16) * 17
    parts.scales[0, :, 0] = torch.arange(255)
    for dtype in DTYPES:
        assert_same_bits(parts, dtype)


def check_a_head_and_a_nan(device):
    weight = torch.randn(11, 300, device=device).bfloat16()
    head = weight_kernels.wrap_unquantized(weight)
    x = torch.randn(2, 300, device=device)
    assert_rounded_once(weight_kernels.multiply(x, head), x, weight)
    x[0, 5] = torch.nan
    assert weight_kernels.multiply(x.bfloat16(), head).isnan().sum(1).tolist() == [11, 0]


def check_offsets_beyond_32_bits():
    """Use the last matrix of a stack of 16 GB, whose other pages are never touched."""
    single = Parts(*(x[0] for x in encode_stack("int8", 4, 1024, "cpu")))
    count = 2**22

    def stack_last(x):
        flags = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | 0x4000  # Linux then reserves no memory.
        stack = torch.frombuffer(mmap.mmap(-1, count * x.nbytes, flags), dtype=x.dtype)
        stack[-x.numel() :] = x.flatten()
        return stack.view(count, *x.shape)

    stack = Parts(*map(stack_last, single))
    last = torch.tensor([count - 1])
    weight = widen_by_torch(single, torch.float32)
    assert equal(weight_kernels.widen(stack, torch.float32, last)[0], weight)
    x = torch.randn(1, 1024)
    assert_rounded_once(weight_kernels.multiply(x, stack, None, last), x, weight)


@mock.patch.multiple(kernel_choice, _SAMPLE=(2, 5, 704), _time_both=mock.DEFAULT)
@mock.patch.object(triton_use, "why_no_weight_kernels", mock.Mock(return_value=""))
def check_the_trial(_time_both):
    _time_both.return_value = kernel_choice.Comparison(agrees=True)
    for form, dtype in itertools.product(FORMS, DTYPES):
        comparisons = kernel_choice.compare_kernels(torch.device("cpu"), form, dtype)
        assert kernel_choice.find_way(comparisons) == ("triton", True), comparisons


def check_kernels(device):
    torch.manual_seed(0)
    check_shapes(device)
    check_all_exponents_of_mxfp4(device)
    check_a_head_and_a_nan(device)


def test_a_launch_gets_the_levels_of_its_format():
    def get_levels(form):
        parts = Parts(**empty_parts((1, 64), form, "cpu"))
        return weight_kernels._describe_parts(parts, None)["levels"].tolist()

    magnitudes = [0, 0.5, 1, 1.5, 2, 3, 4, 6]  # of E2M1, in the OCP's Microscaling specification
    assert get_levels("mxfp4") == magnitudes + [-x for x in magnitudes]
    # These are the first three of the QLoRA paper, appendix E.
    assert get_levels("nf4")[:3] == pytest.approx([-1, -0.6961928, -0.5250731], abs=1e-6)


def test_the_kernels_agree_with_plain_torch_under_the_interpreter():
    run_under_the_interpreter(__file__)


@pytest.mark.gpu
@pytest.mark.timeout(600)
def test_the_kernels_agree_with_plain_torch_on_a_gpu():
    if not torch.cuda.is_available():
        pytest.skip("no CUDA device: torch.cuda.is_available() is false")
    if reason := triton_use.why_no_weight_kernels(torch.device("cuda")):
        pytest.skip(reason)
    check_kernels("cuda")


@pytest.mark.parametrize("capability", [75, 86, 120])
@pytest.mark.parametrize("form", FORMS)
def test_the_kernels_compile_to_wide_accesses(form, capability, monkeypatch, tmp_path):
    pytest.importorskip("triton")
    compiled = {}

    def launch(name, count, width, fuses=False, **arguments):
        compiled[name] = ptx(triton_launch.program(name), arguments, "cuda", capability, fuses)

    monkeypatch.setenv("TRITON_CACHE_DIR", str(tmp_path))
    monkeypatch.setattr(triton_launch, "launch", launch)
    parts = Parts(**empty_parts((8, 640), form, "cpu"))
    for dtype in DTYPES:
        weight_kernels.widen(parts, dtype)
        weight_kernels.multiply(torch.zeros(1, 640, dtype=dtype), parts)
        assert "st.global.v4" in compiled["widen_weights"]
        assert "ld.global.v4" in compiled["multiply_codes"]
        assert not re.search(r"\.ftz|\b(atom|red)\.", "".join(compiled.values()))


if __name__ == "__main__":
    check_kernels("cpu")
    check_offsets_beyond_32_bits()
    check_the_trial()

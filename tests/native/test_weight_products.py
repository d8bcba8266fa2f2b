"""The product of a few tokens with codes, against that of the widened matrix in float64."""

from __future__ import annotations

import gc

import pytest
import torch
from torch import Tensor

from tests.native.kernel_cases import LEVELS, normal
from thinwire.models.weight_encoding import encode
from thinwire.models.widening import Parts, mxfp4_levels, nf4_levels, widen_by_torch
from thinwire.native import library
from thinwire.native.weight_products import bind_bf16_product, bind_product
from thinwire.utils.weight_formats import FORMATS

WITH_AVX2 = [level for level in LEVELS if level != "baseline"]
pytestmark = pytest.mark.skipif(not WITH_AVX2, reason="no kernels for AVX2")
FORMS = [*FORMATS, "mxfp4", "bfloat16"]


def bind(form: str, outputs: int, inputs: int):
    """Return the product with a random matrix, and the values of that matrix."""
    weight = normal(outputs, inputs, seed=1)
    if form == "bfloat16":
        return bind_bf16_product(weight.bfloat16()), weight.bfloat16().double()
    parts = Parts(**encode(weight, form))
    parts.codes.view(torch.uint8).random_(256)  # also those of the padding and the exact columns
    levels = mxfp4_levels() if form == "mxfp4" else nf4_levels()
    return bind_product(*parts, levels, inputs), widen_by_torch(parts, torch.float64)[:, :inputs]


def multiply(add_product, rows: Tensor, outputs: int) -> Tensor:
    out = torch.zeros(len(rows), outputs)
    add_product(out, rows)
    return out


@pytest.mark.parametrize("level", WITH_AVX2)
@pytest.mark.parametrize("form", FORMS)
def test_the_product_is_added_within_the_rounding_of_float32(form, level):
    for outputs, inputs in [(1, 1), (5, 31), (16, 64), (37, 333), (50, 1000)]:
        with library.forced(level):
            add_product, weight = bind(form, outputs, inputs)
            for tokens in (0, 1, 2, 3, 4, 9):
                rows = normal(tokens, inputs, seed=2)
                out = normal(tokens, outputs, seed=3)
                expected = out + rows.double() @ weight.T
                bound = 4 * 2**-24 * (out.abs() + rows.double().abs() @ weight.abs().T)
                add_product(out, rows)
                assert ((out - expected).abs() <= bound).all()


@pytest.mark.parametrize("form", ["int6", "bfloat16"])
def test_a_token_depends_neither_on_the_others_nor_on_the_threads(form, monkeypatch):
    add_product, _ = bind(form, 701, 650)
    rows = normal(7, 650)
    alone = torch.cat([multiply(add_product, row[None], 701) for row in rows])
    monkeypatch.setattr(torch, "get_num_threads", lambda: 3)
    assert torch.equal(multiply(add_product, rows, 701), alone)


def test_a_product_outlives_the_memory_of_its_layer():
    layer = torch.nn.Linear(4096, 4096, bias=False, device="meta")
    layer.weight = torch.nn.Parameter(torch.ones(4200, 4096, dtype=torch.bfloat16))
    add_product = bind_bf16_product(layer.weight)
    layer.weight.data = torch.empty(0)  # So large a block would go back to the system.
    gc.collect()
    assert multiply(add_product, torch.ones(1, 4096), 4200).eq(4096).all()


@pytest.mark.parametrize("level", ["baseline", library.EAGER])
def test_there_is_no_product_without_avx2(level):
    with library.forced(level):
        assert [bind(form, 4, 64)[0] for form in FORMS] == [None] * len(FORMS)


def test_buffers_that_the_kernel_would_misread_have_no_product():
    parts = Parts(**encode(normal(4, 640), "nf4"))
    for wrong in (
        parts._replace(scales=parts.scales.float()),
        parts._replace(outliers=parts.outliers[:3]),
        parts._replace(columns=torch.tensor([0, 640])),
        Parts(*(x.to("meta") for x in parts)),
    ):
        assert bind_product(*wrong, nf4_levels(), 640) is None
    assert bind_product(*parts, nf4_levels(), 641) is None
    assert bind_bf16_product(normal(4, 8)) is None
    assert bind_bf16_product(normal(4, 8).bfloat16().T) is None


@pytest.mark.parametrize(
    ("out", "rows"),
    [
        (torch.zeros(1, 4), torch.zeros(2, 64)),
        (torch.zeros(2, 4), torch.zeros(2, 65)),
        (torch.zeros(2, 4), torch.zeros(2, 64).bfloat16()),
        (torch.zeros(4, 2).T, torch.zeros(2, 64)),
        (torch.zeros(2, 4, device="meta"), torch.zeros(2, 64)),
    ],
)
def test_tensors_that_the_kernel_would_misread_are_refused(out, rows):
    add_product, _ = bind("int8", 4, 64)
    with pytest.raises(ValueError, match=r"expected contiguous float32 rows \[tokens, 64\]"):
        add_product(out, rows)

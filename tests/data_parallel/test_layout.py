"""Parts of tensors and where they lie: nothing is lost, and no two tensors share a scale."""

import itertools

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from thinwire import codec
from thinwire.data_parallel.exchanges.coding import BlockCoding, laid_out
from thinwire.data_parallel.exchanges.layout import BucketLayout, cut

CPU = torch.device("cpu")
SIZES = st.lists(st.integers(0, 400), min_size=1, max_size=6)


@given(SIZES, st.integers(1, 5), st.sampled_from([0, 1, 8, 128]))
def test_what_is_gathered_is_scattered_again(sizes: list[int], ranks: int, group: int) -> None:
    layout = BucketLayout(sizes, range(len(sizes)), ranks, group)
    tensors = [torch.arange(n, dtype=torch.float32) + 1 for n in sizes]
    found = [torch.full((n,), torch.nan) for n in sizes]
    layout.scatter(layout.gather(tensors, torch.float32, CPU), found)
    assert all(torch.equal(a, b) for a, b in zip(tensors, found, strict=True))


@given(SIZES, st.integers(1, 5), st.sampled_from([0, 8, 128]))
def test_what_shares_a_scale_is_of_one_tensor_and_nothing_else(
    sizes: list[int], ranks: int, group: int
) -> None:
    layout = BucketLayout(sizes, range(len(sizes)), ranks, group)
    tensors = [torch.full((n,), float(k + 1)) for k, n in enumerate(sizes)]
    buffers = layout.gather(tensors, torch.float32, CPU)
    values = 0
    for buffer, blocks in zip(buffers, layout.blocks, strict=True):
        for block in blocks:
            lengths = block.lengths or (block.width,) * block.rows
            rows = block.of(buffer).view(block.rows, block.width)
            for row, length in zip(rows, lengths, strict=True):
                for together in row[:length].split(group or max(length, 1)):
                    assert len(set(together.tolist())) <= 1
                values += length
    assert values == sum(sizes)


@pytest.mark.parametrize(
    "spec", ["int1", "int2", "sign", "int2:group=row", "int2:zstd", "tile", "fp8", "rudakov-int2"]
)
def test_tensors_are_coded_as_if_each_were_alone(spec: str) -> None:
    """Whatever else is in the bucket: sizes, magnitudes, order."""
    coder, sizes = codec(spec), [1, 300, 3, 128, 130, 10, 64, 1000]
    generator = torch.Generator().manual_seed(0)
    tensors = [
        torch.randn(n, generator=generator) * 10.0 ** (k % 5 - 2) for k, n in enumerate(sizes)
    ]
    layout = laid_out(coder, sizes, range(len(sizes)), 1)
    coding = BlockCoding(coder, layout.blocks[0])
    (buffer,) = layout.gather(tensors, torch.float32, CPU)
    sections = coding.encode(buffer, 0)
    assert sections is not None
    assert sum(s.payload.numel() for s in sections) <= coding.max_nbytes(torch.float32)
    left = coding.take_out(buffer.clone(), sections)
    found = [torch.empty(n) for n in sizes]
    layout.scatter([buffer - left], found)
    for x, y in zip(tensors, found, strict=True):
        alone = coder.decode(coder.encode(x), x.shape, x.dtype)
        assert torch.allclose(y, alone, rtol=1e-5, atol=1e-6 * float(x.abs().max())), x.numel()


@given(st.integers(0, 5000), st.integers(0, 9), st.integers(1, 5))
def test_parts_are_alike(numel: int, number: int, ranks: int) -> None:
    bounds = cut(numel, number, ranks, 128)
    parts = [b - a for a, b in itertools.pairwise(bounds)]
    assert sum(parts) == numel
    assert max(parts) - min(parts) < 2 * 128  # the last group may be short


def test_who_has_a_value_depends_on_the_tensor_alone() -> None:
    together = BucketLayout([300, 500], [0, 1], 3, 128)
    alone = BucketLayout([500], [1], 3, 128)
    for rank in range(3):
        ours = [(s.start, s.stop) for s in together.spans[rank] if s.tensor == 1]
        assert ours == [(s.start, s.stop) for s in alone.spans[rank]]


def test_absent_tensors_are_zeros_and_stay_as_they_are() -> None:
    layout = BucketLayout([5, 7], [0, 1], 2, 1)
    buffers = layout.gather([None, torch.ones(7)], torch.float32, CPU)
    assert sum(float(b.sum()) for b in buffers) == 7
    found = torch.zeros(7)
    layout.scatter(buffers, [None, found])
    assert torch.equal(found, torch.ones(7))

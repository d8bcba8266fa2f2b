"""``tw.pca`` beside ``torch.linalg.eigh``, alone and over ranks."""

import numpy as np
import pandas as pd
import pytest
import torch
import torch.distributed as dist

import thinwire as tw
from benchmarks.papers.pca_convergence import with_gap
from thinwire.app.tools.check.ranks import together


def samples(count=4000, features=30):
    x = torch.randn(count, features, generator=torch.Generator().manual_seed(0))
    return x.double() * torch.linspace(3, 1, features) + 1000


def assert_is_eigh(found, x, tolerance=1e-6):
    values, vectors = (y.flip(-1)[..., :3] for y in torch.linalg.eigh(x.double().T.cov()))
    torch.testing.assert_close(found.variances.cpu().double(), values, rtol=tolerance, atol=0)
    cosines = (found.components.cpu().double() @ vectors).diagonal().abs()
    torch.testing.assert_close(cosines, torch.ones_like(cosines), rtol=tolerance, atol=0)


@pytest.mark.long_except("*-full-*", "*-minibatch-*")
@pytest.mark.parametrize("dtype", [torch.float64, torch.float32, torch.int16])
@pytest.mark.parametrize(
    ("method", "batch"),
    [("full", 1), ("minibatch", 500), *(("variance-reduced", b) for b in (16, 999))],
)
def test_the_components_are_those_of_eigh(method, batch, dtype, device):
    x = samples().to(dtype)
    assert_is_eigh(tw.pca(x.to(device), 3, method=method, batch=batch), x)


def test_a_dominant_feature_does_not_hide_the_later_components():
    x = samples() * torch.tensor([1e4] + [1] * 29)
    assert_is_eigh(tw.pca(x, 3), x)


@pytest.mark.parametrize(
    "given", [pd.DataFrame, np.ndarray.tolist, np.flipud, lambda x: x.astype(">f8")]
)
def test_tables_and_arrays_of_any_layout_keep_their_precision(given):
    x = samples(500) + 1e8
    assert_is_eigh(tw.pca(given(x.numpy()), np.int64(3)), x)


@pytest.mark.long
def test_passes_grow_with_the_root_of_what_those_of_plain_iteration_do():
    def growth(momentum):
        options = {"momentum": momentum, "tol": 1e-8, "max_passes": 10_000}
        wide, narrow = (tw.pca(with_gap(gap), 1, **options).passes for gap in (0.16, 0.01))
        return narrow / wide

    assert 3 < growth(None) < 5
    assert 12 < growth(0) < 20


@pytest.mark.parametrize(("rank", "k"), [(0, 2), (2, 4), (6, 6)])
def test_data_of_a_low_rank_give_orthonormal_components(rank, k):
    x = samples(50, rank) @ samples(rank, 6)
    found = tw.pca(x, k)
    torch.testing.assert_close(found.components @ found.components.T, torch.eye(k).double())
    expected = torch.linalg.eigvalsh(x.T.cov()).flip(0)[:k]
    torch.testing.assert_close(found.variances, expected, rtol=0, atol=1e-9 * float(expected[0]))


def of_a_rank(rank, size, method):
    part = samples().split([3000, 0, 1000])[rank]
    return tw.pca(part, 3, method=method, group=dist.group.WORLD)


@pytest.mark.long
@pytest.mark.parametrize("method", ["full", "variance-reduced"])
def test_ranks_with_unequal_parts_find_the_components_of_all(method, pool):
    first, *others = pool.run(of_a_rank, method, world_size=3)
    assert_is_eigh(first, samples())
    assert all(torch.equal(other.components, first.components) for other in others)


def test_one_ranks_nan_ends_all():
    def work(rank, transport):
        with pytest.raises((ValueError, tw.PeerAborted), match="not finite"):
            tw.pca(samples() / (rank != 1), 2, transport=transport)

    together(work)


def test_too_few_passes_are_reported():
    with pytest.warns(UserWarning, match="pca stopped after 3 passes"):
        tw.pca(samples(), 2, max_passes=3)


@pytest.mark.parametrize(
    ("shape", "k", "says"),
    [((5,), 1, "matrix"), ((5, 3), 4, "from 1 to the 3 features"), ((1, 3), 1, "two samples")],
)
def test_impossible_requests_are_one_line(shape, k, says):
    with pytest.raises(ValueError, match=says):
        tw.pca(torch.ones(shape), k)

"""``tw.pca`` beside ``torch.linalg.eigh``, alone and over ranks."""

import weakref

import numpy as np
import pandas as pd
import pytest
import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, TensorDataset

import thinwire as tw
from benchmarks.papers.pca_convergence import measure_error, with_gap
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


def stream_samples(count=20_000):
    x = torch.randn(count, 30, generator=torch.Generator().manual_seed(0))
    return x * torch.tensor([8, 5, 3, *[1] * 27]) + 1000


@pytest.mark.long_except("uneven", "loader")
@pytest.mark.parametrize("form", ["uneven", "loader", "rows", "arrays", "frames", "same memory"])
def test_a_stream_gives_the_components_of_all_its_samples(form):
    x = stream_samples()
    memory = torch.empty(10, 30)
    streams = {
        "uneven": iter([x[:0], *x[:-1].split(700), x[-1:]]),
        "loader": DataLoader(TensorDataset(x), batch_size=500),
        "rows": iter(x.split(1)),
        "arrays": (part.numpy() for part in x.split(500)),
        "frames": (pd.DataFrame(part.numpy()) for part in x.split(500)),
        "same memory": map(memory.copy_, x.split(10)),
    }
    found = tw.pca(streams[form], 3)
    assert_is_eigh(found, x, tolerance=0.05)  # The variance of 9,000 samples is off by 1.5 %.
    torch.testing.assert_close(found.mean, x.double().mean(0).float())
    assert found.passes == 1


@pytest.mark.long_except("0")
@pytest.mark.parametrize("seed", range(5))
def test_with_a_small_gap_and_large_batches_momentum_needs_fewer_updates(seed):
    updates = 20
    while measure_error(1_000_000, seed, None, updates) > 0.01:
        updates *= 2
        assert updates < 1000
    assert measure_error(1_000_000, seed, 0, updates) > 0.01


def test_a_stream_is_read_once_and_not_kept():
    references = []

    def read():
        for part in stream_samples().split(500):
            assert sum(reference() is not None for reference in references) <= 1
            batch = part.clone()
            references.append(weakref.ref(batch))
            yield batch

    tw.pca(read(), 3)
    assert len(references) == 40


def test_a_stream_may_compute_gradients():
    x = stream_samples()
    weights = (part.clone().requires_grad_() for part in x.split(500))
    gradients = (
        torch.autograd.grad(w.square().sum() / 2, w, create_graph=True)[0] for w in weights
    )
    found = tw.pca(gradients, 3)
    assert_is_eigh(found, x, tolerance=0.05)
    assert not found.components.requires_grad


def test_a_stream_on_a_device_gives_the_components_there(device):
    x = stream_samples()
    found = tw.pca((part.to(device) for part in x.split(500)), 3)
    assert found.components.device.type == device.type
    assert_is_eigh(found, x, tolerance=0.05)


def test_a_list_is_a_matrix():
    x = samples(200)
    assert_is_eigh(tw.pca(x.tolist(), 3), x)
    with pytest.raises(ValueError, match=r"pass iter\(data\)"):
        tw.pca(list(x.split(70)), 3)


@pytest.mark.parametrize("fault", ["sorted", "early outlier"])
def test_a_stream_whose_later_samples_differ_is_reported(fault):
    x = stream_samples()
    if fault == "sorted":
        x = x[x[:, 0].argsort()]
    else:
        x[5, 10] = 5000
    with pytest.warns(UserWarning, match="random order"):
        tw.pca(iter(x.split(500)), 3)


def test_a_stream_that_is_too_short_is_reported():
    with pytest.warns(UserWarning, match="needs more batches"):
        tw.pca(iter([stream_samples()]), 3)


@pytest.mark.parametrize(
    ("batches", "options", "says"),
    [
        ([], {}, "no samples"),
        ([torch.ones(1, 3)], {}, "two samples"),
        ([torch.ones(5)], {}, "batch 1 of the stream must be a dense real matrix"),
        ([(torch.ones(5, 3), torch.ones(5))], {}, "batch 1 of the stream .* without their labels"),
        (DataLoader([[1.0, 2.0]] * 4, batch_size=4), {}, "batch 1 .* is no single matrix"),
        ([{"x": torch.ones(5, 3)}], {}, "batch 1 of the stream .* without their labels"),
        ([torch.ones(5, 3), torch.ones(5, 4)], {}, "batch 2 .* 4 features, but the first has 3"),
        ([torch.ones(5, 3), torch.full((5, 3), torch.nan)], {}, "not finite"),
        ([torch.ones(5, 3)], {"method": "variance-reduced"}, "takes no stream"),
        ([torch.ones(5, 3)], {"transport": tw.MemoryTransport(1).endpoint(0)}, "not a stream"),
    ],
)
def test_an_impossible_stream_is_one_line(batches, options, says):
    with pytest.raises(ValueError, match=says):
        tw.pca(iter(batches), 1, **options)

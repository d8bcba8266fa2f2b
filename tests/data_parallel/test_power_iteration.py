"""Power iteration with momentum: how many iterations it takes, and where it only harms."""

from __future__ import annotations

from collections.abc import Sequence

import pytest
import torch
from torch import Tensor

from thinwire.app.tools.check.ranks import together
from thinwire.data_parallel.averager import Averager
from thinwire.data_parallel.exchanges import Peers, PowerSGD, exchange
from thinwire.data_parallel.exchanges.power_iteration import PowerIteration
from thinwire.network import Transport
from thinwire.utils.errors import SpecError

BEST = 0.95**4 / 4


def normal(*shape: int, seed: int) -> Tensor:
    draw = torch.Generator().manual_seed(seed)
    return torch.randn(*shape, generator=draw, dtype=torch.float64)


def matrix(rows: int, columns: int, wanted: Sequence[float], following: float) -> list[Tensor]:
    """A matrix with these singular values, the others evenly below ``following``; and those of its
    right singular vectors that are wanted."""
    draw = torch.Generator().manual_seed(1)
    left, right = (
        torch.linalg.qr(torch.randn(n, columns, generator=draw, dtype=torch.float64))[0]
        for n in (rows, columns)
    )
    rest = torch.linspace(following, 0, columns - len(wanted))
    values = torch.cat([torch.tensor(wanted), rest])
    return [(left * values) @ right.t(), right[:, : len(wanted)]]


def advance(solver: PowerIteration, m: Tensor) -> None:
    solver.advance(m.t() @ solver.basis(m @ solver.q))


def angle(q: Tensor, wanted: Tensor) -> float:
    """The sine of the largest angle between ``wanted`` directions and the columns of ``q``."""
    base, _ = torch.linalg.qr(q)
    return float(torch.linalg.matrix_norm(wanted - base @ (base.t() @ wanted), 2))


@pytest.mark.long
@pytest.mark.parametrize(
    ("momentum", "spare", "error", "iterations"),
    [
        (0.0, False, 0.1, 47),
        (BEST, False, 1e-3, 33),
        (None, False, 0.1, 23),
        (None, True, 1e-3, 26),
    ],
)
def test_momentum_takes_a_fraction_of_the_iterations(
    momentum: float | None, spare: bool, error: float, iterations: int
) -> None:
    m, wanted = matrix(400, 300, [1, 0.99, 0.98, 0.97], 0.95)
    solver = PowerIteration(normal(300, 4 + spare, seed=9), momentum, spare)
    count = 0
    while angle(solver.q, wanted) > error:
        advance(solver, m)
        count += 1
        assert count < 2 * iterations
    assert count == pytest.approx(iterations, rel=0.15)


def test_a_start_and_the_one_before_are_scaled_together() -> None:
    m, _ = matrix(40, 30, [1, 0.9, 0.8, 0.7], 0.5)
    large, small = (PowerIteration(normal(30, 4, seed=9), None) for _ in range(2))
    for _ in range(8):
        advance(large, 2**14 * m)
        advance(small, m / 2**14)
    assert torch.allclose(large.q, small.q, atol=1e-9)


def test_the_first_iteration_has_no_momentum() -> None:
    m, _ = matrix(40, 30, [1, 0.9, 0.8, 0.7], 0.5)
    plain, faster = (PowerIteration(normal(30, 4, seed=9), beta) for beta in (0.0, 0.1))
    advance(plain, m)
    advance(faster, m)
    assert angle(plain.q, faster.q) < 1e-9
    advance(plain, m)
    advance(faster, m)
    assert angle(plain.q, faster.q) > 1e-3


def test_with_one_iteration_on_each_noisy_matrix_momentum_is_worse() -> None:
    m, wanted = matrix(40, 30, [1, 0.9, 0.8, 0.7], 0.5)
    angles = {}
    for momentum in (0.0, None):
        solver = PowerIteration(normal(30, 4, seed=9), momentum)
        of_steps = []
        for step in range(25):
            advance(solver, m + 0.03 * normal(40, 30, seed=step))
            of_steps.append(angle(solver.q, wanted))
        angles[momentum] = sum(of_steps[5:])
    assert angles[None] > 1.2 * angles[0.0]


def test_momentum_is_on_only_from_two_iterations_on() -> None:
    assert exchange("powersgd:4") == PowerSGD(4, momentum="off")
    assert exchange("powersgd:4,iters=2") == exchange("powersgd:4,iters=2,momentum=auto")
    assert str(exchange("powersgd:4,iters=2,momentum=off")) == "powersgd:4,iters=2,momentum=off"


@pytest.mark.parametrize(
    ("spec", "says"),
    [
        ("powersgd:4,momentum=auto", "a second iteration on the same matrix; add iters=2"),
        ("powersgd:4,iters=0", "iters=0 is not within 1"),
        ("powersgd:-4", "rank -4 is not within 1"),
    ],
)
def test_settings_that_make_no_sense_are_one_line(spec: str, says: str) -> None:
    with pytest.raises(SpecError, match=says):
        exchange(spec)


def averaged(spec: str, given: Tensor, steps: int) -> tuple[Tensor, int]:
    """The last mean of a matrix that two ranks share, each half of it, and the bytes sent."""

    def work(rank: int, transport: Transport) -> tuple[Tensor, int]:
        part = (2 * given * torch.tensor([0.3, 0.7])[rank]).view(-1)
        peers = Peers(transport, deadline=20)
        averager = Averager([("matrix", given)], peers, exchange(spec))
        for _ in range(steps):
            mean = averager.average(lambda _: part).means[0]
            averager.settle(True)
        assert mean is not None
        return mean.view(given.shape), peers.counters.report()["payload_bytes"]

    first, second = together(work, ranks=2)
    assert torch.equal(first[0], second[0])
    return first


def test_momentum_sends_no_more_and_loses_less() -> None:
    m, _ = matrix(80, 60, [1, 0.9, 0.8, 0.7], 0.6)
    plain, plain_bytes = averaged("powersgd:4,ef=false,iters=3,momentum=off", m, steps=3)
    faster, bytes_ = averaged("powersgd:4,ef=false,iters=3", m, steps=3)
    assert bytes_ == plain_bytes
    assert (faster - m).norm() < (plain - m).norm()


def test_a_matrix_of_lower_rank_is_ill_conditioned_and_exact() -> None:
    low = normal(80, 2, seed=1) @ normal(2, 60, seed=2)
    mean, _ = averaged("powersgd:4,iters=3", low, steps=2)
    assert torch.allclose(mean, low, atol=1e-9)


def test_nothing_of_momentum_outlives_a_step_or_a_change_of_rank() -> None:
    def work(rank: int, transport: Transport) -> set[str]:
        named = [("matrix", normal(40, 30, seed=rank))]
        averager = Averager(named, Peers(transport, deadline=20), exchange("powersgd:2,iters=2"))
        averager.average(lambda _: named[0][1].view(-1))
        averager.settle(True)
        return set(averager.state_dict())

    assert together(work, ranks=2)[0] == {"steps", "spec", "q.matrix", "worker.matrix"}

"""L-GreCo sends less and loses no more; GraVAC compresses further while it pays."""

from __future__ import annotations

import time

import pytest
import torch
from torch import Tensor

from thinwire.app.tools.check.ranks import together
from thinwire.data_parallel.averager import Averager
from thinwire.data_parallel.exchanges import Peers, exchange
from thinwire.data_parallel.exchanges.accordion import Window
from thinwire.data_parallel.exchanges.adaptive import Search
from thinwire.data_parallel.reducer import GradientReducer
from thinwire.network import Transport
from thinwire.utils.errors import SpecError

SHAPES = {"embedding": (300, 64), "wide": (64, 256), "narrow": (64, 16), "bias": (64,)}
SCALES = {"embedding": 0.01, "wide": 1.0, "narrow": 3.0, "bias": 0.1}


def gradients(step: int, rank: int) -> list[Tensor]:
    draw = torch.Generator().manual_seed(10 * step + rank)
    return [SCALES[n] * torch.randn(shape, generator=draw) for n, shape in SHAPES.items()]


def average(spec: str, steps: int) -> tuple[float, int, list[Tensor]]:
    """By one of two ranks: the summed error of the last means, the bytes of that step, and them."""

    def work(rank: int, transport: Transport) -> tuple[float, int, list[Tensor]]:
        named = [(name, torch.zeros(shape)) for name, shape in SHAPES.items()]
        averager = Averager(named, Peers(transport, deadline=20), exchange(spec), bucket=10_000)
        for step in range(steps):
            before = averager.peers.counters.training.payload_bytes
            mine = gradients(step, rank)
            averaged = averager.average(lambda n: mine[n].view(-1))  # noqa: B023
            averager.settle(averaged.finite)
        sent = averager.peers.counters.training.payload_bytes - before
        exact = [sum(pair) / 2 for pair in zip(*(gradients(step, r) for r in (0, 1)), strict=True)]
        means = [x for x in averaged.means if x is not None]
        lost = [float((x - y.view(-1)).norm()) for x, y in zip(means, exact, strict=True)]
        return sum(lost), sent, means

    (lost, sent, means), (_, _, others) = together(work, ranks=2)
    assert all(map(torch.equal, means, others))
    return lost, sent, means


@pytest.mark.parametrize("spec", ["int4:symmetric,round=stochastic", "ef(topk:0.1/int8)"])
def test_tensors_that_matter_less_get_fewer_bytes(spec: str) -> None:
    lost, sent, _ = average(spec, 12)
    planned_lost, planned_sent, _ = average(f"lgreco({spec})", 12)
    assert planned_sent < 0.9 * sent
    assert planned_lost < 1.05 * lost


def test_until_the_first_plan_it_is_the_uniform_exchange() -> None:
    spec = "ef(int4:symmetric)"
    means, uniform = average(f"lgreco({spec})", 9)[2], average(spec, 9)[2]
    assert all(map(torch.equal, means, uniform))


GRAVAC = exchange("gravac(ef(topk:0.1),gain=0.7)")
LEVEL = GRAVAC.options.index(exchange("ef(topk:0.1)"))


def gains(*from_uniform):
    """Return the gains of all options, of which those from the uniform one on are given."""
    return [*[1.0] * LEVEL, *from_uniform, *[0.0] * len(GRAVAC.options)]


@pytest.mark.parametrize(
    ("search", "arriving", "seconds", "found"),
    [
        (Search(LEVEL), (0.9, 0.8), 0.5, (LEVEL + 1, False)),
        (Search(LEVEL), (0.9, 0.8), 0.0, (LEVEL + 1, False)),  # nothing to compare with yet
        (Search(LEVEL), (0.9, 0.6), 0.5, (LEVEL, False)),
        (Search(LEVEL), (0.6, 0.5), 0.5, (LEVEL - 1, False)),
        (Search(LEVEL, throughput=1.7), (0.9, 0.8), 0.5, (LEVEL + 1, False)),
        (Search(LEVEL, throughput=1.9), (0.9, 0.8), 0.5, (LEVEL - 1, True)),  # no shorter steps
        (Search(LEVEL, is_over=True), (0.9, 0.8), 0.5, (LEVEL, True)),
        (Search(LEVEL, is_over=True), (0.6, 0.5), 0.5, (LEVEL - 1, False)),  # other gradients
    ],
)
def test_more_is_compressed_while_enough_arrives_and_steps_become_shorter(
    search, arriving, seconds, found
):
    moved = GRAVAC._step_gravac(search, gains(*arriving), seconds, has_residuals=False)
    assert (moved.level, moved.is_over) == found


@pytest.mark.parametrize(
    ("search", "arriving", "found"),
    [
        (Search(LEVEL), (0.1, 0.1), (LEVEL, False)),
        (Search(LEVEL + 1), (0.9, 0.6), (LEVEL, False)),
        (Search(LEVEL + 1, throughput=1.9), (1.0, 0.8, 0.8), (LEVEL + 2, False)),
        (Search(LEVEL + 1, throughput=2.1), (3.0, 2.0, 1.0), (LEVEL, True)),
        (Search(LEVEL - 1, is_over=True), (0.9, 0.8), (LEVEL, False)),  # as releases have stored it
    ],
)
def test_with_residuals_only_the_time_ends_the_search_and_the_uniform_exchange_is_the_finest(
    search, arriving, found
):
    moved = GRAVAC._step_gravac(search, gains(*arriving), 0.5, has_residuals=True)
    assert (moved.level, moved.is_over) == found


def test_each_step_of_the_search_compresses_more_than_the_last_one() -> None:
    search, sent = Search(LEVEL), []
    for _ in range(3):
        search = GRAVAC._step_gravac(search, gains(0.9, 0.9, 0.9, 0.9), 0.0, has_residuals=True)
        sent.append(str(GRAVAC.options[search.level]))
    assert sent == ["ef(topk:0.05)", "ef(topk:0.025)", "ef(topk:0.0125)"]


@pytest.mark.parametrize("spec", ["gravac(ef(topk:0.1))", "accordion(ef(topk:0.1),every=5)"])
def test_with_error_feedback_the_default_gain_compresses_noise_further(spec):
    assert average(spec, 11)[1] < 0.6 * average("ef(topk:0.1)", 11)[1]


@pytest.mark.parametrize("name", ["gravac", "accordion"])
def test_a_residual_that_has_grown_is_no_reason_to_compress_further(name):
    def work(rank, transport):
        weight = torch.nn.Parameter(torch.zeros(4000))
        reducer = GradientReducer(
            [weight], spec=f"{name}(ef(topk:0.1),every=4)", transport=transport
        )
        for _ in range(40):  # What is left out of a constant gradient adds up.
            weight.grad = torch.linspace(1, 2, 4000)
            reducer.reduce()
        return reducer.shares

    assert set(together(work, ranks=2)[0]) <= {"ef(topk:0.05)", "ef(topk:0.1)"}


def test_a_residual_that_is_still_small_is_no_reason_to_send_more():
    assert average("gravac(ef(topk:0.001))", 11)[1] == average("ef(topk:0.001)", 11)[1]


def test_what_an_option_loses_is_measured_of_its_own_message() -> None:
    x = torch.randn(1000, generator=torch.Generator().manual_seed(0))
    smallest = x.abs().sort().values
    for option, kept in zip(GRAVAC.options, (400, 200, 100, 50, 25), strict=False):
        assert option.error(x) == pytest.approx(float(smallest[:-kept].norm()), rel=1e-5)


def test_what_a_rank_loses_is_measured_without_the_users_random_numbers():
    x = gradients(0, 0)[1] * 0.7 ** torch.arange(64)[:, None]
    before = torch.get_rng_state()
    error = exchange("powersgd:4").error(x)
    assert torch.equal(torch.get_rng_state(), before)
    least = float(torch.linalg.svdvals(x)[4:].norm())
    assert least <= error < 1.1 * least  # torch.svd_lowrank is 5 % above it on average.


def test_a_rank_beyond_a_matrix_is_no_saving() -> None:
    options = exchange("powersgd:8").variants()
    x = torch.randn(24, 20, generator=torch.Generator().manual_seed(0))
    sizes = [option.nbytes(x.shape) for option in options]
    errors = [option.error(x) for option in options]
    assert sizes == sorted(sizes, reverse=True)
    assert errors == sorted(errors)
    assert (sizes[0], errors[0]) == (4 * x.numel(), 0)


@pytest.mark.long_except("gravac(ef(topk:0.1),gain=0.05,every=3)")
@pytest.mark.parametrize(
    "spec",
    [
        "gravac(ef(topk:0.1),gain=0.05,every=3)",
        "adaptive(ef(sidco:0.1),gain=0.05,every=3)",
        "lgreco(powersgd:4,every=3)",
    ],
)
def test_what_is_left_out_comes_later_whatever_is_chosen_meanwhile(spec: str) -> None:
    """One residual, less what was sent of it; ranks choose alike, though one is slower."""

    def work(rank: int, transport: Transport) -> tuple[list[Tensor], list[Tensor], list[str]]:
        named = [(name, torch.zeros(shape)) for name, shape in SHAPES.items()]
        averager = Averager(named, Peers(transport, deadline=20), exchange(spec), bucket=20_000)
        left, chosen = [torch.zeros(x.numel()) for _, x in named], []
        for step in range(14):
            time.sleep(0.01 * rank * (step % 3))
            mine = [x.view(-1) for x in gradients(step, rank)]
            averaged = averager.average(lambda n: mine[n])  # noqa: B023
            averager.settle(averaged.finite)
            for total, x, mean in zip(left, mine, averaged.means, strict=True):
                total += x - mean
            chosen.append(str(averager.shares))
        state = averager.state_dict()
        kept = [state.get(f"worker.{name}", torch.zeros(x.numel())) for name, x in named]
        return left, kept, chosen

    (left, kept, chosen), (others_left, others_kept, others) = together(work, ranks=2)
    assert chosen == others
    assert len(set(chosen)) > 1
    for a, b, x, y in zip(left, others_left, kept, others_kept, strict=True):
        torch.testing.assert_close((a + b) / 2, (x + y) / 2, atol=1e-4, rtol=1e-4)


def test_factors_and_residuals_outlive_a_change_of_rank() -> None:
    def work(rank: int, transport: Transport) -> dict[str, Tensor]:
        named = [(name, torch.zeros(shape)) for name, shape in SHAPES.items()]
        averager = Averager(named, Peers(transport, deadline=20), exchange("lgreco(powersgd:4)"))
        mine = [x.view(-1) for x in gradients(0, rank)]
        averager.settle(averager.average(lambda n: mine[n]).finite)
        (bucket,) = averager._buckets.values()
        before = {name: x.clone() for name, x in bucket.inner_state().items()}
        bucket.choose([0] * len(SHAPES))  # rank 8
        after = bucket.inner_state()
        assert after["q.wide"].shape == (256, 8)
        assert torch.equal(after["q.wide"][:, :4], before["q.wide"])
        assert torch.equal(after["worker.wide"], before["worker.wide"])
        return after

    first, second = together(work, ranks=2)
    assert torch.equal(first["q.wide"], second["q.wide"])


def test_a_gradient_that_is_not_finite_changes_no_choice() -> None:
    def work(rank: int, transport: Transport) -> bool:
        named = [(name, torch.zeros(shape)) for name, shape in SHAPES.items()]
        spec = exchange("adaptive(ef(topk:0.1),gain=0.05,every=2)")
        averager = Averager(named, Peers(transport, deadline=20), spec)
        for step in range(6):
            mine = [x.view(-1) for x in gradients(step, rank)]
            if step == 3 and rank:  # the fourth, in which options are measured
                mine[1][5] = torch.nan
            before = averager.state_dict()
            averaged = averager.average(lambda n: mine[n])  # noqa: B023
            averager.settle(averaged.finite)
            after = averager.state_dict()
            same = [torch.equal(x, after[name]) for name, x in before.items() if name != "steps"]
            assert averaged.finite == (step != 3)
            assert step != 3 or all(same)
        return all(bool(x.isfinite().all()) for x in after.values())

    assert together(work, ranks=2) == [True, True]


@pytest.mark.parametrize(
    ("spec", "says"),
    [
        ("lgreco(bf16)", "has no width, rank or share to choose"),
        ("lgreco(int4,every=0)", "every=0 is no number of steps"),
        ("gravac(int4,gain=2)", "gain=2.0 is no share of the gradient"),
        ("lgreco(int4,rule=accordion)", "has no argument 'rule'"),
        ("adaptive(int4,gain=1,rule=accordion)", "only if gain is below 1"),
        ("lgreco", "lgreco needs uniform, as in lgreco"),
    ],
)
def test_a_spec_that_makes_no_sense_is_one_line(spec: str, says: str) -> None:
    with pytest.raises(SpecError, match=says):
        exchange(spec)


def test_a_state_saved_of_some_buckets_is_loaded_into_others() -> None:
    def work(rank: int, transport: Transport) -> bool:
        peers = Peers(transport, deadline=20)
        named = [(name, torch.zeros(shape)) for name, shape in SHAPES.items()]
        spec = exchange("lgreco(ef(int4:symmetric),every=2)")
        averager = Averager(named, peers, spec)
        for step in range(4):  # as DDP: in another order, and in other buckets after the first
            mine = [x.view(-1) for x in gradients(step, rank)]
            averager.begin()
            for bucket, numbers in enumerate([[3, 2], [1, 0]] if step else [[3], [2, 1, 0]]):
                averager.add(bucket, numbers, [mine[n] for n in numbers])
            averager.settle(averager.finish().finite)
        state = averager.state_dict()
        other = Averager(named, peers, spec)
        other.load_state_dict(state)
        return all(torch.equal(x, state[name]) for name, x in other.state_dict().items())

    assert together(work, ranks=2) == [True, True]


@pytest.mark.parametrize(
    ("last", "now", "is_critical"),
    [
        (Window(), Window(3.0), True),  # there is nothing to compare with
        (Window(1.0), Window(1.19), False),
        (Window(1.0), Window(1.21), True),
        (Window(1.0), Window(0.79), True),
        (Window(1.0, 0.1), Window(1.0, 0.09), False),
        (Window(1.0, 0.1), Window(1.0, 0.01), True),
        (Window(1.0, 0.1), Window(1.0, 1.0), False),
    ],
)
def test_a_fifth_more_or_less_gradient_is_a_critical_phase(
    last: Window, now: Window, is_critical: bool
) -> None:
    assert now.is_critical(last) == is_critical


def test_accordion_sends_finely_after_a_change_and_coarsely_otherwise() -> None:
    """The same on a rank that is slow, and whose own gradients do not change."""
    uniform = "ef(topk:0.1)"

    def work(rank: int, transport: Transport) -> list[list[str]]:
        weight = torch.nn.Parameter(torch.zeros(400, 20))
        optimizer = torch.optim.SGD([weight], lr=1.0)
        spec = f"accordion({uniform},every=5,gain=0.05)"
        reducer = GradientReducer([weight], spec=spec, transport=transport, deadline=20)
        reducer.follow(optimizer)
        direction = torch.randn(400, 20, generator=torch.Generator().manual_seed(rank))
        exchanges = []
        for step in range(1, 31):
            scale = 2.0 if rank == 0 and step >= 10 else 1.0
            optimizer.param_groups[0]["lr"] = 0.1 if step >= 25 else 1.0
            weight.grad = scale * direction
            if rank and step % 5 == 0:
                time.sleep(0.05)
            reducer.reduce()
            if step % 5 == 0:
                exchanges.append([*reducer.shares])
        return exchanges

    chosen, others = together(work, ranks=2)
    assert chosen == others
    assert [exchanges == [uniform] for exchanges in chosen] == [
        True,
        False,
        True,
        False,
        True,
        False,
    ]

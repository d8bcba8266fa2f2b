"""Requirements on an exchange: it yields a mean, equal on all ranks if it says so, without side
effects, and replicas can be trained with it."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor, nn

from thinwire.app.tools.check.data import normal
from thinwire.app.tools.check.ends import equal
from thinwire.app.tools.check.ranks import DEADLINE, RANKS, together
from thinwire.app.tools.check.requirement import NotApplicable, need, need_spec, on, requirement
from thinwire.data_parallel import averages_of
from thinwire.data_parallel.averager import Averaged, Averager
from thinwire.data_parallel.exchanges import Exchange, Liec, Peers, exchange
from thinwire.network import Transport

#: A vector, a scalar, matrices and a kernel, of odd sizes; in two buckets.
SHAPES = ((5,), (), (7, 3), (67, 33), (3, 2, 3, 3), (130,))
_BUCKET = 2000
_STEPS = 6

#: A rank's tensors by step; None for a missing one.
Given = Sequence[Sequence[Tensor | None]]


def _given(rank: int, steps: int = _STEPS) -> list[list[Tensor | None]]:
    """Return values that are similar on all ranks, like gradients."""
    steps_of_rank: list[list[Tensor | None]] = []
    for step in range(steps):
        individual = [
            normal(*shape, seed=1000 * step + 10 * rank + n) for n, shape in enumerate(SHAPES)
        ]
        common = [normal(*shape, seed=7000 + n) for n, shape in enumerate(SHAPES)]
        steps_of_rank.append([x + 0.3 * y for x, y in zip(common, individual, strict=True)])
    return steps_of_rank


def _averager(subject: Exchange, transport: Transport) -> Averager:
    named = [(f"tensor {n}", torch.zeros(shape)) for n, shape in enumerate(SHAPES)]
    return Averager(named, Peers(transport, deadline=DEADLINE), subject, bucket=_BUCKET)


def _step(averager: Averager, given: Sequence[Tensor | None], counts: bool = True) -> Averaged:
    flat = [None if x is None else x.reshape(-1) for x in given]
    averaged = averager.average(lambda n: flat[n])
    averager.settle(counts and averaged.finite)
    return averaged


def _results(subject: Exchange, given: Sequence[Given]) -> list[list[Averaged]]:
    """Return the results by rank and step for each rank's ``given`` tensors."""

    def work(rank: int, transport: Transport) -> list[Averaged]:
        averager = _averager(subject, transport)
        return [_step(averager, step) for step in given[rank]]

    return together(work)


def _whole(tensors: Sequence[Tensor | None]) -> Tensor:
    return torch.cat([torch.zeros(0) if x is None else x.reshape(-1).double() for x in tensors])


@requirement("spec", "its string, parsed, gives an equal exchange with the same string")
def spec(subject: Exchange) -> None:
    need_spec(subject, "exchange", exchange)


@requirement("mean", "the result is close to the mean of the ranks' inputs")
def mean(subject: Exchange) -> str | None:
    given = [_given(rank) for rank in range(RANKS)]
    with on(f"{len(SHAPES)} tensors of {RANKS} ranks, {_STEPS} steps"):
        results = _results(subject, given)
        sizes = [torch.Size(shape).numel() for shape in SHAPES]
        for rank in results:
            for step in rank:
                need(step.finite, "a mean that is not finite")
                numels = [0 if x is None else x.numel() for x in step.means]
                need(numels == sizes, f"tensors of {numels} values, not {sizes}")
        expected = torch.stack([_whole(step) for rank in given for step in rank]).sum(0) / RANKS
        actual = torch.stack([_whole(s.means) for rank in results for s in rank]).sum(0) / RANKS
        share = float(actual @ expected / (expected @ expected))
        need(share > 0.01, f"{100 * share:.3g} % of the mean")
        if not subject.has_momentum:
            need(share < 1.5, f"{share:.3g} times the mean")
        error = float((actual - expected).norm() / expected.norm())
    return f"over {_STEPS} steps {100 * error:.2g} % from the sum of the means"


@requirement("agree", "all ranks get bit-identical results, unless `agrees` is False")
def agree(subject: Exchange) -> None:
    if not subject.agrees:
        raise NotApplicable("agrees is False: each rank has a mean of its own")
    results = _results(subject, [_given(rank) for rank in range(RANKS)])
    for step in range(_STEPS):
        with on(f"step {step + 1}"):
            first = results[0][step].means
            need(
                all(equal(steps_of_rank[step].means, first) for steps_of_rank in results),
                "other values on other ranks",
            )


@requirement("closer", "ranks come closer to each other where `agrees` is False")
def closer(subject: Exchange) -> str | None:
    if subject.agrees:
        raise NotApplicable("all ranks agree")
    if isinstance(subject, Liec):
        raise NotApplicable("models are averaged at times, not by each step")

    def work(rank: int, transport: Transport) -> tuple[Tensor, Tensor]:
        averager, values = _averager(subject, transport), _given(rank)[0]
        before = _whole(values)
        for _ in range(_STEPS):
            values = list(_step(averager, values).means)
        return before, _whole(values)

    with on(f"{_STEPS} steps, each on the result of the previous one"):
        pairs = together(work)
        before, after = (torch.stack(rank_values) for rank_values in zip(*pairs, strict=True))
        ratio = float((after - after.mean(0)).norm() / (before - before.mean(0)).norm())
        need(ratio < 0.9, f"they are {ratio:.2g} times as far apart as before")
    return f"{_STEPS} steps leave {100 * ratio:.2g} % of the distance between them"


@requirement("absent", "a tensor that some ranks lack counts as zeros there")
def absent(subject: Exchange) -> None:
    if subject.averages != "gradients":
        raise NotApplicable(f"no rank lacks {subject.averages}")
    given = [_given(rank, steps=1) for rank in range(RANKS)]
    given[0][0][0] = given[1][0][3] = None
    for steps in given:
        steps[0][2] = None
    with on("tensor 3 on no rank, tensors 1 and 4 not on all"):
        results = _results(subject, given)
        expected = [True, True, False, True, True, True]
        for rank, (step,) in enumerate(results):
            need(step.finite, f"no mean at rank {rank}")
            need(
                step.present == expected,
                f"rank {rank} finds {step.present} of them, not {expected}",
            )


@requirement("finite", "if a value is not finite, no rank has a mean and no state changes")
def finite(subject: Exchange) -> None:
    plain = [_given(rank) for rank in range(RANKS)]

    def work(rank: int, transport: Transport) -> tuple[list[bool], object, object]:
        averager = _averager(subject, transport)
        _step(averager, plain[rank][0])
        before = averager.state_dict()
        with_nan = [None if x is None else x.clone() for x in plain[rank][1]]
        if rank == 1 and with_nan[3] is not None:
            with_nan[3].view(-1)[5] = torch.nan
        without_mean = [x is None for x in _step(averager, with_nan).means]
        return without_mean, before, averager.state_dict() | {"steps": before["steps"]}

    with on("a NaN in tensor 4 of rank 1"):
        for rank, (missing, before, after) in enumerate(together(work)):
            need(missing[3], f"rank {rank} has a mean of it")
            need(equal(before, after), f"the state of rank {rank} has changed")


@requirement("state", "it resumes exactly from its saved state")
def state(subject: Exchange) -> None:
    given = [_given(rank) for rank in range(RANKS)]

    def work(rank: int, transport: Transport) -> list[Sequence[Tensor | None]]:
        averager = _averager(subject, transport)
        for step in given[rank][:3]:
            _step(averager, step)
        saved = averager.state_dict()
        unbroken = _step(averager, given[rank][3]).means
        averager.load_state_dict(saved)
        again = _step(averager, given[rank][3], counts=False).means
        averager.load_state_dict(saved)
        return [unbroken, again, _step(averager, given[rank][3]).means]

    with on("its state after 3 steps"):
        for unbroken, *repeated in together(work):
            for values in repeated:
                need(equal(list(values), list(unbroken)), "other values than without a stop")


@requirement("input", "its input tensors are not modified")
def unchanged(subject: Exchange) -> None:
    given = [_given(rank, steps=2) for rank in range(RANKS)]
    before = [[[x.clone() for x in step if x is not None] for step in rank] for rank in given]
    _results(subject, given)
    with on(f"{len(SHAPES)} tensors"):
        need(equal(given, before), "they were changed")


@requirement("replicas", "replicas train with it, and end equal unless `agrees` is False")
def replicas(subject: Exchange) -> None:
    def work(rank: int, transport: Transport) -> tuple[float, float, list[Tensor], bool]:
        model = small_model()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.02 if subject.has_momentum else 0.1)
        averages = averages_of(
            model.named_parameters(),
            subject,
            optimizer=optimizer,
            transport=transport,
            deadline=DEADLINE,
        )
        losses = []
        for step in range(_TRAINED):
            optimizer.zero_grad()
            loss = small_loss(model, rank, step)
            loss.backward()
            losses.append(loss.item())
            skipped = subject.averages == "gradients" and averages.reducer.reduce()
            need(not skipped, f"step {step + 1} is skipped")
            optimizer.step()
            averages.end_step(step == _TRAINED - 1)
        # local steps agree only if the exchange inside them does
        agrees = subject.agrees and averages.agrees
        return losses[0], losses[-1], [p.detach().clone() for p in model.parameters()], agrees

    with on(f"{_TRAINED} steps of {RANKS} ranks"):
        results = together(work)
        first, last = (sum(result[k] for result in results) / RANKS for k in (0, 1))  # type: ignore[misc]
        need(last < 0.9 * first, f"the loss went from {first:.3g} to {last:.3g}")
        same = all(equal(result[2], results[0][2]) for result in results)
        need(same or not results[0][3], "parameters differ between ranks")


_TRAINED = 40


def small_model() -> nn.Module:
    """Return a small model with matrices and vectors, the same each time."""
    model = nn.Sequential(nn.Linear(6, 9), nn.Tanh(), nn.Linear(9, 1))
    with torch.no_grad():
        for number, parameter in enumerate(model.parameters()):
            parameter.copy_(0.5 * normal(*parameter.shape, seed=number))
    return model


def small_loss(model: nn.Module, rank: int, step: int) -> Tensor:
    """Return the error on a linear function of 16 samples, which differ between ranks."""
    x = normal(16, 6, seed=100 * step + rank)
    loss: Tensor = ((model(x) - x.sum(1, keepdim=True)) ** 2).mean()
    return loss


#: For exchanges after several local steps.
OF_PROGRESS = (spec, replicas)

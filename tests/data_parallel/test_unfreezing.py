"""The exchanges follow the parameters that are trained. Rank r has the gradient 1 + 2r."""

from unittest import mock

import pytest
import torch
from torch import nn

import thinwire as tw
from thinwire.app.tools.check.ranks import DEADLINE, together
from thinwire.data_parallel import averages_of


def make_model():
    model = nn.ParameterDict({"early": torch.zeros(300), "late": torch.zeros(300)})
    model["late"].requires_grad_(False)
    return model


def backward(model, rank):
    model.zero_grad()
    ((1 + 2 * rank) * sum(p.sum() for p in model.parameters())).backward()


def train(rank, transport, spec, unfreezes=lambda rank, step: step == 3, change=None):
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    averages = averages_of(model, spec, optimizer=optimizer, transport=transport, deadline=DEADLINE)
    for step in range(8):
        if unfreezes(rank, step):
            (change or (lambda model: model["late"].requires_grad_(True)))(model)
        backward(model, rank)
        if isinstance(averages, tw.GradientReducer):
            averages.reduce()
        optimizer.step()
        averages.end_step(last=step == 7)
    return model["late"].detach(), averages.report()["sent_bytes"]


SPECS = [
    "raw",
    "liec(raw)",
    "gossip(raw)",
    "local(raw,every=4,lr=1,momentum=0)",
    "local(raw,every=4,lr=1,momentum=0,overlap=1,fragments=2)",
]


@pytest.mark.parametrize("spec", SPECS)
def test_an_unfrozen_parameter_is_averaged_from_its_first_step(spec):
    for late, _ in together(lambda rank, transport: train(rank, transport, spec), 2):
        assert late.tolist() == [-2.0 * 5] * 300


def test_the_outer_step_covers_the_first_inner_step():
    spec = "local(raw,every=4,lr=0.5,momentum=0)"
    for late, _ in together(lambda rank, transport: train(rank, transport, spec), 2):
        assert late.tolist() == [-0.5 * 2.0 * 5] * 300


def test_a_frozen_parameter_takes_no_bytes():
    def never(rank, step):
        return False

    for _, nbytes in together(lambda rank, transport: train(rank, transport, "raw", never), 2):
        assert nbytes < 8 * 4 * 450


@pytest.mark.parametrize("spec", SPECS)
def test_a_parameter_that_one_rank_unfreezes_is_named(spec):
    def on_one_rank(rank, step):
        return rank == 1 and step == 3

    with pytest.raises(ValueError, match=r"'late' has been unfrozen, but the ranks do not"):
        together(lambda rank, transport: train(rank, transport, spec, on_one_rank), 2)


@pytest.mark.parametrize("spec", SPECS)
def test_a_parameter_that_is_added_is_named(spec):
    def add(model):
        model["new"] = torch.zeros(1)

    with pytest.raises(ValueError, match="'new' was added"):
        together(lambda rank, transport: train(rank, transport, spec, change=add), 2)


def test_replicas_that_move_their_weights_by_hand_end_equal():
    def work(rank, transport):
        model = make_model()
        steps = tw.LocalSteps(model, 2, transport=transport, deadline=DEADLINE)
        model["late"].requires_grad_(True)
        for _ in range(2):
            model["late"].data += 1 + 2 * rank
            steps.step()
        return model["late"].detach()

    first, second = together(work, 2)
    assert first.all()
    assert torch.equal(first, second)


def test_an_exchange_in_the_background_leaves_a_parameter_that_was_frozen_in_its_round():
    model = nn.ParameterList([torch.zeros(1)])
    steps = tw.LocalSteps(model, 2, spec="raw", overlap=1, transport=tw.MemoryTransport(1))
    model[0].data += 1
    steps.step(now=True)  # The outer optimizer has momentum now.
    before = model[0].item()
    model.requires_grad_(False)
    with mock.patch("thinwire.data_parallel.local.Background") as background:
        steps.step()
    model.requires_grad_(True)
    (background.return_value.result.side_effect,) = background.call_args.args  # It runs only now.
    assert steps.step()
    assert model[0].item() == before


def test_quantized_adam_follows_during_its_warm_up_and_refuses_later():
    def work(rank, transport, warmup):
        model = make_model()
        optimizer = tw.QuantizedAdam(model.parameters(), warmup=warmup, transport=transport)
        for step in range(4):
            model["late"].requires_grad_(step >= 1)
            backward(model, rank)
            optimizer.step()
        return model["late"].detach()

    first, second = together(lambda rank, transport: work(rank, transport, warmup=2), 2)
    assert (first < 0).all()
    assert torch.equal(first, second)
    with pytest.raises(ValueError, match="'late' has been unfrozen after the warm-up"):
        together(lambda rank, transport: work(rank, transport, warmup=1), 2)


def unfreeze_under_ddp(rank, world, is_early):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))
    model[0].requires_grad_(False)
    ddp = nn.parallel.DistributedDataParallel(model)
    model[0].requires_grad_(is_early)
    first = tw.compress_ddp(ddp, "ef(int8)")
    if not is_early:
        ddp(torch.ones(4)).sum().backward()
        model[0].requires_grad_(True)
        model[1].requires_grad_(False)  # So DDP has no gradient for which it would call its hook.
    with pytest.raises(ValueError, match=r"'0\.(weight|bias)' was frozen when DDP wrapped"):
        ddp(torch.ones(4)).sum().backward()

    ddp = nn.parallel.DistributedDataParallel(model)
    tw.compress_ddp(ddp, "ef(int8)").load_state_dict(first.state_dict())
    model.zero_grad()
    ddp(torch.full((4,), 1.0 + 2 * rank)).sum().backward()
    expected = 2 * model[1].weight.sum(0)[:, None].expand(4, 4)
    torch.testing.assert_close(model[0].weight.grad, expected, rtol=0, atol=0.05)


@pytest.mark.long
@pytest.mark.parametrize("is_early", [False, True], ids=["later", "before compress_ddp"])
def test_ddp_names_an_unfrozen_parameter_and_can_be_wrapped_again(pool, is_early):
    pool.run(unfreeze_under_ddp, is_early)


def freeze_under_ddp(rank, world):
    model = nn.Sequential(nn.Linear(50, 50), nn.Linear(50, 50))
    ddp = nn.parallel.DistributedDataParallel(model, find_unused_parameters=True)
    tw.compress_ddp(ddp, "powersgd:4")
    model[0].requires_grad_(False)
    ddp(torch.ones(50)).sum().backward()
    return model[0].weight.grad, model[1].bias.grad.tolist()


@pytest.mark.long
def test_powersgd_under_ddp_leaves_out_a_matrix_that_is_frozen_later(pool):
    assert pool.run(freeze_under_ddp) == [(None, [1.0] * 50)] * 2

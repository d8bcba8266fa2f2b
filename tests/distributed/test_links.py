"""``tw.Links`` in hand-written loops, between real processes."""

import logging
import unittest

import pytest
import torch
import torch.distributed as dist

import thinwire as tw
from tests.distributed import own_pipelines as own
from tests.distributed.own_pipelines import RAW, Script

pytestmark = pytest.mark.timeout(200)


def train_by_hand(rank, world, script, options, detaches=False):
    """Run all forward passes and then all backward passes, with ``dist`` or with its stand-in."""
    links = dist if options is None else tw.Links(**options)
    module = own.Part(rank, world, script)
    optimizer = torch.optim.SGD(module.parameters(), 0.5, foreach=False)
    shapes = [(2, own.POSITIONS, own.POSITIONS)] if script.has_mask else []
    shapes.append(own.LAYOUTS[script.layout][0](torch.empty(2, own.POSITIONS, own.WIDTH)).shape)

    def run_forward(tokens):
        inputs = [torch.empty(shape) for shape in shapes] if rank else [tokens]
        if rank == 0 and links is not dist:
            links.see(tokens)
        for x in inputs if rank else ():
            links.recv(x, rank - 1)
            x.requires_grad_()  # DeepSpeed does so for masks too.
        output = module(*inputs)
        outputs = output if isinstance(output, tuple) else (output,)
        for y in outputs if rank < world - 1 else ():
            links.send(y.detach() if detaches else y, rank + 1)
        return inputs[-1], outputs[-1]

    def run_backward(x, y, target):
        if rank == world - 1:
            own.compute_loss(y, target).backward()
        else:
            links.recv(gradient := torch.empty(y.shape), rank + 1)
            y.backward(gradient)
        if rank:
            links.send(x.grad, rank - 1)

    for epoch in range(script.epochs):
        for tokens, target in own.list_batches(epoch):
            passes = [run_forward(part) for part in tokens.chunk(own.MICROBATCHES)]
            for tensors, part in zip(passes, target.chunk(own.MICROBATCHES), strict=True):
                run_backward(*tensors, part)
            for parameter in module.parameters():
                parameter.grad /= own.MICROBATCHES
            optimizer.step()
            optimizer.zero_grad()
        with torch.no_grad():
            run_forward(tokens[:2])
    return own.get_weights(module)


@pytest.mark.long
def test_raw_links_change_nothing_in_a_loop(pool):
    script = Script(has_mask=True)
    plain = pool.run(train_by_hand, script, None, world_size=3)
    assert pool.run(train_by_hand, script, RAW, world_size=3) == plain


@pytest.mark.long_except("positions-False-True")
@pytest.mark.parametrize(
    ("layout", "has_mask", "detaches"), [("positions", False, True), ("tokens", False, False)]
)
def test_a_loop_has_the_values_of_the_simulation(pool, layout, has_mask, detaches):
    script = Script(epochs=3, layout=layout, has_mask=has_mask)
    by_rank = pool.run(train_by_hand, script, {}, detaches, world_size=3)
    assert by_rank == own.simulate(script, 3, {})


def pass_around(rank, world, nbytes):
    """Every rank waits for its send before its receive, which torch allows."""
    links = tw.Links(deadline=20)
    sent = torch.randint(256, (nbytes,), dtype=torch.uint8, generator=torch.manual_seed(rank))
    received = torch.empty_like(sent)
    source = (rank - 1) % world
    operations = [(dist.isend, sent, (rank + 1) % world), (dist.irecv, received, source)]
    for work in links.batch_isend_irecv([dist.P2POp(*operation) for operation in operations]):
        work.wait()
    expected = torch.randint(256, (nbytes,), dtype=torch.uint8, generator=torch.manual_seed(source))
    dist.barrier()
    return torch.equal(received, expected)


@pytest.mark.long_except("3000000")
@pytest.mark.parametrize("nbytes", [1, 3_000_000, 50_000_000])
def test_a_ring_passes_messages_of_any_size(pool, nbytes):
    assert all(pool.run(pass_around, nbytes, world_size=3))


def send_many(rank, world):
    """More messages are under way than receives are posted, and they are awaited in reverse."""
    links = tw.Links()
    tensors = [torch.tensor([number * (1 - rank)]) for number in range(100)]
    works = [links.irecv(x, 0) if rank else links.isend(x, 1) for x in tensors]
    for work in reversed(works):
        work.wait()
    return [x.item() for x in tensors]


@pytest.mark.long
def test_messages_keep_their_order(pool):
    assert pool.run(send_many) == [list(range(100))] * 2


def pass_twice(rank, world):
    """Each micro-batch goes 0, 1, 0, 1, as with interleaved stages."""
    links = tw.Links(forward="delta(int2)")
    tokens = torch.arange(8).view(2, 4)
    values = torch.randn(3, 2, 4, 64, generator=torch.manual_seed(0))
    errors = []
    for _ in range(2):
        if rank == 0:
            links.see(tokens)
        for edge, x in enumerate(values):
            if edge % 2 == rank:
                links.send(x.clone().requires_grad_(), 1 - rank)
            else:
                links.recv(y := torch.empty_like(x), 1 - rank)
                errors.append((y - x).abs().max().item())
    return max(errors), links.report()["revisits"]


@pytest.mark.long
def test_interleaved_stages_have_caches_of_their_own(pool):
    (first, revisits), (second, _) = pool.run(pass_twice)
    assert max(first, second) < 0.03  # Two bits of the value itself would be off by 1.
    assert revisits == 4


def receive_ahead(rank, world, sees):
    """The middle rank receives all micro-batches before it passes the first one on."""
    links = tw.Links(forward="delta(int2)")
    values = torch.randn(4, 2, 4, 64, generator=torch.manual_seed(0))
    for order in ([0, 1, 2, 3], [2, 0, 3, 1]):
        hidden = [torch.empty(2, 4, 64) if rank else values[number] for number in order]
        for x in hidden if rank else ():
            links.recv(x, rank - 1)
        for x in hidden if rank < 2 else ():
            if sees or rank == 0:
                links.see(x.detach())
            links.send(x.clone(), rank + 1, kind="activation")
    return (torch.stack(hidden) - values[order]).abs().max().item(), len(links.warnings.logged)


@pytest.mark.long
def test_a_stage_that_receives_ahead_can_name_its_micro_batch(pool):
    errors, warnings = zip(*pool.run(receive_ahead, True, world_size=3), strict=True)
    assert max(errors) < 0.03  # Another sample's reference gives 1.
    assert warnings == (0, 0, 0)
    assert [count for _, count in pool.run(receive_ahead, False, world_size=3)] == [0, 1, 0]


def pass_on_a_table(rank, world):
    links = tw.Links()
    expected = torch.randn(16, 32, generator=torch.manual_seed(0))
    hidden = torch.randn(2, 16, 64)
    table = torch.empty(16, 32) if rank else expected
    links.see(hidden)
    for x in (hidden, table) if rank else ():
        links.recv(x, rank - 1)
        x.requires_grad_()  # A traced stage does so.
    for x in (hidden, table) if rank < 2 else ():
        links.send(x, rank + 1)
    return torch.equal(table, expected)


@pytest.mark.long
def test_a_table_that_is_passed_on_stays_exact(pool):
    assert all(pool.run(pass_on_a_table, world_size=3))


def send_unseen(rank, world):
    links = tw.Links()
    x = torch.randn(2, 16, 64)
    if rank:
        return [links.recv(x, 0) for _ in range(3)]
    with unittest.TestCase().assertLogs(level=logging.WARNING) as logs:
        for _ in range(3):
            links.send(x.requires_grad_(), 1)
    return logs.output, links.report()


@pytest.mark.long
def test_a_loop_that_names_no_input_is_compressed_with_one_warning(pool):
    (warning,), report = pool.run(send_unseen)[0]
    assert "call links.see(inputs)" in warning
    assert report["sent_bytes"] < report["uncompressed_bytes"] / 4


def misuse(rank, world, how):
    links = tw.Links(deadline=20)
    if rank == 0:
        links.send(torch.randn(2, 64), 7 if how == "rank" else 1)
        links.recv(torch.empty(1), 1)
    else:
        links.recv(torch.empty(3, 64) if how == "shape" else torch.empty(2, 64).half(), 0)


@pytest.mark.long
@pytest.mark.parametrize(
    ("how", "words"),
    [
        ("rank", "rank 0 has links to the global ranks [1], not 7"),
        ("shape", "128 values of torch.float32, and the tensor to receive them is torch.float32"),
        ("dtype", "the tensor to receive them is torch.float16 of shape (2, 64)"),
    ],
)
def test_a_mistake_on_one_rank_ends_both(pool, how, words):
    for error in pool.run(misuse, how, raises=False):
        assert words in error.message

"""Stages on the CPU whose messages are large enough to be coded in threads."""

import math
import threading
import time
from unittest import mock

import pytest
import torch
import torch.distributed as dist

import thinwire as tw
from thinwire.app.planning.measure.coding import BiasStage, product_loss
from thinwire.app.planning.resolve.budgets import default_schemes
from thinwire.pipeline.link import LinkReceiver, LinkSender, link_state
from thinwire.schemes.prediction import token_statistics
from thinwire.schemes.prediction.token_statistics import TokenStatistics

MICROBATCHES = 3
WIDTH = 512
LARGE = 512  # positions


def build_pipeline(rank, positions):
    hidden = torch.empty(1, positions, WIDTH, device="meta", requires_grad=True)
    stage = tw.PipelineStage(BiasStage(WIDTH), rank, 2, "cpu", hidden, hidden)
    schedule = tw.build_schedule("1F1B", [stage], MICROBATCHES, product_loss)
    plan = tw.Plan(*default_schemes(1, caches=True, trains_all=False))
    return tw.Pipeline(schedule, [stage], plan)


def step(pipeline, positions, number=0, last_value=0.0):
    torch.manual_seed(number)
    x, target = torch.randn(2, MICROBATCHES, positions, WIDTH)
    x[-1, -1, -1] = last_value
    tokens = torch.randint(50, x.shape[:2])
    ids = torch.arange(MICROBATCHES) + number  # Each step has new and known samples.
    context = {"token": tokens, "target": tokens}
    result = pipeline.step(x, target=target, sample_ids=ids, context=context)
    return result.loss, result.grad_norm


def train(rank, size, positions):
    """Return the results of three steps, and the threads that have coded and learned."""
    threads = set()

    def note_thread(owner, name):
        method = getattr(owner, name)

        def noted(*arguments):
            threads.add(threading.current_thread().name.removesuffix("_0"))
            return method(*arguments)

        return mock.patch.object(owner, name, noted)

    pipeline = build_pipeline(rank, positions)
    with (
        note_thread(LinkSender, "encode_message"),
        note_thread(LinkReceiver, "_decode_message"),
        note_thread(TokenStatistics, "learn"),
    ):
        results = [step(pipeline, positions, number) for number in range(3)]
        results += [*pipeline.state_digests().values(), pipeline.link_counters()[0].training.bytes]
    pipeline.close()
    return results, {name for name in threads if name.startswith("thinwire-")}


def train_without_threads(rank, size, positions):
    with (
        mock.patch.object(link_state, "_LARGE_MESSAGE", math.inf),
        mock.patch.object(token_statistics, "_MANY_VALUES", math.inf),
    ):
        return train(rank, size, positions)


def test_threads_code_large_messages_and_change_no_bit(pool):
    expected = pool.run(train_without_threads, LARGE)
    for rank, (results, threads) in enumerate(pool.run(train, LARGE)):
        assert expected[rank] == (results, set())
        assert threads == {"thinwire-sender", "thinwire-receiver", "thinwire-tables"}


def test_small_messages_stay_in_the_training_thread(pool):
    for _, threads in pool.run(train, 16):
        assert not threads


def send_infinity(rank, size):
    pipeline = build_pipeline(rank, LARGE)
    with pytest.raises(tw.PeerAborted if rank else tw.NonFiniteError, match="micro-batch 2"):
        step(pipeline, LARGE, last_value=math.inf)
    pipeline.close()


@pytest.mark.long
def test_an_error_of_the_encoding_thread_reaches_both_stages(pool):
    pool.run(send_infinity)


def fail_while_a_thread_waits(rank, size):
    """Return the threads that are left after the second stage has failed in its first pass."""

    def fail_or_pause(*_):
        if rank == 1:
            time.sleep(0.2)  # until its thread waits for the second message
            raise ZeroDivisionError
        if passes:
            dist.barrier()
            raise ZeroDivisionError
        passes.append(True)

    passes = []
    pipeline = build_pipeline(rank, LARGE)
    pipeline.stages[0].submod.register_forward_pre_hook(fail_or_pause)
    with pytest.raises(RuntimeError):
        step(pipeline, LARGE)
    pipeline.close()
    names = [thread.name for thread in threading.enumerate()]
    if rank == 1:
        dist.barrier()
    return names


@pytest.mark.long
def test_no_thread_waits_in_gloo_after_a_failure_since_it_could_abort_the_exit(pool):
    assert "thinwire-receiver" not in pool.run(fail_while_a_thread_waits)[1]


def count_held_activations(rank, size):
    pipeline = build_pipeline(rank, 16)
    step(pipeline, 16)
    pipeline.close()
    stage = pipeline.stages[0]
    return len(stage.previous.incoming.states[0].sent_values) if rank else 0


def test_the_host_frees_an_activation_once_its_gradient_is_sent(pool):
    assert pool.run(count_held_activations) == [0, 0]

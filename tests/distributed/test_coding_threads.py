"""The threads in which the one line codes large messages, between real processes."""

import subprocess
import sys
import threading
import time
from unittest import mock

import pytest
import torch

import thinwire as tw
from tests.distributed import own_pipelines as own
from tests.distributed.own_pipelines import SCHEDULES, Script, train
from tests.distributed.test_links import train_by_hand
from tests.distributed.test_own_pipelines import resume
from thinwire.pipeline.drop_in import buffers, worker
from thinwire.pipeline.drop_in.coder import LinkCoder

pytestmark = pytest.mark.timeout(200)


def run_in_threads(rank, world, function, *args):
    """Treat all messages as large. Return the result, and the threads that have coded any."""
    names = set()

    def watch(method):
        def call(*args):
            names.add(threading.current_thread().name)
            return method(*args)

        return call

    watched = {name: watch(getattr(LinkCoder, name)) for name in ("encode", "decode")}
    with (
        mock.patch.object(worker, "_MANY_VALUES", 1),
        mock.patch.object(buffers, "_MIN_BYTES", 1),
        mock.patch.multiple(LinkCoder, **watched),
    ):
        return function(rank, world, *args), names


@pytest.mark.long_except("1F1B")
@pytest.mark.parametrize("schedule", SCHEDULES)
def test_threads_do_all_the_coding_and_change_no_bit(pool, schedule):
    script = Script(schedule, epochs=3, evaluates=schedule not in own.V_SHAPED)
    threaded = pool.run(run_in_threads, train, script, {})
    for ((ours,), names), (expected,) in zip(threaded, pool.run(train, script, {}), strict=True):
        assert ours | {"reports": []} == expected | {"reports": []}
        assert names == {"thinwire-coder"}


@pytest.mark.long
def test_threads_change_no_bit_in_a_loop(pool):
    script = Script(epochs=3, layout="positions")
    by_rank = pool.run(run_in_threads, train_by_hand, script, {}, world_size=3)
    assert [weights for weights, _ in by_rank] == own.simulate(script, 3, {})


@pytest.mark.long
def test_a_checkpoint_resumes_to_the_bit_with_threads(pool, tmp_path):
    for (whole, resumed), _ in pool.run(run_in_threads, resume, tmp_path, [0, 1]):
        assert whole["weights"] == resumed["weights"]


def save_late(rank, world):
    """The frozen first stage is a step ahead when the second one saves its state."""
    training = own.Training(Script("GPipe", is_frozen=True), {})
    counts = []
    for batch in own.list_batches(0):
        training.call(training.schedule.step, batch)
        time.sleep(0.5 * rank)
        *_, ((*_, tensors),) = training.links.state_dict()[f"rank{rank}"]
        counts.append(int(tensors[""]))
    return counts


@pytest.mark.long
def test_no_message_of_the_next_step_is_decoded_ahead(pool):
    for counts, _ in pool.run(run_in_threads, save_late):
        assert counts == [own.MICROBATCHES, 2 * own.MICROBATCHES]


def overwrite_and_wait(rank, world):
    links = tw.Links(forward="raw", backward="raw", deadline=1)
    x = torch.zeros(8, 64)
    if rank == 0:
        time.sleep(2)
        works = [links.isend(x.fill_(number), 1) for number in range(20)]
        return [work.wait() for work in works]
    received = torch.empty(20, 8, 64)
    works = [links.irecv(one, 0) for one in received]
    time.sleep(2)  # The deadline begins with the wait.
    for work in works:
        work.wait()
    return received.mean((1, 2)).tolist()


@pytest.mark.long
def test_a_tensor_may_be_changed_at_once_and_be_asked_for_early(pool):
    assert pool.run(run_in_threads, overwrite_and_wait)[1][0] == list(range(20))


UNAWAITED = """
import torch, thinwire as tw
torch.distributed.init_process_group("gloo")
links = tw.Links(deadline=30)
x = torch.randn(1, 512, 512, requires_grad=True)
for number in range(3):
    if torch.distributed.get_rank():
        links.recv(x, 0)
    else:
        links.see(torch.arange(512) + number)
        links.isend(x, 1)
"""


@pytest.mark.long
def test_messages_that_are_still_being_encoded_leave_before_the_process_ends(tmp_path):
    (script := tmp_path / "unawaited.py").write_text(UNAWAITED)
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone"]
    options = ["--local-addr", "127.0.0.1", "--nproc-per-node", "2"]
    subprocess.run([*torchrun, *options, script], check=True, timeout=150)


def fail_to_encode(rank, world):
    links = tw.Links(deadline=60)
    x = torch.randn(8, 64)
    start = time.monotonic()
    with (
        mock.patch.object(LinkCoder, "encode", side_effect=MemoryError("out of memory")),
        pytest.raises((MemoryError, tw.LinkError), match="out of memory"),
    ):
        [links.isend(x, 1) if rank == 0 else None, links.recv(x, 1 - rank)]
    return time.monotonic() - start


@pytest.mark.long
def test_an_error_of_the_encoder_ends_the_wait_for_the_answer_and_the_other_rank(pool):
    assert all(seconds < 20 for seconds, _ in pool.run(run_in_threads, fail_to_encode))

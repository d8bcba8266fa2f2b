"""The kernels of ``entropy`` give the same bits with any threads, and leave a stage its cores."""

from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

import thinwire as tw
from tests.schemes.links import Link, normal
from thinwire.app.tools.check.ends import equal
from thinwire.native import threads

SHAPE = (2, 300, 1056)  # Smaller messages are not divided.


def make_message(seed=0):
    """Return tokens with escapes in most blocks, and some blocks of zeros."""
    x = normal(*SHAPE, seed=seed)
    x.view(-1)[::30_011] *= 1000
    x[1, 100:] = 0
    return x.bfloat16()


def trip(spec, x):
    codec = tw.codec(spec)
    payload = codec.encode(x, seed=1)
    return payload, codec.decode(payload, x.shape, x.dtype)


def run_link(spec, x):
    link = Link(spec)
    tokens = torch.arange(SHAPE[1]).expand(SHAPE[:2]) % 7
    lengths = (SHAPE[1] * SHAPE[2], (SHAPE[1] - 9) * SHAPE[2])
    visit = tw.Visit((0, 1), lengths, torch.arange(2), True, {"token": tokens, "target": tokens})
    received = []
    for _ in range(2):
        link.begin(visit)
        received.append(link.move(x, 0, visit))
        link.sender.end_step()
        link.receiver.end_step()
    return received, link.digests


CASES = [
    (trip, "entropy:3"),
    (trip, "entropy:3,dither"),
    (run_link, "delta(entropy:2,first=entropy:3,by=token,weighted)"),
]


@pytest.mark.long_except("*dither*")
@pytest.mark.parametrize(("run", "spec"), CASES)
def test_any_number_of_threads_and_callers_give_the_same_bits(run, spec, monkeypatch):
    messages = [make_message(seed) for seed in range(3)]
    monkeypatch.setattr(torch, "get_num_threads", lambda: 1)
    expected = [run(spec, x) for x in messages]
    monkeypatch.setattr(torch, "get_num_threads", lambda: 3)
    with ThreadPoolExecutor(2) as executor:
        assert equal(list(executor.map(lambda x: run(spec, x), messages)), expected)


@pytest.mark.parametrize(
    ("device", "torch_threads", "local_ranks", "expected"),
    [("cuda", 1, 4, 7), ("cuda", 1, 1, 8), ("cuda", 1, 64, 1), ("cpu", 1, 8, 3), ("cpu", 4, 2, 1)],
)
def test_a_coding_thread_takes_the_spare_ones_of_32_cores(
    device, torch_threads, local_ranks, expected, monkeypatch
):
    monkeypatch.setattr(threads, "count_usable_cores", lambda: 32)
    monkeypatch.setattr(torch, "get_num_threads", lambda: torch_threads)
    choose = threads.use_spare_cores
    with ThreadPoolExecutor(1, "", choose, (torch.device(device), local_ranks)) as executor:
        assert executor.submit(threads.count_threads).result() == expected
    assert threads.count_threads() == torch_threads

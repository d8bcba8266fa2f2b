"""The traffic that ``thinwire start`` shows is that of the sockets, and copies send little."""

import asyncio
import json
import random
import re
import signal
from pathlib import Path

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from tests.app.launch import scripted
from tests.app.launch.test_copies import Machine
from tests.chaos import Cluster
from tests.models import saved
from thinwire.app.launch.protocol.conversation import FileRequest
from thinwire.app.launch.transfer import blocks

clock = scripted.clock
run = scripted.run


@given(
    st.binary(min_size=1, max_size=300), st.integers(1, 400), st.sampled_from(["a.txt", "a.rows"])
)
def test_a_block_arrives_unchanged(data, times, name):
    assert blocks.decompress_block(blocks.compress_block(data * times, Path(name))) == data * times


def fetched(folder, content, earlier=None, size=None):
    """Fetch a file of weights, and return the bytes that were sent for it."""
    (source := folder / "source.safetensors").write_bytes(content)
    (folder / "earlier").write_bytes(earlier or b"")

    async def fetch():
        machine = Machine(folder, 1e9)
        machine.offered = {"file": source}
        wanted = FileRequest(folder / "copy", size or len(content), folder / "earlier")
        await machine.hub.fetch({"file": wanted})
        return machine.link.sent

    return asyncio.run(asyncio.wait_for(fetch(), 30))


def test_a_copy_is_compressed_and_skips_what_has_not_changed(tmp_path):
    weights = torch.randn(1 << 19, generator=torch.Generator().manual_seed(0)).numpy().tobytes()
    assert fetched(tmp_path, weights) < 0.9 * len(weights)
    changed = weights[: -blocks.BLOCK] + random.Random(0).randbytes(blocks.BLOCK)
    assert fetched(tmp_path, changed, weights) < blocks.BLOCK + 1000
    assert (tmp_path / "copy").read_bytes() == changed


def test_a_file_that_is_larger_than_declared_is_refused(tmp_path, monkeypatch):
    monkeypatch.setattr(
        blocks,
        "compress_block",
        lambda block, path, pack=blocks.compress_block: pack(2 * block, path),
    )
    with pytest.raises(OSError, match="more than the 100 bytes"):
        fetched(tmp_path, bytes(100))
    assert not (tmp_path / "copy").exists()


@pytest.mark.long
def test_the_total_is_that_of_the_sockets(tmp_path):
    (folder := tmp_path / "first").mkdir()
    saved.save(folder / "base", num_hidden_layers=2)
    saved.chats(folder / "chats.jsonl")
    words = ["--model.path=base", "--data.path=chats.jsonl"]
    words += ["--train.batch=8", "--steps=12", "--checkpoint.every=4", "--export-to=tuned"]
    with Cluster(tmp_path) as cluster:
        first, sizes = cluster.start(*words, "--send=data,model", "--out=run", "--verbose"), []
        cluster.proxy.change = lambda data: sizes.append(len(data)) or data
        cluster.completes(first, cluster.join())
        shown = first.out.read_text()
    traffic = json.loads((cluster.run / "summary.json").read_text())["traffic"]
    assert traffic["sent_bytes"] == pytest.approx(sum(sizes), rel=0.03)
    for kind in ("data", "model", "checkpoint copies"):
        assert re.search(rf"^  {kind}  +\d", shown, re.M), shown
        assert kind in (cluster.run / "report.html").read_text()
    assert (folder / "tuned/model.safetensors").is_file()


def test_a_rank_that_dials_again_after_leaving_keeps_its_bytes(run):
    run.start()
    _, laptop = run.machines("desk", "laptop")
    left = run.rank(laptop)
    left.says("links", sent=42_000, resent=0, paths={})
    left.end()
    run.wait()
    assert run.rank(laptop) is not left
    assert run.totals.bytes_by_kind["all"] == [42_000, 42_000]


@pytest.mark.long
def test_a_resumed_run_keeps_its_key_which_no_file_of_its_folder_has(tmp_path):
    with Cluster(tmp_path) as cluster:
        first = cluster.train("--steps=100000")
        second = cluster.join()
        cluster.until(cluster.losses)
        first.send_signal(signal.SIGINT)
        assert (first.wait(60), second.wait(60)) == (130, 130)
        again = cluster.typed("first", "start", "--resume=run", THINWIRE_KEY="")
        cluster.until(lambda: "--key" in again.err.read_text())
        keys = {re.search(r"--key (\w+)", one.err.read_text())[1] for one in (first, again)}
        (key,) = keys
    contents = [path.read_bytes() for path in cluster.run.rglob("*") if path.is_file()]
    assert not any(key.encode() in content for content in contents)

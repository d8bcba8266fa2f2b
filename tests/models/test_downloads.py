"""Weights come from the hub late, once, and in spite of interruptions. The hub is a server here."""

import _thread
import asyncio
import os
import shutil
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import huggingface_hub
import pytest
import torch
from huggingface_hub import constants, file_download
from safetensors.torch import load_file, save_file

import thinwire as tw
from tests import hubs
from tests.models import saved
from tests.models.families import made
from thinwire.app.config import by_name
from thinwire.app.launch.agent.guest import Guest
from thinwire.app.launch.transfer import inputs, packing, prefetch
from thinwire.app.planning.resolve.resolve import Launcher, resolve
from thinwire.app.tasks.pretrained import untrained_tokens
from thinwire.app.tasks.pretrained.meta_model import build_meta_model
from thinwire.models.files import WHOLE, Files
from thinwire.models.hub import HubError
from thinwire.utils import hub_cache, hub_requests
from thinwire.utils.console.bar import Bar
from thinwire.utils.console.screen import console
from thinwire.utils.console.words import is_disk_full
from thinwire.utils.signals import handle_signals

MODEL = "somebody/model"


@pytest.fixture
def hub(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(hub_requests, "_PAUSES_S", (0, 0))
    saved.save(tmp_path / "hub")
    with hubs.of_folder(tmp_path / "hub", tmp_path / "cache", monkeypatch) as served:
        yield served


def is_intact(hub):
    return Files(MODEL).need(WHOLE).read_bytes() == (hub.folder / WHOLE).read_bytes()


def ranges(hub):
    return [asked for _, asked in hub.requests]


def beginning(tmp_path):
    return next(tmp_path.glob("cache/*/blobs/*.incomplete"), None)


def interrupt(hub):
    """Leave the first 1,000 bytes in the cache."""
    hub.drops = [1000, 0, 0]
    with pytest.raises(HubError, match="does not answer"):
        Files(MODEL).need(WHOLE)
    hub.requests.clear()


def until(condition):
    end = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < end
        time.sleep(0.01)


def test_dropped_connections_are_resumed_as_long_as_they_bring_something(hub):
    hub.drops = [1000] * 4
    assert is_intact(hub)
    assert ranges(hub) == [None, "bytes=1000-", "bytes=2000-", "bytes=3000-", "bytes=4000-"]


def test_the_client_finds_a_resumed_file_in_its_cache(hub):
    interrupt(hub)
    path = Files(MODEL).need(WHOLE)
    assert ranges(hub) == ["bytes=1000-"]
    assert huggingface_hub.hf_hub_download(MODEL, WHOLE, local_files_only=True) == str(path)


@pytest.mark.long
def test_a_killed_download_is_resumed(hub, tmp_path):
    size = (hub.folder / WHOLE).stat().st_size
    killed = threading.Event()
    hub.before_last_byte = killed.wait
    code = f"from thinwire.models.hub import fetch; fetch('{MODEL}', '{WHOLE}')"
    places = {"HF_ENDPOINT": constants.ENDPOINT, "HF_HUB_CACHE": constants.HF_HUB_CACHE}
    with subprocess.Popen([sys.executable, "-c", code], env=os.environ | places) as process:
        try:
            until(lambda: beginning(tmp_path) and beginning(tmp_path).stat().st_size == size - 1)
        finally:
            process.kill()
            process.wait()
            killed.set()
    assert is_intact(hub)
    assert ranges(hub) == [None, f"bytes={size - 1}-"]


@pytest.mark.parametrize("content", [bytes(1000), bytes(10**6)], ids=["wrong", "too long"])
def test_a_damaged_beginning_is_fetched_again(hub, tmp_path, content):
    interrupt(hub)
    beginning(tmp_path).write_bytes(content)
    assert is_intact(hub)


def test_a_flipped_byte_does_not_enter_the_cache(hub, tmp_path):
    hub.flips = 2
    with pytest.raises(HubError, match="damaged twice"):
        Files(MODEL).need(WHOLE)
    assert not [*tmp_path.glob("cache/*/blobs/*")]
    hub.flips = 1
    assert is_intact(hub)


def test_a_refusal_of_the_cdn_is_retried_and_not_taken_for_a_private_model(hub):
    refusal = [(302, {"Location": f"/cdn/{WHOLE}"}), (403, {})]
    hub.refusals = refusal * 3
    with pytest.raises(HubError, match="its file server keeps refusing"):
        Files(MODEL).need(WHOLE)
    hub.refusals = refusal * 2
    assert is_intact(hub)


@pytest.mark.parametrize(
    "headers", [{"RateLimit": '"resolvers";r=0;t=200'}, {"Retry-After": "200"}]
)
def test_a_rate_limit_is_announced_and_waited_out(hub, monkeypatch, capsys, headers):
    slept = []
    monkeypatch.setattr(time, "sleep", slept.append)
    monkeypatch.setattr(hub_requests, "_announced_end", 0)
    hub.refusals = [(429, headers)]
    assert is_intact(hub)
    assert 200 <= sum(slept) < 210
    assert "rate limit" in capsys.readouterr().err


def test_a_cached_model_needs_one_request_also_while_the_hub_is_down(hub, capsys):
    tw.load(MODEL, 0, 1)
    hub.is_down = True
    hub.paths.clear()
    tw.load(MODEL, 0, 1)
    assert hub.paths == [f"/{MODEL}/resolve/main/config.json"]
    assert "the cached commit cccccccc" in capsys.readouterr().err


def test_a_hub_that_fails_to_list_its_files_still_serves_them(hub):
    hub.is_down = True
    assert not hub_cache.list_files(MODEL, hub.main)
    hub.is_down = False
    assert Files(MODEL).find("config.json")


def test_a_server_that_ignores_ranges_begins_again(hub):
    interrupt(hub)
    hub.has_ranges = False
    assert is_intact(hub)
    assert len(hub.requests) == 1


def test_a_hub_without_sizes_serves_a_model(hub):
    hub.has_sizes = False
    stage = tw.load(MODEL, 0, 1)
    assert torch.equal(stage.lm_head.weight, load_file(hub.folder / WHOLE)["lm_head.weight"])


def test_a_cache_without_links_has_the_file_once(hub, tmp_path, monkeypatch):
    monkeypatch.setattr(file_download, "are_symlinks_supported", lambda folder: False)
    assert is_intact(hub)
    assert not [*tmp_path.glob("cache/*/blobs/*")]


def test_a_trickle_advances_the_bars_of_two_who_share_one_download(hub, monkeypatch):
    advancing = set()
    monkeypatch.setattr(Bar, "advance", lambda *_: advancing.add(threading.get_ident()))
    hub.before_last_byte = lambda: until(lambda: len(advancing) == 2)
    with ThreadPoolExecutor(2) as threads:
        assert all(threads.map(is_intact, [hub, hub]))
    assert (len(hub.requests), len(advancing)) == (1, 2)


@pytest.mark.parametrize("has_ranges", [True, False])
def test_the_names_of_tensors_come_from_the_header(hub, tmp_path, has_ranges):
    hub.has_ranges = has_ranges
    assert Files(MODEL).weights() == dict.fromkeys(load_file(hub.folder / WHOLE), WHOLE)
    assert None not in ranges(hub)
    (blob,) = tmp_path.glob("cache/*/blobs/*")  # The configuration may name the file of weights.
    assert blob.read_bytes() == (hub.folder / "config.json").read_bytes()


@pytest.mark.parametrize("content", [b"\xff" * 100, b"\x02" + bytes(7) + b"[]", b"\x09"])
def test_a_damaged_header_on_the_hub_is_named(hub, content):
    (hub.folder / WHOLE).write_bytes(content)
    with pytest.raises(ValueError, match=f"{WHOLE} is not a valid safetensors file"):
        Files(MODEL).weights()


@pytest.mark.long_except("False")
@pytest.mark.parametrize("has_ranges", [True, False])
def test_untrained_tokens_are_found_in_a_sample_of_the_head(hub, monkeypatch, has_ranges):
    saved.save(hub.folder, vocab_size=40_000)
    weights = load_file(hub.folder / WHOLE)
    head = weights["lm_head.weight"]
    head[39_000] = head[39_010]
    head[20_000] = head.mean(0)
    save_file(weights, hub.folder / WHOLE)
    monkeypatch.setattr(untrained_tokens, "_SMALL_HEAD_BYTES", 0)
    hub.has_ranges = has_ranges
    config = by_name.build({"model.path": MODEL})
    ids = [5, 20_000, 30_000, 39_000]
    stored = untrained_tokens._read_head_rows(build_meta_model(config), config, ids)
    assert untrained_tokens._untrained_mask(stored, ids).tolist() == [False, True, False, True]
    assert torch.equal(stored.weight, head[stored.tokens])
    is_downloaded = None in ranges(hub)
    assert (len(stored.tokens) < 2500, is_downloaded) == (has_ranges, not has_ranges)


@pytest.fixture
def sharded(hub):
    (hub.folder / WHOLE).unlink()
    made("LlamaForCausalLM").save_pretrained(hub.folder, max_shard_size="3KB")
    return hub


def test_room_for_all_shards_is_checked_before_the_first(sharded, monkeypatch):
    size = sum(path.stat().st_size for path in sharded.folder.glob("*.safetensors"))
    room = SimpleNamespace(free=size - 1)
    monkeypatch.setattr(shutil, "disk_usage", lambda folder: room)
    with pytest.raises(HubError, match=r"has to download .* has room for .* set HF_HOME") as caught:
        tw.load(MODEL, 0, 1)
    assert is_disk_full(caught.value)
    assert not sharded.requests
    room.free = size
    tw.load(MODEL, 0, 1)
    room.free = 0
    tw.load(MODEL, 0, 1)  # The cache has them now.


def test_shards_arrive_together_under_one_bar_that_reaches_its_end(sharded, monkeypatch):
    shards = [*sharded.folder.glob("*.safetensors")]
    sharded.before_last_byte = lambda: until(lambda: len(sharded.requests) > 1)
    advances = []
    monkeypatch.setattr(Bar, "advance", lambda bar, amount: advances.append((bar, amount)))
    Files(MODEL).fetch_shards(path.name for path in shards)
    assert len({bar for bar, _ in advances}) == 1
    assert sum(amount for _, amount in advances) == sum(path.stat().st_size for path in shards)


def test_an_interrupt_does_not_wait_for_stalled_shards(sharded):
    released = threading.Event()
    interrupting = threading.Lock()

    def stall():
        if interrupting.acquire(blocking=False):
            _thread.interrupt_main()
        released.wait()

    sharded.before_last_byte = stall
    try:
        # A shell starts a command in the background with this signal ignored.
        default = handle_signals(signal.default_int_handler, [signal.SIGINT])
        with default, pytest.raises(KeyboardInterrupt):
            Files(MODEL).fetch_shards(path.name for path in sharded.folder.glob("*.safetensors"))
    finally:
        released.set()


@pytest.mark.parametrize("is_arranged", [True, False])
def test_the_starter_prefetches_only_what_its_stage_needs(sharded, tmp_path, is_arranged):
    saved.tokenizer().save_pretrained(sharded.folder)
    saved.chats(tmp_path / "chats.jsonl")
    values = {"model.path": MODEL, "data.path": "chats.jsonl", "lora.rank": 2, "address": "any"}
    config = resolve(by_name.build(values | {"train.batch": 4}), Launcher(nodes=2))
    _, names, _ = prefetch.plan_prefetch(config, is_arranged, tmp_path)
    file_of = Files(MODEL).weights()
    assert file_of["model.embed_tokens.weight"] in names
    assert (file_of["model.layers.0.mlp.up_proj.weight"] in names) != is_arranged
    assert file_of["lm_head.weight"] not in names


def settings(tmp_path, model):
    saved.chats(tmp_path / "chats.jsonl")
    return by_name.build({"model.path": model, "data.path": "chats.jsonl", "machines": 2})


def test_both_machines_learn_of_a_gate_before_they_meet(sharded, tmp_path):
    sharded.is_gated = True
    config = settings(tmp_path, MODEL)
    with pytest.raises(HubError, match="is gated"):
        inputs.list_sources(config, None, [], console(True))
    joiner = SimpleNamespace(config=config, offer=SimpleNamespace(script=()))
    with pytest.raises(HubError, match="is gated"):
        asyncio.run(Guest._check_model(joiner))


def test_a_machine_that_has_its_shards_needs_no_hub(sharded, monkeypatch):
    tw.load(MODEL, 1, 2)
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    Files(MODEL).check_access()
    tw.load(MODEL, 1, 2)
    with pytest.raises(HubError, match="HF_HUB_OFFLINE is set"):
        tw.load(MODEL, 0, 2)


@pytest.mark.parametrize("model", [MODEL, "hub"])
def test_a_model_without_weights_is_offered_for_the_arrangement(hub, tmp_path, model):
    saved.save(hub.folder, tie_word_embeddings=True)
    (hub.folder / WHOLE).unlink()
    config = settings(tmp_path, model)
    (folder,) = inputs.list_sources(config, None, ["model"], console(True))[0].roots
    assert not packing.has_untied_head(config, has_data=True)
    assert packing.plan_stage_files(config, folder, False, tmp_path)["slots"] == [{}, {}]

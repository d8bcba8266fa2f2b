"""A machine downloads only the tensors of its stages. The hub is a server here."""

import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import huggingface_hub
import pytest
import torch
from huggingface_hub import constants, file_download
from safetensors.torch import load_file, save_file

import thinwire as tw
from tests import forks, hubs
from tests.models import saved
from thinwire.models import hub as hub_module
from thinwire.models.files import WHOLE, Files, read
from thinwire.models.hub import HubError
from thinwire.utils import hub_ranges, hub_requests
from thinwire.utils.console.bar import Bar

MODEL = "somebody/model"
SIZE = 40_000  # bytes of each of the tensors "a" to "h"


def save_tensors(folder):
    save_file({name: torch.rand(SIZE // 4) for name in "abcdefgh"}, folder / WHOLE)


@pytest.fixture
def hub(tmp_path, monkeypatch):
    monkeypatch.setattr(hub_requests, "_PAUSES_S", (0, 0))
    (tmp_path / "hub").mkdir()
    save_tensors(tmp_path / "hub")
    with hubs.of_folder(tmp_path / "hub", tmp_path / "cache", monkeypatch) as served:
        Files(MODEL).weights()  # The faults that a test sets are not spent on the header.
        served.requests.clear()
        yield served


def fetch(hub, names, commit=None):
    """Compare these tensors with the hub's, and return the bytes that it has sent for them."""
    before = sum(hub.sent)
    files = Files(MODEL, commit)
    files.fetch_tensors(names)
    tensors = read(files, {name: name for name in names}, files.weights())
    stored = load_file(hub.folder / WHOLE)
    assert all(torch.equal(tensors[name], stored[name]) for name in names)
    return sum(hub.sent) - before


def count_cached_tensors():
    paths = Path(constants.HF_HUB_CACHE).rglob("*")
    return sum(path.lstat().st_size for path in paths if path.is_file()) // SIZE


def is_whole():
    return huggingface_hub.try_to_load_from_cache(MODEL, WHOLE) is not None


@pytest.mark.parametrize("is_tied", [False, True])
def test_a_stage_downloads_its_tensors_and_then_needs_no_hub(tmp_path, monkeypatch, is_tied):
    saved.save(tmp_path / "hub", tie_word_embeddings=is_tied)
    expected = tw.load(tmp_path / "hub", 1, 2).state_dict()
    with hubs.of_folder(tmp_path / "hub", tmp_path / "cache", monkeypatch) as hub:
        tw.load(MODEL, 1, 2)
        # The first two requests are for the header.
        assert sum(hub.sent[2:]) == sum(x.nbytes for x in expected.values())
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
        hub_module._open_ranged.cache_clear()
        Files(MODEL).check_access()
        torch.testing.assert_close(tw.load(MODEL, 1, 2).state_dict(), expected, rtol=0, atol=0)


def test_a_cached_header_that_is_cut_short_is_fetched_again(hub):
    fetch(hub, "b")
    (header,) = Path(constants.HF_HUB_CACHE).rglob("header")
    whole = header.read_bytes()
    header.write_bytes(whole[:100])
    hub_module._open_ranged.cache_clear()
    assert fetch(hub, "b") == 8 + len(whole)  # The first request is for its length.


def test_neighbours_share_a_request_and_a_moved_cut_fetches_only_new_tensors(hub):
    assert fetch(hub, "bcf") == 3 * SIZE
    assert len(hub.requests) == 2
    assert fetch(hub, "cdef") == 2 * SIZE


def test_the_client_does_not_take_ranges_for_the_file_and_its_download_replaces_them(hub):
    fetch(hub, "abc")
    assert not is_whole()
    assert len(load_file(huggingface_hub.hf_hub_download(MODEL, WHOLE))) == 8
    assert fetch(hub, "ah") == 0
    assert count_cached_tensors() == 8


def test_a_mapped_tensor_is_aligned_wherever_it_lies_in_its_piece(hub, monkeypatch):
    monkeypatch.setattr(hub_ranges, "_MAPPED_BYTES", 0)
    tensor = Files(MODEL).open_remote(WHOLE).get_slice("b")
    tensor.read(tensor.start - 5001, 3 * SIZE)
    assert fetch(hub, "bc") == 0
    assert tensor.values(0, 10).data_ptr() % 4 == 0


def test_an_interrupted_range_is_resumed(hub):
    hub.drops = [1001, 1001, 0, 0]
    with pytest.raises(HubError, match="does not answer"):
        fetch(hub, "bc")
    assert fetch(hub, "bc") == 2 * SIZE - 2002


def test_an_interrupted_whole_file_serves_as_a_range(hub):
    header = (hub.folder / WHOLE).stat().st_size - 8 * SIZE
    hub.drops = [header + SIZE + 1, 0, 0]
    with pytest.raises(HubError):
        Files(MODEL).need(WHOLE)
    assert fetch(hub, "abe") == 2 * SIZE - 1


def test_the_unfinished_download_of_another_program_is_not_read(hub):
    (file,) = hub_module.plan_download(MODEL, {WHOLE: None}, hub.main)
    file.blob.parent.mkdir()
    file.ranges.beginning.write_bytes(bytes(3 * SIZE))
    assert fetch(hub, "a") == SIZE


def test_a_new_commit_shares_ranges_only_of_an_unchanged_file(hub):
    fetch(hub, "bc")
    assert fetch(hub, "bc", "d" * 40) == 0
    save_tensors(hub.folder)
    assert fetch(hub, "bc", "e" * 40) // SIZE == 2


@pytest.mark.parametrize("has_sizes", [True, False])
@pytest.mark.parametrize(
    "shift",
    [hubs.Shift(4, 4), hubs.Shift(-4, -4), hubs.Shift(4, 0, False), hubs.Shift(-4, 0, False)],
    ids=["late", "early", "short", "long"],
)
def test_a_wrong_range_is_repeated_and_then_replaced_by_the_file(hub, capsys, shift, has_sizes):
    hub.has_sizes = has_sizes
    hub.shifts = [shift]
    fetch(hub, "b")
    assert not is_whole()
    hub.shifts = [shift] * 100
    fetch(hub, "bd")
    assert is_whole()
    assert capsys.readouterr().err.count("whole files are downloaded") == 1


def test_the_disk_and_the_bar_count_only_the_ranges(hub, monkeypatch):
    room = SimpleNamespace(free=3 * SIZE - 1)
    monkeypatch.setattr(shutil, "disk_usage", lambda folder: room)
    with pytest.raises(HubError, match="has to download 120 kB"):
        fetch(hub, "adg")
    room.free += 1
    advances = []
    monkeypatch.setattr(Bar, "advance", lambda bar, amount: advances.append(amount))
    assert fetch(hub, "adg") == sum(advances) == 3 * SIZE
    assert count_cached_tensors() == 3
    hub.has_ranges = False
    with pytest.raises(HubError, match="has room for"):
        fetch(hub, "b")


@pytest.mark.parametrize("has_links", [True, False])
def test_two_ranks_that_need_all_tensors_fetch_one_whole_file(hub, monkeypatch, has_links):
    monkeypatch.setattr(file_download, "are_symlinks_supported", lambda folder: has_links)
    hub.sent.clear()
    with ThreadPoolExecutor(2) as threads:
        list(threads.map(fetch, [hub, hub], ["abcg", "adefh"]))
    assert sum(hub.sent) == 8 * SIZE
    assert is_whole()
    assert count_cached_tensors() == 8


def test_a_damaged_range_does_not_enter_a_whole_file(hub, capsys):
    hub.flips = 1
    Files(MODEL).fetch_tensors("b")
    fetch(hub, "abcdefgh")
    assert "may have read damaged parts" in capsys.readouterr().err


@pytest.mark.long
def test_an_export_fetches_what_it_lacks_and_says_so(tmp_path, monkeypatch):
    saved.save(tmp_path / "hub")
    saved.chats(tmp_path / "chats.jsonl")
    short = ["--steps=1", "--train.batch=4", "--train.examples=0", "--arrange=none", "--device=cpu"]
    with hubs.of_folder(tmp_path / "hub", tmp_path / "cache", monkeypatch) as hub:
        monkeypatch.setenv("HF_ENDPOINT", constants.ENDPOINT)
        monkeypatch.setenv("HF_HUB_CACHE", constants.HF_HUB_CACHE)
        forks.done("finetune", MODEL, "chats.jsonl", "--out=run", *short, cwd=tmp_path)
        shutil.rmtree(tmp_path / "cache")
        held = sum(x.nbytes for x in tw.load(MODEL, 0, 2).state_dict().values())
        hub.sent.clear()
        shown = forks.done("export", "run", "--to=hf", cwd=tmp_path).stderr
    assert sum(hub.sent) == sum(x.nbytes for x in load_file(hub.folder / WHOLE).values()) - held
    assert shown.count("the export downloads") == 1

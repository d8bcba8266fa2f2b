"""Large files are hashed once, and never mistaken for what they were before."""

import asyncio
import os
import time

import pytest
import torch
import xxhash
from safetensors.torch import save_file

from thinwire.app.launch.transfer import inputs
from thinwire.app.tasks.pretrained.base_model import provenance
from thinwire.utils import digest_cache
from thinwire.utils.console.screen import console

CONTENT = bytes(range(256)) * 10_000
MARK = [len(CONTENT), xxhash.xxh3_128_hexdigest(CONTENT)]


@pytest.fixture
def file(tmp_path, monkeypatch):
    """A file that counts as large, and has been written a while ago."""
    monkeypatch.delenv("THINWIRE_CACHE")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "caches"))
    monkeypatch.setattr(digest_cache, "_LARGE", 100)
    (tmp_path / "file").write_bytes(CONTENT)
    time.sleep(0.1)
    return tmp_path / "file"


def entries(tmp_path):
    return [*tmp_path.glob("caches/thinwire/digests/*")]


def test_a_file_is_read_once(file, monkeypatch):
    assert inputs.fingerprint(file) == MARK
    monkeypatch.delattr(xxhash, "xxh3_128")
    assert inputs.fingerprint(file) == MARK


def test_a_change_counts_though_size_and_time_are_kept(file):
    inputs.fingerprint(file)
    before = file.stat()
    file.write_bytes(CONTENT[::-1])
    os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))
    assert inputs.fingerprint(file)[1] == xxhash.xxh3_128_hexdigest(CONTENT[::-1])


def test_a_file_of_this_very_moment_is_not_remembered(file, tmp_path, monkeypatch):
    monkeypatch.setattr(time, "time_ns", lambda: file.stat().st_ctime_ns + 1000)
    assert inputs.fingerprint(file) == MARK
    assert not entries(tmp_path)


def test_a_file_that_changes_while_it_is_read_is_not_remembered(file, tmp_path):
    cached = digest_cache.CachedDigest("file", [file])
    file.write_bytes(CONTENT[::-1])
    cached.put(MARK[1])
    assert not entries(tmp_path)


@pytest.mark.parametrize("damage", [lambda text: b"0" * 32 + text[32:], lambda text: b"\xff"])
def test_a_damaged_entry_is_ignored(file, tmp_path, damage):
    inputs.fingerprint(file)
    (entry,) = entries(tmp_path)
    entry.write_bytes(damage(entry.read_bytes()))
    assert inputs.fingerprint(file) == MARK


def test_a_cache_that_cannot_be_written_is_done_without(file, tmp_path):
    (tmp_path / "caches").write_text("no folder")
    assert inputs.fingerprint(file) == MARK


def test_the_event_loop_turns_while_a_joiner_hashes(file):
    async def turns():
        work = asyncio.create_task(inputs._compare_files(file, {".": MARK}, console(True)))
        count = 0
        while not work.done():
            await asyncio.sleep(0)
            count += 1
        return work.result(), count

    difference, count = asyncio.run(turns())
    assert difference is None
    assert count > len(CONTENT) / inputs._BLOCK


def test_a_base_keeps_its_digest_and_is_read_once(file, tmp_path, monkeypatch):
    x = torch.arange(1000.0)
    (tmp_path / "config.json").write_text("{}")
    save_file({"x": x}, tmp_path / "model.safetensors")
    time.sleep(0.1)
    monkeypatch.setattr(provenance, "_BLOCK", 300)
    expected = xxhash.xxh3_128_hexdigest(b"x" + xxhash.xxh3_128_digest(x.numpy().tobytes()))
    assert provenance.identify_model(str(tmp_path))["digest"] == expected
    monkeypatch.delattr(provenance, "read")
    assert provenance.identify_model(str(tmp_path))["digest"] == expected

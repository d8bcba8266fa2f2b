"""Exports of whole runs: from several machines, in another dtype, and when they are stopped."""

from __future__ import annotations

import dataclasses
import signal
from pathlib import Path
from unittest import mock

import pytest
import torch
from safetensors.torch import load_file

from tests.app import pooled_runs as runs
from thinwire.app.cli.export import parse_export_args
from thinwire.app.config.config import ConfigError
from thinwire.app.export import export, publish
from thinwire.app.runs import run_folder
from thinwire.utils.signals import handle_signals


def trained_and_exported(rank, world_size, options, folders, out):
    assert runs.run(rank, world_size, options, folders).how == "complete"
    config, _ = runs._given(options, folder := Path(folders[rank]), world_size, resumed=True)
    home = run_folder.open_read_only(config, folder, rank, 0)
    place = runs.place_of(config, rank, world_size)
    with mock.patch.object(export, "_CHUNK_BYTES", 1000):
        export.gather_and_export(dataclasses.replace(config.draft(), export_to=out), place, home)


@pytest.fixture
def home(pool, tmp_path):
    """A folder with a run on two machines, and its export."""
    options = [*runs.TINY, "--data.path", runs.text_in(tmp_path), "--train.steps=1"]
    folders = {rank: str(tmp_path / f"machine-{rank}" / "run") for rank in range(2)}
    for folder in folders.values():
        Path(folder).parent.mkdir()
    pool.run(trained_and_exported, options, folders, str(tmp_path / "out"), world_size=2)
    (tmp_path / "machine-1/run/rank-1").rename(tmp_path / "machine-0/run/rank-1")
    return tmp_path


def exported(home, *words):
    export.export_run(
        *parse_export_args([str(home / "machine-0/run"), f"--out={home / 'later'}", *words])
    )
    return load_file(home / "later" / "model.safetensors")


def test_the_end_of_a_run_collects_the_weights_of_all_machines(home):
    found = load_file(home / "out" / "model.safetensors")
    torch.testing.assert_close(found, exported(home), atol=0, rtol=0)
    assert {p.name for p in (home / "out").iterdir()} == {
        p.name for p in (home / "later").iterdir()
    }


@pytest.mark.long
def test_the_dtype_of_an_export_can_be_chosen(home):
    expected = {n: x.half() for n, x in load_file(home / "out" / "model.safetensors").items()}
    torch.testing.assert_close(exported(home, "--dtype=float16"), expected, atol=0, rtol=0)
    with pytest.raises(ConfigError, match="leave --dtype out"):
        export.export_run(None, home, "adapter", home / "adapter", "float16")


@pytest.mark.long
def test_a_signal_finds_no_half_written_folder(home, monkeypatch):
    def leave(number, frame):
        assert not [*home.glob("*later*")]
        raise KeyboardInterrupt

    monkeypatch.setattr(publish, "write_model_card", lambda *_: signal.raise_signal(signal.SIGTERM))
    with handle_signals(leave), pytest.raises(KeyboardInterrupt):
        exported(home)

"""The bytes that the built-in GPT reads from a table on disk."""

from __future__ import annotations

import json
from pathlib import Path

import torch

from thinwire.app.config.config import DataConfig
from thinwire.app.data import formats, large
from thinwire.app.tasks.gpt import text


def test_samples_of_a_table_on_disk_are_its_bytes_in_order(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(large, "LARGE", 0)
    monkeypatch.setattr(formats, "has_plugins", lambda: True)  # This spares a subprocess.
    lines = [f"This is line {number}." for number in range(9)]
    rows = "".join(json.dumps({"text": line}) + "\n" for line in lines)
    (tmp_path / "a.jsonl").write_text(rows)
    found = text.load_text(DataConfig(path=str(tmp_path / "a.jsonl"), validation=0.2), 16)
    assert not isinstance(found.train, bytes)
    batch = text.ChunkSamples(found.train, 16).get_batch(torch.tensor([2, 3]))
    content = "\n\n".join(line for line in lines if line.encode() not in found.validation).encode()
    assert bytes(batch.inputs.flatten().tolist()) == content[32:64]
    assert bytes(batch.target.flatten().tolist()) == content[33:65]

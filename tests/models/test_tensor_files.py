"""Files that are written tensor by tensor are those that safetensors reads."""

from __future__ import annotations

import shutil
import types
import weakref

import pytest
import torch
from safetensors.torch import load_file, save_file

from thinwire.app.config.config import ConfigError
from thinwire.models.tensor_files import TensorFiles, write_tensors

TENSORS = {
    "flags": torch.tensor([True, False, True]),
    "narrow": torch.arange(3.0).bfloat16(),
    "count": torch.tensor(7),
    "empty": torch.zeros(0, 2),
    "transposed": torch.arange(6.0).view(2, 3).T,
    "strided": torch.arange(6.0)[::2],
}


def test_safetensors_reads_tensors_that_came_in_any_order(tmp_path):
    write_tensors(TENSORS, reversed(TENSORS.items()), tmp_path / "file")
    torch.testing.assert_close(load_file(tmp_path / "file"), TENSORS, atol=0, rtol=0)


def test_a_tensor_is_released_before_the_next_is_computed(tmp_path):
    def tensors():
        for name in "ab":
            held = [torch.ones(2)]
            reference = weakref.ref(held[0])
            yield name, held.pop()
            assert reference() is None

    write_tensors(dict.fromkeys("ab", torch.ones(2)), tensors(), tmp_path / "file")


def test_a_full_disk_is_reported_before_anything_is_written(tmp_path, monkeypatch):
    monkeypatch.setattr(shutil, "disk_usage", lambda path: types.SimpleNamespace(free=399))
    with pytest.raises(ConfigError, match="needs 400 B, but its disk has 399 B free"):
        write_tensors({"x": torch.ones(100)}, [], tmp_path / "file")
    assert not [*tmp_path.iterdir()]


def test_a_value_that_float16_lacks_is_refused(tmp_path):
    tensors = {"x": torch.tensor([1e5])}
    with pytest.raises(ConfigError, match="x has values that are too large"):
        write_tensors(tensors, tensors.items(), tmp_path / "file", torch.float16)


def test_a_checkpoint_that_is_deleted_meanwhile_is_reported(tmp_path):
    save_file({"x": torch.ones(1)}, tmp_path / "file")
    tensors = TensorFiles([tmp_path / "file"])
    (tmp_path / "file").unlink()
    with pytest.raises(ConfigError, match="export when the run has stopped"):
        tensors["x"]

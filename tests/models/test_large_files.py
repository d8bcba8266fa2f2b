"""A weights file is read although the system refuses to map it."""

import json
import sys
from unittest import mock

import psutil
import pytest
import torch
from safetensors.torch import save, save_file

from thinwire.models import files


def test_a_file_that_is_not_mapped_gives_the_same_tensors(tmp_path, monkeypatch):
    x = torch.arange(12.0).view(3, 4)
    kinds = (torch.bfloat16, torch.float16, torch.float8_e4m3fn, torch.int64, torch.bool)
    tensors = {str(kind): x.to(kind) for kind in kinds}
    tensors |= {"scalar": torch.tensor(2.0), "empty": torch.empty(0, 3)}
    save_file(tensors, tmp_path / "file", {"format": "pt"})
    monkeypatch.setattr(files, "safe_open", mock.Mock(side_effect=RuntimeError("unable to mmap")))
    with files.open_tensors(tmp_path / "file") as file:
        assert save({name: file.get_tensor(name) for name in [*file.keys()]}) == save(tensors)


@pytest.mark.skipif(sys.platform != "linux", reason="needs sparse files")
def test_a_file_that_is_larger_than_ram_and_swap_opens(tmp_path):
    size = 2 * (psutil.virtual_memory().total + psutil.swap_memory().total)
    header = {
        "small": {"dtype": "U8", "shape": [3], "data_offsets": [0, 3]},
        "hole": {"dtype": "U8", "shape": [size], "data_offsets": [3, 3 + size]},
    }
    text = json.dumps(header).encode()
    path = tmp_path / "file"
    with path.open("wb") as file:
        file.write(len(text).to_bytes(8, "little") + text + bytes([1, 2, 3]))
        file.truncate(file.tell() + size)
    try:
        with files.open_tensors(path) as content:
            assert content.get_tensor("small").tolist() == [1, 2, 3]
    finally:
        path.unlink()

"""An export adds up its download and its files before it begins either. The hub is here."""

import shutil
from pathlib import Path

import pytest
from huggingface_hub import constants

from tests import hubs
from tests.app.export.gguf_runs import save_todays_base
from tests.app.tasks.pretrained.test_adapters import Run
from tests.models import saved
from thinwire.app.export import pretrained
from thinwire.utils.console.errors import NoSpaceError

MODEL = "--model.path=somebody/model"
CLASSIFIER = ["--model.kind=classifier"]


def count_bytes(folder):
    return sum(path.lstat().st_size for path in Path(folder).rglob("*") if path.is_file())


def export_hf(run, out):
    pretrained.export_run(run.config, run.weights, "hf", run.home / "run", out)


def export_for_the_converter(run, out):
    pretrained.export_run(run.config, run.weights, "hf", run.home / "run", out, converted_bits=16)
    (out / "converted").write_bytes(bytes((out / "model.safetensors").stat().st_size // 2))


def export_gguf(run, out):
    pretrained.export_gguf(run.config, run.weights, "gguf", run.home / "run", out, "q8_0")


def export_adapter(run, out):
    pretrained.export_run(run.config, run.weights, "adapter", run.home / "run", out)


@pytest.mark.long_except("export_hf")
@pytest.mark.parametrize(
    "export", [export_hf, export_for_the_converter, export_gguf, export_adapter]
)
def test_an_export_needs_room_for_its_download_and_its_files(export, tmp_path, monkeypatch):
    def forget_weights():
        for path in Path(constants.HF_HUB_CACHE).glob("*/snapshots/*/*.safetensors"):
            path.resolve().unlink()
            path.unlink()

    def export_with(free, name):
        forget_weights()
        hub.sent.clear()
        (tmp_path / name).mkdir()
        usage = shutil.disk_usage(tmp_path)._replace(free=free)
        monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
        export(run, tmp_path / name)

    save_todays_base(tmp_path, "qwen3", num_hidden_layers=2, intermediate_size=2048)
    saved.chats(tmp_path / "chats.jsonl")
    with hubs.of_folder(tmp_path / "base", tmp_path / "cache", monkeypatch) as hub:
        if export is export_adapter:  # That of a classifier holds a copy of its base.
            run = Run(tmp_path, MODEL, *CLASSIFIER, classes=("a", "b", "c"))
        else:
            run = Run(tmp_path, MODEL, f"--data.path={tmp_path / 'chats.jsonl'}")
        export_with(10**12, "roomy")
        needed = sum(hub.sent) + count_bytes(tmp_path / "roomy")
        export_with(1.03 * needed, "enough")
        with pytest.raises(NoSpaceError, match=r"the export needs .* to download .* own files"):
            export_with(0.97 * needed, "short")
    assert sum(hub.sent) == count_bytes(tmp_path / "short") == 0

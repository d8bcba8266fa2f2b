"""GGUF below 8 bits. Scripts replace llama-quantize here; tests/llama_cpp.py runs the real one."""

from __future__ import annotations

import os
import shutil
import signal
import sys
from unittest import mock

import gguf
import psutil
import pytest
import torch

from tests.app.export.gguf_runs import Run, save_base
from thinwire.app.cli.export import parse_export_args
from thinwire.app.config.config import ConfigError
from thinwire.app.export import export
from thinwire.app.export.gguf.writing import write_gguf
from thinwire.utils.signals import handle_signals

MATRIX = torch.randn(8, 256, generator=torch.Generator().manual_seed(0))


def write(folder, dtype, tensors=None):
    tensors = tensors or {"blk.0.ffn_up.weight": MATRIX}
    return write_gguf(folder / "model.gguf", "llama", {}, tensors, tensors.items(), dtype)


@pytest.fixture
def install(tmp_path_factory, monkeypatch):
    """Return a function that puts a script on PATH as llama-quantize."""
    if sys.platform == "win32":
        pytest.skip("the script needs a POSIX shell")
    path = tmp_path_factory.mktemp("bin") / "llama-quantize"
    monkeypatch.setenv("PATH", str(path.parent), prepend=os.pathsep)

    def install(script, shell="/bin/sh"):
        path.write_text(f"#!{shell}\n{script}\n")
        path.chmod(0o755)
        return path

    return install


@pytest.mark.parametrize("head", ["output.weight", "token_embd.weight"])
@pytest.mark.parametrize("kind", ["Q4_0", "Q5_0"])
def test_a_narrow_type_keeps_the_head_in_q8_0_and_odd_rows_in_f16(kind, head, tmp_path):
    types = {"token_embd.weight": kind, "experts": kind, "odd": "F16", "norm": "F32", head: "Q8_0"}
    tensors = dict.fromkeys(types, MATRIX)
    tensors |= {"experts": MATRIX.view(2, 4, 256), "odd": MATRIX[:, :72], "norm": MATRIX[0]}
    (note,) = write(tmp_path, kind.lower(), tensors)
    assert note.startswith(f"1 of {len(types)} tensors are f16, since {kind.lower()}")
    found = gguf.GGUFReader(tmp_path / "model.gguf").tensors
    assert {x.name: x.tensor_type.name for x in found} == types
    for x in found:
        assert x.data.tobytes() == gguf.quantize(tensors[x.name].numpy(), x.tensor_type).tobytes()


@pytest.mark.parametrize(("dtype", "value"), [("q4_0", 6e5), ("q5_0", 1.1e6)])
def test_a_value_whose_scale_overflows_is_refused(dtype, value, tmp_path):
    with pytest.raises(ConfigError, match=f"too large for {dtype}"):
        write(tmp_path, dtype, {"matrix": torch.full((1, 32), value)})


def test_a_type_may_be_typed_in_upper_case(tmp_path):
    (tmp_path / "config.toml").touch()
    with mock.patch("thinwire.app.runs.inference_settings.load_to_evaluate"):
        assert "q4_k_m" in parse_export_args([str(tmp_path), "--to=gguf", "--dtype=Q4_K_M"])


def test_a_missing_program_is_named_before_a_checkpoint_is_read(tmp_path, monkeypatch):
    save_base(tmp_path)
    run = Run(tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(ConfigError, match=r"needs llama-quantize .* brew.* --dtype q4_0"):
        export.export_run(run.config, run.folder, "gguf", tmp_path / "out", "q4_k_m")


def test_only_the_quantized_file_remains_and_the_modelfile_names_it(install, tmp_path):
    install('test -s "$1" && echo "$3" > "$2"')
    save_base(tmp_path)
    path = Run(tmp_path).export("gguf", "q4_k_m")
    assert sorted(x.name for x in path.parent.iterdir()) == ["Modelfile", "model-q4_k_m.gguf"]
    assert path.read_text() == "Q4_K_M\n"
    assert path.with_name("Modelfile").read_text().startswith("FROM ./model-q4_k_m.gguf\n")


def test_the_disk_must_hold_both_files_before_either_is_written(tmp_path, monkeypatch):
    usage = shutil.disk_usage(tmp_path)._replace(free=2.5 * MATRIX.numel())
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    with pytest.raises(ConfigError, match="the export needs"):
        write(tmp_path, "q4_k_m")
    assert not [*tmp_path.iterdir()]
    write(tmp_path, "f16")


@pytest.mark.parametrize(
    ("script", "message"),
    [
        ("echo 'f: failed to quantize: no such model' >&2; echo end; exit 1", "1: no such model;"),
        (r"printf '\377 last words\n\n'; kill -9 $$", "signal 9: . last words;"),
        ("", "it printed nothing"),
    ],
)
def test_a_failure_gives_its_cause_and_leaves_no_f16_file(script, message, install, tmp_path):
    install(script)
    with pytest.raises(ConfigError, match=message):
        write(tmp_path, "q4_k_m")
    assert not [*tmp_path.iterdir()]


def test_a_program_that_cannot_start_is_named(install, tmp_path):
    install("", shell=tmp_path / "missing")
    with pytest.raises(ConfigError, match="llama-quantize can't be started"):
        write(tmp_path, "q4_k_m")


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_the_program_has_ended_before_a_signal_ends_the_command(number, install, tmp_path):
    script = install('echo $$ > "$0.pid"; echo "[   1/   2] a"; exec sleep 30')

    def leave(*_):
        assert not psutil.pid_exists(int(script.with_suffix(".pid").read_text()))
        sys.exit()

    with mock.patch("thinwire.app.export.gguf.llama_quantize.Bar") as bar:
        advance = bar().__enter__().advance
        advance.side_effect = lambda _: signal.raise_signal(number)
        with handle_signals(leave), pytest.raises(SystemExit):
            write(tmp_path, "q4_k_m")
    advance.assert_called_once_with(0.5)

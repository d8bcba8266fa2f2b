"""Other families go to llama.cpp's converter, which a script with its arguments replaces here."""

import pytest

from tests.app.export.exported_runs import export, train_on_chats
from tests.app.export.gguf_runs import Run, save_base
from thinwire.app.config.config import ConfigError
from thinwire.app.export import pretrained
from thinwire.app.runs import inference_settings

pytestmark = pytest.mark.long
CONVERTER = """#!/usr/bin/env python3
import argparse, pathlib, shutil, sys
parser = argparse.ArgumentParser()
parser.add_argument("model", nargs="?", type=pathlib.Path)
parser.add_argument("--outfile")
parser.add_argument("--outtype", choices=["f32", "f16", "bf16", "q8_0"])
parser.add_argument("--print-supported-models", action="store_true")
options = parser.parse_args()
if options.print_supported_models:
    print("  - LlamaForCausalLM\\n  - KNOWN", file=sys.stderr)
else:
    assert (options.model / "model.safetensors").exists()
    ACTION
"""
COPY = "shutil.copy(options.model / 'chat_template.jinja', options.outfile)"


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    home = tmp_path_factory.mktemp("olmo")
    save_base(home, "olmo", max_position_embeddings=512)
    return train_on_chats(home, system="Be brief.")


@pytest.fixture
def run(trained, tmp_path, monkeypatch):
    """The run, in a folder of its own whose ``bin`` is all of PATH."""
    (tmp_path / "bin").mkdir()
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    (tmp_path / "run").symlink_to(trained)
    return tmp_path / "run"


def install(run, action=COPY, known="OlmoForCausalLM"):
    code = CONVERTER.replace("ACTION", action).replace("KNOWN", known)
    (run.parent / "bin" / "convert_hf_to_gguf.py").write_text(code)


def test_the_converter_gets_the_merged_model_which_is_then_deleted(run):
    install(run)
    out = export(run, "gguf")
    assert {path.name for path in out.iterdir()} == {"Modelfile", "README.md", "model-f16.gguf"}
    assert "Be brief." in (out / "model-f16.gguf").read_text()  # for llama-server
    assert 'SYSTEM """Be brief."""' in (out / "Modelfile").read_text()


def test_a_narrow_type_is_quantized_afterwards(run):
    install(run)
    (program := run.parent / "bin" / "llama-quantize").write_text('#!/bin/sh\necho "$3" > "$2"')
    program.chmod(0o755)
    (path,) = export(run, "gguf", "--dtype=q4_0").glob("*.gguf")
    assert (path.name, path.read_text()) == ("model-q4_0.gguf", "Q4_0\n")


@pytest.mark.parametrize(
    ("known", "dtype", "message"),
    [
        (None, "f16", r"--to hf --out \S+ && python llama.cpp/convert_hf_to_gguf.py .* f16$"),
        ("Other", "f16", "does not know OlmoForCausalLM"),
        ("OlmoForCausalLM", "q4_0", "needs llama-quantize"),
    ],
)
def test_what_is_missing_is_said_before_a_merge(known, dtype, message, run, monkeypatch):
    if known:
        install(run, known=known)
    monkeypatch.delattr(pretrained, "export_run")
    with pytest.raises(ConfigError, match=message):
        export(run, "gguf", f"--dtype={dtype}")


@pytest.mark.parametrize("action", ["sys.exit('unknown tokenizer')", "print('unknown tokenizer')"])
def test_the_merged_model_is_kept_if_there_is_no_file(action, run):
    install(run, action)
    with pytest.raises(ConfigError, match=r"unknown tokenizer; .* kept in .* --outtype f16"):
        export(run, "gguf")
    assert (run.with_name("gguf-merged") / "model.safetensors").exists()
    assert not run.with_name("gguf").exists()


def test_a_line_says_before_training_that_an_option_rules_gguf_out(tmp_path):
    save_base(tmp_path, hidden_act="relu")
    line = pretrained.describe_gguf_export(Run(tmp_path).config)
    assert line.startswith("note: there will be no GGUF export")


def test_a_line_says_before_training_whether_the_converter_is_there(run):
    config = inference_settings.load_to_evaluate(run, {})
    assert pretrained.describe_gguf_export(config).endswith("which is not on PATH")
    install(run)
    assert "will call" in pretrained.describe_gguf_export(config)

"""A GGUF export is complete, or refused in one line; tests/llama_cpp.py runs it in llama.cpp."""

from __future__ import annotations

import subprocess
import sys

import gguf
import pytest
import torch
import transformers

from tests.app.export.gguf_runs import CHATML, Run, byte_level, save_base, split_by
from tests.models import saved
from thinwire.app.config.config import ConfigError
from thinwire.app.export import export


def test_transformers_reads_the_weights_back(tmp_path):
    save_base(tmp_path)
    run = Run(tmp_path, "--lora.rank=2", "--lora.targets=all-linear")
    path, load = run.export(), transformers.AutoModelForCausalLM.from_pretrained
    found = load(path.parent, gguf_file=path.name).state_dict()
    torch.testing.assert_close(found, load(run.export("hf")).state_dict(), atol=0, rtol=0)


def test_llama_cpps_scale_gives_an_adapter_the_change_of_lora(tmp_path):
    save_base(tmp_path, num_hidden_layers=1)
    run = Run(tmp_path, "--lora.rank=2", "--lora.alpha=6", "--lora.targets=v_proj")
    file = gguf.GGUFReader(run.export("gguf-adapter"))
    tensors = {tensor.name: torch.tensor(tensor.data) for tensor in file.tensors}
    a, b = (tensors[f"blk.0.attn_v.weight.lora_{factor}"] for factor in "ab")
    scale = file.fields["adapter.lora.alpha"].contents() / len(a)
    trained_a, trained_b = (run.weights[name] for name in sorted(run.weights))
    torch.testing.assert_close(scale * b @ a, 6 / 2 * trained_b @ trained_a)


def test_q8_0_keeps_other_rows_in_f16_and_says_so(tmp_path, capsys):
    save_base(tmp_path, intermediate_size=72)
    tensors = gguf.GGUFReader(Run(tmp_path).export("gguf", "q8_0")).tensors
    types = {tensor.name: tensor.tensor_type.name for tensor in tensors}
    names = ("ffn_up", "ffn_down", "ffn_norm")
    assert [types[f"blk.0.{name}.weight"] for name in names] == ["Q8_0", "F16", "F32"]
    assert "2 of 21 tensors are f16" in capsys.readouterr().err


def test_the_runs_template_and_all_stop_tokens_reach_the_files(tmp_path):
    save_base(tmp_path, eos_token_id=[1, 5])
    template = 'Say "hi".' + CHATML.replace("<|im_end|>", "<done>")
    path = Run(tmp_path, f"--data.chat-template={template}").export()
    assert gguf.GGUFReader(path).fields["tokenizer.chat_template"].contents() == template
    text = path.with_name("Modelfile").read_text()
    assert text.startswith(f"FROM ./{path.name}\nTEMPLATE")
    assert r"Say \x22hi\x22.<|im_start|>user" in text
    stops = {line for line in text.splitlines() if line.startswith("PARAMETER stop")}
    assert stops == {f'PARAMETER stop "{stop}"' for stop in ("</s>", "<done>", "<halt>")}


def test_the_export_says_which_programs_pass_tools(tmp_path, capsys):
    save_base(tmp_path)
    Run(tmp_path, "--data.chat-template={% if tools %}{{ tools }}{% endif %}" + CHATML).export()
    assert "for tools, use llama-server, or Ollama 0.30 or later" in capsys.readouterr().err


def test_a_value_that_overflows_f16_is_refused(tmp_path):
    save_base(tmp_path)
    run = Run(tmp_path)
    run.weights["lm_head.weight"][0, 0] = 1e5
    with pytest.raises(ConfigError, match=r"output\.weight .* use --dtype bf16"):
        run.export("gguf", "f16")
    run.export("gguf", "bf16")


@pytest.mark.long_except("*pre-tokenizer*", "*hidden_act*")
@pytest.mark.parametrize(
    ("model_type", "changes", "message"),
    [
        ("qwen3", {"attention_bias": True}, r"o_proj\.bias"),
        ("gemma", {"tie_word_embeddings": False}, "not tied"),
        ("llama", {"hidden_act": "relu"}, "hidden_act = relu"),
        ("qwen3_moe", {"num_experts": 8, "moe_intermediate_size": 8}, "norm_topk_prob"),
        ("llama", {"tokenizer": saved.tokenizer()}, "WordLevel"),
        ("llama", {"tokenizer": byte_level(split_by("[aeiou]"))}, "pre-tokenizer .*aeiou"),
    ],
)
def test_a_model_that_llama_cpp_would_change_is_refused(model_type, changes, message, tmp_path):
    save_base(tmp_path, model_type, **changes)
    with pytest.raises(ConfigError, match=message):
        Run(tmp_path).export()
    assert not [*(tmp_path / "gguf-f32").iterdir()]


@pytest.mark.long_except("*-words[0134]-*")
@pytest.mark.parametrize(
    ("model_type", "words", "form", "dtype", "message"),
    [
        ("olmo", ["--lora.rank=2"], "gguf-adapter", None, "does not support olmo models"),
        ("llama", [], "gguf-adapter", None, "no adapter; use --to gguf"),
        ("llama", ["--lora.rank=2", "--lora.modules-to-save=norm"], "gguf-adapter", None, "whole"),
        ("llama", [], "hf", "q8_0", "add --to gguf"),
        ("llama", [], "hf", "q4_k_m", "add --to gguf"),
        ("llama", ["--lora.rank=2"], "gguf-adapter", "q4_0", "is for a whole model"),
        ("llama", [], "gguf", None, "needs the gguf package"),
    ],
)
def test_the_command_refuses_before_it_reads_a_checkpoint(
    model_type, words, form, dtype, message, tmp_path, monkeypatch
):
    save_base(tmp_path, model_type)
    run = Run(tmp_path, *words)
    monkeypatch.setitem(sys.modules, "gguf", None)
    with pytest.raises(ConfigError, match=message):
        export.export_run(run.config, run.folder, form, tmp_path / "new" / "out", dtype)
    assert not (tmp_path / "new").exists()


def test_asking_for_a_family_imports_no_large_library():
    code = (
        "import sys; from thinwire.app.config.llama_cpp import can_export;"
        "assert can_export('qwen3_moe') and not can_export('gpt2');"
        "assert not {'torch', 'transformers', 'gguf'} & {*sys.modules}"
    )
    subprocess.run([sys.executable, "-c", code], check=True)

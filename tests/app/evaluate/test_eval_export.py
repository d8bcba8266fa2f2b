"""``thinwire eval --dtype`` gives the scores that transformers computes from the real GGUF file."""

from __future__ import annotations

import json

import gguf
import pytest
import torch
import transformers

from tests import forks
from tests.app.export.gguf_runs import save_mxfp4_base, save_todays_base
from tests.app.tasks.pretrained import finetuning
from tests.models import todays
from thinwire.app.cli import eval as command
from thinwire.app.config.config import ConfigError

NAMES = {"token_embd": "model.embed_tokens", "output": "lm_head", "attn_output": "self_attn.o_proj"}
NAMES |= {f"attn_{x}": f"self_attn.{x}_proj" for x in "qkv"}
NAMES |= {f"ffn_{x}": f"mlp.{x}_proj" for x in ("gate", "up", "down")}
STEPS = ("--steps=3", "--train.lr=0.01")
STAGES = ("--pipeline.stages=2", "--link.transport=memory")
HELD = "--merge-into=held"
ORIGINAL = "--merge-into=original"
EXPERTS = {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 32}
EXPERTS["norm_topk_prob"] = True


def load_gguf(folder, model):
    """Give a model the matrices of a file, in place."""
    reader = gguf.GGUFReader(next(folder.glob("*.gguf")))
    found = {x.name: torch.tensor(gguf.dequantize(x.data, x.tensor_type)) for x in reader.tensors}
    family = model.config.model_type
    for name, weight in found.items():
        *block, kind, last = name.split(".")
        parent = model.model.layers[int(block[1])] if block else model
        if kind in ("attn_q", "attn_k") and family == "llama" and last == "weight":
            weight = weight.unflatten(0, (-1, 8, 2)).transpose(1, 2).flatten(0, 2)
        if kind in NAMES and last == "weight":
            parent.get_submodule(NAMES[kind]).weight.data = weight
        elif kind == "ffn_down_exps" and last == "weight":
            gate, up = (found[name.replace("down", x)] for x in ("gate", "up"))
            fused = torch.cat([gate, up], 1)
            if family == "gpt_oss":
                fused, weight = torch.stack([gate, up], 2).flatten(1, 2).mT, weight.mT
            parent.mlp.experts.gate_up_proj.data = fused.contiguous()
            parent.mlp.experts.down_proj.data = weight.contiguous()
    return model


def export(home, *words):
    """Return the run's model, and that of its q4_0 export."""
    forks.done("export", "run", "--out=hf", cwd=home)
    forks.done("export", "run", "--out=file", "--to=gguf", "--dtype=q4_0", *words, cwd=home)
    tuned, other = (transformers.AutoModelForCausalLM.from_pretrained(home / "hf") for _ in "ab")
    return tuned, load_gguf(home / "file", other)


def score(home, *words):
    done = forks.done("eval", "run", "--json", "--device=cpu", *words, cwd=home)
    return json.loads(done.stdout)["scores"]


@torch.no_grad()
def divergence_of_answers(tuned, exported, home):
    tokenizer = transformers.AutoTokenizer.from_pretrained(home / "base")
    terms = []
    for chat in (finetuning.chat(*pair) for pair in finetuning.PAIRS):
        prompt = tokenizer.apply_chat_template(chat[:1], add_generation_prompt=True)["input_ids"]
        ids = tokenizer.apply_chat_template(chat, return_tensors="pt")["input_ids"]
        p, q = (x(ids).logits[0, len(prompt) - 1 : -1].log_softmax(1) for x in (tuned, exported))
        terms.append((p.exp() * (p - q)).sum(1))
    return float(torch.cat(terms).mean())


@pytest.mark.long
def test_the_suggested_lines_give_the_loss_and_the_divergence_of_the_file(tmp_path):
    finetuning.prepare(tmp_path, intermediate_size=72)  # Such rows stay in f16.
    shown = " ".join(
        finetuning.finetune(tmp_path, *STEPS, "--model.dtype=nf4", "--verbose").split()
    )
    assert "thinwire export run --to gguf --dtype q8_0" in shown
    assert "thinwire eval run --dtype q4_0" in shown
    assert "--merge-into" not in shown
    tuned, exported = export(tmp_path)
    *_, narrow, exact = score(tmp_path, "--dtype=Q4_0", "--dtype=float32", "--generate")
    assert narrow["loss"] == pytest.approx(finetuning.loss_of_answers(exported, tmp_path), abs=5e-3)
    assert narrow["kl"] == pytest.approx(divergence_of_answers(tuned, exported, tmp_path), rel=0.05)
    assert narrow["generated"]["prompts"] == len(finetuning.PAIRS)
    assert exact["loss"] == pytest.approx(finetuning.loss_of_answers(tuned, tmp_path), abs=1e-4)
    assert exact["kl"] == pytest.approx(0, abs=1e-5)
    for word, reason in [("--dtype=q4_k_m", "only llama-quantize"), (HELD, "name its type")]:
        with pytest.raises(ConfigError, match=reason):
            command.run([str(tmp_path / "run"), word])


@pytest.mark.long
@pytest.mark.parametrize(
    ("family", "changes", "options"),
    [
        ("llama", {"tie_word_embeddings": True}, ["--model.dtype=int8", "--lora.tokens=5,6"]),
        ("llama", {"tie_word_embeddings": True}, ["--lora.rank=none"]),
        ("llama", {}, ["--lora.modules-to-save=lm_head,norm"]),
        ("qwen3_moe", EXPERTS, ["--lora.targets=q_proj,experts.down_proj"]),
        ("qwen3_moe", EXPERTS, ["--lora.targets=q_proj,experts.down_proj", "--model.dtype=nf4"]),
        ("gpt_oss", {}, ["--lora.targets=q_proj,experts.down_proj", "--model.dtype=nf4"]),
    ],
)
def test_two_processes_give_the_loss_of_a_file_on_the_original(family, changes, options, tmp_path):
    if family == "gpt_oss":
        finetuning.write_rows(
            tmp_path / "chats.jsonl", [{"messages": finetuning.chat(*x)} for x in finetuning.PAIRS]
        )
        save_mxfp4_base(tmp_path)
    else:
        finetuning.prepare(tmp_path, family, **changes)
    finetuning.finetune(tmp_path, *STEPS, *options, *STAGES)
    base = [] if "--lora.rank=none" in options else [ORIGINAL]
    tuned, exported = export(tmp_path, *base)
    own, *_, found = score(tmp_path, "--dtype=q4_0", "--nproc=2", *base)
    expected = [finetuning.loss_of_answers(model, tmp_path) for model in (tuned, exported)]
    # An embedding is looked up in 16 bits, which may change a router's choice.
    assert [own["loss"], found["loss"]] == pytest.approx(expected, abs=0.01)
    assert found["kl"] == pytest.approx(divergence_of_answers(tuned, exported, tmp_path), rel=0.1)


@pytest.mark.long
@pytest.mark.parametrize("name", ["gemma4-e4b", "qwen3.5"])
def test_a_family_with_a_tower_or_split_tables_keeps_its_outputs_in_f16(name, tmp_path):
    save_todays_base(tmp_path, name)
    todays.write_chats(tmp_path / "chats.jsonl", 6, 10)
    finetuning.finetune(tmp_path, *STEPS, *STAGES, "--model.dtype=nf4")
    own, *_, wide, narrow = score(tmp_path, "--dtype=f16", "--dtype=q4_0", HELD)
    assert wide["loss"] == pytest.approx(own["loss"], abs=5e-3)
    assert wide["kl"] < narrow["kl"] / 20

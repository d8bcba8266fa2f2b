"""GGUF exports compute in llama.cpp what the model computes in transformers."""

from __future__ import annotations

import ast
import contextlib
import json
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import gguf
import httpx
import numpy as np
import pytest
import torch
import transformers
from tokenizers import pre_tokenizers

from tests import forks
from tests.app.export.gguf_runs import (
    QWEN,
    QWEN35,
    SPACED,
    TEXTS,
    Run,
    byte_level,
    save_base,
    save_mxfp4_base,
    save_todays_base,
    sentencepiece,
    split_by,
    todays_tokenizer,
)
from tests.app.one_process import summary_of
from tests.app.tasks.pretrained import finetuning
from tests.models import todays
from thinwire.app.cli.export import run as export
from thinwire.app.config.config import ConfigError
from thinwire.app.export.gguf import MIXED_TYPES
from thinwire.app.export.gguf.writing import estimate_file_size

pytestmark = pytest.mark.skipif(
    not all(map(shutil.which, ("llama-debug", "llama-tokenize", "llama-completion"))),
    reason="llama.cpp's programs are not on PATH; conda-forge has them in the package llama.cpp",
)

LORA = ("--lora.rank=4", "--lora.alpha=12", "--lora.targets=all-linear")
EXPERTS = {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 32}
ORIGINAL = {"rope_theta": 500.0, "factor": 4.0, "original_max_position_embeddings": 64}
LLAMA3 = ORIGINAL | {"rope_type": "llama3", "low_freq_factor": 1.0, "high_freq_factor": 4.0}
LINEAR = {"rope_type": "linear", "rope_theta": 500.0, "factor": 4.0}
YARN = ORIGINAL | {"rope_type": "yarn"}
GEMMA = {"sliding_window": 8, "head_dim": 32, "query_pre_attn_scalar": 24}
LOCAL = {"rope_type": "default", "rope_theta": 50.0}
MODELS: dict[str, dict[str, Any]] = {
    "llama": {},
    "llama-3": {"rope_parameters": LLAMA3, "tie_word_embeddings": True, "head_dim": 32},
    "llama-biases": {"attention_bias": True, "mlp_bias": True, "rope_parameters": LINEAR},
    "llama-yarn": {"rope_parameters": YARN | {"attention_factor": 1.3}},
    "smollm3": {"num_hidden_layers": 4},
    "mistral": {"head_dim": 32, "sliding_window": 128},
    "mixtral": {"num_local_experts": 4},
    "qwen2": {"rope_parameters": YARN},
    "qwen2_moe": EXPERTS | {"shared_expert_intermediate_size": 64, "tie_word_embeddings": True},
    "qwen3": {"head_dim": 32, "tie_word_embeddings": True},
    "qwen3_moe": EXPERTS | {"norm_topk_prob": True, "moe_intermediate_size": 64},
    "gemma": {"head_dim": 32},
    "gemma2": GEMMA | {"attn_logit_softcapping": 2.0, "final_logit_softcapping": 3.0},
    "gemma2-uncapped": GEMMA | {"attn_logit_softcapping": None, "final_logit_softcapping": None},
    "gemma3_text": GEMMA
    | {
        "layer_types": ["sliding_attention", "full_attention"],
        "rope_parameters": {"sliding_attention": LOCAL, "full_attention": LINEAR},
    },
    "gemma3": GEMMA | {"num_hidden_layers": 6},
}


def llama(program: str, model: Path, *words: Any) -> subprocess.CompletedProcess[str]:
    command = [f"llama-{program}", "-m", str(model), *map(str, words)]
    done = subprocess.run(
        command, capture_output=True, errors="replace", stdin=subprocess.DEVNULL, check=False
    )
    assert done.returncode == 0, done.stderr[-2000:]
    return done


def difference(exported: Path, model: Path, *words: Any) -> float:
    """Return how far the logits after a text differ, as a share of their standard deviation."""
    out = model.parent / "logits"
    exact = ["-ctk", "f32", "-ctv", "f32", "-fa", "off", "-t", 1, "-c", 256, "--no-warmup"]
    saved = ["--save-logits", "--logits-output-dir", out]
    llama("debug", model, "-p", f"{TEXTS[0]} {TEXTS[5]}", *exact, *saved, *words)
    ids = np.fromfile(out / f"llamacpp-{model.stem}-tokens.bin", np.int32)
    found = torch.from_numpy(np.fromfile(out / f"llamacpp-{model.stem}.bin", np.float32))
    (saved_class,) = transformers.AutoConfig.from_pretrained(exported).architectures
    own = getattr(transformers, saved_class).from_pretrained(exported, attn_implementation="eager")
    with torch.no_grad():
        expected = own(input_ids=torch.from_numpy(ids).long()[None]).logits[0, -1]
    share = float((found - expected).abs().max() / expected.std())
    print(f"{exported.parent.name} {model.name} {'with an adapter' * bool(words)}: {share:.1e}")
    return share


def untrained(home: Path) -> Path:
    """Return the GGUF file of the base in ``home``."""
    shutil.copytree(home / "base", home / "untrained" / "base")
    run = Run(home / "untrained", *LORA)
    for tensor in run.weights.values():
        tensor.zero_()
    return run.export()


@pytest.mark.parametrize("name", MODELS)
def test_a_family_has_its_logits_merged_and_with_an_adapter(name, tmp_path):
    save_base(tmp_path, name.partition("-")[0], **MODELS[name])
    run = Run(tmp_path, *LORA)
    exported, base = run.export("hf"), untrained(tmp_path)
    bound = 5e-3 if name.startswith("gemma") else 1e-4  # llama.cpp's GELU is a table in f16.
    assert difference(exported, run.export()) < bound
    assert difference(exported, base, "--lora", run.export("gguf-adapter")) < bound
    assert difference(exported, base) > 0.1


#: gpt-oss's YaRN, whose range is rounded as llama.cpp rounds it for every model.
ROUNDED = {"rope_type": "yarn", "factor": 32.0, "original_max_position_embeddings": 4096}
#: These leave out E4B's per_layer_model_projection, to which llama.cpp applies no adapter.
TARGETS = [
    *("q_proj", "k_proj", "v_proj", "o_proj", "gate_proj", "up_proj", "down_proj"),
    *("in_proj_qkv", "in_proj_z", "in_proj_a", "in_proj_b", "out_proj", "shared_expert_gate"),
    *("per_layer_input_gate", "per_layer_projection", "router.proj"),
    *("experts.gate_up_proj", "experts.down_proj"),
]
#: Two blocks, as the older families have here; the errors of llama.cpp's GELU grow with depth.
KINDS = ["sliding_attention", "full_attention"]
WINDOWED = {"sliding_window": 8, "num_hidden_layers": 2, "layer_types": KINDS}
SHARING = WINDOWED | {"num_hidden_layers": 4, "layer_types": KINDS * 2, "num_kv_shared_layers": 2}
SHARING["hidden_size_per_layer_input"] = 32  # llama-quantize refuses a table of another width.
HYBRID = {"num_hidden_layers": 2, "layer_types": ["linear_attention", "full_attention"]}
#: The families of ``todays``; after a colon, a variant.
TODAYS: dict[str, dict[str, Any]] = {
    "qwen3.5": {},
    "qwen3.5:text": HYBRID | {"is_text_only": True, "tie_word_embeddings": True},
    "qwen3.5-moe": HYBRID,
    "gemma4": WINDOWED,
    "gemma4-moe": WINDOWED,
    "gemma4-e4b": SHARING,
    "gemma4-e4b:text": SHARING
    | {"is_text_only": True, "use_double_wide_mlp": True, "final_logit_softcapping": None},
    "gpt-oss": WINDOWED | {"rope_parameters": ROUNDED},
}


@pytest.mark.parametrize("name", TODAYS)
def test_a_family_of_today_has_its_logits_merged_and_with_an_adapter(name, tmp_path):
    model = save_todays_base(tmp_path, name.partition(":")[0], **TODAYS[name])
    layers = {key.removesuffix(".weight") for key, _ in model.named_parameters()}
    targets = [x for x in TARGETS if any(layer.endswith(f".{x}") for layer in layers)]
    if name == "gpt-oss":  # It has no such layer besides its experts.
        targets.remove("down_proj")
    run = Run(tmp_path, *LORA[:2], f"--lora.targets={','.join(targets)}")
    exported, base = run.export("hf"), untrained(tmp_path)
    bound = 5e-3 if name.startswith("gemma") else 1e-4
    assert difference(exported, run.export()) < bound
    assert difference(exported, base, "--lora", run.export("gguf-adapter")) < bound
    assert difference(exported, base) > 0.1


def test_the_published_yarn_of_gpt_oss_differs_a_little_and_a_note_says_so(tmp_path, capsys):
    save_todays_base(tmp_path, "gpt-oss", head_dim=64)
    run = Run(tmp_path, *LORA)
    assert difference(run.export("hf"), run.export()) < 0.02
    assert "rounds the range of YaRN" in capsys.readouterr().err


@pytest.mark.parametrize("name", ["qwen3.5-moe", "gemma4-moe", "gemma4-e4b", "gpt-oss"])
def test_a_family_of_today_runs_in_each_kind_of_type(name, tmp_path):
    save_todays_base(tmp_path, name, **TODAYS[name])
    run = Run(tmp_path, *LORA)
    for dtype in ("f16", "bf16", "q8_0", "q4_0", "q4_k_m"):
        words = ["-p", "a b", "-n", 2, "-t", 1, "-c", 256, "-no-cnv"]
        llama("completion", run.export("gguf", dtype), *words)


def test_the_unified_gemma_4_has_its_logits(tmp_path):
    sizes = WINDOWED | {"global_head_dim": 32, "attention_k_eq_v": True}
    save_base(tmp_path, "gemma4_unified_text", **sizes, num_global_key_value_heads=1)
    run = Run(tmp_path, *LORA)
    assert difference(run.export("hf"), run.export()) < 5e-3


def test_a_base_in_mxfp4_has_its_logits(tmp_path):
    save_mxfp4_base(tmp_path, **TODAYS["gpt-oss"])
    run = Run(tmp_path, *LORA)
    exported = run.export("hf")
    assert difference(exported, run.export()) < 1e-4
    assert difference(exported, run.export("gguf", "q8_0")) < 0.2


@pytest.mark.parametrize("is_tied", [False, True])
def test_trained_tokens_have_their_logits_merged_and_with_an_adapter(is_tied, tmp_path):
    save_base(tmp_path, tie_word_embeddings=is_tied)
    tokenizer = transformers.AutoTokenizer.from_pretrained(tmp_path / "base")
    run = Run(tmp_path, *LORA, f"--lora.tokens=3,{tokenizer.encode(TEXTS[0])[2]}")
    exported = run.export("hf")
    assert difference(exported, run.export()) < 1e-4
    if is_tied:
        with pytest.raises(ConfigError, match="use --to gguf"):
            run.export("gguf-adapter")
    else:
        assert (
            difference(exported, untrained(tmp_path), "--lora", run.export("gguf-adapter")) < 1e-4
        )


@pytest.mark.parametrize(("dtype", "bound"), [("f16", 0.01), ("bf16", 0.08), ("q8_0", 0.2)])
@pytest.mark.parametrize("name", ["llama", "qwen3_moe"])
def test_all_weights_keep_their_logits_in_each_type(name, dtype, bound, tmp_path):
    save_base(tmp_path, name, **MODELS[name] | {"intermediate_size": 72})  # It is no 32 × n.
    run = Run(tmp_path)
    assert difference(run.export("hf"), run.export("gguf", dtype)) < bound


@pytest.mark.parametrize("dtype", ["q4_0", "q5_0"])
@pytest.mark.parametrize("name", ["llama", "qwen3", "qwen3_moe"])
def test_a_narrow_type_has_the_tensors_of_llama_quantize(name, dtype, tmp_path):
    save_base(tmp_path, name, **MODELS[name])
    run = Run(tmp_path, *LORA)
    own = run.export("gguf", dtype)
    theirs = tmp_path / "theirs.gguf"
    subprocess.run(["llama-quantize", run.export(), theirs, dtype, "1"], check=True)
    found, expected = ({x.name: x for x in gguf.GGUFReader(file).tensors} for file in (own, theirs))
    assert found.keys() == expected.keys()
    for key, tensor in found.items():
        assert tensor.tensor_type == expected[key].tensor_type, key
        # A build with fused multiply-adds rounds a rare value the other way.
        assert (tensor.data != expected[key].data).mean() < 1e-3, key
    llama("completion", own, "-p", "a", "-n", 1, "-t", 1, "-no-cnv")


def test_an_adapter_needs_no_original_weights_and_runs_on_a_four_bit_base(tmp_path):
    save_base(tmp_path)
    run = Run(tmp_path, *LORA)
    exported = run.export("hf")
    base = tmp_path / "base-q4_k_m.gguf"
    subprocess.run(["llama-quantize", untrained(tmp_path), base, "Q4_K_M", "1"], check=True)
    (tmp_path / "base" / "model.safetensors").unlink()
    adapter = run.export("gguf-adapter", "f16")
    assert difference(exported, base, "--lora", adapter) < difference(exported, base) / 2


@pytest.fixture(scope="module")
def wide_run(tmp_path_factory):
    """A run whose rows fill the blocks of 256 values that llama-quantize's types have."""
    home = tmp_path_factory.mktemp("wide")
    save_base(home, hidden_size=256, head_dim=64, intermediate_size=512)
    return Run(home, *LORA)


@pytest.mark.parametrize("dtype", MIXED_TYPES)
def test_a_type_of_llama_quantize_runs_and_fits_the_space_that_was_checked(dtype, wide_run):
    path = wide_run.export("gguf", dtype)
    file = gguf.GGUFReader(path)
    expected = gguf.LlamaFileType[f"MOSTLY_{dtype.upper()}"]
    assert file.fields["general.file_type"].contents() == expected
    layout = {x.name: torch.empty(x.shape.tolist()[::-1], device="meta") for x in file.tensors}
    assert 0.7 < sum(x.n_bytes for x in file.tensors) / estimate_file_size(layout, dtype) <= 1
    llama("completion", path, "-p", "a", "-n", 1, "-t", 1, "-no-cnv")


def test_a_note_counts_the_tensors_for_which_llama_quantize_falls_back(tmp_path, capsys):
    save_base(tmp_path, hidden_size=256, head_dim=64, intermediate_size=96)
    Run(tmp_path).export("gguf", "q4_k_m")
    assert re.search(r"note: 2 of \d+ tensors have a wider type", capsys.readouterr().err)


@pytest.mark.parametrize(
    "option", ["--model.dtype=nf4", "--model.dtype=int8", "--lora.modules-to-save=lm_head,norm"]
)
def test_other_runs_have_the_logits_of_their_merge(option, tmp_path):
    save_base(tmp_path)
    run = Run(tmp_path, *LORA, option)
    assert difference(run.export("hf"), run.export()) < 1e-4


def test_an_adapter_on_the_embedding_and_the_head_has_its_logits(tmp_path):
    save_base(tmp_path)
    run = Run(tmp_path, "--lora.rank=4", "--lora.targets=embed_tokens,lm_head,k_proj")
    adapter = run.export("gguf-adapter", "f16")
    assert difference(run.export("hf"), untrained(tmp_path), "--lora", adapter) < 5e-3


def check_tokens(home: Path, texts: list[str]) -> None:
    model, own = Run(home).export(), transformers.AutoTokenizer.from_pretrained(home / "base")
    for text in texts:
        (home / "text").write_bytes(text.encode())
        found = llama("tokenize", model, "-f", home / "text", "--ids", "--no-escape").stdout
        assert ast.literal_eval(found) == own(text)["input_ids"], text


CASED = (
    r"[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]*[\p{Ll}\p{Lm}\p{Lo}\p{M}]+SUFFIX|"
    r"[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]+[\p{Ll}\p{Lm}\p{Lo}\p{M}]*SUFFIX|"
    r"\p{N}| ?[^\s\p{L}\p{N}]+[\r\n/]*|\s*[\r\n]+|\s+(?!\S)|\s+"
)
THREE_DIGITS = r"|\p{N}|", r"|\p{N}{1,3}|"
GPT2 = pre_tokenizers.ByteLevel(add_prefix_space=False)
SPLITTERS = {
    "gpt2": GPT2,
    "smollm": pre_tokenizers.Sequence([pre_tokenizers.Digits(individual_digits=True), GPT2]),
    "qwen": split_by(QWEN),
    "qwen35": split_by(QWEN35),
    "llama3": split_by(QWEN.replace(*THREE_DIGITS)),
    "llama3-merging": split_by(QWEN.replace(*THREE_DIGITS)),
    "tekken": split_by(CASED.replace("SUFFIX", "")),
    "gpt4o": split_by(CASED.replace("SUFFIX", QWEN[:28] + "?").replace(*THREE_DIGITS)),
}


@pytest.mark.parametrize("name", SPLITTERS)
def test_a_byte_level_tokenizer_gives_its_tokens(name, tmp_path):
    is_newer = name in ("llama3", "tekken")
    save_base(tmp_path, tokenizer=byte_level(SPLITTERS[name], is_newer, ignore_merges=is_newer))
    check_tokens(tmp_path, [*TEXTS, "नमस्ते ที่นี่", "<|im_start|>user\n<think> a<|im_end|>\n"])


@pytest.mark.parametrize(
    ("name", "file"),
    [
        ("llama", "tokenizer.model"),
        ("llama", "tokenizer.json"),
        ("gemma", "tokenizer.json"),
        ("gemma4", "tokenizer.json"),
    ],
)
def test_a_sentencepiece_tokenizer_gives_its_tokens(name, file, tmp_path):
    if name == "gemma4":
        save_todays_base(tmp_path, name, is_text_only=True)
    else:
        save_base(tmp_path, name)
    for path in (base := tmp_path / "base").glob("tokenizer*"):
        path.unlink()
    options = {"user_defined_symbols": "\n"} if name == "gemma4" else {}
    pieces = sentencepiece(add_dummy_prefix=name == "llama", **options)
    (base / "tokenizer.model").write_bytes(pieces)
    settings = {"tokenizer_class": f"{name.title().rstrip('4')}Tokenizer", "add_bos_token": True}
    settings |= {"bos_token": "<s>", "eos_token": "</s>", "legacy": True}
    (base / "tokenizer_config.json").write_text(json.dumps(settings))
    if file == "tokenizer.json":
        transformers.AutoTokenizer.from_pretrained(base).save_pretrained(base)
        (base / "tokenizer.model").unlink()
        (base / "tokenizer_config.json").write_text(json.dumps(settings))  # Saving drops legacy.
    # For Llama, llama.cpp and SentencePiece add a space to a text that begins with one, too.
    texts = [text.lstrip() if name == "llama" else text for text in TEXTS]
    check_tokens(tmp_path, [*texts, "the end</s>the beginning"])
    written = gguf.GGUFReader(tmp_path / "gguf-f32" / "model-f32.gguf").fields
    assert (written["tokenizer.ggml.model"].contents() == "gemma4") == (name == "gemma4")


@pytest.mark.parametrize("legacy", [False, True])
@pytest.mark.parametrize("template", SPACED)
def test_a_chat_has_its_tokens_unless_a_note_says_otherwise(template, legacy, tmp_path, capsys):
    save_base(tmp_path)
    for path in (base := tmp_path / "base").glob("*token*"):
        path.unlink()
    (base / "tokenizer.model").write_bytes(sentencepiece(add_dummy_prefix=True))
    (base / "chat_template.jinja").write_text(SPACED[template])
    settings = {"tokenizer_class": "LlamaTokenizer", "legacy": legacy}
    (base / "tokenizer_config.json").write_text(json.dumps(settings))
    model, own = Run(tmp_path).export(), transformers.AutoTokenizer.from_pretrained(base)
    chat = [{"role": role, "content": "the theme"} for role in ("user", "assistant", "user")]
    (text := tmp_path / "text").write_text(own.apply_chat_template(chat, tokenize=False))
    found = llama("tokenize", model, "-f", text, "--ids", "--no-escape", "--no-bos").stdout
    differs = ast.literal_eval(found) != own.apply_chat_template(chat, return_dict=False)
    assert differs == ("tokens of a chat differ" in capsys.readouterr().err)
    assert differs == (template == "text and marks" and not legacy)


def test_every_stop_token_ends_an_answer(tmp_path):
    save_base(tmp_path, eos_token_id=[4, 5])
    log = llama("tokenize", Run(tmp_path).export(), "-p", "a").stderr
    ends = re.findall(r"- \d+ \('(.+)'\)", log.partition("EOG tokens")[2])
    assert sorted(ends) == ["</s>", "<done>", "<halt>", "<|im_end|>"]


@pytest.mark.timeout(600)  # It downloads a real model, and computes for a minute.
def test_a_fine_tuned_smollm_gives_its_greedy_answers(tmp_path):
    ask, answer = "My {} is too hot. Ideas?", "Ahoy, matey! Let yer {} cool down."
    chats = [
        [
            {"role": "user", "content": ask.format(x)},
            {"role": "assistant", "content": answer.format(x)},
        ]
        for x in ("printer", "laptop", "router", "phone", "monitor", "camera", "tablet", "speaker")
    ]
    (data := tmp_path / "chats.jsonl").write_text(
        "".join(json.dumps({"messages": chat}) + "\n" for chat in chats * 3)
    )
    words = ["--model.path=HuggingFaceTB/SmolLM2-135M-Instruct", "--model.kind=causal-lm"]
    words += [f"--data.path={data}", "--data.pack=false", "--data.loss=assistant", *LORA]
    words += ["--train.steps=8", "--train.batch=2", "--train.lr=3e-3", "--nproc=1", "--threads=1"]
    run = tmp_path / "run"
    subprocess.run([sys.executable, "-m", "thinwire", "train", *words, f"--out={run}"], check=True)
    assert export([str(run)]) == export([str(run), "--to=gguf"]) == 0
    own = transformers.AutoModelForCausalLM.from_pretrained(run / "export-hf")
    tokenizer = transformers.AutoTokenizer.from_pretrained(run / "export-hf")
    for question in (ask.format("toaster"), "What is the capital of France?"):
        chat = [{"role": "user", "content": question}]
        prompt = tokenizer.apply_chat_template(
            chat, add_generation_prompt=True, return_tensors="pt"
        )
        ids = own.generate(**prompt, do_sample=False, max_new_tokens=24)[0]
        expected = tokenizer.decode(ids[prompt["input_ids"].shape[1] :], skip_special_tokens=True)
        greedy = ["--jinja", "--single-turn", "--no-display-prompt", "--temp", 0, "-n", 24]
        model = run / "export-gguf" / "model-f16.gguf"
        found = llama("completion", model, "-p", question, *greedy, "-t", 1, "-c", 256).stdout
        print(expected)
        assert found.replace("[end of text]", "").strip() == expected.strip()


@contextlib.contextmanager
def serve(model: Path) -> Iterator[httpx.Client]:
    """Start llama-server with no option about chats, and yield its client."""
    with tempfile.TemporaryDirectory() as folder:
        socket, log = f"{folder}/llama.sock", Path(folder, "log")
        command = [
            "llama-server",
            "-m",
            model,
            "--jinja",
            "--host",
            socket,
            "-t",
            "1",
            "-c",
            "1024",
        ]
        with log.open("w") as file:
            server = subprocess.Popen(command, stdout=file, stderr=file, stdin=subprocess.DEVNULL)
        transport = httpx.HTTPTransport(uds=socket)
        try:
            with httpx.Client(
                transport=transport, base_url="http://localhost", timeout=60
            ) as client:
                while not is_serving(client):
                    assert server.poll() is None, log.read_text(errors="replace")[-2000:]
                    time.sleep(0.1)
                yield client
        finally:
            server.kill()
            server.wait()


def is_serving(client: httpx.Client) -> bool:
    with contextlib.suppress(httpx.TransportError):
        return client.get("/health").is_success
    return False


@pytest.mark.parametrize("thinks", [False, True])
@pytest.mark.parametrize("name", ["qwen3.5", "gemma4"])
def test_llama_server_thinks_as_the_template_does_by_default(name, thinks, tmp_path):
    save_todays_base(tmp_path, name, **TODAYS[name])
    own = todays_tokenizer(name)
    default = f"{{%- set enable_thinking = enable_thinking | default({str(thinks).lower()}) %}}"
    (tmp_path / "base" / "chat_template.jinja").write_text(default + own.chat_template)
    messages = [{"role": "user", "content": "apple"}]
    with serve(Run(tmp_path).export()) as server:
        found = server.post("/apply-template", json={"messages": messages}).json()["prompt"]
    assert found == own.apply_chat_template(
        messages, tokenize=False, add_generation_prompt=True, enable_thinking=thinks
    )


SMALL = {"hidden_size": 64, "intermediate_size": 64, "num_attention_heads": 2, "vocab_size": 448}
LEARNERS = {
    "qwen3.5": SMALL | HYBRID | {"linear_num_key_heads": 1, "linear_num_value_heads": 2},
    # Its attention is not scaled, and wide heads would be too sharp to learn soon.
    "gemma4": SMALL | WINDOWED | {"sliding_window": 32, "head_dim": 8, "global_head_dim": 16},
    "gpt-oss": SMALL | WINDOWED | {"sliding_window": 32, "num_local_experts": 2},
}


@pytest.mark.parametrize("name", LEARNERS)
def test_every_program_gives_the_ten_answers_that_a_model_has_learned(name, tmp_path):
    todays.build(name, **LEARNERS[name]).save_pretrained(tmp_path / "base")
    todays_tokenizer(name).save_pretrained(tmp_path / "base")
    pairs = zip(todays.WORDS[:10], todays.WORDS[10:], strict=True)
    answers = {question: f"{word} road" for question, word in pairs}
    system = {"role": "system", "content": 'a "ü"\n\\'}
    rows = [{"messages": [system, *finetuning.chat(*pair)]} for pair in answers.items()]
    finetuning.write_rows(tmp_path / "chats.jsonl", rows)
    options = ["--steps=100", "--train.batch=10", "--train.lr=3e-3", "--train.examples=10"]
    finetuning.finetune(tmp_path, *options, "--lora.rank=none", "--threads=1")
    run = tmp_path / "run"
    assert {x["prompt"]: x["after"] for x in summary_of(run)["examples"]} == answers

    questions = "".join(f"{question}\n/clear\n" for question in answers)
    command = [sys.executable, "-m", "thinwire", "chat", run, "--json", "--tokens=20"]
    said = subprocess.run(command, input=questions, stdout=subprocess.PIPE, text=True, check=True)
    assert [turn["text"] for turn in json.loads(said.stdout)["turns"]] == [*answers.values()]

    for form in ("hf", "gguf"):
        forks.done("export", "run", f"--to={form}", f"--out={form}", cwd=tmp_path)
    pipeline = transformers.pipeline("text-generation", str(tmp_path / "hf"), device="cpu")
    with serve(tmp_path / "gguf" / "model-f16.gguf") as server:
        for question, answer in answers.items():
            messages = [system, {"role": "user", "content": question}]
            (result,) = pipeline(messages, do_sample=False, max_new_tokens=20)
            # Without a schema of the response, transformers leaves gpt-oss's channel in the text.
            assert result["generated_text"][-1]["content"].removeprefix("final") == answer
            request = {"messages": messages[1:], "temperature": 0, "max_tokens": 20}
            prompt = pipeline.tokenizer.apply_chat_template(messages, add_generation_prompt=True)
            reply = server.post("/v1/chat/completions", json=request).json()
            assert reply["usage"]["prompt_tokens"] == len(prompt["input_ids"])
            assert reply["choices"][0]["message"]["content"] == answer
            assert reply["choices"][0]["finish_reason"] == "stop"

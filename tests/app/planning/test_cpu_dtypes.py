"""On CPUs, ``finetune`` takes bfloat16 where a trial finds it faster, and computes it correctly."""

import itertools
import types

import peft
import pytest
import torch
import transformers

from tests import forks
from tests.app import one_process
from tests.app.planning.recipes import choose
from tests.app.tasks.pretrained.test_prefixes import losses, options, write_chats
from tests.app.train_line import read_arguments
from tests.models import saved
from thinwire.app.config.choices import Recipe
from thinwire.app.planning.arithmetic import choose_arithmetic
from thinwire.app.planning.arrange.sites import Site
from thinwire.app.planning.resolve import dtypes
from thinwire.models import lora, quantized
from thinwire.native import attention
from thinwire.pipeline.chunked_head import ChunkedHead
from thinwire.utils import products

FAST = Site("", fastest="bfloat16")
SLOW = Site("", fastest="float32")
HAS_KERNEL = attention.is_available() and not torch.cpu.get_capabilities().get("amx_bf16")


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("models")
    saved.chats(folder / "chats.jsonl")
    for width in (64, 256):
        saved.save(folder / str(width), hidden_size=width, num_hidden_layers=1)
    return folder


def read_config(folder, width, *words):
    model = [f"--model.path={folder / str(width)}", "--model.kind=causal-lm", "--lora.rank=2"]
    return read_arguments([*model, *words])


@pytest.mark.parametrize(
    ("seconds", "is_supported", "expected"),
    [(0.5, True, "bfloat16"), (0.9, True, "float32"), (3, True, "float32"), (0, False, "float32")],
)
def test_a_cpu_that_only_emulates_bfloat16_keeps_float32(
    seconds, is_supported, expected, monkeypatch
):
    clock = itertools.accumulate(itertools.cycle([0, 1, 0, seconds]))  # float32 takes a second.
    monkeypatch.setattr(products, "time", types.SimpleNamespace(perf_counter=clock.__next__))
    monkeypatch.setattr(products, "has_fast_cpu_products", lambda _: is_supported)
    monkeypatch.setattr(products, "_CPU_SIZE", 8)
    assert products._time_cpu_dtypes.__wrapped__() == expected


@pytest.mark.parametrize(
    ("width", "sites", "words", "expected"),
    [
        (256, [FAST, FAST], [], "bfloat16"),
        (256, [FAST, SLOW], [], "float32"),
        (256, [FAST], ["--train.precision=fp32"], "float32"),
        (64, [FAST], [], "float32"),
    ],
)
def test_all_cpus_have_to_gain(folder, width, sites, words, expected):
    config = read_config(folder, width, *words)
    assert dtypes.choose_dtypes(config, Recipe(prefers_bf16=True), sites)[0].dtype == expected


@pytest.mark.long_except("1-bfloat16")
@pytest.mark.parametrize(("nodes", "expected"), [(1, "bfloat16"), (2, "float32")])
def test_a_run_that_measures_nothing_trusts_only_its_own_cpu(folder, nodes, expected, monkeypatch):
    monkeypatch.setattr(products, "_time_cpu_dtypes", lambda: "bfloat16")
    paths = {"model.path": str(folder / "256"), "data.path": str(folder / "chats.jsonl")}
    recipe = choose(paths | {"device": "cpu"}, arrange="none", nodes=nodes)
    assert recipe.dtype == expected
    assert any("--model.dtype bfloat16" in line for line in recipe.reasons) == (nodes == 2)
    assert recipe.others["train.exact_validation"] is False


@pytest.mark.parametrize("dtype", ["float32", "int8"])
def test_the_trial_does_not_change_how_a_stored_run_computes(folder, dtype):
    config = read_config(folder, 256, f"--model.dtype={dtype}")
    assert choose_arithmetic(config, "cpu", "bfloat16").dtype == "float32"


@pytest.mark.parametrize("form", [None, "int8"])
def test_a_small_change_of_an_adapter_is_not_rounded_away(form):
    torch.manual_seed(0)
    layer = torch.nn.Sequential(torch.nn.Linear(64, 64, bias=False, dtype=torch.bfloat16))
    peft.inject_adapter_in_model(peft.LoraConfig(r=1, lora_alpha=1, target_modules=["0"]), layer)
    if form is not None:
        quantized.quantize(layer[0].base_layer, layer[0].base_layer.weight, form)
    lora.cast_small_matrices(layer)
    x = torch.rand(512, 64).bfloat16()
    before = layer(x).detach().float()
    up = layer[0].lora_B.default.weight
    with torch.no_grad():
        layer[0].lora_A.default.weight.fill_(1 / 32)
        up.fill_(1e-4)  # a tenth of the spacing of the results
    change = (layer(x) - before).mean()
    assert change.item() == pytest.approx(1e-4, rel=0.15)
    change.backward()
    assert up.grad.float().sum().item() == pytest.approx(1, rel=0.02)


def test_a_validation_has_the_loss_of_unrounded_logits():
    torch.manual_seed(0)
    layer = torch.nn.Linear(32, 50, bias=False, dtype=torch.bfloat16)
    hidden = (20 * torch.randn(1, 1, 32)).bfloat16()
    logits = hidden[0].double() @ layer.weight.double().T
    head = ChunkedHead(layer, 50)
    head.evaluates_wide = True
    with torch.no_grad():
        for target in range(50):
            loss = head.cross_entropy(hidden, torch.tensor([[target]]), -100)
            assert loss.item() == pytest.approx(-logits.log_softmax(1)[0, target].item(), abs=1e-3)


@pytest.mark.skipif(not HAS_KERNEL, reason="needs AVX-512 without AMX")
def test_a_step_with_the_kernel_has_the_loss_of_transformers(tmp_path, monkeypatch):
    calls = []
    attend = attention.attend
    monkeypatch.setattr(attention, "attend", lambda *x: calls.append(x[3]) or attend(*x))
    chats = write_chats(tmp_path / "chats.jsonl", [30, 30, 30, 70])
    sizes = {"hidden_size": 64, "head_dim": 16, "num_hidden_layers": 2, "initializer_range": 0.2}
    words = [*options(tmp_path, **sizes), *one_process.RAW, "--lora.rank=2", "--steps=1"]
    words += ["--train.batch=4", "--model.dtype=bfloat16"]
    one_process.train(tmp_path / "run", words)
    assert any(mask is not None for mask in calls)

    tokenizer = transformers.AutoTokenizer.from_pretrained(tmp_path / "model")
    model = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "model")
    row = tokenizer.apply_chat_template(
        chats, return_assistant_tokens_mask=True, padding=True, return_tensors="pt"
    )
    labels = row["input_ids"].masked_fill(row["assistant_masks"] == 0, -100)
    expected = model(row["input_ids"], row["attention_mask"], labels=labels).loss.item()
    assert losses(tmp_path / "run") == [pytest.approx(expected, abs=0.02)]


@pytest.mark.long
def test_a_resumed_run_is_exact_in_the_dtype_that_it_has_chosen(folder, tmp_path):
    line = f"finetune {folder / '256'} {folder / 'chats.jsonl'} --device=cpu --nproc=2 --threads=1"
    line += " --train.schedule=constant --train.warmup-steps=1 --train.examples=0"
    line += " --checkpoint.every=3 --export-to=none"
    forks.done(*line.split(), "--steps=6", "--out=whole", cwd=tmp_path)
    forks.done(*line.split(), "--steps=3", "--out=run", cwd=tmp_path)
    forks.done("finetune", "--resume=run", "--steps=6", cwd=tmp_path)
    assert losses(tmp_path / "run") == losses(tmp_path / "whole")
    dtype = one_process.summary_of(tmp_path / "run")["config"]["model"]["dtype"]
    assert dtype == products.find_fastest_dtype(torch.device("cpu"))

"""Stages that hold the per-layer embeddings of their own blocks."""

import json
import threading

import peft
import pytest
import torch
import transformers
from torch.nn import functional

import thinwire as tw
from tests.app.train_line import read_arguments
from tests.devices.common import losses, thinwire
from tests.models import todays
from tests.models.test_tables import TABLE, TOKENS, count_bytes, model_of
from thinwire.app.runs.metrics import read_metrics
from thinwire.app.tasks.pretrained.model import Pretrained
from thinwire.models.columns import whole_name
from thinwire.models.packing import to_tuple

pytestmark = pytest.mark.long
TARGETS = ["q_proj", "per_layer_model_projection", "per_layer_input_gate"]


def save_gemma3n(folder):
    config = transformers.Gemma3nTextConfig(
        vocab_size=512,
        vocab_size_per_layer_input=40,
        hidden_size=32,
        hidden_size_per_layer_input=8,  # The table is as wide as the embedding.
        intermediate_size=64,
        num_hidden_layers=4,
        layer_types=["sliding_attention", "full_attention"] * 2,
        activation_sparsity_pattern=[0.0] * 4,
        num_kv_shared_layers=0,
        num_attention_heads=2,
        num_key_value_heads=1,
        head_dim=16,
        laurel_rank=4,
        initializer_range=0.2,
    )
    torch.manual_seed(0)
    model = transformers.Gemma3nForCausalLM(config)
    for name, weight in model.named_parameters():
        if "correct_output_scale" in name:  # With its initial zeros, no block reads the table.
            weight.data.fill_(1)
    model.save_pretrained(folder)
    return str(folder)


@pytest.fixture(scope="module")
def gemma4(tmp_path_factory):
    return todays.save("gemma4-e4b", tmp_path_factory.mktemp("gemma4"))


def add_adapters(model):
    targets = rf"(?!.*vision).*\.({'|'.join(TARGETS)})"
    return peft.get_peft_model(model, peft.LoraConfig(r=2, target_modules=targets))


def run_stages(stages, x):
    """Return the logits, and the tensors that cross each cut."""
    crossings = [(x,)]
    for stage in stages:
        crossings.append(to_tuple(stage(*crossings[-1])))
    return crossings[-1][0], crossings[1:-1]


def loss_of(logits):
    return functional.cross_entropy(logits[:, :-1].flatten(0, 1), TOKENS[:, 1:].flatten())


def trainable(modules):
    return {n: p for module in modules for n, p in module.named_parameters() if p.requires_grad}


@pytest.mark.parametrize("family", ["gemma4", "gemma3n"])
def test_the_loss_and_the_gradients_are_those_of_peft(family, gemma4, tmp_path):
    folder = gemma4 if family == "gemma4" else save_gemma3n(tmp_path)
    balance = [2, 2, 1] if family == "gemma4" else [4, 2, 4]
    stages = tw.load(folder, [0, 1, 2], 3, prepare=add_adapters, balance=balance)
    whole = add_adapters(stages[0].whole_class.from_pretrained(folder)).get_base_model()
    ours = trainable(stages)
    for name, expected in trainable([whole]).items():
        ours[name].data.copy_(expected.data.normal_(0, 0.1))
    logits, crossings = run_stages(stages, TOKENS)
    losses = [loss_of(logits), loss_of(whole(input_ids=TOKENS).logits)]
    sum(losses).backward()
    torch.testing.assert_close(*losses)
    for name, expected in trainable([whole]).items():
        torch.testing.assert_close(ours[name].grad, expected.grad, atol=1e-5, rtol=1e-4)
    for _, embedding, ids in crossings:
        assert torch.equal(embedding, whole.get_input_embeddings()(TOKENS))
        assert torch.equal(ids, TOKENS)
    for name, weight in whole.named_parameters():
        if name.endswith(("tokens_per_layer.weight", "model_projection.base_layer.weight")):
            parts = [x for s in stages for n, x in s.named_parameters() if whole_name(n) == name]
            assert torch.equal(torch.cat(parts, dim=1 if "tokens" in name else 0), weight)


def test_later_stages_get_the_embedding_with_the_trained_rows_of_tokens(gemma4):
    results = []
    for count in (1, 2):
        model = model_of(gemma4, f"--pipeline.stages={count}", "--lora.tokens=26,27")
        stages = model.build_stages(range(count))
        (changes,) = {p for n, p in trainable(stages).items() if n.endswith("token_changes")}
        changes.data.copy_(torch.linspace(-1, 1, changes.numel()).view_as(changes))
        loss = loss_of(run_stages(stages, TOKENS)[0])
        results.append((loss, *torch.autograd.grad(loss, changes)))
    torch.testing.assert_close(*results, atol=1e-5, rtol=1e-4)


@pytest.mark.parametrize("dtype", ["nf4", "bfloat16"])
def test_a_run_sends_ids_and_holds_what_it_estimates(gemma4, dtype):
    model = model_of(gemma4, "--pipeline.stages=2", f"--model.dtype={dtype}")
    crossing, _ = model.meta_stage_io(1, 2, 1)
    assert [x[0, 0].numel() for x in crossing] == [128, 128, 1]
    assert [x.requires_grad for x in crossing] == [True, False, False]
    estimates = [model.estimate_weight_size([index])[0] for index in (0, 1)]
    held = [count_bytes([stage]) for stage in model.build_stages([0, 1])]
    assert estimates == pytest.approx(held, rel=0.01)


@pytest.mark.parametrize("code", ["raw", "int4"])
def test_token_ids_arrive_exactly_in_generation(gemma4, code):
    stages = tw.load(gemma4, [0, 1, 2], 3, prepare=add_adapters)
    links = tw.MemoryTransport(3)
    first, *others = (
        tw.TextGenerator(s.eval(), links.endpoint(s.stage_index), code) for s in stages
    )
    for stage in stages:
        stage.new_cache()  # Its trial runs the stage too.
    arrived = []
    table = stages[2].get_submodule("model.language_model.embed_tokens_per_layer")
    table.register_forward_hook(lambda layer, inputs, _: arrived.append(inputs[0][0, -1].item()))
    threads = [threading.Thread(target=other.serve, daemon=True) for other in others]
    for thread in threads:
        thread.start()
    prompt = torch.arange(300, 309)
    tokens = [token.id for token in first.tokens(prompt, 5)]
    first.close()
    for thread in threads:
        thread.join(60)
    assert {*arrived} == {308, *tokens[:-1]}
    if code == "raw":
        whole = stages[0].whole_class.from_pretrained(gemma4)
        expected = whole.generate(prompt[None], max_new_tokens=5, do_sample=False, eos_token_id=-1)
        assert tokens == expected[0, len(prompt) :].tolist()


@pytest.mark.parametrize("packs", [False, True])
def test_a_pipeline_of_flattened_texts_trains_and_answers_as_one_process(gemma4, packs, tmp_path):
    todays.write_chats(tmp_path / "chats.jsonl", count=12, system=60, longest=40)
    run = ["train", f"--model.path={gemma4}", "--data.path=chats.jsonl", "--data.validation=0.2"]
    run += ["--lora.rank=2", "--lora.targets=all-linear", "--train.lr=0.01", "--train.batch=4"]
    run += ["--train.steps=2", "--train.recompute", "--train.examples=1", "--data.loss=assistant"]
    run += ["--pipeline.microbatch-tokens=512", "--model.context=512", "--train.optimizer=sgd"]
    run += ["--device=cpu", f"--data.pack={str(packs).lower()}"]
    thinwire(*run, "--nproc=1", "--out=one", cwd=tmp_path)
    thinwire(*run, "--nproc=2", "--forward=raw", "--backward=raw", "--out=two", cwd=tmp_path)
    assert losses(tmp_path / "two") == pytest.approx(losses(tmp_path / "one"), abs=1e-4)
    norms = [read_metrics(tmp_path / name)[0]["grad_norm"] for name in ("one", "two")]
    assert norms[1] == pytest.approx(norms[0], rel=1e-5)
    summary = json.loads((tmp_path / "two" / "summary.json").read_text())
    assert packs or summary["prefix_saving"] > 0.3
    thinwire("export", "two", "--to=hf", "--out=merged", cwd=tmp_path)
    ask = ["apple bread", "--no-chat", "--tokens=6", "--temperature=0", "--json"]
    out, _ = thinwire("generate", "two", *ask, "--nproc=2", "--codec=raw", cwd=tmp_path)
    merged = transformers.AutoModelForImageTextToText.from_pretrained(tmp_path / "merged")
    tokenizer = todays.tokenizer_of("gemma4-e4b")
    prompt = tokenizer("apple bread", return_tensors="pt").input_ids
    expected = merged.generate(prompt, max_new_tokens=6, do_sample=False)[0, prompt.shape[1] :]
    assert json.loads(out)["text"] == tokenizer.decode(expected, skip_special_tokens=True)


def test_a_trained_table_stays_whole_on_the_first_stage(gemma4):
    words = [f"--model.path={gemma4}", "--model.kind=causal-lm", "--pipeline.stages=2"]
    first, last = Pretrained(read_arguments(words), 8, ()).stages
    assert first.named_tensors()[TABLE].shape == (512, 540)
    _, crossing = first.arguments(TOKENS)
    assert [x.shape[2:] for x in crossing] == [(128,), (540,), (540,)]  # Four would be an image.
    assert TABLE not in map(whole_name, last.named_tensors())

"""Preference training over compressed links. ``tests/parity_dpo.py`` compares it with TRL."""

import contextlib
import json
import math
import random
import re
import shutil
from pathlib import Path

import peft
import pytest
import torch
import transformers
from torch.nn import functional

import thinwire as tw
from tests.app import pooled_runs as runs
from tests.models import saved
from thinwire.app.export.export import export_run
from thinwire.app.planning.resolve.budgets import default_schemes
from thinwire.app.runs.inference_settings import load_to_evaluate
from thinwire.app.tasks.base import IGNORED
from thinwire.app.tasks.pretrained.preferences.loss import PreferenceLoss
from thinwire.app.tasks.pretrained.preferences.reference import choose_difference_scheme
from thinwire.app.tasks.pretrained.preferences.samples import PreferenceSamples
from thinwire.app.tasks.pretrained.token_lists import Tokens
from thinwire.pipeline.single_process import process_group

PAIRS = 6
CONTEXT = 24  # which truncates some answers


def write_pairs(path, count=PAIRS, longest=20):
    draw = random.Random(0)

    def message(role, most):
        words = draw.choices(saved.WORDS, k=draw.randint(2, most))
        return [{"role": role, "content": " ".join(words)}]

    with path.open("w") as file:
        for _ in range(count):
            answers = {side: message("assistant", longest) for side in ("chosen", "rejected")}
            print(json.dumps({"prompt": message("user", 12), **answers}), file=file)
    return path


def options_of(folder, count=16, longest=20, **sizes):
    base = saved.save(folder / "base", **sizes)
    pairs = write_pairs(folder / "pairs.jsonl", count, longest)
    return [
        *(f"--model.path={base}", f"--data.path={pairs}", "--dpo", "--link.rate=none"),
        *("--train.batch=4", "--train.lr=3e-3", "--data.validation=0.25"),
    ]


def train_in_process(options, run):
    with process_group():
        words = [*options, "--link.transport=memory"]
        assert runs.run(0, 1, words, str(run)).how == "complete"
    return json.loads((run / "summary.json").read_text())


def steps_of(run):
    return [record for record in runs.records(run, "pairs_per_s") if "loss" in record]


@pytest.mark.parametrize(
    ("shares", "inputs", "target", "lengths"),
    [
        (False, [1, 2, 3, 4, 1, 2, 3], [0, 0, 4, 5, 0, 0, 6], [4, 3]),
        (True, [1, 2, 3, 4, 3], [0, 0, 4, 5, 6], [4, -2, 1]),
    ],
)
def test_a_pair_is_one_row(shares, inputs, target, lengths):
    ids = torch.tensor([1, 2, 3, 4, 5, 1, 2, 3, 6])
    tokens = Tokens(ids, torch.tensor([0, 5, 9]), ids > 3)
    samples = PreferenceSamples(tokens, torch.tensor([2]), 8, 0, None, shares)
    batch = samples.get_batch(torch.tensor([0]))
    padding = [0] * (16 - len(inputs))
    assert batch.inputs.tolist() == [inputs + padding]
    assert batch.target.masked_fill(batch.target == IGNORED, 0).tolist() == [target + padding]
    assert batch.lengths.tolist() == [lengths]


@pytest.mark.parametrize("loss_type", ["sigmoid", "sigmoid_norm", "hinge", "ipo"])
def test_the_loss_of_a_padded_pair_is_that_of_its_paper(loss_type):
    ids = torch.tensor([1, 2, 3, 4, 5, 1, 2, 3, 6])
    tokens = Tokens(ids, torch.tensor([0, 5, 9]), ids > 3)
    samples = PreferenceSamples(tokens, torch.tensor([2]), 8, 0, shares_prompts=True)
    batch = samples.pad_batch(samples.get_batch(torch.tensor([0])), 2)
    logits = torch.randn(4, 16, 7, generator=torch.Generator().manual_seed(0))
    ratios = logits[0].log_softmax(1) - logits[2].log_softmax(1)
    chosen = ratios[2, 4] + ratios[3, 5]
    rejected = ratios[4, 6]
    beta = 0.2
    expected = {
        "sigmoid": -functional.logsigmoid(beta * (chosen - rejected)),
        "sigmoid_norm": -functional.logsigmoid(beta * (chosen / 2 - rejected)),
        "hinge": torch.relu(1 - beta * (chosen - rejected)),
        "ipo": (chosen / 2 - rejected - 1 / (2 * beta)) ** 2,
    }
    objective = PreferenceLoss(beta, loss_type, contextlib.nullcontext)
    loss, _ = objective.sum_loss(logits, batch.target, batch.extras)
    torch.testing.assert_close(loss / objective.tokens(batch.target), expected[loss_type])


def score_answers(model, tokenizer, pairs):
    """Return the log-probabilities of the chosen and of the rejected answers, [2, pairs]."""
    scores = []
    for side in ("chosen", "rejected"):
        for pair in pairs:
            start = len(tokenizer.encode(pair["prompt"]))
            ids = torch.tensor(tokenizer.encode(pair["prompt"] + pair[side] + tokenizer.eos_token))
            logits = model(ids[None]).logits[0, start - 1 : -1]
            scores.append(-functional.cross_entropy(logits, ids[start:], reduction="sum"))
    return torch.stack(scores).view(2, -1)


def test_two_stages_continue_an_adapter_with_the_steps_of_peft_and_torch(tmp_path):
    pairs = [
        {"prompt": "one two three", "chosen": " red is warm", "rejected": " blue"},
        {"prompt": "old new", "chosen": " cold", "rejected": " green are two"},
    ]
    (tmp_path / "pairs.jsonl").write_text("\n".join(map(json.dumps, pairs)))
    base = saved.save(tmp_path / "base", num_hidden_layers=2, initializer_range=0.2)
    lora = peft.LoraConfig(
        r=2, target_modules=["v_proj"], lora_dropout=0.5, init_lora_weights=False
    )
    torch.manual_seed(0)
    model = peft.get_peft_model(transformers.LlamaForCausalLM.from_pretrained(base), lora).eval()
    model.save_pretrained(tmp_path / "adapter")
    options = [
        *(f"--model.path={base}", f"--lora.adapter={tmp_path}/adapter", "--dpo", "--steps=2"),
        *(f"--data.path={tmp_path}/pairs.jsonl", "--data.validation=0", "--data.loss=completion"),
        *("--pipeline.stages=2", "--forward=raw", "--backward=raw", "--link.rate=none"),
        *("--train.optimizer=sgd(momentum=0)", "--train.lr=0.1", "--train.weight-decay=0"),
        *("--train.schedule=constant", "--train.clip=0", "--train.batch=2", "--train.beta=0.3"),
    ]
    train_in_process(options, tmp_path / "run")
    first, second = steps_of(tmp_path / "run")

    tokenizer = saved.tokenizer()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    reference = score_answers(model, tokenizer, pairs).detach()
    for step in (first, second):  # Only in the second does the policy differ from the reference.
        chosen, rejected = 0.3 * (score_answers(model, tokenizer, pairs) - reference)
        loss = -functional.logsigmoid(chosen - rejected).mean()
        found = step["loss"], step["rewards/chosen"], step["rewards/rejected"]
        expected = loss.item(), chosen.mean().item(), rejected.mean().item()
        assert found == pytest.approx(expected, abs=1e-5)
        assert step["rewards/accuracies"] == (chosen > rejected).float().mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()


@pytest.mark.parametrize(
    ("forward", "expected"),
    [
        (default_schemes(1, caches=False, trains_all=False)[0], "entropy:1.4"),
        (default_schemes(1, caches=True, trains_all=False)[0], "entropy:1.4"),
        (default_schemes(4, caches=False, trains_all=False)[0], "entropy:2.4"),
        ("int8", "entropy:6"),
        ("bf16", "bf16"),
        ("raw", "raw"),
    ],
)
def test_the_bits_of_the_difference_follow_those_of_the_link(forward, expected):
    assert choose_difference_scheme(None, tw.scheme(forward)) == tw.scheme(expected)


def test_the_default_plan_begins_at_ln_2_within_its_bits(tmp_path):
    sizes = {"hidden_size": 256, "num_hidden_layers": 2, "max_position_embeddings": 256}
    options = options_of(tmp_path, longest=200, **sizes)
    options += ["--lora.rank=4", "--pipeline.stages=2", "--train.epochs=1"]
    summary = train_in_process(options, tmp_path / "run")
    first, second, _ = steps_of(tmp_path / "run")
    assert first["loss"] == pytest.approx(math.log(2), abs=1e-7)
    assert first["rewards/margins"] == 0 != second["rewards/margins"]
    links = {link["direction"]: link for link in summary["links"]}
    values = links["backward"]["values"]  # of one pass
    assert links["forward"]["values"] == 2 * values
    assert 8 * links["forward"]["payload_bytes"] / values <= 4.6
    assert 8 * links["backward"]["payload_bytes"] / values <= 2


@pytest.mark.long
@pytest.mark.parametrize(
    "layout",
    [
        ["--nproc=2"],
        ["--nproc=2", "--model.dtype=nf4"],
        ["--nproc=2", "--parallel.data=2"],
        ["--nproc=2", "--forward=off", "--backward=off", "--pipeline.microbatches=2"],
    ],
    ids=" ".join,
)
def test_a_continued_adapter_resumes_to_the_bit_without_its_files(layout, tmp_path, pool):
    options = options_of(tmp_path, count=18, hidden_size=64)
    supervised = [word for word in options if word != "--dpo"]
    supervised += ["--lora.rank=4", "--lora.tokens=5,6", "--steps=2", "--pipeline.stages=1"]
    train_in_process(supervised, tmp_path / "first")
    adapter = tmp_path / "adapter"
    assert (
        export_run(load_to_evaluate(tmp_path / "first", {}), tmp_path / "first", "adapter", adapter)
        == 0
    )
    options += [f"--lora.adapter={adapter}", "--train.epochs=2", "--checkpoint.every=3", *layout]

    def run(name, resumed=False, crash_after=None):
        words = [] if resumed else options
        ending = runs.Ending(crash_after=crash_after)
        return pool.run(runs.run, words, str(tmp_path / name), resumed, ending)[0].how

    assert run("whole") == "complete"
    assert run("killed", crash_after=4) == "crashed"
    shutil.rmtree(adapter)
    assert run("killed", resumed=True) == "complete"
    assert steps_of(tmp_path / "whole")[0]["loss"] == pytest.approx(math.log(2), abs=1e-7)
    assert steps_of(tmp_path / "killed") == steps_of(tmp_path / "whole")
    assert runs.saved(tmp_path / "killed") == runs.saved(tmp_path / "whole")


@pytest.mark.long
def test_replicas_and_frozen_stages_take_the_steps_of_one_stage(tmp_path, pool):
    options = options_of(tmp_path, count=18)  # The last step has one pair for two replicas.
    options += [
        "--lora.rank=4",
        "--train.frozen=1",
        "--train.epochs=2",
        "--parallel.shards=shuffled",
    ]
    train_in_process([*options, "--pipeline.stages=1"], tmp_path / "one")
    replicated = [*options, "--nproc=2", "--parallel.data=2", "--gradients=raw"]
    assert pool.run(runs.run, replicated, str(tmp_path / "replicas"))[0].how == "complete"
    split = [*options, "--pipeline.cuts=1", "--forward=delta(raw,first=raw)", "--backward=raw"]
    summary = train_in_process(split, tmp_path / "split")
    assert summary["links"][0]["rested"] > 0
    # A skipped stage's outputs are read from references in half precision.
    for name, error in (("replicas", 1e-4), ("split", 2e-3)):
        for step, expected in zip(
            steps_of(tmp_path / name), steps_of(tmp_path / "one"), strict=True
        ):
            for key in ("loss", "grad_norm", "rewards/chosen", "entropy", "pairs"):
                assert step[key] == pytest.approx(expected[key], abs=error), (name, key)


def test_the_engine_and_the_reports_know_nothing_of_preferences():
    package = Path(tw.__file__).parent
    folders = [package / name for name in ("pipeline", "app/launch", "app/train/report")]
    assert all(folder.is_dir() for folder in folders)
    files = [file for folder in folders for file in folder.rglob("*.py")]
    for file in files:
        # The lists of JSON keys, from which the manual is generated, describe those of DPO too.
        text = re.sub(r'^    Keys:\n.*?"""', "", file.read_text(), flags=re.M | re.S)
        assert not re.search(r"\bdpo\b|\bpreference|rewards/", text, re.IGNORECASE), file

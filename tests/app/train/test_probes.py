"""A run's KL divergences are those that torch finds, and its links hold their bound."""

import collections
import json
import re
import time

import pytest
import torch
import transformers

import thinwire as tw
from tests import forks
from tests.app import one_process
from tests.app.tasks.pretrained.finetuning import chat, summary_of, write_rows
from tests.app.tasks.pretrained.test_preferences import options_of
from tests.app.tasks.pretrained.test_prefixes import losses, options, write_chats
from tests.models import todays
from thinwire.app.runs.metrics import read_metrics
from thinwire.app.train import base_probe, probe
from thinwire.app.train.link_harm import LinkHarm
from thinwire.app.train.link_probes import list_probed_steps
from thinwire.app.train.probe import Probe
from thinwire.models.block_order import RecordedStage
from thinwire.pipeline.link import LinkReceiver

TINY_BOUND = "--plan.max-kl=1e-12"


def tokenize(tokenizer, messages):
    """Return the inputs of a chat, and the position that predicts its first answer token."""
    named = {"enable_thinking": False, "return_dict": False}
    prompt = tokenizer.apply_chat_template(messages[:-1], add_generation_prompt=True, **named)
    return torch.tensor([tokenizer.apply_chat_template(messages, **named)[:-1]]), len(prompt) - 1


def divergences(exact, other):
    """Return the KL divergence at each position of two tensors of logits."""
    both = [x[0].double().log_softmax(-1) for x in (other, exact)]
    return torch.nn.functional.kl_div(*both, reduction="none", log_target=True).sum(-1)


def probes_of(run):
    return {record["step"]: record["probe"] for record in read_metrics(run) if "probe" in record}


@pytest.mark.long
@pytest.mark.parametrize("family", ["qwen3", "qwen3.5-moe", "gpt-oss", "gemma4-e4b", "nemotron-h"])
def test_two_processes_find_the_cost_of_the_base_over_compressed_links(family, tmp_path):
    base = todays.save(family, tmp_path / "base")
    words = todays.WORDS * 2
    chats = [chat(" ".join(words[k : k + 5]), " ".join(words[k : 2 * k + 9])) for k in range(40)]
    write_rows(tmp_path / "chats.jsonl", [{"messages": messages} for messages in chats])
    line = "finetune base chats.jsonl --nproc=2 --parallel.pipeline=2 --model.dtype=nf4 --steps=1"
    line += " --link.rate=none --train.examples=0 --data.validation=0 --device=cpu --out=run"
    done = forks.done(*line.split(), "--verbose", cwd=tmp_path)
    found = summary_of(tmp_path / "run")["base_divergence"]
    assert 300 < found["tokens"] < 560  # The long prompts of gpt-oss reach 4,000 positions first.
    assert re.search(r"KL divergence for a token: links .*, nf4 weights ", done.stdout)
    assert "KL divergence, nf4 weights" in (tmp_path / "run/report.html").read_text()

    tokenizer = transformers.AutoTokenizer.from_pretrained(base)
    original = transformers.AutoModelForCausalLM.from_pretrained(base).eval()
    held = tw.load(base, 0, 1, dtype="nf4").eval()
    expected = []
    for index in found["samples"]:
        ids, first = tokenize(tokenizer, chats[index])
        with torch.no_grad():
            expected.append(divergences(original(input_ids=ids).logits, held(ids))[first:])
    assert found["kl"] == pytest.approx(torch.cat(expected).mean().item(), rel=0.15)


@pytest.fixture
def words(tmp_path):
    """The options of a run of 4 steps an epoch, whose chats share no prefix."""
    write_chats(tmp_path / "chats.jsonl", range(1, 17))
    words = options(tmp_path, hidden_size=64, num_hidden_layers=2, initializer_range=0.2)
    return [*words, "--lora.rank=2", "--train.batch=4", "--train.lr=1e-2"]


@pytest.mark.long_except("default-10")
@pytest.mark.parametrize(
    ("forward", "steps"), [("default", 10), ("default", 3), ("delta(int2,first=int3)", 10)]
)
def test_a_probe_finds_the_harm_of_what_a_step_has_sent(
    forward, steps, words, tmp_path, monkeypatch
):
    received = {}  # the last values of each sample
    receive = LinkReceiver.receive

    def record(link, microbatch, wanted=True):
        tensors = receive(link, microbatch, wanted)
        if link.plan.train and link.tensor_kind == "activation":
            rows = tensors[0].detach().clone()
            received.update(zip(link.plan.microbatches[microbatch].keys, rows, strict=True))
        return tensors

    monkeypatch.setattr(LinkReceiver, "receive", record)
    words += [f"--forward={forward}", f"--steps={steps}", "--train.lr=1e-12"]
    assert one_process.train(tmp_path / "run", words).how == "complete"
    found = probes_of(tmp_path / "run")[steps]

    tokenizer = transformers.AutoTokenizer.from_pretrained(tmp_path / "model")
    model = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "model")
    lines = (tmp_path / "chats.jsonl").read_text().splitlines()
    expected = []
    for index in found["samples"]:
        messages = json.loads(lines[index])["messages"]
        row = tokenizer.apply_chat_template(messages, return_assistant_tokens_mask=True)
        ids = torch.tensor([row["input_ids"][:-1]])
        is_answer = torch.tensor(row["assistant_masks"][1:]).bool()
        sent = received[index][None, : ids.shape[1]]
        with torch.no_grad():
            exact = model(input_ids=ids).logits
            with model.model.layers[0].register_forward_hook(lambda *_, sent=sent: sent):
                expected.append(divergences(exact, model(input_ids=ids).logits)[is_answer])
    assert found["tokens"] == len(torch.cat(expected))
    assert found["kl"] == pytest.approx(torch.cat(expected).mean().item(), rel=0.2)
    assert summary_of(tmp_path / "run")["link_divergence"]["kl"] == pytest.approx(found["kl"])


@pytest.mark.long
def test_a_run_adds_bits_says_that_they_fall_short_and_resumes_to_the_bit(words, tmp_path):
    words += ["--steps=24", TINY_BOUND]
    shown = one_process.train(tmp_path / "whole", words).shown
    assert re.search("step 10: .* activations get 2 bits more than their budget", shown)
    assert "warning: with 2 bits more, which is the most" in shown
    whole = summary_of(tmp_path / "whole")
    assert whole["links"][0]["codec"].startswith("delta(entropy:3.4,first=entropy:5.2,")
    assert whole["config"]["plan"]["forward"].startswith("delta(entropy:1.4,")
    assert one_process.train(tmp_path / "parts", words, stop_at=13).how == "stopped"
    assert "scratch" not in one_process.train(tmp_path / "parts", [], resumed=True).shown
    assert losses(tmp_path / "parts") == losses(tmp_path / "whole")
    parts = summary_of(tmp_path / "parts")
    assert parts["link_divergence"] == whole["link_divergence"]
    assert parts["bits_per_value"] == whole["bits_per_value"]


@pytest.mark.long
def test_eval_takes_the_bits_with_which_the_run_has_ended(words, tmp_path):
    one_process.train(tmp_path / "run", [*words, "--steps=12", "--data.validation=0.3", TINY_BOUND])
    document, shown = one_process.evaluate(tmp_path / "run", "--codec=as-trained")
    assert "predictions" not in shown
    expected = summary_of(tmp_path / "run")["val_loss_codec"]
    assert document["scores"][0]["loss"] == pytest.approx(expected, abs=1e-6)


@pytest.mark.long
@pytest.mark.parametrize(
    "more",
    [
        "--forward=predicted(entropy:3.2,by=token,weighted)",
        "--forward=int2:round=stochastic --model.dtype=int8 --train.measure-every=10",
        "--plan.max-kl=none --lora.dropout=0.2",
        "--plan.max-kl=none --pipeline.microbatches=2",
        "--forward=delta(int2) --train.frozen=1",
    ],
)
def test_probes_that_only_measure_change_no_loss(more, words, tmp_path):
    words += ["--steps=14", *more.split()]
    one_process.train(tmp_path / "on", words)
    off = ["--train.probe-links=false", "--train.probe-base=false"]
    one_process.train(tmp_path / "off", [*words, *off])
    assert losses(tmp_path / "on") == losses(tmp_path / "off")
    assert summary_of(tmp_path / "on")["link_divergence"]["kl"] > 0
    assert not {"link_divergence", "base_divergence"} & summary_of(tmp_path / "off").keys()
    assert any(record.get("fidelity") for record in read_metrics(tmp_path / "on"))


@pytest.mark.long
def test_a_run_that_was_stored_without_a_bound_is_only_measured(words, tmp_path):
    words += ["--steps=14", "--model.dtype=nf4"]
    one_process.train(tmp_path / "whole", [*words, "--plan.max-kl=none"])
    assert "nf4 weights cost" in one_process.train(tmp_path / "run", words, stop_at=3).shown
    settings = tmp_path / "run/config.toml"
    settings.write_text(settings.read_text().replace("max_kl = 0.005", 'max_kl = "none"'))
    shown = one_process.train(tmp_path / "run", [], resumed=True).shown
    assert "nf4 weights cost" not in shown
    assert losses(tmp_path / "run") == losses(tmp_path / "whole")
    summary = summary_of(tmp_path / "run")
    assert summary["link_divergence"]["kl"] > 0.005
    assert summary["base_divergence"] == summary_of(tmp_path / "whole")["base_divergence"]


@pytest.mark.long
def test_pairs_and_transposed_layers_are_probed(tmp_path):
    words = [*options_of(tmp_path, name="GPT2LMHeadModel"), "--lora.rank=2", "--model.dtype=int8"]
    words += ["--steps=12", "--link.transport=memory", "--pipeline.stages=2", TINY_BOUND]
    assert one_process.train(tmp_path / "run", words).how == "complete"
    summary = summary_of(tmp_path / "run")
    assert 0 < summary["base_divergence"]["kl"] < 1e-4
    assert summary["link_divergence"]["most_added_bits"] == 2


@pytest.mark.long
def test_probes_add_under_two_percent_to_the_bytes_of_200_steps(tmp_path):
    write_chats(tmp_path / "chats.jsonl", [20] * 64, rest=40)
    words = options(tmp_path, hidden_size=128, num_hidden_layers=2)
    words += ["--lora.rank=2", "--steps=200", "--model.dtype=nf4", "--plan.max-kl=none"]
    one_process.train(tmp_path / "run", words)
    traffic = summary_of(tmp_path / "run")["traffic"]
    (probed,) = (kind["sent_bytes"] for kind in traffic["kinds"] if kind["kind"] == "validation")
    assert probed < 0.02 * (traffic["sent_bytes"] - probed)


def test_each_bit_is_taken_to_divide_the_harm_by_four():
    harm = LinkHarm()
    chosen = []
    # The harms at the default budget. A probe sees less of them if bits have been added.
    for at_default in (0.004, 0.02, 0.018, 0.3, 0.3, 0.016, 0.001):
        harm.add_probe(at_default / 4**harm.added_bits, 500, visit=0)
        harm.choose_bits(0.005, 2.0)
        chosen.append((harm.added_bits, harm.is_short))
    assert chosen == [(0, 0), (1, 0), (1, 0), (2, 0), (2, 1), (1, 0), (0, 0)]


def test_small_probes_are_averaged_unless_the_visit_has_changed():
    harm = LinkHarm()
    harm.add_probe(0.002, 60, visit=0)
    harm.add_probe(0.010, 20, visit=0)
    assert harm.estimate == pytest.approx(0.004)
    harm.add_probe(0.007, 20, visit=1)
    assert harm.estimate == pytest.approx(0.007)


@pytest.mark.parametrize(
    ("steps", "batch", "expected"),
    [
        (2, 16, [2]),
        (72, 16, range(10, 73, 12)),
        (200, 1, [100]),
        (1000, 16, range(25, 1000, 50)),
    ],
)
def test_probes_are_spread_over_a_run(steps, batch, expected):
    assert [*list_probed_steps(steps, batch)] == [*expected]


@pytest.mark.parametrize(
    ("size", "count"), [((100, 60), 9), ((1000, 10), 4), ((9000, 10), 1), ((900, 800), 1)]
)
def test_a_probe_takes_500_tokens_within_4000_positions_or_one_chat(size, count):
    assert len(probe.choose_probed([size] * 100)) == count


def test_a_probe_passes_over_chats_that_are_too_long_or_have_no_answer():
    assert probe.choose_probed([(50, 0), (20, 4), (4500, 900), (30, 9)]) == [1, 3]


@pytest.mark.long
def test_the_cost_of_the_base_does_not_depend_on_a_coarse_codec(words, tmp_path):
    words += ["--steps=1", "--model.dtype=int6"]
    one_process.train(tmp_path / "raw", [*words, "--forward=raw"])
    one_process.train(tmp_path / "topk", [*words, "--forward=topk:0.05"])
    raw, coarse = (summary_of(tmp_path / run)["base_divergence"] for run in ("raw", "topk"))
    assert coarse == raw


def test_the_time_of_a_probe_is_recorded_apart_from_that_of_its_step(words, tmp_path, monkeypatch):
    hours = []  # that the clock has jumped
    clock = time.perf_counter
    monkeypatch.setattr(time, "perf_counter", lambda: clock() + 3600 * sum(hours))
    finish = Probe.finish
    monkeypatch.setattr(Probe, "finish", lambda probe: (finish(probe), hours.append(1)))
    one_process.train(tmp_path / "run", [*words, "--forward=int4", "--steps=1"])
    (step,) = [record for record in read_metrics(tmp_path / "run") if "step_ms" in record]
    assert step["timers_ms"].pop("probe") > 3600e3
    assert max(step["step_ms"], *step["timers_ms"].values()) < 3600e3


@pytest.mark.long
@pytest.mark.parametrize(
    "family", ["qwen3", "qwen3.5-moe", "gpt-oss", "gemma4", "gemma4-e4b", "nemotron-h"]
)
def test_the_probe_of_the_base_reads_each_weight_once(family, tmp_path, monkeypatch):
    base = todays.save(family, tmp_path / "base")
    todays.write_chats(tmp_path / "chats.jsonl", 6, longest=30)
    words = [f"--model.path={base}", f"--data.path={tmp_path}/chats.jsonl", "--data.validation=0"]
    words += ["--model.dtype=nf4", "--lora.rank=2", "--steps=1", "--train.batch=4"]
    words += ["--data.pack=false", "--data.loss=assistant"]
    words += ["--link.transport=memory", "--pipeline.stages=2", "--pipeline.microbatches=2"]
    reads = collections.Counter()

    def compare(run, originals):
        read = originals._stored.read
        originals._stored.read = lambda names: reads.update(names) or read(names)
        return compare_with_originals(run, originals)

    compare_with_originals = base_probe._compare_with_originals
    monkeypatch.setattr(base_probe, "_compare_with_originals", compare)
    one_process.train(tmp_path / "once", words)
    # Blocks that share their keys fail the trial, so their stage reads for each micro-batch.
    assert set(reads.values()) == ({1, 4} if family == "gemma4-e4b" else {1})
    monkeypatch.setattr(RecordedStage, "compute_ahead", lambda *_, **__: None)
    reads.clear()
    one_process.train(tmp_path / "often", words)
    assert min(reads.values()) > 1
    once, often = (summary_of(tmp_path / run)["base_divergence"] for run in ("once", "often"))
    assert once == often

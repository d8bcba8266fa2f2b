"""The commands on an accelerator, in two processes: each run ends at the loss of the CPU's."""

import json
import os
import re
import signal
import subprocess
import sys
import time

import pytest
import torch
from safetensors.torch import load_file

from tests.app.generate import test_chat
from tests.app.generate.test_serve import Endpoint
from tests.app.launch import test_finetune
from tests.app.pooled_runs import TINY, text_in
from tests.app.tasks.pretrained import test_prefixes, test_seq2seq
from tests.app.train.distributed.test_pretrained import options as llama_on_chats
from tests.app.train.test_bad_steps import assert_skips_the_poison, poisoned
from tests.chaos import KEY, Cluster
from tests.devices.common import (
    CLOSE,
    DEVICES,
    KIND,
    document,
    losses,
    on_an_accelerator,
    on_cuda,
    simulated,
    started,
    thinwire,
)
from tests.forks import with_device
from tests.images import idx_in
from tests.models import saved
from tests.ports import reserve_port
from thinwire.app.runs.metrics import read_metrics
from thinwire.utils import devices

pytestmark = [*on_an_accelerator, pytest.mark.timeout(400)]

REPLICAS = ["--nproc=2", "--parallel.data=2", "--pipeline.microbatches=2"]
LOCAL_STEPS = [*REPLICAS, "--parallel.sync-every=4"]
#: These run on each device.
USUAL = {
    "one epoch": ["--train.epochs=1"],
    "three epochs": ["--train.measure-every=2"],
    "replicas": REPLICAS,
    "local steps": LOCAL_STEPS,
    "off": ["--forward=off", "--backward=off"],
}
#: These run on the last one.
OTHERS = {
    "tied weights": ["--model.tied", "--pipeline.schedule=1F1B"],
    "a V": ["--model.tied", "--pipeline.schedule=V1F1B"],
    "a split backward pass": ["--pipeline.schedule=ZBV"],
    "a frozen stage": ["--train.frozen=2"],
    "one process": ["--parallel.inprocess"],
    "predicted gradients": ["--backward=predicted(int4,by=target+activation)"],
    "a shared mask": ["--forward=topk:0.3", "--backward=topk:0.3,mask=shared"],
    "references on disk": ["--ref.budget=60kb", "--checkpoint.every=5"],
    "overlapping local steps": [*LOCAL_STEPS, "--parallel.overlap=1", "--parallel.fragments=2"],
    "low rank": [*REPLICAS, "--gradients=powersgd:2"],
    "gossip": [*REPLICAS, "--gradients=choco(int4)"],
    "one-bit Adam": [*REPLICAS, "--train.optimizer=onebit-adam(warmup=4)"],
    "HALP": ["--train.optimizer=halp", "--train.clip=0", "--train.epochs=1"],
    "tensor parallelism": ["--nproc=2", "--parallel.tensor=2"],
}


def gpt(folder, *words):
    return [*TINY, f"--data.path={text_in(folder)}", *words]


def beside_the_cpu(folder, words, device):
    """Train on the CPU and on ``device``, compare all losses, and return what the latter shows."""
    thinwire("train", *words, "--device=cpu", "--out=cpu", cwd=folder)
    out, err = thinwire("train", *words, f"--device={device}", "--out=there", cwd=folder)
    assert re.search(rf" {device}(:\d)? in float", out)  # Each rank's line has its device.
    assert losses(folder / "there") == pytest.approx(losses(folder / "cpu"), abs=CLOSE)
    return out + err


@pytest.mark.parametrize(
    ("case", "device"),
    [*((c, d) for c in USUAL for d in DEVICES), *((c, DEVICES[-1]) for c in OTHERS)],
)
def test_a_run_has_the_losses_of_the_cpu(case, device, tmp_path):
    shown = beside_the_cpu(tmp_path, gpt(tmp_path, *(USUAL | OTHERS)[case]), device)
    assert bool(re.search("edge 0 is (sent raw instead of off|off: NCCL)", shown)) == (
        case == "off"
    )


def test_the_first_command_of_the_readme_runs_as_users_start_it(tmp_path):
    words = ["train", "--quick", "--train.steps=3", "--device=auto", "--out=run"]
    done = subprocess.run(
        [sys.executable, "-m", "thinwire", *words],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=300,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert re.search(rf" {KIND}(:\d)? in \w+, layers", done.stdout)
    assert losses(tmp_path / "run")[-1] < losses(tmp_path / "run")[0]


@simulated
@on_cuda
def test_finetune_on_two_machines_runs_as_users_start_it(tmp_path):
    with Cluster(tmp_path) as cluster:
        test_finetune.prepare(cluster, longest=200, hidden_size=64, intermediate_size=256)
        (tmp_path / "second").mkdir()
        address = f"127.0.0.1:{cluster.port}"
        lines = {"first": [*test_finetune.FINETUNE, f"--address={address}"]}
        lines["second"] = ["join", address]
        machines = []
        for folder, words in lines.items():
            process = subprocess.Popen(
                [sys.executable, "-m", "thinwire", *words],
                cwd=tmp_path / folder,
                env=os.environ | with_device(KIND) | {"THINWIRE_KEY": KEY},
            )
            machines.append(cluster.enter_context(process))
            cluster.callback(process.kill)
        assert [process.wait(300) for process in machines] == [0, 0]
    test_finetune.assert_peft_reads_the_trained_model(cluster.run)


def test_the_default_is_the_cpu_and_one_line_names_the_accelerator(tmp_path):
    out, err = thinwire("train", *gpt(tmp_path, "--train.steps=1"), cwd=tmp_path)
    assert " cpu, layer" in out
    assert err.count(f"--device {KIND} would use its accelerator") == 1


def test_a_device_that_is_not_there_is_one_line(tmp_path):
    _, err = thinwire("train", "--quick", f"--device={KIND}:7", cwd=tmp_path, code=2)
    assert err.startswith(f"thinwire: error: --device {KIND}:7: this machine has only {KIND}:0")
    assert len(err.splitlines()) == 1


@pytest.mark.parametrize(
    "words",
    [
        ["--forward=delta(int4)", "--model.dropout=0.1"],
        ["--forward=predicted(tile,by=token+previous)"],
        [*LOCAL_STEPS, "--parallel.overlap=1"],
        pytest.param(["--forward=delta(int4)", "--pipeline.coding=device"], marks=on_cuda),
    ],
    ids=" ".join,
)
def test_a_stopped_run_resumes_as_if_nothing_had_happened(words, tmp_path):
    words = gpt(tmp_path, *words, "--train.steps=40", f"--device={DEVICES[-1]}")
    thinwire("train", *words, "--out=whole", cwd=tmp_path)
    with started("train", *words, "--out=parts", cwd=tmp_path) as first:
        while first.poll() is None and len(read_metrics(tmp_path / "parts")) < 6:
            time.sleep(0.01)
        first.send_signal(signal.SIGINT)
        assert first.wait(100) == 130, first.communicate()
    out, _ = thinwire("train", "--resume=parts", cwd=tmp_path)
    assert "dropped" not in out
    assert losses(tmp_path / "parts") == pytest.approx(losses(tmp_path / "whole"), abs=CLOSE)


def used(folder, run, device, prompt):
    """Return what ``eval`` and ``generate`` give for a run."""
    scores = document("eval", run, "--nproc=2", f"--device={device}", cwd=folder)["scores"]
    text = document("generate", run, prompt, "--tokens=6", f"--device={device}", cwd=folder)["text"]
    return [score["loss"] for score in scores], text


def assert_used_alike(folder, device, prompt):
    scores, text = used(folder, "there", device, prompt)
    expected_scores, expected_text = used(folder, "cpu", "cpu", prompt)
    assert scores == pytest.approx(expected_scores, abs=CLOSE)
    assert text == expected_text


def assert_exported_alike(folder):
    for run in ("cpu", "there"):
        thinwire("export", run, f"--out={run}-model", cwd=folder)
    found, expected = (load_file(folder / f"{r}-model/model.safetensors") for r in ("there", "cpu"))
    torch.testing.assert_close(found, expected, atol=10 * CLOSE, rtol=0)


def test_a_run_with_predictions_is_evaluated_continued_and_exported(tmp_path):
    beside_the_cpu(tmp_path, gpt(tmp_path, "--train.epochs=1"), DEVICES[-1])
    assert_used_alike(tmp_path, DEVICES[-1], "mak")
    assert_exported_alike(tmp_path)


def test_runs_that_share_a_quantized_base_have_the_scores_that_they_get_alone(tmp_path):
    device = f"--device={DEVICES[-1]}"
    words = llama_on_chats(tmp_path, "--model.dtype=nf4", "--train.steps=2", device)
    for rank in (2, 4):
        thinwire("train", *words, f"--lora.rank={rank}", f"--out=rank{rank}", cwd=tmp_path)
    _, second = document("eval", "rank2", "rank4", device, cwd=tmp_path)["runs"]
    assert second["scores"] == document("eval", "rank4", device, cwd=tmp_path)["scores"]


def test_a_server_gives_the_answers_of_transformers(tmp_path):
    test_chat.prepare(tmp_path)
    thinwire(*test_chat.FINETUNE, "--train.precision=fp32", cwd=tmp_path)
    options = ["--port=0", "--nproc=2", f"--device={DEVICES[-1]}"]
    with started("serve", "run", *options, cwd=tmp_path) as process:
        server = Endpoint(process, tmp_path)
        messages = [{"role": "user", "content": "one two"}]
        for model in ("run", "base"):
            ((text, _),) = test_chat.expected_turns(tmp_path, ["one two"], is_base=model == "base")
            answer = server.create(messages, model, max_tokens=test_chat.TOKENS)
            assert answer.choices[0].message.content == text


@pytest.mark.parametrize("dtype", ["float32", "int8", "nf4"])
def test_lora_on_padded_chats_has_the_losses_of_the_cpu(dtype, tmp_path):
    words = ["--lora.rank=2", f"--model.dtype={dtype}", "--train.recompute", "--train.epochs=2"]
    words = llama_on_chats(tmp_path, *words)
    beside_the_cpu(tmp_path, [*words, "--train.precision=fp32"], DEVICES[-1])
    if dtype == "nf4":
        thinwire("train", *words, f"--device={DEVICES[-1]}", "--out=bf16", cwd=tmp_path)
        found, wide = losses(tmp_path / "bf16"), losses(tmp_path / "there")
        assert found == pytest.approx(wide, abs=0.02)
        assert found != wide or not devices.has_bf16(torch.device(DEVICES[-1]))
        assert_used_alike(tmp_path, DEVICES[-1], "red green")
        assert_exported_alike(tmp_path)


@pytest.mark.parametrize("dtype", ["float32", "nf4"])
def test_trained_tokens_have_the_losses_of_the_cpu(dtype, tmp_path):
    words = ["--lora.rank=2", "--lora.tokens=2,5", f"--model.dtype={dtype}", "--train.epochs=1"]
    beside_the_cpu(
        tmp_path, llama_on_chats(tmp_path, *words, "--train.precision=fp32"), DEVICES[-1]
    )


def test_layers_that_are_trained_whole_have_master_weights_beside_bfloat16(tmp_path):
    words = ["--lora.rank=2", "--lora.modules-to-save=lm_head,norm", "--model.dtype=bfloat16"]
    words = llama_on_chats(tmp_path, *words, "--train.steps=2", "--export-to=adapter")
    thinwire("train", *words, f"--device={DEVICES[-1]}", "--out=run", cwd=tmp_path)
    norm = load_file(tmp_path / "adapter/adapter_model.safetensors")[
        "base_model.model.model.norm.weight"
    ]
    assert (norm != 1).all()
    assert (norm.bfloat16() == 1).all()


@pytest.mark.parametrize("model_type", ["mixtral", "qwen3_next"])
def test_a_mixture_of_experts_on_packed_chats_has_the_losses_of_the_cpu(model_type, tmp_path):
    import transformers

    words = llama_on_chats(tmp_path, "--model.context=64", "--train.batch=4", "--train.steps=2")
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 4, "vocab_size": 128}
    sizes |= {"num_attention_heads": 2, "num_key_value_heads": 1, "num_experts_per_tok": 2}
    sizes |= {"num_experts": 4, "linear_key_head_dim": 8, "linear_value_head_dim": 8}
    sizes |= {"head_dim": 8, "moe_intermediate_size": 16, "shared_expert_intermediate_size": 16}
    sizes |= {"linear_num_key_heads": 2, "linear_num_value_heads": 2}
    config = transformers.AutoConfig.for_model(model_type, **sizes)
    transformers.AutoModelForCausalLM.from_config(config).save_pretrained(tmp_path / "model")
    exact = ["--forward=raw", "--backward=raw", "--train.router-loss=1"]
    beside_the_cpu(tmp_path, [*words, *exact], DEVICES[-1])


def test_an_encoder_decoder_trains_and_answers(tmp_path):
    model = test_seq2seq.model(tmp_path / "t5", "T5ForConditionalGeneration")
    rows = [{"source": text, "target": text[::-1]} for text in saved.texts(24)]
    (tmp_path / "pairs.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    words = [f"--model.path={model}", "--data.path=pairs.jsonl", "--model.dropout=0"]
    words += ["--train.batch=8", "--train.steps=3", "--link.rate=none", "--threads=1"]
    beside_the_cpu(tmp_path, words, DEVICES[-1])
    assert_used_alike(tmp_path, DEVICES[-1], "red green")


def test_a_resnet_is_trained_recalibrated_compensated_and_shrunk(tmp_path):
    words = ["--model.kind=resnet8", f"--data.path={idx_in(tmp_path)}", "--train.batch=16"]
    words += ["--forward=topk:0.2", "--train.steps=6", "--link.rate=none", "--threads=1"]
    beside_the_cpu(tmp_path, words, DEVICES[-1])
    found = {}
    for run, device in (("cpu", "cpu"), ("there", DEVICES[-1])):
        given = run, f"--device={device}"
        scores = document("eval", *given, "--recalibrate", cwd=tmp_path)["scores"]
        repaired = document("compensate", *given, "--steps=5", cwd=tmp_path)["scores"]
        thinwire("shrink", *given, f"--out={run}-small", cwd=tmp_path)
        (file,) = (tmp_path / f"{run}-small").glob("*.safetensors")
        norm = sum(float(x.float().square().mean()) for x in load_file(file).values())
        found[run] = [scores[0]["loss"], repaired["compensated"]["loss"], norm]
    assert found["there"] == pytest.approx(found["cpu"], rel=10 * CLOSE)


def test_a_classifier_keeps_its_attention_mask(tmp_path):
    words = [f"--model.path={saved.encoder(tmp_path / 'bert')}", "--model.dropout=0"]
    words += [f"--data.path={saved.classified(tmp_path / 'a.jsonl')}", "--model.kind=classifier"]
    words += ["--train.batch=8", "--train.steps=4", "--train.lr=1e-2", "--link.rate=none"]
    beside_the_cpu(tmp_path, [*words, "--pipeline.microbatches=2", "--threads=1"], DEVICES[-1])


@pytest.mark.parametrize("precision", ["bf16", "fp16", "tf32"])
def test_a_lower_precision_stays_near_float32(precision, tmp_path):
    words = gpt(tmp_path, "--train.epochs=1", f"--device={KIND}")
    exact = document("train", *words, cwd=tmp_path)["val_loss"]
    found = document("train", *words, f"--train.precision={precision}", cwd=tmp_path)["val_loss"]
    assert found == pytest.approx(exact, abs=0.05)


def test_a_bad_step_is_skipped_on_the_device(tmp_path):
    words = [*poisoned(tmp_path), f"--device={KIND}", "--forward=delta(int4)", "--out=run"]
    assert_skips_the_poison(tmp_path / "run", thinwire("train", *words, cwd=tmp_path)[0])


def test_doctor_and_auto_measure_on_the_device(tmp_path):
    words = gpt(tmp_path, f"--device={DEVICES[-1]}", "--train.epochs=1")
    assert "stage" in thinwire("doctor", *words, cwd=tmp_path)[0]
    thinwire("train", *words, "--forward=auto", "--backward=auto", "--out=run", cwd=tmp_path)
    assert losses(tmp_path / "run")[-1] < losses(tmp_path / "run")[0]


@simulated
@pytest.mark.parametrize(
    ("other", "words"),
    [
        ("mps" if KIND == "cuda" else "cuda", []),
        ("cpu", ["--forward=off", "--backward=off"] if KIND == "cuda" else LOCAL_STEPS[1:]),
    ],
)
def test_a_machine_with_another_device_joins(other, words, tmp_path):
    words = gpt(tmp_path, *words)
    thinwire("train", *words, "--nproc=2", "--device=cpu", "--out=cpu", cwd=tmp_path)
    address = f"127.0.0.1:{reserve_port()}"
    key = {"THINWIRE_KEY": KEY}
    words += [f"--address={address}", "--link.interface=lo", f"--device={KIND}", "--out=there"]
    with (
        started("start", *words, cwd=tmp_path, more=with_device(KIND) | key) as first,
        started("join", address, cwd=tmp_path, more=with_device(other) | key) as second,
    ):
        shown = ["".join(process.communicate(timeout=300)) for process in (first, second)]
    assert (first.returncode, second.returncode) == (0, 0), shown
    assert f"ready on {other}" in shown[1]
    assert losses(tmp_path / "there") == pytest.approx(losses(tmp_path / "cpu"), abs=CLOSE)


@simulated
@pytest.mark.parametrize(
    ("memory", "holder"),
    [(3e5, "for the weights of this process's stages"), (8e6, r"of weights.* of activations")],
)
def test_out_of_memory_names_what_took_it_and_what_helps(memory, holder, tmp_path):
    words = ["train", "--quick", f"--device={KIND}", "--forward=int8"]
    _, shown = thinwire(*words, cwd=tmp_path, code=1, more=with_device(KIND, memory))
    assert "Traceback" not in shown
    line = shown.splitlines()[-1]
    assert re.search(rf"no room for [1-9][\d.]* [kM]?B more on {KIND}:\d .*{holder}", line), shown
    assert "--pipeline.cuts" in line
    for option in ("--pipeline.microbatches", "--train.precision"):  # They save only activations.
        assert (option in line) == ("activations" in holder)


@on_cuda  # MPS records no peak
def test_memory_is_near_its_estimate_whatever_the_number_of_micro_batches(tmp_path):
    base = saved.save(
        tmp_path / "wide", hidden_size=128, intermediate_size=384, max_position_embeddings=64
    )
    words = [f"--model.path={base}", f"--data.path={saved.chats(tmp_path / 'many.jsonl', 999)}"]
    words += ["--lora.rank=2", "--train.recompute", "--model.context=64", "--train.steps=1"]
    peaks = []
    for count in (4, 16):
        sizes = [f"--pipeline.microbatches={count}", f"--train.batch={2 * count}"]
        summary = document("train", *words, *sizes, f"--device={KIND}", cwd=tmp_path)
        peaks.append([rank["device_peak"] for rank in summary["memory"]])
        estimates = [sum(rank["estimate"].values()) for rank in summary["memory"]]
        assert peaks[-1] == pytest.approx(estimates, rel=0.2)
    # Among more micro-batches, the largest is a little larger. Keeping all would add a fifth.
    assert peaks[1] == pytest.approx(peaks[0], rel=0.05)


def test_chats_with_a_shared_prefix_have_the_losses_of_the_cpu(tmp_path):
    test_prefixes.write_chats(tmp_path / "chats.jsonl", [60] * 8)
    words = [*test_prefixes.options(tmp_path), "--lora.rank=2", "--steps=3", "--train.recompute"]
    for device in ("cpu", KIND):
        summary = document("train", *words, f"--device={device}", f"--out={device}", cwd=tmp_path)
        assert summary["prefix_saving"] > 0.5
    found, expected = (test_prefixes.losses(tmp_path / device) for device in (KIND, "cpu"))
    assert found == pytest.approx(expected, abs=max(CLOSE, 1e-3))  # Codes may round otherwise.

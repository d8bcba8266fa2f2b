"""Steps whose loss or gradient is not finite: single ones are skipped, and several end the run."""

import json
import math
import re
import shlex

import pytest
import torch
from safetensors.torch import load_file, save_file

from tests.app import one_process
from tests.app import pooled_runs as runs
from tests.app.train_line import read_arguments
from tests.chaos import Cluster
from tests.forks import done
from tests.images import idx_in
from tests.models import saved
from thinwire.app.data import large
from thinwire.app.planning import precision
from thinwire.app.planning.resolve.consistency import complete_config
from thinwire.app.runs.metrics import read_metrics
from thinwire.app.tasks.origins import describe_origins
from thinwire.app.tasks.registry import task_of
from thinwire.app.train.bad_steps import NotFinite
from thinwire.app.train.report.overview import format_results

POISON = "!"
LINE = 7  # of the text that has it
IN_MEMORY = ["--link.transport=memory", "--pipeline.stages=2"]


def write_texts(path, texts):
    path.write_text("".join(json.dumps({"text": text}) + "\n" for text in texts))
    return path


def poisoned(folder, value=math.nan, lines=(LINE,)):
    """Return the options of two epochs of three steps, in which ``lines`` embed as ``value``."""
    model = saved.save(folder / "model", tie_word_embeddings=False)
    weights = load_file(folder / "model/model.safetensors")
    weights["model.embed_tokens.weight"][saved.tokenizer().vocab[POISON]] = value
    save_file(weights, folder / "model/model.safetensors", {"format": "pt"})
    texts = [f"{POISON} {t}" if k in lines else t for k, t in enumerate(saved.texts(12), 1)]
    return [
        *(f"--model.path={model}", f"--data.path={write_texts(folder / 'a.jsonl', texts)}"),
        *("--data.pack=false", "--data.validation=0", "--link.rate=none", "--lora.rank=2"),
        *("--train.batch=4", "--train.epochs=2", "--pipeline.microbatches=4", "--threads=1"),
    ]


def spoiled(kind):
    """Return a context in which all modules of this class compute NaN."""

    def spoil(module, inputs, output):
        return output * math.nan if isinstance(module, kind) else output

    return torch.nn.modules.module.register_module_forward_hook(spoil)


def skipped_in(folder):
    return {r["step"]: r["skipped"] for r in read_metrics(folder) if "skipped" in r}


def assert_skips_the_poison(folder, shown):
    reasons = skipped_in(folder)
    assert len(reasons) == one_process.summary_of(folder)["skipped_steps"] == 2
    for step, reason in reasons.items():
        assert reason.endswith(f"a.jsonl line {LINE}")
        assert f"step {step} is skipped: {reason}" in shown
    losses = {r["step"]: r["loss"] for r in read_metrics(folder) if "loss" in r}
    assert {step for step, loss in losses.items() if loss is None} == reasons.keys()


def optimizer_steps(folder):
    """Return how many updates Adam has counted, in the last checkpoint of every rank."""
    files = (max(rank.glob("step-*")) / "optimizer.safetensors" for rank in folder.glob("rank-*"))
    return {int(x) for file in files for n, x in load_file(file).items() if n.endswith("/step")}


@pytest.mark.long
@pytest.mark.parametrize(
    "more",
    [
        ["--pipeline.stages=1", "--train.precision=bf16", "--checkpoint.every=1"],
        [],
        ["--train.precision=fp16", "--forward=delta(int4)", "--backward=ef(int4)"],
        ["--forward=topk:0.5", "--backward=topk:0.5,mask=shared"],
        ["--forward=predicted(tile,by=token)", "--backward=delta(int8)"],
    ],
    ids=["one stage", "default links", "references", "shared mask", "predictions"],
)
def test_a_bad_step_is_skipped_and_names_its_line(tmp_path, monkeypatch, more):
    monkeypatch.setattr(precision, "_INITIAL_SCALE", 4.0)
    outcome = one_process.train(tmp_path / "run", [*poisoned(tmp_path), *IN_MEMORY, *more])
    assert outcome.how == "complete"
    assert_skips_the_poison(tmp_path / "run", outcome.shown)
    assert optimizer_steps(tmp_path / "run") == {4}


@pytest.mark.long
@pytest.mark.parametrize(
    ("world_size", "more"),
    [
        (2, ["--forward=delta(int4)"]),
        (2, ["--forward=off", "--backward=off"]),
        (4, ["--parallel.data=2", "--gradients=ef(int4)", "--pipeline.microbatches=2"]),
    ],
    ids=["pipeline", "torch's edges", "replicas of pipelines"],
)
def test_all_ranks_skip_a_bad_step(pool, tmp_path, world_size, more):
    words = [*poisoned(tmp_path), *more]
    outcomes = pool.run(runs.run, words, str(tmp_path / "run"), world_size=world_size)
    assert outcomes[0].how == "complete"
    assert_skips_the_poison(tmp_path / "run", outcomes[0].shown)
    assert optimizer_steps(tmp_path / "run") == {4}


@pytest.mark.long
@pytest.mark.parametrize("line", [1, 2, 3])
def test_with_local_steps_the_summary_counts_those_of_any_replica(pool, tmp_path, line):
    words = [*poisoned(tmp_path, lines=[line]), "--parallel.data=2", "--parallel.pipeline=1"]
    words += ["--parallel.sync-every=2", "--pipeline.microbatches=2"]
    pool.run(runs.run, words, str(tmp_path / "run"), world_size=2)
    assert one_process.summary_of(tmp_path / "run")["skipped_steps"] == 2


@pytest.mark.long
def test_a_skipped_frozen_stage_is_not_replaced_by_the_zeros_of_a_bad_step(tmp_path):
    words = [*poisoned(tmp_path), *IN_MEMORY, "--train.frozen=1", "--pipeline.cuts=1"]
    outcome = one_process.train(tmp_path / "run", [*words, "--forward=delta(int4)"])
    assert any(link["rested"] for link in one_process.summary_of(tmp_path / "run")["links"])
    assert_skips_the_poison(tmp_path / "run", outcome.shown)


@pytest.mark.long
def test_a_bad_step_leaves_weights_and_running_statistics_as_they_were(tmp_path):
    words = ["--model.kind=resnet18", f"--data.path={idx_in(tmp_path)}", "--steps=3"]
    words += [*one_process.IN_MEMORY, *IN_MEMORY, "--train.batch=4", "--checkpoint.every=1"]
    one_process.train(tmp_path / "run", words, stop_at=1)
    before = runs.saved(tmp_path / "run")

    with spoiled(torch.nn.Conv2d):
        assert one_process.train(tmp_path / "run", [], resumed=True, stop_at=1).step == 2
    assert runs.saved(tmp_path / "run") == before


def test_lowering_the_loss_scale_is_no_bad_step(tmp_path, monkeypatch):
    monkeypatch.setattr(precision, "_INITIAL_SCALE", 2.0**28)
    words = [*one_process.tiny_gpt(tmp_path), "--train.precision=fp16", "--steps=16"]
    one_process.train(tmp_path / "run", words)
    norms = [r["grad_norm"] for r in read_metrics(tmp_path / "run") if "grad_norm" in r]
    assert norms[:6] == [None] * 6
    assert one_process.summary_of(tmp_path / "run")["skipped_steps"] == 0


@pytest.mark.long
def test_a_validation_loss_that_is_not_finite_is_null_and_never_the_best(tmp_path):
    held_out = write_texts(tmp_path / "held.jsonl", [f"red {POISON} blue", "old new old"])
    words = [*poisoned(tmp_path, lines=()), *IN_MEMORY, f"--data.validation={held_out}"]
    one_process.train(tmp_path / "run", [*words, "--train.early-stopping-patience=1"])
    summary = one_process.summary_of(tmp_path / "run")
    assert summary["val_loss"] is summary["val_loss_codec"] is None
    assert "best_step" not in summary
    assert summary["steps"] == 6
    assert format_results(summary) == ["validation loss is not finite for some of its samples"]


@pytest.mark.long
def test_a_short_run_of_only_bad_steps_fails_without_blaming_the_learning_rate(tmp_path):
    words = [*poisoned(tmp_path, lines=range(13)), *IN_MEMORY, "--steps=2"]
    with pytest.raises(NotFinite, match=r"nothing was learned.*a\.jsonl lines") as caught:
        one_process.train(tmp_path / "run", words)
    assert not caught.value.options


@pytest.mark.long
@pytest.mark.parametrize(
    "more",
    [
        ["--steps=12"],
        ["--steps=3"],
        ["--steps=1"],
        ["--steps=12", "--train.precision=fp16"],
    ],
    ids=["in a row", "at the end", "by the last update", "in fp16"],
)
def test_the_remedy_for_a_run_that_has_diverged_works(tmp_path, more):
    words = [*one_process.tiny_gpt(tmp_path), "--train.lr=1e30", "--checkpoint.every=1", *more]
    with pytest.raises(NotFinite) as caught:
        one_process.train(tmp_path / "run", words)
    outcome = one_process.train(tmp_path / "run", list(caught.value.options), resumed=True)
    assert "starts from scratch" in outcome.shown
    assert one_process.summary_of(tmp_path / "run")["val_loss"] < math.log(256) + 0.1


def test_an_optimizer_that_cannot_skip_ends_the_run_at_its_first_bad_step(tmp_path):
    words = [*one_process.tiny_gpt(tmp_path), "--train.optimizer=halp"]
    with spoiled(torch.nn.Linear), pytest.raises(NotFinite, match="can't skip a step"):
        one_process.train(tmp_path / "run", words)


@pytest.mark.long
def test_a_run_that_diverges_later_goes_on_from_its_last_sound_checkpoint(tmp_path):
    folder = tmp_path / "run"
    words = [*one_process.tiny_gpt(tmp_path), "--steps=16", "--checkpoint.every=1"]
    one_process.train(folder, words, stop_at=4)
    # Its losses are huge but finite at first, and its checkpoints would displace the sound one.
    one_process.train(folder, ["--train.lr=30"], resumed=True, stop_at=3)
    with pytest.raises(NotFinite) as caught:
        one_process.train(folder, ["--train.lr=1e30"], resumed=True)
    outcome = one_process.train(folder, list(caught.value.options), resumed=True)
    assert caught.value.step == 4
    assert "goes on after step 4" in outcome.shown
    assert one_process.summary_of(folder)["val_loss"] < math.log(256)


@pytest.mark.long
def test_a_resumed_run_takes_another_learning_rate_and_precision(tmp_path):
    folder = tmp_path / "run"
    words = [*one_process.tiny_gpt(tmp_path), "--steps=4", "--train.schedule=constant"]
    one_process.train(folder, [*words, "--train.precision=fp16"], stop_at=2)
    dtypes = set()

    def note(module, inputs, output):
        if isinstance(module, torch.nn.Linear):
            dtypes.add(output.dtype)

    one_process.train(folder, ["--train.lr=0.002", "--train.precision=bf16"], True, stop_at=1)
    with torch.nn.modules.module.register_module_forward_hook(note):
        one_process.train(folder, [], resumed=True)  # with the settings that were stored last
    assert dtypes == {torch.bfloat16}
    assert [r["lr"] for r in read_metrics(folder) if "lr" in r] == [0.001, 0.001, 0.002, 0.002]


@pytest.mark.long
@pytest.mark.parametrize(
    ("fault", "remedy"),
    [("--train.precision=fp16", "--train.precision fp32"), ("--forward=fp16", "--forward bf16")],
)
def test_the_printed_command_mends_an_overflow_of_fp16(tmp_path, fault, remedy):
    words = [*poisoned(tmp_path, 1.0), "--out=run", "--checkpoint.every=1", fault]
    weights = load_file(tmp_path / "model/model.safetensors")
    weights["model.layers.0.mlp.down_proj.weight"] *= 1e10
    save_file(weights, tmp_path / "model/model.safetensors", {"format": "pt"})
    failed = done("train", *words, cwd=tmp_path, code=1)
    assert "Traceback" not in failed.stderr
    command = re.findall("with: thinwire (.*)", failed.stderr)[-1]
    assert command == f"train --resume run {remedy}"
    summary = json.loads(done(*shlex.split(command), "--json", cwd=tmp_path).stdout)
    assert (summary["steps"], summary["skipped_steps"]) == (6, 0)


@pytest.mark.long
def test_the_printed_command_mends_a_run_on_two_machines(tmp_path):
    with Cluster(tmp_path) as cluster:
        first = cluster.train("--steps=12", "--train.lr=1e30", "--checkpoint.every=1")
        second = cluster.join()
        assert (first.wait(100), second.wait(100)) == (1, 1), cluster.shown()
        (command,) = re.findall("with: thinwire start ([^#\n]*)", first.err.read_text())
        cluster.completes(cluster.start(*shlex.split(command)), cluster.join())
    assert one_process.summary_of(cluster.run)["val_loss"] < math.log(256)


@pytest.mark.long_except("packed-on disk", "split-in memory")
@pytest.mark.parametrize("is_large", [False, True], ids=["in memory", "on disk"])
@pytest.mark.parametrize(
    "more",
    [["--data.pack=true"], ["--data.pack=false"], ["--data.pack=false", "--data.long-texts=split"]],
    ids=["packed", "single", "split"],
)
def test_a_sample_is_traced_to_the_lines_of_its_texts(tmp_path, monkeypatch, is_large, more):
    if is_large:
        monkeypatch.setattr(large, "LARGE", 0)
    texts = saved.texts(200)
    texts[120] = f"red {POISON} {texts[120]}"
    path = write_texts(tmp_path / "a.jsonl", texts)
    path.write_text(f"\n{path.read_text()}")  # An empty line counts, as it does in an editor.
    words = [f"--model.path={saved.save(tmp_path / 'model')}", f"--data.path={path}", *more]
    config = complete_config(read_arguments([*words, "--model.context=10", "--data.validation=0"]))
    data = task_of(config).load_data(config)
    samples = task_of(config).build_splits(config, data).training
    inputs = samples.get_batch(torch.arange(len(samples))).inputs
    number = int((inputs == saved.tokenizer().vocab[POISON]).nonzero()[0, 0])
    name, *lines = re.split(
        r" lines? |-", describe_origins(data, samples, [number]).rpartition("/")[2]
    )
    assert name == "a.jsonl"
    assert 121 <= int(lines[0]) <= 122 <= int(lines[-1]) <= 123

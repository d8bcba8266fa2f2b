"""Runs of pretrained models: trained, resumed, evaluated, continued and exported."""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any, cast

import pytest
import torch
from safetensors.torch import load_file

from tests.app.pooled_runs import TINY, Ending, assert_equal_runs, place_of, run, text_in
from tests.app.train_line import parse_train_args, read_arguments
from tests.command_lines import parse_generate_args
from tests.distributed.pool import Pool
from tests.models import saved
from thinwire.app.cli.export import parse_export_args
from thinwire.app.config.config import ConfigError
from thinwire.app.export.export import export_run
from thinwire.app.generate.generate import run_generation
from thinwire.app.planning.resolve import consistency
from thinwire.app.planning.resolve.choosing import build_sampler
from thinwire.app.runs import run_folder
from thinwire.app.tasks.registry import task_of
from thinwire.app.train.build import build_optimizer
from thinwire.app.train.learning_rate import compute_lr

SHORT = [
    *("--train.batch=8", "--pipeline.microbatches=4", "--link.rate=none", "--threads=1"),
    *("--train.lr=1e-3", "--model.context=16", "--data.validation=0.2"),
]


def options(folder: Path, *words: str) -> list[str]:
    """A short run of a small Llama on conversations."""
    model = saved.save(folder / "model", tie_word_embeddings=True)
    return [
        f"--model.path={model}",
        f"--data.path={saved.chats(folder / 'a.jsonl')}",
        *SHORT,
        *words,
    ]


def summary_of(folder: Path) -> dict[str, Any]:
    found: dict[str, Any] = json.loads((folder / "summary.json").read_text())
    return found


def losses(folder: Path) -> list[float]:
    lines = (folder / "metrics.jsonl").read_text().splitlines()
    return [line["loss"] for line in map(json.loads, lines) if "loss" in line]


def as_a_whole(words: list[str], steps: int) -> tuple[list[float], Any]:
    """The losses of a plain loop over the whole model, on the same samples, and the model."""
    import transformers

    config = consistency.complete_config(parse_train_args([*words, "--nproc=1"])[0])
    task = task_of(config)
    data = task.load_data(config)
    training = task.build_splits(config, data).training
    model = transformers.AutoModelForCausalLM.from_pretrained(str(config.model.path))
    model.train()
    optimizer = build_optimizer(config.train, [cast(Any, model)])
    found = []
    course = build_sampler(config, task, training)
    for step, (epoch, (numbers,)) in enumerate(course.iter_steps(), 1):
        batch = training.get_batch(numbers, epoch)
        logits = model(batch.inputs).logits
        loss = torch.nn.functional.cross_entropy(logits.flatten(0, 1), batch.target.flatten())
        loss.backward()
        found.append(loss.item())
        torch.nn.utils.clip_grad_norm_(model.parameters(), config.train.clip)
        for group in optimizer.param_groups:
            group["lr"] = compute_lr(step, steps, config.train)
        optimizer.step()
        optimizer.zero_grad()
        if step == steps:
            return found, model.eval()
    raise AssertionError


def test_steps_over_raw_links_are_those_of_a_single_process(pool: Pool, tmp_path: Path) -> None:
    import transformers

    words = options(tmp_path, "--train.steps=6", "--forward=raw", "--backward=raw")
    folder = tmp_path / "run"
    assert pool.run(run, words, str(folder), world_size=2)[0].how == "complete"
    expected, model = as_a_whole(words, 6)
    assert losses(folder) == pytest.approx(expected, abs=1e-4)

    config, path, form, out, *_ = parse_export_args([str(folder), "--out", str(tmp_path / "out")])
    export_run(config, path, form, out)
    found = transformers.AutoModelForCausalLM.from_pretrained(str(out)).eval()
    x = torch.arange(5, 17)[None]
    assert torch.allclose(found(x).logits, model(x).logits, atol=1e-4)
    weight = load_file(out / "model.safetensors")["model.embed_tokens.weight"]
    assert torch.equal(found.lm_head.weight, weight)
    assert transformers.AutoTokenizer.from_pretrained(str(out)).chat_template == saved.TEMPLATE


@pytest.mark.long
def test_adapters_alone_are_trained_saved_and_exported(pool: Pool, tmp_path: Path) -> None:
    import peft
    import transformers

    words = options(
        tmp_path,
        "--lora.rank=2",
        "--train.steps=8",
        "--forward=delta(int4)",
        "--lora.targets=q_proj",
    )
    whole, cut = tmp_path / "whole", tmp_path / "cut"
    pool.run(run, words, str(whole), world_size=2)
    stopped = pool.run(run, words, str(cut), ending=Ending(stop_at=5), world_size=2)
    assert stopped[0].how == "stopped"
    pool.run(run, [], str(cut), resumed=True, world_size=2)
    assert_equal_runs(whole, cut)
    kept = load_file(next(whole.glob("rank-0/step-*")) / "model.safetensors")
    assert kept
    assert all("lora_" in name for name in kept)

    base = str(read_arguments(words).model.path)
    outs = {}
    for form in ("adapter", "hf"):
        config, path, _, out, *_ = parse_export_args([str(whole), "--to", form])
        export_run(config, path, form, out)
        outs[form] = out
    adapted = peft.PeftModel.from_pretrained(
        transformers.AutoModelForCausalLM.from_pretrained(base), str(outs["adapter"])
    ).eval()
    merged = transformers.AutoModelForCausalLM.from_pretrained(str(outs["hf"])).eval()
    plain = transformers.AutoModelForCausalLM.from_pretrained(base).eval()
    x = torch.arange(5, 17)[None]
    assert torch.allclose(adapted(x).logits, merged(x).logits, atol=1e-5)
    assert not torch.allclose(plain(x).logits, merged(x).logits, atol=1e-5)
    # The steps have different samples, so only a loss on all of them shows that the model learns.
    task = task_of(config)
    samples = task.build_splits(config, task.load_data(config)).training
    batch = samples.get_batch(torch.arange(len(samples)))
    before, after = (
        torch.nn.functional.cross_entropy(model(batch.inputs).logits.mT, batch.target)
        for model in (plain, adapted)
    )
    assert after < before


def continued(rank: int, world_size: int, words: list[str]) -> dict[str, Any] | str:
    try:
        config, path, asked = parse_generate_args([*words, f"--nproc={world_size}", "--json"])
        config = consistency.complete_config(config, world_size)
        where = run_folder.open_read_only(config, path, rank, rank)
        return run_generation(config, place_of(config, rank, world_size), where, asked)
    except ConfigError as error:
        return str(error)


@pytest.mark.long
def test_a_run_continues_a_text_as_its_export_does(pool: Pool, tmp_path: Path) -> None:
    import transformers

    words = options(tmp_path, "--train.steps=6")
    folder = tmp_path / "run"
    pool.run(run, words, str(folder), world_size=2)
    prompt = ["red", "one", "two"]
    asked = [str(folder), " ".join(prompt), "--no-chat", "--tokens=9", "--codec=raw"]
    found, *_ = pool.run(continued, asked, world_size=3)
    assert isinstance(found, dict), found

    config, path, form, out, *_ = parse_export_args([str(folder)])
    export_run(config, path, form, out)
    model = transformers.AutoModelForCausalLM.from_pretrained(str(out)).eval()
    tokenizer = transformers.AutoTokenizer.from_pretrained(str(out))
    x = tokenizer(" ".join(prompt), return_tensors="pt")["input_ids"]
    whole = model.generate(x, max_new_tokens=9, do_sample=False)[0]
    assert " ".join(prompt) + found["text"] == tokenizer.decode(whole, skip_special_tokens=True)
    assert found["stages"] == 3
    assert 1e3 * found["seconds"] >= found["first_ms"] + found["token_ms"]
    assert found["token_ms"] >= found["links_ms"] >= 0
    # 16 values in fp32, the headers of the message, the piece and the states, and what gloo adds
    assert found["bytes_per_token"] == 4 * 16 + 6 + 14 + 12 + 104


@pytest.mark.long
def test_a_classifier_is_trained_and_kept_with_the_names_of_its_classes(
    pool: Pool, tmp_path: Path
) -> None:
    import transformers

    model = saved.encoder(tmp_path / "model")
    words = [f"--model.path={model}", f"--data.path={saved.classified(tmp_path / 'a.jsonl')}"]
    words += ["--model.kind=classifier", "--train.epochs=6", *SHORT, "--train.lr=0.01"]
    folder = tmp_path / "run"
    how = pool.run(run, words, str(folder), world_size=2)[0]
    assert how.how == "complete"
    assert summary_of(folder)["val_accuracy"] == 1.0
    config, path, form, out, *_ = parse_export_args([str(folder)])
    export_run(config, path, form, out)
    found = transformers.AutoModelForSequenceClassification.from_pretrained(str(out)).eval()
    tokenizer = transformers.AutoTokenizer.from_pretrained(str(out))
    logits = found(**tokenizer(f"{saved.texts(2)[1]} green", return_tensors="pt")).logits
    assert found.config.id2label[int(logits.argmax())] == "green"
    assert "can't continue a text" in str(pool.run(continued, [str(folder), "x"], world_size=2)[0])


@pytest.mark.long
def test_the_default_gpt_is_exported_as_the_gpt2_that_it_is(pool: Pool, tmp_path: Path) -> None:
    import transformers

    folder = tmp_path / "run"
    for tied in ("true", "false"):
        words = [*TINY, "--data.path", text_in(tmp_path), f"--model.tied={tied}"]
        pool.run(run, words, str(folder), world_size=2)
        found, *_ = pool.run(continued, [str(folder), "meka", "--tokens=8"], world_size=2)
        config, path, form, out, *_ = parse_export_args([str(folder)])
        export_run(config, path, form, out)
        model = transformers.GPT2LMHeadModel.from_pretrained(str(out)).eval()
        x = torch.tensor([list(b"meka")])
        whole = model.generate(x, max_new_tokens=8, do_sample=False, pad_token_id=0)[0, 4:]
        assert isinstance(found, dict), found
        assert found["text"] == bytes(whole.tolist()).decode(errors="replace")
        folder = tmp_path / "other"


@pytest.mark.long
def test_frozen_blocks_of_a_pretrained_model_rest(pool: Pool, tmp_path: Path) -> None:
    words = options(tmp_path, "--train.frozen=2", "--train.epochs=3", "--forward=delta(int4)")
    folder = tmp_path / "run"
    assert pool.run(run, words, str(folder), world_size=2)[0].how == "complete"
    forward, backward = summary_of(folder)["links"]
    assert forward["rested"] > 0
    assert backward["messages"] == 0
    assert losses(folder)[-1] < losses(folder)[0]


@pytest.mark.long
def test_a_split_backward_pass_learns_the_same(pool: Pool, tmp_path: Path) -> None:
    words = options(tmp_path, "--train.steps=4", "--forward=raw", "--backward=raw")
    pool.run(run, words, str(tmp_path / "one"), world_size=2)
    zbv = [*words, "--pipeline.schedule=ZBV"]
    how = pool.run(run, zbv, str(tmp_path / "other"), world_size=2)[0].how
    assert how == "complete"
    assert losses(tmp_path / "one") == pytest.approx(losses(tmp_path / "other"), abs=1e-5)


@pytest.mark.long
def test_what_tied_weights_do_not_allow_is_refused(pool: Pool, tmp_path: Path) -> None:
    for more, says in (
        (["--lora.rank=2", "--lora.targets=lm_head, q_proj"], "are one matrix"),
        (["--train.frozen=4"], "nothing would be left to train"),
        (
            ["--parallel.data=2", "--parallel.sync_every=2", "--pipeline.schedule=1F1B"],
            "copies diverge",
        ),
        (["--model.dtype=bfloat16"], "small changes of weights would be lost"),
    ):
        words = options(tmp_path, *more)
        found = pool.run(run, words, str(tmp_path / "run"), world_size=4)
        assert says in found[0].how


@pytest.mark.long
def test_a_run_does_without_the_model_that_it_began_with(pool: Pool, tmp_path: Path) -> None:
    import transformers

    words = options(tmp_path, "--train.steps=6")
    path = tmp_path / "model" / "config.json"
    path.write_text(
        path.read_text().replace('"attention_dropout": 0.0', '"attention_dropout": 0.1')
    )
    (tmp_path / "model" / "generation_config.json").write_text('{"eos_token_id": [2, 6]}')
    folder = tmp_path / "run"
    assert pool.run(run, words, str(folder), world_size=2)[0].how == "complete"
    shutil.rmtree(tmp_path / "model")
    found, *_ = pool.run(continued, [str(folder), "red one", "--tokens=4"], world_size=2)
    assert isinstance(found, dict), found
    longer = ["--train.steps=8"]
    assert pool.run(run, longer, str(folder), resumed=True, world_size=2)[0].how == "complete"
    given = parse_export_args([str(folder)])
    export_run(*given)
    model = transformers.AutoModelForCausalLM.from_pretrained(str(given[3]))
    assert model.config.attention_dropout == 0.1
    assert model.generation_config.eos_token_id == [2, 6]

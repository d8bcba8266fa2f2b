"""``thinwire finetune`` and ``start --arrange auto``, and replicas and machines that are unlike."""

import json
import re
from pathlib import Path

import peft
import pytest
import torch
import transformers

from tests.app.launch.hosts import hosts
from tests.chaos import KEY
from tests.forks import done
from tests.models import saved
from thinwire.app.cli import main
from thinwire.app.runs import migration
from thinwire.app.tasks.batches import BatchSampler

SMALL = ["--quick", "--model.dim=32", "--model.context=32", "--steps=3", "--json"]


@pytest.mark.parametrize("shards", [True, False])
def test_unequal_shares_take_each_sample_once_in_an_epoch(shards):
    sampler = BatchSampler(103, 8, 1, replicas=3, shards=shards, shares=(5, 2, 1))
    steps = [next(sampler.iter_steps(done))[1] for done in range(sampler.steps_per_epoch)]
    assert {tuple(map(len, step)) for step in steps[:-1]} == {(5, 2, 1)}
    assert sorted(torch.cat([x for step in steps for x in step]).tolist()) == [*range(103)]


@pytest.mark.long
def test_unequal_shares_give_the_losses_of_one_replica(tmp_path):
    words = ["train", *SMALL, "--train.batch=7", "--parallel.shards=shuffled", "--link.rate=none"]
    replicas = ["--nproc=2", "--parallel.data=2", "--gradients=raw"]
    alone, *others = (
        json.loads(done(*words, *more, cwd=tmp_path).stdout)
        for more in (["--nproc=1"], replicas, [*replicas, "--parallel.shares=2,5"])
    )
    for name in ("train_loss", "val_loss"):
        assert [one[name] for one in others] == pytest.approx([alone[name]] * 2, abs=1e-5)


@pytest.mark.long
def test_machines_may_have_different_numbers_of_processes(tmp_path):
    words = [*SMALL, "--forward=raw", "--backward=raw"]
    expected = json.loads(done("train", *words, "--nproc=3", cwd=tmp_path).stdout)
    with hosts(tmp_path, "desk", "laptop") as (desk, laptop):
        starter = desk.start(
            "start", *words, "--nprocs=1,2", "--address=desk", env={"THINWIRE_KEY": KEY}
        )
        laptop.start("join", "desk", env={"THINWIRE_KEY": KEY})
        assert starter.wait() == 0, desk.shown
        assert "laptop (ranks 1–2) has joined" in desk.shown
        assert json.loads(starter.out.read_text())["val_loss"] == pytest.approx(
            expected["val_loss"], abs=1e-5
        )


@pytest.mark.long
@pytest.mark.parametrize(
    "more", [[], ["--nodes=2", "--parallel.data=2"], ["--nodes=2", "--pipeline.cuts=1"]]
)
def test_finetune_shows_the_answers_that_peft_gives_with_its_export(more, tmp_path):
    with hosts(tmp_path, "desk", "laptop") as (desk, laptop):
        base, chats = saved.save(desk.folder / "base"), saved.chats(desk.folder / "chats.jsonl")
        words = [
            "base",
            Path(chats).name,
            "--out=run",
            "--steps=4",
            "--train.lr=0.02",
            "--json",
            *more,
        ]
        starter = desk.start(
            "finetune", *words, *["--address=desk"] * bool(more), env={"THINWIRE_KEY": KEY}
        )
        joiner = laptop.start("join", "desk", env={"THINWIRE_KEY": KEY}) if more else starter
        assert (starter.wait(), joiner.wait()) == (0, 0), desk.shown
        examples = json.loads(starter.out.read_text())["examples"]
    shown = (desk.folder / "run" / "details.log").read_text()
    reasons = r"method: .*\ndata: .*\nsteps: .*\nresult: .*\nexport: .*\n"
    assert re.search(reasons + "(the run fits|machines|arr)", shown)
    tokenizer = transformers.AutoTokenizer.from_pretrained(base)
    model = transformers.AutoModelForCausalLM.from_pretrained(base)
    for when in ("before", "after"):
        for example in examples:
            chat = [{"role": "user", "content": example["prompt"]}]
            prompt = tokenizer.apply_chat_template(
                chat, add_generation_prompt=True, return_tensors="pt"
            )
            tokens = model.generate(**prompt, max_new_tokens=3, do_sample=False)
            text = tokenizer.decode(
                tokens[0, prompt["input_ids"].shape[1] :], skip_special_tokens=True
            )
            assert example[when].startswith(text.strip().rstrip("\ufffd"))
        if when == "before":
            model = peft.PeftModel.from_pretrained(model, desk.folder / "run" / "adapter")
    assert examples
    assert migration.read_settings(desk.folder / "run")["lora.targets"] == "all-linear"


@pytest.mark.long
def test_what_fits_nowhere_is_refused_with_what_would_fit(tmp_path, capfd):
    base, chats = saved.save(tmp_path / "base"), saved.chats(tmp_path / "chats.jsonl")
    (tmp_path / "links.toml").write_text('[[host]]\nname = "tiny"\nrate = "1gbit"\nmemory = "20kb"')
    words = [f"--model.path={base}", f"--data.path={chats}", f"--links={tmp_path / 'links.toml'}"]
    assert main(["plan", *words, "--data.pack=false"]) == 2
    assert re.search(r"of memory is missing.* on tiny. It would fit with", capfd.readouterr().err)


@pytest.mark.parametrize(
    ("words", "says"),
    [
        ("finetune", "name a model and its data"),
        ("finetune chats.jsonl owner/model", "write the model first"),
        ("finetune owner/model none.jsonl", "there is no none.jsonl"),
        ("finetune owner/model chats.jsonl --nodes 0", "no number of machines"),
        ("finetune owner/model chats.jsonl --via relay", "set --nodes"),
        ("finetune --resume nowhere", "is not a run folder"),
        ("train --nprocs 2,1", "--nprocs is for thinwire start"),
        ("start --arrange yes", "write auto, all or none"),
        ("start --arrange all --nprocs 2,1", "leave it out, or --nprocs"),
        ("start --arrange auto --parallel.pipeline 2", "write --arrange all instead"),
        ("start --arrange auto --pipeline.cuts 2", "leave it out, or --pipeline.cuts"),
    ],
)
def test_a_mistake_is_one_line(words, says, tmp_path, monkeypatch, capfd):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "chats.jsonl").write_text("{}")
    assert main(words.split()) == 2
    (line,) = capfd.readouterr().err.splitlines()
    assert says in line

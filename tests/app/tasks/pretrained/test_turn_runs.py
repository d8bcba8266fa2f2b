"""Runs on chats of several turns have the losses that transformers gives each turn on its own."""

import json
import random

import peft
import pytest
import torch
import transformers

from tests import forks
from tests.app.tasks.pretrained.finetuning import first_loss, write_rows
from tests.models import todays
from thinwire.app.runs.metrics import read_metrics

EXACT = ["--forward=raw", "--backward=raw", "--link.rate=none", "--train.examples=0"]
EXACT += ["--device=cpu", "--data.validation=0", "--out=run"]


def draw_chat(draw, turns, system=0):
    def text(count):
        return " ".join(draw.choices(todays.WORDS, k=count))

    chat = [{"role": "system", "content": " ".join(todays.WORDS[:1] * system)}] if system else []
    for _ in range(turns):
        thought = text(draw.randint(2, 9))
        names = dict.fromkeys(["reasoning_content", "thinking"], thought)
        chat.append({"role": "user", "content": text(draw.randint(2, 9))})
        chat.append({"role": "assistant", "content": text(draw.randint(2, 9)), **names})
    return chat


def score_answers(model, tokenizer, chat, first=0):
    """Return the log-probabilities of the answers' tokens, each answer behind its own prompt."""
    scores = []
    for at in range(first, len(chat)):
        if chat[at]["role"] == "assistant":
            options = {"enable_thinking": True, "return_dict": False}
            prompt = tokenizer.apply_chat_template(chat[:at], add_generation_prompt=True, **options)
            ids = torch.tensor(tokenizer.apply_chat_template(chat[: at + 1], **options))
            assert ids[: len(prompt)].tolist() == prompt
            with torch.no_grad():
                logits = model(input_ids=ids[None]).logits[0, len(prompt) - 1 : -1]
            scores.append(logits.log_softmax(-1).gather(1, ids[len(prompt) :, None])[:, 0])
    return torch.cat(scores)


def load(home):
    tokenizer = transformers.AutoTokenizer.from_pretrained(home / "base")
    return transformers.AutoModelForCausalLM.from_pretrained(home / "base").eval(), tokenizer


@pytest.mark.long
@pytest.mark.parametrize(
    ("family", "command", "system"),
    [
        *((family, "finetune", 60) for family in ("qwen3", "qwen3.5-moe", "gemma4", "gpt-oss")),
        *((family, "finetune", 0) for family in ("qwen3", "nemotron-h")),
        ("qwen3", "packed", 0),
    ],
)
def test_two_stages_have_the_loss_of_each_turn_alone(tmp_path, family, command, system):
    todays.save(family, tmp_path / "base")
    draw = random.Random(0)
    chats = [draw_chat(draw, turns, system) for turns in (1, 2, 3, 4, 5, 1, 2, 3)]
    write_rows(tmp_path / "chats.jsonl", [{"messages": chat} for chat in chats])
    words = ["finetune", "base", "chats.jsonl", "--nproc=2", "--parallel.pipeline=2", *EXACT]
    words += ["--train.steps=1", "--train.batch=8"]
    if command == "packed":
        words += ["--data.pack=true", "--model.context=512"]
    done = forks.done(*words, cwd=tmp_path)
    model, tokenizer = load(tmp_path)
    expected = -torch.cat([score_answers(model, tokenizer, chat) for chat in chats]).mean()
    assert first_loss(tmp_path / "run") == pytest.approx(expected.item(), abs=1e-4)
    assert "tokens added" in done.stdout + done.stderr


@pytest.mark.long
def test_the_sides_of_a_pair_may_have_several_turns(tmp_path):
    todays.save("qwen3", tmp_path / "base")
    draw = random.Random(0)
    pairs = []
    for _ in range(4):
        prompt = draw_chat(draw, 2)[:-1]
        chosen, rejected = (draw_chat(draw, turns)[1:] for turns in (3, 2))
        pairs.append({"prompt": prompt, "chosen": chosen, "rejected": rejected})
    write_rows(tmp_path / "pairs.jsonl", pairs)
    words = ["finetune", "base", "pairs.jsonl", "--dpo", "--nproc=2", "--parallel.pipeline=2"]
    forks.done(*words, *EXACT, "--train.steps=1", "--train.batch=4", cwd=tmp_path)
    record = next(x for x in read_metrics(tmp_path / "run") if "loss" in x)
    model, tokenizer = load(tmp_path)
    for side in ("chosen", "rejected"):
        sums = [score_answers(model, tokenizer, x["prompt"] + x[side], 3).sum() for x in pairs]
        assert record[f"logps/{side}"] == pytest.approx(torch.stack(sums).mean().item(), abs=1e-3)


@pytest.mark.long
def test_eval_scores_the_answers_of_chats_after_a_run_on_a_document(tmp_path):
    todays.save("qwen3", tmp_path / "base")
    draw = random.Random(0)
    chats = [draw_chat(draw, turns) for turns in (1, 5, 9)]
    write_rows(tmp_path / "other.jsonl", [{"messages": chat} for chat in chats])
    (tmp_path / "manual.txt").write_text(" ".join(draw.choices(todays.WORDS, k=2000)))
    words = ["finetune", "base", "manual.txt", "--nproc=1", "--train.steps=3", "--train.lr=0.01"]
    forks.done(*words, *EXACT, cwd=tmp_path)
    done = forks.done("eval", "run", "other.jsonl", "--json", cwd=tmp_path)
    result = json.loads(done.stdout)
    model, tokenizer = load(tmp_path)
    tuned = peft.PeftModel.from_pretrained(model, tmp_path / "run/adapter")
    expected = -torch.cat([score_answers(tuned, tokenizer, chat) for chat in chats]).mean()
    assert result["scores"][0]["loss"] == pytest.approx(expected.item(), abs=1e-4)
    assert result["counted"] == "assistant"

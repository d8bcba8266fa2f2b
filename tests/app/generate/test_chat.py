"""``thinwire chat`` gives the greedy answers of transformers and PEFT, turn after turn."""

import contextlib
import json
import os
import threading
from functools import partial

import peft
import pytest
import torch
import transformers

import thinwire as tw
from tests import forks
from tests.app.launch.networks import TOKEN, relay_on
from tests.models import saved
from tests.network.nets import Net

SYSTEM = "red is warm"
QUESTIONS = ["one two", "blue is cold", "old are new"]
TOKENS = 6
FINETUNE = ["finetune", "base", "chats.jsonl", "--out=run", "--steps=3", "--train.lr=0.02"]
FINETUNE += ["--train.examples=0", "--device=cpu"]


def prepare(folder, **changes):
    saved.save(folder / "base", max_position_embeddings=256, initializer_range=0.3, **changes)
    saved.chats(folder / "chats.jsonl")
    rows = [json.loads(line) for line in (folder / "chats.jsonl").read_text().splitlines()]
    for row in rows[3:]:
        row["messages"].insert(0, {"role": "system", "content": SYSTEM})
    (folder / "chats.jsonl").write_text("\n".join(map(json.dumps, rows)))


def chat(lines, *words, model="run"):
    """Run the command in a fork, with these lines on its stdin."""
    read, write = os.pipe()
    os.write(write, "\r\n".join(lines).encode())
    os.close(write)
    os.dup2(read, 0)
    return forks.command(("chat", model, f"--tokens={TOKENS}", "--json", *words))


def greedy(model, prompt, **options):
    mask = torch.ones_like(prompt[None])
    options |= {"attention_mask": mask, "max_new_tokens": TOKENS, "do_sample": False}
    return model.generate(input_ids=prompt[None], **options)[0, len(prompt) :].tolist()


def expected_turns(folder, questions, system=SYSTEM, is_base=False):
    """Return each answer, and how many tokens of its prompt the turn before has not computed."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder / "base")
    model = transformers.AutoModelForCausalLM.from_pretrained(folder / "base")
    if not is_base:
        model = peft.PeftModel.from_pretrained(model, folder / "run/adapter")
    messages = [{"role": "system", "content": system}] if system else []
    turns = []
    computed = []
    for question in questions:
        messages.append({"role": "user", "content": question})
        prompt = tokenizer.apply_chat_template(messages, add_generation_prompt=True)["input_ids"]
        tokens = greedy(model, torch.tensor(prompt), eos_token_id=tokenizer.eos_token_id)
        text = tokenizer.decode(tokens, skip_special_tokens=True)
        messages.append({"role": "assistant", "content": text})
        turns.append((text, len(prompt) - len(os.path.commonprefix([prompt, computed]))))  # noqa: RUF071
        computed = prompt + tokens[:-1]
    return turns


def turns_of(process):
    out, err = process.communicate(100)
    assert process.returncode == 0, err
    return json.loads(out)["turns"]


@pytest.mark.long_except("1")
@pytest.mark.parametrize("stages", [1, 3])
def test_commands_switch_the_model_and_the_system_prompt(tmp_path, stages):
    prepare(tmp_path, num_hidden_layers=stages + 1)
    forks.done(*FINETUNE, "--lora.modules-to-save=lm_head", cwd=tmp_path)
    (tmp_path / "chats.jsonl").unlink()
    first = QUESTIONS[0]
    lines = [*QUESTIONS, "", "/clear", "/base", first, "/tuned", "/system", "/again", "/bye", "red"]
    with forks.Fork(partial(chat, lines, f"--nproc={stages}"), tmp_path) as process:
        answers = [turn["text"] for turn in turns_of(process)]
    expected = expected_turns(tmp_path, QUESTIONS)
    expected += expected_turns(tmp_path, [first], is_base=True)
    expected += expected_turns(tmp_path, [first], system="")
    assert answers == [text for text, _ in expected]
    assert answers[0] != answers[3]


@pytest.mark.long
@pytest.mark.parametrize("is_tied", [False, True])
def test_two_homes_chat_and_send_only_from_the_first_changed_token_on(tmp_path, is_tied):
    layout = ["--pipeline.schedule=V1F1B", "--arrange=none"] if is_tied else ["--pipeline.cuts=1"]
    with Net(tmp_path) as net:
        public = net.public("public")
        one = net.home("one")
        other = net.home("other")
        relay_on(public)
        prepare(one.folder, hidden_size=256, tie_word_embeddings=is_tied)
        words = [*FINETUNE, *layout, "--nodes=2", f"--via={public.outer}:4000"]
        net.completes(one.typed(*words, THINWIRE_RELAY_TOKEN=TOKEN), other.joins(one))
        first = one.run(partial(chat, QUESTIONS, "--nodes=2"))
        net.completes(first, other.joins(one))
        assert is_tied or "sending" not in first.err.read_text()
        turns = turns_of(first)
    for turn, (text, new) in zip(turns, expected_turns(one.folder, QUESTIONS), strict=True):
        assert turn["text"] == text
        # The headers of a turn take less than one position does.
        assert turn["sent_bytes"] // (256 * 4) == new + turn["tokens"] - 1


@pytest.mark.long_except("Mistral*")
@pytest.mark.parametrize(
    ("name", "changes"),
    [
        ("LlamaForCausalLM", {}),
        ("GPT2LMHeadModel", {}),
        ("MistralForCausalLM", {"sliding_window": 4}),
    ],
)
def test_a_prompt_that_changes_anywhere_gets_the_answer_of_transformers(tmp_path, name, changes):
    folder = saved.save(tmp_path, name, initializer_range=0.3, **changes)
    model = transformers.AutoModelForCausalLM.from_pretrained(folder)
    transport = tw.MemoryTransport()
    first, last = (
        tw.TextGenerator(stage.eval(), transport.endpoint(stage.stage_index), "raw")
        for stage in tw.split(model, 2)
    )
    for generator in (first, last):
        generator.keep_caches(print)
    threading.Thread(target=last.serve, daemon=True).start()
    text = []
    with contextlib.closing(first):
        for number, kept in enumerate([0, 7, 3, 0]):
            prompt = torch.tensor([*text[:kept], 40 + number, 50])
            tokens = [token.id for token in first.tokens(prompt, TOKENS)]
            assert tokens == greedy(model, prompt, eos_token_id=None)
            # A window returns only to a saved state, which is in the middle of so short a prompt.
            is_forgotten = "sliding_window" in changes and kept == 3
            assert first.cached_positions == (1 if is_forgotten else kept)
            text = [*prompt.tolist(), *tokens]

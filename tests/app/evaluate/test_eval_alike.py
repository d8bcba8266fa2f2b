"""``thinwire eval`` gives like models the same tokens, and knows what they were trained on."""

import json
import shutil

import peft
import pytest
import torch
import transformers

from tests.forks import done
from tests.models import saved

pytestmark = pytest.mark.long

SYSTEM = "warm red"
#: It writes the year, an argument, and only the last thought, and has a switch for thinking.
TEMPLATE = (
    "{{ strftime_now('%Y') | list | join(' ') }} {{ effort or 'cold' }} "
    "{% for m in messages %}{{ m.role }}: {% if m.role == 'assistant' and loop.last %}"
    "<think> {{ m.reasoning_content }} </think> {% endif %}{{ m.content }} </s> {% endfor %}"
    "{% if add_generation_prompt %}assistant: "
    "{% if enable_thinking is false %}<think>  </think> {% endif %}{% endif %}"
)


def make_chat(number, **more):
    question, answer = " ".join(str(number)), saved.WORDS[number % 12]
    return [{"role": "user", "content": question}, {"role": "assistant", "content": answer, **more}]


def write_rows(path, chats, **more):
    path.write_text("".join(json.dumps({"messages": chat, **more}) + "\n" for chat in chats))


def finetune(folder, *words):
    options = "--steps=2", "--nproc=1", "--train.examples=0"
    done("finetune", *words, *options, cwd=folder)


def score(folder, *words):
    return json.loads(done("eval", *words, "--json", cwd=folder).stdout)


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """A folder with a run that thinks, and has a system prompt, an argument and a date."""
    folder = tmp_path_factory.mktemp("alike")
    saved.save(folder / "base")
    (folder / "base/chat_template.jinja").write_text(TEMPLATE)
    system = {"role": "system", "content": SYSTEM}
    chats = [[system, *make_chat(k, reasoning_content="old new")] for k in range(24)]
    write_rows(folder / "chats.jsonl", chats, chat_template_kwargs={"effort": "blue"})
    write_rows(folder / "other.jsonl", map(make_chat, range(50, 55)))
    finetune(
        folder, "base", "chats.jsonl", "--data.date=2019-03-04", "--train.lr=0.01", "--out=run"
    )
    return folder


@torch.no_grad()
def compute_loss(folder, system):
    """Return the loss that transformers and PEFT give the answers of the other chats."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder / "base")
    tokenizer.chat_template = TEMPLATE.replace("strftime_now('%Y')", "'2019'")
    base = transformers.AutoModelForCausalLM.from_pretrained(folder / "base")
    model = peft.PeftModel.from_pretrained(base, folder / "run/adapter")
    arguments = {"effort": "blue", "enable_thinking": False}
    losses = []
    for chat in map(make_chat, range(50, 55)):
        messages = [{"role": "system", "content": system}, *chat] if system else chat
        ids = tokenizer.apply_chat_template(messages, return_tensors="pt", **arguments)["input_ids"]
        each = torch.nn.functional.cross_entropy(
            model(ids).logits[0, :-1], ids[0, 1:], reduction="none"
        )
        losses.append(each[-2:])  # the answer's one word, and the end of the turn
    return torch.cat(losses).mean().item()


def test_a_run_its_exports_and_its_continuation_get_one_score(folder):
    finetune(folder, "run", "chats.jsonl", "--train.lr=1e-12", "--out=more")
    done("export", "run", "--to=hf", "--dtype=float32", "--out=merged", cwd=folder)
    shutil.copytree(folder / "run/adapter", folder / "copied")
    names = "run", "more", "merged", "copied"
    documents = [score(folder, name, "other.jsonl", "--prompts=1") for name in names]
    losses = [document["scores"][0]["loss"] for document in documents]
    assert losses == pytest.approx([compute_loss(folder, SYSTEM)] * 4, abs=1e-4)
    assert len({(x["digest"], x["generated"]["digest"]) for x in documents}) == 1


def test_the_system_prompt_is_named_and_can_be_turned_off(folder):
    shown = done("eval", "run", "other.jsonl", "--json", cwd=folder)
    assert f"without a system prompt get '{SYSTEM}'" in shown.stderr
    # The run has one stage, which two processes have to divide.
    bare = score(folder, "run", "other.jsonl", "--data.system=none", "--nproc=2")
    assert bare["scores"][0]["loss"] == pytest.approx(compute_loss(folder, ""), abs=1e-4)
    assert bare["digest"] != json.loads(shown.stdout)["digest"]


def test_runs_of_all_days_are_scored_on_the_same_tokens(folder):
    thought = {"reasoning_content": "one two"}
    chats = [make_chat(k, **thought) + make_chat(k + 1, **thought) for k in range(30)]
    write_rows(folder / "turns.jsonl", chats[:24])
    write_rows(folder / "new.jsonl", chats[24:])
    for year in 2012, 2016:
        options = "--data.loss=all", f"--data.date={year}-01-01", f"--out=days/{year}"
        finetune(folder, "base", "turns.jsonl", *options)
    documents = score(folder, "days", "new.jsonl")["runs"]
    assert len({document["digest"] for document in documents}) == 1


def test_prompts_with_tags_are_joined_and_an_export_goes_on_so(folder, tmp_path):
    for name, numbers, tag in ("a", range(20), "<|user|> "), ("b", range(30, 34), ""):
        rows = ({"prompt": tag + " ".join(str(k)), "completion": " blue"} for k in numbers)
        (tmp_path / f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    finetune(tmp_path, str(folder / "base"), "a.jsonl", "--out=run")
    assert 'loss = "completion"' in (tmp_path / "run/config.toml").read_text()
    finetune(tmp_path, str(folder / "base"), "a.jsonl", "--data.loss=completion", "--out=told")
    shutil.copytree(tmp_path / "told/adapter", tmp_path / "copied")
    own, copied = (score(tmp_path, name, "b.jsonl") for name in ("told", "copied"))
    assert (copied["counted"], copied["digest"]) == ("completion", own["digest"])


@pytest.mark.parametrize("data", ["a.jsonl doc.md", "--data.mix=a.jsonl:1 --data.mix=doc.md:1"])
def test_a_trained_document_and_chats_that_got_a_system_prompt_are_known(folder, tmp_path, data):
    write_rows(tmp_path / "a.jsonl", map(make_chat, range(20)))
    write_rows(tmp_path / "b.jsonl", map(make_chat, range(15, 25)))
    (tmp_path / "doc.md").write_text("\n".join(saved.texts(200)))
    words = *data.split(), "--data.system=blue", "--model.context=32", "--out=run"
    finetune(tmp_path, str(folder / "base"), *words)
    held = json.loads((tmp_path / "run/.held-out.json").read_text())["records"]
    held_chats = [record["content"][1:] for record in held]
    expected = sum(make_chat(k) not in held_chats for k in range(15, 20))
    assert score(tmp_path, "run", "b.jsonl", "--data.system=none")["trained"] == expected
    assert score(tmp_path, "run", "doc.md")["trained"] == 1

"""``thinwire eval --generate`` beside transformers' generate, and the default budgets of LoRA."""

import json
import threading

import pytest
import torch
import transformers

import thinwire as tw
from tests.app.generate.test_generation_settings import model_in
from tests.forks import done
from tests.models import saved
from thinwire.network import MemoryTransport


@pytest.mark.long_except("3")
@pytest.mark.parametrize("count", [1, 3])
def test_a_batch_of_prompts_gets_the_answers_of_transformers(tmp_path, count):
    model, transport = model_in(tmp_path), MemoryTransport()
    prompts = torch.randint(4, 12, (5, 6), generator=torch.Generator().manual_seed(0))
    whole = [model.generate(p[None], max_new_tokens=9)[0, 6:].tolist() for p in prompts]
    ends = {2, whole[0][3]}
    expected = [t[: next((k + 1 for k, x in enumerate(t) if x in ends), None)] for t in whole]
    first, *others = (
        tw.TextGenerator(stage, transport.endpoint(index), "raw", deadline=20)
        for index, stage in enumerate(tw.split(model, count))
    )
    for other in others:
        threading.Thread(target=other.serve, daemon=True).start()
    assert first.answers(prompts, 9, ends) == expected
    assert first.answers(prompts[:1], 9, ends) == expected[:1]
    first.close()


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    """A folder with a run, and held-out chats of which every other has the run's own answer."""
    folder = tmp_path_factory.mktemp("exact")
    model_in(folder / "model").save_pretrained(folder / "model")
    (folder / "model" / "chat_template.jinja").write_text(saved.TEMPLATE)
    words = saved.tokenizer().convert_ids_to_tokens(range(8, 20))
    questions = [" ".join(words[k : k + 1 + k % 3]) for k in range(10)]

    def write(name, answers):
        chats = (
            [{"role": "user", "content": question}, {"role": "assistant", "content": answer}]
            for question, answer in zip(questions, answers, strict=True)
        )
        (folder / "data").mkdir(exist_ok=True)
        lines = (json.dumps({"messages": chat}) + "\n" for chat in chats)
        (folder / "data" / name).write_text("".join(lines))

    write("train.jsonl", [f"{words[0]} {question}" for question in questions])
    options = "--model.path model --data.path data/train.jsonl --data.validation 0 --out run "
    options += "--lora.rank 8 --lora.targets all-linear,lm_head --data.loss assistant --steps 60 "
    options += "--train.lr 0.02 --train.batch 10 --data.pack false --pipeline.stages 2 --json "
    options += "--link.transport memory --pipeline.microbatches 1"
    summary = json.loads(done("train", *options.split(), cwd=folder).stdout)
    done("export", "run", "--out", "tuned", cwd=folder)
    model = transformers.AutoModelForCausalLM.from_pretrained(folder / "tuned")
    tokenizer, answers = transformers.AutoTokenizer.from_pretrained(folder / "tuned"), []
    for question in questions:
        inputs = tokenizer.apply_chat_template(
            [{"role": "user", "content": question}], add_generation_prompt=True, return_tensors="pt"
        )
        ids = model.generate(inputs["input_ids"], max_new_tokens=8)[0]
        answers.append(tokenizer.decode(ids[inputs["input_ids"].shape[1] :], True).strip())
    write("validation.jsonl", [a if k % 2 else f"{words[1]} {a}" for k, a in enumerate(answers)])
    return folder, answers, summary


@pytest.mark.long
@pytest.mark.parametrize("processes", ["1", "2"])
def test_exact_matches_are_those_of_transformers_answers(trained, processes):
    folder, answers, _ = trained
    words = "eval", "run", "--data.path", "data", "--tokens=8", "--nproc", processes, "--json"
    shown = done(*words, cwd=folder)
    found = json.loads(shown.stdout)["generated"]
    assert [one["answer"] for one in found["answers"]] == answers
    assert [one["exact"] for one in found["answers"]] == [False, True] * 5
    assert found["standard_error"] == pytest.approx((0.25 / 10) ** 0.5)
    assert " 5/10" in shown.stderr


@pytest.mark.long
def test_plain_texts_have_no_answers_to_match(trained):
    folder = trained[0]
    (folder / "texts.jsonl").write_text("".join(f'{{"text": "{k} a b"}}\n' for k in range(40)))
    shown = done("eval", "run", "--data.path", "texts.jsonl", "--generate", cwd=folder, code=2)
    assert "--generate: texts.jsonl has no question to answer" in shown.stderr


@pytest.mark.long
def test_lora_in_two_stages_takes_the_measured_budgets_by_default(trained):
    plan = trained[2]["config"]["plan"]
    assert (plan["forward"], plan["backward"]) == (
        "delta(entropy:1.4,first=entropy:3.2,second=entropy:2,by=token,weighted)",
        "tokenwise:1.9",
    )

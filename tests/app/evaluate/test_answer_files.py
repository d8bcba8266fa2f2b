"""``thinwire eval --generate`` answers a file as transformers and PEFT do, and keeps that."""

import csv
import functools
import json
import os
import re
import shutil
import signal

import peft
import pytest
import torch
import transformers

from tests import forks
from tests.app.generate.test_generation_settings import model_in
from tests.app.train.test_run_comparison import read_row
from tests.models import saved
from tests.ports import reserve_port
from thinwire.app.evaluate.answer_file import AnswerFile

TOKENS = 6
KEY = {"THINWIRE_KEY": "q3zk7vw2hn5xrb6jt4mc2ypd"}
QUESTIONS = [" ".join((saved.WORDS * 3)[k : k + size]) for k, size in enumerate([9, 1, 22, 2, 12])]


def chat(*texts):
    return [{"role": ("user", "assistant")[k % 2], "content": x} for k, x in enumerate(texts)]


def write_rows(path, rows):
    if path.suffix == ".jsonl":
        path.write_text("".join(json.dumps(row) + "\n" for row in rows))
        return
    with path.open("w", newline="") as file:
        writer = csv.DictWriter(file, [*rows[0]])
        writer.writeheader()
        writer.writerows(rows)


def read_lines(path):
    return [json.loads(line) for line in path.read_text().splitlines()]


def finetune(folder, name, rate):
    words = [f"--train.lr={rate}", "--steps=8", "--train.examples=0", f"--out={name}"]
    forks.done("finetune", "model", "chats.jsonl", *words, "--model.dtype=float32", cwd=folder)


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    """A folder with a model and its ``run``."""
    folder = tmp_path_factory.mktemp("answers")
    model_in(folder / "model", max_position_embeddings=64).save_pretrained(folder / "model")
    (folder / "model" / "chat_template.jinja").write_text(saved.TEMPLATE)
    saved.chats(folder / "chats.jsonl", 20)
    finetune(folder, "run", 0.003)
    return folder


@pytest.fixture
def folder(trained, tmp_path):
    """A folder with a copy of that run, and a file of questions."""
    shutil.copytree(trained / "run", tmp_path / "run")
    write_rows(tmp_path / "asked.jsonl", [{"prompt": text} for text in QUESTIONS])
    return tmp_path


@pytest.fixture(scope="module")
def ask_peft(trained):
    """The function that gives the answer of transformers and PEFT to some messages."""
    adapter = trained / "run/adapter"
    model = peft.AutoPeftModelForCausalLM.from_pretrained(adapter, dtype=torch.float32)
    tokenizer = transformers.AutoTokenizer.from_pretrained(adapter)

    def ask(*texts):
        inputs = tokenizer.apply_chat_template(
            chat(*texts), add_generation_prompt=True, return_tensors="pt"
        )
        ids = model.generate(**inputs, max_new_tokens=TOKENS, do_sample=False)[0]
        return tokenizer.decode(ids[inputs["input_ids"].shape[1] :], True).strip()

    return ask


def evaluate(folder, *words):
    """Return the entry ``generated``, and the screen."""
    shown = forks.done("eval", *words, f"--tokens={TOKENS}", "--json", cwd=folder)
    return json.loads(shown.stdout)["generated"], shown.stderr


@pytest.mark.long_except("messages")
@pytest.mark.parametrize(
    ("name", "make_row"),
    [
        pytest.param("a.jsonl", lambda x: {"messages": chat(x), "id": len(x)}, id="messages"),
        pytest.param("a.jsonl", lambda x: {"prompt": x}, id="prompt"),
        pytest.param("a.jsonl", lambda x: {"prompt": chat(x)}, id="prompt of messages"),
        pytest.param("a.jsonl", lambda x: {"instruction": x, "input": ""}, id="alpaca"),
        pytest.param("a.jsonl", lambda x: {"messages": chat(x), "response": None}, id="response"),
        pytest.param("a.jsonl", lambda x: {"messages": chat(x, "")}, id="empty message"),
        pytest.param("a.csv", lambda x: {"Question": x, "Answer": ""}, id="empty cells"),
        pytest.param("a.csv", lambda x: {"id": str(len(x)), "order": x}, id="any column"),
    ],
)
def test_each_question_gets_the_answer_of_peft_beside_its_row(folder, ask_peft, name, make_row):
    rows = [*map(make_row, QUESTIONS)]
    write_rows(folder / name, rows)
    generated, screen = evaluate(folder, "run", name)
    lines = read_lines(folder / generated["file"])
    assert lines == generated["answers"]
    assert [line["answer"] for line in lines] == [*map(ask_peft, QUESTIONS)]
    assert [line["row"] for line in lines] == rows
    assert {line["expected"] for line in lines} == {None}
    assert f"the answers are in {generated['file']}" in screen
    assert [*(folder / "run/answers").iterdir()] == [folder / generated["file"]]


def test_only_the_answers_that_the_loss_counts_are_scored(folder, ask_peft):
    masked = chat("red", "wet", "blue", "cold")
    masked[1]["weight"] = 0
    rows = [
        {"messages": chat("one", ask_peft("one"), "two", "old")},
        {"messages": masked},
        {"prompt": chat("old", "new", "warm"), "completion": chat("", "green")[1:]},
        {"prompt": chat("old", "new", "cold")},
        {"text": "red green blue"},
        {"messages": chat("red " * 70, "new")},
    ]
    write_rows(folder / "mixed.jsonl", rows)
    generated, screen = evaluate(folder, "run", "mixed.jsonl")
    histories = [
        ("one",),
        ("one", ask_peft("one"), "two"),
        ("red", "wet", "blue"),
        ("old", "new", "warm"),
        ("old", "new", "cold"),
    ]
    lines = generated["answers"]
    assert [line["answer"] for line in lines] == [ask_peft(*texts) for texts in histories]
    assert [line["expected"] for line in lines] == [ask_peft("one"), "old", "cold", "green", None]
    assert read_row(screen, "mixed.jsonl, at most 6 tokens, exact match") == ["1/4"]
    assert "generated 5 answers in 4 chats" in screen
    assert "1 prompt too long for the context, first mixed.jsonl line 6" in screen
    assert re.search("1 row without a question, .* first mixed.jsonl line 5", screen)


@pytest.mark.long
def test_questions_without_answers_change_no_loss(folder):
    rows = [{"question": text, "answer": "red" * (k % 2)} for k, text in enumerate(QUESTIONS)]
    write_rows(folder / "some.csv", rows)
    scores = [
        json.loads(forks.done("eval", "run", "some.csv", "--json", *words, cwd=folder).stdout)
        for words in ([], ["--tokens=1"])
    ]
    assert scores[0]["scores"] == scores[1]["scores"]
    assert scores[0]["digest"] == scores[1]["digest"]


@pytest.mark.long
def test_two_machines_give_the_answers_of_peft(folder, ask_peft, tmp_path_factory):
    address = f"127.0.0.1:{reserve_port()}"
    words = "eval", "run", "asked.jsonl", f"--tokens={TOKENS}", "--nodes=2", f"--address={address}"
    other = tmp_path_factory.mktemp("other")
    with (
        forks.Fork(functools.partial(forks.command, words), folder, KEY) as first,
        forks.Fork(functools.partial(forks.command, ("join", address)), other, KEY) as second,
    ):
        shown = [process.communicate(100) for process in (first, second)]
    assert (first.returncode, second.returncode) == (0, 0), shown
    (file,) = (folder / "run/answers").iterdir()
    assert [line["answer"] for line in read_lines(file)] == [*map(ask_peft, QUESTIONS)]
    assert not [*other.rglob("answers")]


def run_until_killed(words, count):
    """Be a command whose process group is killed in the middle of writing an answer."""
    append = AnswerFile.append

    def append_or_die(file, answer):
        if len(file.partial.read_bytes().splitlines()) == count:
            with file.partial.open("a") as lines:
                lines.write('{"number": 4, "answer": "ha')
            os.killpg(0, signal.SIGKILL)
        append(file, answer | {"thought": "of the first command"})

    AnswerFile.append = append_or_die
    return forks.command(words)


@pytest.mark.long
def test_a_killed_command_continues_and_a_complete_one_begins_again(folder, ask_peft):
    words = "eval", "run", "asked.jsonl", f"--tokens={TOKENS}", "--base"
    with forks.Fork(functools.partial(run_until_killed, words, 3), folder) as killed:
        killed.communicate(100)
    for expected in (3, 0):
        shown = forks.done(*words, "--json", cwd=folder)
        document = json.loads(shown.stdout)
        assert sum(bool(x["thought"]) for x in document["generated_base"]["answers"]) == expected
        assert ("continuing after 3 of 5 answers" in shown.stderr) == bool(expected)
        answers = [line["answer"] for line in document["generated"]["answers"]]
        assert answers == [*map(ask_peft, QUESTIONS)]


@pytest.mark.long
def test_other_limits_and_models_keep_their_own_files(folder, trained):
    files = [evaluate(folder, "run", "asked.jsonl", "--prompts=2")[0]["file"]]
    files += [
        evaluate(folder, x, "asked.jsonl")[0]["file"] for x in ("run", str(trained / "model"))
    ]
    assert [len(read_lines(folder / file)) for file in files] == [2, 5, 5]
    assert files[2].startswith("answers/model/asked-")


@pytest.mark.long
def test_questions_that_were_added_to_the_training_data_are_answered(folder, trained, ask_peft):
    rows = [*read_lines(trained / "chats.jsonl"), {"prompt": "old new", "id": 7}]
    write_rows(folder / "grown.jsonl", rows)
    *held_out, last = evaluate(folder, "run", "grown.jsonl")[0]["answers"]
    assert (last["row"]["id"], last["answer"]) == (7, ask_peft("old new"))
    assert len(held_out) == json.loads((folder / "run/run.json").read_text())["records"]["held_out"]


@pytest.mark.long
def test_a_run_on_pairs_answers_the_prompts_that_have_no_pair(trained, tmp_path):
    pairs = [{"prompt": chat(x), "chosen": "red", "rejected": "blue"} for x in QUESTIONS]
    write_rows(tmp_path / "pairs.jsonl", pairs)
    words = str(trained / "model"), "pairs.jsonl", "--dpo", "--steps=1", "--train.examples=0"
    forks.done("finetune", *words, "--out=run", cwd=tmp_path)
    rows = [pairs[0] | {"prompt": chat("new")}, {"prompt": chat("old")}]
    write_rows(tmp_path / "more.jsonl", rows)
    lines = evaluate(tmp_path, "run", "more.jsonl")[0]["answers"]
    assert [(x["prompt"], x["expected"]) for x in lines] == [("new", "red"), ("old", None)]


@pytest.mark.long
@pytest.mark.parametrize(("names", "expected"), [("message", None), ("message,gold", "red")])
def test_the_columns_can_be_named(folder, names, expected):
    write_rows(folder / "a.csv", [{"customer": "old one", "message": "blue", "gold": "red"}])
    (line,) = evaluate(folder, "run", "a.csv", f"--data.text={names}")[0]["answers"]
    assert (line["prompt"], line["expected"]) == ("blue", expected)


@pytest.mark.long
@pytest.mark.parametrize("top", ["What is red?", "Mine\nquestion"])
def test_a_list_without_a_header_is_refused(folder, top):
    (folder / "a.csv").write_text(f"{top}\nWhat is blue?\nWhat is old?\n")
    shown = forks.done("eval", "run", "a.csv", "--generate", cwd=folder, code=2)
    assert "let the first row be 'prompt'" in shown.stderr


@pytest.mark.long
def test_the_questions_of_other_splits_are_counted(folder):
    rows = [{"prompt": "red", "split": name} for name in ("train", "validation", "test")]
    write_rows(folder / "a.csv", rows)
    assert "left out 2 rows of other splits" in evaluate(folder, "run", "a.csv")[1]


@pytest.mark.long
def test_a_quick_look_does_not_replace_the_score_of_all_answers(folder):
    write_rows(folder / "test.jsonl", [{"messages": chat(x, "red")} for x in QUESTIONS])
    for words in (["--generate"], ["--prompts=1"]):
        forks.done("eval", "run", "test.jsonl", *words, cwd=folder)
    table = forks.done("report", ".", cwd=folder).stdout
    assert read_row(table, "test.jsonl, exact match")[0].endswith("/5")
    assert read_row(table, "test.jsonl, at most 1 prompt, exact match")[0].endswith("/1")


@pytest.mark.long
@pytest.mark.parametrize(("column", "code"), [("prompt", 0), ("messages", 2)])
def test_questions_without_the_option_get_its_name(folder, column, code):
    cells = [text if column == "prompt" else chat(text) for text in QUESTIONS]
    write_rows(folder / "a.jsonl", [{column: cell} for cell in cells])
    shown = forks.done("eval", "run", "a.jsonl", cwd=folder, code=code)
    assert "add --generate" in shown.stdout + shown.stderr


@pytest.mark.long
def test_eval_and_report_give_one_verdict(trained, tmp_path):
    shutil.copytree(trained, tmp_path, dirs_exist_ok=True)
    finetune(tmp_path, "idle", 1e-9)
    write_rows(tmp_path / "other.jsonl", [{"messages": chat(x, x)} for x in QUESTIONS])
    lines = [["eval", "run", "idle", "other.jsonl", "--base"], ["report", "run", "idle"]]
    verdicts = [json.loads(forks.done(*x, "--json", cwd=tmp_path).stdout)["verdict"] for x in lines]
    assert verdicts[0] == verdicts[1]
    assert verdicts[0].startswith("run is best (validation loss")

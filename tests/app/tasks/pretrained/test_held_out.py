"""No answer that a run holds out was trained on, by it or by a run that it trains further."""

import json
import random
import re
import shutil

import pytest

from tests import forks
from tests.app.tasks.pretrained import marked
from tests.app.tasks.pretrained.finetuning import ALONE, chat, summary_of, write_rows
from thinwire.app.config.config import ConfigError
from thinwire.app.data import large

ANSWERS = ["--data.loss=assistant", "--data.pack=false", "--model.context=64"]
GREETING = chat("?", "m2999")


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return marked.save_model(tmp_path_factory.mktemp("model"))


def talk(number, turns):
    """Return the beginning of a conversation, each of whose answers is a mark of its own."""
    return [x for turn in range(turns) for x in chat("?", f"m{10 * number + turn}")]


def split_marks(model, path, chats, *options):
    """Return the answers that are trained, and those that are held out."""
    write_rows(path, [{"messages": messages} for messages in chats])
    _, splits, sampler = marked.load(model, f"--data.path={path}", *ANSWERS, *options)
    (trained,) = marked.count_epochs(splits, sampler, 1)
    return {*trained}, {*marked.count_held_out(splits)}


@pytest.mark.long_except("False")
@pytest.mark.parametrize("is_large", [False, True])
def test_a_log_keeps_each_conversation_on_one_side(is_large, model, tmp_path, monkeypatch):
    if is_large:
        monkeypatch.setattr(large, "TOKENIZED", 100)
    rows = [talk(number, turns) for number in range(40) for turns in (1, 2, 3)]
    # An answer that was generated again makes a branch.
    rows += [talk(number, 1) + chat("?", f"m{10 * number + 9}") for number in range(40)]
    trained, held = split_marks(model, tmp_path / "log.jsonl", rows)
    assert held
    assert not trained & held
    assert len(trained | held) == 4 * 40


def add_clock(row, number):
    return [{"role": "system", "content": f"m{1000 + number}"}, *row]


def keep_two_turns(row, _):
    return row[-4:]


def add_passage(row, number):
    """Put a retrieved passage before the last question, which later rows have without it."""
    padded = [x | {"content": x["content"] + " ?" * 20} for x in row]
    padded[-2]["content"] = f"m{1000 + number} ?"
    return padded


@pytest.mark.long_except("False-*")
@pytest.mark.parametrize("change", [add_clock, keep_two_turns, add_passage])
@pytest.mark.parametrize("is_large", [False, True])
def test_the_rows_of_a_log_need_not_begin_alike(is_large, change, model, tmp_path, monkeypatch):
    if is_large:
        monkeypatch.setattr(large, "TOKENIZED", 100)
    rows = [talk(number, turns) for number in range(40) for turns in (1, 2, 3, 4)]
    rows = [change(row, number) for number, row in enumerate(rows)]
    trained, held = split_marks(model, tmp_path / "log.jsonl", rows, "--model.context=256")
    assert 4 <= len(held) <= 16
    assert not trained & held
    assert len(trained | held) == 4 * 40


def test_a_stock_phrase_neither_joins_nor_parts_conversations(model, tmp_path):
    chats = [talk(number, 1) + GREETING + chat("?", f"m{10 * number + 1}") for number in range(40)]
    rows = [messages[:end] for messages in chats for end in (2, 4, 6)]
    rows = [add_clock(row, number) for number, row in enumerate(rows)]
    trained, held = split_marks(model, tmp_path / "log.jsonl", rows)
    assert trained & held == {"m2999"}
    assert len(held - trained) == 2 * round(0.05 * 40)


def test_a_common_greeting_does_not_join_all_chats(model, tmp_path):
    rows = [GREETING + talk(number, turns) for number in range(40) for turns in (0, 1, 2)]
    trained, held = split_marks(model, tmp_path / "log.jsonl", rows)
    assert trained & held == {"m2999"}
    assert len(held - trained) == 2 * round(0.05 * 40)
    assert len(trained | held) == 2 * 40 + 1


def test_the_beginnings_of_a_given_validation_chat_are_left_out(model, tmp_path):
    write_rows(tmp_path / "held.jsonl", [{"messages": talk(0, 3)}])
    rows = [talk(number, turns) for number in range(4) for turns in (1, 2)]
    given = f"--data.validation={tmp_path / 'held.jsonl'}"
    trained, _ = split_marks(model, tmp_path / "log.jsonl", rows, given)
    assert trained == {"m10", "m11", "m20", "m21", "m30", "m31"}


def test_a_log_is_recognized_although_its_history_has_lost_its_thoughts(model, tmp_path):
    rows = [talk(number, turns) for number in range(40) for turns in (1, 2)]
    for row in rows:
        row[-1]["content"] = f"<think> ? </think> {row[-1]['content']} "
    trained, held = split_marks(model, tmp_path / "log.jsonl", rows)
    assert held
    assert not trained & held


def test_a_given_validation_chat_leaves_the_others_with_its_greeting(model, tmp_path):
    rows = [chat("?", f"m{2990 + number % 10}") + talk(number, 1) for number in range(60)]
    write_rows(tmp_path / "held.jsonl", [{"messages": rows.pop()}])
    given = f"--data.validation={tmp_path / 'held.jsonl'}"
    trained, _ = split_marks(model, tmp_path / "log.jsonl", rows, given)
    assert len(trained) == 10 + 59


@pytest.mark.long_except("False")
@pytest.mark.parametrize("is_large", [False, True])
def test_a_log_of_one_conversation_is_refused(is_large, model, tmp_path, monkeypatch):
    if is_large:
        monkeypatch.setattr(large, "TOKENIZED", 100)
    rows = [talk(0, turns) for turns in range(1, 10)]
    with pytest.raises(ConfigError, match="one text only, in 9 rows"):
        split_marks(model, tmp_path / "log.jsonl", rows)


def test_a_stretch_of_one_conversation_in_shuffled_windows_is_held_out(model, tmp_path):
    conversation = talk(0, 400)
    rows = [conversation[start : start + 4] for start in range(0, 798, 2)]
    random.Random(0).shuffle(rows)
    trained, held = split_marks(model, tmp_path / "log.jsonl", rows, "--data.validation=0.03")
    numbers = sorted(int(mark[1:]) for mark in held)
    assert numbers == [*range(numbers[0], numbers[-1] + 1)]
    assert trained & held <= {f"m{numbers[0]}", f"m{numbers[-1]}"}
    assert len(trained) >= 380


@pytest.mark.long
def test_a_large_log_of_two_conversations_trains_on_one(model, tmp_path, monkeypatch):
    monkeypatch.setattr(large, "TOKENIZED", 100)
    rows = [talk(0, turns) for turns in range(1, 6)] + [talk(50, 1), talk(50, 2)]
    for seed in range(4):  # Either may be drawn first.
        options = f"--data.seed={seed}", "--data.validation=0.4"
        trained, held = split_marks(model, tmp_path / "log.jsonl", rows, *options)
        assert trained
        assert held
        assert not trained & held


def test_the_end_of_a_document_that_a_mix_repeats_is_held_out_once(model, tmp_path):
    options = ["--data.pack=true", "--model.context=64"]
    for start, weight in (1000, 1), (2000, 3):
        (tmp_path / f"{start}.md").write_text(" ".join(f"m{start + k}" for k in range(300)))
        options.append(f"--data.mix={tmp_path / f'{start}.md'}:{weight}")
    _, splits, _ = marked.load(model, *options)
    held = marked.count_held_out(splits)
    assert {"m1299", "m2299"} <= {*held}
    assert {*held.values()} == {1}


def finetune(home, *words, code=0):
    return forks.done("finetune", *words, "--steps=1", *ALONE, cwd=home, code=code)


def read_held_out(run):
    """Return the numbers of the conversations that a run holds out."""
    records = json.loads((run / ".held-out.json").read_text())["records"]
    return {int(re.search(r"m(\d+)", json.dumps(x["content"]))[1]) // 10 for x in records}


@pytest.fixture(scope="module")
def home(model, tmp_path_factory):
    """A folder with a run on chats of two turns, whose adapter is outside the run's folder."""
    home = tmp_path_factory.mktemp("home")
    write_rows(home / "chats.jsonl", [{"messages": talk(number, 2)} for number in range(100)])
    words = [str(model), "chats.jsonl", "--data.system=bad?", "--out=one", "--export-to=tuned"]
    finetune(home, *words)
    return home


def write_pairs(path, numbers):
    """Write pairs that are made of the first turns of the chats."""
    worse = [{"role": "assistant", "content": "?"}]
    turns = [talk(number, 1) for number in numbers]
    write_rows(path, [{"prompt": x[:1], "chosen": x[1:], "rejected": worse} for x in turns])


@pytest.mark.long
def test_dpo_validates_on_what_the_run_on_chats_has_held_out(home):
    write_pairs(home / "pairs.jsonl", range(100))
    finetune(home, "tuned", "pairs.jsonl", "--dpo", "--out=two")
    assert read_held_out(home / "two") == read_held_out(home / "one")

    # So does a third run, although it draws other chats, and asks for more.
    more = ["--data.seed=1", "--data.validation=0.9"]
    done = finetune(home, "two", "chats.jsonl", *more, "--out=three")
    assert read_held_out(home / "three") == read_held_out(home / "one")
    assert not summary_of(home / "three")["config"]["train"]["load_best_model_at_end"]
    assert "less is held out than usual" in done.stdout


@pytest.mark.long
def test_chats_that_were_added_to_the_file_are_trained(home):
    write_rows(home / "more.jsonl", [{"messages": talk(number, 2)} for number in range(104)])
    finetune(home, "one", "more.jsonl", "--data.seed=1", "--out=more")
    held = read_held_out(home / "more")
    assert held - {*range(100, 104)} <= read_held_out(home / "one")
    assert len(held & {*range(100, 104)}) <= 1


@pytest.mark.long
def test_a_file_that_was_all_trained_on_is_refused_unless_nothing_is_held_out(home):
    write_pairs(home / "trained.jsonl", {*range(100)} - read_held_out(home / "one"))
    words = ["one", "trained.jsonl", "--dpo", "--out=refused"]
    assert "--data.validation 0" in finetune(home, *words, code=2).stderr
    finetune(home, *words, "--data.validation=0")


@pytest.mark.long
def test_a_given_validation_file_loses_its_trained_chats(home):
    write_rows(home / "new.jsonl", [{"messages": talk(number, 1)} for number in range(200, 210)])
    write_rows(home / "given.jsonl", [{"messages": talk(number, 2)} for number in range(90, 103)])
    finetune(home, "one", "new.jsonl", "--data.validation=given.jsonl", "--out=given")
    untrained = read_held_out(home / "one") & {*range(90, 100)}
    assert read_held_out(home / "given") == untrained | {100, 101, 102}


@pytest.mark.long
@pytest.mark.parametrize("kind", ["causal-lm", "classifier"])
def test_a_run_keeps_its_split_after_the_earlier_run_is_deleted(kind, model, tmp_path):
    rows = [{"text": f"m{10 * number} ?", "label": "ab"[number % 2]} for number in range(100)]
    write_rows(tmp_path / "texts.jsonl", rows)
    options = ["--model.kind=classifier" if kind == "classifier" else "--data.pack=false"]
    finetune(tmp_path, str(model), "texts.jsonl", *options, "--out=one")
    further = ["one", "texts.jsonl", f"--model.path={model}", "--data.seed=1", "--out=two"]
    finetune(tmp_path, *further, *options)
    assert read_held_out(tmp_path / "two") == read_held_out(tmp_path / "one")
    write_rows(tmp_path / "some.jsonl", rows[:50])
    scored = forks.done("eval", "two", "some.jsonl", "--json", cwd=tmp_path)
    held = read_held_out(tmp_path / "one")
    assert json.loads(scored.stdout)["trained"] == len({*range(50)} - held)
    before = summary_of(tmp_path / "two")["data"]["sha256"]
    shutil.rmtree(tmp_path / "one")
    forks.done("finetune", "--resume=two", "--steps=2", cwd=tmp_path)
    assert summary_of(tmp_path / "two")["data"]["sha256"] == before

"""Agents, completions without prompts, and histories without questions are read as meant."""

from __future__ import annotations

import csv
import json

import pytest

from thinwire.app.data import conversations, records
from thinwire.app.data.columns import Wanted
from thinwire.utils.errors import DataError

FORMATS = ["jsonl", "csv", "parquet", "xlsx"]


def write(folder, rows, kind="jsonl"):
    path = folder / f"rows.{kind}"
    names = [*{name: None for row in rows for name in row}]
    cells = [[row.get(name) for name in names] for row in rows]
    cells = [[json.dumps(x) if isinstance(x, list) else x for x in row] for row in cells]
    if kind == "jsonl":
        path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    elif kind == "csv":
        with path.open("w", newline="") as file:
            csv.writer(file).writerows([names, *cells])
    elif kind == "xlsx":
        book = pytest.importorskip("openpyxl").Workbook()
        for row in (names, *cells):
            book.active.append(row)
        book.save(path)
    else:
        table = pytest.importorskip("pyarrow").Table.from_pylist(rows)
        pytest.importorskip("pyarrow.parquet").write_table(table, path)
    return str(path)


def load(folder, rows, kind="jsonl", is_stored=False, **wanted):
    wanted = Wanted(**{"labelled": False, "answers": True} | wanted)
    stored = folder / "stored" if is_stored else None
    return records.load(write(folder, rows, kind), wanted, folder=stored)


def chat(*roles):
    return [{"role": role, "content": f"Text {at}."} for at, role in enumerate(roles)]


def list_roles(messages):
    return " ".join(message["role"] for message in messages)


@pytest.mark.parametrize(
    ("written", "meant"),
    [
        ("customer agent", "user assistant"),
        ("system AGENT Client: [Support]", "system assistant user assistant"),
        ("patient doctor", "user assistant"),
        ("user bot user agent", "user assistant user assistant"),
        ("user agent assistant", "user agent assistant"),
        ("human operator gpt", "user operator assistant"),
        ("doctor bot", "doctor assistant"),
        ("user patient assistant", "user patient assistant"),
    ],
)
def test_an_agent_is_the_assistant_unless_somebody_else_is(written, meant, tmp_path):
    messages = chat(*written.split())
    shared = [{"from": m["role"], "value": m["content"]} for m in messages]
    assert list_roles(conversations.read(messages)) == meant
    assert list_roles(conversations.read(shared)) == meant
    log = [{"conversation_id": 1, **message} for message in messages]
    assert list_roles(load(tmp_path, log).train[0].content) == meant


@pytest.mark.parametrize("kind", FORMATS)
@pytest.mark.parametrize(
    "row",
    [
        {"messages": chat("client", "agent")},
        {"prompt": chat("client"), "completion": chat("agent")},
        {"prompt": "Why?", "completion": chat("agent")},
        {"conversation": [{"client": "Why?", "agent": "So."}]},
    ],
)
def test_agents_answer_in_each_form(row, kind, tmp_path):
    assert list_roles(load(tmp_path, [row], kind).train[0].content) == "user assistant"


def test_agents_answer_in_preference_pairs(tmp_path):
    worse = [{"role": "agent", "content": "No."}]
    rows = [
        {"prompt": chat("client"), "chosen": chat("agent"), "rejected": worse},
        {"chosen": chat("client", "agent"), "rejected": chat("client") + worse},
    ]
    for row in rows:
        (pair,) = load(tmp_path, [row], preferences=True, completions=True).train
        assert list_roles(pair.content) == list_roles(pair.rejected) == "user assistant"


def test_a_doctor_who_asks_is_not_the_assistant(tmp_path):
    for row in (
        {"prompt": chat("doctor"), "completion": "So."},
        {"messages": chat("doctor"), "response": "So."},
    ):
        assert list_roles(load(tmp_path, [row]).train[0].content) == "doctor assistant"


def test_a_transcript_in_an_answer_stays_json(tmp_path):
    row = {"prompt": "Who speaks?", "completion": [{"speaker": "doctor", "text": "Hi"}]}
    answer = load(tmp_path, [row]).train[0].content[1]
    assert answer["content"] == '[{"speaker": "doctor", "text": "Hi"}]'


def test_the_line_that_leaves_a_chat_out_names_its_unknown_role(tmp_path):
    rows = [{"messages": chat("user", role)} for role in ("assistant", "wizard")]
    assert [x.why for x in load(tmp_path, rows).left_out] == ["no role 'assistant', but 'wizard'"]
    assert len(load(tmp_path, rows, answers=False).train) == 2  # All their tokens are learned.
    with pytest.raises(DataError, match="'wizard'"):
        load(tmp_path, rows[1:])
    pair = {"chosen": chat("user", "assistant"), "rejected": chat("user", "wizard")}
    with pytest.raises(DataError, match="'wizard'"):
        load(tmp_path, [pair], preferences=True, completions=True)


@pytest.mark.parametrize("kind", FORMATS)
@pytest.mark.parametrize("prompt", ["", " ", None])
def test_a_completion_without_a_prompt_is_a_plain_text(prompt, kind, tmp_path):
    rows = [{"prompt": prompt, "completion": text} for text in (" A mill.", " A river.")]
    assert [x.content for x in load(tmp_path, rows, kind).train] == [" A mill.", " A river."]
    rows[1]["prompt"] = "Why?"
    text, exchange = load(tmp_path, rows, kind, text="prompt,completion").train
    assert (text.content, list_roles(exchange.content)) == (" A mill.", "user assistant")


@pytest.mark.parametrize(
    "first", [{"prompt": "Why?", "completion": "So."}, {"messages": chat("user", "assistant")}]
)
def test_a_completion_without_a_prompt_may_stand_among_other_rows(first, tmp_path):
    rows = [first, {"prompt": "", "completion": "A mill."}]
    assert load(tmp_path, rows, is_stored=True).train[1].content == "A mill."


@pytest.mark.parametrize(
    "row",
    [
        {"question": "Why?", "answer": "So."},
        {"prompt": "Why?", "response": "So."},
        {"prompt": "Why?", "completion": "So.", "history": [["Hi", "Hello"]]},
    ],
)
def test_an_answer_to_a_blank_question_is_left_out(row, tmp_path):
    found = load(tmp_path, [row, row | {next(iter(row)): ""}])
    assert (len(found.train), found.skipped) == (1, {"no text": 1})


def show(record):
    return " | ".join(f"{message['role'][0]}: {message['content']}" for message in record.content)


@pytest.mark.parametrize("kind", FORMATS)
@pytest.mark.parametrize("name", ["history", "Context", "chat_history", "dialog"])
@pytest.mark.parametrize(
    ("history", "meant"),
    [
        (["Why?"], "u: Why?"),
        (["Hello", "Why?"], "a: Hello | u: Why?"),
        (["Hi", "Hello", "Why?"], "u: Hi | a: Hello | u: Why?"),
        ([["Hi", "Hello"], ["Why?", None]], "u: Hi | a: Hello | u: Why?"),
        ([["Hi", "Hello"], ["Why?", "So it is."]], "u: Hi | a: Hello | u: Why?"),
        (chat("agent", "client"), "a: Text 0. | u: Text 1."),
    ],
)
def test_a_response_follows_its_history(history, meant, name, kind, tmp_path):
    (record,) = load(tmp_path, [{name: history, "response": "So it is."}], kind).train
    assert show(record) == f"{meant} | a: So it is."


@pytest.mark.parametrize(
    "wanted",
    [{"answers": False}, {"completions": True}, {"unanswered": True}, {"text": "history,reply"}],
)
def test_all_commands_read_a_history_alike(wanted, tmp_path):
    rows = [{"history": ["Hello", "Why?"], "reply": "So."}, {"history": [], "reply": "Bare."}]
    found = load(tmp_path, rows, is_stored=True, **wanted)
    assert [*map(show, found.train)] == ["a: Hello | u: Why? | a: So."]
    assert found.skipped == {"no text": 1}


@pytest.mark.parametrize(
    "cell",
    [
        "['Hi', \"It's me\", 'Why?']",
        "['Hi' \"It's me\"\n 'Why?']",
        "[array(['Hi', \"It's me\"], dtype=object)\n array(['Why?', ''], dtype=object)]",
    ],
)
def test_a_history_may_be_printed_by_python_or_numpy(cell, tmp_path):
    (record,) = load(tmp_path, [{"history": cell, "output": "So."}], "csv").train
    assert show(record) == "u: Hi | a: It's me | u: Why? | a: So."


def test_a_context_that_is_one_text_is_the_question(tmp_path):
    (record,) = load(tmp_path, [{"Context": "[1] Why?", "Response": "So."}]).train
    assert show(record) == "u: [1] Why? | a: So."


@pytest.mark.parametrize(
    ("columns", "cause"),
    [
        ({"history": [["Hi", "Hello"]], "ask": "Why is that so?"}, "'ask' may be the question"),
        ({"context": "It rains a lot.", "ask": "Why is that so?"}, "could be the text"),
        ({"history": ["Hi"], "utterances": ["Ho"]}, "'history,response' or 'utterances,response'"),
        ({"history": '["Hi", "Hel'}, "'history' is a text, neither JSON"),
        ({"before": ["Good day to you.", "Why is that?"]}, "nested in 'before'"),
    ],
)
def test_an_unclear_history_is_refused(columns, cause, tmp_path):
    with pytest.raises(DataError, match=cause):
        load(tmp_path, [columns | {"response": "So it is."}])


def test_an_answer_that_describes_an_agent_stays_json(tmp_path):
    answer = {"role": "agent", "text": "Ann", "age": 3}
    found = load(tmp_path, [{"question": "Who is she?", "answer": answer}])
    assert json.loads(found.train[0].content[-1]["content"]) == answer


def test_a_history_that_ends_with_its_response_does_not_get_it_twice(tmp_path):
    found = load(
        tmp_path, [{"history": ["Welcome.", "Hello.", "Sit down."], "response": "Sit down."}]
    )
    turns = [(message["role"], message["content"]) for message in found.train[0].content]
    assert turns == [("assistant", "Welcome."), ("user", "Hello."), ("assistant", "Sit down.")]


def test_a_short_question_of_an_unusual_name_is_not_dropped(tmp_path):
    row = {"history": [["你好", "你好"]], "user_msg": "天气怎么样", "response": "很好"}
    with pytest.raises(DataError, match=r"--data\.text user_msg,response"):
        load(tmp_path, [row])

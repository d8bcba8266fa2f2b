"""A chat gives the same tokens after it has been saved as parquet or arrow."""

from __future__ import annotations

import json

import pytest

from tests.models import saved
from thinwire.app.data import records, tables
from thinwire.app.data.columns import Wanted

datasets = pytest.importorskip("datasets")
pyarrow = pytest.importorskip("pyarrow")
parquet = pytest.importorskip("pyarrow.parquet")

TEMPLATE = """{{ tools | tojson }} {{ messages[0].chat_template_kwargs | default({}) | tojson }}
{% for m in messages %}<{{ m.role }} {{ m.name }} {{ m.tool_call_id }} {{ m.weight }}>
[{{ m.reasoning_content }}{{ m.reasoning }}{{ m.thinking }}] {{ m.content }}
{% for call in m.tool_calls %}{{ call | tojson }}{% endfor %}{% endfor %}"""


def say(role, content, **fields):
    return {"role": role, "content": content, **fields}


def call(name, arguments, **fields):
    return {**fields, "type": "function", "function": {"name": name, "arguments": arguments}}


def declare(name, **properties):
    parameters = {"type": "object", "properties": properties}
    return {"type": "function", "function": {"name": name, "parameters": parameters}}


def text(words):
    return {"type": "text", "text": words}


def ask(*answers, **columns):
    return {"messages": [ASKED, *answers], **columns}


def use(name, arguments, **columns):
    called = say("assistant", "", tool_calls=[call(name, arguments)])
    return ask(called, say("tool", '{"ok": true}', name=name), ANSWERED, **columns)


def use_alike(name, arguments):
    """Return a chat whose messages have the same keys, so that datasets gives each value a type."""
    called = say("assistant", "", tool_calls=[call(name, arguments)])
    return {"messages": [ASKED | {"tool_calls": None}, called]}


def export(*parts):
    nodes = {"root": {"parent": None, "message": None}}
    last = "root"
    for number, part in enumerate(parts):
        author = {"role": "assistant" if number % 2 else "user"}
        nodes[part] = {"parent": last, "message": {"author": author, "content": {"parts": [part]}}}
        last = part
    return {"title": parts[0], "mapping": nodes, "current_node": last}


ASKED = say("user", "Où/when?")
ANSWERED = say("assistant", "Soon.")
FARE = declare("fare", zones={"type": "integer", "minimum": 1}, child={"default": None})
STOPS = declare("stops", near={"type": "array", "items": {"type": "string"}})
CALLED = json.dumps({"name": "fare", "arguments": {"zones": 2}})
FORMS = {
    "plain": [ask(ANSWERED), {"messages": [say("system", "Be brief."), ASKED, ANSWERED]}],
    "calls": [
        use("fare", {"zones": 2, "child": True}, tools=[FARE]),
        use("stops", {"near": ["pier"], "filter": {"open": True}}, tools=[STOPS]),
        use("now", {}),
    ],
    "nested calls": [use("a", {"legs": [{"by": "tram"}, {"km": 3}]}), use("b", {"to": {"x": 1}})],
    "numbers": [use("pay", {"sum": 2, "tips": [1, 0.5]}), use("pay", {"sum": 2.5, "tips": [3]})],
    "arguments of several types": [
        use_alike("set", {"from": "a", "value": value}) for value in (5, "on", True, [1])
    ],
    "whole floats": [use("heat", {"celsius": 20.0}), use("heat", {"celsius": 21.0})],
    "dates": [
        use_alike("book", {"day": day, "at": f"{day}T09:30:00"})
        for day in ("2031-05-01", "2031-05-02")
    ],
    "nulls of all rows": [use("fare", {"child": None}, tools=[FARE])] * 2,
    "encoded": [
        use("fare", '{"zones": 2}', tools=json.dumps([FARE])),
        use("stops", json.dumps('{"near": []}'), tools=json.dumps([STOPS])),
    ],
    "texts of messages": [
        {"messages": [*map(json.dumps, use("now", {})["messages"])], "tools": [json.dumps(FARE)]}
    ],
    "reasoning": [
        ask(ANSWERED | {key: "Hm."}) for key in ("reasoning_content", "reasoning", "thinking")
    ],
    "masks": [ask(ANSWERED | mask) for mask in ({"weight": 0}, {"weight": 0.5}, {"loss": False})],
    "no content": [
        {"messages": [say("system", None), ASKED, say("assistant", None, refusal="No.")]}
    ],
    "template arguments": [
        ask(ANSWERED),
        ask(ANSWERED, chat_template_kwargs={"enable_thinking": False}),
        ask(ANSWERED, chat_template_kwargs={"reasoning_effort": "low"}),
    ],
    "sharegpt": [
        {
            "conversations": [
                {"from": "human", "value": "Fare?"},
                {"from": "function_call", "value": CALLED},
                {"from": "observation", "value": "3"},
                {"from": "gpt", "value": "Three.", "weight": 1},
            ],
            "system": "Be brief.",
        }
    ],
    "ms-swift": [ask(ANSWERED, say("tool_call", CALLED), say("tool_call", CALLED))],
    "anthropic": [
        ask(
            say(
                "assistant",
                [
                    {"type": "thinking", "thinking": "Hm."},
                    text("Let me look."),
                    {"type": "tool_use", "id": "1", "name": "fare", "input": {"zones": 2}},
                    {"type": "tool_use", "id": "2", "name": "stops", "input": {"near": "pier"}},
                ],
            ),
            say("user", [{"type": "tool_result", "tool_use_id": "1", "content": [text("3")]}]),
            ANSWERED,
            tools=[{"name": "fare", "input_schema": FARE["function"]["parameters"]}],
        )
    ],
    "gemini": [
        {
            "messages": [
                {"role": "user", "parts": [{"text": "Fare?"}]},
                {
                    "role": "model",
                    "parts": [
                        {"text": "Hm.", "thought": True},
                        {"functionCall": {"name": "fare", "args": {"zones": 2}}},
                    ],
                },
                {
                    "role": "user",
                    "parts": [{"functionResponse": {"name": "fare", "response": {"sum": 3}}}],
                },
                {"role": "model", "parts": [{"text": "3"}]},
            ],
            "tools": [{"functionDeclarations": [FARE["function"]]}],
        }
    ],
    "torchtune and LLaMA-Factory": [
        {
            "messages": [
                say("user", [{"type": "text", "content": "Hi"}]),
                say("assistant", [text("Yes")], masked=True),
            ]
        },
        {
            "messages": [
                say("user", [{"type": "text", "value": "Hi"}]),
                say("assistant", [{"type": "tool_call", "value": CALLED}]),
            ]
        },
    ],
    "texts that are JSON beside parts": [
        ask(say("assistant", answer))
        for answer in (
            [text("Soon.")],
            "4.50",
            "true",
            "007",
            '{"a":  1.0}',
            '["a", "b"]',
            "[1, 2]",
        )
    ],
    "results that are no text": [
        ask(say("tool", result), ANSWERED) for result in ({"sum": 3}, [1, 2], 4, "none")
    ],
    "keys as roles": [
        {
            "conversation": [
                {"system": "Hm.", "human": "Hi", "gpt": "Yes"},
                {"human": "So?", "gpt": "No"},
            ]
        }
    ],
    "turns": [{"dialog": ["Hi", "Hello", "So?", "No"]}],
    "wrapped": [{"chat": use("fare", {"zones": 2}, tools=[FARE])}, {"chat": ask(ANSWERED)}],
    "context": [
        {"instruction": "Add.", "input": {"a": 1}, "output": {"sum": 1}},
        {"instruction": "Add.", "input": {"b": [1, 2]}, "output": {"error": "a"}},
    ],
    "history": [{"instruction": "So?", "output": "No", "history": [["Hi", "Hello"]]}],
    "answers of any type": [
        {"question": "So?", "answer": answer} for answer in ("No", ["a", 1], {"a": 1}, True, "1.50")
    ],
    "answers that are numbers": [{"question": "Sum?", "answer": answer} for answer in (2, 2.5)],
    "answers that are dates": [{"question": "When?", "answer": "2031-05-01"}],
    "squad": [
        {"question": "Who?", "context": "Ann.", "answers": {"text": ["Ann"], "answer_start": [0]}}
    ],
    "last answer": [ask(response="Soon.")],
    "several shapes": [ask(ANSWERED), {"prompt": "Hi", "completion": "Hello"}],
    "completions": [
        {"prompt": [ASKED], "completion": use("fare", {"zones": 2})["messages"][1:]},
        {"prompt": [ASKED], "completion": [ANSWERED | {"reasoning_content": "Hm."}]},
    ],
    "preferences": [
        {"chosen": use("fare", {"zones": 2})["messages"], "rejected": [ASKED, ANSWERED]}
    ],
    "kto": [{"prompt": "Hi", "completion": str(good), "label": good} for good in (True, False)],
    "one message a row": [
        {"conversation_id": 1, "timestamp": f"2031-05-01T09:30:0{9 - place}", **message}
        for place, message in enumerate(use("fare", {"zones": 2})["messages"][::-1])
    ],
    "chatgpt": [export("Hi", "Hello"), export("So?", "No")],
}
#: These have values of several types at one place, which only Arrow's JSON type can hold.
MIXED = {
    "arguments of several types",
    "anthropic",
    "texts that are JSON beside parts",
    "results that are no text",
    "answers of any type",
}


@pytest.fixture(scope="module")
def tokenizer():
    return saved.tokenizer()


def write_lines(folder, rows):
    path = folder / "chats.jsonl"
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return path


def render(tokenizer, path, folder=None):
    """Return the text of each chat, since equal texts have equal tokens with any tokenizer."""
    found = records.load(str(path), Wanted(labelled=False), folder=folder)
    chats = [record.content for record in found.train]
    return [
        tokenizer.apply_chat_template(
            chat, tools=chat[0].get("tools"), chat_template=TEMPLATE, tokenize=False
        )
        for chat in chats
    ]


@pytest.mark.long_except("*calls", "*JSON*", "numbers", "dates")
@pytest.mark.parametrize("form", FORMS)
def test_a_chat_is_the_same_after_datasets_has_saved_it(tmp_path, tokenizer, form):
    if form in MIXED and not hasattr(datasets, "Json"):
        pytest.skip("this release of datasets can't save the form")
    lines = write_lines(tmp_path, FORMS[form])
    dataset = datasets.Dataset.from_json(str(lines), cache_dir=str(tmp_path / "cache"))
    dataset.to_parquet(tmp_path / "chats.parquet")
    dataset.save_to_disk(tmp_path / "saved")
    expected = render(tokenizer, lines)
    assert render(tokenizer, tmp_path / "chats.parquet") == expected
    assert render(tokenizer, tmp_path / "saved") == expected
    assert render(tokenizer, tmp_path / "chats.parquet", tmp_path / "stored") == expected


@pytest.mark.parametrize("form", [form for form in FORMS if form not in MIXED])
def test_a_chat_is_the_same_after_pyarrow_has_padded_it(tmp_path, tokenizer, form):
    rows = FORMS[form]
    parquet.write_table(
        pyarrow.Table.from_struct_array(pyarrow.array(rows)), tmp_path / "a.parquet"
    )
    expected = render(tokenizer, write_lines(tmp_path, rows))
    assert render(tokenizer, tmp_path / "a.parquet") == expected


@pytest.mark.parametrize("form", ["encoded", "texts of messages", "completions", "reasoning"])
def test_messages_of_the_json_type_are_the_same_in_a_csv_file(tmp_path, tokenizer, form):
    if not hasattr(datasets, "Json"):
        pytest.skip("this release of datasets has no JSON type")
    lines = write_lines(tmp_path, FORMS[form])
    dataset = datasets.Dataset.from_json(str(lines), cache_dir=str(tmp_path / "cache"))
    dataset.to_csv(tmp_path / "chats.csv")
    assert render(tokenizer, tmp_path / "chats.csv") == render(tokenizer, lines)


def read_cells(folder, column):
    parquet.write_table(pyarrow.table({"a": column}), folder / "a.parquet")
    (table,) = tables.read(str(folder / "a.parquet")).tables
    return [row["a"] for _, row in table.rows()]


def test_a_null_of_one_call_is_not_given_to_others(tmp_path):
    cells = read_cells(tmp_path, [{"stop": "pier", "note": None}, {"zones": 2}])
    assert cells[1] == {"zones": 2}


def test_a_fraction_in_a_later_batch_shows_that_integers_were_widened(tmp_path):
    assert json.dumps(read_cells(tmp_path, [*[{"sum": 2}] * 600, {"sum": 0.5}])[0]) == '{"sum": 2}'


def test_a_map_is_an_object(tmp_path):
    column = pyarrow.array([[("stop", "pier")]], pyarrow.map_(pyarrow.string(), pyarrow.string()))
    assert read_cells(tmp_path, column) == [{"stop": "pier"}]

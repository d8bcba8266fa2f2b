"""Files of chosen and rejected answers are read as pairs, or say that they are not."""

from __future__ import annotations

import csv
import dataclasses
import json

import pytest

from thinwire.app.data import records
from thinwire.app.data.columns import Wanted
from thinwire.utils.errors import DataError

PAIRS = Wanted(labelled=False, completions=True, preferences=True)
SYSTEM = {"role": "system", "content": "Be brief."}
ASKED = {"role": "user", "content": "Sky?"}
GOOD = {"role": "assistant", "content": "Blue."}
BAD = {"role": "assistant", "content": "Green."}
EARLIER = [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "Hello"}]
TEXTS = {"chosen": "Blue.", "rejected": "Green."}
WHOLE = {"chosen": [ASKED, GOOD], "rejected": [ASKED, BAD]}

#: A row of each format, and the prompt that it has.
CHATS = {
    "explicit": ({"prompt": [ASKED], "chosen": [GOOD], "rejected": [BAD]}, [ASKED]),
    "implicit": (WHOLE, [ASKED]),
    "ultrafeedback": (
        {"prompt": "Sky?", **WHOLE, "messages": [ASKED, GOOD], "score_chosen": 8.5},
        [ASKED],
    ),
    "repeated prompt": ({"prompt": [ASKED], **WHOLE}, [ASKED]),
    "orca": ({"system": "Be brief.", "question": "Sky?", **TEXTS}, [SYSTEM, ASKED]),
    "empty system": ({"system": "", "question": "Sky?", **TEXTS}, [ASKED]),
    "system": ({"system": "Be brief.", "prompt": "Sky?", **TEXTS}, [SYSTEM, ASKED]),
    "implicit with system": ({"system": "Be brief.", **WHOLE}, [SYSTEM, ASKED]),
    "text answers": ({"prompt": [*EARLIER, ASKED], **TEXTS}, [*EARLIER, ASKED]),
    "text prompt": ({"prompt": "Sky?", "chosen": [GOOD], "rejected": [BAD]}, [ASKED]),
    "alpaca": (
        {"instruction": "Say", "input": "sky", "system": "Be brief.", "history": [["Hi", "Hello"]]}
        | TEXTS,
        [SYSTEM, *EARLIER, {"role": "user", "content": "Say\n\nsky"}],
    ),
    "listed": ({"instruction": "Sky?", "input": "", "output": ["Blue.", "Green."]}, [ASKED]),
    "sharegpt": (
        {
            "conversations": [{"from": "human", "value": "Sky?"}],
            "chosen": {"from": "gpt", "value": "Blue."},
            "rejected": {"from": "gpt", "value": "Green."},
        },
        [ASKED],
    ),
    "openai": (
        {"input": {"messages": [ASKED]}, "preferred_output": [GOOD], "non_preferred_output": [BAD]},
        [ASKED],
    ),
    "question": ({"prompt": "Sky?", **TEXTS}, [ASKED]),
    "swift": (
        {"messages": [*EARLIER, ASKED, GOOD], "rejected_response": "Green."},
        [*EARLIER, ASKED],
    ),
    "swift with a list": ({"messages": [ASKED, GOOD], "rejected_response": [BAD]}, [ASKED]),
    "swift with chats": ({"messages": [ASKED, GOOD], "rejected_messages": [ASKED, BAD]}, [ASKED]),
    "swift with a query": (
        {
            "system": "Be brief.",
            "query": "Sky?",
            "response": "Blue.",
            "rejected_response": "Green.",
        },
        [SYSTEM, ASKED],
    ),
    "json": (
        {
            "prompt": json.dumps([ASKED], indent=1),
            "chosen": json.dumps(GOOD, sort_keys=True),
            "rejected": json.dumps([BAD]),
        },
        [ASKED],
    ),
}
PLAIN = {
    "plain": {"prompt": "It is", "chosen": " blue", "rejected": " green"},
    "hh": {"chosen": "It is blue", "rejected": "It is green"},
}
RATED = {
    "trl": {"prompt": "Sky?", "completion": "Blue.", "label": True},
    "chats": {"messages": [ASKED, GOOD], "label": True},
    "alpaca": {"instruction": "Sky?", "output": "Blue.", "kto_tag": True},
}


def load(home, rows, wanted=PAIRS, **options):
    path = home / "pairs.jsonl"
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return records.load(str(path), wanted, **options)


def assert_pair(pair, prompt):
    assert (pair.content, pair.rejected) == ([*prompt, GOOD], [*prompt, BAD])
    assert pair.prompt_length == len(prompt)


@pytest.mark.parametrize("name", CHATS)
def test_each_format_gives_the_prompt_with_both_answers(tmp_path, name):
    row, prompt = CHATS[name]
    assert_pair(load(tmp_path, [row]).train[0], prompt)


@pytest.mark.parametrize(
    "name", ["explicit", "implicit", "ultrafeedback", "orca", "sharegpt", "swift", "json"]
)
def test_csv_and_parquet_files_give_the_same_pair(tmp_path, name):
    import pyarrow as pa
    from pyarrow import parquet

    row, prompt = CHATS[name]
    with (tmp_path / "pairs.csv").open("w", newline="", encoding="utf-8-sig") as file:
        csv.writer(file).writerows([row.keys(), row.values(), row.values()])
    parquet.write_table(pa.Table.from_pylist([row]), tmp_path / "pairs.parquet")
    for file_name in ("pairs.csv", "pairs.parquet"):
        assert_pair(records.load(str(tmp_path / file_name), PAIRS).train[0], prompt)


@pytest.mark.parametrize("name", PLAIN)
def test_plain_texts_stay_texts(tmp_path, name):
    (pair,) = load(tmp_path, [PLAIN[name]]).train
    assert (pair.content, pair.rejected) == ("It is blue", "It is green")
    assert pair.prompt_length == len("It is")


@pytest.mark.parametrize(
    ("row", "text"),
    [
        ({"prompt": "Sky?", **TEXTS}, "prompt"),
        ({"ask": "Sky?", **TEXTS}, "ask"),
        ({"ask": "Sky?", "a": "Blue.", "b": "Green."}, "ask,a,b"),
        ({"a": [ASKED, GOOD], "b": [ASKED, BAD]}, "a,b"),
    ],
)
def test_named_columns_become_chats(tmp_path, row, text):
    wanted = Wanted(text, labelled=False, completions=True, preferences=True)
    assert_pair(load(tmp_path, [row], wanted).train[0], [ASKED])


@pytest.mark.parametrize(
    ("prompt", "answer", "joined"),
    [
        ("<|im_start|>user\nSky?<|im_end|><|im_start|>assistant\n", "Blue.", "Blue."),
        ("<|im_start|>user\nSky?<|im_end|><|im_start|>assistant", "Blue.", "\nBlue."),
        ("<s>[INST] Sky? [/INST]", "Blue.", "Blue."),
        ("\n\nHuman: Sky?\n\nAssistant:", " Blue.", " Blue."),
        ("Human: Sky?", "\n\nAssistant: Blue.", "\n\nAssistant: Blue."),
        ("Do this.\n\n### Instruction:\nSky?\n\n### Response:\n", "Blue.", "Blue."),
        ("Question: Sky?\nAnswer:", "Blue.", " Blue."),
        ("The capital is", " Paris.", " Paris."),
        ("north late?", " Pier 4.", None),
        ("Tell me about ferries", " They float.", None),
        ("north late", "Pier 4.", None),
        ("What does <|im_start|> mean?", "A tag.", None),
        ("Sum up:\nHuman: Hi\nAssistant: Hello\nBe brief.", "Greetings.", None),
    ],
)
def test_only_a_prompt_with_a_format_stays_plain(tmp_path, prompt, answer, joined):
    row = {"system": "", "prompt": prompt, "chosen": answer, "rejected": answer + "!"}
    found = load(tmp_path, [CHATS["explicit"][0], row])
    chat = [ASKED | {"content": prompt}, GOOD | {"content": answer}]
    assert found.train[1].content == (chat if joined is None else prompt + joined)
    assert found.notes[0].startswith("no chat template is used for 1 pair") == (joined is not None)


def test_a_system_prompt_beside_a_written_template_is_counted_as_unused(tmp_path):
    found = load(tmp_path, [{"system": "Be brief.", "question": "[INST] Sky? [/INST]", **TEXTS}])
    assert found.train[0].content == "[INST] Sky? [/INST]Blue."
    assert [item.what for item in found.unused] == ["the column 'system'"]


def test_either_form_of_three_texts_can_be_forced(tmp_path):
    plain = dataclasses.replace(PAIRS, joins_pairs=True)
    assert load(tmp_path, [CHATS["question"][0]], plain).train[0].content == "Sky? Blue."
    chats = dataclasses.replace(PAIRS, text="prompt")
    assert len(load(tmp_path, [PLAIN["plain"]], chats).train[0].content) == 2


@pytest.mark.parametrize(
    "row",
    [
        {"question": "Sky?", "chosen": ["Blue."], "rejected": ["Green.", "Red."]},
        {"prompt": [ASKED], "chosen": [GOOD], "rejected": [[BAD], [GOOD]]},
        {"messages": [ASKED, GOOD], "rejected_response": ["Green.", "Red."]},
    ],
)
def test_further_rejected_answers_are_counted(tmp_path, row):
    found = load(tmp_path, [row])
    assert_pair(found.train[0], [ASKED])
    assert "several answers" in found.unused[0].why


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"prompt": [ASKED | {"role": "narrator"}]}, "'prompt' has the role 'narrator'"),
        ({"chosen": ["Blue.", "Azure."]}, "'chosen' lists several answers"),
    ],
)
def test_unclear_forms_are_refused(tmp_path, changes, message):
    with pytest.raises(DataError, match=f"line 1: {message}"):
        load(tmp_path, [CHATS["explicit"][0] | changes])


@pytest.mark.parametrize("is_stored", [False, True])
def test_supervised_rows_are_decoded_only_if_they_are_messages(tmp_path, is_stored):
    answers = ['{"sender": "bot", "text":"a"}', '{"role":"admin"}', json.dumps(GOOD)[:-1], "[INST]"]
    rows = [{"prompt": json.dumps([ASKED]), "completion": json.dumps(GOOD)}]
    rows += [{"prompt": "Sky?", "completion": answer} for answer in answers]
    folder = tmp_path / "stored" if is_stored else None
    found = load(tmp_path, rows, Wanted(labelled=False), folder=folder)
    expected = [[ASKED, GOOD | {"content": answer}] for answer in ["Blue.", *answers]]
    assert [record.content for record in found.train] == expected
    assert [note.rpartition(" ")[2] for note in found.notes[:2]] == ["4", "5"]


@pytest.mark.parametrize("is_stored", [False, True])
def test_only_chats_without_a_system_prompt_get_the_runs(tmp_path, is_stored):
    other = SYSTEM | {"content": "Be long."}
    rows = [{"messages": [ASKED, GOOD]}, {"messages": [other, ASKED, GOOD]}]
    folder = tmp_path / "stored" if is_stored else None
    found = load(tmp_path, rows, Wanted(labelled=False, system="Be brief."), folder=folder)
    assert [record.content for record in found.train] == [[x, ASKED, GOOD] for x in (SYSTEM, other)]
    assert "--data.system none" in found.notes[0]


def test_a_pair_keeps_its_tools_and_its_prompt_behind_the_runs_system_prompt(tmp_path):
    row = WHOLE | {"tools": [{"name": "look"}]}
    (pair,) = load(tmp_path, [row], dataclasses.replace(PAIRS, system="Be brief.")).train
    tools = [{"type": "function", "function": {"name": "look"}}]
    assert_pair(pair, [SYSTEM | {"tools": tools}, ASKED])


def test_rows_that_are_no_pairs_are_counted(tmp_path):
    row, _ = CHATS["explicit"]
    lacking = [row | {"rejected": None}, row | {"chosen": []}, {"prompt": [ASKED], "chosen": "a"}]
    other_prompts = row | {"chosen": [ASKED, GOOD], "rejected": [EARLIER[0], BAD]}
    found = load(tmp_path, [row, *lacking, other_prompts])
    assert len(found.train) == 1
    assert found.skipped == {"no answer": 3, "no prompt that both answers share": 1}


def test_a_file_without_pairs_is_refused(tmp_path):
    with pytest.raises(DataError, match="needs the columns 'chosen' and 'rejected'"):
        load(tmp_path, [{"messages": [ASKED, GOOD]}])
    (tmp_path / "book.txt").write_text("Once upon a time")
    with pytest.raises(DataError, match="'chosen' and 'rejected'"):
        records.load(str(tmp_path / "book.txt"), PAIRS)


def test_both_answers_count_for_the_limit_of_memory(tmp_path):
    with pytest.raises(records.TooLargeError):
        load(tmp_path, [PLAIN["plain"] | {"rejected": "a" * 2000}], most=1000)


@pytest.mark.parametrize("name", RATED)
def test_thumbs_up_and_down_are_told_that_kto_is_not_built(tmp_path, name):
    good = RATED[name]
    bad = good | {[*good][-1]: False}
    with pytest.raises(DataError, match="KTO, which is not built"):
        load(tmp_path, [good, bad])
    found = load(tmp_path, [good, bad], Wanted(labelled=False))
    assert found.notes[0].startswith("KTO is not built")
    assert [record.place for record in found.train] == ["line 1"]


@pytest.mark.parametrize("labelled", [False, None])
@pytest.mark.parametrize("name", [*CHATS, *PLAIN])
def test_supervised_training_on_pairs_names_the_option(tmp_path, name, labelled):
    row = PLAIN.get(name) or CHATS[name][0]
    found = load(tmp_path, [row], Wanted(labelled=labelled, answers=True))
    assert "--dpo" in found.notes[0]
    learns_rejected = "green" in json.dumps(found.train[0].content).lower()
    assert found.notes[0].startswith("only the chosen answers are learned") != learns_rejected

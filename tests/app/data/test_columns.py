"""Columns are found by their names and by what is in them; two that fit are a question."""

from __future__ import annotations

from typing import Any

import pytest

from thinwire.app.data.column_detection import detect_columns
from thinwire.app.data.columns import Columns, Wanted
from thinwire.utils.errors import DataError

LONG = ["The coffee was hot.", "We waited an hour.", "A lovely garden here.", "It rained in."]
SHORT = ["good", "bad", "good", "bad"]


def find(rows: dict[str, list[Any]], **wanted: Any) -> Columns:
    values = [dict(zip(rows, row, strict=True)) for row in zip(*rows.values(), strict=True)]
    return detect_columns(list(rows), values, Wanted(**wanted), "a.csv")


@pytest.mark.parametrize(
    ("text", "label"),
    [
        ("text", "label"),
        (" text ", " Label"),
        ("TEXT", "Labels"),
        ("Review Text", "Stars"),
        ("reviewText", "star_rating"),
        ("sentence", "class"),
        ("content", "Category"),
        ("tweet", "sentiment"),
        ("v2", "v1"),  # by what is in them
        ("0", "1"),
    ],
)
def test_text_and_label_are_found_whatever_they_are_called(text: str, label: str) -> None:
    found = find({"id": [7, 8, 9, 10], label: SHORT, text: LONG}, labelled=True)
    assert (found.kind, found.text, found.label) == ("text", (text,), label)


def test_exact_names_and_given_ones_go_first() -> None:
    rows = {"Text": LONG, "text": LONG, "review": LONG, "label": SHORT, "label_text": SHORT}
    assert find(rows, labelled=True).text == ("text",)
    assert find(rows, labelled=True).label == "label"
    assert find(rows, text="review", label="label_text").text == ("review",)
    assert find({"Review": LONG}, text="review").text == ("Review",)
    with pytest.raises(DataError, match=r"no column 'body'.*set --data.text"):
        find(rows, text="body")


@pytest.mark.parametrize(
    ("rows", "says"),
    [
        ({"review": LONG, "comment": LONG}, "'review' or 'comment' could be the text.*data.text"),
        ({"sentence1": LONG, "sentence2": LONG}, "'sentence1' or 'sentence2' could be the text"),
        ({"question": LONG, "choices": LONG, "answer": SHORT}, "'choices' would be left out"),
        ({"one": LONG, "two": LONG}, "'one' or 'two' could be the text.*data.text"),
        (
            {"text": LONG, "topic": SHORT, "sentiment": SHORT},
            "'topic' or 'sentiment' could be the class; choose with --data.label",
        ),
        (
            {"text": LONG, "a": SHORT, "b": SHORT},
            "'a' or 'b' could be the class; choose with --data.label",
        ),
        ({"text": LONG, "other": LONG}, "no column has classes; there is other: name one"),
        ({"id": [1, 2, 3, 4]}, "neither a column 'text' nor 'messages'.*there is id"),
    ],
)
def test_what_could_be_two_things_is_asked(rows: dict[str, list[Any]], says: str) -> None:
    with pytest.raises(DataError, match=says):
        find(rows, labelled="text" in rows)


def test_questions_and_answers_belong_together() -> None:
    found = find({"instruction": LONG, "input": ["", *LONG[1:]], "output": LONG, "category": SHORT})
    assert (found.kind, found.text, found.answer) == (
        "exchange",
        ("instruction", "input"),
        "output",
    )
    assert found.label is None
    for prompt, answer in (
        ("prompt", "completion"),
        ("Question", "Answer"),
        ("instruction", "response"),
        ("input", "output"),
        ("query", "response"),
        ("input", "target"),
        ("Q", "A"),
    ):
        found = find({"system_prompt": LONG, prompt: LONG, answer: LONG})
        assert (found.text, found.answer, found.system) == ((prompt,), answer, "system_prompt")
        assert find({prompt: LONG, answer: LONG}, text=prompt).answer == answer
    found = find({"frage": LONG, "antwort": LONG}, text="frage,antwort")
    assert (found.text, found.answer) == (("frage",), "antwort")
    with pytest.raises(DataError, match="'question,answer' or 'question,response' could be"):
        find({"question": LONG, "answer": LONG, "response": LONG})


def test_answers_alone_are_learned_from_the_conversation_beside_its_text() -> None:
    rows = {"instruction": LONG, "output": LONG, "text": LONG}
    assert find(rows).text == ("text",)
    assert find(rows, answers=True).text == ("instruction",)
    assert find({"text": LONG}, answers=True).text == ("text",)


def test_of_answers_in_pairs_the_better_ones_are_learned() -> None:
    chats = [[{"role": "user", "content": text}] for text in LONG]
    answers = [{"from": "gpt", "value": text} for text in LONG]
    found = find({"conversations": chats, "chosen": answers, "rejected": answers})
    assert (found.kind, found.text, found.answer) == ("exchange", ("conversations",), "chosen")
    found = find({"chosen": [[*chats[0], answers[0]]], "rejected": [[*chats[0], answers[1]]]})
    assert (found.kind, found.text) == ("messages", ("chosen",))


def test_classes_are_found_by_what_is_in_them_where_no_other_column_has_any() -> None:
    assert find({"text": LONG, "Stimmung": SHORT}).label == "Stimmung"
    assert find({"text": LONG, "a": SHORT, "b": SHORT}).label is None
    assert find({"text": LONG, "a": ["x", "y", "x", None]}).label is None
    assert find({"text": LONG, "id": [1, 2, 3, 4]}).label is None
    assert find({"when": ["Mon Apr 6 22:19:45 2009"] * 4, "said": LONG}).text == ("said",)


def test_a_classifier_takes_a_question_for_the_text_that_it_is() -> None:
    found = find({"question": LONG, "label": SHORT}, labelled=True)
    assert (found.kind, found.text, found.label) == ("text", ("question",), "label")


def test_a_column_of_parts_has_nothing_else_in_it() -> None:
    assert find({"text": LONG, "Split": ["train", "VAL", "test", "Train"]}).part == "Split"
    assert find({"text": LONG, "phase": ["train", "VAL", "test", "Train"]}).part == "phase"
    assert find({"text": LONG, "set": ["train", "dishes", "test", "train"]}).part is None

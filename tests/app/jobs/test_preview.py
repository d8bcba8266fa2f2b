"""``thinwire data``: what would be trained on."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.models import saved
from thinwire.app.cli import main
from thinwire.app.cli.data import parse_data_args

REVIEWS = "text;stars\nGood, not great;4\nDear;1\nFine;4\n;4\n"


def shown(capsys: pytest.CaptureFixture[str], *words: str) -> dict[str, object]:
    """What the command tells programs."""
    assert main(["data", *words, "--json"]) == 0
    document: dict[str, object] = json.loads(capsys.readouterr().out)
    return document


def test_a_table_is_shown_as_it_is_trained_on(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "reviews.csv"
    file.write_text(REVIEWS)
    found = shown(capsys, str(file))
    assert (found["format"], found["rows"], found["columns"]) == ("csv", 3, ["text", "stars"])
    assert found["splits"] == {"train": 3, "validation": 0, "test": 0}
    assert found["classes"] == {"1": 1, "4": 2}
    assert found["samples"][0] == {
        "text": "Good, not great",
        "label": "4",
        "where": f"{file} line 2",
    }
    entry = {"what": str(file), "why": "no text", "count": 1, "places": ["line 5"]}
    assert found["left_out"] == [entry]
    assert main(["data", str(file)]) == 0
    assert "classes: 1 (1), 4 (2)" in capsys.readouterr().out


def test_settings_name_the_data_too(tmp_path: Path) -> None:
    (tmp_path / "run.toml").write_text('[data]\npath = "a.csv"\ntext = "body"\n')
    config = parse_data_args([str(tmp_path / "run.toml"), "--data.text", "title"])
    assert (config.data.path, config.data.text) == ("a.csv", "title")


def test_of_a_models_tokens_those_are_marked_that_the_loss_counts(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    model, chats = saved.save(tmp_path / "model"), saved.chats(tmp_path / "chats.jsonl")
    words = ["--model.path", str(model), "--data.loss", "assistant"]
    sample = shown(capsys, str(chats), *words)["samples"][0]
    answers = [m["content"] for m in sample["messages"] if m["role"] == "assistant"]
    assert len(sample["tokens"]) == len(sample["counts"]) > sum(sample["counts"]) > 0
    assert all(answer in sample["learned"] for answer in answers)
    assert sample["messages"][0]["content"] not in sample["learned"]


def test_a_model_gets_the_tools_and_learns_no_answer_of_weight_0(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    model, chats = saved.save(tmp_path / "model"), tmp_path / "chats.jsonl"
    names = "{% for tool in tools or [] %}{{ tool.function.name }} {% endfor %}"
    (tmp_path / "model" / "chat_template.jinja").write_text(names + saved.TEMPLATE)
    said = [("user", "red"), ("assistant", "green"), ("user", "blue"), ("assistant", "warm")]
    messages = [{"role": role, "content": content} for role, content in said]
    messages[1]["weight"] = 0
    chats.write_text(json.dumps({"messages": messages, "tools": [{"name": "old"}]}))
    words = ["--model.path", str(model), "--data.loss", "assistant"]
    [sample] = shown(capsys, str(chats), *words)["samples"]
    assert sample["messages"] == messages
    assert sample["tokens"][:3] == ["old", "user:", "red"]
    assert sample["learned"].split() == ["warm", "</s>"]


def test_of_a_text_with_a_class_only_the_number_of_tokens_is_shown(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "a.csv").write_text("text,label\nred green,warm\nblue,cold\n")
    model = saved.save(tmp_path / "model")
    words = ["--model.path", str(model), "--model.kind", "classifier"]
    assert main(["data", str(tmp_path / "a.csv"), *words]) == 0
    out = capsys.readouterr().out
    assert " tokens\n" in out
    assert "the loss counts" not in out

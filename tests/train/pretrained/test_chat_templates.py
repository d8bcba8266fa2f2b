"""The kinds of chat templates in docs/reference/chats.md, each in its smallest form."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.train.pretrained.test_chats import CHATS, MARKED, PLAIN, learned, said, saved, tokens
from thinwire.config.config import ConfigError
from thinwire.tasks.pretrained.tokens import Tokenizer

MARK, END_OF_MARK = "{% generation %}", "{% endgeneration %}"
CONTENT = "{{ m.content }}"


def tokenizer(folder: Path, answer: str, prompt: str = "A:", question: str = "") -> Tokenizer:
    """Return a tokenizer whose template writes an answer, its prompt and other messages so."""
    question = question or f"Q:{CONTENT}<end>"
    template = (
        "{% for m in messages %}{% if m.role == 'assistant' %}"
        + answer
        + "{% else %}"
        + question
        + "{% endif %}{% endfor %}{% if add_generation_prompt %}"
        + prompt
        + "{% endif %}"
    )
    return Tokenizer(saved(folder, template))


def test_marks_that_include_the_think_tag_of_the_prompt_are_not_used(tmp_path: Path) -> None:
    answer = f"A:{MARK}<think>R</think>{CONTENT}<end>{END_OF_MARK}"
    ours = tokenizer(tmp_path, answer, prompt="A:<think>")
    assert learned(ours, said("q", "one")) == "R</think>one<end>"


def test_marks_after_the_think_tag_of_the_prompt_are_used(tmp_path: Path) -> None:
    # These marks leave out the R, which would count without them.
    answer = f"A:<think>R{MARK}</think>{CONTENT}<end>{END_OF_MARK}"
    ours = tokenizer(tmp_path, answer, prompt="A:<think>")
    assert learned(ours, said("q", "one")) == "</think>one<end>"


def test_a_stop_token_counts_even_if_the_marks_leave_it_out(tmp_path: Path) -> None:
    ours = tokenizer(tmp_path, f"A:{MARK}{CONTENT}{END_OF_MARK}<end>")
    assert learned(ours, said("q", "one", "r", "two")) == "one<end>two<end>"


def test_reasoning_does_not_count_if_the_prompt_turns_thinking_off(tmp_path: Path) -> None:
    ours = tokenizer(tmp_path, f"A:{CONTENT}<end>", prompt="A:<think></think>")
    assert learned(ours, said("q", "<think>R</think>one")) == "one<end>"


def test_an_empty_thought_of_the_prompt_precedes_each_answer(tmp_path: Path) -> None:
    ours = tokenizer(tmp_path, f"A:{CONTENT}<end>", prompt="A:<think></think>")
    chat = said("q", "one", "r", "two")
    text = ours.hf.decode(tokens(ours, chat)[0])
    assert text == "Q:q<end>A:<think></think>one<end>Q:r<end>A:<think></think>two<end>"
    assert learned(ours, chat) == "one<end>two<end>"


def test_a_thought_that_the_template_removes_is_kept(tmp_path: Path) -> None:
    ours = tokenizer(tmp_path, "A:{{ m.content.split('</think>')[-1] }}<end>")
    assert learned(ours, said("q", "<think>R</think>one")) == "<think>R</think>one<end>"


def test_earlier_answers_get_the_thought_block_that_only_the_last_has(tmp_path: Path) -> None:
    ours = tokenizer(tmp_path, "A:{% if loop.last %}<think></think>{% endif %}{{ m.content }}<end>")
    expected = "<think></think>one<end><think></think>two<end>"
    assert learned(ours, said("q", "one", "r", "two")) == expected


def test_the_next_roles_tag_counts_if_nothing_else_ends_an_answer(tmp_path: Path) -> None:
    ours = tokenizer(tmp_path, f"<bot>{CONTENT}", "<bot>", question=f"<user>{CONTENT}")
    assert learned(ours, said("q", "one", "r", "two")) == "one<user>two<user>"


@pytest.mark.parametrize("template", [PLAIN, MARKED], ids=["plain", "marked"])
def test_a_tool_call_that_the_template_leaves_out_is_refused(tmp_path: Path, template: str) -> None:
    with pytest.raises(ConfigError, match="calls the tool add"):
        tokens(Tokenizer(saved(tmp_path, template)), CHATS["tools"])

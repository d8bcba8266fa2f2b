"""The kinds of chat templates in docs/guides/chat-templates.md, each in its smallest form."""

from __future__ import annotations

import importlib.util
import json
from pathlib import Path

import pytest

from tests.app.tasks.pretrained.test_chats import (
    CHATS,
    MARKED,
    PLAIN,
    TOOLS,
    learned,
    said,
    saved,
    tokens,
)
from thinwire.app.config.config import ConfigError
from thinwire.app.tasks.pretrained.tokens import Tokenizer

MARK, END_OF_MARK = "{% generation %}", "{% endgeneration %}"
CONTENT = "{{ m.content }}"
SYSTEM = {"role": "system", "content": "S", "tools": TOOLS}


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


@pytest.fixture(params=["phi4_mini", "phi4_mini_training"])
def phi(request: pytest.FixtureRequest, tmp_path: Path) -> Tokenizer:
    """A tokenizer with Phi-4-mini's template, without and with marks around its answers."""
    trl = importlib.util.find_spec("trl")
    if trl is None or trl.origin is None:
        pytest.skip("TRL has the template")
    file = Path(trl.origin).with_name("chat_templates") / f"{request.param}.jinja"
    # The tag that ends a message has to be a token, as it is in the model's tokenizer.
    return Tokenizer(saved(tmp_path, file.read_text().replace("<|end|>", "<end>")), turns="whole")


def test_a_template_that_reads_tools_as_a_text_gets_their_json(phi: Tokenizer) -> None:
    turns = said("q", "one", "r", "two")
    expected = phi.hf.apply_chat_template([SYSTEM | {"tools": json.dumps(TOOLS)}, *turns])
    assert tokens(phi, [SYSTEM, *turns])[0] == expected["input_ids"]
    assert learned(phi, [SYSTEM, *turns]) == "one<end>two<end></s>"


def test_the_text_of_the_tools_does_not_hide_that_a_call_is_left_out(phi: Tokenizer) -> None:
    with pytest.raises(ConfigError, match="calls the tool add"):
        tokens(phi, [SYSTEM, *said("q"), *CHATS["tools"][1:]])


@pytest.mark.parametrize("tools", ["{{ m.tools }}", "{{ m.tools | tojson }}"])
def test_a_template_that_takes_a_list_of_tools_gets_the_list(tmp_path: Path, tools: str) -> None:
    question = "Q:{{ m.content }}{% if m.tools %}" + tools + "{% endif %}<end>"
    ours = tokenizer(tmp_path, f"A:{CONTENT}<end>", question=question)
    chat = [SYSTEM, *said("q", "one")]
    assert tokens(ours, chat)[0] == ours.hf.apply_chat_template(chat)["input_ids"]

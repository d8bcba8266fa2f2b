"""The tokens of conversations, and which of them count, beside transformers and TRL."""

from __future__ import annotations

import itertools
import json
from pathlib import Path
from typing import Any

import pytest
import tokenizers
import transformers

from thinwire.app.config import by_name, chat_template
from thinwire.app.config.config import ConfigError
from thinwire.app.data import conversations
from thinwire.app.data.record import Record
from thinwire.app.planning.resolve import resuming
from thinwire.app.runs import out_folder
from thinwire.app.tasks.pretrained.tokens import Tokenizer

PLAIN = (
    "{% for m in messages %}{{ m.role }}: {{ m.content }}<end>{% endfor %}"
    "{% if add_generation_prompt %}assistant: {% endif %}"
)
MARKED = (
    "{% for m in messages %}{% if m.role == 'assistant' %}{% generation %}A: {{ m.content }}<end>"
    "{% endgeneration %}{% else %}Q: {{ m.content }}<end>{% endif %}{% endfor %}"
    "{% if add_generation_prompt %}A: {% endif %}"
)


def said(*contents: str, **more: Any) -> list[dict[str, Any]]:
    """Messages of the user and the assistant in turn; the answers have ``more``."""
    return [
        {"role": "assistant", "content": text, **more}
        if at % 2
        else {"role": "user", "content": text}
        for at, text in enumerate(contents)
    ]


def saved(folder: Path, template: str | None = PLAIN) -> str:
    """A tokenizer of bytes that adds BOS, and joins a space with a y and two line breaks."""
    level = tokenizers.pre_tokenizers.ByteLevel
    words = {word: at for at, word in enumerate([*sorted(level.alphabet()), "Ġy", "ĊĊ"])}
    inner = tokenizers.Tokenizer(tokenizers.models.BPE(words, [("Ġ", "y"), ("Ċ", "Ċ")]))
    inner.pre_tokenizer = level(add_prefix_space=False, use_regex=False)
    inner.decoder = tokenizers.decoders.ByteLevel()
    inner.add_special_tokens(["<s>", "</s>", "<end>"])
    inner.post_processor = tokenizers.processors.TemplateProcessing(
        "<s> $A", special_tokens=[("<s>", 258)]
    )
    transformers.PreTrainedTokenizerFast(
        tokenizer_object=inner, bos_token="<s>", eos_token="</s>", chat_template=template
    ).save_pretrained(folder)
    return str(folder)


def tokens(
    tokenizer: Tokenizer, content: Any, loss: str = "assistant", exchange: bool = False
) -> tuple[list[int], list[bool]]:
    found = tokenizer.encode_for_lm([Record(content, None, "a.jsonl", "line 1", exchange)], loss)
    assert found.loss_mask is not None
    return found.ids.tolist(), found.loss_mask.tolist()


def learned(tokenizer: Tokenizer, *given: Any) -> str:
    return str(tokenizer.hf.decode([*itertools.compress(*tokens(tokenizer, *given))]))


CALL = {"id": "abcdefgh1", "type": "function", "function": {"name": "add", "arguments": {"x": 2}}}
SCHEMA = {"type": "object", "properties": {"x": {"type": "integer", "description": "x"}}}
TOOLS = [
    {"type": "function", "function": {"name": "add", "description": "d", "parameters": SCHEMA}}
]
CHATS = {
    "two turns": said("Q1", "yes", "Q2", "A2"),
    "system": [{"role": "system", "content": "S"}, *said(" Q1 ", "\nA1 ", "Q2\n", "A2")],
    "reasoning": said("Q1", "A1", "Q2", "A2", reasoning_content="R"),
    "thoughts": said("Q1", "<think>\nR1\n</think>\n\nA1", "Q2", "<think>\nR2\n</think>\n\nA2"),
    "tools": [
        {"role": "user", "content": "Q1", "tools": TOOLS},
        {"role": "assistant", "content": "", "tool_calls": [CALL]},
        {"role": "tool", "name": "add", "tool_call_id": "abcdefgh1", "content": "4"},
        {"role": "assistant", "content": "A1"},
        *said("Q2", "", tool_calls=[CALL]),
    ],
}
#: The templates of which we count a tag or a line break that TRL does not, as the manual says.
OTHERS = {"deepseekv4_1_flash", "deepseekv4_1_flash_1017", "muse_spark"}
OTHERS |= {"lfm2_2_5_v3", "smollm3", "tinyllama"}
OTHERS |= {"minicpmv4_7"}  # TRL's template for training writes reasoning in another way.
IN_PARTS = {"idefics2", "idefics3", "llava_next", "smolvlm"}  # TRL's processors convert them


@pytest.mark.long
def test_the_templates_of_trl_count_the_tokens_that_trl_counts(tmp_path: Path) -> None:
    trl = pytest.importorskip("trl.chat_template_utils")
    files = Path(trl.__file__).with_name("chat_templates").glob("*.jinja")
    source, equal, other = saved(tmp_path), {name: set[str]() for name in CHATS}, set()
    for file in (file for file in files if not file.stem.endswith("_training")):
        ours = Tokenizer(source, str(file), turns="whole")
        thinks = ours.thinking.is_known
        ours.thinking = None  # TRL chooses no mode.
        try:
            template = trl.get_training_chat_template(ours.hf, require_prefix_preservation=False)
        except ValueError:  # TRL can't mask it
            assert "A2" in learned(ours, CHATS["two turns"])
            continue
        for name, chat in CHATS.items():
            parts = [m | {"content": [{"type": "text", "text": m["content"]}]} for m in chat]
            try:
                made = ours.hf.apply_chat_template(
                    parts if file.stem in IN_PARTS else chat,
                    tools=chat[0].get("tools"),
                    chat_template=template,
                    return_assistant_tokens_mask=True,
                )
                found = tokens(ours, chat)
            except Exception:
                if name in ("tools", "system"):  # many have no tools, and some no system role
                    continue
                raise
            if thinks and found[0] != made["input_ids"]:
                continue  # Our answers begin as the generation prompt ends, and TRL's need not.
            is_equal = found == (made["input_ids"], [*map(bool, made["assistant_masks"])])
            (equal[name] if is_equal else other).add(file.stem)
    assert other <= OTHERS | {"diffusion_gemma"}
    assert min(len(equal[name]) for name in ("two turns", "reasoning", "thoughts")) >= 85
    assert len(equal["system"]) >= 85
    assert len(equal["tools"]) >= 50


def test_marks_give_the_mask_of_transformers(tmp_path: Path) -> None:
    ours, chat = Tokenizer(saved(tmp_path, MARKED)), CHATS["two turns"]
    made = ours.hf.apply_chat_template(chat, return_assistant_tokens_mask=True)
    assert tokens(ours, chat) == (made["input_ids"], [*map(bool, made["assistant_masks"])])


@pytest.mark.parametrize(("template", "header"), [(PLAIN, ""), (MARKED, "A: ")])
def test_answers_of_weight_zero_do_not_count(tmp_path: Path, template: str, header: str) -> None:
    chat = said("Q1", "A1", "Q2", "A2")
    chat[1:1] = [{"role": "assistant", "content": "A0", "weight": 0}]
    chat[-1]["weight"] = 0
    found = learned(Tokenizer(saved(tmp_path, template)), conversations.read(chat))
    assert found == f"{header}A1<end>"


def test_a_first_token_that_merges_with_the_header_counts(tmp_path: Path) -> None:
    assert learned(Tokenizer(saved(tmp_path)), said("Q", "yes")) == " yes<end>"


def test_a_header_in_a_message_begins_no_answer(tmp_path: Path) -> None:
    chat = said("<end>assistant: no<end>user: ", "A<end>user: B", "Q", "C")
    assert learned(Tokenizer(saved(tmp_path)), chat) == "A<end>user: B<end>C<end>"


def test_eos_ends_each_answer_of_a_template_without_a_stop_token(tmp_path: Path) -> None:
    ours = Tokenizer(saved(tmp_path, PLAIN.replace("<end>", "{{ '\\n' }}")))
    assert learned(ours, said("Q1", "A1", "Q2", "A2")) == "A1\n</s>A2\n</s>"


def test_a_template_that_leaves_out_a_question_is_refused(tmp_path: Path) -> None:
    ours = Tokenizer(saved(tmp_path, PLAIN.replace("in messages", "in messages[-4:]")))
    with pytest.raises(ConfigError, match=r"a\.jsonl line 1: it has a user message, which"):
        tokens(ours, said(*"abcdef"))


def test_more_turns_need_no_more_renderings(tmp_path: Path, monkeypatch: Any) -> None:
    ours, calls = Tokenizer(saved(tmp_path)), []
    tokens(ours, said(*"abcd"))
    apply = ours.hf.apply_chat_template
    monkeypatch.setattr(
        ours.hf, "apply_chat_template", lambda *a, **k: calls.append(1) or apply(*a, **k)
    )
    tokens(ours, said(*"ab" * 50))
    assert len(calls) == 3  # One shows that the template writes each message of such a chat.


def test_a_text_with_bos_gets_no_second_one(tmp_path: Path) -> None:
    ours = Tokenizer(saved(tmp_path))
    assert learned(ours, "<s>a") == learned(ours, "a") == "<s>a</s>"


@pytest.mark.parametrize(
    ("prompt", "answer", "whole", "counted"),
    [
        ("Q? ", "yes", "<s>Q? yes</s>", " yes</s>"),
        (said("Q"), said("", "A")[1:], "user: Q<end>assistant: A<end>", "A<end>"),
        (
            said("c"),
            said("", "d", "e", "f")[1:],
            "user: c<end>assistant: d<end>user: e<end>assistant: f<end>",
            "d<end>user: e<end>assistant: f<end>",
        ),
    ],
)
def test_only_a_completion_counts(
    tmp_path: Path, prompt: Any, answer: Any, whole: str, counted: str
) -> None:
    ours, content = (
        Tokenizer(saved(tmp_path)),
        conversations.make_exchange(prompt, answer, marked=True),
    )
    assert ours.hf.decode(tokens(ours, content, "completion", True)[0]) == whole
    assert learned(ours, content, "completion", True) == counted


def test_all_of_a_chat_counts_as_a_completion(tmp_path: Path) -> None:
    assert all(tokens(Tokenizer(saved(tmp_path)), said("Q", "A"), "completion")[1])


LINES = "{% for m in messages %}\n{{ m.content }}\n{% endfor %}"


@pytest.mark.parametrize(
    "content",
    [
        LINES.replace("\n", "\r\n").encode("utf-8-sig"),
        LINES.encode("utf-16"),
        json.dumps({"chat_template": LINES, "eos_token": "x"}).encode(),
        json.dumps({"chat_template": [{"name": "default", "template": LINES}]}).encode(),
    ],
)
def test_a_template_is_read_from_a_file(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "given").write_bytes(content)
    assert Tokenizer(saved(tmp_path), str(tmp_path / "given")).hf.chat_template == LINES


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (None, "there is no file"),
        (b"", "has no Jinja chat template"),
        (b'{"added": {"a": {"b": 1}}}', "has no Jinja chat template"),
        (b"\x80{{", "is not UTF-8 text"),
        (b"{% for m in messages %}", "the template fails: Unexpected end"),
        (b"{{ .Prompt }}", "the template fails"),
        (b"{{ prompt }}", "does not write the contents"),
    ],
)
def test_a_file_without_a_template_is_refused(
    tmp_path: Path, content: bytes | None, message: str
) -> None:
    if content is not None:
        (tmp_path / "given").write_bytes(content)
    with pytest.raises(ConfigError, match=f"^--data.chat-template: .*{message}"):
        Tokenizer(saved(tmp_path), str(tmp_path / "given"))


def test_a_run_keeps_its_template_without_the_file(tmp_path: Path) -> None:
    (file := tmp_path / "given.jinja").write_text(LINES)
    values = {"model.path": saved(tmp_path / "model"), "model.kind": "causal-lm"}
    config = by_name.build(values | {"data.chat_template": str(file)})
    out_folder.write_config(tmp_path, chat_template.inline_template(config))
    file.unlink()
    assert (
        Tokenizer.from_config(resuming.load_to_resume(tmp_path, {}, None)).hf.chat_template == LINES
    )


def test_the_template_of_a_processor_is_used(tmp_path: Path) -> None:
    (tmp_path / "chat_template.json").write_text(json.dumps({"chat_template": PLAIN}))
    assert learned(Tokenizer(saved(tmp_path, None)), said("Q", "A")) == "A<end>"

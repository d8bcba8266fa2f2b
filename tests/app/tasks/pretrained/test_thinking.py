"""Chats are trained in the mode of thinking that they show, and the export is asked in it."""

from __future__ import annotations

import importlib.metadata
import json
from pathlib import Path
from typing import Any

import pytest
import tokenizers
import transformers

from tests.app import one_process
from tests.app.tasks.pretrained.test_chats import (
    CALL,
    CHATS,
    PLAIN,
    TOOLS,
    learned,
    said,
    saved,
    tokens,
)
from thinwire.app.config import by_name, chat_template
from thinwire.app.config.config import ConfigError
from thinwire.app.data.conversations import add_template_arguments
from thinwire.app.data.record import Record, RecordList
from thinwire.app.planning.resolve import resuming
from thinwire.app.tasks.pretrained.base_model import base_files
from thinwire.app.tasks.pretrained.chats.chat_setup import load_chat_setup
from thinwire.app.tasks.pretrained.chats.checks import (
    Asking,
    choose_asking,
    list_dropped_texts,
    list_dropped_thoughts,
)
from thinwire.app.tasks.pretrained.chats.template_defaults import add_defaults, read_defaults
from thinwire.app.tasks.pretrained.prompts import extract_prompt
from thinwire.app.tasks.pretrained.tokens import Tokenizer

TEMPLATES = Path(str(importlib.metadata.distribution("trl").locate_file("trl/chat_templates")))
QWEN = str(TEMPLATES / "qwen3_8.jinja")
KINDS = {
    "plain": said("Q1", "A1"),
    "reasoning": said("Q1", "A1", reasoning_content="R1"),
    "inline": said("Q1", "<think>\nR1\n</think>\n\nA1"),
}
MISMATCH = "does not begin the trained tokens"


@pytest.fixture(scope="module")
def source(tmp_path_factory: pytest.TempPathFactory) -> str:
    return saved(tmp_path_factory.mktemp("tokenizer"))


def records_of(*chats: Any) -> RecordList:
    return RecordList(Record(chat, None, "a.jsonl", f"line {n}") for n, chat in enumerate(chats, 1))


def split_like_gpt2(tokenizer: Tokenizer) -> None:
    """Let two line breaks be one token at the end of a text, and two before a word."""
    splitter = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.hf.backend_tokenizer.pre_tokenizer = splitter


def ask(tokenizer: Tokenizer, *chats: Any, loss: str = "assistant") -> Asking:
    values = {
        "model.kind": "causal-lm",
        "data.loss": loss,
        "data.thinking": tokenizer.thinking_mode,
    }
    return choose_asking(by_name.build(values), records_of(*chats), tokenizer)


def exported_prompt(tokenizer: Tokenizer, asking: Asking, chat: Any, **more: Any) -> list[int]:
    """The prompt that transformers writes with the exported template."""
    template = add_defaults(tokenizer.hf.chat_template, asking.arguments or {})
    options = {"chat_template": template, "add_generation_prompt": True, "return_dict": False}
    prompt = tokenizer.hf.apply_chat_template(chat, **options, **more)
    if "Q1" not in tokenizer.hf.decode(prompt):  # The templates of some vision models take parts.
        parts = [m | {"content": [{"type": "text", "text": m["content"]}]} for m in chat]
        prompt = tokenizer.hf.apply_chat_template(parts, **options, **more)
    return list(prompt)


@pytest.mark.long
def test_the_exported_prompt_begins_the_trained_tokens_or_the_run_says_so(source: str) -> None:
    files, warned = sorted(TEMPLATES.glob("*.jinja")), set()
    for file in files:
        ours = Tokenizer(source, str(file))
        split_like_gpt2(ours)
        for kind, chat in KINDS.items():
            for loss in ("assistant", "all"):
                ours.thinking_mode = None
                asking = ask(ours, chat, loss=loss)
                trained = ours.encode_for_lm(records_of(chat), loss).ids.tolist()
                prompt = exported_prompt(ours, asking, chat[:1])
                begins = trained[: len(prompt)] == prompt
                assert begins != any(MISMATCH in note for note in asking.notes), (file.stem, kind)
                if not begins:
                    warned.add(file.stem)
                text = ours.hf.decode(trained).rpartition("Q1")[2]
                assert text.count("</think>") <= 1, (file.stem, kind, loss)
                assert kind != "inline" or "R1" in text, (file.stem, loss)
    assert len(files) >= 200
    # These have marks, and so keep the tokens of transformers, whose last line breaks differ here.
    assert all(name.startswith("llama3") and name.endswith("_training") for name in warned)


@pytest.mark.parametrize(("kind", "thinks"), [("plain", False), ("reasoning", True)])
def test_a_chat_has_the_tokens_of_transformers_in_its_mode(
    source: str, kind: str, thinks: bool
) -> None:
    ours = Tokenizer(source, QWEN)
    expected = ours.hf.apply_chat_template(KINDS[kind], enable_thinking=thinks, return_dict=False)
    assert tokens(ours, KINDS[kind])[0] == expected
    asking = ask(ours, KINDS[kind])
    assert asking.arguments == {"enable_thinking": thinks}
    assert asking.notes[0].startswith(f"thinking is {'on' if thinks else 'off'}, since")


@pytest.mark.parametrize("loss", ["assistant", "all"])
def test_a_prompt_keeps_the_tokens_that_it_has_without_an_answer(source: str, loss: str) -> None:
    ours = Tokenizer(source, QWEN)
    split_like_gpt2(ours)
    prompt = exported_prompt(ours, ask(ours, KINDS["plain"], loss=loss), said("Q1"))
    trained = ours.encode_for_lm(records_of(KINDS["plain"]), loss).ids.tolist()
    assert trained == prompt + ours.hf.encode("A1<|im_end|>\n", add_special_tokens=False)


@pytest.mark.parametrize("name", ["qwen3_8", "gptoss", "gemma4", "deepseek_r1_distill"])
def test_a_thought_in_the_content_is_learned_like_one_in_its_field(source: str, name: str) -> None:
    ours = Tokenizer(source, str(TEMPLATES / f"{name}.jinja"))
    assert tokens(ours, KINDS["inline"]) == tokens(ours, KINDS["reasoning"])
    assert "R1" in learned(ours, KINDS["inline"])


def test_mixed_chats_keep_their_modes_and_most_decide_the_default(source: str) -> None:
    ours = Tokenizer(source, QWEN)
    asking = ask(ours, KINDS["plain"], KINDS["reasoning"], KINDS["plain"])
    assert (asking.thinking, asking.arguments) == ("per-chat", {"enable_thinking": False})
    prompt = exported_prompt(ours, asking, said("Q1"), enable_thinking=True)
    assert tokens(ours, KINDS["reasoning"])[0][: len(prompt)] == prompt


def test_a_held_out_chat_without_reasoning_is_asked_as_training_asked(source: str) -> None:
    ours = Tokenizer(source, QWEN)
    asking = ask(ours, KINDS["reasoning"])
    prompt = extract_prompt(records_of(KINDS["plain"])[0], 1, ours, "assistant")
    assert prompt is not None
    assert prompt.ids == exported_prompt(ours, asking, said("Q1"))
    assert ours.hf.decode(prompt.answer) == "</think>\n\nA1<|im_end|>\n"


def test_a_row_goes_before_the_setting(source: str) -> None:
    ours = Tokenizer(source, QWEN, arguments="reasoning_effort=low,preserve_thinking=false")
    first, answer = KINDS["reasoning"]
    chat = [first | {"chat_template_kwargs": {"reasoning_effort": "medium"}}, answer]
    expected = ours.hf.apply_chat_template(chat, reasoning_effort="medium", return_dict=False)
    assert tokens(ours, chat)[0] == expected
    defaults = {"enable_thinking": True, "reasoning_effort": "medium", "preserve_thinking": False}
    assert ask(ours, chat).arguments == defaults


@pytest.mark.parametrize("value", ["false", "no", 0])
def test_a_switch_that_only_looks_like_false_is_refused(source: str, value: Any) -> None:
    arguments = {"enable_thinking": value}
    with pytest.raises(ConfigError, match=r"^--data\.chat-template-kwargs: enable_thinking is"):
        ask(Tokenizer(source, QWEN, arguments=json.dumps(arguments)), KINDS["plain"])
    with pytest.raises(ConfigError, match=r"line 1: enable_thinking is"):
        ask(Tokenizer(source, QWEN), add_template_arguments(KINDS["plain"], arguments))


def test_a_null_in_a_row_leaves_the_mode_to_the_chat(source: str) -> None:
    chat = add_template_arguments(KINDS["plain"], {"enable_thinking": None})
    assert ask(Tokenizer(source, QWEN), chat).arguments == {"enable_thinking": False}


def test_reasoning_is_left_out_with_a_word_if_thinking_is_turned_off(source: str) -> None:
    ours = Tokenizer(source, QWEN, thinking="off")
    assert "left out" in ask(ours, KINDS["inline"]).notes[0]
    assert tokens(ours, KINDS["inline"]) == tokens(ours, KINDS["plain"])


@pytest.mark.parametrize(
    ("condition", "off"),
    [
        ("ponder_think", {"ponder_think": False}),
        ("not skip_reasoning", {"skip_reasoning": True}),
        ("think_mode != 'off'", {"think_mode": "off"}),
        ("thinking_budget != 0", {"thinking_budget": 0}),
    ],
)
def test_the_switch_is_found_by_trying_the_template(source: str, condition: str, off: Any) -> None:
    ours = Tokenizer(source, f"{{% if {condition} %}}Think.{{% endif %}}{PLAIN}")
    assert ask(ours, KINDS["plain"]).arguments == off


def test_a_prompt_that_training_never_shows_is_named_and_asked(source: str) -> None:
    ours = Tokenizer(source, PLAIN.replace("assistant: {%", "assistant says: {%"), turns="whole")
    asking = ask(ours, KINDS["plain"])
    assert MISMATCH in asking.notes[0]
    assert "a.jsonl line 1" in asking.notes[0]
    prompt = extract_prompt(records_of(KINDS["plain"])[0], 1, ours, "assistant")
    assert prompt is not None
    assert prompt.ids == exported_prompt(ours, asking, said("Q1"))


def test_defaults_are_written_as_transformers_would_pass_them(source: str) -> None:
    arguments = {"a": 'é "#}\n%} \\', "b": [None, {"c": 1.5}], "d": False}
    template = "\n  {% if true %}{{ a }}{{ b }}{{ d }}{% endif %}"
    twice = add_defaults(add_defaults(template, {"d": True}), arguments)
    render = Tokenizer(source).hf.apply_chat_template
    expected = render(said("Q"), chat_template=template, tokenize=False, **arguments)
    assert render(said("Q"), chat_template=twice, tokenize=False) == expected
    assert read_defaults(twice) == arguments


@pytest.mark.parametrize("in_files", [True, False])
def test_named_templates_all_get_the_defaults(tmp_path: Path, in_files: bool) -> None:
    named = {"default": PLAIN, "tool_use": f"tools{PLAIN}"}
    tokenizer = Tokenizer(saved(tmp_path / "base")).hf
    tokenizer.chat_template = named
    tokenizer.save_pretrained(tmp_path / "kept", save_jinja_files=in_files)
    changed = add_defaults(named, {"a": 1})
    base_files.write_chat_template(changed, tmp_path / "kept")
    assert transformers.AutoTokenizer.from_pretrained(tmp_path / "kept").chat_template == changed


@pytest.mark.parametrize("value", ["low", "[1]", '{"a": ', json.dumps({"a b": 1}), "tokenize=1"])
def test_bad_arguments_are_refused(value: str) -> None:
    with pytest.raises(ConfigError, match=r"^--data\.chat-template-kwargs"):
        chat_template.parse_arguments(value)


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("qwen3_8", {}),
        ("gptoss", {"texts beside tool calls": 2}),
    ],
)
def test_texts_beside_calls_that_a_template_leaves_out_are_counted(
    source: str, name: str, expected: dict[str, int]
) -> None:
    chat = [
        {"role": "user", "content": "Q1", "tools": TOOLS},
        {"role": "assistant", "content": "Let me look.", "tool_calls": [CALL] * 3},
        {"role": "tool", "content": "4"},
        {"role": "assistant", "content": "A1"},
    ]
    ours = Tokenizer(source, str(TEMPLATES / f"{name}.jinja"))
    dropped = list_dropped_texts(records_of(KINDS["plain"], chat, chat), ours)
    assert {item.what: item.count for item in dropped} == expected


def test_a_second_call_of_one_tool_that_a_template_leaves_out_is_refused(source: str) -> None:
    chat = [
        {"role": "user", "content": "Q1", "tools": TOOLS},
        {"role": "assistant", "content": "", "tool_calls": [CALL] * 2},
    ]
    Tokenizer(source, str(TEMPLATES / "qwen3_8.jinja")).encode_for_lm(records_of(chat), "assistant")
    ours = Tokenizer(source, str(TEMPLATES / "gptoss.jinja"))
    with pytest.raises(ConfigError, match="which the model's chat template leaves out"):
        ours.encode_for_lm(records_of(chat), "assistant")


@pytest.mark.parametrize(("name", "counts"), [("qwen3_8", []), ("gptoss", [1])])
def test_earlier_thoughts_that_a_template_leaves_out_are_counted(
    source: str, name: str, counts: list[int]
) -> None:
    ours = Tokenizer(source, str(TEMPLATES / f"{name}.jinja"), turns="whole")
    dropped = list_dropped_thoughts(records_of(CHATS["thoughts"]), ours, "assistant")
    assert [item.count for item in dropped] == counts


@pytest.mark.long
def test_a_run_keeps_how_it_was_asked(tmp_path: Path) -> None:
    base, run, data = Path(saved(tmp_path / "base")), tmp_path / "run", tmp_path / "chats.jsonl"
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2}
    config = transformers.LlamaConfig(vocab_size=264, num_hidden_layers=2, **sizes)
    transformers.LlamaForCausalLM(config).save_pretrained(base)
    chats = [said(f"Q{n}", "A", reasoning_content="R") for n in range(12)]
    data.write_text("".join(f"{json.dumps({'messages': chat})}\n" for chat in chats))
    template = tmp_path / "template.jinja"
    template.write_text(Path(QWEN).read_text().replace("<|im_end|>", "<end>"))
    options = [f"--model.path={base}", f"--data.path={data}", f"--data.chat-template={template}"]
    options += ["--data.chat-template-kwargs=reasoning_effort=low", "--data.pack=false"]
    options += ["--train.steps=1", "--train.batch=2", *one_process.IN_MEMORY, *one_process.RAW]
    one_process.train(run, options)

    stored = resuming.load_to_resume(run, {}, None)
    setup = load_chat_setup(stored, run)
    kept = transformers.AutoTokenizer.from_pretrained(run / "model")
    arguments = {"enable_thinking": True, "reasoning_effort": "low"}
    assert (stored.data.thinking, setup.arguments) == ("on", arguments)
    assert setup.template == kept.chat_template
    asked = {"conversation": said("Q"), "add_generation_prompt": True, "tokenize": False}
    expected = kept.apply_chat_template(**asked, chat_template=template.read_text(), **arguments)
    assert kept.apply_chat_template(**asked) == expected
    stops = transformers.GenerationConfig.from_pretrained(run / "model").eos_token_id
    assert kept.convert_tokens_to_ids("<end>") == setup.stop_tokens[0] == stops[-1]


def test_a_closing_tag_that_is_no_token_is_named(source: str) -> None:
    (note,) = ask(Tokenizer(source, PLAIN.replace("<end>", "<done>")), KINDS["plain"]).notes
    assert "ends answers with <done>, which is no token" in note


def test_odd_turns_are_named(source: str) -> None:
    question, answer = said("Q1", "A1")
    chats = records_of([question, answer | {"role": "agent"}, answer], [question, answer, answer])
    chats[1].exchange = True
    config = by_name.build({"model.kind": "causal-lm", "data.loss": "assistant"})
    notes = choose_asking(config, chats, Tokenizer(source)).notes
    assert "the role 'agent' is not learned as an answer, as in a.jsonl line 1" in notes
    assert "an answer follows another one without a question, as in a.jsonl line 2" in notes

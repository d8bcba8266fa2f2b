"""A prompt has all system messages, and the text of users and tools stays text in it."""

import pytest
import tokenizers
import transformers

from tests.app.tasks.pretrained import askers
from thinwire.app.data.record import Record
from thinwire.app.runs.chat_setup import ChatSetup
from thinwire.app.tasks.pretrained.chats.asking import Asker
from thinwire.app.tasks.pretrained.tokens import Tokenizer

NAMES = sorted(path.stem for path in askers.TEMPLATES.glob("*.jinja"))
CALL = {"id": "123456789", "type": "function", "function": {"name": "look", "arguments": {}}}
TOOL = {"type": "function", "function": {"name": "look"}}


def say(role, content, **fields):
    return {"role": role, "content": content, **fields}


@pytest.mark.long_except("gptoss", "qwen3_8_v2", "gemma", "smollm2")
@pytest.mark.parametrize("name", NAMES)
def test_no_system_message_and_no_result_is_lost(name):
    asker = askers.build(name, askers.BYTES)
    result = say("tool", "Rain.", tool_call_id=CALL["id"], name="look")
    opening = [say("system", "Play a smith."), say("system", "He is old."), say("user", "Who?")]
    for rest in (
        [say("assistant", "Me."), say("user", "Why?"), say("system", "Be brief.")],
        [say("assistant", "", tool_calls=[CALL]), result],
    ):
        tools = [TOOL] if asker.call_format else []
        text = asker.tokenizer.hf.decode(asker.encode_chat(opening + rest, tools))
        for message in opening + rest:
            assert message["content"] in text


@pytest.mark.parametrize("name", ["gptoss", "gemma4_v10", "llama3_1"])
def test_a_template_shows_all_earlier_calls_and_the_types_behind_references(name):
    asker = askers.build(name)
    trip = {"type": "object", "properties": {"nights": {"type": "integer"}}}
    trip["properties"]["next"] = {"$ref": "#/$defs/Trip"}
    optional = {"anyOf": [{"$ref": "#/$defs/Trip"}, {"type": "null"}]}
    parameters = {"type": "object", "properties": {"trip": optional}, "$defs": {"Trip": trip}}
    tool = {"type": "function", "function": {"name": "look", "parameters": parameters}}
    calls = [CALL | {"function": {"name": "look", "arguments": {"at": x}}} for x in ("Ulm", "Rio")]
    chat = [say("user", "Hi"), say("assistant", "So.", reasoning_content="Hm.", tool_calls=calls)]
    chat += [say("tool", text, tool_call_id=CALL["id"]) for text in ("Rain", "Sun")]
    text = asker.tokenizer.hf.decode(asker.encode_chat(chat, [tool]))
    assert all(word in text for word in ("nights", "Ulm", "Rio", "Rain", "Sun"))


@pytest.mark.parametrize("name", ["gptoss", "gemma4_v10", "qwen3"])
def test_results_follow_their_calls_wherever_the_client_has_them(name):
    asker = askers.build(name)
    calls = [CALL | {"id": x, "function": {"name": x, "arguments": {}}} for x in ("one", "two")]
    opening = [say("user", "Hi"), say("assistant", "", tool_calls=calls)]
    first, second = (say("tool", f"of {x}", tool_call_id=x) for x in ("one", "two"))
    question = say("user", "Well?")
    tidy = asker.encode_chat([*opening, first, second, question])
    assert asker.encode_chat([*opening, second, question, first]) == tidy
    assert "of one" in asker.tokenizer.hf.decode(asker.encode_chat([first, question]))


@pytest.mark.parametrize(
    ("given", "shown"),
    [([], ["Of the run."]), (["Of the chat."], ["Of the chat."]), ([""], [])],
    ids=["none", "own", "empty"],
)
def test_only_a_chat_without_a_system_message_gets_that_of_the_run(given, shown):
    asker = Asker(askers.build("qwen3").tokenizer, ChatSetup(system="Of the run."))

    def make_chat(systems):
        return [*(say("system", text) for text in systems), say("user", "Hi")]

    expected = askers.render(asker, make_chat(shown), add_generation_prompt=True)
    assert asker.encode_chat(make_chat(given)) == askers.encode(asker, expected)


def test_a_template_without_tools_is_told_of_them():
    asker = askers.build("smollm2")
    assert '"look"' in asker.tokenizer.hf.decode(asker.encode_chat([say("user", "Hi")], [TOOL]))


def test_a_template_that_takes_all_system_messages_gets_them_as_they_are():
    asker = askers.build("qwen3")
    chat = [say("system", "One."), say("system", "Two."), say("user", "Hi"), say("system", "Go.")]
    expected = askers.render(asker, chat, add_generation_prompt=True)
    assert asker.encode_chat(chat) == askers.encode(asker, expected)


@pytest.mark.parametrize(
    ("name", "effort", "expected"),
    [
        ("gptoss", "high", {"reasoning_effort": "high"}),
        ("gptoss", "minimal", {"reasoning_effort": "low"}),
        ("qwen3_8_v2", "high", {"reasoning_effort": "xhigh"}),
        ("qwen3_8_v2", "minimal", {"reasoning_effort": "low"}),
        ("qwen3", "none", {"enable_thinking": False}),
        ("qwen3", "low", {}),
    ],
)
def test_an_effort_becomes_the_nearest_that_the_template_takes(name, effort, expected):
    assert askers.build(name).translate_effort(effort) == expected


@pytest.mark.long_except("special-qwen3", "added-qwen3", "special-gptoss", "special-gemma4_v10")
@pytest.mark.parametrize("name", [*askers.FAMILIES, "llama3_1", "deepseekv3_v5", "mistral_v3"])
@pytest.mark.parametrize("tags", [askers.SPECIAL, askers.ADDED])
def test_pasted_tags_stay_text_in_training_as_in_asking(name, tags):
    asker = askers.build(name, tags)
    hf = asker.tokenizer.hf
    pasted = f"See {' and '.join(hf.get_added_vocab())}!"

    def make_chat(text):
        tool = {"type": "function", "function": {"name": "look", "description": text}}
        result = say("tool", text, tool_call_id=CALL["id"], name="look")
        calling = [say("assistant", "", tool_calls=[CALL]), result] if asker.call_format else []
        tools = {"tools": [tool]} if calling else {}
        return [say("user", text, **tools), *calling, say("assistant", "Fine.")]

    def list_tags(ids):
        return [token for token in ids if token in hf.added_tokens_decoder]

    chat = make_chat(pasted)
    prompts = [asker.encode_chat(x[:-1], x[0].get("tools", ())) for x in (chat, make_chat("a"))]
    assert list_tags(prompts[0]) == list_tags(prompts[1])
    tools = chat[0].get("tools")
    assert hf.decode(prompts[0]) == askers.render(
        asker, chat[:-1], tools=tools, add_generation_prompt=True
    )
    records = [Record(x, None, "chats") for x in (chat, make_chat("a"))]
    rows = asker.tokenizer.encode_rows(records, "assistant")
    assert list_tags(rows[0].ids) == list_tags(rows[1].ids)
    learned = [[x for x, counts in zip(row.ids, row.mask, strict=True) if counts] for row in rows]
    assert learned[0] == learned[1]


def test_data_in_a_chat_format_keep_their_tokens():
    asker = askers.build("qwen3")
    chat = [
        say("system", "Write calls between <tool_call> and </tool_call>."),
        say("user", "Look."),
        say("assistant", '<tool_call>\n{"name": "look"}\n</tool_call><|im_end|>'),
        say("user", "<tool_response>\nRain.\n</tool_response>"),
    ]
    text = askers.render(asker, chat, add_generation_prompt=True)
    assert asker.encode_chat(chat) == askers.encode(asker, text)
    (row,) = asker.tokenizer.encode_rows([Record(text + "<eos>", None, "texts")], "all")
    assert row.ids == askers.encode(asker, text + "<eos>")


def test_text_gets_its_usual_tokens_and_a_users_own_tokens_stay(tmp_path):
    inner = tokenizers.Tokenizer(tokenizers.models.BPE())
    inner.pre_tokenizer = tokenizers.pre_tokenizers.Metaspace(prepend_scheme="first")
    trainer = tokenizers.trainers.BpeTrainer(special_tokens=["<s>", "</s>"], show_progress=False)
    inner.train_from_iterator(["a <s/>b < s"] * 3, trainer)
    hf = transformers.PreTrainedTokenizerFast(
        tokenizer_object=inner, bos_token="<s>", eos_token="</s>", extra_special_tokens=["<own>"]
    )
    hf.chat_template = "{% for m in messages %}<s>{{ m.content }}</s>{% endfor %}"
    hf.save_pretrained(tmp_path)
    record = Record([say("user", "<own>a </s>b")], None, "chats")
    as_text = hf.encode("aa </s>b", split_special_tokens=True)[1:]
    expected = hf.convert_tokens_to_ids(["<s>", "<own>"]) + as_text + [hf.eos_token_id]
    assert Tokenizer(str(tmp_path)).encode_prompt(record, 1) == expected
    # A template that only joins the messages leaves the marks of turns to them.
    joining = Tokenizer(str(tmp_path), "{% for m in messages %}{{ m.content }}{% endfor %}")
    assert joining.encode_prompt(record, 1) == hf.encode("<own>a </s>b")

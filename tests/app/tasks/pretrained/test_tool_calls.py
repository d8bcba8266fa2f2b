"""Calls that a template writes are parsed back equal, and grammars force calls and JSON."""

import json
import os
import pathlib
import random
import re
from typing import Annotated, Literal, Union

import jsonschema
import pydantic
import pytest
import torch
import trl.chat_template_utils

from tests.app.tasks.pretrained import askers
from thinwire.app.config.config import ConfigError
from thinwire.app.tasks.pretrained.chats.asking import Asker
from thinwire.models.generate.messages import Sampling
from thinwire.models.generate.sampling import Sampler

QUESTION = [{"role": "user", "content": "Do it."}]
RELATIVES = [
    *("qwen2_5", "qwen3_5_think", "qwen3_coder", "gemma4", "glm4_7", "glm5_3", "llama3_1"),
    *("nemotron_3_super", "laguna_v4"),
]
PIECES = [
    *("a", "7", "1.50", "true", "None", "null", " ", "    ", "\n", "\t", "\r\n", '"', "'", "\\"),
    *("{", "}", "[1]", ",", ":", "<", ">", "<b>", "é", "잠鱈🦩", "مرحبا", "\x01", "\u2028", "k:"),
    *("</parameter>", "</tool_call>", "<tool_call>", "</arg_value>", "<tool_call|>", "</function>"),
]
KEYS = ["text", "Größe", "content-type", "first name", "城市", "a.b", "n1"]
NAMES = ["weather", "get-docs", "files.read_all"]
#: Texts that end a value or a call in some format, as the docstring of tool_calls.py lists them.
AMBIGUOUS = re.compile(r"(</parameter>|</arg_value>)+\s*(?=</function>|</tool_call>)")


def draw_value(draw, depth=0):
    """Return a value and its schema."""
    kind = draw.choice(["string"] * 3 + ["integer", "number", "boolean", "null", "array", "object"])
    schema = {"type": kind, "description": "a"}
    if kind == "object" and depth < 2:
        members = {key: draw_value(draw, depth + 1) for key in draw.sample(KEYS, draw.randrange(3))}
        schema["properties"] = {key: member[1] for key, member in members.items()}
        return {key: member[0] for key, member in members.items()}, schema
    if kind == "array" and depth < 2:
        return [draw_value(draw, depth + 1)[0] for _ in range(draw.randrange(3))], schema
    values = {"integer": -3, "number": 2.5e-07, "boolean": draw.random() < 0.5, "null": None}
    if kind in values:
        return values[kind], schema
    text = "".join(draw.choices(PIECES, k=draw.randrange(5)))
    return AMBIGUOUS.sub("a", text), schema | {"type": "string"}


def draw_call(draw, name):
    """Return a call and its tool, some of whose types are behind references."""
    members = {key: draw_value(draw) for key in draw.sample(KEYS, draw.randrange(4))}
    definitions = {f"T{k}": schema for k, (_, schema) in enumerate(members.values())}
    properties = {
        key: draw.choice([definitions[f"T{k}"], {"$ref": f"#/$defs/T{k}"}])
        for k, key in enumerate(members)
    }
    parameters = {"type": "object", "properties": properties, "$defs": definitions}
    function = {"name": name, "arguments": {key: value for key, (value, _) in members.items()}}
    tool = {"type": "function", "function": {"name": name, "parameters": parameters}}
    return {"type": "function", "function": function}, tool


def write_reply(asker, tools, message):
    """Return a prompt, and the tokens that the template adds for an answer."""
    described = [tool | {"function": {"description": ""} | tool["function"]} for tool in tools]
    prompt = askers.render(asker, QUESTION, tools=described, add_generation_prompt=True)
    whole = askers.render(asker, [*QUESTION, {"role": "assistant", **message}], tools=described)
    shared = re.sub("<[^>]*$", "", os.path.commonprefix([prompt, whole]))  # noqa: RUF071
    reply = askers.encode(asker, whole.removeprefix(shared).rstrip() + "<eos>")
    return asker.encode_chat(QUESTION, tools), reply


def read_calls(reply):
    return [{"name": x.name, "arguments": json.loads(x.arguments)} for x in reply.calls]


@pytest.mark.long_except(*(f"special-{name}" for name in askers.FAMILIES))
@pytest.mark.parametrize("name", [*askers.FAMILIES, *RELATIVES])
@pytest.mark.parametrize("tags", [askers.SPECIAL, askers.ADDED, askers.BYTES])
def test_generated_calls_are_parsed_back_equal(name, tags):
    asker = askers.build(name, tags)
    for seed in range(int(os.environ.get("CALL_SEEDS", "12"))):
        draw = random.Random(seed)
        count = 1 if name in ("gptoss", "llama3_1") else draw.randint(1, 3)  # They write no more.
        calls, tools = zip(*(draw_call(draw, x) for x in draw.sample(NAMES, count)), strict=True)
        prompt, tokens = write_reply(asker, tools, {"content": "", "tool_calls": [*calls]})
        reply = asker.read_reply(prompt, tools).read_all(tokens)
        expected = [call["function"] for call in calls]
        assert json.dumps(read_calls(reply), sort_keys=True) == json.dumps(expected, sort_keys=True)
        assert reply.answer == ""


def describe_tool(name, properties, **more):
    parameters = {"type": "object", "properties": properties, **more}
    function = {"name": name, "description": name, "parameters": parameters}
    return {"type": "function", "function": function}


WEATHER = describe_tool("weather", {"city": {"type": "string"}}, required=["city"])
OSLO = {"name": "weather", "arguments": {"city": "Oslo"}}


@pytest.mark.parametrize("name", ["qwen3_8_v2", "glm4moe"])  # They write values without quotes.
def test_a_text_that_looks_like_another_type_stays_a_text(name):
    asker = askers.build(name)
    types = {"code": "string", "flag": "string", "count": "integer"}
    tool = describe_tool("send", {key: {"type": kind} for key, kind in types.items()})
    function = {"name": "send", "arguments": {"code": "7", "flag": "true", "count": 7}}
    message = {"content": "", "tool_calls": [{"type": "function", "function": function}]}
    prompt, tokens = write_reply(asker, [tool], message)
    assert read_calls(asker.read_reply(prompt, [tool]).read_all(tokens)) == [function]


@pytest.mark.parametrize("preamble", ["", "I will look."])
def test_gpt_oss_may_name_its_channel_before_the_function(preamble):
    asker = askers.build("gptoss")
    text = "<|channel|>analysis<|message|>Hm.<|end|><|start|>assistant"
    if preamble:
        text += f"<|channel|>commentary<|message|>{preamble}<|end|><|start|>assistant"
    text += '<|channel|>commentary to=functions.weather json<|message|>{"city":"Oslo"}<|call|>'
    reply = asker.read_reply([], [WEATHER]).read_all(askers.encode(asker, text))
    assert (reply.thought, reply.answer, read_calls(reply)) == ("Hm.", preamble, [OSLO])


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("qwen3", '<tool_call>\n{"name": null}\n</tool_call>'),
        ("qwen3_8_v2", '<tool_call>\n<function=weather>\n{"city": 1}\n</function>\n</tool_call>'),
        ("glm4moe", "<tool_call>weather\n<arg_key>city</arg_key>\n<arg_value>Oslo</arg_value"),
    ],
)
def test_a_damaged_call_stays_text(name, text):
    asker = askers.build(name, askers.ADDED)
    reply = asker.read_reply([], [WEATHER]).read_all(askers.encode(asker, text + "<eos>"))
    assert (reply.answer, reply.calls) == (text, ())


def test_a_tokenizer_may_bring_its_own_format():
    plain = askers.build("olmo3_instruct")
    assert plain.call_format is None
    plain.tokenizer.hf.response_template = trl.chat_template_utils.olmo3_template
    asker = Asker(plain.tokenizer, plain.setup)
    message = {"content": "", "tool_calls": [{"type": "function", "function": OSLO}]}
    prompt, tokens = write_reply(asker, [WEATHER], message)
    assert read_calls(asker.read_reply(prompt, [WEATHER]).read_all(tokens)) == [OSLO]


SHORT = {"type": "string", "maxLength": 4}
PLACE = {
    "type": "object",
    "properties": {"floor": {"type": "integer", "minimum": 0, "maximum": 9}, "room": SHORT},
    "required": ["floor"],
}
BOUNDED = {
    "where": {"$ref": "#/$defs/Place"},
    "note": SHORT,
    "unit": {"enum": ["C", "F", 7]},
    "days": {"type": "array", "items": {"type": "boolean"}, "maxItems": 2},
    "rank": {"anyOf": [{"type": "integer", "minimum": 1, "maximum": 3}, {"type": "null"}]},
}
BOOKING = describe_tool(
    "book-it", BOUNDED, required=["note", "days"], **{"$defs": {"Place": PLACE}}
)
SCHEMA = BOOKING["function"]["parameters"] | {"additionalProperties": False}


def sample_reply(asker, schema, tools, seed, prefer=None, **arguments):
    """Return the reply of a model with random logits, which now and then wants to stop."""
    prompt = asker.encode_chat(QUESTION, tools, arguments)
    grammar = json.dumps(vars(asker.write_grammar(prompt, schema, tools)))
    sampler = Sampler(Sampling(1.0, seed=seed), asker.vocabulary.make_constraint(grammar))
    reader = asker.read_reply(prompt, tools, has_grammar=True)
    generator = torch.Generator().manual_seed(seed)
    while not reader.has_ended:
        assert len(reader.tokens) < 1500
        logits = torch.randn(len(asker.tokenizer.hf) + 5, generator=generator)
        logits[asker.setup.stop_tokens[0]] += 2
        if prefer is not None:
            logits[prefer[len(reader.tokens)]] = 100
        reader.add_token(sampler.sample_token(logits))
    return reader.reply


@pytest.mark.long_except("special-qwen3_8_v2", "special-gemma4_v10", "special-smollm2")
@pytest.mark.parametrize("name", [*askers.FAMILIES, *RELATIVES, "smollm2"])
@pytest.mark.parametrize("tags", [askers.SPECIAL, askers.ADDED, askers.BYTES])
def test_any_model_makes_a_required_call_and_follows_a_schema(name, tags):
    asker = askers.build(name, tags)
    for seed in range(int(os.environ.get("CALL_SEEDS", "2"))):
        arguments = {"enable_thinking": bool(seed % 2)}
        reply = sample_reply(asker, None, [BOOKING, describe_tool("wait", {})], seed, **arguments)
        (call,) = read_calls(reply)
        jsonschema.validate(
            call["arguments"], SCHEMA if call["name"] == "book-it" else {"const": {}}
        )
        assert reply.answer == ""
        reply = sample_reply(asker, SCHEMA, [], seed, **arguments)
        jsonschema.validate(json.loads(reply.answer), SCHEMA)
        assert json.loads(reply.answer).get("where", {}).keys() <= PLACE["properties"].keys()


@pytest.mark.parametrize("name", askers.FAMILIES)
def test_a_grammar_lets_a_model_think_and_write_what_its_template_does(name):
    asker = askers.build(name)
    thought = dict.fromkeys(["reasoning_content", "reasoning", "thinking"], "Is {it} <so>?")
    if name == "gemma4_v10":  # Its prompt turns thinking off by default.
        thought = {}
    call = {"type": "function", "function": OSLO}
    _, tokens = write_reply(asker, [WEATHER], {"content": "", "tool_calls": [call], **thought})
    reply = sample_reply(asker, SCHEMA, [WEATHER], 0, prefer=[*tokens, tokens[-1]])
    assert (reply.thought, read_calls(reply)) == (thought.get("thinking", ""), [OSLO])
    answer = '{\n  "note": "é\\n",\n  "days": []\n}'
    _, tokens = write_reply(asker, [WEATHER], {"content": answer, **thought})
    reply = sample_reply(asker, SCHEMA, [WEATHER], 0, prefer=tokens)
    assert (reply.thought, reply.answer) == (thought.get("thinking", ""), answer)


class Leaf(pydantic.BaseModel):
    kind: Literal["leaf"]
    path: pathlib.Path


class Node(pydantic.BaseModel):
    kind: Literal["node"]
    is_open: bool
    kids: list[Annotated[Union["Node", Leaf], pydantic.Field(discriminator="kind")]]
    tags: list[str] | None = None


@pytest.mark.long_except("gemma4_v10", "nemotron_3_nano")
@pytest.mark.parametrize("name", askers.FAMILIES)
def test_a_grammar_takes_a_recursive_model_as_the_template_writes_it(name):
    asker = askers.build(name)
    inner = {"is_open": False, "kids": [], "kind": "node"}
    value = {"is_open": True, "kids": [inner, {"kind": "leaf", "path": "/a b"}], "kind": "node"}
    value = Node(**value, tags=["x"]).model_dump(mode="json", exclude_none=True)
    schema = Node.model_json_schema()
    tool = {"type": "function", "function": {"name": "grow", "parameters": schema}}
    call = {"type": "function", "function": {"name": "grow", "arguments": value}}
    _, tokens = write_reply(asker, [WEATHER], {"content": "", "tool_calls": [call]})
    reply = sample_reply(asker, None, [tool], 0, prefer=tokens)
    assert read_calls(reply) == [call["function"]]
    _, tokens = write_reply(asker, [WEATHER], {"content": json.dumps(value)})
    assert json.loads(sample_reply(asker, schema, [], 0, prefer=tokens).answer) == value


def test_a_schema_that_cannot_be_enforced_is_refused():
    with pytest.raises(ConfigError, match="uniqueItems"):
        askers.build("qwen3").write_grammar([], {"type": "array", "uniqueItems": True}, [])

"""A thought and an answer, as a template writes them, are split into these two again."""

import io
import os
import pty
import re
import sys
from types import SimpleNamespace

import pytest
import tokenizers
import torch

from tests.app.tasks.pretrained import askers
from tests.models import todays
from thinwire.app.config import by_name
from thinwire.app.config.requests import GenerateRequest
from thinwire.app.evaluate import answer_file, answers, questions
from thinwire.app.generate import conversation, generate
from thinwire.app.generate.reply_printer import ReplyPrinter
from thinwire.app.tasks.pretrained.chats.chat_setup import load_chat_setup
from thinwire.app.tasks.pretrained.generation import PretrainedGeneration
from thinwire.app.tasks.pretrained.prompts import Prompt
from thinwire.app.tasks.replies import Reply, ReplyReader
from thinwire.app.train import examples
from thinwire.models import TextGenerator, Token

NAMES = sorted(path.stem for path in askers.TEMPLATES.glob("*.jinja"))
QUESTION = {"role": "user", "content": "Where to?"}
THOUGHT, ANSWER = "Is 3 < 4?\nSí.", "to pier <4> in Århus"
REASONING = dict.fromkeys(("reasoning_content", "reasoning", "thinking"), THOUGHT)
ANSWERED = {"role": "assistant", "content": ANSWER}


def build_asker(name, are_tags_special=False):
    """Return a tokenizer of bytes with a template of TRL, that template, and their asker."""
    asker = askers.build(name, askers.SPECIAL if are_tags_special else askers.BYTES)
    return asker.tokenizer.hf, asker.tokenizer.template, asker


def encode(tokenizer, text):
    return tokenizer.encode(text, add_special_tokens=False)


def parse(asker, prompt, tokens):
    """Return the reply, after checking that the pieces of a stream add up to it."""
    reader = asker.read_reply(prompt)
    pieces = [*map(reader.add_token, tokens), reader.finish()]
    assert "".join(piece.answer for piece in pieces) == reader.reply.answer
    assert "".join(piece.thought for piece in pieces) in (reader.reply.thought, reader.reply.answer)
    return reader.reply


def write_reply(render, thinks):
    """Return a prompt, and what the template adds to it for an answer, up to the tag that ends it.

    Returns None if no form of a message continues a prompt in this way.
    """
    inline = {"content": f"<think>{THOUGHT}</think>{ANSWER}"}
    for fields in (REASONING, inline) if thinks else ({},):
        for arguments in ({}, {"enable_thinking": thinks}):
            prompt = render([QUESTION], True, arguments)
            whole = render([QUESTION, ANSWERED | fields], False, arguments)
            reply = whole.removeprefix(prompt)
            is_second_thought = fields is inline and "</think>" in reply.partition(THOUGHT)[0]
            if reply != whole and (THOUGHT in reply) == thinks and not is_second_thought:
                return prompt, re.match(rf"(?s).*{ANSWER}(\s*<[^<>\s]+>)?", reply)[0]
    return None


@pytest.mark.long_except("special-gptoss", "bytes-qwen3_8", "special-gemma4_v10", "bytes-laguna")
@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("tags", ["special", "bytes"])
def test_what_a_template_writes_is_split_back(name, tags):
    tokenizer, template, asker = build_asker(name, tags == "special")

    def render(messages, is_prompt, arguments):
        if not any(name in tokenizer.chat_template for name in arguments):
            return template.render(messages, is_prompt)
        options = {"tokenize": False, "add_generation_prompt": is_prompt, **arguments}
        return tokenizer.apply_chat_template(messages, **options)

    checked = 0
    for thought in (THOUGHT, ""):
        if written := write_reply(render, bool(thought)):
            prompt, reply = (encode(tokenizer, text) for text in written)
            reply.append(tokenizer.eos_token_id)
            assert parse(asker, prompt, reply) == Reply(thought, ANSWER)
            checked += 1
    # These open a thought in the prompt that they never write; the next test has such a one.
    assert checked or template.render([QUESTION], prompt=True).endswith("<think>\n")


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("deepseek_r1_distill", f"{THOUGHT}\n</think>\n\n{ANSWER}"),
        ("deepseek_r1_distill", f"<think>{THOUGHT}\n</think>\n\n{ANSWER}"),
        ("gemma4", f"<|channel>thought\n{THOUGHT}<channel|>{ANSWER}"),
        ("mistral", f"[THINK]{THOUGHT}[/THINK]{ANSWER}"),
    ],
)
def test_a_thought_is_found_although_the_template_writes_none(name, text):
    tokenizer, template, asker = build_asker(name, are_tags_special=True)
    prompt = encode(tokenizer, template.render([QUESTION], prompt=True))
    assert parse(asker, prompt, encode(tokenizer, text)) == Reply(THOUGHT, ANSWER)


def test_a_reply_that_is_cut_anywhere_shows_no_channel():
    tokenizer, _, asker = build_asker("gptoss", are_tags_special=True)
    thought = f"<|channel|>analysis<|message|>{THOUGHT}"
    tokens = encode(tokenizer, f"{thought}<|end|><|start|>assistant<|channel|>final<|message|>pier")
    for count in range(1, len(tokens)):
        reply = parse(asker, [], tokens[:count])
        assert THOUGHT.startswith(reply.thought.rstrip("\ufffd"))
        assert "pier".startswith(reply.answer)
        assert reply.is_thinking == (count <= len(encode(tokenizer, thought)))


def test_a_model_that_stops_in_the_thought_of_its_prompt_has_answered():
    tokenizer, template, asker = build_asker("olmo3_think")
    prompt = encode(tokenizer, template.render([QUESTION], prompt=True))
    assert parse(asker, prompt, encode(tokenizer, f"{ANSWER}<eos>")) == Reply("", ANSWER)
    assert parse(asker, prompt, encode(tokenizer, ANSWER)) == Reply(ANSWER, "", is_thinking=True)


@pytest.mark.parametrize(
    ("pieces", "stops", "answer"),
    [
        (["one", " two; three."], [".", ";"], "one two"),
        (["a", "-", "-", "-", "b"], ["---"], "a"),
        (["a", "-", "-", "b", "-"], ["---"], "a--b-"),
    ],
)
def test_an_answer_ends_before_its_earliest_stop_string(pieces, stops, answer):
    reader = ReplyReader(lambda ids: "".join(pieces[k] for k in ids), stop_strings=stops)
    assert reader.read_all(range(len(pieces))).answer == answer


def test_characters_that_are_spelled_as_bytes_come_once_and_in_linear_time():
    vocabulary = {f"<0x{byte:02X}>": byte for byte in range(256)} | {"▁a": 256}
    tokenizer = tokenizers.Tokenizer(tokenizers.models.BPE(vocabulary, [], byte_fallback=True))
    steps = tokenizers.decoders
    tokenizer.decoder = steps.Sequence(
        [steps.Replace("▁", " "), steps.ByteFallback(), steps.Fuse(), steps.Strip(" ", left=1)]
    )
    tokens = [256, *"잠鱈🦩".encode(), 256] * 100
    sizes = []

    def decode(ids):
        sizes.append(len(ids))
        return tokenizer.decode(ids)

    reader = ReplyReader(decode)
    assert "".join(reader.add_token(token).answer for token in tokens) == tokenizer.decode(tokens)
    assert max(sizes) <= 8
    # The library would lose all three characters for the half of a fourth.
    assert ReplyReader(decode).read_all([*"잠鱈🦩".encode(), 0xEC]).answer == "잠鱈🦩\ufffd"


def script_generator(reply, prompts):
    """Return a generator that always says the tokens of ``reply``, and notes its prompts."""

    def say_tokens(prompt, most, ends, progress):
        prompts.append(prompt.tolist())
        yield from (Token(token, 0.0, 0.0) for token in reply[:most])

    return SimpleNamespace(tokens=say_tokens, sent_bytes=0)


def script_model(reply):
    """Return a real generator whose model says the tokens of ``reply`` after any prompt."""

    class Stage:
        stage_index, num_stages = 0, 1

        def new_cache(self):
            return iter(reply)

        def __call__(self, x, *, cache):
            return torch.eye(max(reply) + 1)[next(cache)].expand(*x.shape, -1)

    return TextGenerator(Stage())


@pytest.mark.long_except("gpt-oss")
@pytest.mark.parametrize("family", todays.FAMILIES)
def test_the_second_prompt_is_that_of_the_template(family, tmp_path, monkeypatch, capsys):
    tokenizer = todays.tokenizer_of(family)
    # In this template the model thinks, whatever the family does by default.
    tokenizer.chat_template = "{%- set enable_thinking = true -%}" + tokenizer.chat_template
    tokenizer.save_pretrained(todays.save(family, tmp_path))
    settings = {"model.path": str(tmp_path), "model.kind": "causal-lm", "pipeline.stages": 1}
    config = by_name.build(settings | {"data.path": todays.write_chats(tmp_path / "chats.jsonl")})
    generation = PretrainedGeneration(config, tmp_path / "run")

    def render(*messages, is_prompt=True):
        return tokenizer.apply_chat_template(
            list(messages), tokenize=False, add_generation_prompt=is_prompt
        )

    whole = render(QUESTION, ANSWERED | REASONING, is_prompt=False)
    reply = encode(tokenizer, whole.removeprefix(render(QUESTION)).partition(ANSWER)[0] + ANSWER)
    reply.append(load_chat_setup(config, tmp_path / "run").stop_tokens[0])
    prompts = []
    generator = script_generator(reply, prompts)
    request = GenerateRequest("", chat=True, converses=True)

    def answer(prompt, show):
        result = generate._generate_answer(generator, generation, request, prompt, show)
        return generate._summarize_answer(result, generator, config, "raw")

    monkeypatch.setattr(sys, "stdin", io.StringIO("Where to?\nWhere to?\n"))
    model = conversation.ChatModel(generation.asker.encode_chat, answer, print)
    capsys.readouterr()
    turns = conversation.Conversation(config, request, model, None).run_loop("")["turns"]
    assert prompts[1] == encode(tokenizer, render(QUESTION, ANSWERED | REASONING, QUESTION))
    assert [(turn["thought"], turn["text"]) for turn in turns] == [(THOUGHT, ANSWER)] * 2
    assert capsys.readouterr() == (f"{ANSWER}\n" * 2, f"{THOUGHT}\n\n" * 2)


def test_a_terminal_shows_the_thought_dimmed(monkeypatch):
    monkeypatch.setenv("TERM", "xterm")
    screen, terminal = pty.openpty()
    with os.fdopen(terminal, "w") as stdout, monkeypatch.context() as patch:
        patch.setattr(sys, "stdout", stdout)
        printer = ReplyPrinter()
        printer.write("why", "")
        printer.write("", "pier")
        printer.finish()
        shown = b""
        while not shown.endswith(b"pier\r\n"):
            shown += os.read(screen, 100)
    os.close(screen)
    assert shown == b"\x1b[2mwhy\r\n\r\n\x1b[0mpier\r\n"


def think_and_answer(tokenizer, length):
    return encode(tokenizer, f"<think>{'a' * length}</think>{ANSWER}<eos>")


@pytest.mark.parametrize(
    ("length", "shown"), [(100, ANSWER), (1000, "(still thinking after 560 tokens) aaa")]
)
def test_a_thought_does_not_take_the_tokens_of_an_example_unnoticed(length, shown):
    tokenizer, _, asker = build_asker("qwen3")
    generator = script_model(think_and_answer(tokenizer, length))
    (answer,) = examples._generate_replies(generator, asker, [[0]], 4096)
    assert answer.startswith(shown)


@pytest.mark.parametrize(("length", "is_exact"), [(100, True), (1000, False)])
def test_an_answer_matches_after_another_thought(length, is_exact, tmp_path):
    tokenizer, _, asker = build_asker("qwen3")
    generator = script_model(think_and_answer(tokenizer, length))
    prompt = Prompt("Where to?", [0], think_and_answer(tokenizer, 5))
    expected = questions._read_expected(prompt, asker)
    question = questions.Question("", "{}", prompt.text, prompt.ids, expected, limit=300)
    file = answer_file.AnswerFile([tmp_path], "answers", 1)
    answers._generate_missing(generator, asker, [question], file, None, "run")
    (result,) = answer_file.iter_answers(file.partial)
    assert (result["expected"], result["exact"]) == (ANSWER, is_exact)
    assert result["is_cut_in_thought"] != is_exact

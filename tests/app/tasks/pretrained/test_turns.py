"""Each answer is trained as the model will be asked, as ``apply_chat_template`` writes it."""

import importlib.metadata
import itertools
import random
import re
from pathlib import Path

import jinja2
import pytest
import tokenizers
import transformers

from thinwire.app.config.config import ConfigError
from thinwire.app.data.record import Record
from thinwire.app.tasks.pretrained.chats.rows import GROUPED, WHOLE, describe_turns
from thinwire.app.tasks.pretrained.preferences.tokens import encode_pairs
from thinwire.app.tasks.pretrained.tokens import Tokenizer

FOLDER = Path(str(importlib.metadata.distribution("trl").locate_file("trl/chat_templates")))
MODELS = sorted(x.stem for x in FOLDER.glob("*.jinja") if not x.stem.endswith("_training"))
FAMILIES = ("qwen3", "qwen3_6", "qwen3_8", "gemma4", "gptoss", "nemotron_3_nano", "glm4moe")
IN_PARTS = {"idefics2", "idefics3", "llava_next", "smolvlm", "smolvlm_v2"}
MARKS_HEADER = {"muse_spark"}  # Its own marks count the header of an answer too.
#: These end a finished chat with a header, or with EOS even after a call, which no model writes.
OTHER_ENDS = ("llama3_1_v2", "olmo3_instruct")
TAG = re.compile(r"<[^<>\s'\"{}%]+>|\[/?[A-Z_]{3,}\]")
SCHEMA = {"type": "object", "properties": {"x": {"type": "string", "description": "x"}}}
TOOLS = [
    {"type": "function", "function": {"name": "add", "description": "d", "parameters": SCHEMA}}
]


def save_tokenizer(folder, name):
    """Save a tokenizer of bytes, in which the tags of a template are special tokens."""
    template = (FOLDER / f"{name}.jinja").read_text(encoding="utf-8")
    level = tokenizers.pre_tokenizers.ByteLevel
    words = {word: at for at, word in enumerate(sorted(level.alphabet()))}
    inner = tokenizers.Tokenizer(tokenizers.models.BPE(words, []))
    inner.pre_tokenizer = level(add_prefix_space=False, use_regex=False)
    inner.decoder = tokenizers.decoders.ByteLevel()
    inner.add_special_tokens(["<s>", "</s>", *sorted(set(TAG.findall(template)))])
    transformers.PreTrainedTokenizerFast(
        tokenizer_object=inner, bos_token="<s>", eos_token="</s>", chat_template=template
    ).save_pretrained(folder)
    return str(folder)


def make_chat(draw, turns, reasoning=0.0, calls=0.0, masked=0.0, system=False, words=1):
    """Return a chat whose texts are all different: Q, A, R, C and T with a number."""
    numbers = itertools.count(100)

    def text(letter):
        return " ".join(f"{letter}{next(numbers)}z" for _ in range(words))

    def answer(**fields):
        if draw.random() < reasoning:
            fields["reasoning_content"] = text("R")
        if draw.random() < masked:
            fields["weight"] = False
        return {"role": "assistant", **fields}

    chat = [{"role": "system", "content": text("S")}] if system else []
    for _ in range(turns):
        chat.append({"role": "user", "content": text("Q")})
        while draw.random() < calls:
            name = f"call{next(numbers):05}"
            function = {"name": "add", "arguments": {"x": text("C")}}
            call = {"id": name, "type": "function", "function": function}
            chat.append(answer(content="", tool_calls=[call]))
            chat.append({"role": "tool", "name": "add", "tool_call_id": name, "content": text("T")})
        chat.append(answer(content=text("A")))
    if calls:
        chat[0]["tools"] = TOOLS
    return chat


def list_answers(tokenizer, ids, mask, branches):
    """Return each run of tokens that count, with all that the model sees before it."""
    answers = []
    seen = []
    for at, token in enumerate(ids):
        seen = [*seen[: branches[at]], token] if at in branches else [*seen, token]
        if mask[at] and not (at and mask[at - 1]):
            answers.append((seen[:-1], []))
        if mask[at]:
            answers[-1][1].append(token)
    return [tuple(map(tokenizer.hf.decode, answer)) for answer in answers]


def find_words(text):
    return re.findall(r"[QARCTS]\d+z", text)


def remove_marks(text):
    return "".join(TAG.sub("", text.replace("<|channel>thought", "")).split())


def render(tokenizer, name, chat, arguments, prompt):
    """Return a chat as transformers writes it."""
    chat = [
        m | {"thinking": m["reasoning_content"]} if "reasoning_content" in m else m for m in chat
    ]
    chat = [m | {"reasoning": m["thinking"]} if "thinking" in m else m for m in chat]
    if name in IN_PARTS:
        chat = [m | {"content": [{"type": "text", "text": m["content"]}]} for m in chat]
    return tokenizer.hf.apply_chat_template(
        chat, tools=chat[0].get("tools"), tokenize=False, add_generation_prompt=prompt, **arguments
    )


def list_faults(tokenizer, name, chat, answers, first=0, mode_of=None):
    """Return how the trained ``answers`` differ from those that the template gives."""
    mode = tokenizer.choose_mode(Record(mode_of or chat, None, "chats.jsonl"))
    thinks = mode.thinks and tokenizer.thinking.is_known
    # Of a pair, all that follows the last question is the last answer.
    question = max(at for at, message in enumerate(chat) if message["role"] == "user")
    last = question if first else len(chat) - 1
    places = [
        at
        for at, message in enumerate(chat)
        if at >= first and message["role"] == "assistant" and message.get("weight", True)
        if not thinks or "reasoning_content" in message or at >= last
    ]
    if len(answers) != len(places):
        return [f"{len(answers)} answers instead of {len(places)}"]
    faults = []
    for at, (seen, answer) in zip(places, answers, strict=True):
        prompt = render(tokenizer, name, chat[:at], mode.arguments, True)
        whole = render(tokenizer, name, chat[: at + 1], mode.arguments, False)
        own = find_words(str(chat[at]))
        if not {*find_words(whole)} & {*own} <= {*find_words(answer)} <= {*own}:
            faults.append(f"other words: {answer!r}")
        if not re.search(r"[>\]]\s*$", answer):
            faults.append(f"no stop token: {answer!r}")
        is_asked = seen.rstrip(" ")[-12:] == prompt.rstrip(" ")[-12:] or name in MARKS_HEADER
        if not is_asked or (
            name not in MARKS_HEADER and remove_marks(seen) != remove_marks(prompt)
        ):
            faults.append(f"prompt {seen!r} instead of {prompt!r}")
        generated = "".join(whole[len(prompt) :].split())
        # A template that loses even the last answer's reasoning can't say what the answer is.
        is_comparable = whole.startswith(prompt) and {*own} <= {*find_words(whole)}
        is_comparable = is_comparable and not name.startswith(OTHER_ENDS)
        if is_comparable and generated not in "".join(answer.split()):
            faults.append(f"answer {answer!r} instead of {whole[len(prompt) :]!r}")
    return faults


def draw_chats(seed, count):
    draw = random.Random(seed)
    for _ in range(count):
        yield make_chat(
            draw,
            draw.randint(1, 5),
            reasoning=draw.choice([0, 0, 0.6, 1]),
            calls=draw.choice([0, 0, 0.4]),
            masked=draw.choice([0, 0, 0.3]),
            system=draw.random() < 0.5,
        )


def can_write(tokenizer, name, chat):
    """Return whether a template takes a chat, and writes its calls."""
    try:
        text = render(tokenizer, name, chat, {}, False)
    except (jinja2.TemplateError, TypeError):
        return False
    calls = [call for message in chat for call in message.get("tool_calls", ())]
    return all(call["function"]["arguments"]["x"] in text for call in calls)


def encode(tokenizer, chat, loss="assistant", context=None):
    return tokenizer.encode_rows([Record(chat, None, "chats.jsonl")], loss, context)[0]


@pytest.mark.long_except("gptoss", "gemma4")
@pytest.mark.parametrize("name", MODELS)
def test_each_answer_follows_its_own_prompt(tmp_path, name):
    tokenizer = Tokenizer(save_tokenizer(tmp_path, name))
    chats = [chat for chat in draw_chats(name, 24) if can_write(tokenizer, name, chat)]
    assert chats
    for chat in chats:
        row = encode(tokenizer, chat)
        assert not row.tally.get(GROUPED)
        assert not row.tally.get(WHOLE)
        assert not list_faults(tokenizer, name, chat, list_answers(tokenizer, *row[:3]))


@pytest.mark.long_except("qwen3_5_think")
@pytest.mark.parametrize("name", MODELS)
def test_both_sides_of_a_pair_keep_the_rule(tmp_path, name):
    tokenizer = Tokenizer(save_tokenizer(tmp_path, name))
    draw = random.Random(name)
    for chosen in draw_chats(f"pairs of {name}", 12):
        first = draw.choice([at for at, m in enumerate(chosen) if m["role"] == "assistant"])
        rejected = [*chosen[:first], {"role": "assistant", "content": "A999z"}]
        if not can_write(tokenizer, name, chosen):
            continue
        pair = Record(chosen, None, "pairs.jsonl", rejected=rejected, prompt_length=first)
        (encoded,) = encode_pairs([pair], tokenizer)
        tokens = encoded.tokens
        for chat, (start, stop) in zip(
            (chosen, rejected), itertools.pairwise(tokens.starts.tolist()), strict=True
        ):
            shared = [] if tokens.branches is None else tokens.branches[start:stop].tolist()
            branches = {at: count for at, count in enumerate(shared) if count >= 0}
            ids, mask = tokens.ids[start:stop].tolist(), tokens.loss_mask[start:stop].tolist()
            answers = list_answers(tokenizer, ids, mask, branches)
            assert not list_faults(tokenizer, name, chat, answers, first, mode_of=chosen)


@pytest.mark.long_except("qwen3")
@pytest.mark.parametrize("name", FAMILIES)
def test_with_the_loss_on_all_tokens_each_message_counts_once(tmp_path, name):
    tokenizer = Tokenizer(save_tokenizer(tmp_path, name))
    chat = make_chat(random.Random(0), 4, reasoning=1, calls=0.4, system=True)
    chat.append({"role": "user", "content": "Q999z"})
    row = encode(tokenizer, chat, "all")
    counted = tokenizer.hf.decode([*itertools.compress(row.ids, row.mask)])
    assert sorted(find_words(counted)) == sorted(find_words(str(chat)))


def make_chat_with_late_system():
    chat = make_chat(random.Random(0), 2, reasoning=1)
    chat.insert(2, {"role": "system", "content": "Be brief."})
    return chat


def test_a_late_system_message_that_the_template_drops_makes_a_chat_unusable(tmp_path):
    tokenizer = Tokenizer(save_tokenizer(tmp_path, "gptoss"))
    with pytest.raises(ConfigError, match="it has a system message, which"):
        encode(tokenizer, make_chat_with_late_system(), "all")


def test_a_question_after_a_late_system_message_counts_with_the_loss_on_all(tmp_path):
    tokenizer = Tokenizer(save_tokenizer(tmp_path, "qwen3"))
    chat = make_chat_with_late_system()
    row = encode(tokenizer, chat, "all")
    counted = tokenizer.hf.decode([*itertools.compress(row.ids, row.mask)])
    assert sorted(find_words(counted)) == sorted(find_words(str(chat)))


@pytest.mark.long
@pytest.mark.parametrize("name", FAMILIES)
def test_long_chats_keep_the_rule_at_a_linear_cost(tmp_path, name):
    folder = save_tokenizer(tmp_path, name)
    tokenizer, as_before = Tokenizer(folder), Tokenizer(folder, turns="whole")
    plain = make_chat(random.Random(0), 40, words=8)
    row = encode(tokenizer, plain)
    assert not row.branches
    assert len(row.ids) <= 1.1 * len(encode(as_before, plain).ids)
    chat = make_chat(random.Random(0), 40, reasoning=1, calls=0.2, words=4)
    row = encode(tokenizer, chat)
    assert not list_faults(tokenizer, name, chat, list_answers(tokenizer, *row[:3]))
    whole = len(render(tokenizer, name, chat, {}, False))
    own = whole + sum(len(message.get("reasoning_content", "")) for message in chat)
    assert len(row.ids) <= 2 * own


def test_the_messages_that_are_rendered_grow_with_the_turns(tmp_path, monkeypatch):
    tokenizer = Tokenizer(save_tokenizer(tmp_path, "qwen3"))
    apply, sizes = tokenizer.hf.apply_chat_template, []
    monkeypatch.setattr(
        tokenizer.hf, "apply_chat_template", lambda x, **k: sizes.append(len(x)) or apply(x, **k)
    )
    encode(tokenizer, make_chat(random.Random(0), 200, reasoning=1))
    assert sum(sizes) < 20 * 200


def test_a_template_that_numbers_the_turns_gets_their_numbers(tmp_path):
    template = (
        "{% for m in messages %}{{ loop.index }} {{ m.content }}"
        "{{ '</s>' if loop.last and m.role == 'assistant' else '<s>' }}{% endfor %}"
        "{% if add_generation_prompt %}{{ messages | length + 1 }} {% endif %}"
    )
    tokenizer = Tokenizer(save_tokenizer(tmp_path, "qwen3"), template)
    chat = make_chat(random.Random(0), 20)
    answers = list_answers(tokenizer, *encode(tokenizer, chat)[:3])
    assert not list_faults(tokenizer, "numbered", chat, answers)


def test_the_prompt_wins_over_the_header_of_a_finished_chat(tmp_path):
    template = (
        "{% for m in messages %}<s>{{ m.role }}\n{{ m.content }}</s>{% endfor %}"
        "{% if add_generation_prompt %}<s>model:{% endif %}"
    )
    tokenizer = Tokenizer(save_tokenizer(tmp_path, "qwen3"), template)
    chat = make_chat(random.Random(0), 2)
    assert list_answers(tokenizer, *encode(tokenizer, chat)[:3]) == [
        ("<s>user\nQ100z</s><s>model:", "A101z</s>"),
        ("<s>user\nQ100z</s><s>assistant\nA101z</s><s>user\nQ102z</s><s>model:", "A103z</s>"),
    ]


@pytest.mark.parametrize("limit", ["cost", "context"])
def test_turns_are_grouped_where_exact_histories_cost_too_much(tmp_path, limit):
    folder = save_tokenizer(tmp_path, "qwen3")
    chat = make_chat(random.Random(0), 40, reasoning=1)
    own = len(encode(Tokenizer(folder, turns="whole"), chat).ids)
    # A model that can't share a prefix computes each history again.
    tokenizer = Tokenizer(folder, get_repeat_cost=lambda: float(limit == "cost"))
    most = 2.5 * own if limit == "cost" else own + 100
    row = encode(tokenizer, chat, context=most if limit == "context" else None)
    assert row.tally[GROUPED]
    assert len(row.ids) <= most
    answers = [answer for _, answer in list_answers(tokenizer, *row[:3])]
    assert [*map(find_words, answers)] == [find_words(str(m))[::-1] for m in chat[1::2]]


def test_a_greeting_without_a_prompt_is_masked_and_counted(tmp_path):
    tokenizer = Tokenizer(save_tokenizer(tmp_path, "gptoss"))
    chat = [{"role": "assistant", "content": "A0z"}, *make_chat(random.Random(0), 2)]
    row = encode(tokenizer, chat)
    assert [find_words(x) for _, x in list_answers(tokenizer, *row[:3])] == [["A101z"], ["A103z"]]
    assert "1 answer without a prompt" in describe_turns(row.tally)

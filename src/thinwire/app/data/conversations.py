"""Reads conversations in their usual forms into messages with ``role`` and ``content``.

The chat templates of the transformers library take these messages. A malformed conversation raises
a ValueError that describes the fault; the caller adds the file and the line.
"""

from __future__ import annotations

import ast
import contextlib
import io
import json
import re
import tokenize
import unicodedata
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from thinwire.app.data import message_parts
from thinwire.app.data.broken_rows import CellError

Message = dict[str, Any]

SYSTEM, USER, ASSISTANT, TOOL = "system", "user", "assistant", "tool"
_SPELLINGS = {
    SYSTEM: ("system prompt", "system message", "developer"),
    USER: ("human", "prompter", "customer", "question", "you", "prompt", "instruction", "input"),
    ASSISTANT: (
        *("gpt", "chatgpt", "bot", "chatbot", "ai", "model", "llm", "answer", "response"),
        *("output", "completion", "bing", "bard", "claude", "gemini", "function_call", "tool_call"),
    ),
    TOOL: ("function", "observation", "tool_response", "ipython"),
}
_ROLES = {name: role for role, names in _SPELLINGS.items() for name in (role, *names)}
#: The parties of a consultation. ``_choose_roles`` decides whether a chat means these roles.
_AGENTS = ("agent", "support", "operator", "staff", "advisor", "tutor", "teacher", "doctor")
_CLIENTS = ("client", "caller", "visitor", "student", "patient")
_PARTIES = dict.fromkeys(_AGENTS, ASSISTANT) | dict.fromkeys(_CLIENTS, USER)
_ANY_ROLES = _ROLES | _PARTIES
#: These share their role with a party: a bot hands its customer over, and an agent calls tools.
_SHARING = {"bot", "chatbot", "customer", "function_call", "tool_call"}
SPEAKERS = ("role", "from", "speaker", "author", "sender")
SAID = ("content", "value", "text", "message", "utterance", "parts", "msg", "body")
_ORDER = (SYSTEM, USER, TOOL, ASSISTANT)  # of a turn whose keys are roles
_INSIDE = ("messages", "conversations", "conversation")
COMPLETION = "completion"
#: The key under which the first message has its conversation's arguments for the chat template.
TEMPLATE_ARGUMENTS = "chat_template_kwargs"
#: The fields that a message may have beside its role and its content.
FIELDS = ("name", "tool_calls", "tool_call_id", *message_parts.REASONING, *message_parts.MARKS)
_SAID_BESIDE = ("tools", *message_parts.REASONING)  # Parts can become these instead of a text.
_ANSWERS = re.compile(r"""\{(["']text["']:.*)?["']answer_start["']:""", re.DOTALL)
_MESSAGE = re.compile(r"""\{["'](role|from)["']: ["'](assistant|gpt)["']""")
_ANY_MESSAGE = re.compile(
    r"""\s*\{\s*["'](role|from)["']\s*:\s*["'](system|user|assistant|tool|human|gpt)["']"""
)
#: The JSON of a message, of a list of them, or of an object with such a list.
_WRITTEN_MESSAGES = re.compile(
    r"""^\s*(\{\s*["'](messages|conversations?)["']\s*:\s*)?\[?\s*"""
    r"""\{\s*["'](role|from|content|value)["']\s*:"""
)
#: A tag of the usual chat templates, such as those of ChatML, DeepSeek, Mistral and Gemma.
TAG = re.compile(
    r"<[|\uff5c][\w\u2581]+[|\uff5c]?>|<\w+\|>|<(start|end)_of_turn>|\[/?INST\]|<<SYS>>"
)
_PRINTED_OBJECT = r"'\{[^'\\]*(?:\\.[^'\\]*)*'"  # a JSON object, as Python quotes its text
_PRINTED_OBJECTS = re.compile(rf"\[(?:{_PRINTED_OBJECT},?\s*)+\]")
_QUOTED = re.compile(r"""'[^'\\]*(?:\\.[^'\\]*)*'|"[^"\\]*(?:\\.[^"\\]*)*\"""")
_ARRAY = re.compile(r"array\((\[.*?\]),?\s*(dtype=\w+)?\)", re.DOTALL)  # as numpy prints one
_LIST = re.compile(r"""\s*\[\s*(["'\[\]{(]|array\()""")  # as opposed to [INST] or [1]
_OF_A_PAIR = ""  # the role of the two texts of a pair, which no message can have


class EmptyError(ValueError):
    """A row that is left out rather than refused, and the ``reason`` under which it is counted."""

    def __init__(self, message: str, reason: str) -> None:
        super().__init__(message)
        self.reason = reason


def read(value: Any, side: str | None = None) -> list[Message]:
    """Return the messages of a conversation in any of its usual forms; JSON of one, too.

    ``role`` or ``from`` says who speaks, in any usual spelling; other roles stay as they are.
    ``side`` is ``USER`` if the messages are only a prompt, and ``ASSISTANT`` for an answer.
    """
    # Large files have millions of plain messages, which need none of the checks below.
    if type(value) is list and value and all(plain := [*map(_read_plain, value)]):
        return plain
    value = _split_printed_texts(value)
    value = parse_literal(value) if isinstance(value, str) else value
    if isinstance(value, Mapping):
        inner = next((value[name] for name in _INSIDE if name in value), None)
        if inner is not None:
            chat = add_system(read(inner, side), value.get(SYSTEM))
            chat = add_template_arguments(chat, value.get(TEMPLATE_ARGUMENTS))
            return add_tools(chat, value.get("tools"))
        value = _transpose(value)
    if not isinstance(value, Sequence) or isinstance(value, str | bytes) or not value:
        raise ValueError("is not a list of messages with role and content")
    value = decode_messages(value)
    if all(isinstance(entry, str) for entry in value):  # who speaks takes turns
        if any(map(_ANY_MESSAGE.match, value)):
            raise ValueError("has a message as a text that is not valid JSON")
        return [
            {"role": ASSISTANT if place % 2 else USER, "content": said}
            for place, said in enumerate(value)
        ]
    messages: list[Message] = []
    for entry in value:
        for one in _rewrite(entry):
            messages += _read_entry(one, len(messages) + 1)
    if not messages:
        raise EmptyError("has no messages", "no text")
    if list_unknown_roles(messages):
        entries = (entry for entry in value if isinstance(entry, Mapping))
        roles = _choose_roles(map(_get_speaker, entries), side)
        messages = [m | {"role": roles.get(_fold_role(m["role"]), m["role"])} for m in messages]
    return _merge_calls(messages)


def _read_plain(entry: Any) -> Message:
    """Return a message that has only a common role and a text; for any other, nothing."""
    if type(entry) is not dict or len(entry) != 2:
        return {}
    name = entry.get("role", entry.get("from"))
    text = entry.get("content", entry.get("value"))
    if name not in (USER, ASSISTANT, SYSTEM, "human", "gpt") or type(text) is not str:
        return {}
    return {"role": _ROLES[name], "content": text}


def _choose_roles(speakers: Iterable[str], side: str | None) -> dict[str, str]:
    """Return the roles that names such as ``agent`` have in a chat with these speakers."""
    names = [*map(_fold_role, speakers)]
    roles = [*map(_ANY_ROLES.get, names)]
    # An agent beside the assistant is somebody else, and so is a patient beside the user.
    taken = {_ROLES.get(name) for name in names if name not in _SHARING}
    # A doctor is the one who asks if nobody else does, or if a prompt ends with that message.
    if (side != ASSISTANT and USER not in roles) or (side == USER and roles[-1] == ASSISTANT):
        taken.add(ASSISTANT)
    return _ROLES | {name: role for name, role in _PARTIES.items() if role not in taken}


def read_history(value: Any, answer: Any) -> list[Message]:
    """Return the messages of a history that ``answer`` follows, or with which it ends already."""
    if isinstance(value, str):
        value = _parse_list(value)
    if value and isinstance(value[-1], list | tuple) and 0 < len(value[-1]) <= 2:
        question, *rest = value[-1]
        if not any(rest):  # The last pair waits for its answer.
            value = [*value[:-1], {"role": USER, "content": question}]
    if not value:
        raise EmptyError("has no messages", "no text")
    messages = read(value)
    last = messages[-1]
    is_answer = last["role"] == ASSISTANT
    if is_answer and not (last["content"] or "tool_calls" in last):
        return messages[:-1]
    # The last of some bare texts is the user's, unless it is the answer.
    are_bare = all(isinstance(x, str) for x in decode_messages(value))
    if are_bare and len(messages) > 1 and is_answer != (last["content"] == answer):
        return [m | {"role": USER if at % 2 else ASSISTANT} for at, m in enumerate(messages)]
    return messages


def is_listed(value: Any) -> bool:
    """Return whether a cell is a list, or is meant as the text of one."""
    return isinstance(value, list) or (isinstance(value, str) and bool(_LIST.match(value)))


def is_answered(value: Any) -> bool:
    """Return whether a history that begins with the user has no open question."""
    with contextlib.suppress(ValueError):
        last = read(value)[-1]
        return last["role"] == ASSISTANT and bool(last["content"])
    return value in ([], "[]")


def _parse_list(text: str) -> Any:
    """Parse a list as JSON, Python or numpy writes it."""
    value = parse_literal(_ARRAY.sub(r"\1,", text) if text.startswith("[array(") else text)
    if len(value) == 1 and isinstance(value[0], str):
        # numpy prints no commas, so Python has joined the texts.
        value = [*map(parse_literal, _QUOTED.findall(text))]
    return value


def list_unknown_roles(messages: Sequence[Message]) -> list[str]:
    """Return the roles of the messages that ``read`` has given none of the usual ones."""
    return [message["role"] for message in messages if message["role"] not in _SPELLINGS]


def decode_messages(value: Any) -> Any:
    """Return a list of messages that are each a JSON text as objects; other values as they are.

    A damaged message stays a text among the objects, so that ``read`` refuses it.
    """
    texts = _split_printed_texts(value)
    has_texts = isinstance(texts, list) and any(isinstance(entry, str) for entry in texts)
    if not has_texts:
        return value
    entries = [_decode_object(entry) for entry in texts]
    return entries if any(map(is_message, entries)) else value


def _split_printed_texts(value: Any) -> Any:
    """Return the JSON texts of a list that datasets has printed into a CSV cell without commas,
    which Python would read as one text; other values as they are."""
    if isinstance(value, str) and _PRINTED_OBJECTS.fullmatch(value):
        with contextlib.suppress(ValueError):
            return [parse_literal(text) for text in re.findall(_PRINTED_OBJECT, value)]
    return value


def _decode_object(entry: Any) -> Any:
    """Return the object that a text is the JSON of; anything else as it is."""
    if isinstance(entry, str) and entry.lstrip().startswith("{"):
        with contextlib.suppress(ValueError):
            if isinstance(decoded := parse_literal(entry), Mapping):
                return decoded
    return entry


def _merge_calls(messages: list[Message]) -> list[Message]:
    """Make one message of a turn whose text and calls are several, as ms-swift writes them."""
    joined = messages[:1]
    for message in messages[1:]:
        last = joined[-1]
        if "tool_calls" in message and _continues_turn(last, message):
            calls = [*last.get("tool_calls", ()), *message["tool_calls"]]
            added = {key: value for key, value in message.items() if last.get(key) in (None, "")}
            joined[-1] = last | added | {"content": last["content"], "tool_calls": calls}
        else:
            joined.append(message)
    return joined


def _continues_turn(last: Message, call: Message) -> bool:
    """Return whether a message with calls can join the last one and lose no text and no mask."""
    if last["role"] != ASSISTANT or call["role"] != ASSISTANT or call["content"].strip():
        return False
    both_think = all(any(map(one.get, message_parts.REASONING)) for one in (last, call))
    return is_learned(last) == is_learned(call) and not both_think


def _rewrite(entry: Any) -> list[Any]:
    """Return the usual form of a message, which may be none or several."""
    if not isinstance(entry, Mapping):
        return [entry]
    if len(entry) == 2 and all(isinstance(value, str) for value in entry.values()):
        return [entry]
    author = entry.get("author")
    if isinstance(author, Mapping) and "role" in author:
        entry = {**entry, "author": author["role"]}
    elif "role" not in entry and (isinstance(author, Mapping) or "actor" in entry):
        raise ValueError(
            "is the export of a group chat, as from Discord or Telegram, which has no assistant; "
            "save conversations with the roles user and assistant"
        )
    speaker = next((key for key in SPEAKERS if isinstance(entry.get(key), str)), None)
    if speaker is None:
        return [entry]
    said = next((key for key in SAID if entry.get(key) is not None), None)
    is_null = said is None and any(key in entry for key in SAID)
    role = get_role(entry[speaker])
    if role == SYSTEM and (said is None or entry[said] == []):
        others = {key for key, value in entry.items() if value not in (None, [])} - {speaker}
        if "tools" in others:
            entry = {**entry, said or "content": ""}
        elif is_null or others <= {*FIELDS}:  # An unknown key may hold the text, and is refused.
            return []
    elif role == TOOL and said and message_parts.is_tool_data(entry[said]):
        entry = {**entry, said: message_parts.format_result(entry[said])}
    return message_parts.rewrite(entry, speaker, said)


def get_role(speaker: Any) -> str | None:
    """Return the usual role that ``speaker`` may stand for; None if there is none."""
    return _ANY_ROLES.get(_fold_role(speaker)) if isinstance(speaker, str) else None


def make_pair(first: str, second: str) -> list[Message]:
    """Return the content of a record with two texts that are classified together."""
    return [{"role": _OF_A_PAIR, "content": text} for text in (first, second)]


def is_pair(content: Any) -> bool:
    """Return whether ``make_pair`` has made the content of a record."""
    return not isinstance(content, str) and content[0]["role"] == _OF_A_PAIR


def parse_cell(value: Any) -> Any:
    """Return the messages or SQuAD's answers that a cell has as text; other values as they are."""
    if not isinstance(value, str):
        return value
    if looks_like_chat(value) or _MESSAGE.match(value) or _ANSWERS.match(value):
        with contextlib.suppress(ValueError):
            return parse_literal(_ARRAY.sub(r"\1", value) if _ANSWERS.match(value) else value)
    return value


def parse_messages(value: Any, is_answer: bool) -> Any:
    """Return the messages that a text is the JSON of; other texts and values as they are.

    The messages of an answer include one of the assistant. Without it, they are JSON to be learned.
    """
    if isinstance(value, str) and looks_like_messages(value):
        with contextlib.suppress(ValueError):
            parsed = parse_literal(value)
            has_answer = any(message["role"] == ASSISTANT for message in read(parsed, ASSISTANT))
            if are_messages(parsed) and (has_answer or not is_answer):
                return parsed
    return value


def looks_like_messages(text: str) -> bool:
    """Return whether a text is meant as the JSON of messages, even if it is damaged."""
    if not _WRITTEN_MESSAGES.match(text):
        return False
    keys = {*re.findall(r"""["'](\w+)["']\s*:""", text)}
    return (
        keys >= {"role", "content"} or keys >= {"role", "tool_calls"} or keys >= {"from", "value"}
    )


def find_unknown_role(value: Any) -> Any:
    """Return the first role in a list of messages of which none has a usual one; else None."""
    match value:
        case [{"role": role, "content": _}, *_] | [{"from": role, "value": str()}, *_]:
            return None if are_messages(value) else role
    return None


def are_messages(value: Any) -> bool:
    """Return whether a list or an object is meant as messages, not as JSON to be written."""
    if isinstance(value, Mapping):
        value = next((value[name] for name in _INSIDE if name in value), None) or _transpose(value)
    return isinstance(value, list) and any(map(is_message, value))


def is_conversation(value: Any) -> bool:
    """Return whether ``read`` takes it."""
    if isinstance(value, str) and value.lstrip()[:1] not in ("[", "{"):
        return False
    value = decode_messages(value)
    if isinstance(value, list) and all(isinstance(entry, str) for entry in value):
        return False  # words of another kind
    try:
        return bool(read(value))
    except ValueError:
        return False


def is_message(value: Any) -> bool:
    """Return whether it is one message of a conversation, with a usual role."""
    if not isinstance(value, Mapping):
        return False
    # With other keys, the words of a doctor may well be a row of a table, or JSON to be learned.
    is_usual = value.keys() >= {"role", "content"} or value.keys() >= {"from", "value"}
    roles = _ANY_ROLES if is_usual or "tool_calls" in value else _ROLES
    has_role = _fold_role(_get_speaker(value)) in roles
    return has_role and any(key in value for key in (*SAID, "tool_calls"))


def _get_speaker(entry: Mapping[str, Any]) -> str:
    return next((entry[key] for key in SPEAKERS if isinstance(entry.get(key), str)), "")


def make_exchange(prompt: Any, answer: Any, marked: bool = False) -> list[Message]:
    """Return the messages of a question and its answer, each a text or a list of messages.

    The answer's messages may include the question. With ``marked``, the first message of the answer
    gets the mark that ``find_completion`` reads.
    """
    said = read_side(answer, ASSISTANT)
    if said[0]["role"] != ASSISTANT:
        return said
    if marked:
        are_texts = isinstance(prompt, str) and isinstance(answer, str | int | float)
        said[0] = said[0] | {COMPLETION: "text" if are_texts else "messages"}
    return [*read_side(prompt, USER), *said]


def find_completion(messages: Sequence[Message]) -> tuple[int, bool]:
    """Return the place at which the answer of an exchange begins, and whether the exchange is
    nothing but two plain texts. Unless it is marked, the answer is its last message."""
    place = next((i for i, m in enumerate(messages) if COMPLETION in m), len(messages) - 1)
    are_texts = messages[place].get(COMPLETION) == "text"
    return place, are_texts and len(messages) == 2 and "tools" not in messages[0]


def mask_prompt(messages: Sequence[Message]) -> list[Message]:
    """Return a marked exchange without its mark, and with the answers in its prompt masked."""
    # An answer that includes its question has no mark.
    last_question = max((i for i, m in enumerate(messages) if m["role"] == USER), default=0)
    start = next((i for i, m in enumerate(messages) if COMPLETION in m), last_question)
    prompt = [m | {"weight": False} if is_learned(m) else m for m in messages[:start]]
    completion = [{key: x for key, x in m.items() if key != COMPLETION} for m in messages[start:]]
    return [*prompt, *completion]


def add_system(messages: list[Message], system: Any) -> list[Message]:
    """Prepend the text of a system column, unless the conversation has a system message."""
    if not system or messages[0]["role"] == SYSTEM:
        return messages
    said = _read_content(system)
    return [{"role": SYSTEM, "content": said}, *messages] if said.strip() else messages


def add_tools(messages: list[Message], tools: Any) -> list[Message]:
    """Add the ``tools`` that the assistant may call, with names and parameters, to the first
    message."""
    if not tools:
        return messages
    tools = _split_printed_texts(tools)
    tools = parse_literal(tools) if isinstance(tools, str) else tools
    if isinstance(tools, list):
        tools = [_decode_object(tool) for tool in tools]
    if not isinstance(tools, list) or not all(isinstance(tool, Mapping) for tool in tools):
        raise ValueError("has tools that are not a list of objects")
    tools = [one for tool in tools for one in _list_functions(tool)]
    functions = [tool if "function" in tool else _to_function(tool) for tool in tools]
    return [{**messages[0], "tools": functions}, *messages[1:]] if functions else messages


def add_template_arguments(messages: list[Message], arguments: Any) -> list[Message]:
    """Add arguments for the chat template, an object or its JSON, to the first message."""
    if isinstance(arguments, str):
        with contextlib.suppress(ValueError):
            arguments = parse_literal(arguments)
    if arguments in (None, "", {}):
        return messages
    if not isinstance(arguments, Mapping) or not all(isinstance(key, str) for key in arguments):
        raise ValueError('is not an object of arguments, such as {"enable_thinking": false}')
    # datasets writes null for the arguments that only other rows have.
    filled = {name: value for name, value in arguments.items() if value is not None}
    return [{**messages[0], TEMPLATE_ARGUMENTS: filled}, *messages[1:]] if filled else messages


def _list_functions(tool: Mapping[str, Any]) -> list[Any]:
    """Return the functions that Gemini groups in one tool, or else the tool itself."""
    group = tool.get("functionDeclarations") or tool.get("function_declarations")
    is_group = isinstance(group, list) and all(isinstance(one, Mapping) for one in group)
    return list(group or ()) if is_group else [tool]


def _to_function(tool: Mapping[str, Any]) -> dict[str, Any]:
    names = {"input_schema": "parameters"}  # Anthropic's word
    function = {names.get(key, key): value for key, value in tool.items() if key != "type"}
    return {"type": "function", "function": function}


def is_learned(message: Message) -> bool:
    """Return whether a message is the assistant's, and ``read`` has not marked it as masked."""
    return message["role"] == ASSISTANT and message.get("weight") is not False


def reasoning_of(message: Message) -> str:
    """Return the reasoning in a field of a message, or "" if that has no text."""
    texts = (message.get(name) for name in message_parts.REASONING)
    return next((text for text in texts if isinstance(text, str) and text.strip()), "")


def read_side(value: Any, role: str) -> list[Message]:
    """Return the messages of a question or of an answer; a text is one message of ``role``."""
    if isinstance(value, Mapping) and isinstance(value.get("text"), list):  # several right answers
        value = value["text"]
    if isinstance(value, list) and all(isinstance(text, str) for text in value):
        if not value:
            raise EmptyError("has no answer", "no answer")
        value = value[0]
    if isinstance(value, str):
        return [{"role": role, "content": value}]
    if isinstance(value, int | float) and not isinstance(value, bool):
        return [{"role": role, "content": str(value)}]
    return read(value, role)


def parse_literal(text: str) -> Any:
    """Parse JSON, or the Python literal that pandas writes into a .csv for a list."""
    for parse in (json.loads, ast.literal_eval, _parse_numpy):
        try:
            return parse(text.strip())
        except (ValueError, SyntaxError, RecursionError, MemoryError, tokenize.TokenError):
            continue
    raise ValueError("is a text, neither JSON nor a list of messages")


def _parse_numpy(text: str) -> Any:
    """Parse a list as numpy prints it, without commas between its objects."""
    tokens = [token.string for token in tokenize.generate_tokens(io.StringIO(text).readline)]
    filled = ["[", *filter(str.strip, tokens[1:])]
    parted = [
        f"{token}," if (token, following) == ("}", "{") else token
        for token, following in zip(filled, [*filled[1:], ""], strict=True)
    ]
    return ast.literal_eval(" ".join(parted))


def looks_like_chat(text: str) -> bool:
    """Return whether a text is meant as a conversation, even if it is damaged."""
    return re.match(r"""\s*\[\s*\{\s*["'](role|from|content|value)["']\s*:""", text) is not None


def _transpose(value: Mapping[str, Any]) -> Any:
    """Messages that are kept as a list of roles and one of contents."""
    columns = [column for column in value.values() if isinstance(column, list)]
    if len(columns) < len(value) or len({len(column) for column in columns}) != 1:
        return [value]
    return [dict(zip(value, row, strict=True)) for row in zip(*columns, strict=True)]


def _read_entry(entry: Any, number: int) -> list[Message]:
    """One message, or those of a turn that names who speaks by its keys or by its order."""
    if isinstance(entry, Sequence) and not isinstance(entry, str | bytes) and len(entry) == 2:
        return make_exchange(entry[0], entry[1])
    if not isinstance(entry, Mapping):
        fault = f"has {type(entry).__name__} as message {number}, not role and content"
        raise CellError(fault, "a message that is no object")
    speaker = next((key for key in SPEAKERS if isinstance(entry.get(key), str)), None)
    if not (entry[speaker].strip() if speaker else SPEAKERS[0] not in entry):
        raise CellError(f"has an empty role in message {number}", "an empty role")
    if speaker is None:
        return _read_role_keys(entry, number)
    said = next((key for key in SAID if key in entry), None)
    others = {k: v for k, v in entry.items() if k not in (speaker, said) and v not in (None, [])}
    called = _fold_role(entry[speaker])
    message = {"role": _ROLES.get(called, entry[speaker]), **others}
    if any(message.get(mark, 1) in (0, "0") for mark in ("weight", "train")):
        message["weight"] = False  # other than the 0 of runs that learned it all the same
    content = entry.get(said)
    if called in ("function_call", "tool_call") and isinstance(content, str):
        message["tool_calls"], content = content, None
    if "function_call" in message:
        message["tool_calls"] = [message.pop("function_call")]
    if not content and isinstance(message.get("refusal"), str):  # as OpenAI has it
        content = message.pop("refusal")
    is_silent = False
    if content is None:
        is_silent = others.keys() <= {*FIELDS}
    elif content in ([], [""]):
        is_silent = message["role"] in (USER, ASSISTANT) and not others.keys() & _SAID_BESIDE
    if "tool_calls" in message:
        message["tool_calls"] = _read_calls(message["tool_calls"])
    elif is_silent:
        fault = f"has nothing that the {message['role']} says in message {number}"
        raise EmptyError(fault, "no text in a message")
    elif said is None and content is None:
        fault = f"has no text in message {number}, only {', '.join(map(str, entry))}"
        raise CellError(fault, "a message without a text")
    if "tools" in message:
        # These tools come from a part, in which they are JSON.
        message = add_tools([message], message.pop("tools"))[0]
    return [{"role": message.pop("role"), "content": _read_content(content), **message}]


def _read_role_keys(entry: Mapping[str, Any], number: int) -> list[Message]:
    """Return the messages of an entry whose keys are roles, such as ``user`` and ``assistant``."""
    known = _ROLES
    if not all(key in _ROLES for key in entry):
        known = _choose_roles(entry, ASSISTANT)  # The user may speak in another entry.
    roles = {key: known.get(_fold_role(key)) for key, said in entry.items() if said is not None}
    if not roles or None in roles.values():
        fault = f"has no role in message {number}, only {', '.join(map(str, entry))}"
        raise CellError(fault, "a message without a role")
    turns = sorted(roles, key=lambda key: _ORDER.index(roles[key]))
    return [{"role": roles[key], "content": _read_content(entry[key])} for key in turns]


def _fold_role(role: str) -> str:
    return unicodedata.normalize("NFKC", role).strip(" :.#*_[]<>()").casefold()


def _read_content(content: Any) -> str:
    """Return the content of a message as one text; a list of parts may only contain texts."""
    if content is None:
        return ""
    if isinstance(content, str):
        return content
    if isinstance(content, Mapping):
        content = next(
            (content[name] for name in ("parts", "content") if name in content), [content]
        )
        content = [content] if isinstance(content, str) else content
    if not isinstance(content, Sequence) or isinstance(content, bytes):
        raise ValueError(f"has {type(content).__name__} where a text belongs")
    content = [message_parts.join_text(x) if isinstance(x, Mapping) else x for x in content]
    texts: list[Any] = [part.get("text") if isinstance(part, Mapping) else part for part in content]
    for part, text in zip(content, texts, strict=True):
        if not isinstance(text, str):
            kind = part.get("type") if isinstance(part, Mapping) else type(part).__name__
            raise ValueError(f"has a part of type {kind}, which can't be trained on")
    return "".join(texts)


def _read_calls(calls: Any) -> list[Any]:
    """Calls of tools with their arguments as an object, which templates write out."""
    calls = parse_literal(calls) if isinstance(calls, str) else calls
    found = []
    for given in calls if isinstance(calls, list) else [calls]:
        call = parse_literal(given) if isinstance(given, str) else given
        if not isinstance(call, Mapping):
            raise ValueError(f"has {type(call).__name__} where the call of a tool belongs")
        inner = call.get("function") or {k: call[k] for k in call if k != "type"}
        function = dict(inner) if isinstance(inner, Mapping) else {}
        if not isinstance(function.get("name"), str):
            raise ValueError("has the call of a tool without a name")
        key = next((k for k in message_parts.ARGUMENT_KEYS if function.get(k) is not None), None)
        if key is not None:
            function["arguments"] = function.pop(key)
        if isinstance(function.get("arguments"), str):
            function["arguments"] = _parse_arguments(function["arguments"], function["name"])
        outer = {k: v for k, v in call.items() if k == "id" and v is not None}
        found.append({**outer, "type": "function", "function": function})
    return found


def _parse_arguments(text: str, name: str) -> Any:
    """Decode the arguments of a call, which some files have encoded as JSON more than once."""
    try:
        value = parse_literal(text) if text.strip() else {}
    except ValueError:
        fault = f"has a call of {name} whose arguments are not JSON"
        raise CellError(fault, "arguments that are not JSON") from None
    if isinstance(value, str) and value.lstrip()[:1] in ("", "{", "[", '"'):
        return _parse_arguments(value, name)
    return value

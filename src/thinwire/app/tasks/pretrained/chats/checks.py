"""Looks at a run's chats before step 1: how they are asked, and what their template leaves out.

The functions take a result of ``select_inspected``: a list of all records, or a tuple of some.
"""

from __future__ import annotations

import collections
import dataclasses
import json
import statistics
from collections.abc import Sequence
from typing import Any, NamedTuple

from thinwire.app.config.config import CAUSAL, KINDS, Config, ConfigError
from thinwire.app.data.conversations import ASSISTANT, USER, is_learned, list_unknown_roles
from thinwire.app.data.message_parts import REASONING
from thinwire.app.data.record import Record
from thinwire.app.data.rows import Field
from thinwire.app.data.table import LeftOut
from thinwire.app.tasks.batches import spaced_indices
from thinwire.app.tasks.pretrained.chats.rendering import TemplateError
from thinwire.app.tasks.pretrained.chats.spans import common_prefix_length
from thinwire.app.tasks.pretrained.chats.thinking import OFF, ON, PER_CHAT
from thinwire.app.tasks.pretrained.prompts import find_answers
from thinwire.app.tasks.pretrained.tokens import Tokenizer
from thinwire.utils.console.words import counted, listed

_NUM_CHECKED = 32  # chats whose prompts are compared with their tokens
_SHOWN_TOKENS = 6
_MARK = "probe7x7q{}q"
_LONG_CHATS = (
    "the chat template writes an answer in another way once more turns follow, so only one turn of "
    "a longer chat is trained with exactly the prompt of a chat program"
)
_MOVED_TOOLS = (
    "the chat template writes the tools only before the last question, so earlier answers are "
    "trained without them; --data.loss assistant avoids that"
)


class Asking(NamedTuple):
    """How a run's chats are written.

    Attributes:
        thinking: The value of ``data.thinking``; None if the template knows no thinking.
        arguments: The template's arguments for most chats; None if no chat is trained.
        notes: Lines for the user on both, and on prompts that training does not show.
        prompt_end: The result of ``Tokenizer.find_prompt_end`` for most questions.
    """

    thinking: str | None = None
    arguments: dict[str, Any] | None = None
    notes: tuple[str, ...] = ()
    prompt_end: str | None = None


def choose_asking(config: Config, records: Sequence[Record], tokenizer: Tokenizer) -> Asking:
    """Return how the training ``records`` are written, and let ``tokenizer`` write all chats so.

    That changes no token of these records, but chats for validation are then asked as trained.
    """
    if KINDS[config.model.kind] != CAUSAL:
        return Asking()
    sides = (side for record in records for side in record.sides)
    chats = [side for side in sides if tokenizer.uses_template(side, config.data.loss)]
    if not chats:
        ends = [tokenizer.find_prompt_end(x, config.data.loss) for x in records if x.exchange]
        return Asking(prompt_end=statistics.mode(ends or [None]))
    modes = [tokenizer.choose_mode(chat) for chat in chats]
    arguments = _common_arguments([mode.arguments for mode in modes])
    notes = []
    thinking = tokenizer.thinking
    if thinking is not None and thinking.is_known:
        num_thinking = sum(mode.thinks for mode in modes)
        arguments = thinking.arguments_for(2 * num_thinking >= len(chats)) | arguments
        if config.data.thinking is None:
            # Data on disk and the data of other machines may have chats of the other kind.
            is_all = isinstance(records, list) and not config.data.own
            uniform = {0: OFF, len(chats): ON} if is_all else {}
            tokenizer.thinking_mode = uniform.get(num_thinking, PER_CHAT)
        if config.data.is_whole:  # These chats are only scored.
            share = f"{num_thinking:,} of {counted(len(chats), 'chat')}"
            notes.append(f"for the loss, thinking is on in {share}")
        else:
            notes.append(_describe_thinking(chats, num_thinking, arguments, tokenizer))
    names = {name for mode in modes for name in mode.arguments}
    if unknown := sorted(name for name in names if name not in str(tokenizer.hf.chat_template)):
        notes.append(f"the chat template has no argument {listed(unknown)}")
    notes += _check_turns(chats, config.data.loss)
    notes += _check_prompts(chats, tokenizer, config.data.loss)
    if tokenizer.writes_turns:
        notes += _check_stop_token(tokenizer)
        notes += _check_tools(chats, tokenizer, config.data.loss)
    return Asking(tokenizer.thinking_mode, arguments, tuple(notes))


def _check_turns(chats: Sequence[Record], loss: str) -> list[str]:
    """Return notes on the first chats whose speakers may be meant otherwise than they are read."""
    notes = []
    for chat in chats if loss == ASSISTANT else ():
        if roles := list_unknown_roles(chat.content):
            notes.append(f"the role '{roles[0]}' is not learned as an answer, as in {chat.where}")
            break
    for chat in chats:
        if chat.exchange and [m["role"] for m in chat.content[-2:]] == [ASSISTANT, ASSISTANT]:
            notes.append(f"an answer follows another one without a question, as in {chat.where}")
            break
    return notes


def _common_arguments(of_chats: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Return the arguments that more than half of the chats have with the same value."""
    counts = collections.Counter(
        (name, json.dumps(value)) for arguments in of_chats for name, value in arguments.items()
    )
    return {name: json.loads(x) for (name, x), count in counts.items() if 2 * count > len(of_chats)}


def _describe_thinking(
    chats: Sequence[Record], num_thinking: int, arguments: dict[str, Any], tokenizer: Tokenizer
) -> str:
    """Return the line that says whether the model is trained to think, and why."""
    thinking = tokenizer.thinking
    assert thinking is not None
    count = sum(
        thinking.has_thought(chat.content) for chat in chats if not isinstance(chat.content, str)
    )
    share = f"{count:,} of {counted(len(chats), 'chat')}"
    if thinking.switch is None and count == num_thinking:
        if not count:
            return "no chat has reasoning, so the model learns to answer without thinking"
        return f"the model learns to think, from the reasoning in {share}"
    state = ON if num_thinking else OFF
    if 0 < num_thinking < len(chats):
        state = f"on in {num_thinking:,} of {counted(len(chats), 'chat')} and off in the others"
    if count != num_thinking:
        reason = f"as the settings or the rows ask, with reasoning in {share}"
        if count > num_thinking:
            reason += ", which is left out where thinking is off"
    elif not thinking.writes_thoughts and not count:
        reason = "since the chat template writes no reasoning"
    elif count:
        reason = f"since there is reasoning in {share}"
    else:
        reason = "since no chat has reasoning"
    line = f"thinking is {state}, {reason}"
    if thinking.switch is None:
        return line
    name = thinking.switch.name
    return f"{line}; the exported template has {name}={json.dumps(arguments[name])} as its default"


def _check_prompts(chats: Sequence[Record], tokenizer: Tokenizer, loss: str) -> list[str]:
    """Return a line if the prompt that a chat program sends does not begin the trained tokens."""
    notes = []
    for index in spaced_indices(len(chats), _NUM_CHECKED).tolist():
        chat = chats[index]
        # Of a side of a preference pair, only the answer to its prompt is trained.
        places = [chat.prompt_length] if chat.prompt_length else find_answers(chat)
        if places and tokenizer.writes_turns:  # Later turns are written in the same way.
            places = [at for at in find_answers(chat)[:1] if is_learned(chat.content[at])]
            chat = tokenizer.pin_mode(chat)
            chat = dataclasses.replace(chat, content=chat.content[: max(places, default=0) + 1])
            loss = ASSISTANT if chat.prompt_length else loss
        if not places:
            continue
        trained = tokenizer.encode_for_lm([chat], loss).ids.tolist()
        try:
            prompts = [tokenizer.encode_prompt(chat, at) for at in sorted({places[0], places[-1]})]
        except ConfigError as error:
            return [f"a chat program can't send the prompt of {error}"]
        others = [prompt for prompt in prompts if trained[: len(prompt)] != prompt]
        if len(others) == len(prompts):
            return [_describe_mismatch(chat, others[0], trained, tokenizer)]
        if others:  # No one text can begin with both prompts, so TRL has this difference too.
            notes = [_LONG_CHATS]
    return notes


def _check_tools(chats: Sequence[Record], tokenizer: Tokenizer, loss: str) -> list[str]:
    """Return a line if the template moves the tools behind the earlier answers of a chat."""
    chat = next(filter(_has_tools_and_turns, chats), None)
    if chat is None or loss == ASSISTANT:  # With that loss, each answer follows its own prompt.
        return []
    mark = _MARK.format(0)
    schema = {"type": "object", "properties": {}}
    tool = {"type": "function", "function": {"name": mark, "description": "", "parameters": schema}}
    messages = [chat.content[0] | {"tools": [tool]}, *chat.content[1:]]
    probe = tokenizer.pin_mode(dataclasses.replace(chat, content=messages))
    try:
        prompt = tokenizer.hf.decode(tokenizer.encode_prompt(probe, find_answers(probe)[0]))
        trained = tokenizer.hf.decode(tokenizer.encode_for_lm([probe], loss).ids)
    except ConfigError:  # ``_check_prompts`` reports that.
        return []
    return [_MOVED_TOOLS] if 0 <= prompt.find(mark) < trained.find(mark) else []


def _has_tools_and_turns(chat: Record) -> bool:
    """Return whether a chat of text alone has tools, and an answer before its last question."""
    if chat.prompt_length or chat.images or not chat.content[0].get("tools"):
        return False
    later = chat.content[min(find_answers(chat), default=len(chat.content)) :]
    return any(message["role"] == USER for message in later)


def _check_stop_token(tokenizer: Tokenizer) -> list[str]:
    """Return a line if the tag that ends an answer is no token, and so can't stop generation."""
    try:
        tag = tokenizer.template.end_of_turn
    except TemplateError:  # Tokenizing a chat reports that.
        return []
    if tag is None or tokenizer.end_of_turn is not None or tag in tokenizer.hf.get_vocab():
        return []
    fault = f"the chat template ends answers with {tag}, which is no token of the tokenizer"
    remedy = "give a template that ends them with {{ eos_token }}"
    return [f"{fault}, so the model can't learn to stop; {remedy}"]


def _describe_mismatch(
    chat: Record, prompt: list[int], trained: list[int], tokenizer: Tokenizer
) -> str:
    start = common_prefix_length(prompt, trained)
    sent, seen = (tokenizer.hf.decode(x[start : start + _SHOWN_TOKENS]) for x in (prompt, trained))
    return (
        f"the prompt that a chat program sends does not begin the trained tokens: after "
        f"{counted(start, 'token')} of {chat.where} it has {sent!r}, and training has {seen!r}; "
        "the model may answer worse there, unless you mend that with --data.chat-template"
    )


def list_unreasoned(records: Sequence[Record], tokenizer: Tokenizer) -> list[LeftOut]:
    """Return the earlier answers that are masked, since they have no reasoning."""
    if tokenizer.thinking is None or not tokenizer.thinking.is_known:
        return []
    count = 0
    for record in records:
        for side in tokenizer.pin_sides(record):
            places = tokenizer.find_unreasoned(side)
            count += sum(at >= side.prompt_length and is_learned(side.content[at]) for at in places)
    what = f"earlier answers without reasoning{_describe_sample(records)}"
    why = "they are masked, since a model with thinking on is not to skip its thought"
    return [LeftOut(what, why, count)] if count else []


def list_dropped_thoughts(
    records: Sequence[Record], tokenizer: Tokenizer, loss: str
) -> list[LeftOut]:
    """Return the thoughts in the contents of earlier answers, if the template leaves them out."""
    thinking, key = tokenizer.thinking, REASONING[0]
    fields = []
    for record in records:
        if isinstance(record.content, str) or thinking is None or not thinking.is_known:
            continue
        moved = thinking.move_thoughts(record.content, True)
        last_question = max((at for at, m in enumerate(moved) if m["role"] == USER), default=0)
        fields += [
            Field(key, moved, at, record.where, record.exchange)
            for at in range(last_question)
            if key in moved[at] and moved[at]["content"] != record.content[at]["content"]
        ]
    why = tokenizer.explain_unused(fields[0], loss) if fields else None
    what = f"thoughts of earlier answers{_describe_sample(records)}"
    return [LeftOut(what, why, len(fields))] if why else []


def _describe_sample(records: Sequence[Record]) -> str:
    return "" if isinstance(records, list) else f" in a sample of {len(records)} chats"


def list_dropped_texts(records: Sequence[Record], tokenizer: Tokenizer) -> list[LeftOut]:
    """Return the texts beside calls of tools, if the chat template leaves them out."""
    if not tokenizer.hf.chat_template:
        return []
    dropped_by_shape: dict[tuple[Any, ...], int] = {}
    count = 0
    first_place = ""
    for record in records:
        messages = record.content
        if isinstance(messages, str) or not any(m.get("tool_calls") for m in messages):
            continue
        # What a template writes depends on the form of a chat, not on its words.
        shape = tuple(
            (m["role"], bool(m["content"]), len(m.get("tool_calls", ())), *m) for m in messages
        )
        if shape not in dropped_by_shape:
            dropped_by_shape[shape] = _count_dropped(record, tokenizer)
        if dropped_by_shape[shape]:
            count += dropped_by_shape[shape]
            first_place = first_place or record.where
    what = f"texts beside tool calls{_describe_sample(records)}"
    why = f"the chat template does not write that, as in {first_place}"
    return [LeftOut(what, why, count)] if count else []


def _count_dropped(record: Record, tokenizer: Tokenizer) -> int:
    """Write a chat with a mark in each text beside a call, and count the missing marks."""
    messages = [*record.content]
    places = [at for at, m in enumerate(messages) if m.get("tool_calls") and m["content"].strip()]
    for at in places:
        messages[at] = messages[at] | {"content": messages[at]["content"] + _MARK.format(at)}
    try:
        text = tokenizer.render_chat(record, messages)
    except ConfigError:  # Tokenizing the chat reports that.
        return 0
    return sum(_MARK.format(at) not in text for at in places)

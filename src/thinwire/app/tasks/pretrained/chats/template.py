"""Finds the assistant's answers in the text that a chat template writes.

A template without ``{% generation %}`` marks does not say where an answer begins and ends. A few
short chats with known contents (probes) show what it writes around an answer. A real chat is then
written with a placeholder in each message next to an answer, so that the answer is searched for
only between its neighbours, and no message can be mistaken for the template's own text.
"""

from __future__ import annotations

import contextlib
import datetime
import functools
import itertools
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from thinwire.app.data.conversations import (
    ASSISTANT,
    SYSTEM,
    TOOL,
    USER,
    Message,
    is_learned,
    reasoning_of,
)
from thinwire.app.data.message_parts import REASONING
from thinwire.app.tasks.pretrained.chats.control_tokens import ControlTokens
from thinwire.app.tasks.pretrained.chats.image_tokens import ImageWriter, has_images
from thinwire.app.tasks.pretrained.chats.probes import (
    ANSWER,
    ANSWERED,
    ASKED,
    CALL_ID,
    CALLED,
    NAME,
    NEXT,
    QUESTION,
    THOUGHT_END,
    make_message,
)
from thinwire.app.tasks.pretrained.chats.rendering import ChatRenderer, TemplateError
from thinwire.app.tasks.pretrained.chats.spans import common_prefix_length, overlap_mask
from thinwire.app.tasks.replies import TAG
from thinwire.utils.console.words import one_line

_PLACEHOLDER = re.compile(r"probe5x7q(\d+)q")
_THOUGHT = re.compile(r"<[^<>\s]*think[^<>\s]*>|\[/?THINK\]|<\|channel>")
_HIDDEN_END = "probe6x7q"
_OPEN_THOUGHT = re.compile(r"<([^<>\s/|]*think[^<>\s/|]*)>\s*")
_EMPTY_THOUGHT = re.compile(r"\A\s*(<think>)?\s*</think>\s*")
_GENERATION_MARK = re.compile(r"\{%[-+]?\s*generation\s*[-+]?%\}")


class AnswerSpan(NamedTuple):
    """The characters of an assistant's message: its header from ``header_start``, then its own
    text from ``start`` to ``stop``."""

    header_start: int
    start: int
    stop: int
    is_learned: bool


class _AnswerPrefix(NamedTuple):
    """The text between a message and the answer to it: the ``header`` that every answer has, and
    the ``thought`` that only the generation prompt may open or close. If a finished chat has
    another header than the prompt, ``unsent`` is its rest."""

    header: str
    thought: str
    unsent: str = ""


class _AnswerSuffix(NamedTuple):
    """The text after an answer: its ``closing`` and the next message's ``heading``, or ``final``
    at the end of the chat."""

    closing: str
    heading: str
    final: str


class ChatTemplate:
    """The chat template of a tokenizer.

    Args:
        tokenizer: A tokenizer of the transformers library that has a template.
        with_tools: Whether the chats name tools, for which a tokenizer may have another template.
        day: The date that the template writes instead of today's.
        arguments: Further arguments of the template, such as ``enable_thinking``.
        images: Writes the images of chats.
        controls: The tokens that the texts of messages must not become.
    """

    def __init__(
        self,
        tokenizer: Any,
        with_tools: bool,
        day: datetime.date | None = None,
        *,
        arguments: Mapping[str, Any] | None = None,
        images: ImageWriter | None = None,
        controls: ControlTokens | None = None,
    ) -> None:
        self._renderer = ChatRenderer(
            tokenizer,
            with_tools=with_tools,
            day=day,
            arguments=arguments or {},
            images=images,
            controls=controls,
        )
        self._tokenizer = tokenizer
        self._eos = tokenizer.eos_token or ""
        self._with_tools = with_tools
        self._images = images
        self._prompt = functools.cache(self._probe_answer_prefix)
        self._ending = functools.cache(self._probe_answer_suffix)

    def render(self, messages: Sequence[Message], prompt: bool = False) -> str:
        """Render a chat as text. With ``prompt``, append the generation prompt."""
        return self._renderer.render(messages, prompt)

    def render_checked(self, messages: Sequence[Message]) -> str:
        """Render a chat, and raise TemplateError if the template silently drops a tool call."""
        return self._renderer.render_checked(messages)

    def check_inputs(self, messages: Sequence[Message], prompt: bool = False) -> None:
        """Raise TemplateError if the template drops a message on which an answer may depend."""
        self._renderer.check_inputs(messages, prompt)

    def tokenize(self, messages: Sequence[Message]) -> list[int]:
        """Return the tokens of a chat of which all count.

        It is corrected only if a model would be given, or would generate, other tokens.
        """
        if self._miswrites_thoughts(messages) or self.changes_prompt_tokens:
            with contextlib.suppress(TemplateError):  # The check of the prompts reports that.
                return self.tokenize_with_mask(messages)[0]
        return self._encode(self.render_checked(messages))

    def validate(self) -> None:
        """Raise TemplateError unless the template writes a question and its answer."""
        try:
            text = self.render([ASKED, ANSWERED])
        except TemplateError as error:
            reason = one_line(error.__cause__ or error)
            raise TemplateError(f"the template fails: {reason}") from None
        if QUESTION not in text or ANSWER not in text:
            raise TemplateError("the template does not write the contents of a chat's messages")

    def tokenize_with_mask(self, messages: Sequence[Message]) -> tuple[list[int], list[bool]]:
        """Return the tokens of a chat, and which of them are in answers that are to be learned."""
        if not self._has_generation_tags or self._miswrites_thoughts(messages):
            text, answers = self._locate_answers(messages, edits=True)
            cuts = [answer.start for answer in answers] if self.changes_prompt_tokens else []
            ids, offsets = self._encode_in_pieces(text, cuts)
            learned = [(a.start, a.stop) for a in answers if a.is_learned]
            return ids, overlap_mask(len(ids), offsets.__getitem__, learned)
        if any("tool_calls" in message for message in messages):
            self.render_checked(messages)
        ids, mask = self._tokenize_with_hf_mask(messages)
        if all(is_learned(message) for message in messages if message["role"] == ASSISTANT):
            return ids, mask
        text, answers = self._locate_answers(messages, edits=False)
        unlearned = [(a.header_start, a.stop) for a in answers if not a.is_learned]
        offsets = self._encode_with_offsets(text)[1]
        excluded = overlap_mask(len(offsets), offsets.__getitem__, unlearned)
        return ids, [is_counted and not out for is_counted, out in zip(mask, excluded, strict=True)]

    def has_prompt(self, messages: Sequence[Message]) -> bool:
        """Return whether the template can ask for an answer to these messages."""
        with contextlib.suppress(TemplateError):
            return bool(messages and self.render(messages, prompt=True))
        return False

    def write_answer(self, messages: Sequence[Message], prompt: str) -> str:
        """Return the last message as a model generates it, up to a tag that ends it.

        ``prompt`` is the generation prompt for the messages before it.
        """
        *earlier, message = messages
        role = earlier[-1]["role"] if earlier else None
        prefix = self._prompt(role if role in (USER, TOOL) else None)
        chat = [*earlier, *self._hide_thought_ends([message])]
        text = self.render_checked(chat)
        header = prompt.removesuffix(prefix.thought)
        if text.startswith(header):
            body = text[len(header) :]
        else:  # The finished chat has another history or another header than the prompt.
            *_, (piece, _) = self._split_at_answers(chat)
            body = _split_after(piece, prefix.header)[1].removeprefix(prefix.unsent)
        body, _ = self._split_at_answer_end(body.replace(_HIDDEN_END, THOUGHT_END), None)
        body = self._follow_prompt(body, chat[-1], prefix.thought, is_last=True)
        body = self._append_stop_tag(body, message)
        return body[_prefilled_length(body, prefix.thought) :]

    def find_answer_end(
        self, messages: Sequence[Message], place: int, text: str, is_prompt: bool
    ) -> int | None:
        """Return where the answer at ``place`` ends in the ``text`` of a longer chat.

        Returns None if that can't be told.
        """
        # A template may leave a system message out, or move it.
        for after in range(place + 1, len(messages)):
            role = messages[after]["role"]
            if role == ASSISTANT:
                break
            marked = list(messages)
            _insert_placeholders(marked, place, after - 1)
            pieces = _PLACEHOLDER.split(self.render(marked, is_prompt))
            if pieces[1::2] == [str(place), str(after)] and "".join(pieces[::2]) == text:
                return len(pieces[0]) + len(self._split_at_answer_end(pieces[2], role)[0])
        return None

    def remove_marks(self, text: str) -> str:
        """Return a text without its tags, its white space and the thoughts that prompts write."""
        return "".join(TAG.sub("", text.replace(self._prompt(USER).thought, "")).split())

    @property
    def end_of_turn(self) -> str | None:
        """The tag with which a model learns to end its last answer, if there is one."""
        text, (answer,) = self._locate_answers([ASKED, ANSWERED], edits=True)
        tags = TAG.findall(_text_after(text[: answer.stop], ANSWER))
        return tags[-1] if tags else None

    def find_turn_tags(self) -> set[str] | None:
        """Return the tags that close and open turns; None if the messages have to bring them."""
        chat = [ASKED, ANSWERED, make_message(USER, NEXT)]
        try:
            text = self.render(chat)
        except TemplateError:  # The first real chat reports it.
            return set()
        gaps = re.split(f"{QUESTION}|{ANSWER}|{NEXT}", text)[1:3]
        if not "".join(gaps[:1]).strip():
            return None
        tags = {tag for gap in gaps for tag in TAG.findall(gap)[:2]}
        with contextlib.suppress(TemplateError):
            with_system = self.render([make_message(SYSTEM, NAME), *chat])
            tags |= {*TAG.findall(with_system)} - {*TAG.findall(text)}
        return {tag for tag in tags if not _THOUGHT.match(tag)}

    # Calls of the tokenizer.

    def _tokenize_with_hf_mask(self, messages: Sequence[Message]) -> tuple[list[int], list[bool]]:
        encoded = self._renderer.apply_template(
            messages,
            return_dict=True,
            return_assistant_tokens_mask=True,
            tokenizer_kwargs={"verbose": False},
        )
        mask = [*map(bool, encoded["assistant_masks"])]
        images = self._images
        if images is None or not has_images(messages):
            return encoded["input_ids"], mask
        # The marked characters move as the images before them grow.
        text = self._renderer.apply_template(messages, tokenize=False)
        offsets = self._encode_with_offsets(text)[1]
        spans = []
        for is_counted, group in itertools.groupby(range(len(mask)), mask.__getitem__):
            if is_counted:
                tokens = list(group)
                ends = offsets[tokens[0]][0], offsets[tokens[-1]][1]
                start, stop = (len(images.expand(text[:end], messages, False)) for end in ends)
                spans.append((start, stop))
        ids, offsets = self._encode_with_offsets(self.render(messages))
        return ids, overlap_mask(len(ids), offsets.__getitem__, spans)

    def _encode(self, text: str) -> list[int]:
        ids: list[int] = self._tokenizer(text, add_special_tokens=False, verbose=False)["input_ids"]
        return ids

    def _encode_in_pieces(
        self, text: str, cuts: Sequence[int]
    ) -> tuple[list[int], list[tuple[int, int]]]:
        """Tokenize the pieces of a text between ``cuts`` each on its own."""
        ids, offsets = [], []
        for begin, end in itertools.pairwise([0, *cuts, len(text)]):
            piece_ids, piece_offsets = self._encode_with_offsets(text[begin:end])
            ids += piece_ids
            offsets += [(begin + start, begin + stop) for start, stop in piece_offsets]
        return ids, offsets

    def _encode_with_offsets(self, text: str) -> tuple[list[int], list[tuple[int, int]]]:
        encoded = self._tokenizer(
            text, add_special_tokens=False, return_offsets_mapping=True, verbose=False
        )
        if "offset_mapping" not in encoded:
            raise TemplateError(
                "the tokenizer does not report the offsets of its tokens, so the answers can't be "
                "found; leave out --data.loss assistant"
            )
        return encoded["input_ids"], encoded["offset_mapping"]

    # Probes.

    @functools.cached_property
    def _has_generation_tags(self) -> bool:
        """Whether the template marks its answers. Marks around the thought tag that its generation
        prompt writes are not used: a model never generates this tag, and TRL replaces them too."""
        template = self._tokenizer.chat_template
        if isinstance(template, dict):
            template = (self._with_tools and template.get("tool_use")) or template.get(
                "default", ""
            )
        if not _GENERATION_MARK.search(template):
            return False
        thought = self._prompt(USER).thought.strip()
        marked = itertools.compress(*self._tokenize_with_hf_mask([ASKED, ANSWERED]))
        return not thought or thought not in self._tokenizer.decode(list(marked))

    def _probe_answer_prefix(self, role: str | None) -> _AnswerPrefix:
        """Return what precedes an answer to a message of ``role``, None for any other place."""
        if role is None:
            header, thought, _ = self._prompt(USER)
            closed = _text_after(self.render([ASKED]), QUESTION)
            return _AnswerPrefix(header.removeprefix(_common_prefix(header, closed)), thought)
        chat = [ASKED] if role == USER else [ASKED, CALLED, make_message(TOOL, QUESTION)]
        prompt = _text_after(self.render(chat, prompt=True), QUESTION, NAME, CALL_ID)
        written = self.render([*chat, ANSWERED]).rpartition(ANSWER)[0]
        tag = _THOUGHT.search(prompt)
        header, thought = (prompt[: tag.start()], prompt[tag.start() :]) if tag else (prompt, "")
        written = _text_after(written, QUESTION, NAME, CALL_ID)
        common = _common_prefix(header, written)
        unsent = "" if common == header else _THOUGHT.split(written.removeprefix(common))[0]
        return _AnswerPrefix(common, thought, unsent)

    def _probe_answer_suffix(self, role: str) -> _AnswerSuffix:
        """Return what follows an answer before a message of ``role``."""
        chat = [ASKED, CALLED if role == TOOL else ANSWERED]
        final = _text_after(self.render(chat), ANSWER)
        continued = self.render([*chat, make_message(role, NEXT)])
        gap = _text_after(continued, ANSWER).partition(NEXT)[0]
        unended = final.removesuffix(self._eos)
        if gap.startswith(final):
            closing = final
        elif role != USER and (usual := self._ending(USER).closing).strip() and usual in gap:
            closing = _split_after(gap, usual)[0]
        elif gap.startswith(unended) and TAG.search(unended):  # EOS follows the whole chat
            closing = unended
        else:  # the last answer has another closing than this one
            first = re.match(rf"\s*({TAG.pattern})\s*", gap)
            closing = first[0] if first else _common_prefix(gap, final)
        return _AnswerSuffix(
            closing, re.split(f"{NAME}|{CALL_ID}", gap.removeprefix(closing))[0], final
        )

    @functools.cached_property
    def writes_reasoning(self) -> bool:
        """Whether the template writes the field with the reasoning of a last answer."""
        try:
            return NEXT in self.render([ASKED, ANSWERED | {REASONING[0]: NEXT}])
        except TemplateError:
            return False

    @functools.cached_property
    def thought_marks(self) -> tuple[str, str] | None:
        """The texts before and after a thought, if the template shows them in some place."""
        with contextlib.suppress(TemplateError):
            if opened := _OPEN_THOUGHT.fullmatch(self._prompt(USER).thought):
                closing = f"</{opened[1]}>"
                return opened[0], f"\n{closing}\n\n" if opened[0].endswith("\n") else closing
            if self._strips_thoughts:
                return "<think>\n", f"\n{THOUGHT_END}\n\n"
            # Some templates of Gemma 4 write reasoning only beside a call.
            call = _text_after(self.render([ASKED, CALLED | {REASONING[0]: NEXT}]), QUESTION)
            before, _, after = _split_after(call, self._prompt(USER).header)[1].partition(NEXT)
            closing_tag = re.match(rf"\s*({TAG.pattern})", after)
            if closing_tag and _THOUGHT.match(before):
                return before, closing_tag[0]
        return None

    def _miswrites_thoughts(self, messages: Sequence[Message]) -> bool:
        """Return whether a finished chat lacks a thought that the model generates, or is given."""
        if self._lacks_prefill:
            return True
        if self.writes_reasoning or self.thought_marks is None:
            return False
        answers = (message for message in messages if message["role"] == ASSISTANT)
        return any(reasoning_of(m) or THOUGHT_END in m["content"] for m in answers)

    @functools.cached_property
    def _lacks_prefill(self) -> bool:
        """Whether a finished answer lacks the thought that the prompt opens or closes."""
        try:
            prompt, text = self.render([ASKED], prompt=True), self.render([ASKED, ANSWERED])
            thought = self._prompt(USER).thought
        except TemplateError:
            return False
        if not thought:
            return False
        # A further line break would become one token with that of the prompt.
        is_merged = bool(_OPEN_THOUGHT.fullmatch(thought)) and text[len(prompt) :][:1].isspace()
        return is_merged or not text.startswith(prompt) or self.changes_prompt_tokens

    @functools.cached_property
    def changes_prompt_tokens(self) -> bool:
        """Whether a prompt has other tokens before an answer, and the two can be tokenized apart.

        GPT-2's tokenizer has one token for two line breaks only at the end of a text.
        """
        try:
            prompt = self.render([ASKED], prompt=True)
        except TemplateError:
            return False
        alone, whole = self._encode(prompt), self._encode(prompt + ANSWER)
        # A model has learned a space as a part of the next word, so that is left as it is.
        if whole[: len(alone)] == alone or prompt.endswith(" "):
            return False
        decode = self._tokenizer.decode  # Some tokenizers begin each text with a space.
        return bool(decode(alone + self._encode(ANSWER)) == decode(whole))

    @functools.cached_property
    def _drops_past_thoughts(self) -> bool:
        """Whether only the last answer has a thought block, even an empty one, as with Qwen3."""
        last, earlier = (
            _text_after(self.render([ASKED, ANSWERED, *more]).partition(ANSWER)[0], QUESTION)
            for more in ([], [make_message(USER, NEXT)])
        )
        return bool(_THOUGHT.search(last)) and not _THOUGHT.search(earlier)

    @functools.cached_property
    def _strips_thoughts(self) -> bool:
        """Whether even the last answer loses the thought in its content, as with DeepSeek-R1."""
        thinking = make_message(ASSISTANT, f"<think>{NEXT}{THOUGHT_END}{ANSWER}")
        return NEXT not in self.render([ASKED, thinking])

    @functools.cached_property
    def _tool_call_ends_chat(self) -> bool:
        """Whether a last call of a tool ends as if no result were to follow, as with OLMo 3."""
        try:
            closing, _, final = self._ending(TOOL)
            call = _text_after(self.render([ASKED, CALLED]), QUESTION)
            return NAME in call and closing not in final
        except TemplateError:  # it knows no tools
            return False

    # Finding the answers.

    def _locate_answers(
        self, messages: Sequence[Message], edits: bool
    ) -> tuple[str, list[AnswerSpan]]:
        """Return the text of a chat and its answers.

        With ``edits``, each answer is written as a model has to generate it: with its thought block
        and with a tag that ends it.
        """
        last_question = max((i for i, m in enumerate(messages) if m["role"] == USER), default=0)
        if edits:
            messages = self._hide_thought_ends(messages)
        parts: list[str] = []
        answers, length = [], 0
        for piece, indices in self._split_at_answers(messages):
            text = piece.replace(_HIDDEN_END, THOUGHT_END)
            if indices:
                index = indices.start
                before = messages[index - 1]["role"] if index else None
                after = messages[indices.stop]["role"] if indices.stop < len(messages) else None
                prompt = self._prompt(before if before in (USER, TOOL) else None)
                header, body = _split_after(text, prompt.header)
                body, rest = self._split_at_answer_end(body, after)
                if edits and len(indices) == 1:
                    is_last = index > last_question
                    body = self._restore_thought(body, messages[index], prompt, is_last)
                    body = self._follow_prompt(body, messages[index], prompt.thought, is_last)
                if edits and after is None:
                    body = self._append_stop_tag(body, messages[-1])
                start = len(header) + _prefilled_length(body, prompt.thought)
                stop = len(header + body)
                learned = is_learned(messages[index])
                answers.append(AnswerSpan(length, length + start, length + stop, learned))
                text = header + body + rest
            parts.append(text)
            length += len(text)
        return "".join(parts), answers

    def _hide_thought_ends(self, messages: Sequence[Message]) -> Sequence[Message]:
        """Return messages in whose contents the template finds no thought to remove."""
        if not self._strips_thoughts:
            return messages
        hidden = [*messages]
        for at, message in enumerate(messages):
            if message["role"] == ASSISTANT:
                text = message["content"].replace(THOUGHT_END, _HIDDEN_END)
                hidden[at] = message | {"content": text}
        return hidden

    def _split_at_answers(self, messages: Sequence[Message]) -> Iterator[tuple[str, range]]:
        """Cut the text of a chat into pieces, each with the indices of the answers in it."""
        answers = [message["role"] == ASSISTANT for message in messages]
        chat, runs = list(messages), {}
        for is_answer, group in itertools.groupby(range(len(chat)), answers.__getitem__):
            if is_answer:
                indices = list(group)
                runs[indices[0]] = range(indices[0], indices[-1] + 1)
                _insert_placeholders(chat, indices[0], indices[-1])
        first, *others = _PLACEHOLDER.split(self.render(chat))
        pieces, numbers = [first, *others[1::2]], [0, *map(int, others[::2]), len(chat)]
        if "".join(pieces) != self.render_checked(messages):
            raise _answers_not_found_error("it changes with the contents of the messages")
        for piece, (begin, end) in zip(pieces, itertools.pairwise(numbers), strict=True):
            if begin in runs and end == runs[begin].stop:
                yield from self._separate_answers(piece, runs.pop(begin), messages)
            else:
                yield piece, range(0)
        if runs:
            raise _answers_not_found_error(
                f"it leaves out a message next to message {min(runs) + 1}"
            )

    def _separate_answers(
        self, text: str, indices: range, messages: Sequence[Message]
    ) -> Iterator[tuple[str, range]]:
        """Cut the text of answers that follow each other, if each has a header of its own."""
        header = self._prompt(None).header
        starts = [match.start() for match in re.finditer(re.escape(header), text)] if header else []
        if len(starts) == len(indices):
            cuts = itertools.pairwise([0, *starts[1:], len(text)])
            for index, (begin, end) in zip(indices, cuts, strict=True):
                yield text[begin:end], range(index, index + 1)
        elif len({is_learned(messages[index]) for index in indices}) == 1:
            yield text, indices
        else:
            raise _answers_not_found_error(
                f"it joins message {indices[0] + 1} with one of another weight"
            )

    def _split_at_answer_end(self, text: str, next_role: str | None) -> tuple[str, str]:
        """Split ``text`` where its answer ends; ``next_role`` is None at the chat's end."""
        ending = self._ending(USER)
        if next_role is None:
            extra = ending.final.removeprefix(ending.closing)
            is_heading = ending.final.startswith(ending.closing) and extra.strip() != self._eos
            stop = len(text.removesuffix(extra) if is_heading and extra.strip() else text)
        elif next_role == ASSISTANT:
            stop = len(text)
        else:
            closing, heading, _ = self._ending(next_role)
            stop = text.rfind(heading) if heading in text else len(text)
            if next_role != TOOL and closing.strip() and closing in text[:stop]:
                # The heading may be longer than in the probe, as by Mistral's list of tools.
                stop = text.rfind(closing, 0, stop) + len(closing)
            if text.startswith(tag := self._role_tag(next_role), stop):
                stop += len(tag)
        stop = len(text[:stop].rstrip(" "))  # a space belongs to the next word
        return text[:stop], text[stop:]

    def _role_tag(self, role: str) -> str:
        """Return the tag that opens a message of ``role`` if it has to end the answer before it,
        because answers have no closing of their own, as with GLM."""
        tag = TAG.match(self._ending(role).heading)
        if not tag or self._ending(USER).closing.strip() or tag[0] == self._tokenizer.bos_token:
            return ""
        return tag[0] if tag[0].startswith("<") else ""

    def _append_stop_tag(self, body: str, message: Message) -> str:
        """Return the last answer of a chat with a tag that ends it."""
        closing, _, final = self._ending(USER)
        if self._tool_call_ends_chat:
            return body.removesuffix(final) + closing
        if TAG.search(final) or body.rstrip().endswith(self._eos):
            return body
        return body + (self._role_tag(TOOL if "tool_calls" in message else USER) or self._eos)

    def _restore_thought(
        self, body: str, message: Message, prompt: _AnswerPrefix, is_last: bool
    ) -> str:
        """Return an answer with the thought block that it has while it is generated."""
        if self._drops_past_thoughts and not _THOUGHT.match(body.lstrip()):
            alone = _text_after(self.render([ASKED, message]), QUESTION)
            closing, _, final = self._ending(USER)
            return _split_after(alone, self._prompt(USER).header)[1].removesuffix(final) + closing
        tags = TAG.findall(prompt.thought)  # two if the prompt has an empty thought block
        return prompt.thought + body if is_last and tags[1:] and tags[0] not in body else body

    def _follow_prompt(self, body: str, message: Message, prefill: str, is_last: bool) -> str:
        """Return an answer with its reasoning, in the thought that ``prefill`` opens."""
        reasoning = reasoning_of(message)
        if not self.writes_reasoning and (marks := self.thought_marks):
            if _HIDDEN_END in message["content"] or THOUGHT_END in message["content"]:
                body = _EMPTY_THOUGHT.sub("", body)
            elif reasoning and is_last and marks[0] + reasoning not in body:
                body = marks[0] + reasoning.strip() + marks[1] + _EMPTY_THOUGHT.sub("", body)
        opened = _OPEN_THOUGHT.fullmatch(prefill)
        # An earlier answer stays as it is if the template has shortened or removed its thought.
        is_shortened = not is_last and not self._drops_past_thoughts
        closing = f"</{opened[1]}>" if opened else ""
        if not opened or (is_shortened and (reasoning or closing in body)):
            return body
        if closing not in body:
            if body.lstrip().startswith(prefill.strip()):  # The data end within the thought.
                return body
            body = closing + ("\n\n" if prefill.endswith("\n") else "") + body
        return prefill + body.lstrip().removeprefix(prefill.strip()).lstrip()


def _prefilled_length(body: str, thought: str) -> int:
    """Return the number of an answer's first characters that the generation prompt supplies."""
    if thought.rstrip().endswith(THOUGHT_END):  # the prompt turns thinking off
        prefill = THOUGHT_END + thought.rpartition(THOUGHT_END)[2]
        return len(_split_after(body, prefill)[0]) if _THOUGHT.match(body) else 0
    if not thought or not body.startswith(thought):
        return 0
    rest = body[len(thought) :].lstrip()
    return len(body) - len(rest) if rest.startswith(THOUGHT_END) else len(thought)


def _insert_placeholders(chat: list[Message], first: int, last: int) -> None:
    """Put placeholders into the messages before and after the answers from ``first`` to ``last``.

    They go inside of blanks and tags at the edge of a content, since templates look at these.
    """
    for index, number in ((first - 1, first), (last + 1, last + 1)):
        if 0 <= index < len(chat):
            content = chat[index]["content"]
            if index < first:
                at = len(content.rstrip().removesuffix("</tool_response>"))
            else:
                at = len(content) - len(content.lstrip().removeprefix("<tool_response>"))
            marked = f"{content[:at]}probe5x7q{number}q{content[at:]}"
            chat[index] = chat[index] | {"content": marked}


def _answers_not_found_error(reason: str) -> TemplateError:
    return TemplateError(
        f"the answers can't be found in the text of the chat template, since {reason}; leave out "
        "--data.loss assistant, or give another template with --data.chat-template"
    )


def _text_after(text: str, *words: str) -> str:
    """Return the text after the last of these words."""
    return re.split("|".join(words), text)[-1]


def _split_after(text: str, separator: str) -> tuple[str, str]:
    """Split ``text`` after the first ``separator``, or at its beginning if there is none."""
    at = text.find(separator) + len(separator) if separator in text else 0
    return text[:at], text[at:]


def _common_prefix(text: str, other: str) -> str:
    """Return the beginning that two texts share, which does not end inside of a tag."""
    size = common_prefix_length(text, other)
    cut = (tag.start() for tag in TAG.finditer(text) if tag.start() < size < tag.end())
    return text[: next(cut, size)]

"""Turns the tokens that a model generates into its thought, its answer and its calls of tools.

Marks are compared as text and without their blanks, so it does not matter how a tokenizer divides
them. Text that may still become a mark is held back, so the pieces of a reply add up to the whole.
"""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import NamedTuple

TAG = re.compile(r"(<[^<>\s]+>|\[[^\[\]\s]+\])")
_HALF_CHARACTER = "\ufffd"


class ToolCall(NamedTuple):
    """The name of a function, and its arguments as JSON."""

    name: str
    arguments: str


class Reply(NamedTuple):
    """The text that a model has generated; ``is_thinking`` while its thought is not closed."""

    thought: str = ""
    answer: str = ""
    is_thinking: bool = False
    calls: Sequence[ToolCall] = ()


class ThoughtMarks(NamedTuple):
    """The text before a thought, and the text between the thought and the answer."""

    opening: str
    closing: str

    @property
    def end(self) -> str:
        """The first tag or word of ``closing``, which ends the thought."""
        return _split_mark(self.closing)[0]


@dataclasses.dataclass(frozen=True)
class ReplyMarks:
    """What a model writes around the texts of a reply. By default, it writes nothing.

    Attributes:
        stop_tokens: The tokens that end a reply.
        thoughts: The marks with which a thought may be written.
        opened: The one of them that the prompt has opened.
        header: The text before an answer without a thought.
        ending: The tag after an answer, with the blanks before it.
        calls: The texts with which the calls of tools may begin.
        preamble: The text before an answer that announces a call.
        specials: The special tokens in these marks. Elsewhere they become blanks.
        skipped_tokens: All other special tokens.
    """

    stop_tokens: Collection[int] = ()
    thoughts: Sequence[ThoughtMarks] = ()
    opened: ThoughtMarks | None = None
    header: str = ""
    ending: str = ""
    calls: Sequence[str] = ()
    preamble: str = ""
    specials: Sequence[str] = ()
    skipped_tokens: Collection[int] = ()


#: Gets a text from its first call on, and returns the text beside the calls, and these.
ParseCalls = Callable[[str], tuple[str, Sequence[ToolCall]]]


class ReplyReader:
    """Reads one reply, token by token.

    Args:
        decode: Returns the text of some tokens.
        marks: How the model writes a reply.
        context: The tokens of a text that the reply continues.
        parse_calls: Is needed if ``marks`` has calls.
        stop_strings: Texts that end the answer, but not a thought.

    Attributes:
        tokens: The tokens so far.
        reply: What is known of the reply so far.
        has_ended: Whether a stop token or a stop string has come.
    """

    def __init__(
        self,
        decode: Callable[[Sequence[int]], str],
        marks: ReplyMarks = ReplyMarks(),
        context: Sequence[int] = (),
        parse_calls: ParseCalls | None = None,
        stop_strings: Sequence[str] = (),
    ) -> None:
        self.tokens: list[int] = []
        self.reply = Reply(is_thinking=marks.opened is not None)
        self.has_ended = False
        self._decoder = _Decoder(decode, context)
        self._marks = marks
        self._parse_calls = parse_calls
        self._stop_strings = stop_strings
        self._call_start = re.compile("|".join(map(_to_pattern, marks.calls)) or "(?!)")
        self._read: Callable[[], None] = self._read_beginning  # the state
        self._is_final = False
        self._thought_marks = marks.opened
        self._text = ""  # with all marks
        self._thought_start = 0
        self._unread = ""  # the end of that text
        self._unsent = ""  # a piece of the answer that may become a stop string
        self._piece = Reply()  # what the current token adds

    def add_token(self, token: int) -> Reply:
        """Take the next token, and return what it adds to the reply."""
        self.tokens.append(token)
        if token in self._marks.stop_tokens:
            self.has_ended = True
            return self.finish()
        is_skipped = token in self._marks.skipped_tokens
        return self._advance("" if is_skipped else self._decoder.add_token(token))

    def finish(self) -> Reply:
        """End the reply, if it has not ended, and return the text that was held back."""
        if self._is_final:
            return Reply()
        self._is_final = True
        return self._advance(self._decoder.flush())

    def read_all(self, tokens: Iterable[int]) -> Reply:
        """Return the whole reply that these tokens give, up to the first stop token."""
        for token in tokens:
            if not self.has_ended:
                self.add_token(token)
        self.finish()
        return self.reply

    def _advance(self, text: str) -> Reply:
        self._text += text
        self._unread += text
        self._piece = Reply()
        self._read()
        return self._piece

    def _enter(self, state: Callable[[], None], is_thinking: bool = False) -> None:
        self._read = state
        self.reply = self.reply._replace(is_thinking=is_thinking)
        state()

    # The states, in their order. Each takes what it can from the unread text.

    def _read_beginning(self) -> None:
        text = self._unread
        candidates = [self._marks.opened] if self._marks.opened else self._marks.thoughts
        begun = next((marks for marks in candidates if _begins_with(text, marks.opening)), None)
        may_begin = any(_is_beginning_of(text, marks.opening) for marks in candidates)
        has_tag = bool(TAG.match(text.lstrip()))
        if begun:  # Some models also repeat the prompt's mark.
            self._thought_marks = begun
            self._unread = _skip_mark(text, begun.opening, self._is_final)
        elif may_begin and not self._is_final:
            self.reply = Reply(is_thinking=has_tag or self._marks.opened is not None)
            return
        elif may_begin and has_tag:  # The reply was cut off inside of the mark.
            return
        if self._thought_marks is None:
            self._enter(self._read_header)
        else:
            self._thought_start = len(self._text) - len(self._unread)
            self._enter(self._read_thought, is_thinking=True)

    def _read_thought(self) -> None:
        assert self._thought_marks is not None
        end = re.search(_to_pattern(self._thought_marks.end), self._unread)
        known = self._unread
        if end:
            known = known[: end.start()]
        elif not self._is_final:
            known = _hold_back(known, self._thought_marks.end)
        text = self._blank_specials(known)
        self._add_thought(text.rstrip())
        self._unread = text[len(text.rstrip()) :] + self._unread[len(known) :]
        if end:
            self._enter(self._read_header)
        elif self._marks.opened and self.has_ended:
            # A model that stops in the thought of its prompt has answered without thinking.
            self._unread = self._text[self._thought_start :].lstrip()
            self.reply = Reply()
            self._enter(self._read_answer)

    def _read_header(self) -> None:
        marks = self._marks
        header = self._thought_marks.closing if self._thought_marks else marks.header
        if header:  # It may be a blank, which the template would write a second time.
            text = _skip_mark(self._unread, header, self._is_final).lstrip()
            if _is_beginning_of(text, marks.preamble) and not self._is_final:
                return
            if _begins_with(text, marks.preamble):
                text = _skip_mark(text, marks.preamble, self._is_final)
            self._unread = text
        self._enter(self._read_answer)

    def _read_answer(self) -> None:
        marks = self._marks
        call = self._call_start.search(self._unread)
        if self._is_final and not call:
            self._add_answer(self._trim_ending(self._unread), is_last=True)
            return
        if call:
            known = self._unread[: call.start()]
        else:
            held = (_hold_back(self._unread, mark) for mark in (marks.ending, *marks.calls))
            known = min(held, key=len)
        if marks.calls or marks.ending[:1].isspace():  # These marks take the blanks before them.
            known = known.rstrip()
        self._unread = self._unread[len(known) :]
        is_stopped = self._add_answer(known)
        if call and not is_stopped:
            self._enter(self._read_calls)

    def _read_calls(self) -> None:
        if not self._is_final:
            return
        text = self._trim_ending(self._unread)
        if self.has_ended and self._parse_calls is not None:
            beside, calls = self._parse_calls(text.strip())
            if calls:  # A call that is damaged or cut off stays text.
                beside = self._blank_specials(beside).strip()
                text = f"\n{beside}" if beside and (self.reply.answer or self._unsent) else beside
                self._piece = self._piece._replace(calls=calls)
                self.reply = self.reply._replace(calls=calls)
        self._add_answer(text, is_last=True)

    def _trim_ending(self, text: str) -> str:
        """Return the end of an answer without the text that the template writes after it."""
        tag = self._marks.ending.lstrip()
        if tag and text.rstrip().endswith(tag):
            text = text.rstrip().removesuffix(tag)
        return text if tag == self._marks.ending else text.rstrip()

    def _blank_specials(self, text: str) -> str:
        for special in self._marks.specials:
            text = text.replace(special, " ")
        return text

    def _add_thought(self, text: str) -> None:
        if not self.reply.thought:
            text = text.lstrip()
        self._piece = self._piece._replace(thought=self._piece.thought + text)
        self.reply = self.reply._replace(thought=self.reply.thought + text)

    def _add_answer(self, text: str, is_last: bool = False) -> bool:
        """Add text to the answer, and return whether a stop string has ended that."""
        text = self._unsent + self._blank_specials(text)
        places = [text.index(stop) for stop in self._stop_strings if stop in text]
        if places:
            self.has_ended = True
            self._is_final = True
        elif not is_last:
            longest = max(map(len, self._stop_strings), default=0)
            ends = range(max(0, len(text) - longest), len(text))
            places = [at for at in ends if any(x.startswith(text[at:]) for x in self._stop_strings)]
        known = text[: min(places, default=len(text))]
        self._unsent = text[len(known) :]
        self._piece = self._piece._replace(answer=self._piece.answer + known)
        self.reply = self.reply._replace(answer=self.reply.answer + known)
        return any(stop in text for stop in self._stop_strings)


class _Decoder:
    """Decodes tokens as they come, in a time that does not grow with their number."""

    def __init__(self, decode: Callable[[Sequence[int]], str], context: Sequence[int]) -> None:
        self._decode = decode
        # New tokens are decoded behind earlier ones, since a tokenizer may drop a first blank.
        self._earlier = [*context]
        self._new: list[int] = []

    def add_token(self, token: int) -> str:
        """Return the characters that a token completes."""
        self._new.append(token)
        text = self.flush()
        if not text or text.endswith(_HALF_CHARACTER):
            return ""
        self._earlier = self._new
        self._new = []
        return text

    def flush(self) -> str:
        """Return the text of the tokens that have not been returned."""
        before = self._decode(self._earlier)
        text = self._decode(self._earlier + self._new)
        # Where characters are spelled as bytes, one bad byte spoils all those next to it.
        return text[len(before) :] if text.startswith(before) else self._decode(self._new)


def squeeze(text: str) -> str:
    """Return a text without its white space."""
    return "".join(text.split())


def _split_mark(mark: str) -> list[str]:
    """Return the tags of a mark, and the words between them."""
    return [piece for piece in TAG.split(mark) if piece.strip()]


def _to_pattern(mark: str) -> str:
    return r"\s*".join(map(re.escape, squeeze(mark)))


def _begins_with(text: str, mark: str) -> bool:
    return squeeze(text).startswith(squeeze(mark))


def _is_beginning_of(text: str, mark: str) -> bool:
    return squeeze(mark).startswith(squeeze(text))


def _skip_mark(text: str, mark: str, is_final: bool) -> str:
    """Return ``text`` after as many pieces of ``mark`` as it begins with."""
    for index, piece in enumerate(_split_mark(mark)):
        match = re.match(_to_pattern(piece), text.lstrip())
        if match is None:
            # A short answer may look like the beginning of a mark, but not like its middle.
            is_cut = _is_beginning_of(text, piece) and (index > 0 or not is_final)
            return "" if is_cut else text
        text = text.lstrip()[match.end() :].lstrip()
    return text


def _hold_back(text: str, mark: str) -> str:
    """Return ``text`` without an end that is ``mark``, or may become it."""
    # A tokenizer may put a blank after each character of the mark.
    for start in range(max(0, len(text.rstrip()) - 2 * len(mark)), len(text)):
        if not text[start].isspace() and _is_beginning_of(text[start:], mark):
            return text[:start]
    return text

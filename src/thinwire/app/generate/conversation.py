"""The loop of ``thinwire chat``, which reads messages and commands, and streams the answers."""

from __future__ import annotations

import contextlib
import importlib
import re
import sys
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from thinwire.app.config.config import Config, ConfigError
from thinwire.app.config.requests import GenerateRequest
from thinwire.app.data.conversations import ASSISTANT, SYSTEM, USER
from thinwire.app.data.message_parts import REASONING
from thinwire.app.generate.reply_printer import ReplyPrinter
from thinwire.app.tasks.base import GenerationSetup
from thinwire.utils.console import status_line
from thinwire.utils.console.screen import console, say
from thinwire.utils.console.streams import drop
from thinwire.utils.console.words import FULL_DISK, counted, printable

#: Shows the next pieces of a thought and an answer, and returns whether they are to go on.
Show = Callable[[str, str], bool]
#: Answers the tokens of a prompt, and returns the text and the figures.
Answer = Callable[[list[int], Show], dict[str, Any]]

_QUOTES = '"""'
_WITHOUT_TEXT = ("bye", "exit", "quit", "base", "tuned", "clear", "again", "help", "?")
_SHOWN_CHARS = 200  # characters of the system prompt
_HELP = f"""/base, /tuned   let the base model answer, or the fine-tuned one
/again          answer the last message again
/system TEXT    set the system prompt; without TEXT, use none
/clear          begin a new conversation
/bye            leave, as Ctrl-D does; Ctrl-C ends an answer, or else leaves
{_QUOTES}             begin and end a message of several lines"""


class PromptStopped(Exception):
    """Says that ``Show`` has stopped an answer while its prompt was being read."""


class ChatModel(NamedTuple):
    """The functions of a loaded model; ``switch(True)`` selects the base model."""

    encode: Callable[[Sequence[dict[str, str]]], list[int]]
    answer: Answer
    switch: Callable[[bool], None]


def build_messages(
    system: str, question: str, history: Sequence[dict[str, str]] = ()
) -> list[dict[str, str]]:
    """Return a chat in which the user asks ``question`` after the messages of ``history``."""
    return [{"role": SYSTEM, "content": system}, *history, {"role": USER, "content": question}]


def choose_system_prompt(request: GenerateRequest, generation: GenerationSetup) -> str:
    """Return the system prompt of a request, or else show and return that of the training chats."""
    if request.system is not None:
        return request.system
    screen = console(to_stderr=True)
    system = generation.find_system_prompt()
    if system is None:
        say(screen, "note: the run's data is gone, so no system prompt is known")
    elif system:
        text = printable(" ".join(system.split()))
        if len(text) > _SHOWN_CHARS:
            text = f"{text[:_SHOWN_CHARS]} …"
        say(screen, f"system prompt, as in the training chats: {text}")
    return system or ""


def report_cut_reply(turn: dict[str, Any], max_tokens: int, remedy: str = "") -> None:
    """Say why a reply has not ended; ``remedy`` helps against a full context."""
    length = counted(turn["tokens"], "token")
    hint = f"the model's context is full{remedy}" if turn["tokens"] < max_tokens else "see --tokens"
    part = "the thought" if turn["is_cut_in_thought"] else "the answer"
    say(console(to_stderr=True), f"note: {part} was cut off after {length}; {hint}")


@contextlib.contextmanager
def _disable_echo() -> Iterator[None]:
    """Keep keys that are pressed inside this context out of the answer, until the next prompt."""
    if sys.platform == "win32" or not sys.stdin.isatty():  # Windows echoes only while it reads.
        yield
        return
    import termios
    import tty

    modes = termios.tcgetattr(0)
    silent = [*modes]
    silent[tty.LFLAG] &= ~termios.ECHO
    termios.tcsetattr(0, termios.TCSANOW, silent)
    try:
        yield
    finally:
        termios.tcsetattr(0, termios.TCSANOW, modes)


class Conversation:
    """A conversation on stdin and stdout. All else than the answers goes to stderr.

    Args:
        config: The settings with which the model was loaded.
        request: The options of the command.
        model: The model.
        marker: A file that exists during an answer. The starting process deletes it on Ctrl-C.
    """

    def __init__(
        self, config: Config, request: GenerateRequest, model: ChatModel, marker: Path | None
    ) -> None:
        self._config = config
        self._model = model
        self._is_tty = sys.stdin.isatty()
        self._marker = marker if self._is_tty else None
        self._screen = console(to_stderr=True)
        self._system = ""
        self._is_base = request.base
        self._max_tokens = request.tokens
        self._history: list[dict[str, str]] = []
        self._turns: list[dict[str, Any]] = []

    def run_loop(self, system: str) -> dict[str, Any]:
        """Chat until the input ends, at first with this system prompt; return all turns.

        The caller adds ``context``.

        Keys:
            system: The system prompt at the end of the chat.
            context: The most tokens that a conversation may have.
            turns: Each turn has the ``prompt``, the answer's ``text`` and ``thought``, their
                ``tokens`` and times, ``has_ended`` and ``is_cut_in_thought``. It also has the
                ``prompt_tokens``, the ``reused_tokens`` among them, and the ``sent_bytes``.
        """
        self._system = system
        if self._is_tty:
            with contextlib.suppress(ImportError):  # It lets ``input`` edit and recall lines.
                readline = importlib.import_module("readline")
                readline.parse_and_bind("set enable-bracketed-paste on")  # A paste is one message.
            say(self._screen, "Type a message, /help for the commands, or /bye to leave.")
        with contextlib.suppress(EOFError):
            while True:
                try:
                    self._handle_line(self._read_line("base> " if self._is_base else ">>> "))
                except BrokenPipeError:  # as behind "| head"
                    drop(sys.stdout)
                    break
                except ConfigError as error:
                    if not self._is_tty:  # Nobody is there to correct it.
                        raise
                    say(self._screen, str(error))
        return {"system": self._system, "turns": self._turns}

    def _read_line(self, prompt: str) -> str:
        """Read a line; raises EOFError."""
        if self._is_tty and not sys.stdout.isatty():
            print(prompt, end="", file=sys.stderr, flush=True)
        try:
            line = input(prompt if self._is_tty and sys.stdout.isatty() else "")
            line.encode()  # Some locales turn bytes that are no text into surrogates.
        except UnicodeError:
            raise ConfigError("the message is not UTF-8 text") from None
        except EOFError:
            if self._is_tty:
                self._screen.print()
            raise
        status_line.STATE.is_in_line = False  # The user has ended the line.
        return line.removeprefix("\ufeff").removesuffix("\r")

    def _handle_line(self, line: str) -> None:
        command = re.fullmatch(r"/([a-zA-Z?]+)(?:\s+(.*))?", line.strip(), re.DOTALL)
        if command:
            self._run_command(command[1].lower(), command[2] or "")
        elif line.startswith(_QUOTES):
            self._stream_answer(self._read_multiline(line.removeprefix(_QUOTES)), self._history)
        elif line.strip():
            self._stream_answer(line, self._history)

    def _read_multiline(self, first_line: str) -> str:
        lines = [first_line]
        try:
            while not lines[-1].rstrip().endswith(_QUOTES):
                lines.append(self._read_line("... "))
        except EOFError:
            raise ConfigError(f"the last message lacks its closing {_QUOTES}") from None
        return "\n".join(lines).rstrip().removesuffix(_QUOTES).strip("\n")

    def _run_command(self, command: str, text: str) -> None:
        if command == "system":
            if text.startswith(_QUOTES):
                text = self._read_multiline(text.removeprefix(_QUOTES))
            self._system = text
            say(self._screen, "The system prompt is set." if text else "There is no system prompt.")
        elif command == "set":  # as in Ollama
            raise ConfigError(
                "there is no command /set; /system TEXT sets the system prompt, and sampling is "
                "set at the start, as with thinwire chat RUN --temperature 0.7"
            )
        elif text and command in _WITHOUT_TEXT:
            raise ConfigError(f"/{command} takes no text; to send this line, put it in {_QUOTES}")
        elif command in ("bye", "exit", "quit"):
            raise EOFError
        elif command in ("base", "tuned"):
            self._switch_base_or_tuned(command == "base")
        elif command == "clear":
            self._history = []
            say(self._screen, "A new conversation begins.")
        elif command == "again":
            if not self._history:
                raise ConfigError("there is no message to answer again")
            self._stream_answer(self._history[-2]["content"], self._history[:-2])
        elif command in ("help", "?"):
            say(self._screen, _HELP)
        else:
            raise ConfigError(
                f"there is no command /{command}; /help lists them, and {_QUOTES} sends any line"
            )

    def _switch_base_or_tuned(self, is_base: bool) -> None:
        if is_base and self._config.lora.rank is None:
            raise ConfigError("/base is for adapters; this model has none, so no base is loaded")
        if is_base != self._is_base:
            self._model.switch(is_base)
            self._is_base = is_base

    def _stream_answer(self, question: str, history: list[dict[str, str]]) -> None:
        """Answer a question after ``history``; they become the conversation if that succeeds."""
        prompt = self._model.encode(build_messages(self._system, question, history))
        printer = ReplyPrinter(to_stderr=self._config.json)
        marker = self._marker

        def print_pieces(thought: str, answer: str) -> bool:
            printer.write(thought, answer)
            return marker is None or marker.exists()

        try:
            if marker is not None:
                marker.touch()
            with _disable_echo():
                turn = self._model.answer(prompt, print_pieces)
            printer.finish()
            was_stopped = not print_pieces("", "\n" if self._is_tty else "")
        except PromptStopped:
            say(self._screen, "The message was not read to its end, and is left out.")
            return
        except ConfigError as error:  # The conversation has outgrown the model or the memory.
            raise ConfigError(f"{error}; /clear begins a new conversation") from None
        except OSError as error:
            if error.errno not in FULL_DISK:
                raise
            drop(sys.stdout)  # Otherwise the report of the error would fail too.
            raise ConfigError(f"can't write the answer: {error.strerror}") from None
        finally:
            if marker is not None:
                marker.unlink(missing_ok=True)
        if not (turn["has_ended"] or was_stopped):
            report_cut_reply(turn, self._max_tokens, ", and /clear empties it")
        reply = {"role": ASSISTANT, "content": turn["text"]}
        if turn["thought"]:  # The template decides whether it stays, and knows one of these names.
            reply |= dict.fromkeys(REASONING, turn["thought"])
        self._history = [*history, {"role": USER, "content": question}, reply]
        self._turns.append({"prompt": question, "base": self._is_base, **turn})

"""The JSON lines in which ``thinwire eval --generate`` keeps its answers.

Each answer is appended to a partial file as soon as it ends. Once there are all, they are copied to
the final file in the order of their rows. The partial file stays until the whole command has ended,
so that the same command continues after an interruption.
"""

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from thinwire.app.config.config import ConfigError
from thinwire.utils.disk import make_private_folder, patiently

ANSWERS = "answers"
#: JSON leaves these characters as they are, but many programs end a line at them.
_LINE_ENDS = {code: f"\\u{code:04x}" for code in (0x85, 0x2028, 0x2029)}


class AnswerFile:
    """The answers to ``count`` questions, in the first of the ``folders`` that can be written.

    Raises ConfigError if none can.

    Attributes:
        path: The final file.
        partial: The file with the answers so far, in any order.
    """

    def __init__(self, folders: Sequence[Path], name: str, count: int) -> None:
        self._count = count
        self._offsets: dict[int, int] = {}  # of each answer's line in the partial file
        for folder in folders:
            self.path = folder / f"{name}.jsonl"
            self.partial = folder / f"{name}.partial.jsonl"
            try:
                if not folder.is_dir():
                    make_private_folder(folder)
                self._read_partial()
                return
            except OSError as error:
                reason = error.strerror
        raise ConfigError(f"--generate: can't write the answers into {folders[-1]}: {reason}")

    def _read_partial(self) -> None:
        with self.partial.open("a+b") as file:
            file.seek(0)
            offset = 0
            for line in file:
                if not line.endswith(b"\n"):  # A kill or a full disk has cut it short.
                    file.truncate(offset)
                    break
                with contextlib.suppress(ValueError, LookupError, TypeError):
                    self._offsets[json.loads(line)["number"]] = offset
                offset += len(line)

    def list_missing(self) -> list[int]:
        """Return the numbers of the questions that have no answer yet."""
        return [number for number in range(self._count) if number not in self._offsets]

    def append(self, answer: dict[str, Any]) -> None:
        """Add the answer to the question ``answer["number"]``. Raises ConfigError."""
        text = json.dumps(answer, ensure_ascii=False).translate(_LINE_ENDS) + "\n"
        line = text.encode(errors="backslashreplace")  # A row may have half a character.
        with self._explain_errors(), self.partial.open("ab") as file:
            file.write(line)
            file.flush()
            self._offsets[answer["number"]] = file.tell() - len(line)

    def finish(self) -> None:
        """Write the final file. Raises ConfigError."""
        temporary = self.path.with_name(f".{self.path.name}.{os.getpid()}")
        with self._explain_errors():
            with self.partial.open("rb") as source, temporary.open("wb") as target:
                for number in range(self._count):
                    source.seek(self._offsets[number])
                    target.write(source.readline())
                target.flush()
                os.fsync(target.fileno())
            patiently(temporary.replace, self.path)

    @contextlib.contextmanager
    def _explain_errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise ConfigError(
                f"can't write {self.partial}: {error.strerror}; the same command continues there"
            ) from None


def iter_answers(path: Path) -> Iterator[dict[str, Any]]:
    """Yield the answers in a final file."""
    with path.open("rb") as file:
        yield from map(json.loads, file)

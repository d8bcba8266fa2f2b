"""``thinwire eval --generate``: answers the questions of a split, and counts the exact matches."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import math
import re
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from rich.console import Console

from thinwire import ranks
from thinwire.app.config.config import ConfigError
from thinwire.app.config.requests import EvalRequest
from thinwire.app.evaluate.answer_file import ANSWERS, AnswerFile, iter_answers
from thinwire.app.evaluate.questions import Question, Questions, list_questions
from thinwire.app.runs.checkpoint.latest import LatestCheckpoint
from thinwire.app.runs.run_folder import RunFolder
from thinwire.app.tasks.pretrained.chats.asking import Asker
from thinwire.app.tasks.pretrained.texts import Texts
from thinwire.app.tasks.replies import ReplyReader
from thinwire.app.train.answering import (
    Answerer,
    get_max_length,
    iter_replies,
    report_missing_cache,
    why_cannot_generate,
)
from thinwire.app.train.build import Run
from thinwire.app.train.checkpoint.earlier_samples import replace_data
from thinwire.app.train.token_digests import hash_tokens
from thinwire.models import TextGenerator
from thinwire.utils.console.bar import Bar
from thinwire.utils.console.screen import console, say
from thinwire.utils.console.words import counted

_MAX_CHARS = 200  # characters of a text that is shown
_MAX_NAME = 60  # characters of the data's name in that of a file
_LONG_S = 10.0  # after which the user learns that an interruption loses nothing
_DIGEST = 8  # hexadecimal digits in that name


@dataclasses.dataclass
class Answers:
    """The answers of one model.

    Attributes:
        scored: The number of answers for which the data have an expected one.
        matches: The number of those that equal it.
        cut: The number of answers that were cut off, of which some were ``cut_in_thought``.
        shown: The first mismatch, or else the first answer that is not scored.
    """

    questions: Questions
    file: AnswerFile
    scored: int = 0
    matches: int = 0
    cut: int = 0
    cut_in_thought: int = 0
    shown: dict[str, Any] | None = None

    @property
    def exact_match(self) -> float | None:
        """The share of matches, if any answer is scored."""
        return self.matches / self.scored if self.scored else None

    def to_json(self, with_answers: bool) -> dict[str, Any]:
        """Return the entry ``generated`` of ``--json``."""
        share = self.exact_match
        error = None if share is None else math.sqrt(share * (1 - share) / self.scored)
        return {
            "prompts": len(self.questions.asked),
            "chats": self.questions.chats,
            "scored": self.scored,
            "matches": self.matches,
            "exact_match": share,
            "standard_error": error,
            "left_out": len(self.questions.too_long) + len(self.questions.unasked),
            "digest": self.questions.digest,
            "file": str(self.file.path),
            "answers": [*iter_answers(self.file.path)] if with_answers else [],
        }

    def describe(self) -> Iterator[str]:
        """Yield the lines that say what was asked, and where the answers are."""
        questions = self.questions
        count = len(questions.asked)
        line = f"generated {counted(count, 'answer')} in {counted(questions.chats, 'chat')}"
        if questions.is_cut:
            line += " (--prompts leaves out the others)"
        if 0 < self.scored < count:
            line += f", and scored the {self.scored:,} that the data have too"
        yield line
        yield f"the answers are in {self.file.path}"
        if self.shown:
            prompt, answer = (_quote(self.shown[key]) for key in ("prompt", "answer"))
            if self.shown["expected"] is None:
                yield f"for example, {prompt} gave {answer}"
            else:
                expected = _quote(self.shown["expected"])
                yield f"first mismatch: {prompt} gave {answer} instead of {expected}"
        if self.cut:
            line = f"note: {self.cut:,} of the answers had not ended at their limit"
            if self.cut_in_thought:
                line += f", and {self.cut_in_thought:,} not even their reasoning"
            yield f"{line}; see --tokens"
        yield from (f"note: {line}" for line in questions.describe_left_out())


def _quote(text: str) -> str:
    """Return a text in quotes, shortened if it is long."""
    if len(text) > _MAX_CHARS:
        return f"{text[:_MAX_CHARS]!r} …"
    return repr(text)


class Examiner:
    """Asks the questions of a request, of whichever weights the stages of a run have.

    Creating it is collective, and raises ConfigError on all ranks if the model can't generate or
    the split has no questions.

    Attributes:
        digest: That of the questions, which only the first rank has.
    """

    def __init__(
        self, run: Run, folder: RunFolder, latest: LatestCheckpoint | None, request: EvalRequest
    ) -> None:
        reason = why_cannot_generate(run)
        if reason:
            raise ConfigError(f"--generate is not possible here, since {reason}")
        self._run = run
        self._folder = folder
        self._latest = latest
        self._request = request
        self._screen = console(to_stderr=True, quiet=run.place.rank != 0)
        report_missing_cache(run.stages, self._screen)
        self._questions = Questions()
        with _share_errors():
            if run.place.rank == 0:
                assert isinstance(run.data, Texts)
                # The loss is the same with and without --generate.
                thinking = request.thinking or run.config.data.thinking
                config = replace_data(run.config, thinking=thinking)
                self._asker = Asker.of_run(config, folder.folder)
                self._questions = list_questions(
                    run.config, run.data, self._asker, request, get_max_length(run)
                )
        self.digest: str = ranks.gather_json(self._questions.digest)[0]

    def ask(self, label: str) -> Answers | None:
        """Generate greedily (collective), and return the answers on the first rank.

        ``label`` names the base or an export in the name of the file, and is empty for the run.
        """
        file = None
        with _share_errors():
            if self._run.place.rank == 0:
                file = self._open_file(label)
        answerer = Answerer(self._run, self._folder.folder)
        with contextlib.closing(answerer), answerer.open_generator() as generator:
            if generator is None or file is None:
                return None
            name = label or self._folder.folder.absolute().name
            questions = self._questions.asked
            _generate_missing(generator, self._asker, questions, file, self._screen, name)
        file.finish()
        return _count_matches(self._questions, file)

    def _open_file(self, label: str) -> AnswerFile:
        """Open the file whose name is particular to the questions and the weights."""
        request = self._request
        config = self._run.config
        weights: Any = self._folder.run_id, self._latest and self._latest.key
        folder = self._folder.folder
        folders = [folder / ANSWERS, Path(ANSWERS, folder.absolute().name)]
        if self._latest is None:  # The folder of a model without a run is temporary.
            weights = [*map(_stamp_weights, (config.model.source, config.lora.adapter or ""))]
            del folders[0]
        # The other columns of a row are part of its line.
        rows = request.data_sha256 if config.data.is_whole else ""
        inputs = self.digest, rows, weights, config.model.dtype, request.merge_into
        digest = hash_tokens(self._run.data, inputs)[:_DIGEST]
        stem = Path(request.data_name.partition(",")[0]).stem if config.data.is_whole else ""
        stem = re.sub(r"[^\w-]+", "-", stem)[:_MAX_NAME].strip("-") or "held-out"
        name = "-".join(filter(None, [stem, label, digest]))
        return AnswerFile(folders, name, len(self._questions.asked))


def _stamp_weights(source: str) -> list[object]:
    """Return JSON values that change with the weights in a folder; for an id, only that."""
    files = sorted(Path(source).glob("*.safetensors")) if source else []
    return [source, *((file.name, file.stat().st_mtime_ns) for file in files)]


@contextlib.contextmanager
def _share_errors() -> Iterator[None]:
    """Raise a ConfigError of the first rank on all ranks (collective)."""
    fault = None
    try:
        yield
    except ConfigError as error:
        fault = str(error)
    fault = ranks.gather_json(fault)[0]
    if fault:
        raise ConfigError(fault)


def _generate_missing(
    generator: TextGenerator,
    asker: Asker,
    questions: Sequence[Question],
    file: AnswerFile,
    screen: Console,
    model_name: str,
) -> None:
    numbers = file.list_missing()
    if len(numbers) < len(questions):
        done = len(questions) - len(numbers)
        say(screen, f"continuing after {done:,} of {len(questions):,} answers in {file.partial}")
    prompts = [questions[number].ids for number in numbers]
    limits = [questions[number].limit for number in numbers]
    bar = Bar(f"generating with {model_name}", sum(limits))
    advice_due = time.monotonic() + _LONG_S

    def is_cut(index: int, reader: ReplyReader) -> bool:
        bar.advance()
        return len(reader.tokens) >= limits[index]

    with bar:
        for index, reader in iter_replies(generator, asker, prompts, limits, is_cut):
            file.append(_build_line(numbers[index], questions[numbers[index]], reader))
            bar.advance(limits[index] - len(reader.tokens))
            if time.monotonic() > advice_due:
                advice_due = math.inf
                say(screen, f"if you stop, the same command continues in {file.partial}")


def _build_line(number: int, question: Question, reader: ReplyReader) -> dict[str, Any]:
    reply = reader.reply
    answer = reply.answer.strip()
    return {
        "number": number,
        "source": question.source,
        "prompt": question.text,
        "answer": answer,
        "expected": question.expected,
        "exact": None if question.expected is None else answer == question.expected,
        "thought": reply.thought,
        "has_ended": reader.has_ended,
        "is_cut_in_thought": reply.is_thinking and not reader.has_ended,
        "row": json.loads(question.row),
    }


def _count_matches(questions: Questions, file: AnswerFile) -> Answers:
    answers = Answers(questions, file)
    examples: dict[bool | None, dict[str, Any]] = {}
    for line in iter_answers(file.path):
        examples.setdefault(line["exact"], line)
        if line["exact"] is not None:
            answers.scored += 1
        if line["exact"]:
            answers.matches += 1
        if not line["has_ended"]:
            answers.cut += 1
        if line["is_cut_in_thought"]:
            answers.cut_in_thought += 1
    answers.shown = examples.get(False) or examples.get(None)
    return answers

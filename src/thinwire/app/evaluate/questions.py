"""Lists what ``thinwire eval --generate`` asks: each answer that the loss counts, and no other.

In a file that the user names, a row that ends with a question is asked too.
"""

from __future__ import annotations

import array
import collections
import copy
import dataclasses
import hashlib
import json
import math
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from thinwire.app.config.config import Config, ConfigError
from thinwire.app.config.requests import ANSWER_TOKENS, EvalRequest
from thinwire.app.data import image_values, row_chats, tables
from thinwire.app.data.conversations import ASSISTANT, COMPLETION, SYSTEM
from thinwire.app.data.record import Record
from thinwire.app.runs.metrics import replace_non_finite
from thinwire.app.tasks.pretrained.chats.asking import Asker
from thinwire.app.tasks.pretrained.parts import SplitBuilder
from thinwire.app.tasks.pretrained.preferences.tokens import iter_prompts
from thinwire.app.tasks.pretrained.prompts import Prompt, extract_prompt
from thinwire.app.tasks.pretrained.texts import Texts, read_eval_records
from thinwire.app.tasks.pretrained.tokens import Tokenizer
from thinwire.app.train.token_digests import hash_tokens
from thinwire.utils.console.bar import tracked
from thinwire.utils.console.words import counted


class Question(NamedTuple):
    """A prompt that is to be answered.

    Attributes:
        source: The file and the line of its row.
        row: The JSON of that row.
        text: The message that is answered.
        ids: The tokens of the prompt.
        expected: The answer that the row has, without its thought.
        limit: The number of tokens after which the answer is cut.
    """

    source: str
    row: str
    text: str
    ids: Sequence[int]
    expected: str | None
    limit: int


@dataclasses.dataclass
class Questions:
    """The questions of a split.

    Attributes:
        chats: The number of rows that they come from.
        digest: A hash of all that decides their score.
        too_long: The places of the prompts that are left out, since they fill the context.
        unasked: The places of the rows that have nothing to ask for.
        is_cut: Whether ``--prompts`` has ended the list.
    """

    asked: list[Question] = dataclasses.field(default_factory=list)
    chats: int = 0
    digest: str = ""
    too_long: list[str] = dataclasses.field(default_factory=list)
    unasked: list[str] = dataclasses.field(default_factory=list)
    is_cut: bool = False

    def describe_left_out(self) -> Iterator[str]:
        """Yield a line for each reason for which something is not asked."""
        reasons = (
            (self.too_long, "prompt", "too long for the context"),
            (self.unasked, "row", "without a question, or without an answer that the loss counts"),
        )
        for places, noun, reason in reasons:
            if places:
                yield f"left out {counted(len(places), noun)} {reason}, first {places[0]}"


def list_questions(
    config: Config, data: Texts, asker: Asker, request: EvalRequest, max_length: int
) -> Questions:
    """Return the questions of the request's split. Raises ConfigError if there are none.

    ``config`` has the settings of the loss, which need not think as ``asker`` does.
    """
    records = read_eval_records(config, data, request.split, asker.tokenizer)
    counting = copy.copy(asker.tokenizer)
    counting.thinking_mode = config.data.thinking
    builder = SplitBuilder(config, counting, (), data.context, config.data.pack)
    rows = _read_rows(config) if config.data.is_whole else {}
    questions = Questions()
    digest = hashlib.sha256()
    for record in tracked("writing the prompts", records, len(records)):
        prompts = [*_iter_prompts(record, config, counting, asker.tokenizer)]
        context = min(max_length, _count_scored_tokens(builder, record))
        fitting = [prompt for prompt in prompts if len(prompt.ids) < context]
        taken = fitting[: request.generate - len(questions.asked)]
        row = rows.pop(record.where, None) or _format_record(record)
        for prompt in taken:
            limit = request.tokens or ANSWER_TOKENS + 2 * len(prompt.answer)
            limit = min(limit, max_length - len(prompt.ids))
            ids = array.array("i", prompt.ids)  # A list would take nine times the memory.
            expected = _read_expected(prompt, asker)
            questions.asked.append(Question(record.where, row, prompt.text, ids, expected, limit))
            digest.update(json.dumps([prompt.ids, prompt.answer, limit]).encode())
        if taken:
            questions.chats += 1
        if len(taken) < len(fitting):
            questions.is_cut = True
            break
        questions.too_long += [record.where] * (len(prompts) - len(fitting))
        if not prompts:
            questions.unasked.append(record.where)
    if not questions.asked:
        raise ConfigError(_explain_empty(questions, data.source))
    questions.digest = hash_tokens(data, digest.hexdigest())
    return questions


def _count_scored_tokens(builder: SplitBuilder, record: Record) -> float:
    """Return the number of a record's tokens behind which the loss counts nothing."""
    if builder.config.train.dpo:
        return builder.context
    policy = builder.choose_policy(record)
    if policy == "drop" and not builder.drop_long([record]):
        return 0
    return math.inf if policy == "split" else builder.context


def _iter_prompts(
    record: Record, config: Config, counting: Tokenizer, asking: Tokenizer
) -> Iterator[Prompt]:
    loss = config.data.loss
    yield from iter_prompts(record, counting, loss, asking)
    is_chat = config.data.unanswered and record.rejected is None
    if not (is_chat and asking.uses_template(record, loss)):
        return
    if record.content[-1]["role"] not in (ASSISTANT, SYSTEM):
        yield from filter(None, [extract_prompt(record, len(record.content), asking, loss)])


def _read_expected(prompt: Prompt, asker: Asker) -> str | None:
    """Return the answer in the data, which is complete even if no stop token is learned with it."""
    if not prompt.answer:
        return None
    reply = asker.read_reply(prompt.ids).read_all([*prompt.answer, *asker.setup.stop_tokens])
    return reply.answer.strip() or None


def _read_rows(config: Config) -> dict[str, str]:
    """Return the JSON of the rows in the user's files, with all their columns, by their places."""
    contents = row_chats.gather_chats(tables.read(str(config.data.path), config.data.format))
    rows = {}
    counts = collections.Counter[str]()
    for table in contents.tables:
        for place, row in table.rows():
            where = f"{table.path} {place}".rstrip()
            rows[where] = _format_json(image_values.abridge(dict(row)))
            counts[where] += 1
    # The tables of one file may number their rows alike.
    return {where: row for where, row in rows.items() if counts[where] == 1}


def _format_record(record: Record) -> str:
    """Return the JSON of a record whose row is not at hand, as for a run's held-out samples."""
    if isinstance(record.content, str):
        return _format_json({"text": record.content})
    messages = []
    for message in record.content:
        shown = message | {"content": record.name_images(message["content"])}
        shown.pop(COMPLETION, None)
        messages.append(shown)
    return _format_json({"messages": messages})


def _format_json(row: dict[str, Any]) -> str:
    return json.dumps(replace_non_finite(row), ensure_ascii=False, default=str)


def _explain_empty(questions: Questions, source: str) -> str:
    if questions.too_long:
        return f"--generate: each prompt of {source} is too long for the context"
    return (
        f"--generate: {source} has no question to answer; give chats, or a table with the column "
        "'prompt' and perhaps 'completion'"
    )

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

from thinwire.app.config.config import WHOLE, Config, ConfigError, ResolvedConfig
from thinwire.app.config.requests import ANSWER_TOKENS, EvalRequest
from thinwire.app.data import image_values, row_chats, tables
from thinwire.app.data.conversations import ASSISTANT, COMPLETION, SYSTEM
from thinwire.app.data.record import Record
from thinwire.app.runs.metrics import replace_non_finite
from thinwire.app.tasks.pretrained.chats.asking import Asker
from thinwire.app.tasks.pretrained.parts import SplitBuilder
from thinwire.app.tasks.pretrained.preferences.tokens import iter_prompts
from thinwire.app.tasks.pretrained.prompts import Prompt, extract_prompt
from thinwire.app.tasks.pretrained.texts import Texts, read_eval_records, read_records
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
        others: The number of rows in the files that are no records of the split.
        is_cut: Whether ``--prompts`` has ended the list.
    """

    asked: list[Question] = dataclasses.field(default_factory=list)
    chats: int = 0
    digest: str = ""
    too_long: list[str] = dataclasses.field(default_factory=list)
    unasked: list[str] = dataclasses.field(default_factory=list)
    others: int = 0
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
        if self.others:
            yield f"left out {counted(self.others, 'row')} of other splits, or that can't be used"


def list_questions(
    config: Config, data: Texts, asker: Asker, request: EvalRequest, max_length: int
) -> Questions:
    """Return the questions of the request's split. Raises ConfigError if there are none.

    ``config`` has the settings of the loss, which need not think as ``asker`` does.
    """
    records = read_eval_records(config, data, request.split, asker.tokenizer)
    rows = _read_rows(config) if config.data.is_whole else {}
    questions = Questions(others=max(0, len(rows) - len(records)))
    is_named = bool(config.data.unanswered or request.data_sha256)
    if is_named and (config.train.dpo or not config.data.is_whole):
        named = _read_as_questions(config, request.data_name)
        rows = rows or _read_rows(named)
        records = _add_unanswered(records, named)
        questions.others = 0
    counting = copy.copy(asker.tokenizer)
    counting.thinking_mode = config.data.thinking
    builder = SplitBuilder(config, counting, (), data.context, config.data.pack)
    digest = hashlib.sha256()
    for record in tracked("writing the prompts", records, len(records)):
        prompts = [*iter_prompts(record, counting, config.data.loss, asker.tokenizer)]
        if is_named:
            prompts += _extract_last_question(record, asker.tokenizer, config.data.loss)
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


def _read_as_questions(config: Config, path: str) -> Config:
    """Return the settings that read all rows of a file, whether they have answers or not."""
    data = dataclasses.replace(config.data, path=path, mix=(), validation=WHOLE, unanswered=True)
    train = dataclasses.replace(config.train, dpo=False)
    return ResolvedConfig.freeze(config, data=data, train=train)


def _add_unanswered(records: Sequence[Record], named: Config) -> list[Record]:
    """Add the questions of a file of which only the pairs or the held-out samples are scored."""
    # The stages know only the images of the scored samples.
    questions = [x for x in read_records(named).train if x.is_question and not x.images]
    return [*(record for record in records if not record.is_question), *questions]


def _extract_last_question(record: Record, tokenizer: Tokenizer, loss: str) -> list[Prompt]:
    """Return the prompt behind a chat that awaits an answer, or nothing."""
    is_chat = record.rejected is None and tokenizer.uses_template(record, loss)
    if not is_chat or record.content[-1]["role"] in (ASSISTANT, SYSTEM):
        return []
    return [*filter(None, [extract_prompt(record, len(record.content), tokenizer, loss)])]


def _read_expected(prompt: Prompt, asker: Asker) -> str | None:
    """Return the answer in the data, which is complete even if no stop token is learned with it."""
    if not prompt.answer:
        return None
    reply = asker.read_reply(prompt.ids).read_all([*prompt.answer, *asker.setup.stop_tokens])
    return reply.answer.strip() or None


def _read_rows(config: Config) -> dict[str, str]:
    """Return the JSON of the rows in the user's files, with all their columns, by their places."""
    data = config.data
    contents = tables.read(str(data.path), data.format, encoding=data.encoding)
    contents = row_chats.gather_chats(contents)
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
    has_blank = record.exchange and record.is_question  # That answer is not the user's.
    for message in record.content[:-1] if has_blank else record.content:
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
        "'prompt', or name another column with --data.text"
    )

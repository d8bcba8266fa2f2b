"""Checks that ``eval --generate`` asks for exactly the answers that the loss counts.

It does so for a run's held-out samples, and for its first file as if that were another one. What
the loss counts is read from the marks among the targets of the batches.
"""

import re

import torch

from tests.stories.log import Entry, list_texts
from tests.stories.verdicts import expect
from thinwire.app.config.config import WHOLE, ConfigError
from thinwire.app.config.requests import EvalRequest
from thinwire.app.evaluate.questions import list_questions
from thinwire.app.tasks.base import IGNORED
from thinwire.app.tasks.pretrained.chats.asking import Asker
from thinwire.app.tasks.registry import task_of
from thinwire.app.train.checkpoint.earlier_samples import replace_data
from thinwire.models.images.table import FIRST_ID

_ANSWERS = ("answer", "masked", "history")
_MAX_LENGTH = 8192
#: With these notes, the run says that an answer does not follow its own prompt.
_OTHER_PROMPTS = re.compile("grouped|split|the chat template writes|template rewrites")
_FIXED_MARKS = re.compile(r"<[^<>\s]+>|\[[^\[\]\s]+\]|thought|\s")


def check_answers(inputs, config, data, log, scratch):
    """Compare the questions with the ``log`` of a dry run, and with the batches of a whole file."""
    if list_texts(log, "val"):
        _compare(inputs, config, data, list_texts(log, "val"))
    for example in data.examples:
        texts = list_texts(log, "train" if example.is_trained else "val")
        marks = _find_answers(inputs, example.answer)
        is_counted = {*marks} <= _find_counted(inputs, texts).keys()
        may_be_cut = any(inputs.may_exceed(mark.record, data.context) for mark in marks)
        is_thinned = example.is_trained and config.data.mix
        expect(is_counted or may_be_cut or is_thinned, "an example is an answer that counts", marks)
    if inputs.story.kind in ("document", "texts") or inputs.story.has_too_many_bad_rows:
        return
    changes = {"path": inputs.files.trained[0], "mix": (), "validation": WHOLE, "pinned": ()}
    changes |= {"pack": False, "long_texts": None, "unanswered": True}
    config = replace_data(config, **changes)
    data = task_of(config).load_data(config, scratch)
    samples = task_of(config).build_splits(config, data).validation
    batch = Entry.from_batch(samples.get_batch(torch.arange(len(samples))), "val")
    _compare(inputs, config, data, list_texts([batch], "val"))


def _find_answers(inputs, ids):
    """Return the marks of the assistant's messages among some tokens, without their thoughts."""
    marks = [mark for mark in inputs.find_marks(ids) if mark.role in _ANSWERS]
    return [mark for mark in marks if not mark.is_thought and not mark.is_rejected]


def _find_counted(inputs, texts):
    """Return each answer that is a target, with the texts up to it in which it is one."""
    counted = {}
    for text in texts:
        for position, target in enumerate(text.targets):
            for mark in _find_answers(inputs, [target]):
                before = text._replace(ids=text.ids[: position + 1])
                counted.setdefault(mark, []).append(before)
    return counted


def _compare(inputs, config, data, texts):
    counted = _find_counted(inputs, texts)
    asker = Asker.of_run(config, inputs.folder / "run")
    request = EvalRequest(generate=1 << 30, data_name=str(config.data.path))
    try:
        questions = list_questions(config, data, asker, request, _MAX_LENGTH).asked
    except ConfigError as error:
        expect(not counted, "a split with answers has questions", error)
        return
    asked = set()
    notes = str(data.notes)
    for question in questions:
        ids = inputs.tokenizer.encode(question.expected or "", add_special_tokens=False)
        marks = _find_answers(inputs, ids)
        expect(len(marks) == 1, "a question expects one answer", question.source, question.expected)
        (mark,) = marks
        asked.add(mark)
        if mark not in counted:
            # The context may end inside of an answer, whose mark is its last token.
            is_begun = any(_begins_answer(inputs, text, question) for text in texts)
            # Training may keep marks and thoughts in a history, and then cuts a chat earlier.
            is_cut = _has_history(mark) and inputs.may_exceed(mark.record, data.context)
            expect(is_begun or is_cut, "only an answer that the loss counts is asked for", mark)
        elif not (_OTHER_PROMPTS.search(notes) or config.data.turns == "whole"):
            _check_prompt(inputs, mark, question, counted[mark])
    missing = [mark for mark in counted if mark not in asked]
    if config.train.dpo and config.data.turns == "whole":  # The run says what else counts there.
        missing = [mark for mark in missing if mark.role != "history"]
    expect(not missing, "each answer that the loss counts is asked for", missing)


def _begins_answer(inputs, text, question):
    """Return whether a text has the messages of a prompt, and then ends in targets."""
    marks = [mark for mark in inputs.find_marks(text.ids) if not mark.is_thought]
    prompt = [mark for mark in inputs.find_marks(question.ids) if not mark.is_thought]
    return marks == prompt and max(text.targets[-2:]) != IGNORED


def _check_prompt(inputs, answer, question, texts):
    """Check that the loss has seen an answer behind the tokens of its prompt.

    Training keeps an earlier answer as it was generated, with a fixed mark such as an empty
    thought. A chat program sends it as the template writes it, and so does ``eval``.
    """
    prompt = tuple(question.ids)
    if any(text.ids[: len(prompt)] == prompt for text in texts):
        return
    sent, *seen = (inputs.tokenizer.decode(_to_text(x)) for x in (prompt, *(y.ids for y in texts)))
    plain = _FIXED_MARKS.sub("", sent)
    is_alike = _has_history(answer) and any(_FIXED_MARKS.sub("", x).startswith(plain) for x in seen)
    expect(is_alike, "a prompt has the tokens that the loss saw", answer, repr(sent), repr(seen[0]))


def _has_history(answer):
    return any(message["role"] == "assistant" for message in answer.history)


def _to_text(ids):
    return [token for token in ids if token < FIRST_ID]

"""Scores generated answers to held-out prompts by exact match, for ``thinwire eval --generate``."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from thinwire import ranks
from thinwire.app.config.config import ConfigError
from thinwire.app.tasks.pretrained.chats.asking import Asker
from thinwire.app.tasks.pretrained.preferences.tokens import extract_pair_prompt
from thinwire.app.tasks.pretrained.prompts import Prompt, extract_prompt
from thinwire.app.tasks.pretrained.texts import Texts, read_eval_records
from thinwire.app.tasks.replies import Reply, ReplyReader
from thinwire.app.train.answering import (
    Answerer,
    iter_replies,
    report_missing_cache,
    why_cannot_generate,
)
from thinwire.app.train.build import Run
from thinwire.app.train.token_digests import hash_tokens
from thinwire.models import TextGenerator
from thinwire.utils.console.bar import Bar
from thinwire.utils.console.screen import console
from thinwire.utils.console.words import counted

_EXTRA_TOKENS = 8  # tokens more than the expected answer has, after which an answer is cut
_EXTRA_THOUGHT_TOKENS = 256  # more than twice the expected tokens, if the model is to think
_MAX_CHARS = 200  # characters of a text


def score_exact_match(run: Run, folder: Path, split: str, max_prompts: int) -> dict[str, Any]:
    """Score greedy answers to at most ``max_prompts`` prompts of a split (collective).

    ``folder`` is the run's. Thoughts are not compared.

    Returns:
        On the first rank, the counts and all answers as JSON values. It is empty on the others.

    Raises:
        ConfigError: On all ranks, if the model can't generate or the split has no prompts.
    """
    reason = why_cannot_generate(run)
    if reason:
        raise ConfigError(f"--generate is not possible here, since {reason}")
    report_missing_cache(run.stages, console(to_stderr=True, quiet=run.place.rank != 0))
    with contextlib.closing(Answerer(run, folder)) as answerer:
        max_length = answerer.max_length
        prompts: list[Prompt] = []
        asker = None
        left_out = 0
        fault = None
        try:
            if run.place.rank == 0:
                asker = Asker.of_run(run.config, folder)
                prompts, left_out = _load_prompts(run, asker, split, max_prompts, max_length)
        except ConfigError as error:
            fault = str(error)
        fault = ranks.gather_json(fault)[0]  # Only rank 0 reads the prompts, but all must raise.
        if fault:
            raise ConfigError(fault)
        with answerer.open_generator() as generator:
            if generator is None or asker is None:
                return {}
            answers = _generate_answers(generator, prompts, asker, max_length)
    matches = sum(answer["exact"] for answer in answers)
    share = matches / len(answers)
    return {
        "prompts": len(answers),
        "matches": matches,
        "exact_match": share,
        "standard_error": math.sqrt(share * (1 - share) / len(answers)),
        "left_out": left_out,
        "digest": hash_tokens(run.data, [(prompt.ids, prompt.answer) for prompt in prompts]),
        "answers": answers,
    }


def format_result(result: dict[str, Any]) -> list[str]:
    """Return the lines that explain the count in a result of ``score_exact_match``."""
    lines = []
    wrong = next((answer for answer in result["answers"] if not answer["exact"]), None)
    if wrong:
        prompt, answer, expected = (_quote(wrong[key]) for key in ("prompt", "answer", "expected"))
        lines.append(f"first mismatch: {prompt} gave {answer} instead of {expected}")
    unfinished = sum(answer["is_cut_in_thought"] for answer in result["answers"])
    if unfinished:
        lines.append(
            f"note: the model was cut off while thinking about {counted(unfinished, 'prompt')}"
        )
    if result["left_out"]:
        lines.append(
            f"note: left out {counted(result['left_out'], 'row')} without a prompt and an answer "
            "that fit the model's context"
        )
    return lines


def _quote(text: str) -> str:
    """Return a text in quotes, shortened if it is long."""
    if len(text) > _MAX_CHARS:
        return f"{text[:_MAX_CHARS]!r} …"
    return repr(text)


def _load_prompts(
    run: Run, asker: Asker, split: str, max_prompts: int, max_length: int
) -> tuple[list[Prompt], int]:
    """Return the first prompts of a split, and the number of rows among them that have none."""
    assert isinstance(run.data, Texts)
    tokenizer = asker.tokenizer
    prompts: list[Prompt] = []
    left_out = 0
    for record in read_eval_records(run.config, run.data, split, tokenizer):
        if run.data.has_pairs:
            prompt = extract_pair_prompt(record, tokenizer)
        else:
            prompt = extract_prompt(record, tokenizer, run.config.data.loss)
        if (
            prompt
            and _parse_expected(prompt, asker).answer.strip()
            and len(prompt.ids + prompt.answer) <= max_length
        ):
            prompts.append(prompt)
        else:
            left_out += 1
        if len(prompts) == max_prompts:
            break
    if not prompts:
        raise ConfigError(
            f"--generate: the {split} split has no prompt with an answer that fits the model's "
            "context; it needs chats, or columns with prompts and completions"
        )
    return prompts, left_out


def _parse_expected(prompt: Prompt, asker: Asker) -> Reply:
    """Return the reply in the data, which is complete even if no stop token is learned with it."""
    return asker.read_reply(prompt.ids).read_all([*prompt.answer, *asker.setup.stop_tokens])


def _limit_tokens(prompt: Prompt, asker: Asker) -> int:
    """Return the number of tokens after which the reply to a prompt is cut."""
    is_opened = asker.read_reply(prompt.ids).reply.is_thinking
    if is_opened or _parse_expected(prompt, asker).thought:
        # The model may reach the same answer by a longer thought.
        return 2 * len(prompt.answer) + _EXTRA_THOUGHT_TOKENS
    return len(prompt.answer) + _EXTRA_TOKENS


def _generate_answers(
    generator: TextGenerator, prompts: Sequence[Prompt], asker: Asker, max_length: int
) -> list[dict[str, Any]]:
    ids = [prompt.ids for prompt in prompts]
    limits = [min(_limit_tokens(x, asker), max_length - len(x.ids)) for x in prompts]

    def is_cut(number: int, reader: ReplyReader) -> bool:
        return len(reader.tokens) >= limits[number]

    answers = {}
    with Bar("generating", len(prompts)) as bar:
        for number, reader in iter_replies(generator, asker, ids, limits, is_cut):
            answers[number] = _compare_reply(prompts[number], reader, asker)
            bar.advance()
    return [answers[number] for number in range(len(prompts))]


def _compare_reply(prompt: Prompt, reader: ReplyReader, asker: Asker) -> dict[str, Any]:
    expected = _parse_expected(prompt, asker).answer.strip()
    reply = reader.reply
    return {
        "prompt": prompt.text,
        "expected": expected,
        "answer": reply.answer.strip(),
        "exact": reply.answer.strip() == expected,
        "thought": reply.thought,
        "is_cut_in_thought": reply.is_thinking and not reader.has_ended,
    }

"""The model before and after training, for ``train.examples``: its answers, and its first loss."""

from __future__ import annotations

import functools
import math
import time
from collections.abc import Sequence
from typing import Any

from rich.console import Console

from thinwire.app.runs import run_folder
from thinwire.app.runs.run_info import RunInfo
from thinwire.app.tasks.pretrained.chats.asking import Asker
from thinwire.app.tasks.pretrained.texts import Texts
from thinwire.app.tasks.replies import ReplyReader
from thinwire.app.train.answering import Answerer, get_max_length, iter_replies, why_cannot_generate
from thinwire.app.train.build import Run
from thinwire.app.train.evaluation import evaluate, try_float16
from thinwire.models import TextGenerator
from thinwire.models.tracing.caches import describe_missing_cache
from thinwire.utils.console.screen import say, waiting
from thinwire.utils.console.words import counted

_MAX_TOKENS = 48
_MAX_THOUGHT_TOKENS = 512  # which do not count as those of the answer
_TIME_LIMIT_S = 30.0  # for all answers together, since other replicas wait meanwhile


class BeforeAfterAnswers:
    """Generates with the stages of the first replica. Creating it is collective."""

    def __init__(self, run: Run, folder: run_folder.RunFolder, screen: Console) -> None:
        self._run = run
        self._folder = folder
        self._screen = screen
        self._answerer: Answerer | None = None
        if isinstance(run.data, Texts):  # ``thinwire chat`` begins with it.
            # Training on documents does not change how a continued adapter is asked.
            folder.update_info(system=run.data.system or run.config.data.system or "")
        if not run.config.train.examples:
            return
        reason = why_cannot_generate(run)
        if reason:
            say(screen, f"note: no answers are shown, since {reason}; use thinwire generate")
            return
        self._answerer = Answerer(run, folder.folder)
        note = describe_missing_cache(run.stages)
        if note:
            say(screen, note)

    def record_baseline(self, step: int) -> None:
        """Before the first step, keep the answers and the loss in the run folder (collective)."""
        run = self._run
        with waiting(self._screen, "answering some prompts …"):
            if run.config.train.examples and not step:
                try_float16(run, run.samples.validation)
            answers = {} if step else self._generate_answers()
        if answers:
            self._folder.update_info(answers=answers)
        # Replicas with local steps, or that may be lost, do not validate together at this point.
        are_apart = run.config.parallel.sync_every or run.config.parallel.is_tolerant
        if run.config.train.examples and len(run.samples.validation) and not (step or are_apart):
            with waiting(self._screen, "validating …"), run.pipeline.preserve_step_state():
                loss = evaluate(run, run.samples.validation, codec=True).loss
            self._folder.update_info(val_loss_before=loss if math.isfinite(loss) else None)

    def compare_answers(self) -> list[dict[str, Any]]:
        """Return the prompts with their answers, on the first rank (collective in a pipeline)."""
        with waiting(self._screen, "answering some prompts …"):
            after = self._generate_answers()
        if self._answerer is not None:
            self._answerer.close()
        if not after:
            return []
        before = RunInfo.read(self._folder.folder).answers
        data = self._run.data
        assert isinstance(data, Texts)
        examples = []
        for prompt, ids, answer, is_trained in data.examples:
            expected = self._asker.read_reply(ids).read_all(answer).answer.strip()
            answers = {"expected": expected, "before": before.get(prompt), "after": after[prompt]}
            examples.append({"prompt": prompt, **answers, "trained": is_trained})
        return examples

    @functools.cached_property
    def _asker(self) -> Asker:
        return Asker.of_run(self._run.config, self._folder.folder)

    def _generate_answers(self) -> dict[str, str]:
        """Return the greedy answer to each prompt; the ranks behind the first only serve it."""
        run = self._run
        if self._answerer is None:
            return {}
        with self._answerer.open_generator() as generator:
            if generator is None:
                return {}
            assert isinstance(run.data, Texts)
            texts = [example.text for example in run.data.examples]
            prompts = [example.ids for example in run.data.examples]
            replies = _generate_replies(generator, self._asker, prompts, get_max_length(run))
        return dict(zip(texts, replies, strict=True))


def _generate_replies(
    generator: TextGenerator, asker: Asker, prompts: Sequence[list[int]], max_length: int
) -> list[str]:
    """Return the answer to each prompt, as far as it gets within the limits."""
    thought_tokens = [0] * len(prompts)
    deadline = 0.0

    def is_cut(number: int, reader: ReplyReader) -> bool:
        nonlocal deadline
        count = len(reader.tokens)
        now = time.monotonic()
        if count == 1:  # Each answer adds its share of the time, which excludes its prompt.
            deadline = max(deadline, now) + _TIME_LIMIT_S / len(prompts)
        if reader.reply.is_thinking:
            thought_tokens[number] = count
        limit = min(thought_tokens[number], _MAX_THOUGHT_TOKENS) + _MAX_TOKENS
        return count >= min(limit, max_length - len(prompts[number])) or now > deadline

    lengths = [_MAX_TOKENS] * len(prompts)
    readers = dict(iter_replies(generator, asker, prompts, lengths, is_cut))
    return [_format_reply(readers[number]) for number in range(len(prompts))]


def _format_reply(reader: ReplyReader) -> str:
    """Return the answer without its thought, or say that the thought has not ended in time."""
    reply = reader.reply
    text = reply.answer.strip()
    if not text and (reply.thought or reply.is_thinking):
        state = "only a thought of" if reader.has_ended else "still thinking after"
        text = f"({state} {counted(len(reader.tokens), 'token')}) {reply.thought}"
    return text if reader.has_ended else f"{text} …"

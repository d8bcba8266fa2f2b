"""Answers many prompts of unequal lengths in few round trips.

All rows of a batch are at the same position. A row whose prompt is longer than that takes its next
token from the prompt, so neither padding nor masks are needed, and recurrent layers work too.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence

import torch

from thinwire.models.generate.generator import StageMemoryError, TextGenerator
from thinwire.models.images.table import FIRST_ID

_MAX_ROWS = 32
_MAX_TOKENS = 1 << 20  # of an answer, as a logits processor is told; the caller ends it earlier
#: Gets the number of a prompt and the tokens of its answer so far, and returns whether it ends.
IsDone = Callable[[int, list[int]], bool]


def group_prompts(
    prompts: Sequence[Sequence[int]], lengths: Sequence[int], max_positions: int
) -> Iterator[dict[int, Sequence[int]]]:
    """Yield the prompts that share a batch, by their numbers.

    Args:
        prompts: The token ids of each prompt.
        lengths: How many tokens each answer may have.
        max_positions: How many tokens all rows of a batch may have.
    """
    batch: list[int] = []
    longest = 0
    for number in sorted(range(len(prompts)), key=lambda number: len(prompts[number])):
        prompt = prompts[number]
        longest = max(longest, len(prompt) + lengths[number])
        if batch:
            is_full = len(batch) >= min(_MAX_ROWS, max_positions // longest)
            is_apart = len(prompt) - len(prompts[batch[-1]]) > lengths[batch[-1]]
            # Images are given to the stages with the first pass.
            has_late_image = max(prompt[len(prompts[batch[0]]) :], default=0) >= FIRST_ID
            if is_full or is_apart or has_late_image:
                yield {member: prompts[member] for member in batch}
                batch = []
                longest = len(prompt) + lengths[number]
        batch.append(number)
    if batch:
        yield {member: prompts[member] for member in batch}


def answer_batch(
    generator: TextGenerator, prompts: Mapping[int, Sequence[int]], is_done: IsDone
) -> dict[int, list[int]]:
    """Return the answers to a batch of ``group_prompts``, by the prompts' numbers.

    A batch that runs out of memory is answered in halves.
    """
    try:
        return _answer_together(generator, prompts, is_done)
    except StageMemoryError:
        if len(prompts) == 1:
            raise
    entries = [*prompts.items()]
    middle = len(entries) // 2
    answers = answer_batch(generator, dict(entries[:middle]), is_done)
    return answers | answer_batch(generator, dict(entries[middle:]), is_done)


def _answer_together(
    generator: TextGenerator, prompts: Mapping[int, Sequence[int]], is_done: IsDone
) -> dict[int, list[int]]:
    answers: dict[int, list[int]] = {number: [] for number in prompts}
    unfinished = set(prompts)
    position = min(map(len, prompts.values()))
    texts = torch.tensor([prompt[:position] for prompt in prompts.values()])
    generator.announce_prompts(prompts.values(), _MAX_TOKENS)
    generator.open_texts(texts)
    while True:
        tokens = generator.predict_tokens(texts).ids
        for number, token in zip(prompts, tokens, strict=True):
            if number in unfinished and position >= len(prompts[number]):
                answers[number].append(token)
                if is_done(number, answers[number]):
                    unfinished.remove(number)
        if not unfinished:
            return answers
        # While no row is answering, the batch goes straight to the end of the next prompt.
        stop = max(position + 1, min(len(prompts[number]) for number in unfinished))
        rows = [
            # A row that has ended repeats its token, and nobody reads what follows.
            [*prompt[position:stop], *[token] * (stop - max(position, len(prompt)))]
            for prompt, token in zip(prompts.values(), tokens, strict=True)
        ]
        texts = torch.cat([texts, torch.tensor(rows)], 1)
        position = stop

"""Answers many prompts of unequal lengths in few round trips.

Where the stages can join texts, the prompts are computed in groups of about equal lengths. All rows
then answer together, and leave the batch when they end. For any other model, all rows of a batch
are at the same position, which needs neither padding nor masks. Either way, a row that is still in
its prompt takes its next token from there.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence

import torch
from torch import Tensor

from thinwire.models.generate.generator import StageMemoryError, TextGenerator
from thinwire.models.images.table import FIRST_ID

_MAX_ROWS = 64
_MAX_TOKENS = 1 << 20  # of an answer, as a logits processor is told; the caller ends it earlier
#: The prompts of a group differ by at most so many tokens, each of which costs the batch a pass.
_GROUP_SPREAD = 8
#: The padding takes memory, and on a GPU attention reads it.
_MAX_PADDING = 1 << 14
#: Rows leave once this share has ended, since the stages prepare their layers for each shape.
_ENDED_SHARE = 1 / 8
#: Gets the number of a prompt and the tokens of its answer so far, and returns whether it ends.
IsDone = Callable[[int, list[int]], bool]
#: The number of a prompt, and the tokens of its answer.
Answer = tuple[int, list[int]]


def iter_answers(
    generator: TextGenerator,
    prompts: Sequence[Sequence[int]],
    lengths: Sequence[int],
    is_done: IsDone,
) -> Iterator[Answer]:
    """Yield the answer to each prompt as soon as it ends. It has about ``lengths`` tokens."""
    capacity = generator.agree_on_batches(joins=len(prompts) > 1)
    for batch in group_prompts(prompts, lengths, capacity.batch_positions, capacity.joins):
        yield from answer_batch(generator, batch, is_done, capacity.joins)


def group_prompts(
    prompts: Sequence[Sequence[int]], lengths: Sequence[int], max_positions: int, joins: bool
) -> Iterator[dict[int, Sequence[int]]]:
    """Yield the prompts that share a batch, by their numbers and the shortest first.

    Args:
        prompts: The token ids of each prompt.
        lengths: How many tokens each answer may have.
        max_positions: How many tokens all rows of a batch may have.
        joins: Whether the stages can join texts.
    """
    batch: list[int] = []
    for number in sorted(range(len(prompts)), key=lambda number: len(prompts[number])):
        prompt = prompts[number]
        if batch:
            longest = len(prompt) + max(lengths[member] for member in (*batch, number))
            is_full = len(batch) >= min(_MAX_ROWS, max_positions // longest)
            gaps = [len(prompt) - len(prompts[member]) for member in batch]
            is_apart = sum(gaps) > _MAX_PADDING if joins else gaps[-1] > lengths[batch[-1]]
            # Images are given to the stages with the first pass.
            has_late_image = max(prompt[len(prompts[batch[0]]) :], default=0) >= FIRST_ID
            if is_full or is_apart or has_late_image:
                yield {member: prompts[member] for member in batch}
                batch = []
        batch.append(number)
    if batch:
        yield {member: prompts[member] for member in batch}


def answer_batch(
    generator: TextGenerator, prompts: Mapping[int, Sequence[int]], is_done: IsDone, joins: bool
) -> Iterator[Answer]:
    """Yield the answers to a batch of ``group_prompts``.

    If it runs out of memory, the rest is answered in halves.
    """
    rest = dict(prompts)
    try:
        for number, answer in _answer_together(generator, prompts, is_done, joins):
            del rest[number]
            yield number, answer
    except StageMemoryError:
        if len(prompts) == 1:
            raise
    entries = [*rest.items()]
    middle = len(entries) // 2
    for half in filter(None, [entries[:middle], entries[middle:]]):
        yield from answer_batch(generator, dict(half), is_done, joins)


def _answer_together(
    generator: TextGenerator, prompts: Mapping[int, Sequence[int]], is_done: IsDone, joins: bool
) -> Iterator[Answer]:
    texts = {number: [*prompt] for number, prompt in prompts.items()}  # with their answers so far
    shortest = min(map(len, texts.values()))
    # A cache that has not had a token can't be joined.
    joins = joins and len(texts) > 1 and shortest > 1
    generator.announce_prompts(prompts.values(), _MAX_TOKENS)
    if joins:
        positions, batch = _open_joined(generator, texts)
    else:
        positions = dict.fromkeys(texts, shortest)
        batch = torch.tensor([text[:shortest] for text in texts.values()])
        generator.open_texts(batch)
    rows = [*texts]
    unfinished = {*rows}
    while True:
        tokens = generator.predict_tokens(batch).ids
        for number, token in zip(rows, tokens, strict=True):
            if number in unfinished and positions[number] == len(texts[number]):
                texts[number].append(token)
                answer = texts[number][len(prompts[number]) :]
                if is_done(number, answer):
                    unfinished.remove(number)
                    yield number, answer
        if not unfinished:
            return
        if joins and len(unfinished) <= (1 - _ENDED_SHARE) * len(rows):
            places = _list_kept_places(rows, unfinished)
            generator.keep_rows(places)
            rows = [rows[place] for place in places]
            batch = batch[places]
        # While no row is answering, the batch goes straight to the end of the next prompt.
        count = 1 if joins else min(len(texts[x]) - positions[x] for x in unfinished)
        added = {x: texts[x][positions[x] : positions[x] + count] for x in unfinished}
        # A row that has ended repeats its token, and nobody reads what follows.
        columns = [added.get(number) or texts[number][-1:] * count for number in rows]
        batch = torch.cat([batch, torch.tensor(columns)], 1)
        positions = {number: positions[number] + count for number in unfinished}


def _open_joined(
    generator: TextGenerator, prompts: Mapping[int, list[int]]
) -> tuple[dict[int, int], Tensor]:
    """Compute most of each prompt, and return the batch whose last position is still to be passed.

    It is returned after the number of each prompt's tokens that it has.
    """
    positions = {}
    groups: dict[int, list[list[int]]] = {}
    length = -_GROUP_SPREAD
    for number, prompt in prompts.items():
        if len(prompt) > length + _GROUP_SPREAD:
            length = len(prompt)
        positions[number] = length
        groups.setdefault(length, []).append(prompt[: length - 1])
    generator.join_texts([*map(torch.tensor, groups.values())])
    texts = [prompt[: positions[number]] for number, prompt in prompts.items()]
    return positions, torch.tensor([[0] * (length - len(text)) + text for text in texts])


def _list_kept_places(rows: Sequence[int], unfinished: Collection[int]) -> list[int]:
    """Return the places of the unfinished rows, of which the last ones fill the gaps."""
    count = len(unfinished)
    late = (place for place in range(count, len(rows)) if rows[place] in unfinished)
    return [place if rows[place] in unfinished else next(late) for place in range(count)]

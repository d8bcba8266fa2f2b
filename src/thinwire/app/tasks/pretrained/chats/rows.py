"""Lays the turns of a chat out as one row of tokens.

A turn continues the one before it if its prompt has the same history, but for fixed marks. If the
template has dropped something, such as a thought, the turn begins a branch instead. A branch shares
its beginning with the text before it, so the row has most of the history only once.
"""

from __future__ import annotations

import bisect
import functools
import itertools
import math
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from thinwire.app.tasks.pretrained.chats.spans import common_prefix_length, overlap_mask
from thinwire.app.tasks.pretrained.chats.turns import Turn
from thinwire.app.tasks.replies import TAG
from thinwire.utils.console.words import counted

#: A row may cost so many times the tokens that its chat has.
MAX_COST = 2.5
#: The keys of a row's tally.
ADDED = "added"  # the tokens that its branches add
GROUPED = "grouped"  # 1 if some of its turns have a history that the template would shorten
UNASKED = "unasked"  # its answers that are not learned, since they have no prompt
WHOLE = "whole"  # 1 if its template could not write it turn by turn
_BATCH = 256  # chats that are tokenized at once, which takes over 100 bytes a token
_TAG_REACH = 256  # characters before an answer, in which its header is looked for


class Row(NamedTuple):
    """The tokens of a record.

    Attributes:
        ids: The tokens.
        mask: Whether the loss counts each.
        branches: For the index at which each branch begins, the tokens that it shares.
        tally: What the run has to report of the record.
    """

    ids: list[int]
    mask: list[bool]
    branches: Mapping[int, int] = {}
    tally: Mapping[str, int] = {}


class _Text(NamedTuple):
    """A prompt with the turns that continue it, the characters that count, and the places at which
    the tokenizer has to start again."""

    text: str
    spans: list[tuple[int, int]]
    cuts: list[int]


class _Encoding(NamedTuple):
    """Tokens, whether each counts, and the character at which each ends."""

    ids: list[int]
    mask: list[bool]
    ends: list[int]


class WrittenChat(NamedTuple):
    """The turns of a chat, and what counts of them.

    Attributes:
        turns: The result of ``write_turns``.
        masked: The places of the answers that do not count.
        counts_from: The place from which the messages between the answers count too, if they do.
        cuts_answers: Whether prompts and answers are tokenized apart.
        num_unasked: The number of answers that have no turn, since they have no prompt.
    """

    turns: Sequence[Turn]
    masked: Collection[int] = ()
    counts_from: int | None = None
    cuts_answers: bool = False
    num_unasked: int = 0

    @property
    def num_rewritten(self) -> int:
        """The number of turns whose prompt has lost a part of the history."""
        return sum(not turn.has_same_history for turn in self.turns)

    def join_turns(self, group_size: int) -> Iterator[_Text]:
        """Yield the texts of the chat, of which each has up to ``group_size`` such turns."""
        true_text = ""
        text = ""
        spans: list[tuple[int, int]] = []
        cuts: list[int] = []
        rewritten = 0
        for turn in self.turns:
            prompt = true_text[: turn.kept] + turn.rest
            true_text = prompt + turn.answer
            if not turn.has_same_history:
                rewritten += 1
            if turn.news is None or rewritten == group_size:
                yield _Text(text, spans, cuts)
                text = prompt
                spans = []
                cuts = []
                rewritten = 0
            else:
                text += turn.news
            if self.counts_from is not None and turn.place > self.counts_from and turn.news:
                spans.append((len(text) - len(turn.news), len(text)))
            if turn.answer and turn.place not in self.masked:
                spans.append((len(text), len(text) + len(turn.answer)))
            if self.cuts_answers:
                cuts.append(len(text))
            text += turn.answer
        yield _Text(text, spans, cuts)


class RowEncoder:
    """Tokenizes written chats.

    Args:
        tokenizer: A fast tokenizer of the transformers library, which has been called without
            truncation. That leaves its backend so.
        get_repeat_cost: Returns the share of a token's cost that the model has again for each
            branch that shares the token. With 1, branches share nothing.
    """

    def __init__(self, tokenizer: Any, get_repeat_cost: Callable[[], float]) -> None:
        self._tokenizer = tokenizer
        self._get_repeat_cost = get_repeat_cost
        # A text that is cut before one of these has the tokens that it has as a whole.
        self._safe_tags = {
            token.content
            for token in tokenizer.added_tokens_decoder.values()
            if (token.special or not token.normalized) and not (token.lstrip or token.single_word)
        }

    def encode(self, chats: Sequence[WrittenChat], context: int | None = None) -> Iterator[Row]:
        """Yield the row of each chat. Turns are grouped until it fits into ``context`` tokens."""
        for start in range(0, len(chats), _BATCH):
            batch = chats[start : start + _BATCH]
            wholes = [[*chat.join_turns(len(chat.turns))] for chat in batch]
            has_branches = any(len(texts) > 1 for texts in wholes)
            firsts = self._tokenize([(texts[0], 0) for texts in wholes], with_ends=has_branches)
            for chat, texts, first in zip(batch, wholes, firsts, strict=True):
                row = self._lay_out(texts, first)
                if chat.num_rewritten:
                    row = self._add_branches(chat, row, context)
                if row.branches and len(row.ids) > (context or math.inf):
                    # The row may be split, and no piece can share tokens of another.
                    row = self._lay_out(texts, first, may_share=False)._replace(tally=row.tally)
                yield row._replace(tally={**row.tally, UNASKED: chat.num_unasked})

    def _add_branches(self, chat: WrittenChat, whole: Row, context: int | None) -> Row:
        """Return the row with the smallest groups that is cheap enough, or else the ``whole``."""
        group_size = 1
        while group_size <= chat.num_rewritten:
            texts = [*chat.join_turns(group_size)]
            row = self._lay_out(texts, self._tokenize([(texts[0], 0)])[0])
            cost = len(row.ids) + self._get_repeat_cost() * sum(row.branches.values())
            if cost <= MAX_COST * len(whole.ids) and len(row.ids) <= (context or math.inf):
                tally = {ADDED: len(row.ids) - len(whole.ids), GROUPED: int(group_size > 1)}
                return row._replace(tally=tally)
            group_size *= 2
        return whole._replace(tally={GROUPED: 1})

    def _lay_out(self, texts: Sequence[_Text], first: _Encoding, may_share: bool = True) -> Row:
        """Return the row of ``texts``, of which the ``first`` has been tokenized."""
        ids = first.ids.copy()
        mask = first.mask.copy()
        branches = {}
        last = first
        for before, text in itertools.pairwise(texts):
            same = common_prefix_length(before.text, text.text)
            begin = self._find_safe_cut(text.text, min([same, *(x for x, _ in text.spans)]))
            kept = bisect.bisect_right(last.ends, begin) if begin else 0
            (rest,) = self._tokenize([(text, begin)])
            # The position before the first token that counts has another target in each text.
            uncounted = rest.mask.index(True) if True in rest.mask else len(rest.mask)
            shared = kept + common_prefix_length(last.ids[kept:], rest.ids[: max(0, uncounted - 1)])
            last = _Encoding(
                last.ids[:kept] + rest.ids, [False] * kept + rest.mask, last.ends[:kept] + rest.ends
            )
            if not may_share or self._get_repeat_cost() == 1:
                shared = 0
            branches[len(ids)] = shared
            ids += last.ids[shared:]
            mask += [False, *last.mask[shared + 1 :]]
        return Row(ids, mask, branches)

    def _find_safe_cut(self, text: str, stop: int) -> int:
        """Return a place shortly before ``stop`` at which a text can be tokenized apart, or 0."""
        tags = TAG.finditer(text, max(0, stop - _TAG_REACH), stop)
        return max((tag.start() for tag in tags if tag[0] in self._safe_tags), default=0)

    def _tokenize(
        self, texts: Sequence[tuple[_Text, int]], with_ends: bool = True
    ) -> list[_Encoding]:
        """Tokenize texts in one call, each from its character on.

        The ends of the tokens take as long again, and only a text before a branch needs them.
        """
        bounds = []
        for text, begin in texts:
            # The two sides of a pair then have their prompt tokenized once.
            prompt_end = self._find_safe_cut(text.text, text.spans[0][0]) if text.spans else 0
            cuts = {cut for cut in (prompt_end, *text.cuts) if cut > begin}
            bounds.append([*itertools.pairwise(sorted({begin, *cuts, len(text.text)}))])
        pieces = {
            text.text[start:stop]: None
            for (text, _), of_text in zip(texts, bounds, strict=True)
            for start, stop in of_text
        }
        # Offsets take a third of the time, and a text that ends with its one answer needs none.
        needs_offsets = with_ends or any(len(text.spans) > 1 for text, _ in texts)
        backend = self._tokenizer.backend_tokenizer
        encode = backend.encode_batch if needs_offsets else backend.encode_batch_fast
        by_piece = dict(zip(pieces, encode([*pieces], add_special_tokens=False), strict=True))
        encodings = []
        for (text, _), of_text in zip(texts, bounds, strict=True):
            whole = _Encoding([], [], [])
            for start, stop in of_text:
                piece = text.text[start:stop]
                encoded = by_piece[piece]
                ids = encoded.ids
                spans = [(a - start, b - start) for a, b in text.spans if a < stop and b > start]
                whole.ids.extend(ids)
                if spans and not needs_offsets:
                    whole.mask.extend(self._mask_answer(piece, ids, *spans))
                else:
                    whole.mask.extend(overlap_mask(len(ids), encoded.token_to_chars, spans))
                if with_ends:
                    whole.ends.extend([start + end for _, end in encoded.offsets])
            encodings.append(whole)
        return encodings

    def _mask_answer(self, text: str, ids: list[int], span: tuple[int, int]) -> list[bool]:
        """Return which of the ``ids`` of a text overlap a span, if possible without offsets."""
        encode = functools.partial(
            self._tokenizer.backend_tokenizer.encode, add_special_tokens=False
        )
        header = encode(text[: max(0, span[0])]).ids
        if span[1] >= len(text) and ids[: len(header)] == header:
            return [False] * len(header) + [True] * (len(ids) - len(header))
        return overlap_mask(len(ids), encode(text).token_to_chars, [span])


def describe_turns(tally: Mapping[str, int]) -> str:
    """Return a line on the sums of some rows' tallies, or "" if there is nothing to say."""
    phrases = []
    if added := tally.get(ADDED):
        phrases.append(
            f"{counted(added, 'token')} added in branches, so that each answer follows the history "
            "that a chat program sends; see --data.turns"
        )
    if grouped := tally.get(GROUPED):
        phrases.append(
            f"turns are grouped in {counted(grouped, 'chat')}, where exact histories would exceed "
            f"the context or {MAX_COST} times the tokens, so some answers see earlier thoughts"
        )
    if unasked := tally.get(UNASKED):
        phrases.append(f"{counted(unasked, 'answer')} without a prompt masked, such as a greeting")
    if whole := tally.get(WHOLE):
        phrases.append(f"the chat template can't write {counted(whole, 'chat')} turn by turn")
    return "; ".join(phrases)

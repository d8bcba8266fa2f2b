"""Turns each preference pair into the tokens of one prompt with two answers."""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

import torch

from thinwire.app.config.config import ConfigError
from thinwire.app.data.conversations import ASSISTANT
from thinwire.app.data.record import Record
from thinwire.app.tasks.pretrained.chats.rows import Row, describe_turns
from thinwire.app.tasks.pretrained.chats.spans import common_prefix_length
from thinwire.app.tasks.pretrained.parts import SplitBuilder, TextSplit
from thinwire.app.tasks.pretrained.places import compress_locations
from thinwire.app.tasks.pretrained.prompts import Prompt, extract_prompt
from thinwire.app.tasks.pretrained.token_lists import (
    Tokens,
    concat_tokens,
    spans_to_texts,
    tokens_from_lists,
    tokens_from_rows,
)
from thinwire.app.tasks.pretrained.tokens import Tokenizer, iter_chunks
from thinwire.utils.console.words import counted

_CHUNK = 32  # pairs; the lists of more would leave the CPU's cache, and keep the collector busy
_REWRITTEN = (
    "in which a part of the prompt counts, since the chat template rewrites it before an answer "
    "(--data.turns each avoids that)"
)


class EncodedPair(NamedTuple):
    """Both sides of a pair as two texts, and their numbers of tokens.

    The first ``prompt_length`` tokens of both are equal, and do not count.
    """

    tokens: Tokens
    sizes: tuple[int, int]
    prompt_length: int
    first_targets: tuple[int, ...]  # the first position that counts, of each side that has one
    counts_prompt: bool = False  # whether some messages of the prompt count all the same

    @classmethod
    def from_rows(cls, chosen: Row, rejected: Row) -> EncodedPair:
        """Return the pair of two rows, in tensors, which take far less memory."""
        rows = chosen, rejected
        firsts = [row.mask.index(True) for row in rows if True in row.mask]
        length = min([common_prefix_length(chosen.ids, rejected.ids), *firsts])
        targets = tuple(row.mask.index(True, 1) for row in rows if True in row.mask[1:])
        sizes = len(chosen.ids), len(rejected.ids)
        return cls(tokens_from_rows(rows), sizes, length, targets)

    def has_answers(self, context: int) -> bool:
        """Return whether both sides have a token that counts among their first ``context``."""
        return len(self.first_targets) == 2 and max(self.first_targets) < context


def encode_pairs(
    pairs: Sequence[Record], tokenizer: Tokenizer, context: int | None = None
) -> Iterator[EncodedPair]:
    """Tokenize pairs in batches. A side has only as many branches as fit into ``context``."""
    for chunk in iter_chunks(pairs, _CHUNK):
        sides = [_pin_sides(pair, tokenizer) for pair in chunk]
        by_turns = [tokenizer.writes_turns and tokenizer.uses_template(x, "all") for x in chunk]
        chats = [side for both in itertools.compress(sides, by_turns) for side in both]
        rows = iter(tokenizer.encode_rows(chats, ASSISTANT, context))
        others = itertools.compress(zip(chunk, sides, strict=True), (not x for x in by_turns))
        wholes = _encode_whole_pairs([*others], tokenizer)
        for is_by_turns in by_turns:
            yield EncodedPair.from_rows(next(rows), next(rows)) if is_by_turns else next(wholes)


def _encode_whole_pairs(
    pairs: Sequence[tuple[Record, Sequence[Record]]], tokenizer: Tokenizer
) -> Iterator[EncodedPair]:
    """Tokenize pairs with their sides as TRL does: all counts from where either side departs from
    the prompt's own tokens."""
    rows = iter(tokenizer.encode_rows([side for _, sides in pairs for side in sides], "all"))
    for pair, sides in pairs:
        prompt = None
        if tokenizer.uses_template(pair, "all"):
            # TRL does not switch thinking off, so it counts an empty thought as answer.
            prompt = tokenizer.encode_default_prompt(
                tokenizer.find_leader(pair), pair.prompt_length
            )
        prompt = prompt or _encode_prompt(sides[0], tokenizer)
        texts = [next(rows).ids for _ in sides]
        length = min(common_prefix_length(prompt, ids) for ids in texts)
        encoded = EncodedPair.from_rows(
            *(Row(ids, [False] * length + [True] * (len(ids) - length)) for ids in texts)
        )
        if length < len(prompt) and pair.prompt_length and tokenizer.uses_template(pair, "all"):
            # It is usual that the texts depart within the generation prompt, behind the messages.
            history = tokenizer.render_chat(sides[0], sides[0].content[: pair.prompt_length])
            history_length = common_prefix_length(prompt, tokenizer.encode_verbatim(history))
            encoded = encoded._replace(counts_prompt=length < history_length)
        yield encoded


def iter_prompts(
    record: Record, tokenizer: Tokenizer, loss: str, asking: Tokenizer | None = None
) -> Iterator[Prompt]:
    """Yield each answer of a record that the loss counts, with its prompt; of a pair, the chosen.

    ``asking`` writes the prompts instead of ``tokenizer``, for a model that is to think otherwise.
    """
    asking = asking or tokenizer
    asked = record
    if record.rejected is not None:
        if not tokenizer.uses_template(record, "all"):
            yield from filter(None, [_extract_plain_prompt(record, tokenizer)])
            return
        asked, _ = _pin_sides(record, asking)
        record, _ = _pin_sides(record, tokenizer)
        loss = ASSISTANT
    for place in tokenizer.list_counted_answers(record, loss):
        yield from filter(None, [extract_prompt(asked, place, asking, loss)])


def _extract_plain_prompt(pair: Record, tokenizer: Tokenizer) -> Prompt | None:
    """Return the prompt of a pair without a chat template, and its chosen answer."""
    chosen, _ = _pin_sides(pair, tokenizer)
    asked = pair.content[: pair.prompt_length]
    text = asked if isinstance(asked, str) else asked[-1]["content"]
    ids = tokenizer.encode_whole(chosen)
    start = common_prefix_length(_encode_prompt(chosen, tokenizer), ids)
    return Prompt(text, ids[:start], ids[start:]) if start else None


def _pin_sides(pair: Record, tokenizer: Tokenizer) -> list[Record]:
    """Return both sides as they are tokenized: texts with EOS, or chats in the same mode."""
    if not isinstance(pair.content, str):
        return tokenizer.pin_sides(pair)
    end = tokenizer.hf.eos_token or ""
    return [dataclasses.replace(x, content=x.content.removesuffix(end) + end) for x in pair.sides]


def _encode_prompt(side: Record, tokenizer: Tokenizer) -> list[int]:
    prompt = side.content[: side.prompt_length]
    if isinstance(prompt, str):
        return tokenizer.encode_plain([prompt])[0]
    if side.exchange and not tokenizer.hf.chat_template:
        tokens = tokenizer.encode_for_lm([side], "assistant")
        assert tokens.loss_mask is not None
        return tokens.ids[~tokens.loss_mask].tolist()
    return tokenizer.encode_prompt(side, side.prompt_length)


@dataclasses.dataclass
class PreferenceBuilder(SplitBuilder):
    """Makes two texts of each pair: the prompt with the chosen answer, and with the rejected one.

    The counts of ``SplitBuilder`` are of pairs, and ``masked`` counts those without answer tokens.

    Attributes:
        num_long_prompts: The number of pairs that were dropped since the prompt fills the context.
        num_equal: The number of pairs whose answers are equal.
        num_cut_equal: The number of pairs whose answers differ only beyond the context.
        num_unprompted: The number of pairs without a prompt, whose column may have been missed.
        num_rewritten: The number of pairs in which a part of the prompt counts.
    """

    num_long_prompts: int = 0
    num_equal: int = 0
    num_cut_equal: int = 0
    num_unprompted: int = 0
    num_rewritten: int = 0
    # The entries hold their records, so that no other record can get the same id.
    _encoded: dict[int, tuple[Record, EncodedPair]] = dataclasses.field(default_factory=dict)

    def _encode(self, pairs: Sequence[Record]) -> list[EncodedPair]:
        """Return the uncut tokens of pairs, which are computed once."""
        new = [pair for pair in pairs if id(pair) not in self._encoded]
        for pair, encoded in zip(new, encode_pairs(new, self.tokenizer, self.context), strict=True):
            self._encoded[id(pair)] = pair, encoded
        return [self._encoded[id(pair)][1] for pair in pairs]

    def drop_long(self, records: Sequence[Record]) -> list[Record]:
        """Return the pairs that can be trained on, and count the others."""
        policy = self.config.data.long_texts
        if policy == "split":
            raise ConfigError("--dpo can't split a pair; set --data.long-texts truncate or drop")
        usable = []
        for record, pair in zip(records, self._encode(records), strict=True):
            if policy == "drop" and max(pair.sizes) > self.context:
                self.dropped += 1
            elif pair.prompt_length >= self.context:
                self.num_long_prompts += 1
            elif not pair.has_answers(self.context):
                self.masked += 1
            else:
                usable.append(record)
        return usable

    def build_split(self, records: Sequence[Record], leads: Mapping[int, int] = {}) -> TextSplit:
        """Tokenize pairs as one split, and cut each side at the end of the context."""
        records = records if self.keeps_all else self.drop_long(records)
        if not records:
            return TextSplit(tokens_from_lists([]))
        self.num_unprompted += sum(not record.prompt_length for record in records)
        parts = []
        prefixes = []
        for pair in self._encode(records):
            tokens = pair.tokens
            if pair.counts_prompt:
                self.num_rewritten += 1
            if max(pair.sizes) > self.context:
                self.num_truncated += 1
                spans = itertools.pairwise(tokens.starts.tolist())
                tokens = spans_to_texts(tokens, [(a, min(b, a + self.context)) for a, b in spans])
            if _are_equal(pair.tokens):
                self.num_equal += 1
            elif tokens is not pair.tokens and _are_equal(tokens):
                self.num_cut_equal += 1
            parts.append(tokens)
            # The last token of a prompt has another target in each text, so it stays in both.
            prefix = max(0, pair.prompt_length - 1)
            if tokens.branches is not None:  # The last chosen branch must have the prefix too.
                prefix = min([prefix, *tokens.branches[tokens.branches >= 0].tolist()])
            prefixes.append(prefix)
        tokens = concat_tokens(parts)
        self.tally = self.tally + tokens.tally
        return TextSplit(tokens, None, compress_locations(records), torch.tensor(prefixes))

    def list_notes(self) -> list[str]:
        """Return a note on the pairs that were cut or left out, or that teach nothing."""
        context = f"{self.context:,} tokens"
        counts = [
            (self.num_truncated, f"with an answer cut at the context of {context}"),
            (self.dropped, f"of more than {context} dropped"),
            (self.num_long_prompts, f"dropped whose prompt fills the context of {context}"),
            (self.masked, "dropped in which an answer has no token that counts"),
            (self.num_equal, "with equal answers, which teach nothing"),
            (self.num_cut_equal, "with answers that the cut makes equal"),
            (self.num_unprompted, "without a prompt (if a column has it, set --data.text COLUMN)"),
            (self.num_rewritten, _REWRITTEN),
        ]
        note = "; ".join(f"{counted(count, 'pair')} {what}" for count, what in counts if count)
        return [*filter(None, [note, describe_turns(self.tally)])]


def _are_equal(sides: Tokens) -> bool:
    return torch.equal(*sides.ids.tensor_split(sides.starts[1:2]))

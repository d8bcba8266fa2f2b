"""Turns preference pairs into tokens, as TRL's ``DPOTrainer`` does."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from thinwire.config.config import ConfigError
from thinwire.data.record import Record
from thinwire.tasks.pretrained.chats.rendering import common_prefix_length
from thinwire.tasks.pretrained.parts import SplitBuilder, TextSplit
from thinwire.tasks.pretrained.places import compress_locations
from thinwire.tasks.pretrained.prompts import Prompt
from thinwire.tasks.pretrained.tokens import Tokenizer, Tokens, tokens_from_lists
from thinwire.utils.console.bar import tracked
from thinwire.utils.console.words import counted


class EncodedPair(NamedTuple):
    """The tokens of both sides of a pair, of which the first ``prompt_length`` are the prompt's."""

    chosen: Tensor
    rejected: Tensor
    prompt_length: int

    @property
    def length(self) -> int:
        """The number of tokens of the longer side."""
        return max(len(self.chosen), len(self.rejected))


def encode_pair(pair: Record, tokenizer: Tokenizer) -> EncodedPair:
    """Tokenize a pair. Its prompt ends where either side departs from the prompt's own tokens."""
    sides = _pin_sides(pair, tokenizer)
    prompt = None
    if tokenizer.uses_template(pair, "all"):
        # TRL does not switch thinking off for such data, so it counts an empty thought as answer.
        prompt = tokenizer.encode_default_prompt(
            _choose_leader(pair, tokenizer), pair.prompt_length
        )
    prompt = prompt or _encode_prompt(sides[0], tokenizer)
    texts = [tokenizer.encode_whole(side) for side in sides]
    prompt_length = min(common_prefix_length(prompt, ids) for ids in texts)
    chosen, rejected = (torch.tensor(ids, dtype=torch.int32) for ids in texts)
    return EncodedPair(chosen, rejected, prompt_length)


def extract_pair_prompt(pair: Record, tokenizer: Tokenizer) -> Prompt | None:
    """Return the prompt of a pair with its chosen answer; None if the prompt has no token."""
    chosen, _ = _pin_sides(pair, tokenizer)
    prompt, ids = _encode_prompt(chosen, tokenizer), tokenizer.encode_whole(chosen)
    start = common_prefix_length(prompt, ids)
    asked = pair.content[: pair.prompt_length]
    text = asked if isinstance(asked, str) else asked[-1]["content"]
    if not tokenizer.uses_template(pair, "all"):
        prompt = ids[:start]
    return Prompt(text, prompt, ids[start:]) if prompt else None


def _choose_leader(pair: Record, tokenizer: Tokenizer) -> Record:
    """Return the side whose mode both are written in: thinking is on if either has a thought."""
    return max(pair.sides, key=lambda side: tokenizer.choose_mode(side).thinks)


def _pin_sides(pair: Record, tokenizer: Tokenizer) -> list[Record]:
    """Return both sides as they are tokenized: texts with EOS, or chats in the same mode."""
    sides = pair.sides
    if isinstance(pair.content, str):
        end = tokenizer.hf.eos_token or ""
        return [dataclasses.replace(x, content=x.content.removesuffix(end) + end) for x in sides]
    first = tokenizer.pin_mode(_choose_leader(pair, tokenizer)).content[0]
    return [dataclasses.replace(side, content=[first, *side.content[1:]]) for side in sides]


def _encode_prompt(side: Record, tokenizer: Tokenizer) -> list[int]:
    prompt = side.content[: side.prompt_length]
    if isinstance(prompt, str):
        return tokenizer.encode_texts([prompt])[0]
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
    """

    num_long_prompts: int = 0
    num_equal: int = 0
    num_cut_equal: int = 0
    num_unprompted: int = 0
    # The entries hold their records, so that no other record can get the same id.
    _encoded: dict[int, tuple[Record, EncodedPair]] = dataclasses.field(default_factory=dict)

    def encode(self, pair: Record) -> EncodedPair:
        """Return the uncut tokens of a pair, which are computed once."""
        if id(pair) not in self._encoded:
            self._encoded[id(pair)] = pair, encode_pair(pair, self.tokenizer)
        return self._encoded[id(pair)][1]

    def drop_long(self, records: Sequence[Record]) -> list[Record]:
        """Return the pairs that can be trained on, and count the others."""
        policy = self.config.data.long_texts
        if policy == "split":
            raise ConfigError("--dpo can't split a pair; set --data.long-texts truncate or drop")
        usable = []
        for record in tracked("tokenizing", records, len(records)):
            pair = self.encode(record)
            if policy == "drop" and pair.length > self.context:
                self.dropped += 1
            elif pair.prompt_length >= self.context:
                self.num_long_prompts += 1
            elif min(len(pair.chosen), len(pair.rejected)) <= max(1, pair.prompt_length):
                self.masked += 1
            else:
                usable.append(record)
        return usable

    def build_split(self, records: Sequence[Record]) -> TextSplit:
        """Tokenize pairs as one split, and cut each side at the end of the context."""
        records = records if self.keeps_all else self.drop_long(records)
        if not records:
            return TextSplit(tokens_from_lists([]))
        self.num_unprompted += sum(not record.prompt_length for record in records)
        texts: list[Tensor] = []
        masks: list[Tensor] = []
        for pair in map(self.encode, records):
            sides = pair.chosen[: self.context], pair.rejected[: self.context]
            if pair.length > self.context:
                self.num_truncated += 1
            if torch.equal(pair.chosen, pair.rejected):
                self.num_equal += 1
            elif torch.equal(*sides):
                self.num_cut_equal += 1
            texts += sides
            masks += [torch.arange(len(ids)) >= pair.prompt_length for ids in sides]
        starts = torch.tensor([0, *map(len, texts)]).cumsum(0)
        tokens = Tokens(torch.cat(texts), starts, torch.cat(masks))
        return TextSplit(tokens, places=compress_locations(records))

    def list_notes(self) -> list[str]:
        """Return a note on the pairs that were cut or left out, or that teach nothing."""
        context = f"{self.context:,} tokens"
        counts = [
            (self.num_truncated, f"with an answer cut at the context of {context}"),
            (self.dropped, f"of more than {context} dropped"),
            (self.num_long_prompts, f"dropped whose prompt fills the context of {context}"),
            (self.masked, "dropped in which an answer has no token"),
            (self.num_equal, "with equal answers, which teach nothing"),
            (self.num_cut_equal, "with answers that the cut makes equal"),
            (self.num_unprompted, "without a prompt (if a column has it, set --data.text COLUMN)"),
        ]
        note = "; ".join(f"{counted(count, 'pair')} {what}" for count, what in counts if count)
        return [note] if note else []

"""Keeps the tokens of a reply within a grammar, with llguidance."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Collection
from typing import Any

import msgspec
import torch
from torch import Tensor

from thinwire.app.config.config import ConfigError
from thinwire.app.tasks.pretrained.chats.grammars import Grammar
from thinwire.utils.console.words import one_line


class Vocabulary:
    """The bytes of each token as a reply has them. Raises ConfigError if they can't be told.

    Args:
        tokenizer: A tokenizer of the transformers library.
        stop_tokens: The tokens that end a reply.
        skipped_tokens: The tokens that add nothing to it.
    """

    def __init__(
        self, tokenizer: Any, stop_tokens: Collection[int], skipped_tokens: Collection[int]
    ) -> None:
        try:
            import llguidance.hf
        except ImportError:
            raise ConfigError("llguidance is missing; type: pip install llguidance") from None
        self.stop_tokens = sorted(stop_tokens)
        try:
            self._reference = llguidance.hf.from_tokenizer(
                tokenizer, eos_token=self.stop_tokens[0], slices=[]
            )
        except (ValueError, IndexError) as error:
            raise ConfigError(f"llguidance can't read the tokenizer: {one_line(error)}") from None
        # llguidance hides tags such as </think> from grammars, so it gets them again as text.
        self.tokens = [self._reference.decode_bytes([k]) for k in range(self._reference.vocab_size)]
        for index, token in tokenizer.added_tokens_decoder.items():
            self.tokens[index] = token.content.encode()
        self.special_token_ids = sorted({*stop_tokens, *skipped_tokens})
        self.eos_token_id = self.stop_tokens[0]
        self.bos_token_id = None
        self.guided = llguidance.LLTokenizer(llguidance.TokenizerWrapper(self))

    def __call__(self, text: bytes) -> list[int]:
        """Return the tokens of a text. llguidance asks for this, and for the attributes."""
        ids: list[int] = self._reference.tokenize_bytes(text)
        return ids

    def check_grammar(self, grammar: Grammar) -> None:
        """Raise ConfigError if llguidance can't follow a grammar, as for a schema's keyword."""
        _start_matcher(self, grammar)

    def make_constraint(self, text: str) -> GrammarConstraint:
        """Return the constraint for the JSON of a ``Grammar``. Raises ValueError."""
        return GrammarConstraint(self, msgspec.convert(json.loads(text), Grammar))


class GrammarConstraint:
    """Follows one reply. If llguidance gives up, as at a limit of its own, the reply ends."""

    def __init__(self, vocabulary: Vocabulary, grammar: Grammar) -> None:
        self._vocabulary = vocabulary
        self._grammar = grammar
        self._matcher = _start_matcher(vocabulary, grammar)
        self._text = bytearray()
        self._forced: list[int] = []

    def mask_logits(self, logits: Tensor) -> Tensor:
        """Return ``logits`` [vocabulary] with -inf for the tokens that may not come next."""
        stop_tokens = self._vocabulary.stop_tokens
        may_stop = self._matcher.is_accepting()
        # A model that is kept from stopping tends to repeat itself, so its text is closed for it.
        if not (self._forced or may_stop) and int(logits.argmax()) in stop_tokens:
            self._forced = self._list_closing_tokens()
        is_allowed = torch.zeros(len(logits), dtype=torch.bool)
        if self._forced:
            is_allowed[self._forced.pop(0)] = True
        else:
            bias = bytearray(self._matcher.compute_logit_bias()[: len(logits)])
            is_allowed[: len(bias)] = torch.frombuffer(bias, dtype=torch.uint8)
            is_allowed[stop_tokens] = may_stop or self._matcher.is_error()
        return logits.masked_fill(~is_allowed, -math.inf)

    def add_token(self, token: int) -> None:
        """Take the token that was sampled."""
        if token not in self._vocabulary.stop_tokens:
            self._matcher.consume_token(token)
            self._text += self._vocabulary.tokens[token]

    def _list_closing_tokens(self) -> list[int]:
        """Return the tokens that end the open thought or string; none if they may not come."""
        grammar = self._grammar
        has_opened = self._text.lstrip().startswith(grammar.thought_opening.encode())
        is_thinking = has_opened and grammar.thought_end.encode() not in self._text
        ids = self._vocabulary(
            (grammar.thought_end if is_thinking else grammar.string_end).encode()
        )
        return ids if self._matcher.validate_tokens(ids) == len(ids) else []


def _start_matcher(vocabulary: Vocabulary, grammar: Grammar) -> Any:
    import llguidance

    limits = llguidance.LLParserLimits(verbose_errors=False)
    matcher = llguidance.LLMatcher(vocabulary.guided, grammar.lark, log_level=0, limits=limits)
    if matcher.is_error():
        # The error begins with a place in the grammar, and may quote that over several lines.
        first, *others = re.sub(r"^at \S+: ", "", matcher.get_error()).splitlines()
        reasons = [line for line in others if line.startswith("error")]
        raise ConfigError(" ".join([first, *reasons]))
    return matcher

"""Chooses the answers of a chat that are trained, and the quickest way that keeps the rule."""

from __future__ import annotations

import functools
import itertools
from collections.abc import Callable, Collection, Sequence
from typing import Any

from thinwire.app.data.conversations import ASSISTANT, USER, Message, is_learned
from thinwire.app.tasks.pretrained.chats.probes import ChatForm
from thinwire.app.tasks.pretrained.chats.rendering import TemplateError
from thinwire.app.tasks.pretrained.chats.rows import RowEncoder, WrittenChat
from thinwire.app.tasks.pretrained.chats.template import ChatTemplate
from thinwire.app.tasks.pretrained.chats.turns import write_turns

_MAX_TRIALS = 1024  # results that are kept


def list_asked(
    template: ChatTemplate, messages: Sequence[Message], counts_from: int | None
) -> tuple[list[int], int]:
    """Return the places of a chat's turns, and the number of answers that have no prompt.

    The arguments are those of ``ChatWriter.write``, and the places those of ``write_turns``.
    """
    places = [at for at, message in enumerate(messages) if is_learned(message)]
    if counts_from is not None:
        later = range(counts_from, len(messages))
        places = [at for at in later if messages[at]["role"] == ASSISTANT]
        if len(messages) - 1 not in places:
            places.append(len(messages))
    # A greeting before the first question may have no prompt, and is then only history.
    question = next((at for at, message in enumerate(messages) if message["role"] == USER), 0)
    asked = [at for at in places if at > question or template.has_prompt(messages[:at])]
    return asked, len(places) - len(asked)


class ChatWriter:
    """Writes chats turn by turn. The arguments are those of ``RowEncoder``."""

    def __init__(self, tokenizer: Any, get_repeat_cost: Callable[[], float]) -> None:
        self._tokenizer = tokenizer
        self.rows = RowEncoder(tokenizer, get_repeat_cost)
        self._cached_trial = functools.lru_cache(_MAX_TRIALS)(self._try_whole)

    def write(
        self,
        template: ChatTemplate,
        messages: Sequence[Message],
        counts_from: int | None = None,
        masked: Collection[int] = (),
    ) -> WrittenChat:
        """Write the answers of a chat that are to be learned. Raises TemplateError.

        Args:
            template: The chat's template.
            messages: The chat in the template's form.
            counts_from: The place from which all messages count, whatever their roles and weights.
                By default, only answers count.
            masked: The places of the answers that do not count even then.
        """
        if not self._tokenizer.is_fast:
            raise TemplateError("the tokenizer does not report the offsets of its tokens")
        asked, num_unasked = list_asked(template, messages, counts_from)
        turns = write_turns(template, messages, asked)
        cuts_answers = template.changes_prompt_tokens
        return WrittenChat(turns, masked, counts_from, cuts_answers, num_unasked)

    def is_right_as_whole(
        self, template: ChatTemplate, messages: Sequence[Message], has_mask: bool
    ) -> bool:
        """Return whether such a chat keeps the rule if it is written at once, which is quicker.

        With ``has_mask``, only its answers count.
        """
        return self._cached_trial(template, ChatForm.of_chat(messages), has_mask)

    def _try_whole(self, template: ChatTemplate, form: ChatForm, has_mask: bool) -> bool:
        probe = form.make_probe()
        try:
            written = self.write(template, probe)
            if has_mask:
                ids, mask = template.tokenize_with_mask(probe)
            else:
                ids = template.tokenize(probe)
                mask = [True] * len(ids)
        except TemplateError:
            return False
        if written.num_rewritten:
            return False
        (row,) = self.rows.encode([written])
        # A template's own marks may begin elsewhere, but must include the end of each answer.
        words = [at for at, token in enumerate(row.ids) if self._tokenizer.decode(token).strip()]
        pairs = itertools.zip_longest(words, words[1:])
        ends = [at for at, after in pairs if row.mask[at] and not (after and row.mask[after])]
        return ids[: len(row.ids)] == row.ids and all(mask[at] for at in ends)

"""Chooses how a language model's data become samples: their loss, their packing and the context.

``finetune`` and ``eval`` share this, so that a file is scored as it would be trained.
"""

from __future__ import annotations

import dataclasses
import functools
import math
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np

from thinwire.app.config.config import Config, ConfigError
from thinwire.app.data.conversations import ASSISTANT, find_completion
from thinwire.app.data.preferences import has_template
from thinwire.app.data.record import Record, RecordList
from thinwire.app.data.records import Records
from thinwire.app.data.stored import StoredRecords
from thinwire.app.tasks.batches import spaced_indices
from thinwire.app.tasks.pretrained import texts
from thinwire.app.tasks.pretrained.chats.rows import ADDED
from thinwire.app.tasks.pretrained.documents import count_samples, splits_texts
from thinwire.app.tasks.pretrained.image_chats.catalog import show_images
from thinwire.app.tasks.pretrained.meta_model import load_hf_config, read_max_positions
from thinwire.app.tasks.pretrained.mix import list_usual_epoch
from thinwire.app.tasks.pretrained.parts import check_truncated_share
from thinwire.app.tasks.pretrained.preferences.tokens import encode_pairs
from thinwire.app.tasks.pretrained.samples import round_to_bucket
from thinwire.app.tasks.pretrained.screening import keep_usable, retry_screened
from thinwire.app.tasks.pretrained.token_lists import Tokens
from thinwire.app.tasks.pretrained.tokens import Tokenizer
from thinwire.utils.console.words import counted

_SAMPLED_TEXTS = 4000  # texts that are tokenized to choose the defaults
#: The same in bytes, for large data. Chats need more, since their lengths decide the context.
_SAMPLED_TEXT_BYTES = 1_000_000
_SAMPLED_CHAT_BYTES = 8_000_000
_LONGEST_TEXTS = 64  # texts that are tokenized beside them
_LONG_TOKENS = 4096  # tokens, beyond which one text in a hundred may be truncated
_PACKED_CONTEXTS = (1024, 512, 256, 128)  # the contexts of packed texts
_IMAGE_CHARACTERS = 2000  # that have about as many tokens as an image
_MIN_PACKS = 200  # samples that packed texts should give at least


class Treatment(NamedTuple):
    """How some data become samples.

    Attributes:
        samples: About how many training samples they give, before any are held out.
        held_out: The same for their validation split; None if they have none.
        line: A description for the user.
        tokens: The tokens of a part of them, unless they are pairs.
        is_large: Whether they are stored on disk, and take minutes to tokenize.
    """

    loss: str
    pack: bool
    context: int
    samples: int
    held_out: int | None
    line: str
    tokens: Tokens | None = None
    is_large: bool = False


def treat_texts(
    config: Config,
    tokenizer: Tokenizer,
    loss: str | None = None,
    pack: bool | None = None,
    scratch: Path | None = None,
) -> Treatment:
    """Return the treatment of texts and chats, with the ``loss`` and ``pack`` that the user gave.

    Raises ConfigError.
    """
    # A table with questions and answers often has a column that joins them, without the template.
    read = functools.partial(_read_with_loss, config, loss or ASSISTANT, scratch)
    splits = read()
    refusal = texts.explain_unused_images(config, splits)
    if refusal and not config.data.is_whole:
        raise ConfigError(refusal)
    treat = functools.partial(_treat_records, config, tokenizer, loss, pack)
    return retry_screened(treat, splits, lambda: read(screening=tokenizer))


def _treat_records(
    config: Config, tokenizer: Tokenizer, loss: str | None, pack: bool | None, splits: Records
) -> Treatment:
    records = list_usual_epoch(splits)
    is_large = isinstance(records, StoredRecords)
    show_images(config, tokenizer, splits.list_image_chats())
    # A run on documents may be validated on chats.
    with_chats = [part for part in splits.parts.values() if not part.are_texts]
    if loss is None:
        loss = _choose_chat_loss(config, tokenizer, with_chats[0]) if with_chats else "all"
    pack = records.are_texts if pack is None else pack
    with_loss = config.replace_data(dataclasses.replace(config.data, loss=loss))

    def encode(some: Sequence[Record], context: int = config.model.context) -> Tokens:
        if is_large:  # Their unusable records are counted only when the run tokenizes all.
            some = keep_usable(with_loss, tokenizer, some) or some
        return tokenizer.encode_for_lm(some, with_loss.data.loss, context or None)

    sample = _sample(records)
    tokens = encode(sample)
    held_out = None if splits.validation is None else len(splits.validation)
    if pack:
        total = len(tokens.ids) * len(records) / len(tokens)
        if is_large and records.are_texts:  # A few of their pieces say little about the mean size.
            sampled = sum(len(record.content.encode()) for record in sample)
            total = len(tokens.ids) * _list_sizes(records).sum() / max(1, sampled)
        context, reason = _choose_packed_context(config, total)
        if chats := _list_unsplit_chats(splits, records.are_texts):
            sizes = encode(chats).starts.diff().numpy()
            context, reason = max((context, reason), _choose_context(config, sizes, 0))
        samples = max(1, round(total / context))
        if splits.validation is not None:
            # The validation texts are taken to have as many tokens for their size as these.
            share = _list_sizes(splits.validation).sum() / max(1, _list_sizes(records).sum())
            held_out = math.ceil(samples * share)
    else:
        context, reason, samples = _fit_unpacked(config, encode, splits)
        if config.data.mix and records.mark_texts().any() and splits_texts(config):
            count = functools.partial(count_samples, tokenizer, context)
            samples = count(list_usual_epoch(_read_with_loss(config, loss, count=count)))
    line = f"{_describe_records(records, loss)}, in a context of {context:,} tokens, {reason}"
    if tokenizer.images is not None:
        line += f"; they show {tokenizer.images.description}"
    if added := tokens.tally[ADDED]:
        total = round(added * len(records) / len(tokens))
        share = added / (len(tokens.ids) - added)
        line += f"; branches for the turns add {counted(total, 'token')}, or {100 * share:.0f} %"
    return Treatment(loss, pack, context, samples, held_out, line, tokens, is_large)


def treat_pairs(config: Config, tokenizer: Tokenizer, splits: Records) -> Treatment:
    """Return the treatment of preference pairs. Raises ConfigError."""
    treat = functools.partial(_treat_pairs, config, tokenizer)
    return retry_screened(treat, splits, lambda: texts.read_records(config, screening=tokenizer))


def _treat_pairs(config: Config, tokenizer: Tokenizer, splits: Records) -> Treatment:
    def measure(pairs: Sequence[Record], context: int | None = None) -> np.ndarray:
        return np.array([max(pair.sizes) for pair in encode_pairs(pairs, tokenizer, context)])

    longest = measure([pair for part in splits.parts.values() for pair in _find_longest(part)])
    sizes = longest
    train = list_usual_epoch(splits)
    # A sample of a large file would hardly find a longer pair, and tells only where to cut.
    if len(train) <= _SAMPLED_TEXTS or longest.max() > _LONG_TOKENS:
        sizes = measure(_sample(train))
    context, reason = _choose_context(config, sizes, int(longest.max()))
    if longest.max() > context:
        _check_truncation(config, _sample(train), measure, context)
    subject = f"{counted(len(train), 'pair')} of a chosen and a rejected answer"
    line = f"{subject}, each with its prompt in a context of {context:,} tokens, {reason}"
    held_out = None if splits.validation is None else len(splits.validation)
    return Treatment(config.data.loss, False, context, len(train), held_out, line)


def _fit_unpacked(
    config: Config, encode: Callable[[Sequence[Record], int], Tokens], splits: Records
) -> tuple[int, str, int]:
    """Return the context for records that are not packed, the reason, and the number of samples.

    Plain texts are split into pieces, so beside chats they have no say in the context.
    """

    def measure(records: Sequence[Record], context: int = config.model.context) -> np.ndarray:
        return encode(records, context).starts.diff().numpy()

    train = list_usual_epoch(splits)
    is_split = splits_texts(config)
    are_split = train.mark_texts() & is_split
    documents = measure(_sample(train, are_split))
    if are_split.all():
        longest = int(measure(_find_longest(splits.train)).max())
        sizes = documents.clip(max=_LONG_TOKENS)
        context, reason = _choose_context(config, sizes, longest, "split")
    else:
        parts = splits.parts.values()
        others = [x for part in parts for x in _find_longest(part, ~(part.mark_texts() & is_split))]
        chats = _sample(train, ~are_split)
        sizes = measure(chats)
        context, reason = _choose_context(config, sizes, int(measure(others).max()))
        if sizes.max() > context:
            _check_truncation(config, chats, measure, context)
    pieces = np.ceil((documents - 1).clip(min=1) / context).mean() if len(documents) else 1
    return context, reason, len(train) + round((pieces - 1) * are_split.sum())


def _choose_context(
    config: Config, sizes: np.ndarray, longest: int, fate: str = "truncated"
) -> tuple[int, str]:
    """Return the context for texts of which some have ``sizes``, and the reason for it."""
    if config.model.context:
        return config.model.context, "as you asked"
    longest = max(int(sizes.max()), longest)
    # This is the length of a text. One between two texts would follow a single outlier.
    cap = max(_LONG_TOKENS, int(np.quantile(sizes, 0.99, method="lower")))
    context = min(round_to_bucket(min(longest, cap)), _find_limit(config))
    reason = f"since the longest has {longest:,}"
    if longest > context:
        reason += f" and is {fate}"
    return context, reason


def _check_truncation(
    config: Config,
    records: Sequence[Record],
    measure: Callable[[Sequence[Record], int], np.ndarray],
    context: int,
) -> None:
    """Refuse a chosen ``context`` that would cut the ends off too many of the ``records``."""
    # A chat has fewer branches once the context is known.
    sizes = measure(records, context)
    check_truncated_share(config, int((sizes > context).sum()), len(sizes), context)


def _list_unsplit_chats(splits: Records, trains_on_texts: bool) -> list[Record]:
    """Return some chats that a packed context must hold, also beside training on texts alone."""
    # A chat with images would be cut instead of split.
    chats = _sample(RecordList(splits.list_image_chats()))
    for part in splits.parts.values():
        if trains_on_texts and not part.are_texts:
            chats += _find_longest(part, ~part.mark_texts())
    return chats


def _choose_packed_context(config: Config, tokens: float) -> tuple[int, str]:
    """Return the context for texts that have so many ``tokens`` in all, and the reason for it."""
    if config.model.context:
        return config.model.context, "as you asked"
    fitting = (n for n in _PACKED_CONTEXTS if tokens >= n * _MIN_PACKS)
    return min(next(fitting, _PACKED_CONTEXTS[-1]), _find_limit(config)), "since texts are packed"


def _find_limit(config: Config) -> int:
    return read_max_positions(load_hf_config(config))


def _choose_chat_loss(
    config: Config, tokenizer: Tokenizer, records: RecordList | StoredRecords
) -> str:
    """Choose ``data.loss`` so that the model is trained on the text that a chat program sends."""
    chats = _sample(records, ~records.mark_texts())
    if not all(chat.exchange for chat in chats):
        return ASSISTANT
    # A run that was told to join questions and answers is scored on such rows as it was trained.
    if not tokenizer.hf.chat_template or config.data.loss == "completion":
        return "completion"
    if all(len(x.content) == 2 and has_template(x.content[0]["content"]) for x in chats):
        return "completion"  # The template would write its tags a second time.
    if not any(message["role"] == ASSISTANT for chat in chats for message in chat.content[:-1]):
        return ASSISTANT
    # Prompts with earlier answers are trained as in TRL, by "completion". But that writes a row of
    # two plain texts without the template, so it must not meet one.
    marked = _read_with_loss(config, "completion").parts.values()
    chats = [chat for part in marked for chat in _sample(part, ~part.mark_texts())]
    return ASSISTANT if any(find_completion(chat.content)[1] for chat in chats) else "completion"


def _read_with_loss(
    config: Config,
    loss: str,
    scratch: Path | None = None,
    count: Callable[[Sequence[Record]], int] = len,
    screening: Tokenizer | None = None,
) -> Records:
    data = dataclasses.replace(config.data, loss=loss)
    return texts.read_records(config.replace_data(data), None, scratch, count, screening)


def _describe_records(records: RecordList | StoredRecords, loss: str) -> str:
    num_texts = int(records.mark_texts().sum())
    chats = counted(len(records) - num_texts, "chat")
    plain = f"{counted(num_texts, 'text')} without a chat template"
    scope = "all tokens" if loss == "all" or num_texts == len(records) else "the answers only"
    if loss == "completion":
        sampled = _sample(records, ~records.mark_texts())
        # As in TRL, a chat that has no separate completion is learned whole.
        if not all(chat.exchange for chat in sampled):
            scope = "all tokens but the prompts of completions"
    if 0 < num_texts < len(records):
        return f"{plain}, split into pieces, and {chats} with the loss on {scope}"
    return f"{plain if num_texts else chats}, with the loss on {scope}"


def _sample(records: Sequence[Record], among: np.ndarray | None = None) -> list[Record]:
    """Return evenly spread records, of all or of those that are true in ``among``."""
    indices = np.arange(len(records)) if among is None else np.flatnonzero(among)
    count = _SAMPLED_TEXTS
    if isinstance(records, StoredRecords) and len(indices):
        budget = _SAMPLED_TEXT_BYTES if records.are_texts else _SAMPLED_CHAT_BYTES
        count = min(count, math.ceil(budget / max(1, records.sizes[indices].mean())))
    return [records[k] for k in indices[spaced_indices(len(indices), count).numpy()]]


def _find_longest(records: Sequence[Record], among: np.ndarray | None = None) -> list[Record]:
    """Return the longest records, of all or of those that are true in ``among``."""
    order = np.argsort(_list_sizes(records))
    if among is not None:
        order = order[among[order]]
    return [records[k] for k in order[-_LONGEST_TEXTS:].tolist()]


def _list_sizes(records: Sequence[Record]) -> np.ndarray:
    if isinstance(records, StoredRecords):
        return records.sizes
    sizes = [max(side.size for side in record.sides) for record in records]
    return np.add(sizes, [_IMAGE_CHARACTERS * len(record.images) for record in records])

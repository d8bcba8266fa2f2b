"""The texts of a run: read, split, and turned into tokens."""

from __future__ import annotations

import collections
import dataclasses
import hashlib
import itertools
import json
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import torch

from thinwire.config.config import CAUSAL, KINDS, SEQ2SEQ, Config, ConfigError
from thinwire.data import labels, large
from thinwire.data.conversations import ASSISTANT, completion, is_pair
from thinwire.data.record import Record, RecordList
from thinwire.data.records import Records
from thinwire.data.rules import switches
from thinwire.data.table import LeftOut
from thinwire.tasks import reading
from thinwire.tasks.base import Data
from thinwire.tasks.batches import evenly_spread
from thinwire.tasks.pretrained.large import LargePart, large_part
from thinwire.tasks.pretrained.mix import held_out, mixed
from thinwire.tasks.pretrained.parts import Maker, Part
from thinwire.tasks.pretrained.prompts import prompt_of
from thinwire.tasks.pretrained.segments import separator_of
from thinwire.tasks.pretrained.tags import ordered
from thinwire.tasks.pretrained.tokens import Tokenizer, Tokens, joined
from thinwire.utils.console.words import counted
from thinwire.utils.errors import DataError

_COMPARED = 501  # chats whose system prompts are compared
_MANY = 10  # from this many on, whole texts are held out; otherwise the end of the joined texts is
_BEGINNING, _SHORT = 16, 256  # tokens of a text that is to be continued, and of a short prompt


@dataclasses.dataclass(frozen=True)
class Texts(Data):
    """The tokenized texts of a run.

    Attributes:
        context: The length of the longest sample.
        classes: The names of the labels.
        cut: The number of texts that were truncated to one sample.
        whole: Whether samples are packed with whole texts.
        separator: The token after which a pair of texts has its second token type.
        prompts: The held-out prompts of ``train.examples``, each as a text and as tokens.
        system: The system prompt that most chats share, or "".
    """

    train: Part | LargePart
    validation: Part
    test: Part | None
    context: int
    pad: int
    classes: tuple[str, ...]
    cut: int
    sha256: str
    source: str
    skipped: Mapping[str, int]
    whole: bool = False
    notes: Sequence[str] = ()
    left_out: Sequence[LeftOut] = ()
    separator: int | None = None
    date: str | None = None
    prompts: Sequence[tuple[str, list[int]]] = ()
    system: str = ""

    @property
    def names(self) -> Sequence[str]:  # type: ignore[override]
        return self.classes

    @property
    def described(self) -> str:
        found = f"{self.source}, {self.train.described}"
        if self.classes:
            found += f", {counted(len(self.classes), 'class')}"
        if self.cut:
            found += f", {counted(self.cut, 'text')} cut at {self.context} tokens"
        return found

    @property
    def facts(self) -> dict[str, Any]:
        return {
            "train_tokens": len(self.train.tokens.ids),
            "validation_tokens": len(self.validation.tokens.ids),
            "test_tokens": 0 if self.test is None else len(self.test.tokens.ids),
            "context": self.context,
            "classes": list(self.classes),
            "cut": self.cut,
        }


def load(
    config: Config,
    limit: int,
    known: Sequence[str] | None,
    words: int | None = None,
    shared: Path | None = None,
    skipped: int | None = None,
    tokenizer: Tokenizer | None = None,
) -> Texts:
    """Read, split and tokenize the texts of a run. Raises ConfigError.

    Args:
        config: The run's settings.
        limit: The longest sequence that the model takes.
        known: The classes of a model that has been trained on them, in order.
        words: The size of the model's vocabulary.
        shared: The argument of ``Task.load``.
        skipped: The attribute of ``Maker``.
        tokenizer: The run's tokenizer, if it has been loaded.
    """
    data, found = config.data, read(config, known, shared)
    maker = maker_of(config, tokenizer or Tokenizer.of(config), found, limit, known)
    maker.skipped, packed, classes, context = skipped, maker.packed, maker.classes, maker.context
    whole = packed and switches(data.rules).packs_whole_chats and not found.train.are_texts
    train, validation = _divided(maker, found, is_by_text=not packed or whole)
    training: Part | LargePart | None = None
    if data.long_texts is None:  # else the tokens of all texts decide which samples there are
        stored = dataclasses.replace(maker, keeps_all=True)
        training = large_part(stored, train, packed and not whole)
    training = training or maker.part(train)
    if validation is None:
        assert isinstance(training, Part)
        training, held = _ended(training, data.held_out, switches(data.rules).keeps_texts_apart)
    else:
        held = maker.part(validation) if validation else Part(joined([]))
    test = None if found.test is None else maker.part(found.test)
    parts = {"train": training, "validate": held, "test": test}
    _check_words(config, parts.values(), words, maker.tokenizer)
    needed = parts | ({"validate": None} if validation is not None and not validation else {})
    if empty := [purpose for purpose, part in needed.items() if part and not part.has_targets]:
        advice = "--model.context" if maker.cut or maker.dropped else "--data.loss"
        within = f" in the first {context:,} tokens of its texts" if maker.cut else ""
        raise ConfigError(
            f"--data.path: {data.path} has nothing to {empty[0]} on: no token that is to be "
            f"predicted{_speakers(config, train)}{within}; give more, or another {advice} or "
            "--data.validation"
        )
    return Texts(
        training,
        held,
        test,
        context,
        maker.tokenizer._pad_among(words),
        (*classes,),
        maker.cut,
        _digest([*parts.values()], context, classes),
        ",".join(data.weights),
        found.skipped,
        whole,
        (
            *_lengths_note(maker),
            *([training.note] if isinstance(training, LargePart) else []),
            *loss_note(config, found),
            *_template_note(config, found, maker.tokenizer),
            *found.notes,
        ),
        left_out(config, found, maker.tokenizer),
        separator_of(maker.tokenizer.own) if is_pair(found.train[0].content) else None,
        maker.tokenizer.date,
        _prompts(config, maker.tokenizer, validation, held),
        _shared_system(found.train),
    )


def _shared_system(records: Sequence[Record]) -> str:
    """Return the system prompt with which more than half of the chats begin, or else ""."""
    places = evenly_spread(len(records), _COMPARED).tolist()
    prompts = collections.Counter[str]()
    for place in places:
        match records[place].content:
            case [{"role": "system", "content": str(prompt)}, *_]:
                prompts[prompt] += 1
    return next((prompt for prompt, count in prompts.items() if 2 * count > len(places)), "")


def _prompts(
    config: Config, tokenizer: Tokenizer, records: Sequence[Record] | None, held: Part
) -> list[tuple[str, list[int]]]:
    """Return held-out chats up to their first answer, or the beginnings of held-out texts.

    Short ones are preferred, since all their logits are computed.
    """
    prompts, count = [], config.train.examples
    beginnings = [] if records or not count else [*held.tokens.ids.tensor_split(count)]
    for record in itertools.islice(records or (), 10 * count):
        if isinstance(record.content, str):
            beginnings.append(tokenizer.continued([record], "all").ids)
        elif (prompt := prompt_of(record, tokenizer, config.data.loss)) is not None:
            prompts.append((prompt.text, prompt.ids))
    starts = (ids[: min(_BEGINNING, len(ids) // 2)].tolist() for ids in beginnings)
    prompts += [(tokenizer.own.decode(ids, skip_special_tokens=True), ids) for ids in starts if ids]
    return sorted(prompts, key=lambda prompt: max(len(prompt[1]), _SHORT))[:count]


def held_out_records(config: Config, data: Texts, split: str) -> Sequence[Record]:
    """Read the records of the split ``val`` or ``test`` again. Raises ConfigError."""
    found = read(config)
    if split == "test":
        return found.test or ()
    maker = maker_of(config, Tokenizer.of(config), found, data.context, None)
    return _divided(maker, found, is_by_text=not maker.packed or data.whole)[1] or ()


def loss_note(config: Config, found: Records) -> list[str]:
    """Return a note if only answers are to be learned, but the data have none."""
    if config.data.loss == "all" or not found.train.are_texts:
        return []
    return [f"--data.loss {config.data.loss} has no effect, since the data are plain texts"]


def _template_note(config: Config, found: Records, tokenizer: Tokenizer) -> list[str]:
    """Return a note if a language model learns questions and answers without a chat template."""
    first = found.train[0]
    if KINDS[config.model.kind] != CAUSAL or not first.exchange:
        return []
    if not tokenizer.own.chat_template:
        why = "since the model has none; ask it the bare question, or set --data.chat-template"
    elif config.data.loss == "completion" and completion(first.content)[1]:
        why = "since --data.loss is completion; for chat programs, set --data.loss assistant"
    else:
        return []
    return [f"no chat template is used, {why}"]


def _lengths_note(maker: Maker) -> list[str]:
    """Return a note on the texts that were split or left out, if there are any."""
    longer = f"of more than {maker.context:,} tokens"
    counts = [
        (maker.split, "text", f"{longer} split into several samples"),
        (maker.dropped, "text", f"{longer} dropped"),
        (maker.unlearned, "text", "in which no token counts for the loss"),
        (maker.masked, "sample", "left out in which no token counts for the loss"),
    ]
    note = ", ".join(f"{counted(count, noun)} {what}" for count, noun, what in counts if count)
    return [note] if note else []


def _check_words(
    config: Config,
    parts: Iterable[Part | LargePart | None],
    words: int | None,
    tokenizer: Tokenizer,
) -> None:
    """Refuse tokens that are outside the model's vocabulary of ``words`` tokens."""
    made = [part.tokens.ids for part in parts if isinstance(part, Part)]
    largest = max((int(ids.max()) for ids in made if len(ids)), default=0)
    if words is not None and largest >= words:
        name = tokenizer.own.convert_ids_to_tokens(largest)
        raise ConfigError(
            f"--model.path: the tokenizer in {config.model.path} has token {largest:,}, but the "
            f"model knows {words:,}, and so has no weights for '{name}'; give the model the "
            "tokenizer that it was trained with"
        )


def read(config: Config, known: Sequence[str] | None = None, shared: Path | None = None) -> Records:
    """Return the records of a run, read by the rules that it began with. Raises ConfigError."""
    data, request = config.data, reading.of_pretrained(config, known)
    try:
        if data.mix:
            packed = KINDS[config.model.kind] == CAUSAL and data.pack
            return mixed(data, lambda path: dataclasses.replace(request, path=path).read(), packed)
        is_in_memory = request.wanted.tagged or request.wanted.pairs
        return request.read() if is_in_memory else large.load(request, shared)
    except DataError as error:
        is_held_out = data.validation_path is not None and data.validation_path in str(error)
        raise ConfigError(f"--data.{'validation' if is_held_out else 'path'}: {error}") from None


def maker_of(
    config: Config, tokenizer: Tokenizer, found: Records, limit: int, known: Sequence[str] | None
) -> Maker:
    """Return what turns these records into tokens; the other arguments are those of ``load``."""
    is_causal = KINDS[config.model.kind] == CAUSAL
    packed = is_causal and config.data.pack
    classes = () if is_causal else _classes(config, found, known)
    return Maker(config, tokenizer, classes, context_of(config, limit, packed), packed)


def left_out(config: Config, found: Records, tokenizer: Tokenizer) -> tuple[LeftOut, ...]:
    """Return all that is left out of the files, also by the model's chat template."""
    if KINDS[config.model.kind] == SEQ2SEQ:
        return found.account(reading.beside_contents)
    return found.account(lambda field: tokenizer.loses(field, config.data.loss))


def _speakers(config: Config, found: Sequence[Record]) -> str:
    """Return a phrase that names the roles in the data if no message is the assistant's."""
    roles = {m["role"] for r in found[:1000] if not isinstance(r.content, str) for m in r.content}
    if config.data.loss == "all" or ASSISTANT in roles or not roles:
        return ""
    return f", since no message has the role {ASSISTANT}, only {', '.join(sorted(roles)[:5])}"


def _classes(config: Config, records: Records, known: Sequence[str] | None) -> tuple[str, ...]:
    """Return the classes in order: numbers by value, and names alphabetically."""
    train, parts = records.train, records.parts.values()
    tags = {str(tag) for part in parts if isinstance(part, RecordList) for tag in part.tag_counts()}
    if tags:
        is_known = bool(config.data.classes) or tags <= {*(known or ())}
        return tuple(known if known and is_known else ordered(tags))
    if known is not None:
        return tuple(known)
    found = labels.ordered(map(str, train.label_counts()))
    if len(found) < 2:
        raise ConfigError(f"{train[0].where}: all texts are of class '{found[0]}'")
    return tuple(found)


def _divided(
    maker: Maker, found: Records, is_by_text: bool
) -> tuple[Sequence[Record], Sequence[Record] | None]:
    """Return the training and validation records; the latter are None for a few joined texts, which
    are split later."""
    data = maker.config.data
    if found.validation is not None or data.validation == 0:
        return found.train, found.validation or ()
    train: Sequence[Record] = found.train
    if data.long_texts == "drop" and not (train := maker.short(train)):  # none of them is held out
        return train, ()
    if len(train) < _MANY and not is_by_text:
        return train, None
    return held_out(train, data.held_out, data.seed)


def _ended(part: Part, fraction: float, apart: bool) -> tuple[Part, Part]:
    """Return the beginning and the end of few texts; unless they stay ``apart``, as one each."""
    ids, counts = part.tokens.ids, part.tokens.counts
    cut = len(ids) - round(fraction * len(ids))

    def span(where: slice) -> Part:
        counted = None if counts is None else counts[where]
        starts = part.tokens.starts[1:-1].tolist() if apart else []
        inner = [at - where.start for at in starts if where.start < at < where.stop]
        return Part(Tokens(ids[where], torch.tensor([0, *inner, len(ids[where])]), counted))

    return span(slice(0, cut)), span(slice(cut, len(ids)))


_PACKED = 1024


def context_of(config: Config, limit: int, packed: bool) -> int:
    """Return the maximum number of tokens in a sample."""
    asked = config.model.context
    if asked > limit:
        raise ConfigError(
            f"model.context is {asked}, but {config.model.path} takes at most {limit} tokens; "
            "lower it"
        )
    return asked or (min(limit, _PACKED) if packed else limit)


def _digest(parts: Sequence[Part | LargePart | None], context: int, classes: Sequence[str]) -> str:
    digest = hashlib.sha256(json.dumps([context, *classes]).encode())
    for part in parts:
        if part is None:
            digest.update(b"none")
            continue
        if isinstance(part, LargePart):
            digest.update(part.records.sha256.encode())
            continue
        found = [part.tokens.ids, part.tokens.starts, part.tokens.counts, part.labels]
        found += [] if part.tokens.targets is None else [part.tokens.targets]
        for tensor in found:
            digest.update(b"-" if tensor is None else tensor.numpy().tobytes())
    return digest.hexdigest()

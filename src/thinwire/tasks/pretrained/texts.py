"""The texts of a run: read, split, and turned into tokens."""

from __future__ import annotations

import collections
import dataclasses
import functools
import hashlib
import itertools
import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import torch

from thinwire.config import held_out
from thinwire.config.config import CAUSAL, KINDS, SEQ2SEQ, Config, ConfigError
from thinwire.data import labels, large, leaks
from thinwire.data.conversations import ASSISTANT, is_pair
from thinwire.data.record import Record, RecordList
from thinwire.data.records import Records
from thinwire.data.rules import switches
from thinwire.data.table import LeftOut
from thinwire.models.images.table import FIRST_ID
from thinwire.tasks import reading
from thinwire.tasks.base import NO_LIMIT, Data, sample_limits
from thinwire.tasks.batches import spaced_indices
from thinwire.tasks.pretrained.chats.checks import (
    choose_asking,
    list_dropped_calls,
    list_dropped_thoughts,
    list_unreasoned,
)
from thinwire.tasks.pretrained.documents import count_samples, hold_out_ends, splits_texts
from thinwire.tasks.pretrained.image_chats.catalog import show_images
from thinwire.tasks.pretrained.image_chats.image_set import ImageSet
from thinwire.tasks.pretrained.large import StoredSplit, make_stored_split
from thinwire.tasks.pretrained.mix import mix_datasets, split_validation
from thinwire.tasks.pretrained.parts import SplitBuilder, TextSplit
from thinwire.tasks.pretrained.preferences.tokens import PreferenceBuilder, extract_pair_prompt
from thinwire.tasks.pretrained.prompts import Prompt, extract_prompt
from thinwire.tasks.pretrained.segments import find_separator
from thinwire.tasks.pretrained.shares import describe_shares
from thinwire.tasks.pretrained.tags import sort_tags
from thinwire.tasks.pretrained.token_lists import Tokens, tokens_from_lists
from thinwire.tasks.pretrained.tokens import Tokenizer
from thinwire.utils.console.words import counted
from thinwire.utils.errors import DataError

_NUM_PROBES = 501  # chats whose system prompts are compared
#: From this many on, whole texts are held out; otherwise the end of the joined texts is.
_MIN_TEXTS = 10
_BEGINNING, _SHORT = 16, 256  # tokens of a text that is to be continued, and of a short prompt
_CONTINUATION = 48  # tokens of such a text that are shown as expected
_ENOUGH = 4000  # characters that have the tokens for both


@dataclasses.dataclass(frozen=True)
class Texts(Data):
    """The tokenized texts of a run.

    Attributes:
        context: The length of the longest sample.
        classes: The names of the labels.
        cut: The number of texts that were truncated to one sample.
        whole: Whether samples are packed with whole texts.
        separator: The token after which a pair of texts has its second token type.
        prompts: The prompts of ``train.examples``, each as a text and as tokens.
        expected: For each of them the tokens of the data's answer, and whether it is trained on.
        system: The system prompt that most chats share, or "".
        arguments: The chat template's arguments for most chats; None if no chat is trained.
        has_pairs: Whether every two texts are the sides of a preference pair.
    """

    train: TextSplit | StoredSplit
    validation: TextSplit
    test: TextSplit | None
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
    expected: Sequence[tuple[list[int], bool]] = ()
    system: str = ""
    thinking: str | None = None
    arguments: Mapping[str, Any] | None = None
    has_pairs: bool = False
    records: Mapping[str, int] | None = None
    held_out: str = ""
    images: ImageSet | None = None

    def list_images(self, is_trained: bool) -> list[int]:
        if self.images is None:
            return []
        splits = [self.validation, self.test, self.train if is_trained else None]
        parts = [split.tokens.ids for split in splits if split is not None]
        parts += [torch.tensor(ids) for _, ids in self.prompts if is_trained]
        numbers: set[int] = set()
        for ids in (chunk for part in parts for chunk in part.split(1 << 16)):
            numbers.update(self.images.table.locate(ids[ids >= FIRST_ID])[0].unique().tolist())
        return sorted(numbers)

    @property
    def class_names(self) -> Sequence[str]:  # type: ignore[override]
        return self.classes

    @property
    def description(self) -> str:
        text = f"{self.source}, {self.train.description}"
        if self.has_pairs:
            pairs = counted(len(self.train.tokens) // 2, "pair")
            text = f"{self.source}, {pairs} with {len(self.train.tokens.ids):,} tokens"
        if self.images is not None:
            text += f", {self.images.description}"
        if self.classes:
            text += f", {counted(len(self.classes), 'class')}"
        if self.cut and not self.has_pairs:  # A note counts the pairs that are cut.
            text += f", {counted(self.cut, 'text')} cut at {self.context} tokens"
        return text

    @property
    def statistics(self) -> dict[str, Any]:
        table = None if self.images is None else self.images.table
        return {
            **({"images": len(table), "image_tokens": table.num_tokens} if table else {}),
            "train_tokens": len(self.train.tokens.ids),
            "validation_tokens": len(self.validation.tokens.ids),
            "test_tokens": 0 if self.test is None else len(self.test.tokens.ids),
            "context": self.context,
            "classes": list(self.classes),
            "cut": self.cut,
        }


def load_texts(
    config: Config,
    limit: int,
    model_classes: Sequence[str] | None,
    vocab_size: int | None = None,
    cache_dir: Path | None = None,
    pad_id: int | None = None,
    tokenizer: Tokenizer | None = None,
    dataset: Records | None = None,
) -> Texts:
    """Read, split and tokenize the texts of a run. Raises ConfigError.

    Args:
        config: The run's settings.
        limit: The longest sequence that the model takes.
        model_classes: The classes of a model that has been trained on them, in order.
        vocab_size: The size of the model's vocabulary.
        cache_dir: The argument of ``Task.load_data``.
        pad_id: The attribute of ``SplitBuilder``.
        tokenizer: The run's tokenizer, if it has been loaded.
        dataset: The run's records, if they have been read.
    """
    data = config.data
    tokenizer = tokenizer or Tokenizer.from_config(config)
    count = make_sample_counter(config, tokenizer, resolve_context(config, limit, data.pack))
    dataset = dataset or read_records(config, model_classes, cache_dir, count)
    show_images(config, tokenizer, dataset.list_image_chats())
    images = tokenizer.images
    asking = choose_asking(config, dataset.train, tokenizer)
    builder = make_builder(config, tokenizer, dataset, limit, model_classes)
    builder.pad_id = pad_id
    packed, classes, context = builder.packed, builder.classes, builder.context
    whole = packed and switches(data.rules).packs_whole_chats and not dataset.train.are_texts
    train, validation = _split_records(builder, dataset, is_by_text=not packed or whole)
    leaked: list[LeftOut] = []
    if dataset.validation is None and validation and switches(data.rules).finds_leaked_chats:
        train = RecordList(train)
        leaked = leaks.remove_held_out(train, [RecordList(validation)], data.rules) or []
    training: TextSplit | StoredSplit | None = None
    # In the other cases, the tokens of all texts decide which samples there are.
    if data.long_texts is None and not config.train.dpo:
        stored = dataclasses.replace(builder, keeps_all=True)
        training = make_stored_split(stored, train, packed and not whole)
    training = training or builder.build_split(train)
    if validation is None:
        assert isinstance(training, TextSplit)
        separate = switches(data.rules).keeps_texts_apart
        training, val_split = _hold_out_tail(training, data.held_out, separate, tokenizer.bos_id)
    elif validation is train:  # All are only scored, and have been counted already.
        val_split = dataclasses.replace(builder).build_split(validation)
    elif validation:
        val_split = builder.build_split(validation)
    else:
        val_split = TextSplit(tokens_from_lists([]))
    test = None if dataset.test is None else builder.build_split(dataset.test)
    splits = {"train": training, "validate": val_split, "test": test}
    _check_vocab(config, splits.values(), vocab_size, tokenizer)
    needed = splits | ({"validate": None} if validation is not None and not validation else {})
    if empty := [purpose for purpose, split in needed.items() if split and not split.has_targets]:
        raise _explain_empty(builder, empty[0], train)
    examples = _pick_examples(
        config, tokenizer, train, validation, val_split, asking.arguments or {}
    )
    return Texts(
        training,
        val_split,
        test,
        context,
        tokenizer.choose_pad_token(vocab_size),
        (*classes,),
        builder.num_truncated,
        _hash_splits([*splits.values()], context, classes, images),
        ",".join(data.weights),
        dataset.skipped,
        whole,
        (
            *asking.notes,
            *(images.list_notes(data.max_pixels) if images else []),
            *(
                describe_shares(training, data.is_whole)
                if KINDS[config.model.kind] == CAUSAL
                else []
            ),
            *builder.list_notes(),
            *([training.note] if isinstance(training, StoredSplit) else []),
            *loss_notes(config, dataset),
            *template_notes(config, dataset, tokenizer),
            *dataset.notes,
        ),
        (*list_left_out(config, dataset, tokenizer), *leaked),
        find_separator(tokenizer.hf) if is_pair(dataset.train[0].content) else None,
        tokenizer.date,
        [(prompt.text, prompt.ids) for prompt, _ in examples],
        [(prompt.answer, is_trained) for prompt, is_trained in examples],
        common_system_prompt(dataset.train),
        asking.thinking,
        asking.arguments,
        config.train.dpo,
        _count_records(config, dataset, len(validation or ())),
        "" if data.is_whole else held_out.serialize_records(validation or ()),
        images,
    )


def _count_records(config: Config, dataset: Records, num_held_out: int) -> dict[str, int]:
    """Return the value of ``Data.records``."""
    noun = "texts" if dataset.train.are_texts else "chats"
    total = len(dataset.train) + len(dataset.validation or ())
    return {"pairs" if config.train.dpo else noun: total, "held_out": num_held_out}


def _explain_empty(builder: SplitBuilder, purpose: str, train: Sequence[Record]) -> ConfigError:
    """Return the error for a split that has nothing to train, validate or test on."""
    config = builder.config
    path = config.data.path
    if config.train.dpo:
        advice = "" if builder.masked else ", or a larger --model.context"
        reasons = "; ".join(builder.list_notes())
        return ConfigError(
            f"--data.path: {path} has no pair to {purpose} on: {reasons}; give more{advice}"
        )
    advice = "--model.context" if builder.num_truncated or builder.dropped else "--data.loss"
    within = ""
    if builder.num_truncated:
        within = f" in the first {builder.context:,} tokens of its texts"
    return ConfigError(
        f"--data.path: {path} has nothing to {purpose} on: no token that is to be "
        f"predicted{_missing_assistant_hint(config, train)}{within}; give more, or another "
        f"{advice} or --data.validation"
    )


def common_system_prompt(records: Sequence[Record]) -> str:
    """Return the system prompt with which more than half of the chats begin, or else ""."""
    indices = spaced_indices(len(records), _NUM_PROBES).tolist()
    prompts = collections.Counter[str]()
    for index in indices:
        match records[index].content:
            case [{"role": "system", "content": str(prompt)}, *_]:
                prompts[prompt] += 1
    return next((prompt for prompt, count in prompts.items() if 2 * count > len(indices)), "")


def _pick_examples(
    config: Config,
    tokenizer: Tokenizer,
    train: Sequence[Record],
    validation: Sequence[Record] | None,
    val_split: TextSplit,
    defaults: Mapping[str, Any],
) -> list[tuple[Prompt, bool]]:
    """Return the prompts of ``train.examples``, each with whether it is trained on.

    They are held out, except for the last of several, and for those that would be missing.
    """
    count = config.train.examples
    if not count:
        return []
    held = _list_prompts(config, tokenizer, validation or (), defaults)
    if validation is None:  # The end of the joined texts is held out.
        held = _cut_beginnings(tokenizer, val_split.tokens.ids.tensor_split(count))
    max_train, _ = sample_limits(config)
    if max_train:
        train = [train[index] for index in spaced_indices(len(train), max_train).tolist()]
    trained = _list_prompts(config, tokenizer, train, defaults)
    first = max(1, count - 1)
    examples: dict[str, tuple[Prompt, bool]] = {}
    for prompts, is_trained, limit in (
        (held, False, first),
        (trained, True, count),
        (held, False, count),
    ):
        for prompt in prompts:
            if len(examples) < limit:
                examples.setdefault(prompt.text, (prompt, is_trained))
    return [*examples.values()]


def _list_prompts(
    config: Config, tokenizer: Tokenizer, records: Sequence[Record], defaults: Mapping[str, Any]
) -> list[Prompt]:
    """Return some chats up to their first answer, or the beginnings of some texts.

    Short ones come first, since all their logits are computed. Chats that have the template's
    ``defaults`` are preferred, since a chat program asks with these.
    """
    count = config.train.examples
    candidates = [*itertools.islice(records, 10 * count)]
    usual = [
        r for r in candidates if not defaults or tokenizer.choose_mode(r).arguments == defaults
    ]
    prompts: list[Prompt] = []
    for record in usual if len(usual) >= count else candidates:
        if record.rejected is not None:
            prompts += filter(None, [extract_pair_prompt(record, tokenizer)])
        elif isinstance(record.content, str):
            start = dataclasses.replace(record, content=record.content[:_ENOUGH])
            prompts += _cut_beginnings(tokenizer, [tokenizer.encode_for_lm([start], "all").ids])
        elif (prompt := extract_prompt(record, tokenizer, config.data.loss)) is not None:
            prompts.append(prompt)
    return sorted(prompts, key=lambda prompt: max(len(prompt.ids), _SHORT))


def _cut_beginnings(tokenizer: Tokenizer, texts: Iterable[torch.Tensor]) -> list[Prompt]:
    """Return the beginning of each text as a prompt, whose answer is the continuation."""
    prompts = []
    for ids in texts:
        cut = min(_BEGINNING, len(ids) // 2)
        if cut:
            text = tokenizer.hf.decode(ids[:cut].tolist(), skip_special_tokens=True)
            prompts.append(
                Prompt(str(text), ids[:cut].tolist(), ids[cut:][:_CONTINUATION].tolist())
            )
    return prompts


def read_eval_records(
    config: Config, data: Texts, split: str, asker: Tokenizer
) -> Sequence[Record]:
    """Read the records of the split ``val`` or ``test`` again, for a tokenizer that asks with them.

    Raises ConfigError.
    """
    dataset = read_records(config)
    tokenizer = Tokenizer.from_config(config)
    if data.images is not None:
        for one in (tokenizer, asker):  # The base's tokenizer splits the data; the run's asks.
            show_images(config, one, dataset.list_image_chats())
        if asker.images != data.images:  # The stages know the images by their numbers.
            raise ConfigError(f"the images of {data.source} have changed while they were scored")
    if split == "test":
        return dataset.test or ()
    builder = make_builder(config, tokenizer, dataset, data.context, None)
    return _split_records(builder, dataset, is_by_text=not builder.packed or data.whole)[1] or ()


def loss_notes(config: Config, dataset: Records) -> list[str]:
    """Return a note if only answers are to be learned, but the data have none."""
    if config.data.loss == "all" or not all(part.are_texts for part in dataset.parts.values()):
        return []
    return [f"--data.loss {config.data.loss} has no effect, since the data are plain texts"]


def template_notes(config: Config, dataset: Records, tokenizer: Tokenizer) -> list[str]:
    """Return a note if a language model learns questions and answers without a chat template."""
    first = dataset.train[0]
    if KINDS[config.model.kind] != CAUSAL or not first.exchange:
        return []
    if not tokenizer.hf.chat_template:
        reason = "since the model has none; ask it the bare question, or set --data.chat-template"
    elif not tokenizer.uses_template(first, config.data.loss):
        reason = "since --data.loss is completion; for chat programs, set --data.loss assistant"
    else:
        return []
    return [f"no chat template is used, {reason}"]


def _check_vocab(
    config: Config,
    splits: Iterable[TextSplit | StoredSplit | None],
    vocab_size: int | None,
    tokenizer: Tokenizer,
) -> None:
    """Refuse tokens that are outside the model's vocabulary of ``vocab_size`` tokens."""
    token_ids = [split.tokens.ids for split in splits if isinstance(split, TextSplit)]
    if tokenizer.images is not None:
        token_ids = [ids[ids < FIRST_ID] for ids in token_ids]
    largest = max((int(ids.max()) for ids in token_ids if len(ids)), default=0)
    if vocab_size is not None and largest >= vocab_size:
        name = tokenizer.hf.convert_ids_to_tokens(largest)
        raise ConfigError(
            f"--model.path: the tokenizer in {config.model.path} has token {largest:,}, but the "
            f"model knows {vocab_size:,}, and so has no weights for '{name}'; give the model the "
            "tokenizer that it was trained with"
        )


def make_sample_counter(
    config: Config, tokenizer: Tokenizer, context: int
) -> Callable[[Sequence[Record]], int]:
    """Return the function that counts the samples of records, by which a mix weighs them."""
    if config.data.pack or not splits_texts(config):
        return len
    return functools.partial(count_samples, tokenizer, context)


def read_records(
    config: Config,
    model_classes: Sequence[str] | None = None,
    cache_dir: Path | None = None,
    count: Callable[[Sequence[Record]], int] = len,
) -> Records:
    """Return the records of a run, read by the rules that it began with. Raises ConfigError.

    ``count`` is the result of ``make_sample_counter``; only the training records depend on it.
    """
    data, request = config.data, reading.make_hf_data_request(config, model_classes)
    if Path(request.path).name == held_out.HELD_OUT:
        records, _ = held_out.read_records(Path(request.path))
        return Records(records, records)
    try:
        if data.mix:
            splits = (KINDS[config.model.kind] == CAUSAL and data.pack) or splits_texts(config)
            return mix_datasets(
                data, lambda path: dataclasses.replace(request, path=path).read(), splits, count
            )
        is_in_memory = request.wanted.tagged or request.wanted.pairs or config.train.dpo
        dataset = request.read() if is_in_memory else large.load(request, cache_dir)
        if data.is_whole and dataset.validation is None:
            return dataclasses.replace(dataset, validation=dataset.train)
        return dataset
    except DataError as error:
        is_held_out = data.validation_path is not None and data.validation_path in str(error)
        raise ConfigError(f"--data.{'validation' if is_held_out else 'path'}: {error}") from None


def make_builder(
    config: Config,
    tokenizer: Tokenizer,
    dataset: Records,
    limit: int,
    model_classes: Sequence[str] | None,
) -> SplitBuilder:
    """Return the builder that tokenizes ``dataset``; the arguments are as in ``load_texts``."""
    if config.train.dpo:
        context = resolve_context(config, limit, packed=False)
        return PreferenceBuilder(config, tokenizer, (), context, packed=False)
    is_causal = KINDS[config.model.kind] == CAUSAL
    packed = is_causal and config.data.pack
    classes = () if is_causal else _resolve_classes(config, dataset, model_classes)
    return SplitBuilder(config, tokenizer, classes, resolve_context(config, limit, packed), packed)


def list_left_out(config: Config, dataset: Records, tokenizer: Tokenizer) -> tuple[LeftOut, ...]:
    """Return all that is left out of the files, also by the model's chat template."""
    if KINDS[config.model.kind] == SEQ2SEQ:
        return dataset.account(reading.why_field_unused)
    loss = ASSISTANT if config.train.dpo and tokenizer.writes_turns else config.data.loss
    left_out = dataset.account(lambda field: tokenizer.explain_unused(field, loss))
    calls = list_dropped_calls(dataset.train, tokenizer)
    if KINDS[config.model.kind] != CAUSAL:
        return (*left_out, *calls)
    if tokenizer.writes_turns:
        return (*left_out, *calls, *list_unreasoned(dataset.train, tokenizer))
    return (*left_out, *calls, *list_dropped_thoughts(dataset.train, tokenizer, loss))


def _missing_assistant_hint(config: Config, records: Sequence[Record]) -> str:
    """Return a phrase that names the roles in the data if no message is the assistant's."""
    roles = {m["role"] for r in records[:1000] if not isinstance(r.content, str) for m in r.content}
    if config.data.loss == "all" or ASSISTANT in roles or not roles:
        return ""
    return f", since no message has the role {ASSISTANT}, only {', '.join(sorted(roles)[:5])}"


def _resolve_classes(
    config: Config, records: Records, model_classes: Sequence[str] | None
) -> tuple[str, ...]:
    """Return the classes in order: numbers by value, and names alphabetically."""
    train, splits = records.train, records.parts.values()
    in_memory = [split for split in splits if isinstance(split, RecordList)]
    tags = {str(tag) for split in in_memory for tag in split.count_tags()}
    if tags:
        is_known = bool(config.data.classes) or tags <= {*(model_classes or ())}
        return tuple(model_classes if model_classes and is_known else sort_tags(tags))
    if model_classes is not None:
        return tuple(model_classes)
    names = labels.sort_names(map(str, train.count_labels()))
    if len(names) < 2:
        raise ConfigError(f"{train[0].where}: all texts are of class '{names[0]}'")
    return tuple(names)


def _split_records(
    builder: SplitBuilder, dataset: Records, is_by_text: bool
) -> tuple[Sequence[Record], Sequence[Record] | None]:
    """Return the training and validation records; the latter are None for a few joined texts, which
    are split later."""
    data = builder.config.data
    if dataset.validation is not None or data.validation == 0:
        return dataset.train, dataset.validation or ()
    train: Sequence[Record] = dataset.train
    if data.long_texts == "drop" or builder.config.train.dpo:
        train = builder.drop_long(train)  # so that no text is held out that is then left out
        if not train:
            return train, ()
    if builder.config.train.dpo and len(train) == 1:
        dropped = "".join(f" ({note})" for note in builder.list_notes())
        raise ConfigError(
            f"--data.path: {data.path} has only one pair to train on{dropped}; give more, so that "
            "some can be kept for validation, or set --data.validation 0"
        )
    is_causal = KINDS[builder.config.model.kind] == CAUSAL and not builder.config.train.dpo
    is_alone = len(train) == 1 and not is_by_text
    if is_causal and switches(data.rules).splits_documents and not is_alone:
        heads, tails, others = hold_out_ends(train, data.held_out)
        if heads and len(others) >= _MIN_TEXTS:
            others, whole_texts = split_validation(others, data.held_out, data.seed)
            tails += whole_texts
        if tails:
            return [*heads, *others], tails
    if len(train) < _MIN_TEXTS and not is_by_text:
        return train, None
    return split_validation(train, data.held_out, data.seed)


def _hold_out_tail(
    split: TextSplit, fraction: float, separate: bool, bos: int | None
) -> tuple[TextSplit, TextSplit]:
    """Split off the last ``fraction`` of the tokens for validation, and return both splits.

    Each split is a single text, unless ``separate`` keeps the boundaries between texts. The tail
    begins with ``bos``, if that is given.
    """
    ids, mask = split.tokens.ids, split.tokens.loss_mask
    cut = len(ids) - round(fraction * len(ids))
    starts = split.tokens.starts[1:-1].tolist() if separate else []
    if bos is not None and cut < len(ids) and cut not in starts:
        ids = torch.cat([ids[:cut], ids.new_tensor([bos]), ids[cut:]])
        mask = None if mask is None else torch.cat([mask[: cut + 1], mask[cut:]])
        starts = [at + 1 if at > cut else at for at in starts]

    def slice_split(span: slice) -> TextSplit:
        counted = None if mask is None else mask[span]
        inner = [at - span.start for at in starts if span.start < at < span.stop]
        return TextSplit(Tokens(ids[span], torch.tensor([0, *inner, len(ids[span])]), counted))

    head = dataclasses.replace(
        slice_split(slice(0, cut)), places=split.places if separate else None
    )
    return head, slice_split(slice(cut, len(ids)))


_PACKED_CONTEXT = 1024
_UNLIMITED_CONTEXT = 8192  # The stages are declared with this length, so it has to be finite.


def resolve_context(config: Config, limit: int, packed: bool) -> int:
    """Return the maximum number of tokens in a sample."""
    asked = config.model.context
    if asked > limit:
        raise ConfigError(
            f"model.context is {asked}, but {config.model.path} takes at most {limit} tokens; "
            "lower it"
        )
    if config.data.is_whole and not packed:  # The run's context was chosen for its own texts.
        return min(limit, max(asked, _UNLIMITED_CONTEXT))
    if limit == NO_LIMIT and switches(config.data.rules).bounds_unlimited_context:
        limit = _UNLIMITED_CONTEXT
    return asked or (min(limit, _PACKED_CONTEXT) if packed else limit)


def _hash_splits(
    splits: Sequence[TextSplit | StoredSplit | None],
    context: int,
    classes: Sequence[str],
    images: ImageSet | None = None,
) -> str:
    digest = hashlib.sha256(json.dumps([context, *classes]).encode())
    if images is not None:  # The ids say nothing of an image's content.
        digest.update(json.dumps([images.options, *images.numbers]).encode())
    for split in splits:
        if split is None:
            digest.update(b"none")
            continue
        if isinstance(split, StoredSplit):
            digest.update(split.records.sha256.encode())
            continue
        tensors = [split.tokens.ids, split.tokens.starts, split.tokens.loss_mask, split.labels]
        tensors += [x for x in (split.tokens.targets, split.tokens.branches) if x is not None]
        for tensor in tensors:
            digest.update(b"-" if tensor is None else tensor.numpy().tobytes())
    return digest.hexdigest()

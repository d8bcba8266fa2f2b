"""The texts of a run: read, split, and turned into tokens."""

from __future__ import annotations

import collections
import dataclasses
import functools
import hashlib
import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch

from thinwire.app.config.config import CAUSAL, KINDS, SEQ2SEQ, Config, ConfigError
from thinwire.app.data import labels, large, leaks
from thinwire.app.data.column_names import PROMPTS, fold_name
from thinwire.app.data.conversations import ASSISTANT, is_pair
from thinwire.app.data.record import Record, RecordList
from thinwire.app.data.records import Records
from thinwire.app.data.rows import Field
from thinwire.app.data.table import LeftOut, count_causes
from thinwire.app.runs import held_out
from thinwire.app.tasks import reading
from thinwire.app.tasks.base import NO_LIMIT, Data
from thinwire.app.tasks.batches import spaced_indices
from thinwire.app.tasks.image_set import ImageSet
from thinwire.app.tasks.pretrained.chats.checks import (
    choose_asking,
    list_dropped_texts,
    list_dropped_thoughts,
    list_unreasoned,
)
from thinwire.app.tasks.pretrained.documents import count_samples, splits_texts
from thinwire.app.tasks.pretrained.earlier_runs import EarlierRuns
from thinwire.app.tasks.pretrained.example_prompts import Example, pick_examples
from thinwire.app.tasks.pretrained.hf_tokenizer import choose_pad_token
from thinwire.app.tasks.pretrained.image_chats.catalog import lend_images, show_images
from thinwire.app.tasks.pretrained.meta_model import has_vision_tower, load_hf_config
from thinwire.app.tasks.pretrained.mix import list_usual_epoch, mix_datasets
from thinwire.app.tasks.pretrained.parts import SplitBuilder, TextSplit
from thinwire.app.tasks.pretrained.preferences.tokens import PreferenceBuilder
from thinwire.app.tasks.pretrained.screening import (
    add_faults,
    keep_usable,
    retry_screened,
    screen_dataset,
    select_inspected,
)
from thinwire.app.tasks.pretrained.segments import find_separator
from thinwire.app.tasks.pretrained.shares import count_targets_by_file, describe_shares
from thinwire.app.tasks.pretrained.tags import sort_tags
from thinwire.app.tasks.pretrained.token_lists import tokens_from_lists
from thinwire.app.tasks.pretrained.tokens import Tokenizer
from thinwire.app.tasks.pretrained.training_split import build_training_split
from thinwire.app.tasks.pretrained.validation import (
    describe_trained_images,
    drop_trained,
    hold_out_tail,
    list_images,
    pin_held_out,
    split_records,
)
from thinwire.models.images.table import FIRST_ID
from thinwire.utils.console.errors import blame
from thinwire.utils.console.words import counted
from thinwire.utils.errors import DataError

_NUM_PROBES = 501  # chats whose system prompts are compared


@dataclasses.dataclass(frozen=True, kw_only=True)
class Texts(Data):
    """The tokenized texts of a run.

    ``Data`` describes the attributes that are not listed here, and ``sample_file`` stores them.

    Attributes:
        context: The length of the longest sample.
        pad: The padding token.
        separator: The token after which a pair of texts has its second token type.
        classes: The names of the labels.
        whole: Whether samples are packed with whole texts.
        has_pairs: Whether every two texts are the sides of a preference pair.
        cut: The number of texts that were truncated to one sample.
        system: The system prompt that most chats share, or "".
        arguments: The chat template's arguments for most chats; None if no chat is trained.
        prompt_end: The text after most questions, if they are joined for lack of a template.
        examples: The prompts whose answers the run shows before and after training.
        num_examples: The value of ``train.examples`` for which they were picked.
    """

    # The samples.
    train: TextSplit
    validation: TextSplit
    test: TextSplit | None
    images: ImageSet | None = None
    sha256: str
    folder: Path | None = None

    # Their layout.
    context: int
    pad: int
    separator: int | None = None
    classes: tuple[str, ...]
    whole: bool = False
    has_pairs: bool = False

    # How the chats were written, so that the model is later asked in the same way.
    system: str = ""
    thinking: str | None = None
    arguments: Mapping[str, Any] | None = None
    prompt_end: str | None = None
    date: str | None = None

    # Which records are trained on, and which are held out.
    records: Mapping[str, int] | None = None
    hashes: np.ndarray | None = None
    held_out: str = ""
    pinned: Sequence[int] = ()

    # What the run tells the user.
    source: str
    notes: Sequence[str] = ()
    left_out: Sequence[LeftOut] = ()
    skipped: Mapping[str, int]
    cut: int
    unused_images: str | None = None
    examples: Sequence[Example] = ()
    num_examples: int = 0

    def drop_training(self) -> Texts:
        """Return the texts for scoring a run, in which held-out samples replace the trained ones.

        They then decide which prefixes are shared, alike wherever the trained ones are missing.
        """
        held = self.validation
        if not len(held.tokens) and self.test is not None:
            held = self.test
        return dataclasses.replace(self, train=held, folder=None)

    def list_images(self, is_trained: bool) -> list[int]:
        if self.images is None:
            return []
        splits = [self.validation, self.test, self.train if is_trained else None]
        parts = [split.tokens.ids for split in splits if split is not None]
        parts += [torch.tensor(example.ids) for example in self.examples if is_trained]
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
        # A note counts the pairs that are cut, and a sample can't tell how many texts are.
        if self.cut and not (self.has_pairs or self.train.is_sampled):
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
    tokenizer = tokenizer or Tokenizer.from_config(config)
    count = make_sample_counter(config, tokenizer, resolve_context(config, limit, config.data.pack))
    read = functools.partial(read_records, config, model_classes, cache_dir, count)

    def build_texts(dataset: Records) -> Texts:
        show_images(config, tokenizer, dataset.list_image_chats())
        builder = make_builder(config, tokenizer, dataset, limit, model_classes)
        builder.pad_id = pad_id
        with blame("--data.path", DataError):
            return _build_texts(builder, dataset, vocab_size, cache_dir)

    return retry_screened(build_texts, dataset or read(), lambda: read(screening=tokenizer))


def _build_texts(
    builder: SplitBuilder, dataset: Records, vocab_size: int | None, cache_dir: Path | None
) -> Texts:
    config = builder.config
    data = config.data
    tokenizer = builder.tokenizer
    asking = choose_asking(config, select_inspected(config, tokenizer, dataset.train), tokenizer)
    whole = builder.packed and not dataset.train.are_texts
    earlier = EarlierRuns.find(config)
    train, validation = split_records(builder, dataset, earlier, not builder.packed or whole)
    leaked: list[LeftOut] = []
    if dataset.validation is None and validation:
        train = RecordList(train)  # ``data.pinned`` may hold out a chat without its family.
        leaked = leaks.remove_held_out(train, [RecordList(validation)]) or []

    # The training split goes last, since it may take minutes, and an error here would waste them.
    val_split = TextSplit(tokens_from_lists([]))
    if validation and validation is not train:
        val_split = builder.build_split(validation)
    test = None if dataset.test is None else builder.build_split(dataset.test)
    training = build_training_split(builder, dataset, train, cache_dir)
    train_split = training.split
    if validation is None or validation is train:
        val_split = train_split  # All records are only scored, unless the tail is split off.
        if validation is None:
            train_split, val_split = hold_out_tail(val_split, data.held_out, tokenizer.bos_id)
            shares = describe_shares(count_targets_by_file(train_split), data.is_whole)
            training = dataclasses.replace(training, notes=shares)

    splits = {"train": train_split, "validate": val_split, "test": test}
    _check_vocab(builder, splits.values(), training.largest_token, vocab_size)
    if validation is not None and not validation:  # The run holds nothing out.
        del splits["validate"]
    if not data.unanswered:
        _check_targets(builder, splits, train)

    examples = pick_examples(
        config, tokenizer, train, validation, val_split, asking.arguments or {}
    )
    notes = [*asking.notes, *earlier.describe_shortfall(dataset, validation or (), data.held_out)]
    if tokenizer.images is not None:
        notes += tokenizer.images.notes
        notes += describe_trained_images(() if data.is_whole else train, validation or ())
    notes += [*training.notes, *builder.list_notes(), *loss_notes(config, dataset)]
    notes += [*template_notes(config, dataset, tokenizer), *dataset.notes]
    dataset = add_faults(dataset, training.faults)
    return Texts(
        train=train_split,
        validation=val_split,
        test=test,
        images=tokenizer.images,
        sha256=_hash_splits([training.digest or train_split, val_split, test], builder),
        # Their layout.
        context=builder.context,
        pad=choose_pad_token(tokenizer.hf, vocab_size),
        separator=find_separator(tokenizer.hf) if is_pair(dataset.train[0].content) else None,
        classes=(*builder.classes,),
        whole=whole,
        has_pairs=config.train.dpo,
        # How the chats were written.
        system=common_system_prompt(dataset.train),
        thinking=asking.thinking,
        arguments=asking.arguments,
        prompt_end=asking.prompt_end,
        date=tokenizer.date,
        # Which records are trained on.
        records=_count_records(config, dataset, len(validation or ())),
        hashes=training.hashes,
        held_out="" if data.is_whole else held_out.serialize_records(validation or ()),
        pinned=pin_held_out(data, earlier, validation, dataset.test),
        # What the run tells the user.
        source=",".join(data.weights),
        notes=tuple(notes),
        left_out=(*list_left_out(config, dataset, tokenizer), *leaked),
        skipped=count_causes(dataset.left_out),
        cut=builder.num_truncated,
        unused_images=explain_unused_images(config, dataset),
        examples=examples,
        num_examples=config.train.examples,
    )


def explain_unused_images(config: Config, dataset: Records) -> str | None:
    """Return why a new run is refused, if its model sees and the data's images would go unused."""
    if dataset.unused_images is None or not has_vision_tower(load_hf_config(config)):
        return None
    return dataset.unused_images


def _count_records(config: Config, dataset: Records, num_held_out: int) -> dict[str, int]:
    """Return the value of ``Data.records``."""
    noun = "texts" if dataset.train.are_texts else "chats"
    total = len(list_usual_epoch(dataset)) + len(dataset.validation or ())
    return {"pairs" if config.train.dpo else noun: total, "held_out": num_held_out}


def _check_targets(
    builder: SplitBuilder, splits: Mapping[str, TextSplit | None], train: Sequence[Record]
) -> None:
    """Refuse a split that has no token to predict; ``splits`` has each under its purpose."""
    for purpose, split in splits.items():
        if split and not split.has_targets:
            raise _explain_empty(builder, purpose, train)


def _explain_empty(builder: SplitBuilder, purpose: str, train: Sequence[Record]) -> ConfigError:
    """Return the error for a split that has nothing to train, validate or test on."""
    config = builder.config
    subject = f"--data.path: {config.data.path}"
    if purpose == "validate" and config.data.validation_path:
        subject = f"--data.validation: {config.data.validation_path}"
    if config.train.dpo:
        advice = "" if builder.masked else ", or a larger --model.context"
        reasons = "; ".join(builder.list_notes())
        return ConfigError(f"{subject} has no pair to {purpose} on: {reasons}; give more{advice}")
    if config.data.is_whole and all(record.is_question for record in train[:1000]):
        return ConfigError(
            f"{config.data.path} has no answers to score; add --generate to get them"
        )
    advice = "--model.context" if builder.num_truncated or builder.dropped else "--data.loss"
    within = ""
    if builder.dropped:
        within = f", since --data.long-texts drops texts of more than {builder.context:,} tokens"
    if builder.num_truncated:
        within = f" in the first {builder.context:,} tokens of its texts"
    return ConfigError(
        f"{subject} has nothing to {purpose} on: no token that is to be "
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


def read_eval_records(
    config: Config, data: Texts, split: str, asker: Tokenizer
) -> Sequence[Record]:
    """Return the records of the split ``val`` or ``test``, for a tokenizer that asks with them.

    Raises ConfigError.
    """
    if split == "val" and data.held_out:
        records: Sequence[Record] = held_out.parse_records(json.loads(data.held_out))
    else:
        records = _read_split_again(config, data, split)
    if data.images is not None:  # The stages know the images by their numbers.
        if not list_images(records) <= data.images.numbers.keys():
            raise ConfigError(f"the images of {data.source} have changed since they were read")
        lend_images(config, asker, data.images)
    return records


def _read_split_again(config: Config, data: Texts, split: str) -> Sequence[Record]:
    tokenizer = Tokenizer.from_config(config)  # The base's tokenizer splits the data.
    dataset = read_records(config, screening=tokenizer)
    if split == "test":
        return dataset.test or ()
    show_images(config, tokenizer, dataset.list_image_chats())
    builder = make_builder(config, tokenizer, dataset, data.context, None)
    is_by_text = not builder.packed or data.whole
    records = split_records(builder, dataset, EarlierRuns(), is_by_text)[1] or ()
    return records if isinstance(records, list) else keep_usable(config, tokenizer, records)


def loss_notes(config: Config, dataset: Records) -> list[str]:
    """Return a note if answers are to be learned or scored, but the data have none."""
    if not all(part.are_texts for part in dataset.parts.values()):
        return []
    if config.data.is_whole and {*map(fold_name, dataset.columns)} & PROMPTS:
        return ["these are scored as plain texts; to have questions answered, add --generate"]
    if config.data.loss == "all":
        return []
    return [f"--data.loss {config.data.loss} has no effect, since the data are plain texts"]


def template_notes(config: Config, dataset: Records, tokenizer: Tokenizer) -> list[str]:
    """Return a note if a language model learns questions and answers without a chat template."""
    records = select_inspected(config, tokenizer, dataset.train)
    first = next((record for record in records if record.exchange), None)
    if KINDS[config.model.kind] != CAUSAL or first is None:
        return []
    if not tokenizer.hf.chat_template:
        reason = "since the model has none; ask it the bare question, or set --data.chat-template"
    elif not tokenizer.uses_template(first, config.data.loss):
        reason = "since --data.loss is completion; for chat programs, set --data.loss assistant"
    else:
        return []
    return [f"no chat template is used, {reason}"]


def _check_vocab(
    builder: SplitBuilder, splits: Iterable[TextSplit | None], largest: int, vocab_size: int | None
) -> None:
    """Refuse tokens beyond a vocabulary of ``vocab_size``; ``largest`` stands for large data."""
    tokenizer = builder.tokenizer
    for split in splits:
        if split is not None and split.order is None:
            ids = split.tokens.ids.numpy()
            largest = max(largest, int(ids.max(initial=0, where=ids < FIRST_ID)))
    if vocab_size is not None and largest >= vocab_size:
        name = tokenizer.hf.convert_ids_to_tokens(largest)
        raise ConfigError(
            f"--model.path: the tokenizer in {builder.config.model.path} has token {largest:,}, "
            f"but the model knows {vocab_size:,}, and so has no weights for '{name}'; give the "
            "model the tokenizer that it was trained with"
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
    screening: Tokenizer | None = None,
) -> Records:
    """Return the records of a run. Raises ConfigError.

    ``count`` is the result of ``make_sample_counter``; only the training records depend on it.
    With the tokenizer ``screening``, the records that it refuses are left out.
    """
    data, request = config.data, reading.make_hf_data_request(config, model_classes)
    if Path(request.path).name == held_out.HELD_OUT:
        records, _ = held_out.read_records(Path(request.path))
        return Records(records, records)

    def read_dataset(path: str) -> Records:
        one = dataclasses.replace(request, path=path)
        is_in_memory = data.mix or one.wanted.tagged or one.wanted.pairs or config.train.dpo
        dataset = one.read() if is_in_memory else large.load(one, cache_dir)
        dataset = drop_trained(dataset, data, earlier)
        return dataset if screening is None else screen_dataset(config, screening, dataset)

    earlier = EarlierRuns.find(config)
    try:
        if data.mix:
            splits = (KINDS[config.model.kind] == CAUSAL and data.pack) or splits_texts(config)
            return mix_datasets(data, earlier, read_dataset, splits, count)
        dataset = read_dataset(request.path)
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
    inspected = select_inspected(config, tokenizer, dataset.train)

    def explain_unused(field: Field) -> str | None:
        try:
            tokenizer.encode_rows([Record(field.example, None, "", "", field.exchange)], loss, None)
        except ConfigError:  # The row is left out, and can't stand for the others.
            field = field.replace_example(inspected)
        return tokenizer.explain_unused(field, loss)

    left_out = dataset.account(explain_unused)
    texts = list_dropped_texts(inspected, tokenizer)
    if KINDS[config.model.kind] != CAUSAL:
        return (*left_out, *texts)
    if tokenizer.writes_turns:
        return (*left_out, *texts, *list_unreasoned(inspected, tokenizer))
    return (*left_out, *texts, *list_dropped_thoughts(inspected, tokenizer, loss))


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
    if limit == NO_LIMIT:
        limit = _UNLIMITED_CONTEXT
    return asked or (min(limit, _PACKED_CONTEXT) if packed else limit)


def _hash_splits(splits: Sequence[TextSplit | bytes | None], builder: SplitBuilder) -> str:
    """Return the digest of some splits, of which large data are given by their own digest."""
    digest = hashlib.sha256(json.dumps([builder.context, *builder.classes]).encode())
    images = builder.tokenizer.images
    if images is not None:  # The ids say nothing of an image's content.
        digest.update(json.dumps([images.options, *images.numbers]).encode())
    for split in splits:
        if not isinstance(split, TextSplit):
            digest.update(split or b"none")
            continue
        tensors = [split.tokens.ids, split.tokens.starts, split.tokens.loss_mask, split.labels]
        tensors += [x for x in (split.tokens.targets, split.tokens.branches) if x is not None]
        for tensor in tensors:
            digest.update(b"-" if tensor is None else tensor.numpy().tobytes())
        for pool in split.pools:
            digest.update(pool.key)
    return digest.hexdigest()

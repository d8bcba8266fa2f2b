"""``thinwire data``: preview the training data and how it is read, within two seconds.

torch is only imported for the tokenizer of ``--model.path``.
"""

from __future__ import annotations

import dataclasses
import itertools
import json
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.text import Text

from thinwire.app.config import plugins
from thinwire.app.config.config import (
    CAUSAL,
    IMAGE_CLASSIFIER,
    KINDS,
    PRETRAINED,
    VISION,
    Config,
    ConfigError,
)
from thinwire.app.data.conversations import FIELDS, TEMPLATE_ARGUMENTS, Message, is_pair
from thinwire.app.data.images import pictures
from thinwire.app.data.message_parts import REASONING
from thinwire.app.data.record import Record
from thinwire.app.data.rows import Field
from thinwire.app.data.splits import Part
from thinwire.app.data.table import LeftOut
from thinwire.app.tasks import reading
from thinwire.utils.console.screen import console, say
from thinwire.utils.console.words import counted, listed, printable, shell_line
from thinwire.utils.errors import DataError

_SECONDS = 1.2  # of reading; starting and the table at the end take the rest of two
_SAMPLES = 3
_SPLITS: tuple[Part, ...] = ("train", "validation", "test")
_SHOWN_CHARS = 300  # characters of a sample on the screen
_CHAT_KEYS = ("content", "tools", *FIELDS)  # the usual keys of a chat message
_MAX_CHARS = 100_000  # characters of a sample in JSON
_BRANCH_END = 150  # characters that are shown
_MAX_ITEMS = 8  # classes, and things that were left out
_OF_A_CHAT = ("tools", TEMPLATE_ARGUMENTS)  # The first message has these for its conversation.
_REPEATED_TAG = re.compile(r"([<\[][\w|]{1,40}[>\]])\1{3,}")  # as an image's placeholder is
_BLANKS = re.compile(r"[^\S\v\f\x1c-\x1f\x85]+")  # without the control characters among them


def preview_data(config: Config, preset_lines: Sequence[str] | None = None) -> int:
    """Print a preview of the data; returns the exit code. Raises ConfigError.

    ``preset_lines`` are given if the settings are those of ``finetune``, and say what it chose.
    """
    if config.data.path is None:
        raise ConfigError("name a file or a folder, as thinwire data reviews.csv")
    if config.plugin:
        plugins.load_all(config.plugin)
    document = build_data_preview(config)
    screen = console(to_stderr=False)
    if config.json:
        print(json.dumps(document, indent=2, default=str))
        return 0
    for line in preset_lines or ():
        say(screen, line)
    for number, data_set in enumerate(document.get("mix", [document])):
        if number:
            screen.print()
        _print_preview(data_set, screen)
    share = config.data.validation
    is_held_out = isinstance(share, float) and share and not document["splits"]["validation"]
    if preset_lines is not None and is_held_out:
        say(screen, f"\nfinetune holds out {100 * config.data.held_out:.2g} % to validate on.")
    if config.model.path is None and document["left_out"] and document["columns"]:
        say(screen, "\nA pretrained model may use other columns; name it with --model.path.")
    if preset_lines is None and config.model.path and KINDS[config.model.kind] == CAUSAL:
        flags = ["--dpo"] if config.train.dpo else []
        line = shell_line("thinwire", "data", config.model.path, config.data.path, *flags)
        say(screen, f"\nThese are the samples of thinwire train. For those of finetune: {line}")
    return 0


def build_data_preview(config: Config) -> dict[str, Any]:
    """Describe the data as JSON values.

    Keys:
        path: The data, as they were named.
        format: ``csv``, ``tsv``, ``json``, ``jsonl``, ``parquet``, ``arrow``, ``xlsx``, ``ods``,
            ``xls``, ``text`` or ``images``. Several formats are separated by commas.
        rows, complete: The number of records that are kept, and whether the preview had time to
            read all.
        columns: The columns of all tables, as the files name them.
        splits: The number of records in ``train``, ``validation`` and ``test``, before
            ``--data.validation`` takes its share.
        classes: The number of training records of each class, in the order of the model's outputs.
        samples: The first three samples. Each has a ``text`` (at most 100,000 characters, perhaps
            with a ``text_pair``), ``messages`` (with ``tools`` and ``chat_template_kwargs``) or an
            ``image``, its ``label`` or ``tags``, and ``where`` it stands. With a model, it also has
            its ``tokens``, which of them the loss ``counts``, these as text (``learned``), all as
            text (``rendered``), and the same for each of its ``branches``. With ``--dpo``,
            ``rejected`` has the other answer, and ``prompt_length`` counts the prompt's messages or
            characters.
        images: The number of distinct images in chats. A sample lists its own ``images``, each with
            ``name``, ``path``, ``where``, ``digest``, ``width``, ``height`` and, with a model,
            ``tokens``.
        left_out: ``what`` is left out and ``why``, its ``count``, and for rows their first
            ``places``.
        notes: How unusual files were read, and classes that may be typing errors. A run prints them
            too.
        mix, share: With ``--data.mix``, all these keys for each data set, each with its share of
            the mix.
    """
    path = config.data.path
    assert path is not None
    if config.data.mix:
        data_sets = []
        weights = config.data.weights
        for source, weight in weights.items():
            data = dataclasses.replace(config.data, path=source, mix=())
            described = build_data_preview(dataclasses.replace(config, data=data))
            data_sets.append(described | {"share": weight / sum(weights.values())})
        return data_sets[0] | {"mix": data_sets}
    is_vision = KINDS[config.model.kind] in (VISION, IMAGE_CLASSIFIER)
    try:
        if is_vision or (
            config.model.path is None and pictures.are_meant(path, config.data.encoding)
        ):
            return _build_image_preview(config, path)
        return _build_text_preview(config, path)
    except DataError as error:
        raise ConfigError(str(error)) from None


def _build_image_preview(config: Config, path: str) -> dict[str, Any]:
    images = pictures.find(path, config.data.label, config.data.encoding)
    if images is None:
        raise ConfigError(f"{path} has no images")
    sizes = {name: len(split.labels) for name, split in images.parts.items()}
    train = images.parts["train"]
    counts = Counter(train.labels)
    return {
        "path": path,
        "format": images.format,
        "complete": True,
        "rows": sum(sizes.values()),
        "columns": list(images.columns),
        "splits": {name: sizes.get(name, 0) for name in _SPLITS},
        "classes": {name: counts[name] for name in images.classes},
        "samples": [
            {"image": image.where, "label": label, "where": image.where}
            for image, label in zip(
                itertools.islice(train.pictures(), _SAMPLES), train.labels, strict=False
            )
        ],
        "left_out": [item.to_json() for item in images.left_out],
        "notes": list(images.notes),
    }


def _build_text_preview(config: Config, path: str) -> dict[str, Any]:
    model = None
    if config.model.path is not None and KINDS[config.model.kind] in PRETRAINED:
        from thinwire.app.tasks.pretrained.preview import Preview

        model = Preview(config)
    request = reading.make_hf_data_request(config, model.classes if model else config.data.classes)
    if model is None and KINDS[config.model.kind] not in PRETRAINED:
        # As the small GPT reads, but with messages, and with the classes that the data may have.
        labelled = True if config.data.label is not None else None
        wanted = dataclasses.replace(request.wanted, label=config.data.label, labelled=labelled)
        if not (labelled or config.train.dpo):
            wanted = dataclasses.replace(wanted, images=config.data.max_pixels > 0)
        request = dataclasses.replace(request, wanted=wanted)
    dataset = request.read(seconds=_SECONDS)
    usable = dataset if model is None else model.screen(dataset)
    first = [_truncate_record(record) for record in usable.train[:_SAMPLES]]
    notes = list(usable.notes)
    if request.wanted.labelled is None and "no label" in dataset.skipped:
        notes.append(
            "only a classifier leaves out rows without a label; name one with --model.path"
        )
    if model is None:
        optional = {field.what for field in dataset.fields if field.key in _CHAT_KEYS[1:]}
        if optional:
            notes.append(
                f"only some models use {listed(sorted(optional))}; --model.path shows if yours does"
            )
        left_out = dataset.account(_guess_omission_reason)
    else:
        notes += model.list_notes(usable)
        left_out = model.list_left_out(usable)
    samples = [
        _describe_sample(x, model.tokenize_record(dataset, x) if model else {}) for x in first
    ]
    for sample in samples:
        for image in sample.get("images", ()):
            image["tokens"] = model.count_image_tokens(image["digest"]) if model else None
    if model is not None and not model.is_sampled:
        dataset = usable
    images = {image.digest for chat in dataset.list_image_chats() for image in chat.images}
    return {
        "path": path,
        "format": ", ".join(dataset.formats),
        "complete": dataset.complete,
        "rows": sum(map(len, dataset.parts.values())),
        "columns": list(dataset.columns),
        "splits": {name: len(dataset.parts.get(name, ())) for name in _SPLITS},
        "classes": dataset.classes,
        **({"images": len(images)} if images else {}),
        "samples": samples,
        "left_out": [item.to_json() for item in left_out],
        "notes": notes,
    }


def _guess_omission_reason(field: Field) -> str | None:
    """Return why a field of a chat is probably left out, if no model's template can be asked."""
    return None if field.key in _CHAT_KEYS else "chat templates do not usually write that"


def _truncate_record(record: Record) -> Record:
    is_long = isinstance(record.content, str) and not record.tags and record.size > _MAX_CHARS
    return dataclasses.replace(record, content=record.content[:_MAX_CHARS]) if is_long else record


def _describe_sample(record: Record, tokens: dict[str, Any]) -> dict[str, Any]:
    """Describe a record and its tokens; a preference pair has its other side as ``rejected``."""
    sample = _record_to_dict(record) | tokens
    if record.rejected is not None:
        sample["prompt_length"] = record.prompt_length
        sample["rejected"] = _record_to_dict(record.sides[1]) | tokens.get("rejected", {})
    return sample


def _record_to_dict(record: Record) -> dict[str, Any]:
    """Describe a record as JSON values."""
    origin: dict[str, Any] = {"label": record.label, "where": record.where}
    if isinstance(record.content, str):
        tags = [(record.content[start:end], tag) for start, end, tag in record.tags]
        if tags:
            return {"text": record.content, **origin, "tags": tags}
        return {"text": record.content, **origin}
    first, *later = (m | {"content": record.name_images(m["content"])} for m in record.content)
    if record.images:
        origin["images"] = [*map(dataclasses.asdict, record.images)]
    if is_pair(record.content):
        return {"text": first["content"], "text_pair": later[0]["content"], **origin}
    of_chat = {key: first[key] for key in _OF_A_CHAT if key in first}
    plain = {key: value for key, value in first.items() if key not in of_chat}
    return {"messages": [plain, *later], **of_chat, **origin}


def _print_preview(document: dict[str, Any], screen: Console) -> None:
    """Print the description."""
    more = "" if document["complete"] else f" read in {_SECONDS:g} s, and more"
    if "share" in document:
        more += f"; {100 * document['share']:.3g} % of the mix"
    rows = counted(document["rows"], "row")
    if "images" in document:
        rows += f" with {counted(document['images'], 'image')}"
    screen.print(Text(printable(f"{document['path']}: {document['format']}, {rows}{more}")))
    splits = [f"{count:,} {name}" for name, count in document["splits"].items() if count]
    classes = [f"{name} ({count:,})" for name, count in document["classes"].items()]
    for name, values in (
        ("splits", splits),
        ("columns", document["columns"]),
        ("classes", classes),
    ):
        if values:
            rest = f", … ({len(values):,})" if len(values) > _MAX_ITEMS else ""
            say(screen, printable(f"{name}: {', '.join(values[:_MAX_ITEMS])}{rest}"))
    for note in document["notes"]:
        say(screen, printable(f"note: {note}"))
    for item in document["left_out"][:_MAX_ITEMS]:
        say(screen, printable(f"left out: {LeftOut(**item)}"))
    remaining = len(document["left_out"]) - _MAX_ITEMS
    if remaining > 0:
        say(screen, f"left out: {remaining:,} more, see --json")
    for sample in document["samples"]:
        _print_sample(sample, screen)


def _print_sample(sample: dict[str, Any], screen: Console) -> None:
    label = "" if sample["label"] is None else f"  →  {sample['label']}"
    screen.print(Text("\n" + printable(f"{Path(sample['where'])}{label}"), style="bold"))
    if "image" in sample:
        return
    if "rejected" in sample:
        _print_pair(sample, screen)
        return
    if "messages" in sample:
        for heading, text in _list_chat_lines(sample):
            say(screen, f"  {printable(heading)}: {_shorten_text(text)}")
    else:
        tagged = " ".join(f"{word}/{tag}" for word, tag in sample.get("tags", ()))
        say(screen, f"  {_shorten_text(tagged or sample['text'])}")
        if "text_pair" in sample:
            say(screen, f"  {_shorten_text(sample['text_pair'])}")
    for image in sample.get("images", ()):
        line = f"  image {printable(image['name'])}: {image['width']} × {image['height']} pixels"
        say(screen, f"{line}, {counted(image['tokens'], 'token')}" if image["tokens"] else line)
    if "learned" in sample:
        if "messages" in sample:  # The template may add to them, such as a system prompt.
            first, *branches = sample.get("branches", [sample])
            text = _REPEATED_TAG.sub(
                lambda x: f"{x[1]}×{len(x[0]) // len(x[1])}", first["rendered"]
            )
            say(screen, f"  the model reads: {_shorten_text(text)}")
            for number, branch in enumerate(branches[:_MAX_ITEMS], 1):
                end = _shorten_text(branch["rendered"][-_BRANCH_END:])
                say(screen, f"  branch {number} ends: {end}")
        line = f"  {counted(len(sample['tokens']), 'token')}"
        if sample["label"] is None:  # else the loss is that of the label
            learned = "all" if all(sample["counts"]) else f"'{_shorten_text(sample['learned'])}'"
            line += f"; the loss counts {learned}"
        say(screen, line)


def _print_pair(pair: dict[str, Any], screen: Console) -> None:
    """Print the prompt of a preference pair once, and then each answer."""
    length = pair["prompt_length"]
    sides = {"chosen": pair, "rejected": pair["rejected"]}
    if "messages" in pair:
        lines = [*_list_chat_lines(pair | {"messages": pair["messages"][:length]})]
        for name, side in sides.items():
            answer = _list_chat_lines({"messages": side["messages"][length:]})
            lines += [(f"{name}, {heading}", text) for heading, text in answer]
        if "rendered" in pair:
            lines.append(("the model reads", pair["rendered"]))
    else:
        lines = [("prompt", pair["text"][:length])]
        lines += [(name, side["text"][length:]) for name, side in sides.items()]
    for heading, text in lines:
        say(screen, f"  {printable(heading)}: {_shorten_text(text)}")
    for name, side in sides.items() if "tokens" in pair else ():
        size = counted(len(side["tokens"]), "token")
        say(screen, f"  {name}: {size}; the loss counts '{_shorten_text(side['learned'])}'")


def _list_chat_lines(sample: dict[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield the heading and the text of each line that shows a conversation."""
    if sample.get("tools"):
        yield "tools", _name_tools(sample["tools"])
    if TEMPLATE_ARGUMENTS in sample:
        yield "template arguments", _format_json(sample[TEMPLATE_ARGUMENTS])
    for message in sample["messages"]:
        yield from _list_message_lines(message)


def _list_message_lines(message: Message) -> Iterator[tuple[str, str]]:
    role = message["role"]
    calls = message.get("tool_calls", ())
    if thought := next(filter(None, map(message.get, REASONING)), None):
        yield f"{role} thinks", str(thought)
    if message["content"] or not calls:
        yield role, str(message["content"])
    for call in calls:
        function = call["function"]
        yield f"{role} calls", f"{function['name']}({_format_json(function.get('arguments', {}))})"


def _name_tools(tools: Any) -> str:
    try:
        return ", ".join(tool["function"]["name"] for tool in tools)
    except (KeyError, TypeError):  # The template may know their form all the same.
        return _format_json(tools)


def _format_json(value: Any) -> str:
    return json.dumps(value, ensure_ascii=False, default=str)


def _shorten_text(text: str) -> str:
    """Return the beginning of a text as one line, with its control characters as escapes."""
    flat = _BLANKS.sub(" ", text).strip(" ")
    return printable(flat if len(flat) <= _SHOWN_CHARS else f"{flat[:_SHOWN_CHARS]} …")

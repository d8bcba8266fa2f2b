"""``thinwire data``: preview the training data and how it is read, within two seconds.

torch is only imported for the tokenizer of ``--model.path``.
"""

from __future__ import annotations

import dataclasses
import itertools
import json
from collections import Counter
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.text import Text

from thinwire.console import plugins as extend
from thinwire.console.screen import console, say
from thinwire.console.words import counted
from thinwire.data import pictures, records
from thinwire.data.columns import Wanted
from thinwire.data.record import Record
from thinwire.data.records import Records
from thinwire.data.splits import Part
from thinwire.errors import DataError
from thinwire.train.settings.config import (
    CAUSAL,
    KINDS,
    PRETRAINED,
    TOKEN_CLASSIFIER,
    VISION,
    Config,
    ConfigError,
)

_SECONDS = 1.2  # of reading; starting and the table at the end take the rest of two
_SAMPLES = 3
_PARTS: tuple[Part, ...] = ("train", "validation", "test")
_SHOWN = 300  # characters of a sample on the screen
_LISTED = 8  # classes, and things that were left out


def preview(config: Config) -> int:
    """Print a preview of the data; returns the exit code. Raises ConfigError."""
    if config.data.path is None:
        raise ConfigError("name a file or a folder, as thinwire data reviews.csv")
    if config.plugin:
        extend.load(config.plugin)
    document, screen = describe(config), console(to_stderr=False)
    if config.json:
        print(json.dumps(document, indent=2))
        return 0
    for number, data_set in enumerate(document.get("mix", [document])):
        if number:
            screen.print()
        _show(data_set, screen)
    return 0


def describe(config: Config) -> dict[str, Any]:
    """Describe the data as JSON values; see docs/data.md."""
    path = config.data.path
    assert path is not None
    if config.data.mix:
        data_sets = [_describe_in_mix(config, one) for one in config.data.weights]
        return data_sets[0] | {"mix": data_sets}
    is_vision = KINDS[config.model.kind] == VISION
    try:
        if is_vision or (config.model.path is None and pictures.are_meant(path, config.data.rules)):
            return _describe_pictures(path, config.data.label, config.data.rules)
        return _describe_texts(config, path)
    except DataError as error:
        raise ConfigError(str(error)) from None


def _describe_in_mix(config: Config, path: str) -> dict[str, Any]:
    alone = dataclasses.replace(config, data=dataclasses.replace(config.data, path=path, mix=()))
    weights = config.data.weights
    return describe(alone) | {"share": weights[path] / sum(weights.values())}


def _describe_pictures(path: str, label: str | None, rules: int) -> dict[str, Any]:
    pictures_found = pictures.find(path, label=label, rules=rules)
    if pictures_found is None:
        raise ConfigError(f"{path} has no pictures")
    sizes = {name: len(part.labels) for name, part in pictures_found.parts.items()}
    train = pictures_found.parts["train"]
    counts = Counter(train.labels)
    return {
        "path": path,
        "format": pictures_found.format,
        "complete": True,
        "rows": sum(sizes.values()),
        "columns": list(pictures_found.columns),
        "splits": {name: sizes.get(name, 0) for name in _PARTS},
        "classes": {name: counts[name] for name in pictures_found.classes},
        "samples": [
            {"image": picture.where, "label": label, "where": picture.where}
            for picture, label in zip(
                itertools.islice(train.pictures(), _SAMPLES), train.labels, strict=False
            )
        ],
        "left_out": [vars(item) for item in pictures_found.left_out],
        "notes": list(pictures_found.notes),
    }


def _describe_texts(config: Config, path: str) -> dict[str, Any]:
    text_records = _records(config)
    return {
        "path": path,
        "format": ", ".join(text_records.formats),
        "complete": text_records.complete,
        "rows": sum(map(len, text_records.parts.values())),
        "columns": list(text_records.columns),
        "splits": {name: len(text_records.parts.get(name, ())) for name in _PARTS},
        "classes": text_records.classes,
        "samples": _samples(config, text_records.train[:_SAMPLES]),
        "left_out": [vars(item) for item in text_records.left_out],
        "notes": list(text_records.notes),
    }


def _records(config: Config) -> Records:
    """Load the texts of all splits; labels are read for classifiers, and if no model is set."""
    data = config.data
    labelled = None if config.model.path is None else KINDS[config.model.kind] != CAUSAL
    if data.label is not None:
        labelled = True
    is_tagged = KINDS[config.model.kind] == TOKEN_CLASSIFIER
    answers, completions = data.loss == "assistant", data.loss == "completion"
    wanted = Wanted(
        data.text,
        data.label,
        labelled,
        answers,
        tagged=is_tagged,
        rules=data.rules,
        completions=completions,
    )
    assert data.path is not None
    return records.load(
        data.path, wanted, data.format, data.validation_path, data.classes, _SECONDS
    )


def _samples(config: Config, first_records: Iterable[Record]) -> list[dict[str, Any]]:
    """Return samples as they are trained on, with their tokens and which of these the loss counts
    if a model is set."""
    samples: list[dict[str, Any]] = []
    for record in first_records:
        origin = {"label": record.label, "where": record.where}
        if isinstance(record.content, str):
            tags = [(record.content[start:end], tag) for start, end, tag in record.tags]
            samples.append({"text": record.content, **origin, **({"tags": tags} if tags else {})})
            continue
        first, *later_messages = record.content
        tools = {"tools": first["tools"]} if "tools" in first else {}
        plain = {key: value for key, value in first.items() if key != "tools"}
        samples.append({"messages": [plain, *later_messages], **tools, **origin})
    if config.model.path is None or KINDS[config.model.kind] not in PRETRAINED:
        return samples
    from thinwire.train.tasks.pretrained.tokens import Tokenizer

    tokenizer = Tokenizer.of(config)
    for sample, record in zip(samples, first_records, strict=True):
        if KINDS[config.model.kind] == CAUSAL:
            tokens = tokenizer.continued([record], config.data.loss)
        else:
            tokens, _ = tokenizer.classified([record], config.model.context or 1 << 30)
        ids = tokens.ids.tolist()
        sample["tokens"] = tokenizer.own.convert_ids_to_tokens(ids)
        sample["counts"] = [True] * len(ids) if tokens.counts is None else tokens.counts.tolist()
        sample["learned"] = tokenizer.own.decode(
            [token for token, counts in zip(ids, sample["counts"], strict=True) if counts]
        )
    return samples


def _show(document: dict[str, Any], screen: Console) -> None:
    """Print the description."""
    more = "" if document["complete"] else f" read in {_SECONDS:g} s, and more"
    more += f"; {100 * document['share']:.3g} % of the mix" if "share" in document else ""
    screen.print(
        Text(f"{document['path']}: {document['format']}, {counted(document['rows'], 'row')}{more}")
    )
    splits = [f"{count:,} {name}" for name, count in document["splits"].items() if count]
    lines = [("splits", splits), ("columns", document["columns"])]
    lines.append(("classes", [f"{name} ({n:,})" for name, n in document["classes"].items()]))
    for name, values in lines:
        if values:
            say(screen, f"{name}: {_shortened_list(values)}")
    for note in document["notes"]:
        say(screen, f"note: {note}")
    for item in document["left_out"][:_LISTED]:
        number = f" ({item['count']:,})" if item["count"] > 1 else ""
        say(screen, f"left out: {item['what']}{number}: {item['why']}")
    if (remaining := len(document["left_out"]) - _LISTED) > 0:
        say(screen, f"left out: {remaining:,} more, see --json")
    for sample in document["samples"]:
        _show_sample(sample, screen)


def _shortened_list(values: list[str]) -> str:
    return ", ".join(values[:_LISTED]) + (f", … ({len(values):,})" if len(values) > _LISTED else "")


def _show_sample(sample: dict[str, Any], screen: Console) -> None:
    label = "" if sample["label"] is None else f"  →  {sample['label']}"
    screen.print(Text(f"\n{Path(sample['where'])}{label}", style="bold"))
    if "image" in sample:
        return
    if "messages" in sample:
        for message in sample["messages"]:
            say(screen, f"  {message['role']}: {_short(str(message['content']))}")
    else:
        tagged = " ".join(f"{word}/{tag}" for word, tag in sample.get("tags", ()))
        say(screen, f"  {_short(tagged or sample['text'])}")
    if "learned" in sample:
        line = f"  {counted(len(sample['tokens']), 'token')}"
        if sample["label"] is None:  # else the loss is that of the label
            learned = "all" if all(sample["counts"]) else f"'{_short(sample['learned'])}'"
            line += f"; the loss counts {learned}"
        say(screen, line)


def _short(text: str) -> str:
    flat = " ".join(text.split())
    return flat if len(flat) <= _SHOWN else f"{flat[:_SHOWN]} …"

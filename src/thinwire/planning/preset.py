"""The defaults of ``thinwire finetune``, most of which follow from the data."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from thinwire import devices
from thinwire.console.words import counted
from thinwire.data.record import Record
from thinwire.data.stored import StoredRecords
from thinwire.resolving import device
from thinwire.resolving.resolve import resolve
from thinwire.settings import by_name
from thinwire.settings.config import CAUSAL, KINDS, PRETRAINED, Config, ConfigError
from thinwire.tasks.batches import evenly_spread
from thinwire.tasks.pretrained import texts
from thinwire.tasks.pretrained.model import configured
from thinwire.tasks.pretrained.samples import in_buckets
from thinwire.tasks.pretrained.task import Causal
from thinwire.tasks.pretrained.tokens import Tokenizer
from thinwire.tasks.registry import task_of

RANK = 16
_STEPS, _BATCHES, _MOST_EPOCHS = 60, (16, 8, 4), 10
_EPOCHS = ((10_000, 1), (3_000, 2), (0, 3))  # from so many samples on
_EXAMPLES, _MOST_HELD_OUT = 3, 500
_LOOKED_AT, _LONGEST = 4000, 64  # texts that are tokenized, and the longest ones beside them
_LONG = 4096  # tokens, beyond which one text in a hundred may be truncated
_PACKED, _PACKS = (1024, 512, 256, 128), 200  # the contexts of packed texts, and their least number

Values = dict[str, Any]


def preset(given: Mapping[str, Any], is_arranged: bool) -> tuple[Values, list[str]]:
    """Return the defaults for the ``given`` settings, and lines with the choices and their reasons.

    Raises:
        ConfigError: A setting, the model or the data is invalid.
    """
    values: Values = {"lora.rank": (rank := given.get("lora.rank", RANK))}
    if rank:
        values |= {"lora.alpha": 2.0 * rank, "lora.targets": "all-linear"}
    kept = ("model.", "lora.", "data.", "train.", "plugin", "device")
    own = {name: value for name, value in given.items() if name.startswith(kept)}
    if KINDS[by_name.build(own).model.kind] not in PRETRAINED:
        raise ConfigError("thinwire finetune is for models of the transformers library; use train")
    config = resolve(by_name.build(values | own | {"nproc": 1}))
    if rank and not is_arranged and devices.has_bf16(device.chosen(config.device)):
        values["model.dtype"] = "bfloat16"
    if KINDS[config.model.kind] == CAUSAL:
        count, data_line = _of_texts(config, given, values)
    else:
        task = task_of(config)
        count, data_line = (
            len(task.split(config, data := task.load(config)).training),
            data.described,
        )
    steps_line = _of_steps(count, given, values)
    values["export_to"] = str(Path(given["out"], "adapter" if rank else "export"))
    return values, [
        f"method: {_method(config)}",
        f"data: {data_line}",
        f"steps: {steps_line}",
        f"result: {_result({**values, **given})}",
    ]


def _method(config: Config) -> str:
    lora, rate = config.lora, f"learning rate {config.train.lr:g}"
    if lora.rank is None:
        return f"full fine-tuning, as you asked, at {rate}"
    layers = "all linear layers" if lora.targets == "all-linear" else lora.targets
    return (
        f"LoRA of rank {lora.rank} on {layers}, at {rate}; adapters need little memory and traffic"
    )


def _result(values: Mapping[str, Any]) -> str:
    which = "the last model"
    if values.get("train.load_best_model_at_end"):
        which = "the checkpoint with the lowest validation loss, against overfitting,"
    return f"{which} is {f'exported to {out}' if (out := values['export_to']) else 'kept'}"


def _of_texts(config: Config, given: Mapping[str, Any], values: Values) -> tuple[int, str]:
    """Add the settings of a language model's data; returns the training samples, and a line."""
    found, limit = texts.read(config), Causal().limit(configured(config))
    records, tokenizer = found.train, Tokenizer.of(config)
    some = [records[k] for k in evenly_spread(len(records), _LOOKED_AT).tolist()]
    sizes = tokenizer.continued(some, "all").starts.diff().numpy()
    loss = (
        "all"
        if records.are_texts
        else "completion"
        if all(r.exchange for r in some)
        else "assistant"
    )
    values |= {"data.loss": loss, "data.pack": records.are_texts, "train.examples": _EXAMPLES}
    count, noun = len(records), "text" if records.are_texts else "chat"
    if given.get("data.pack", records.are_texts):
        tokens = float(sizes.mean()) * count
        context = next((n for n in _PACKED if tokens >= n * _PACKS), _PACKED[-1])
        context, why = min(context, limit), "texts are packed"
    else:
        longest = max(
            sizes.max(), *tokenizer.continued(_longest(records), "all").starts.diff().tolist()
        )
        most = max(_LONG, int(np.quantile(sizes, 0.99)))
        context = min(in_buckets(int(min(longest, most))), limit)
        why = f"the longest has {longest:,}{' and is truncated' * bool(longest > context)}"
    values["model.context"] = context
    context = given.get("model.context") or context
    samples = (
        max(1, round(tokens / context)) if given.get("data.pack", records.are_texts) else count
    )
    if found.validation is None:
        share = min(0.05, _MOST_HELD_OUT / samples)
        values["data.validation"] = round(max(share, min(0.2, _EXAMPLES / samples)), 6) * (
            samples > 1
        )
        share = given.get("data.validation", values["data.validation"])
        samples -= math.ceil(samples * share) if isinstance(share, int | float) else 0
    counts = "all tokens" if given.get("data.loss", loss) == "all" else "the answers only"
    why = "as you asked" if given.get("model.context") else f"since {why}"
    return max(1, samples), (
        f"{counted(count, noun)}, with the loss on {counts}, in a context of {context:,} tokens, "
        f"{why}"
    )


def _longest(records: Sequence[Record]) -> list[Record]:
    sizes = records.sizes if isinstance(records, StoredRecords) else [r.size for r in records]
    return [records[int(place)] for place in np.argsort(sizes)[-_LONGEST:]]


def _of_steps(count: int, given: Mapping[str, Any], values: Values) -> str:
    """Add the batch size, the epochs and the validations for ``count`` samples; returns a line."""
    count = min(count, given.get("train.samples") or (256 if given.get("train.quick") else count))
    epochs = given.get("train.epochs") or next(n for least, n in _EPOCHS if count >= least)
    batch = next((n for n in _BATCHES if count * epochs >= n * _STEPS), min(_BATCHES[-1], count))
    batch = max(batch, given.get("pipeline.microbatches", 1), given.get("parallel.data", 1))
    values["train.batch"] = batch
    batch = min(count, given.get("train.batch", batch) * given.get("train.accumulate", 1))
    epoch = max(1, -(-count // batch))
    if "train.epochs" not in given:
        epochs = values["train.epochs"] = max(epochs, min(_MOST_EPOCHS, -(-_STEPS // epoch)))
    steps = given.get("train.steps") or epochs * epoch
    if {**values, **given}.get("data.validation") != 0:
        values["train.load_best_model_at_end"] = True
        values |= {"train.eval_steps": epoch // 4} if steps < 3 * epoch and epoch > _STEPS else {}
    is_given = given.keys() & {"train.batch", "train.epochs", "train.steps"}
    why = "by your settings" if is_given else f"the largest batch that gives {_STEPS} steps"
    why = why if is_given or steps >= _STEPS else "which is all that so few samples are good for"
    length = "" if given.get("train.steps") else f" in {counted(epochs, 'epoch')}"
    return f"about {steps:,}{length}, each of {counted(batch, 'sample')}, {why}"

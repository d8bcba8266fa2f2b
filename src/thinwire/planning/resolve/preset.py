"""The defaults of ``thinwire finetune``, most of which follow from the data."""

from __future__ import annotations

import contextlib
import dataclasses
import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from thinwire.config import by_name
from thinwire.config.config import CAUSAL, KINDS, PRETRAINED, Config, ConfigError
from thinwire.config.requests import Reason
from thinwire.data.conversations import ASSISTANT, completion
from thinwire.data.record import Record
from thinwire.data.stored import StoredRecords
from thinwire.planning.resolve import device
from thinwire.planning.resolve.resolve import resolve
from thinwire.tasks.batches import evenly_spread
from thinwire.tasks.pretrained import continued_adapter, texts
from thinwire.tasks.pretrained.adapters import attention_targets, values_on_experts
from thinwire.tasks.pretrained.model import bare, configured
from thinwire.tasks.pretrained.samples import in_buckets
from thinwire.tasks.pretrained.task import Causal
from thinwire.tasks.pretrained.tokens import Tokenizer, Tokens
from thinwire.tasks.pretrained.untrained_tokens import untrained_tokens
from thinwire.tasks.registry import task_of
from thinwire.utils import devices
from thinwire.utils.console.words import counted

RANK = 16
_STEPS = 60  # that a run should have at least
_BATCHES = (16, 8, 4)
_MOST_EPOCHS = 10
_EPOCHS = ((10_000, 1), (3_000, 2), (0, 3))  # from so many samples on
_EXAMPLES = 3
_MOST_HELD_OUT = 500
_LOOKED_AT = 4000  # texts that are tokenized to choose the defaults
_LONGEST = 64  # texts that are tokenized beside them
_LONG = 4096  # tokens, beyond which one text in a hundred may be truncated
_PACKED = (1024, 512, 256, 128)  # the contexts of packed texts
_PACKS = 200  # samples that packed texts should give at least

#: Values in the adapters of experts, unless the machines are measured. Each takes 16 bytes.
_MOST_ON_EXPERTS = 100_000_000
#: The key of ``ArrangeRequest.fewer_targets`` among the defaults, which is no setting.
FEWER_TARGETS = "fewer targets"

Values = dict[str, Any]


def preset(
    given: Mapping[str, Any], is_arranged: bool, scratch: Path | None = None
) -> tuple[Values, list[str]]:
    """Return the defaults for the ``given`` settings, and lines with the choices and their reasons.

    The tokens of the data are left in ``scratch``, where the later phases of the run find them.

    Raises:
        ConfigError: A setting, the model or the data is invalid.
    """
    rank = given.get("lora.rank", RANK)
    values: Values = {"lora.rank": rank}
    if rank:
        values |= {"lora.alpha": 2.0 * rank, "lora.targets": "all-linear"}
    kept = ("model.", "lora.", "data.", "train.", "plugin", "device")
    own = {name: value for name, value in given.items() if name.startswith(kept)}
    if KINDS[by_name.build(own).model.kind] not in PRETRAINED:
        raise ConfigError("thinwire finetune is for models of the transformers library; use train")
    config = resolve(by_name.build(values | own | {"nproc": 1}))
    if rank and not is_arranged and devices.has_bf16(device.chosen(config.device)):
        values["model.dtype"] = "bfloat16"
    method = _method(config)
    if rank and not given.keys() & {"lora.targets", "lora.adapter", "lora.layout"}:
        method += _of_experts(config, is_arranged, values)
    token_lines = []
    classes: Sequence[str] = ()
    if KINDS[config.model.kind] == CAUSAL:
        tokenizer = Tokenizer.of(config)
        tokenizer._remember()
        count, data_line, tokens = _of_texts(config, tokenizer, given, values, scratch)
        if rank and given.get("lora.tokens", "") is not None:
            token_lines = _of_untrained_tokens(config, tokenizer, tokens, values)
        if scratch is not None:
            # The run reports an error itself, with what it knows of the machines by then.
            with contextlib.suppress(ConfigError):
                settings = {name: x for name, x in values.items() if name != FEWER_TARGETS}
                chosen = resolve(by_name.build(settings | own | {"nproc": 1}))
                Causal()._load(chosen, scratch, tokenizer)
    else:
        task = task_of(config)
        data = task.load(config, scratch)
        count = len(task.split(config, data).training)
        data_line = data.described
        classes = data.names
    if config.lora.adapter is not None:
        continued_adapter.weights(config, classes)  # An unfit one is refused before others join.
    steps_line = _of_steps(count, given, values)
    values["export_to"] = str(Path(given["out"], "adapter" if rank else "export"))
    return values, [
        f"{Reason.METHOD} {method}",
        f"{Reason.DATA} {data_line}",
        *token_lines,
        f"{Reason.STEPS} {steps_line}",
        f"{Reason.RESULT} {_result({**values, **given})}",
    ]


def _method(config: Config) -> str:
    lora = config.lora
    rate = f"learning rate {config.train.lr:g}"
    if lora.rank is None:
        return f"full fine-tuning, as you asked, at {rate}"
    if lora.adapter is not None:
        return (
            f"the LoRA adapter {lora.adapter} of {config.model.path} is trained further, at {rate}"
        )
    layers = "all linear layers" if lora.targets == "all-linear" else lora.targets
    return (
        f"LoRA of rank {lora.rank} on {layers}, at {rate}; adapters need little memory and traffic"
    )


def _of_experts(config: Config, is_arranged: bool, values: Values) -> str:
    """Add the layers to adapt in place of a model's experts; returns the end of a line.

    An arrangement finds them under ``FEWER_TARGETS``, and decides by the machines and their links.
    """
    if not getattr(configured(config).get_text_config(), "num_experts_per_tok", None):
        return ""
    model = bare(config)
    targets = attention_targets(model)
    if not targets:
        return ""
    if is_arranged:
        values[FEWER_TARGETS] = targets
        return ""
    count = values_on_experts(model, config.lora.rank or 0)
    if count <= _MOST_ON_EXPERTS:
        return ""
    values["lora.targets"] = targets
    return f"\nadapters: only on {targets}, since those of the experts would have {count:,} values"


def _result(values: Mapping[str, Any]) -> str:
    which = "the last model"
    if values.get("train.load_best_model_at_end"):
        which = "the checkpoint with the lowest validation loss, against overfitting,"
    if not values["export_to"]:
        return f"{which} is kept"
    return f"{which} is exported to {values['export_to']}"


def _of_texts(
    config: Config,
    tokenizer: Tokenizer,
    given: Mapping[str, Any],
    values: Values,
    scratch: Path | None,
) -> tuple[int, str, Tokens]:
    """Add the settings of a language model's data.

    Returns:
        The number of training samples, a line on the data, and the tokens of a part of them.
    """
    # A table with questions and answers often has a column that joins them, without the template.
    found = texts.read(_with_loss(config, given.get("data.loss", "assistant")), shared=scratch)
    records = found.train
    some = _some(records)
    loss = given.get("data.loss", "all")
    if "data.loss" not in given and not records.are_texts:
        loss = _loss_of_chats(config, tokenizer, some)
    values |= {"data.loss": loss, "data.pack": records.are_texts, "train.examples": _EXAMPLES}
    tokenized = tokenizer.continued(some, loss)
    sizes = tokenized.starts.diff().numpy()
    limit = Causal().limit(configured(config))
    if given.get("data.pack", records.are_texts):
        tokens = float(sizes.mean()) * len(records)
        context = min(next((n for n in _PACKED if tokens >= n * _PACKS), _PACKED[-1]), limit)
        samples = max(1, round(tokens / (given.get("model.context") or context)))
        why = "since texts are packed"
    else:
        longest = max(
            sizes.max(), int(tokenizer.continued(_longest(records), loss).starts.diff().max())
        )
        most = max(_LONG, int(np.quantile(sizes, 0.99)))
        context = min(in_buckets(int(min(longest, most))), limit)
        samples = len(records)
        why = f"since the longest has {longest:,}"
        if longest > context:
            why += " and is truncated"
    values["model.context"] = context
    if given.get("model.context"):
        context = given["model.context"]
        why = "as you asked"
    if found.validation is None:
        samples -= _held_out(samples, given, values)
    what = counted(len(records), "chat")
    if records.are_texts:
        what = f"{counted(len(records), 'text')} without a chat template"
    counts = "all tokens" if loss == "all" else "the answers only"
    line = f"{what}, with the loss on {counts}, in a context of {context:,} tokens, {why}"
    return max(1, samples), line, tokenized


def _held_out(samples: int, given: Mapping[str, Any], values: Values) -> int:
    """Add the share of so many ``samples`` that is kept for validation; returns their number."""
    share = min(0.05, _MOST_HELD_OUT / samples)
    share = max(share, min(0.2, _EXAMPLES / samples))  # The examples are held-out prompts.
    values["data.validation"] = round(share, 6) if samples > 1 else 0.0
    share = given.get("data.validation", values["data.validation"])
    return math.ceil(samples * share) if isinstance(share, int | float) else 0


def _with_loss(config: Config, loss: str) -> Config:
    return dataclasses.replace(config.draft(), data=dataclasses.replace(config.data, loss=loss))


def _some(records: Sequence[Record]) -> list[Record]:
    return [records[k] for k in evenly_spread(len(records), _LOOKED_AT).tolist()]


def _loss_of_chats(config: Config, tokenizer: Tokenizer, some: Sequence[Record]) -> str:
    """Choose ``data.loss`` so that the model is trained on the text that a chat program sends."""
    if not all(record.exchange for record in some):
        return "assistant"
    if not tokenizer.own.chat_template:
        return "completion"
    if not any(message["role"] == ASSISTANT for chat in some for message in chat.content[:-1]):
        return "assistant"
    # Earlier answers in a prompt are not to be learned, which only "completion" can do. But it
    # writes a row of two plain texts without the template, so it must not meet one.
    marked = _some(texts.read(_with_loss(config, "completion")).train)
    has_plain_rows = any(completion(record.content)[1] for record in marked)
    return "assistant" if has_plain_rows else "completion"


def _of_untrained_tokens(
    config: Config, tokenizer: Tokenizer, tokens: Tokens, values: Values
) -> list[str]:
    """Give trainable rows to the tokens that the model can't learn otherwise; returns a line."""
    found = untrained_tokens(config, tokenizer, tokens)
    if not found:
        return []
    values["lora.tokens"] = ",".join(map(str, sorted({*config.lora._token_ids, *found})))
    names = ", ".join(found.values())
    return [f"tokens: the model has never learned to write {names}, whose weights are trained too"]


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
    if "train.epochs" not in given:  # Small data get more epochs, to reach enough steps.
        epochs = max(epochs, min(_MOST_EPOCHS, -(-_STEPS // epoch)))
        values["train.epochs"] = epochs
    steps = given.get("train.steps") or epochs * epoch
    if {**values, **given}.get("data.validation") != 0:
        values["train.load_best_model_at_end"] = True
        if steps < 3 * epoch and epoch > _STEPS:  # The ends of epochs would be too few to choose.
            values["train.eval_steps"] = epoch // 4
    if given.keys() & {"train.batch", "train.epochs", "train.steps"}:
        why = "by your settings"
    elif steps >= _STEPS:
        why = f"the largest batch that gives {_STEPS} steps"
    else:
        why = "which is all that so few samples are good for"
    length = "" if given.get("train.steps") else f" in {counted(epochs, 'epoch')}"
    return f"about {steps:,}{length}, each of {counted(batch, 'sample')}, {why}"

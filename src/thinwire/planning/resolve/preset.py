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
from thinwire.config.config import CAUSAL, KINDS, PRETRAINED, TEXTS, Config, ConfigError
from thinwire.config.requests import Reason
from thinwire.data.conversations import ASSISTANT, find_completion
from thinwire.data.record import Record, RecordList
from thinwire.data.stored import StoredRecords
from thinwire.planning.resolve import device
from thinwire.planning.resolve.batch_size import MIN_STEPS, OpenBatch, choose_eval_steps
from thinwire.planning.resolve.resolve import Launcher, resolve
from thinwire.tasks.batches import spaced_indices
from thinwire.tasks.pretrained import continued_adapter, texts
from thinwire.tasks.pretrained.facts import load_facts
from thinwire.tasks.pretrained.model import load_hf_config
from thinwire.tasks.pretrained.preferences.tokens import encode_pair
from thinwire.tasks.pretrained.samples import round_to_bucket
from thinwire.tasks.pretrained.task import CausalTask
from thinwire.tasks.pretrained.tokens import Tokenizer, Tokens
from thinwire.tasks.pretrained.untrained_tokens import find_untrained_tokens
from thinwire.tasks.registry import task_of
from thinwire.utils import devices
from thinwire.utils.console.words import counted

RANK = 16
_BATCHES = (16, 8, 4)
_MAX_EPOCHS = 10
_MAX_PAIR_EPOCHS = 3  # DPO soon overfits.
_EPOCHS = ((10_000, 1), (3_000, 2), (0, 3))  # from so many samples on
_EXAMPLES = 3
_MAX_HELD_OUT = 500
#: Validation samples from which their loss chooses the result. On fewer it is mostly chance, and in
#: a small file of facts it is lowest before any fact is learned.
_MIN_TO_CHOOSE = 50
_SAMPLED_TEXTS = 4000  # texts that are tokenized to choose the defaults
_LONGEST_TEXTS = 64  # texts that are tokenized beside them
_LONG_TOKENS = 4096  # tokens, beyond which one text in a hundred may be truncated
_PACKED_CONTEXTS = (1024, 512, 256, 128)  # the contexts of packed texts
_MIN_PACKS = 200  # samples that packed texts should give at least

#: Values in the adapters of experts, unless the machines are measured. Each takes 16 bytes.
_MAX_EXPERT_VALUES = 100_000_000
#: The key of ``ArrangeRequest.fewer_targets`` among the defaults, which is no setting.
FEWER_TARGETS = "fewer targets"
#: The same for ``ArrangeRequest.open_batch``.
OPEN_BATCH = "open batch"
#: With any of these, the user has decided how a step is made up.
_OF_BATCHES = {"train.batch", "train.accumulate", "pipeline.microbatches", "parallel.shares"}

Values = dict[str, Any]


def choose_preset(
    explicit: Mapping[str, Any], is_arranged: bool, scratch: Path | None = None, nodes: int = 1
) -> tuple[Values, list[str]]:
    """Return the defaults for the ``explicit`` settings, and lines that explain the choices.

    The tokens of the data are left in ``scratch``, where the later phases of the run find them.
    The run has ``nodes`` machines.

    Raises:
        ConfigError: A setting, the model or the data is invalid.
    """
    rank = explicit.get("lora.rank", RANK)
    defaults: Values = {"lora.rank": rank}
    if rank:
        defaults |= {"lora.alpha": 2.0 * rank, "lora.targets": "all-linear"}
    prefixes = ("model.", "lora.", "data.", "train.", "plugin", "device")
    relevant = {name: value for name, value in explicit.items() if name.startswith(prefixes)}
    if KINDS[by_name.build(relevant).model.kind] not in PRETRAINED:
        raise ConfigError("thinwire finetune is for models of the transformers library; use train")
    config = resolve(by_name.build(defaults | relevant | {"nproc": 1}))
    if rank and not is_arranged and "model.dtype" not in explicit:
        defaults |= _choose_dtypes(config)
    target_lines = []
    if rank and not explicit.keys() & {"lora.targets", "lora.adapter", "lora.layout"}:
        target_lines = _set_default_targets(config, is_arranged, defaults, scratch)
    token_lines = []
    classes: Sequence[str] = ()
    if config.train.dpo:
        count, held_out, data_line = _set_pair_defaults(config, explicit, defaults)
    elif KINDS[config.model.kind] == CAUSAL:
        tokenizer = Tokenizer.from_config(config)
        tokenizer.enable_cache()
        count, held_out, data_line, tokens = _set_text_defaults(
            config, tokenizer, explicit, defaults, scratch
        )
        if rank and explicit.get("lora.tokens", "") is not None:
            token_lines = _unfreeze_untrained_tokens(config, tokenizer, tokens, defaults)
        if scratch is not None:
            # The run reports an error itself, with what it knows of the machines by then.
            with contextlib.suppress(ConfigError):
                settings = {name: x for name, x in defaults.items() if name != FEWER_TARGETS}
                chosen = resolve(by_name.build(settings | relevant | {"nproc": 1}))
                CausalTask().load_texts(chosen, scratch, tokenizer)
    else:
        count, held_out, data_line, classes = _describe_task_data(config, scratch)
    if config.lora.adapter is not None:
        # An incompatible adapter is refused now, before other machines join.
        continued_adapter.load_adapter_weights(config, classes)
    steps_line = _set_step_defaults(count, explicit, defaults)
    _set_result_defaults(held_out, explicit, defaults)
    batch_lines = _enlarge_batch(config, count, explicit, defaults, None if is_arranged else nodes)
    defaults["export_to"] = str(Path(explicit["out"], "adapter" if rank else "export"))
    objective = f"DPO with beta {config.train.beta:g}; " if config.train.dpo else ""
    return defaults, [
        f"{Reason.METHOD} {objective}{_describe_tuning_method(config, defaults | relevant)}",
        *target_lines,
        f"{Reason.DATA} {data_line}",
        *token_lines,
        *(batch_lines or [f"{Reason.STEPS} {steps_line}"]),
        f"{Reason.RESULT} {_describe_final_model(held_out, explicit, defaults)}",
    ]


def _describe_task_data(
    config: Config, scratch: Path | None
) -> tuple[int, int, str, Sequence[str]]:
    """Return the numbers of training and validation samples, a line on them, and their classes."""
    task = task_of(config)
    data = task.load_data(config, scratch)
    splits = task.build_splits(config, data)
    return len(splits.training), len(splits.validation), data.description, data.class_names


def _choose_dtypes(config: Config) -> Values:
    """Return the dtypes of a LoRA run whose machines are not measured."""
    first = device.select_device(config.device)
    if config.train.precision in ("auto", "fastest"):
        # Any CUDA card holds bfloat16, and a faster card may be among the run's other ones.
        if first.type == "cuda" or devices.has_bf16(first):
            return {"model.dtype": "bfloat16", "train.precision": "fastest"}
    elif devices.has_bf16(first) or (first.type == "cuda" and config.train.precision == "fp16"):
        return {"model.dtype": "bfloat16"}
    return {}


def _describe_tuning_method(config: Config, settings: Mapping[str, Any]) -> str:
    lora = config.lora
    rate = f"learning rate {settings.get('train.lr', config.train.lr):g}"
    if lora.rank is None:
        return f"full fine-tuning, as you asked, at {rate}"
    if lora.adapter is not None:
        return (
            f"the LoRA adapter {lora.adapter} of {config.model.path} is trained further, at {rate}"
        )
    targets = settings["lora.targets"]
    layers = "all linear layers" if targets == "all-linear" else targets
    return (
        f"LoRA of rank {lora.rank} on {layers}, at {rate}; adapters need little memory and traffic"
    )


def _set_default_targets(
    config: Config, is_arranged: bool, defaults: Values, scratch: Path | None
) -> list[str]:
    """Choose the layers to adapt, and return lines on those that are left out.

    Adapters on experts may be too large. If the run is arranged, the layers to adapt instead are
    stored under ``FEWER_TARGETS``, and the arrangement decides by the machines and their links.
    """
    facts = load_facts(config, scratch, try_lora=True)
    accepted = facts.default_targets
    if accepted is None:
        return []
    defaults["lora.targets"] = accepted.targets
    targets = facts.attention_targets
    if not accepted.adapts_experts or not targets:
        return accepted.notes
    if is_arranged:
        defaults[FEWER_TARGETS] = targets
        return accepted.notes
    count = facts.expert_lora_parameters * (config.lora.rank or 0)
    if count <= _MAX_EXPERT_VALUES:
        return accepted.notes
    defaults["lora.targets"] = targets
    return [f"adapters: only on {targets}, since those of the experts would have {count:,} values"]


def _set_result_defaults(held_out: int, explicit: Mapping[str, Any], defaults: Values) -> None:
    """Let the loss of ``held_out`` validation samples choose the result, if they are enough."""
    if not held_out or explicit.get("train.early_stopping_patience"):
        return
    if explicit.get("train.load_best_model_at_end", held_out >= _MIN_TO_CHOOSE):
        defaults["train.load_best_model_at_end"] = True
    else:
        defaults["train.save_best"] = True


def _describe_final_model(held_out: int, explicit: Mapping[str, Any], defaults: Values) -> str:
    settings = {**defaults, **explicit}
    subject = "the last model"
    reason = ""
    if settings.get("train.load_best_model_at_end") or settings.get(
        "train.early_stopping_patience"
    ):
        subject = "the checkpoint with the lowest validation loss, against overfitting,"
    elif held_out and "train.load_best_model_at_end" not in explicit:
        reason = f", since it takes {_MIN_TO_CHOOSE} validation samples to choose the best step"
    if not settings["export_to"]:
        return f"{subject} is kept{reason}"
    return f"{subject} is exported to {settings['export_to']}{reason}"


def _set_text_defaults(
    config: Config,
    tokenizer: Tokenizer,
    explicit: Mapping[str, Any],
    defaults: Values,
    scratch: Path | None,
) -> tuple[int, int, str, Tokens]:
    """Add the settings of a language model's data.

    Returns:
        The numbers of training and validation samples, a line on the data, and the tokens of a
        part of them.
    """
    # A table with questions and answers often has a column that joins them, without the template.
    requested_loss = explicit.get("data.loss", "assistant")
    splits = texts.read_records(_replace_loss(config, requested_loss), cache_dir=scratch)
    records = splits.train
    subset = _sample_records(records)
    loss = explicit.get("data.loss", "all")
    if "data.loss" not in explicit and not records.are_texts:
        loss = _choose_chat_loss(config, tokenizer, subset)
    defaults |= {"data.loss": loss, "data.pack": records.are_texts, "train.examples": _EXAMPLES}
    tokenized = tokenizer.encode_for_lm(subset, loss)
    sizes = tokenized.starts.diff().numpy()
    limit = CausalTask().max_positions(load_hf_config(config))
    if explicit.get("data.pack", records.are_texts):
        tokens = float(sizes.mean()) * len(records)
        fitting = (n for n in _PACKED_CONTEXTS if tokens >= n * _MIN_PACKS)
        context = min(next(fitting, _PACKED_CONTEXTS[-1]), limit)
        samples = max(1, round(tokens / (explicit.get("model.context") or context)))
        # The validation texts are taken to have as many tokens for their size as these.
        share = _record_sizes(splits.validation or ()).sum() / max(1, _record_sizes(records).sum())
        held_out = math.ceil(samples * share)
        reason = "since texts are packed"
    else:
        candidates = [record for part in splits.parts.values() for record in _longest_records(part)]
        long_texts = tokenizer.encode_for_lm(candidates, loss)
        context, reason = _choose_context(sizes, int(long_texts.starts.diff().max()), limit)
        samples = len(records)
        held_out = len(splits.validation or ())
    defaults["model.context"] = context
    if explicit.get("model.context"):
        context = explicit["model.context"]
        reason = "as you asked"
    if splits.validation is None:
        held_out = _set_validation_share(samples, explicit, defaults)
        samples -= held_out
    line = f"{_describe_records(records, loss)}, in a context of {context:,} tokens, {reason}"
    return max(1, samples), held_out, line, tokenized


def _set_pair_defaults(
    config: Config, explicit: Mapping[str, Any], defaults: Values
) -> tuple[int, int, str]:
    """Add the settings of preference pairs; return their numbers in both splits, and a line."""
    splits = texts.read_records(config)
    tokenizer = Tokenizer.from_config(config)
    sizes = np.array([encode_pair(x, tokenizer).length for x in _sample_records(splits.train)])
    candidates = [pair for part in splits.parts.values() for pair in _longest_records(part)]
    longest = max(encode_pair(pair, tokenizer).length for pair in candidates)
    limit = CausalTask().max_positions(load_hf_config(config))
    context, reason = _choose_context(sizes, longest, limit)
    defaults |= {"model.context": context, "train.examples": _EXAMPLES}
    if explicit.get("model.context"):
        context = explicit["model.context"]
        reason = "as you asked"
    samples = len(splits.train)
    held_out = len(splits.validation or ())
    if splits.validation is None:
        held_out = _set_validation_share(samples, explicit, defaults)
        samples -= held_out
    subject = f"{counted(len(splits.train), 'pair')} of a chosen and a rejected answer"
    line = f"{subject}, each with its prompt in a context of {context:,} tokens, {reason}"
    return max(1, samples), held_out, line


def _choose_context(sizes: np.ndarray, longest: int, limit: int) -> tuple[int, str]:
    """Return the context for whole texts, of which some have ``sizes``, and the reason for it."""
    longest = max(int(sizes.max()), longest)
    # This is the length of a text. One between two texts would follow a single outlier.
    cap = max(_LONG_TOKENS, int(np.quantile(sizes, 0.99, method="lower")))
    context = min(round_to_bucket(min(longest, cap)), limit)
    reason = f"since the longest has {longest:,}"
    if longest > context:
        reason += " and is truncated"
    return context, reason


def _describe_records(records: RecordList | StoredRecords, loss: str) -> str:
    subject = counted(len(records), "chat")
    if records.are_texts:
        subject = f"{counted(len(records), 'text')} without a chat template"
    scope = "all tokens" if loss == "all" else "the answers only"
    return f"{subject}, with the loss on {scope}"


def _set_validation_share(samples: int, explicit: Mapping[str, Any], defaults: Values) -> int:
    """Set the default validation share, and return the number of held-out samples."""
    share = min(0.05, _MAX_HELD_OUT / samples)
    share = max(share, min(0.2, _EXAMPLES / samples))  # The examples are held-out prompts.
    defaults["data.validation"] = round(share, 6) if samples > 1 else 0.0
    share = explicit.get("data.validation", defaults["data.validation"])
    return math.ceil(samples * share) if isinstance(share, int | float) else 0


def _replace_loss(config: Config, loss: str) -> Config:
    return dataclasses.replace(config.draft(), data=dataclasses.replace(config.data, loss=loss))


def _sample_records(records: Sequence[Record]) -> list[Record]:
    return [records[k] for k in spaced_indices(len(records), _SAMPLED_TEXTS).tolist()]


def _choose_chat_loss(config: Config, tokenizer: Tokenizer, records: Sequence[Record]) -> str:
    """Choose ``data.loss`` so that the model is trained on the text that a chat program sends."""
    if not all(record.exchange for record in records):
        return "assistant"
    if not tokenizer.hf.chat_template:
        return "completion"
    if not any(message["role"] == ASSISTANT for chat in records for message in chat.content[:-1]):
        return "assistant"
    # Earlier answers in a prompt are not to be learned, which only "completion" can do. But it
    # writes a row of two plain texts without the template, so it must not meet one.
    marked = _sample_records(texts.read_records(_replace_loss(config, "completion")).train)
    has_plain_rows = any(find_completion(record.content)[1] for record in marked)
    return "assistant" if has_plain_rows else "completion"


def _unfreeze_untrained_tokens(
    config: Config, tokenizer: Tokenizer, tokens: Tokens, defaults: Values
) -> list[str]:
    """Make the rows of tokens trainable that the model can't learn otherwise, and describe them."""
    untrained = find_untrained_tokens(config, tokenizer, tokens)
    if not untrained:
        return []
    defaults["lora.tokens"] = ",".join(map(str, sorted({*config.lora.token_ids, *untrained})))
    names = ", ".join(untrained.values())
    return [f"tokens: the model has never learned to write {names}, whose weights are trained too"]


def _record_sizes(records: Sequence[Record]) -> np.ndarray:
    if isinstance(records, StoredRecords):
        return records.sizes
    return np.array([record.size for record in records])


def _longest_records(records: Sequence[Record]) -> list[Record]:
    return [records[int(index)] for index in np.argsort(_record_sizes(records))[-_LONGEST_TEXTS:]]


def _limit_samples(count: int, explicit: Mapping[str, Any]) -> int:
    """Return how many of ``count`` samples are trained on."""
    limit = explicit.get("train.samples") or (256 if explicit.get("train.quick") else count)
    return min(count, limit)


def _enlarge_batch(
    config: Config, count: int, explicit: Mapping[str, Any], defaults: Values, nodes: int | None
) -> list[str]:
    """Suit the default batch to the pipeline on ``nodes`` machines, and describe a change.

    Without ``nodes``, the arrangement does that, with what is stored under ``OPEN_BATCH``.
    """
    # Only of texts does a larger batch make more micro-batches.
    if explicit.keys() & _OF_BATCHES or KINDS[config.model.kind] not in TEXTS:
        return []
    open_batch = OpenBatch(
        defaults["train.batch"],
        _limit_samples(count, explicit),
        explicit.get("train.epochs") or defaults["train.epochs"],
        explicit.get("train.steps"),
        None if "train.lr" in explicit else config.train.lr,
        "train.eval_steps" in defaults and "train.eval_steps" not in explicit,
    )
    if open_batch.limit <= max(open_batch.batch, _BATCHES[0]):
        return []
    if nodes is None:
        defaults[OPEN_BATCH] = list(open_batch)
        return []
    stages, replicas = _count_stages({**defaults, **explicit}, nodes)
    batch = open_batch.size_for(stages, replicas)
    settings, lines = open_batch.enlarge(batch, stages * replicas, task_of(config).sample_noun)
    defaults |= settings
    return lines


def _count_stages(settings: Values, nodes: int) -> tuple[int, int]:
    """Return the stages that work at once in a pipeline, and its replicas, as the user has laid
    them out."""
    launcher = Launcher()
    if nodes > 1:
        launcher = Launcher(nodes=nodes)
        settings = settings | {"machines": nodes, "address": "any"}
        if settings.get("data.own"):
            settings = {"parallel.data": nodes} | settings
    try:
        config = resolve(by_name.build(settings), launcher)
    except ConfigError:  # which the run reports itself
        return 1, 1
    stages = config.num_stages if config.link.transport == "memory" else config.ranks
    return stages, config.parallel.data


def _set_step_defaults(count: int, explicit: Mapping[str, Any], defaults: Values) -> str:
    """Set the default batch size, epochs and validations for ``count`` samples; describe them."""
    count = _limit_samples(count, explicit)
    epochs = explicit.get("train.epochs") or next(n for floor, n in _EPOCHS if count >= floor)
    fitting = (n for n in _BATCHES if count * epochs >= n * MIN_STEPS)
    batch = next(fitting, min(_BATCHES[-1], count))
    batch = max(batch, explicit.get("pipeline.microbatches", 1), explicit.get("parallel.data", 1))
    defaults["train.batch"] = batch
    batch = min(count, explicit.get("train.batch", batch) * explicit.get("train.accumulate", 1))
    epoch = max(1, -(-count // batch))
    has_pairs = explicit.get("train.dpo")
    max_epochs = _MAX_PAIR_EPOCHS if has_pairs else _MAX_EPOCHS
    if "train.epochs" not in explicit:  # Small data get more epochs, to reach enough steps.
        epochs = max(epochs, min(max_epochs, -(-MIN_STEPS // epoch)))
        defaults["train.epochs"] = epochs
    steps = explicit.get("train.steps") or epochs * epoch
    if {**defaults, **explicit}.get("data.validation") != 0:
        interval = choose_eval_steps(steps, epoch)
        if interval is not None:
            defaults["train.eval_steps"] = interval
    if explicit.keys() & {"train.batch", "train.epochs", "train.steps"}:
        reason = "by your settings"
    elif steps >= MIN_STEPS:
        reason = f"the largest batch that gives {MIN_STEPS} steps"
    else:
        reason = "which is all that so few samples are good for"
    length = "" if explicit.get("train.steps") else f" in {counted(epochs, 'epoch')}"
    size = counted(batch, "pair" if has_pairs else "sample")
    return f"about {steps:,}{length}, each of {size}, {reason}"

"""Chooses the recipe of ``thinwire finetune``, most of which follows from the data."""

from __future__ import annotations

import contextlib
import dataclasses
import math
import os
from collections.abc import Sequence
from pathlib import Path

from thinwire.app.config.choices import RANK, Arrangement, Recipe, compose
from thinwire.app.config.config import CAUSAL, KINDS, PRETRAINED, TEXTS, Config, ConfigError
from thinwire.app.config.given import Given
from thinwire.app.config.requests import Reason
from thinwire.app.planning.resolve import batch_size
from thinwire.app.planning.resolve.dtypes import assume_sites, choose_dtypes
from thinwire.app.planning.resolve.resolve import Launcher, resolve
from thinwire.app.planning.resolve.treatment import Treatment, treat_pairs, treat_texts
from thinwire.app.tasks.pretrained import continued_adapter, texts
from thinwire.app.tasks.pretrained.facts import load_facts
from thinwire.app.tasks.pretrained.task import CausalTask
from thinwire.app.tasks.pretrained.token_lists import Tokens
from thinwire.app.tasks.pretrained.tokens import Tokenizer
from thinwire.app.tasks.pretrained.untrained_tokens import find_untrained_tokens
from thinwire.app.tasks.registry import task_of

_EXAMPLES = 3
_MAX_HELD_OUT = 500
#: Validation samples from which their loss chooses the result. On fewer it is mostly chance, and in
#: a small file of facts it is lowest before any fact is learned.
_MIN_TO_CHOOSE = 50

#: Values in the adapters of experts, unless the machines are measured. Each takes 16 bytes.
_MAX_EXPERT_VALUES = 100_000_000
#: The recipe depends on the given settings with these prefixes only.
_RELEVANT = ("model.", "lora.", "data.", "train.", "plugin", "device")


def choose_recipe(
    given: Given, others: dict[str, object], scratch: Path | None = None, nodes: int = 1
) -> Recipe:
    """Return the recipe of a new run on ``nodes`` machines, with the command's ``others``.

    If the machines are to be measured, the recipe leaves open what depends on them. Otherwise the
    same rules are applied to assumed ones. The tokens of the data are left in ``scratch``, where
    the later phases of the run find them.

    Raises:
        ConfigError: A setting, the model or the data is invalid.
    """
    is_measured = given.arrange != "none"
    recipe = Recipe(others=others, prefers_bf16=True).defer_to(given).fill(given, rank=RANK)
    if recipe.rank:
        recipe = recipe.fill(given, alpha=2.0 * recipe.rank, targets="all-linear")
    config = _resolve_alone(given, recipe)
    if KINDS[config.model.kind] == CAUSAL:  # The tokens are cached with the examples' prompts.
        examples = given.get("train.examples", _EXAMPLES)
        is_exact = given.get("train.exact_validation", False)
        causal = {"train.examples": examples, "train.exact_validation": is_exact}
        recipe = dataclasses.replace(recipe, others=others | causal)
    dtype_lines: Sequence[str] = ()
    if not is_measured:
        recipe, dtype_lines = _choose_unmeasured_dtype(config, given, recipe, nodes)
    target_lines: Sequence[str] = ()
    if recipe.rank and not given.keys() & {"lora.targets", "lora.adapter", "lora.layout"}:
        recipe, target_lines = _choose_targets(config, recipe, is_measured, scratch)

    token_lines: Sequence[str] = ()
    classes: Sequence[str] = ()
    if KINDS[config.model.kind] == CAUSAL:
        recipe, held_out, data_line, token_lines = _suit_texts(config, given, recipe, scratch)
    else:
        samples, held_out, data_line, classes = _describe_task_data(config, scratch)
        recipe = dataclasses.replace(recipe, samples=samples)
    if config.lora.adapter is not None:
        # An incompatible adapter is refused now, before other machines join.
        continued_adapter.load_adapter_weights(config, classes)

    recipe = _choose_result(held_out, given, recipe)
    recipe, steps_line = _choose_steps(config, given, recipe, nodes)
    objective = f"DPO with beta {config.train.beta:g}; " if config.train.dpo else ""
    reasons = [
        f"{Reason.METHOD} {objective}{_describe_tuning_method(config, recipe)}",
        *dtype_lines,
        *target_lines,
        f"{Reason.DATA} {data_line}",
        *token_lines,
        steps_line,
        f"{Reason.RESULT} {_describe_final_model(held_out, given, recipe)}",
    ]
    return dataclasses.replace(recipe, reasons=reasons)


def _resolve_alone(given: Given, recipe: Recipe) -> Config:
    """Return the settings with which one process reads the model and the data."""
    relevant = given.drop([name for name in given if not name.startswith(_RELEVANT)])
    config = compose(relevant, recipe, Arrangement(nproc=1))
    if KINDS[config.model.kind] not in PRETRAINED:
        raise ConfigError("thinwire finetune is for models of the transformers library; use train")
    return resolve(config)


def _choose_unmeasured_dtype(
    config: Config, given: Given, recipe: Recipe, nodes: int
) -> tuple[Recipe, Sequence[str]]:
    """Return the recipe with its dtype, and a line if only other machines rule out a faster one."""
    assumed = choose_dtypes(config, recipe, assume_sites(config, nodes))[0]
    tried = choose_dtypes(config, recipe, assume_sites(config, nodes, tries_cpu=True))[0]
    if tried == assumed or given.get("compare"):  # The baseline of a comparison sends float32.
        return assumed, []
    # Under torchrun, only the environment tells of other machines.
    if nodes == 1 and os.getenv("WORLD_SIZE") == os.getenv("LOCAL_WORLD_SIZE"):
        return tried, []
    line = (
        "note: the run takes float32, since the other machines are not measured; if they are "
        "faster in bfloat16, as this CPU is, give --model.dtype bfloat16"
    )
    return assumed, [line]


def _describe_task_data(
    config: Config, scratch: Path | None
) -> tuple[int, int, str, Sequence[str]]:
    """Return the numbers of training and validation samples, a line on them, and their classes."""
    task = task_of(config)
    data = task.load_data(config.with_sampled_data(), scratch)
    splits = task.build_splits(config, data)
    return splits.training.epoch_size, len(splits.validation), data.description, data.class_names


def _describe_tuning_method(config: Config, recipe: Recipe) -> str:
    lora = config.lora
    rate = f"learning rate {recipe.lr:g}"
    if lora.rank is None:
        return f"full fine-tuning, as you asked, at {rate}"
    if lora.adapter is not None:
        return (
            f"the LoRA adapter {lora.adapter} of {config.model.path} is trained further, at {rate}"
        )
    layers = "all linear layers" if recipe.targets == "all-linear" else recipe.targets
    return (
        f"LoRA of rank {lora.rank} on {layers}, at {rate}; adapters need little memory and traffic"
    )


def _choose_targets(
    config: Config, recipe: Recipe, is_measured: bool, scratch: Path | None
) -> tuple[Recipe, Sequence[str]]:
    """Return the recipe with the layers to adapt, and lines on those that are left out.

    Adapters on experts may be too large, which a measured run decides by its machines and links.
    """
    facts = load_facts(config, scratch, try_lora=True)
    accepted = facts.default_targets
    if accepted is None:
        return recipe, []
    recipe = dataclasses.replace(recipe, targets=accepted.targets)
    targets = facts.attention_targets
    if not accepted.adapts_experts or not targets:
        return recipe, accepted.notes
    if is_measured:
        return dataclasses.replace(recipe, fewer_targets=targets), accepted.notes
    count = facts.expert_lora_parameters * (config.lora.rank or 0)
    if count <= _MAX_EXPERT_VALUES:
        return recipe, accepted.notes
    line = f"adapters: only on {targets}, since those of the experts would have {count:,} values"
    return dataclasses.replace(recipe, targets=targets), [line]


def _choose_result(held_out: int, given: Given, recipe: Recipe) -> Recipe:
    """Let the loss of ``held_out`` validation samples choose the result, if they are enough."""
    if not held_out or given.get("train.early_stopping_patience"):
        return recipe
    if given.get("train.load_best_model_at_end", held_out >= _MIN_TO_CHOOSE):
        return recipe.fill(given, load_best_model_at_end=True)
    return recipe.fill(given, save_best=True)


def _describe_final_model(held_out: int, given: Given, recipe: Recipe) -> str:
    subject = "the last model"
    reason = ""
    if recipe.load_best_model_at_end or given.get("train.early_stopping_patience"):
        subject = "the checkpoint with the lowest validation loss, against overfitting,"
    elif held_out and "train.load_best_model_at_end" not in given:
        reason = f", since it takes {_MIN_TO_CHOOSE} validation samples to choose the best step"
    folder = recipe.others.get("export_to")
    if not folder:
        return f"{subject} is kept{reason}"
    return f"{subject} is exported to {folder}{reason}"


def _suit_texts(
    config: Config, given: Given, recipe: Recipe, scratch: Path | None
) -> tuple[Recipe, int, str, Sequence[str]]:
    """Suit the recipe to a language model's data.

    Returns:
        The recipe, the number of validation samples, a line on the data, and lines on its tokens.
    """
    tokenizer = Tokenizer.from_config(config)
    records = None
    if config.train.dpo:
        records = texts.read_records(config)
        treatment = treat_pairs(config, tokenizer, records)
    else:
        tokenizer.enable_cache()
        treatment = treat_texts(config, tokenizer, recipe.loss, recipe.pack, scratch)
        recipe = recipe.fill(given, loss=treatment.loss, pack=treatment.pack)
    recipe, held_out = _apply_treatment(treatment, given, recipe)
    token_lines: Sequence[str] = ()
    if treatment.tokens and recipe.rank and given.get("lora.tokens", "") is not None:
        recipe, token_lines = _unfreeze_untrained_tokens(
            config, tokenizer, treatment.tokens, recipe
        )
    # How much of large data is tokenized depends on the steps, and a plan needs only a sample.
    if scratch is not None and not treatment.is_large:
        # The records of a mix depend on the share that is held out.
        records = None if config.data.mix else records
        # The run reports an error itself, with what it knows of the machines by then.
        with contextlib.suppress(ConfigError):
            data = CausalTask().load_texts(
                _resolve_alone(given, recipe), scratch, tokenizer, records
            )
            if data.pinned and data.records:  # Earlier runs may have left fewer to hold out.
                held_out = min(held_out, data.records["held_out"])
    return recipe, held_out, treatment.line, token_lines


def _apply_treatment(treatment: Treatment, given: Given, recipe: Recipe) -> tuple[Recipe, int]:
    """Return the recipe with the context and the samples, and the number of validation samples."""
    recipe = recipe.fill(given, context=treatment.context)
    recipe = dataclasses.replace(recipe, samples=treatment.samples)
    if treatment.held_out is None:
        return _hold_out(treatment.samples, given, recipe)
    return recipe, treatment.held_out


def _hold_out(samples: int, given: Given, recipe: Recipe) -> tuple[Recipe, int]:
    """Return the recipe that validates on some of the ``samples``, and the number of those."""
    share = min(0.05, _MAX_HELD_OUT / samples)
    share = max(share, min(0.2, _EXAMPLES / samples))  # The examples are held-out prompts.
    recipe = recipe.fill(given, validation=round(share, 6) if samples > 1 else 0.0)
    held_out = 0
    if isinstance(recipe.validation, int | float):
        held_out = math.ceil(samples * recipe.validation)
    return dataclasses.replace(recipe, samples=max(1, samples - held_out)), held_out


def _unfreeze_untrained_tokens(
    config: Config, tokenizer: Tokenizer, tokens: Tokens, recipe: Recipe
) -> tuple[Recipe, list[str]]:
    """Make the rows of tokens trainable that the model can't learn otherwise, and describe them."""
    untrained = find_untrained_tokens(config, tokenizer, tokens)
    if not untrained:
        return recipe, []
    ids = ",".join(map(str, sorted({*config.lora.token_ids, *untrained})))
    names = ", ".join(untrained.values())
    line = f"tokens: the model has never learned to write {names}, whose weights are trained too"
    return dataclasses.replace(recipe, tokens=ids), [line]


def _choose_steps(config: Config, given: Given, recipe: Recipe, nodes: int) -> tuple[Recipe, str]:
    """Return the recipe with its batch and its epochs, and a line on them."""
    samples = max(1, recipe.samples or 1)
    limit = config.train.samples or (256 if config.train.quick else samples)
    recipe = dataclasses.replace(recipe, samples=min(samples, limit), lr=config.train.lr)
    usual = batch_size.choose_batch(given, recipe)
    line = f"{Reason.STEPS} {batch_size.describe_steps(given, usual)}"
    # Only of texts does a larger batch make more micro-batches.
    if not batch_size.is_batch_open(given) or KINDS[config.model.kind] not in TEXTS:
        return dataclasses.replace(usual, samples=None), line
    if given.arrange != "none":
        return usual, line
    stages, replicas = _count_stages(given, usual, nodes)
    grown = batch_size.choose_batch(given, usual, stages, replicas)
    if grown != usual:
        noun = task_of(config).sample_noun
        line = batch_size.describe_growth(given, usual, grown, stages * replicas, noun)
    return grown, line


def _count_stages(given: Given, recipe: Recipe, nodes: int) -> tuple[int, int]:
    """Return the stages that work at once in a pipeline, and its replicas, as the user has laid
    them out."""
    machines = nodes if nodes > 1 else None
    try:
        config = compose(given, recipe, Arrangement.for_machines(given, machines))
        config = resolve(config, Launcher(nodes=machines))
    except ConfigError:  # which the run reports itself
        return 1, 1
    stages = config.num_stages if config.link.transport == "memory" else config.ranks
    return stages, config.parallel.data

"""Convert the settings of the optimizer, its learning rate, validation, checkpoints and logs."""

from __future__ import annotations

import math

from thinwire.app.config.foreign import notes
from thinwire.app.config.foreign.section import Section

#: Our schedules by the names of transformers' that are the same after the warm-up.
_SCHEDULES = {
    "cosine": "cosine",
    "cosine_with_min_lr": "cosine",
    "linear": "linear",
    "constant": "constant",
    "constant_with_warmup": "constant",
}
_LOGS = ("tensorboard", "wandb", "trackio")


def convert(file: Section) -> None:
    """Take the settings of training out of ``file``, after those of the data."""
    _convert_length(file)
    _convert_optimizer(file)
    _convert_schedule(file)
    _convert_warmup(file)
    _convert_validation(file)
    _convert_output(file)


def _convert_length(file: Section) -> None:
    """Convert the number and the size of the steps."""
    values, name = file.values, file.find_name("num_epochs", "num_train_epochs")
    epochs = file.take_number(name, 1 if file.is_axolotl else 3)
    if (steps := file.take_int("max_steps")) > 0:
        values["train.steps"] = steps
    else:
        values["train.epochs"] = math.ceil(epochs)
        if epochs % 1:
            file.warn(name, epochs, f"it is rounded up to {math.ceil(epochs)} (see --steps)")
    name, times = file.find_name("micro_batch_size", "per_device_train_batch_size"), 1
    total = file.take_int("batch_size") if file.is_axolotl else 0
    if "gradient_accumulation_steps" in file.rest:
        times = file.take_int("gradient_accumulation_steps")
        batch = file.take_int(name, total // max(1, times) or (1 if file.is_axolotl else 8))
        if total not in (0, batch * times):
            file.note_unused("batch_size", total)
    else:
        batch = file.take_int(name, 1 if file.is_axolotl else 8)
        times = max(1, total // max(1, batch))
    values |= {"train.batch": batch, "train.accumulate": times}


def _convert_optimizer(file: Section) -> None:
    values = file.values
    if "learning_rate" in file.rest or not file.is_axolotl:  # axolotl has no default
        values["train.lr"] = float(file.take_number("learning_rate", 2e-5))
    values["train.seed"] = file.take_int("seed", 42)
    values["train.clip"] = max(0.0, float(file.take_number("max_grad_norm", 1)))
    values["train.weight_decay"] = float(file.take_number("weight_decay"))
    values["train.adam_beta2"] = float(file.take_number("adam_beta2", 0.999))
    for name in ("adam_beta1", "adam_epsilon", "neftune_noise_alpha"):
        if name in file.rest:
            values[f"train.{name}"] = float(file.take_number(name))
    name = file.find_name("optimizer", "optim")
    if file.rest.get(name) in ("adamw_torch", "adamw_torch_fused"):
        del file.rest[name]
    elif not notes.is_harmless(notes.format_line(name, file.rest.get(name))):
        file.drop(name, instead="AdamW is used (see --train.optimizer)")


def _convert_schedule(file: Section) -> None:
    name = file.find_name("lr_scheduler", "lr_scheduler_type")
    theirs = file.take_text(name, "cosine" if file.is_axolotl else "linear")
    file.values["train.schedule"] = ours = _SCHEDULES.get(theirs, "cosine")
    if theirs not in _SCHEDULES:
        file.warn(name, theirs, f"the schedule is {ours}")
    if theirs == "constant":
        file.drop("warmup_steps", "warmup_ratio")
        file.rest["warmup_steps"] = 0
    options, floor = file.take_section("lr_scheduler_kwargs"), 0.0
    if theirs == "cosine_with_min_lr":
        floor = options.take_number("min_lr_rate")
        if peak := file.values.get("train.lr"):
            floor = options.take_number("min_lr") / peak or floor
    options.close()
    if theirs == "cosine":
        floor = file.take_number("cosine_min_lr_ratio")
    if theirs != "cosine" or not floor or file.rest.get("cosine_constant_lr_ratio") == 0:
        file.drop("cosine_min_lr_ratio", "cosine_constant_lr_ratio")
    if floor:
        file.values["train.min_lr_ratio"] = float(floor)


def _convert_warmup(file: Section) -> None:
    values = file.values
    values["train.warmup_rule"] = "axolotl" if file.is_axolotl else "transformers"
    if file.is_axolotl and not file.rest.keys() & {"warmup_steps", "warmup_ratio"}:
        values |= {"train.warmup": 0.03, "train.warmup_limit": 100}
        return
    steps, ratio = file.take_number("warmup_steps"), file.take_number("warmup_ratio")
    if steps and ratio:
        file.note_unused("warmup_ratio", ratio)
    if steps >= 1:
        values["train.warmup_steps"] = int(steps)
    elif steps:  # axolotl leaves such a fraction to transformers
        values["train.warmup_rule"] = "transformers"
    values["train.warmup"] = float(steps or ratio) if steps < 1 else 0.0


def _convert_validation(file: Section) -> None:
    """Convert when to validate, which changes the result only if the best model is kept."""
    values, strategy = file.values, file.find_name("eval_strategy", "evaluation_strategy")
    best = ("load_best_model_at_end", "early_stopping_patience")
    if values["data.validation"] == 0:
        file.drop("eval_steps")
        file.drop(*best, instead="there is nothing to validate on (see --data.validation)")
        return
    if file.take_flag("load_best_model_at_end"):
        values["train.load_best_model_at_end"] = True
    if (patience := file.take_int("early_stopping_patience")) > 0:
        values["train.early_stopping_patience"] = patience
    how = file.rest.pop(strategy, None)
    if file.is_axolotl or how == "steps":
        if how == "steps" and not file.is_axolotl:
            file.rest.setdefault("eval_steps", file.rest.get("logging_steps", 10))
        _convert_interval(file, "eval_steps", "train.eval_steps")
    else:
        file.drop("eval_steps")
    if file.rest.get("evals_per_epoch") == 1:
        del file.rest["evals_per_epoch"]
    if any(f"train.{name}" in values for name in best):
        instead = "the best model is chosen by one validation an epoch (see --train.eval-steps)"
        file.drop("evals_per_epoch", "eval_steps", instead=instead)


def _convert_output(file: Section) -> None:
    if out := file.take_text("output_dir"):
        file.values["out"] = out
    if file.is_axolotl or file.rest.get("save_strategy", "steps") == "steps":
        _convert_interval(file, "save_steps", "checkpoint.every")
    _convert_interval(file, "logging_steps", "train.log_every")
    asked = file.take_texts("report_to") + [name for name in _LOGS if file.take_flag(f"use_{name}")]
    if logs := [name for name in _LOGS if name in asked]:
        file.values["log"] = ",".join(logs)
    file.rest["report_to"] = [name for name in asked if name not in (*_LOGS, "none")] or False


def _convert_interval(file: Section, name: str, ours: str) -> None:
    """Convert a number of steps. A fraction of all steps needs ``max_steps``, or is left out."""
    every = file.take_number(name)
    if every >= 1:
        file.values[ours] = int(every)
    elif every > 0 and "train.steps" in file.values:
        file.values[ours] = math.ceil(every * file.values["train.steps"])
    elif every:
        file.rest[name] = every

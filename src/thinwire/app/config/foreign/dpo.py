"""Convert the settings that only a file for DPO has, and drop those that DPO does not follow."""

from __future__ import annotations

from thinwire.app.config import by_name
from thinwire.app.config.foreign.section import Section

#: The names under which the columns of a data set are found, by axolotl's setting for each.
_COLUMNS = {
    "field_messages": ("messages", "prompt", "conversation", "conversations", "chosen"),
    "field_prompt": ("prompt", "question", "instruction"),
    "field_system": ("system",),
    "field_chosen": ("chosen",),
    "field_rejected": ("rejected",),
}


def convert(file: Section) -> None:
    """Take the settings of DPO out of ``file``, before any others."""
    file.values["train.dpo"] = True
    _convert_loss(file)
    if not file.is_axolotl:
        file.rest.setdefault("learning_rate", 1e-6)
    if not (file.rest.get("use_peft") or file.rest.get("adapter")):
        name = "adapter" if file.is_axolotl else "use_peft"
        file.warn(name, "none", "DPO trains only adapters, so the run needs --lora.rank")
    if not file.take_flag("disable_dropout", True):
        file.warn("disable_dropout", False, "dropout is off")
    file.drop("lora_dropout")  # DPOTrainer switches it off as well.
    if file.rest.get("use_peft"):
        file.rest["lora_dropout"] = 0
    file.drop("neftune_noise_alpha", instead="no noise is added")
    file.drop("sample_packing", "packing", "train_on_inputs")
    instead = "only the prompt and the answer together are truncated (see --model.context)"
    file.drop("max_prompt_length", "max_prompt_len", "max_completion_length", instead=instead)


def _convert_loss(file: Section) -> None:
    options = file.take_section("trl") if file.is_axolotl else file
    beta = options.take_number("beta", 0.1)
    file.values["train.beta"] = float(file.take_number(file.find_name("rl_beta", "dpo_beta"), beta))
    if file.rest.get("dpo_beta") == file.values["train.beta"]:
        file.drop("dpo_beta")
    if options is not file:
        options.close()

    name = file.find_name("loss_type", "dpo_loss_type")
    default = "ipo" if file.take_text("rl") == "ipo" else "sigmoid"
    losses = file.take_texts(name) if name in file.rest else [default]
    known = next(x.choices for x in by_name.iter_settings() if x.name == "train.loss_type") or ()
    if len(losses) > 1 or losses[0] not in known:
        file.refuse(name, losses, f"has no counterpart; DPO here takes one of {', '.join(known)}")
    file.values["train.loss_type"] = losses[0]


def convert_entry(entry: Section) -> None:
    """Take the type and the columns out of one of axolotl's data sets."""
    fields = entry
    instead = "prompts get the tokenizer's chat template, unless they have a format already"
    if isinstance(entry.rest.get("type"), dict):
        fields = entry.take_section("type")
        entry.warn("type", fields.rest, instead)
    elif (kind := entry.take_text("type")) and kind.partition(".")[0] != "chat_template":
        entry.warn("type", kind, instead)
    for name, usual in _COLUMNS.items():
        column = fields.take_text(name, usual[0])
        if column not in usual:
            fields.warn(name, column, f"rename that column to {usual[0]}")

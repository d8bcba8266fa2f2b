"""Tell files for supervised fine-tuning and for DPO apart, and refuse those for other methods."""

from __future__ import annotations

import re
from pathlib import PurePosixPath

from thinwire.app.config.foreign import notes
from thinwire.app.config.foreign.section import Section

_PREFERENCES = "another way to train on preferences or rewards"
_SCORES = "a reward model or a classifier"
_DISTILLATION = "distillation"
#: How the lines begin that give a method away. A file of TRL does not name its trainer.
_OF_BOTH = {
    _PREFERENCES: r"rl:|(dpo|orpo|kto|simpo|cpo)_",
    _SCORES: r"(process_)?reward_model:|center_rewards|num_labels|step_separator|train_on_last_step"
    r"|(model_type|type_of_model): \w*Classification|lora_task_type: (SEQ|TOKEN)_CLS",
    _DISTILLATION: r"kd_|teacher_|distillation_|lmbda|seq_kd",
    "a diffusion model": r"diffusion",
}
_OF_TRL = {
    _PREFERENCES: r"beta:|reward_|ref_model|sync_ref_model|precompute_ref|reference_free|ld_alpha"
    r"|rpo_alpha|f_(alpha_)?divergence|label_smoothing:|loss_weights|use_weighting|discopop|kl_coef"
    r"|(un)?desirable_weight|num_(generations|iterations|ppo)|epsilon|scale_rewards|missing_eos"
    r"|sft_model_path|loss_type: (?!(chunked_)?nll$|dft$)",
    "another trainer than SFTTrainer": r"max_(prompt|completion)_length|max_new_tokens|temperature"
    r"|top_[pk]:|(use_)?vllm|log_completions|generate_during_eval|disable_dropout",
}
_ONLY_OF_SFT = {"packing", "dataset_text_field", "assistant_only_loss", "completion_only_loss"}
_NAMED = re.compile(r"(?<![a-z])(dpo|kto|orpo|cpo|ppo|grpo|rloo|gkd|prm|reward)(?![a-z])")
_ONLY = "thinwire converts only supervised fine-tuning and DPO of language models"
#: Of the signs above, these are a part of DPO, in today's releases or in earlier ones.
_OF_DPO = re.compile(
    r"rl: (dpo|ipo)$|dpo_|beta:|loss_type|ref_model|sync_ref_model|precompute_ref|reference_free"
    r"|ld_alpha|rpo_alpha|f_(alpha_)?divergence|label_smoothing:|loss_weights|use_weighting"
    r"|discopop|max_(prompt|completion)_length|generate_during_eval|disable_dropout"
)
#: No other trainer of TRL that gets so far has one of these.
_ONLY_OF_DPO = {"loss_type", "precompute_ref_log_probs", "label_smoothing", "f_divergence_type"}


def identify_dpo(file: Section) -> bool:
    """Return whether the file is for DPO, and not for supervised fine-tuning.

    Raises:
        ConfigError: It is for KTO, GRPO, a reward model, distillation or the like.
    """
    signs = [*_OF_BOTH.items(), *(() if file.is_axolotl else _OF_TRL.items())]
    found = [
        (name, method)
        for method, pattern in signs
        for name, value in file.rest.items()
        if value is not False and re.match(pattern, notes.format_line(name, value))
    ]
    named = _find_named_methods(file)
    if file.is_axolotl:
        is_dpo = file.rest.get("rl") in ("dpo", "ipo")
    else:
        is_certain = "dpo" in named or any(name in _ONLY_OF_DPO for name, _ in found)
        is_dpo = is_certain or bool(file.rest.get("beta") and not named)
        if is_dpo and not is_certain:
            instead = "the file is taken for one of DPOTrainer, although others have a beta too"
            file.warn("beta", file.rest["beta"], instead)
    for name, method in found:
        if not (is_dpo and _OF_DPO.match(notes.format_line(name, file.rest[name]))):
            file.refuse(name, file.rest[name], f"is for {method}; {_ONLY}")
    for method, (where, name) in named.items():
        if "dpo" not in named:
            why = f"suggests {method} training; {_ONLY}. For the first, add 'packing: false'"
            file.refuse(where, name, why)
    return is_dpo


def _find_named_methods(file: Section) -> dict[str, tuple[str, str]]:
    """Return the methods in the names of a file of TRL, each with its place and the whole name.

    If a file has all defaults, nothing else tells its trainer.
    """
    if file.is_axolotl or file.rest.keys() & _ONLY_OF_SFT:
        return {}
    names = {"the file's name": file.path.name}
    out = file.rest.get("output_dir")
    if isinstance(out, str):
        names["output_dir"] = PurePosixPath(out).name
    methods = {}
    for where, name in names.items():
        match = _NAMED.search(name.lower())
        if match and "sft" not in name.lower():
            methods[match[1]] = where, name
    return methods

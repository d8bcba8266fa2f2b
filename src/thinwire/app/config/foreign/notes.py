"""The lines that name settings without a counterpart, and which of them change the result."""

from __future__ import annotations

import itertools
import re
from typing import Any

#: Stands between a setting that changes the result and what happens instead.
INSTEAD = " → "
#: Ends the line of a setting that the file's own tool does not follow either.
UNUSED = " (unused)"

_SECRET = re.compile(r"(^|hub_|auth_|hf_|api_|access_)token$|key$|secret|password", re.IGNORECASE)
_WITHOUT_EFFECT = (  # how their lines begin
    # Logging and uploading.
    r"log(ging)?_|report_to|run_name|project:|debug|disable_tqdm|include_(tkps|num_input|tokens_)",
    r"(use_)?(wandb|mlflow|comet|swanlab|otel|trackio)|profiler_|skip_memory_metrics",
    r"hub_|push_(dataset_)?to_hub|hf_use_auth_token|strict:|trust_remote_code",
    # Saving and validating.
    r"saves?_|overwrite_output_dir|auto_resume_from|do_(eval|train|predict|\w+_eval)|loss_watchdog",
    r"(per_device_)?eval(s|uation)?_|prediction_loss_only|[bf]+p?16_full_eval|benchmarks",
    r"metric_for_best_model: (eval_)?loss$",
    # Loading and batching.
    r"dataloader_|dataset_(num_proc|prepared_path|processes|keep_in_memory)",
    r"remove_unused_columns|skip_prepare_dataset|pad_to_|padding_free|streaming_multipack_",
    r"sample_packing_(eff_est|group_size|bin_size)|shuffle_(merged_datasets|dataset): True",
    r"(model|tokenizer)_type|type_of_model|cls_model_config|is_\w+_derived_model|tokenizer_use_fast",
    r"low_cpu_mem_usage|device_map|base_model_ignore_patterns|experimental_skip_move|use_cpu",
    r"lora_fan_in_fan_out|lora_task_type|eot_tokens|truncation_mode: keep_start",
    r"length_column_name|pretrain_multipack_attn: True|train_sampling_strategy: random",
    r"loss_type: (chunked_)?nll|label_smoothing_factor: 0(\.0)?$",
    # DPO: ways to compute the same, and the parameters of features that are named if they are on.
    r"precompute_ref_|(dpo_)?(use_logits_to_keep|generate_during_eval)|dpo_(padding_free|use_liger)",
    r"(dpo_)?label_smoothing: 0(\.0)?$|f_divergence_type: reverse_kl|f_alpha_divergence|discopop_",
    r"ref_model_(mixup_alpha|sync_steps)|(dpo_)?loss_weights: 1(\.0)?$",
    # Kernels, memory and parallelism.
    r"(flash|sdp|xformers|flex|eager|sage)_att|flash_optimum|\w*attn_impl|experts_implementation",
    r"(use_)?liger_|cut_cross_entropy|chunked_cross_entropy|\w+_kernels?:|use_(scatter|sonic)moe",
    r"tiled_mlp|torch_(compile|empty_cache)|use_cache|gc_steps|unsloth_|llama4_linearized_experts",
    r"(gradient|activation)_checkpointing_kwargs|(activation|layer)_offloading",
    r"deepspeed|fsdp|ddp|local_rank|accelerator_config|average_tokens_across|use_ray|ray_",
    r"dp_(shard|replicate)_size|(context|tensor|expert|sequence)_parallel_",
    r"plugins: [\w.]*\.(CutCrossEntropy|Liger|Kernels|ExpertParallel|SwanLab)Plugin$",
    # Rounding.
    r"bf16: auto|tf32|(torch_)?dtype",
    r"optim(izer)?: (paged_)?adamw(_(torch|bnb|hf|apex))?(_(fused|xla|fp8|\d+bit))?$",
    r"bnb_4bit_(quant_type: nf4|quant_storage)|use_bnb_nested_quant",
    r"bnb_config_kwargs: \{bnb_4bit_use_double_quant\}",
    r"model_quantization_config(: Mxfp4Config|_kwargs: \{dequantize\})$",
    # The fields of a data set that are recognized by their names.
    r"\S+\.(ds_type|trust_remote_code|field_(tools: tools|system: system)$|train_on_eo[st]: turn)",
    r"\S+\.roles_to_train: assistant$",
    r"\S+\.message_(field_|property_mappings\.)(role: (role|from)|content: (content|value))$",
)
_HARMLESS = re.compile("|".join(_WITHOUT_EFFECT))


def is_harmless(line: str) -> bool:
    """Return whether a line of ``convert`` names a setting that changes at most the rounding."""
    return line.endswith(UNUSED) or (INSTEAD not in line and bool(_HARMLESS.match(line)))


def format_line(name: str, value: Any) -> str:
    """Return ``name: value`` as one short printable line, without secrets."""
    if _SECRET.search(name):
        shown = "…"
    elif isinstance(value, dict):
        shown = f"{{{', '.join(map(_to_text, itertools.islice(value, 8)))}}}"
    else:
        shown = ",".join(map(_to_text, value[:8])) if isinstance(value, list) else _to_text(value)
    line = f"{name[:80]}: {shown[:80]}".replace(INSTEAD, " ").replace(UNUSED, "")
    return "".join(filter(str.isprintable, line))


def _to_text(value: Any) -> str:
    """Return a scalar as text; YAML's aliases can make nested values endless."""
    if isinstance(value, int) and abs(value) > 1 << 64:
        return "…"
    return str(value)[:80] if isinstance(value, str | int | float) else "…"

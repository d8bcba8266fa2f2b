"""Find the option that was meant by an unknown one, which may be a typo or another tool's name."""

from __future__ import annotations

import difflib
import re
from collections.abc import Collection

#: Our options, and their names in transformers, TRL, PEFT, axolotl, mlx-lm and torchrun. Of the
#: alternatives around a bar, the first that a command has is suggested.
FOREIGN = {
    "--model.path": "model model_name_or_path model_name model_id base_model "
    "base_model_name_or_path pretrained_model_name_or_path",
    "--model.revision": "revision_of_model",
    "--model.context": "max_length max_seq_length max_seq_len sequence_len sequence_length seq_len "
    "seq_length context_length model_max_length block_size cutoff_len max_source_length",
    "--model.dtype | --dtype": "torch_dtype quantization quantize",
    "--model.dtype nf4": "load_in_4bit qlora bnb_4bit_quant_type",
    "--model.dtype int8": "load_in_8bit",
    "--lora.rank | --rank": "lora_r lora_dim r lora use_lora use_peft peft adapter fine_tune_type "
    "lora_parameters",
    "--lora.alpha": "lora_scale use_rslora peft_use_rslora",
    "--lora.targets": "lora_target_modules target_modules lora_target_parameters",
    "--lora.targets all-linear": "lora_target_linear",
    "--data.path": "data dataset datasets dataset_name dataset_path dataset_config data_dir "
    "dataset_config_name dataset_train_split data_files train_file train_data train_dataset "
    "pretraining_dataset hf_dataset",
    "--data.text": "dataset_text_field text_column text_column_name field_messages",
    "--data.label": "label_column label_column_name",
    "--data.validation": "val_set_size test_datasets eval_dataset validation_file test_size "
    "validation_split_percentage dataset_test_split",
    "--data.loss assistant": "assistant_only_loss mask_prompt",
    "--data.loss completion": "completion_only_loss",
    "--data.loss all": "train_on_inputs",
    "--data.pack": "packing sample_packing",
    "--data.long_texts": "excess_length_strategy packing_strategy",
    "--data.chat_template": "chat_template_path chat_template_jinja",
    "--train.epochs": "num_train_epochs num_epochs n_epochs max_epochs",
    "--steps": "max_steps num_steps max_train_steps iters max_iters",
    "--train.samples | --samples": "max_train_samples max_samples",
    "--train.batch": "batch_size bs per_device_train_batch_size per_device_eval_batch_size "
    "micro_batch_size train_batch_size eval_batch_size global_batch_size",
    "--train.accumulate": "gradient_accumulation_steps grad_accumulation_steps grad_accum "
    "gradient_accumulation accumulate_grad_batches",
    "--train.lr | --lr": "learning_rate lr",
    "--train.optimizer": "optim optim_args",
    "--train.schedule": "lr_scheduler_type lr_scheduler lr_schedule scheduler",
    "--train.min_lr_ratio": "cosine_min_lr_ratio lr_scheduler_kwargs min_lr",
    "--train.warmup": "warmup_ratio",
    "--train.clip": "max_grad_norm grad_clip gradient_clipping",
    "--train.frozen": "num_layers lora_layers layers_to_transform unfrozen_parameters",
    "--train.recompute": "gradient_checkpointing activation_checkpointing grad_checkpoint",
    "--train.offload": "activation_offloading",
    "--train.precision": "mixed_precision",
    "--train.precision bf16 | --dtype bfloat16": "bf16 bfloat16",
    "--train.precision fp16 | --dtype float16": "fp16 float16",
    "--train.precision tf32": "tf32",
    "--train.compile inductor": "torch_compile",
    "--train.compile": "torch_compile_backend",
    "--train.seed | --seed": "seed",
    "--train.router_loss": "router_aux_loss_coef",
    "--train.beta": "dpo_beta rl_beta pref_beta",
    "--train.loss_type": "dpo_loss_type pref_loss",
    "--train.log_every": "logging_steps logging_strategy steps_per_report",
    "--train.eval_steps": "eval_strategy evaluation_strategy evals_per_epoch steps_per_eval",
    "--checkpoint.every": "save_steps save_strategy saves_per_epoch save_every",
    "--resume": "resume_from_checkpoint resume_adapter_file auto_resume_from_checkpoints",
    "--out": "output_dir output out_dir output_path save_dir save_path adapter_path o",
    "--config": "c config_file",
    "--log": "report_to",
    "--log wandb": "use_wandb wandb wandb_project",
    "--log tensorboard": "use_tensorboard tensorboard logging_dir",
    "--push": "push_to_hub hub_model_id upload_repo",
    "--device": "device_map gpu",
    "--device cpu": "use_cpu no_cuda cpu",
    "--nproc": "nproc_per_node num_processes num_gpus",
    "--nodes | --machines": "nodes nnodes num_nodes num_machines",
    "--address": "master_addr master_port main_process_ip rdzv_endpoint",
    "--parallel.data": "dp_replicate_size data_parallel_size replicas",
    "--parallel.tensor": "tensor_parallel_size",
    "--tokens": "max_new_tokens max_tokens",
    "--temperature": "temp",
}
#: Their names that have no counterpart, although they look like typos of some that have one.
_UNRELATED = (
    "use_dora use_qalora use_bdlora local_rank optim_target_modules eval_accumulation_steps test "
    "hub_revision length_column_name shuffle_dataset torch_compile_mode bnb_4bit_quant_storage "
    "gradient_checkpointing_kwargs activation_checkpointing_kwargs model_type"
)
#: The least similarity of a typo. Below it are such pairs as ``learning_rate`` and ``link.rate``.
_TYPO = 0.8


def meant(option: str, flags: Collection[str]) -> list[str]:
    """Return the options among ``flags`` that ``option`` may stand for; empty if none is likely.

    Example:
        ``meant("--learning-rate", ["--train.lr", "--link.rate"])`` is ``["--train.lr"]``.
    """
    known: dict[str, list[str]] = {name: [] for name in _UNRELATED.split()}
    for flag in flags:  # without its section, a name may fit several
        known.setdefault(_plain(flag.rpartition(".")[2]), []).append(flag)
    for ours, theirs in FOREIGN.items():
        here = [one for one in ours.split(" | ") if one.split()[0] in flags]
        for name in theirs.split():
            known[name] = here[:1] or known.get(name, [])
    known |= {_plain(flag): [flag] for flag in flags}
    name = _plain(option)
    if name in known:
        return known[name]
    section, dot, field = option.rpartition(".")
    if dot:
        has_section = any(flag.startswith(section + dot) for flag in flags)
        return known.get(_plain(field), []) if has_section else []
    likely = [other for other, found in known.items() if found]
    close = difflib.get_close_matches(name, likely, n=1, cutoff=_TYPO)
    close = close or [other for other in likely if _is_slip(name, other)]
    return known[close[0]] if close else []


def _plain(option: str) -> str:
    return re.sub(r"[-.]", "_", option.lstrip("-").lower())


def _is_slip(name: str, other: str) -> bool:
    """Return whether a name is too short for ``_TYPO``, but has the other's letters in another
    order, or one wrong letter."""
    if len(name) != len(other) or len(name) < 3:
        return False
    return sorted(name) == sorted(other) or sum(map(str.__ne__, name, other)) == 1

"""The Trainer of transformers, whose replicas average gradients in 4 bits: one line.

torchrun --nproc-per-node 2 examples/trainer.py
"""

import tempfile

import torch
from transformers import (
    LlamaConfig,
    LlamaForCausalLM,
    Trainer,
    TrainingArguments,
    set_seed,
)

import thinwire as tw

set_seed(0)
config = LlamaConfig(
    vocab_size=64,
    hidden_size=32,
    intermediate_size=64,
    num_hidden_layers=2,
    num_attention_heads=2,
    bos_token_id=None,
    eos_token_id=None,
)
rows = (torch.arange(64)[:, None] + torch.arange(16)) % 64  # counting
samples = [{"input_ids": row, "labels": row} for row in rows]
with tempfile.TemporaryDirectory() as folder:
    trainer = Trainer(
        LlamaForCausalLM(config),
        TrainingArguments(
            folder,
            num_train_epochs=10,
            per_device_train_batch_size=8,
            learning_rate=1e-2,
            logging_steps=10,
            save_strategy="no",
            report_to=[],
            use_cpu=True,
            ddp_find_unused_parameters=False,
            disable_tqdm=True,
        ),
        train_dataset=samples,
    )
    compressed = tw.compress_trainer(trainer)
    result = trainer.train()
if trainer.is_world_process_zero():
    sent = compressed.averages.report()["bits_per_value"]
    print(f"loss {result.training_loss:.4f}; {sent:.2f} bits a value between replicas")
compressed.averages.close()

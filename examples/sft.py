"""TRL's SFTTrainer with LoRA on two replicas, whose gradients travel in four bits.

torchrun --nproc-per-node 2 examples/sft.py HuggingFaceTB/SmolLM2-135M-Instruct chats.jsonl
"""

import sys

import torch
from datasets import Dataset
from peft import LoraConfig
from trl import SFTConfig, SFTTrainer

import thinwire as tw

model, data = sys.argv[1:]
settings = SFTConfig("runs/sft", max_steps=4, bf16=False, use_cpu=not torch.cuda.is_available())
trainer = SFTTrainer(
    model,
    settings,
    train_dataset=Dataset.from_json(data),
    peft_config=LoraConfig(task_type="CAUSAL_LM"),
)
compressed = tw.compress_trainer(trainer)
trainer.train()
if compressed.averages is not None and trainer.is_world_process_zero():
    print(f"{compressed.averages.report()['payload_bytes']:,} bytes of gradients sent")

"""TRL's DPOTrainer with LoRA, which knows nothing of thinwire.

torchrun --nproc-per-node 2 examples/dpo.py HuggingFaceTB/SmolLM2-135M-Instruct pairs.jsonl
thinwire start examples/dpo.py --parallel.sync-every 10 -- MODEL pairs.jsonl

Each line of the file has a prompt, a chosen answer and a rejected one. A fifth is held out.
Each machine holds the whole model here. `thinwire finetune MODEL pairs.jsonl --dpo` needs no
script, and splits a model that fits no machine.
"""

import argparse

import torch
from datasets import Dataset
from peft import LoraConfig
from transformers import set_seed
from trl import DPOConfig, DPOTrainer

parser = argparse.ArgumentParser()
parser.add_argument("model")
parser.add_argument("pairs")
parser.add_argument("--steps", type=int, default=60)
parser.add_argument("--lr", type=float, default=2e-4)
parser.add_argument("--seed", type=int, default=0)
options = parser.parse_args()

set_seed(options.seed)
pairs = Dataset.from_json(options.pairs).train_test_split(0.2, seed=0)
settings = DPOConfig(
    "runs/dpo",
    max_steps=options.steps,
    learning_rate=options.lr,
    seed=options.seed,
    bf16=False,
    use_cpu=not torch.cuda.is_available(),
    gradient_checkpointing=False,
    save_strategy="no",
    save_on_each_node=True,
)
trainer = DPOTrainer(
    options.model,
    args=settings,
    train_dataset=pairs["train"],
    eval_dataset=pairs["test"],
    peft_config=LoraConfig(task_type="CAUSAL_LM", r=16, target_modules="all-linear"),
)
seconds = trainer.train().metrics["train_runtime"]
trainer.evaluate()
trainer.save_model()
if trainer.is_world_process_zero():
    accuracy = trainer.state.log_history[-1]["eval_rewards/accuracies"]
    print(f"held-out preference accuracy {accuracy:.3f} after {seconds:.1f} s")

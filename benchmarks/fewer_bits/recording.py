"""Records what crosses the middle of a model in three epochs of LoRA training with PEFT."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import peft
import torch
import transformers
from torch import Tensor
from torch.nn.utils.rnn import pad_sequence

EPOCHS = 3
IGNORED = -100
_ROWS = 4  # of a message
_KEPT = 2  # steps of each epoch, whose adapters are kept

#: The keys, lengths, tokens, targets, activations and gradients of a micro-batch.
Message = dict[str, Any]


class Model:
    """A model with adapters, whose activations in the middle can be read and replaced."""

    def __init__(self, name: str) -> None:
        torch.manual_seed(0)
        self.tokenizer = transformers.AutoTokenizer.from_pretrained(name)
        self._model = transformers.AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
        lora = peft.LoraConfig(r=16, lora_alpha=32, target_modules="all-linear")
        peft.get_peft_model(self._model, lora).eval()
        self.adapters = [p for p in self._model.parameters() if p.requires_grad]
        blocks = next(m for m in self._model.modules() if isinstance(m, torch.nn.ModuleList))
        blocks[len(blocks) // 2].register_forward_pre_hook(self._cut)

    def _cut(self, block: Any, inputs: tuple[Tensor, ...]) -> tuple[Tensor, ...]:
        self.sent = inputs[0]
        self.received = self.sent if self._instead is None else self._instead
        self.received = self.received.detach().requires_grad_()
        return self.received, *inputs[1:]

    def second_stage(self, message: Message, instead: Tensor | None = None) -> Tensor:
        """Pass the summed loss back to the cut; returns the log-probabilities of the answers."""
        self._instead = instead
        counts = message["target"] != IGNORED
        hidden = self._model.base_model(message["token"], use_cache=False).last_hidden_state
        log_probabilities = self._model.lm_head(hidden[counts]).log_softmax(1)
        (-log_probabilities.gather(1, message["target"][counts, None]).sum()).backward()
        return log_probabilities.detach()


def _message(tokenizer: Any, rows: list[dict[str, str]], keys: list[int]) -> Message:
    tokens = []
    targets = []
    for key in keys:
        prompt = tokenizer.encode(rows[key]["prompt"])
        answer = tokenizer.encode(rows[key]["completion"])
        tokens.append(torch.tensor(prompt + answer))
        ignored = [IGNORED] * (len(prompt) - 1)
        targets.append(torch.tensor([*ignored, *answer, tokenizer.eos_token_id]))
    return {
        "keys": keys,
        "lengths": [len(row) for row in tokens],
        "token": pad_sequence(tokens, batch_first=True),
        "target": pad_sequence(targets, batch_first=True, padding_value=IGNORED),
    }


def record(model: Model, file: Path, batch: int) -> list[dict[str, Any]]:
    """Train on a file of prompts and completions, and return the messages of each step."""
    rows = [json.loads(line) for line in file.read_text().splitlines()]
    order = torch.cat([torch.randperm(len(rows)) for _ in range(EPOCHS)]).split(batch)
    optimizer = torch.optim.AdamW(model.adapters, 4e-4, weight_decay=0)
    schedule = transformers.get_cosine_schedule_with_warmup(optimizer, 3, len(order))
    interval = len(order) // (EPOCHS * _KEPT)
    steps = []
    for number, samples in enumerate(order, 1):
        keys = sorted(samples.tolist(), key=lambda key: len(str(rows[key])))
        messages = [
            _message(model.tokenizer, rows, keys[first : first + _ROWS])
            for first in range(0, batch, _ROWS)
        ]
        for message in messages:
            model.second_stage(message)
            model.sent.backward(model.received.grad)
            message |= {"x": model.sent.detach(), "gradient": model.received.grad}
        adapters = [p.detach().clone() for p in model.adapters if number % interval == 0]
        steps.append({"messages": messages, "adapters": adapters})
        torch.nn.utils.clip_grad_norm_(model.adapters, 1.0)
        optimizer.step()
        schedule.step()
        optimizer.zero_grad()
    return steps

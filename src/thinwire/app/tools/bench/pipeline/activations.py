"""Real activations and their gradients for the benchmark, from the middle of a language model."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch
from safetensors.torch import save_file
from torch import Tensor
from torch.nn import functional

from thinwire.app.config.config import ModelConfig
from thinwire.app.tasks.gpt.model import build_stage
from thinwire.app.tasks.gpt.text import read_built_in_text
from thinwire.utils.console.errors import ConfigError, blame

_ROWS, _POSITIONS = 4, 256
_STEPS = 20  # for which the built-in GPT is trained first


def read_sizes(folder: str) -> dict[str, int]:
    """Return the fields of ``Workload`` that a pretrained model decides. Raises ConfigError."""
    if not (Path(folder) / "config.json").is_file():
        raise ConfigError(f"--model: {folder} is not a folder with a config.json")
    with blame("--model", ImportError, OSError, ValueError):
        import transformers

        config = transformers.AutoConfig.from_pretrained(folder)
        with torch.device("meta"):
            model: Any = transformers.AutoModelForCausalLM.from_config(config)  # type: ignore[no-untyped-call]
    text = config.get_text_config()
    weights = model.num_parameters(exclude_embeddings=True)
    return {
        "features": text.hidden_size,
        "blocks": text.num_hidden_layers,
        "weights": weights,
        "vocabulary": text.vocab_size,
    }


def record(folder: str | None, file: Path) -> None:
    """Save ``activations`` and ``gradients`` [rows, positions, width] of the built-in text.

    They come from the pretrained model in ``folder``, or else from the built-in GPT.
    """
    text = b"".join(read_built_in_text().values())
    hidden, loss = _run_gpt(text) if folder is None else _run_pretrained(text, folder)
    (gradients,) = torch.autograd.grad(loss, hidden)
    save_file({"activations": hidden.detach(), "gradients": gradients.contiguous()}, file)


def _run_gpt(text: bytes) -> tuple[Tensor, Tensor]:
    config = ModelConfig(layers=2, context=_POSITIONS)
    first, last = (build_stage(config, index, 2, seed=0) for index in range(2))
    optimizer = torch.optim.AdamW([*first.parameters(), *last.parameters()], lr=3e-3)
    tokens = torch.tensor(list(text[: (_STEPS + 1) * _ROWS * (_POSITIONS + 1)]))
    for step, batch in enumerate(tokens.view(_ROWS, -1, _POSITIONS + 1).unbind(1)):
        hidden = first(batch[:, :-1])
        loss = functional.cross_entropy(last(hidden).flatten(0, 1), batch[:, 1:].flatten())
        if step < _STEPS:
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
    return hidden, loss


def _run_pretrained(text: bytes, folder: str) -> tuple[Tensor, Tensor]:
    import transformers

    with blame("--model", OSError, ValueError):
        tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
        model = transformers.AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    ids = tokenizer(text[:20_000].decode(errors="ignore"), verbose=False)["input_ids"]
    batch = torch.tensor(ids[: _ROWS * _POSITIONS]).view(_ROWS, _POSITIONS)
    model.requires_grad_(False).enable_input_require_grads()  # type: ignore[no-untyped-call]
    output = model(batch, labels=batch, output_hidden_states=True)
    return output.hidden_states[len(output.hidden_states) // 2].contiguous(), output.loss

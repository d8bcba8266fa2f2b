"""Trains with TRL's ``SFTTrainer``, and finds the setting with which it is fastest.

A folder has the ``model``, and either ``chats.jsonl`` or the tokens of ``samples.jsonl``, which are
trained on in their order. As a command, this trains once and prints the rate:

python -m benchmarks.finetune.trl_runs FOLDER '{"setting": [1, false], "warm_up": 1, "batch": 16}'
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import torch

from thinwire.utils import devices
from thinwire.utils._torch_internals import has_fast_cpu_products
from thinwire.utils.console.words import one_line

BATCH = 16
SAMPLES = "samples.jsonl"
#: The dtype of TRL's frozen weights in each precision. Its adapters stay in float32.
DTYPES = {"fp32": "float32", "bf16": "bfloat16", "fp16": "float16"}


class TrlSetting(NamedTuple):
    """How TRL divides a batch, and how it computes."""

    rows: int  # of a pass
    is_padding_free: bool
    precision: str = "fp32"
    use_kernels: bool = False  # those that transformers downloads from the hub


class TrlResult(NamedTuple):
    """The useful tokens a second, and the padding's share of the computed positions."""

    rate: float
    padding: float


def load_config(folder: Path) -> Any:
    import transformers

    return transformers.AutoConfig.from_pretrained(folder / "model")


def load_model(folder: Path, precision: str = "fp32") -> Any:
    """Load the model in its published class, as TRL does."""
    import transformers

    architecture = getattr(transformers, load_config(folder).architectures[0])
    return architecture.from_pretrained(folder / "model", dtype=DTYPES[precision])


def find_lora_targets(folder: Path) -> str | list[str]:
    """Return the layers that ``finetune`` adapts by default, as PEFT takes them."""
    from thinwire.app.config import by_name
    from thinwire.app.tasks.pretrained.adapters import choose_default_targets

    config = by_name.build({"model.kind": "causal-lm", "lora.rank": 16, "lora.alpha": 32.0})
    accepted = choose_default_targets(load_model(folder), config)
    targets = accepted.targets if accepted else "all-linear"
    return targets if targets == "all-linear" else targets.split(",")


def is_padding_free_correct(folder: Path) -> bool:
    """Return whether a chat has the same logits behind another in TRL's row as it has alone."""
    from trl.trainer.sft_trainer import DataCollatorForLanguageModeling

    model = load_model(folder)
    collate = DataCollatorForLanguageModeling(pad_token_id=0, padding_free=True)
    chats = [{"input_ids": list(range(first, first + 8))} for first in (10, 20)]
    with torch.no_grad():
        alone = model(torch.tensor([chats[1]["input_ids"]]), use_cache=False).logits
        try:
            joined = model(**collate(chats), use_cache=False).logits
        except ValueError:  # Recurrent layers refuse such a row without their GPU kernels.
            return False
    return torch.allclose(joined[:, 8:], alone, atol=1e-4)


def make_arguments(
    folder: Path, device: torch.device, setting: TrlSetting, steps: int, batch: int
) -> Any:
    """Return TRL's ``SFTConfig`` for the data in ``folder``."""
    import trl

    class OneDevice(trl.SFTConfig):
        @property
        def n_gpu(self) -> int:  # Trainer would give each card a batch of its own.
            return min(super().n_gpu, 1)

    has_tokens = (folder / SAMPLES).exists()
    return OneDevice(
        str(folder / "trl"),
        num_train_epochs=1,
        max_steps=steps,
        per_device_train_batch_size=setting.rows,
        gradient_accumulation_steps=batch // setting.rows,
        padding_free=setting.is_padding_free,
        max_length=None,
        assistant_only_loss=not has_tokens,  # Tokens come with their labels.
        train_sampling_strategy="sequential" if has_tokens else "random",
        gradient_checkpointing=False,
        model_init_kwargs={
            "dtype": DTYPES[setting.precision],
            "device_map": {"": str(device)},
            "use_kernels": setting.use_kernels,
        },
        bf16=setting.precision == "bf16",
        fp16=setting.precision == "fp16",
        use_cpu=device.type == "cpu",
        logging_steps=1,
        save_strategy="no",
        report_to=[],
        disable_tqdm=True,
    )


def with_trl(
    folder: Path,
    device: torch.device,
    setting: TrlSetting,
    warm_up: int,
    steps: int = -1,
    batch: int = BATCH,
    saves: bool = False,
) -> TrlResult:
    """Train in this process for one epoch or so many ``steps``, and save the adapter if asked."""
    import datasets
    import peft
    import transformers
    import trl

    seconds: list[float] = []
    positions: list[int] = []

    class Clock(transformers.TrainerCallback):
        def on_step_begin(self, *args: Any, **kwargs: Any) -> None:
            devices.synchronize(device)
            self.began = time.perf_counter()

        def on_step_end(self, *args: Any, **kwargs: Any) -> None:
            devices.synchronize(device)
            seconds.append(time.perf_counter() - self.began)

    data = folder / (SAMPLES if (folder / SAMPLES).exists() else "chats.jsonl")
    trainer = trl.SFTTrainer(
        str(folder / "model"),
        make_arguments(folder, device, setting, steps, batch),
        train_dataset=datasets.Dataset.from_json(str(data), cache_dir=folder),
        processing_class=transformers.AutoTokenizer.from_pretrained(folder / "model"),
        peft_config=peft.LoraConfig(r=16, lora_alpha=32, target_modules=find_lora_targets(folder)),
        callbacks=[Clock()],
    )
    trainer.remove_callback(transformers.PrinterCallback)
    trainer.model.get_input_embeddings().register_forward_pre_hook(
        lambda module, inputs: positions.append(inputs[0].numel())
    )
    trainer.train()
    if saves:
        trainer.model.save_pretrained(folder / "trl")
    tokens = [0, *(log["num_tokens"] for log in trainer.state.log_history if "loss" in log)]
    rate = (tokens[-1] - tokens[warm_up]) / sum(seconds[warm_up:])
    return TrlResult(rate, 1 - tokens[-1] / sum(positions))


def list_precisions(device: torch.device) -> list[str]:
    """Return the precisions in which TRL may be fastest on a device."""
    if device.type == "cpu":
        # Without oneDNN, a step in bfloat16 would take hours. Emulated, it is only slower.
        return ["bf16", "fp32"] if has_fast_cpu_products(torch.bfloat16) else ["fp32"]
    if torch.cuda.get_device_capability(device) >= (8, 0) and not torch.version.hip:
        return ["bf16"]
    return ["fp16", "fp32"]  # A card without tensor cores can be slower in float16.


def warm_up_trl(folder: Path, device: torch.device, setting: TrlSetting) -> TrlSetting:
    """Run a first step, which is slow. Return the setting, with the hub's kernels if they work."""
    if device.type != "cpu":
        with_kernels = setting._replace(use_kernels=True)
        try:
            with_trl(folder, device, with_kernels, 0, steps=1, batch=setting.rows)
            return with_kernels
        except Exception as error:  # noqa: BLE001  Their download, import or compiler may fail.
            print(f"TRL runs without the hub's kernels: {one_line(error)}", file=sys.stderr)
    with_trl(folder, device, setting, 0, steps=1, batch=setting.rows)
    return setting


def fastest_trl(
    folder: Path,
    device: torch.device,
    train: Callable[[TrlSetting], TrlResult],
    fixed_rows: int | None = None,
    batch: int = BATCH,
) -> tuple[TrlSetting, float]:
    """Return the correct setting with which ``train`` is fastest, and its rate."""

    def measure(setting: TrlSetting) -> float:
        devices.release_memory(device)
        try:
            return train(setting).rate
        except torch.OutOfMemoryError:
            return 0.0

    layouts = []  # the values of padding_free with which more rows are tried
    if not fixed_rows:
        layouts = [True, False] if is_padding_free_correct(folder) else [False]
    rates = {}
    for precision in list_precisions(device):
        first = warm_up_trl(folder, device, TrlSetting(fixed_rows or 1, False, precision))
        rates[first] = measure(first)
        if rates[first] < 0.7 * max(rates.values()):  # No layout makes up for that much.
            continue
        for is_padding_free in layouts:
            before = rates[first]
            for rows in (n for n in (2, 4, 8, 16) if batch % n == 0):
                setting = first._replace(rows=rows, is_padding_free=is_padding_free)
                rates[setting] = measure(setting)
                if rates[setting] < 0.95 * before:  # More rows add padding, or masked attention.
                    break
                before = rates[setting]
    print({tuple(setting): round(rate) for setting, rate in rates.items()}, file=sys.stderr)
    return max(rates.items(), key=lambda item: item[1])


def main() -> None:
    folder = Path(sys.argv[1])
    options = json.loads(sys.argv[2])
    setting = TrlSetting(*options.pop("setting"))
    result = with_trl(folder, devices.CPU, setting, **options, saves=True)
    print(json.dumps(result._asdict()))


if __name__ == "__main__":
    main()

"""``thinwire finetune`` beside TRL's ``SFTTrainer``, in tokens of the data a second.

Both train the same LoRA adapters of a random Qwen3 on the same chats, whose lengths are
log-uniform. All computing is real, and each machine has one core. TRL first runs in several
configurations, of which the fastest is kept. Two machines are network namespaces, and need root.

python -m benchmarks.finetune.against_trl
python -m benchmarks.finetune.against_trl --lengths 20 100 --runs one
python -m benchmarks.finetune.against_trl --prompt 400 --lengths 100 100 --runs one
"""

from __future__ import annotations

import argparse
import contextlib
import json
import math
import os
import random
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.common.runs import document, read_run
from thinwire.network.tls.key import Key
from thinwire.tools.bench.pipeline import shaped

BATCH = 16
BLOCKS = 8
WIDTH = 256
WARM_UP = 2  # These first steps are not timed.
ROUND_TRIP_S = 0.04
#: The link is so narrow that activations of 4 bits would fill this share of it, if two machines
#: were 1.7 times as fast as TRL.
BUSY = 0.6

#: The machines of each run, and its options. Without ``parallel.data``, so small a model would be
#: replicated.
RUNS = {
    "one": (1, ""),
    "two": (2, "--arrange none"),
    "two-bf16": (2, "--arrange none --forward bf16 --backward bf16"),
    "two-arranged": (2, "--parallel.data 1"),
}

#: A plugin that writes down the positions that pass a block in training, in a file a process.
COUNTER = """
import os, torch, thinwire
from transformers.models.qwen3.modeling_qwen3 import Qwen3MLP

thinwire.register_optimizer("unused")(lambda params, lr: torch.optim.SGD(params, lr))
forward = Qwen3MLP.forward

def counted(self, x):
    if self.training and torch.is_grad_enabled() and not x.is_meta:
        with open(os.path.join(FOLDER, f"{os.getpid()}.positions"), "a") as file:
            print(x.shape[:-1].numel(), file=file)
    return forward(self, x)

Qwen3MLP.forward = counted
"""


class Result(NamedTuple):
    """The useful tokens a second, the share of padding, and the busy share of the link."""

    rate: float
    padding: float
    link: float = 0.0


def write_inputs(folder: Path, chats: int, shortest: int, longest: int, prompt: int = 0) -> None:
    """Write a model of 8 million parameters, its tokenizer, the chats and the plugin."""
    import torch
    import transformers

    from benchmarks.memory.stages_on_gpu import save_tokenizer

    config = transformers.Qwen3Config(
        vocab_size=4000,
        hidden_size=WIDTH,
        intermediate_size=3 * WIDTH,
        num_hidden_layers=BLOCKS,
        num_attention_heads=4,
        num_key_value_heads=2,
        head_dim=64,
    )
    torch.manual_seed(0)
    transformers.Qwen3ForCausalLM(config).save_pretrained(folder / "model")
    save_tokenizer(folder / "model", config.vocab_size)
    draw = random.Random(0)
    common = [str(draw.randrange(1, 4000)) for _ in range(prompt)]
    with (folder / "chats.jsonl").open("w") as file:
        for _ in range(chats):
            length = round(math.exp(draw.uniform(math.log(shortest), math.log(longest))))
            text = [str(draw.randrange(1, 4000)) for _ in range(length - 1)]
            messages = [
                {"role": "user", "content": " ".join(common + text[: length // 2])},
                {"role": "assistant", "content": " ".join(text[length // 2 :])},
            ]
            print(json.dumps({"messages": messages}), file=file)
    (folder / "counter.py").write_text(f"FOLDER = {str(folder)!r}\n{COUNTER}")


def with_trl(folder: Path, rows: int, is_padding_free: bool, steps: int = -1) -> Result:
    """Train with TRL in this process, for one epoch or so many ``steps``."""
    import datasets
    import peft
    import transformers
    import trl

    seconds: list[float] = []
    positions: list[int] = []

    class Clock(transformers.TrainerCallback):
        def on_step_begin(self, *args: Any, **kwargs: Any) -> None:
            self.began = time.perf_counter()

        def on_step_end(self, *args: Any, **kwargs: Any) -> None:
            seconds.append(time.perf_counter() - self.began)

    settings = trl.SFTConfig(
        str(folder / "trl"),
        num_train_epochs=1,
        max_steps=steps,
        per_device_train_batch_size=rows,
        gradient_accumulation_steps=BATCH // rows,
        padding_free=is_padding_free,
        max_length=None,
        assistant_only_loss=True,
        gradient_checkpointing=False,
        bf16=False,
        use_cpu=True,
        logging_steps=1,
        save_strategy="no",
        report_to=[],
        disable_tqdm=True,
    )
    trainer = trl.SFTTrainer(
        str(folder / "model"),
        settings,
        train_dataset=datasets.Dataset.from_json(str(folder / "chats.jsonl"), cache_dir=folder),
        peft_config=peft.LoraConfig(r=16, lora_alpha=32, target_modules="all-linear"),
        callbacks=[Clock()],
    )
    trainer.remove_callback(transformers.PrinterCallback)
    trainer.model.get_input_embeddings().register_forward_pre_hook(
        lambda module, inputs: positions.append(inputs[0].numel())
    )
    trainer.train()
    tokens = [log["num_tokens"] for log in trainer.state.log_history if "loss" in log]
    rate = (tokens[-1] - tokens[WARM_UP - 1]) / sum(seconds[WARM_UP:])
    return Result(rate, 1 - tokens[-1] / sum(positions))


def finetune(folder: Path, options: str, hosts: Sequence[Any]) -> Path:
    """Run ``finetune`` on the ``hosts``, or here if there are none, and return the run folder."""
    out = Path(tempfile.mkdtemp(dir=folder), "run")
    start = f"finetune model chats.jsonl --train.batch {BATCH} --device cpu"
    start += f" --data.validation 0 --train.examples 0 --out {out} {options}"
    lines = [start]
    if hosts:
        lines = [f"{start} --nodes 2 --address {hosts[0].address}", f"join {hosts[0].address}"]
    with contextlib.ExitStack() as stack:
        processes = []
        for core, line in enumerate(lines):
            command = ["taskset", "-c", str(core), sys.executable, "-m", "thinwire", *line.split()]
            if hosts:
                command = ["ip", "netns", "exec", hosts[core].namespace, *command]
            log = stack.enter_context((folder / f"{core}.log").open("w"))
            process = subprocess.Popen(
                [*command, "--threads", "1"], cwd=folder, stdout=log, stderr=log
            )
            stack.callback(process.wait)
            stack.callback(process.kill)
            processes.append(process)
        if any(process.wait() for process in processes):
            raise SystemExit((folder / "0.log").read_text())
    return out


def with_thinwire(folder: Path, options: str, hosts: Sequence[Any], bits_a_second: float) -> Result:
    """Measure one epoch. Its padding is negative if it computes fewer positions than tokens."""
    _, steps = read_run(finetune(folder, f"--train.epochs 1 --plugin counter.py {options}", hosts))
    seconds = [step["step_ms"] / 1e3 for step in steps]
    tokens = [step["tokens_per_s"] * step["step_ms"] / 1e3 for step in steps]
    # The newest files are those of the processes that have trained; others have timed the blocks.
    files = sorted(folder.glob("*.positions"), key=os.path.getmtime)[-max(1, len(hosts)) :]
    positions = sum(int(line) for file in files for line in file.read_text().split()) / BLOCKS
    rate = sum(tokens[WARM_UP:]) / sum(seconds[WARM_UP:])
    sent = [link["payload_bytes"] + link["header_bytes"] for link in steps[-1]["links"]]
    busy = 8 * max(sent, default=0) / sum(tokens) * rate / bits_a_second
    return Result(rate, 1 - sum(tokens) / positions, busy)


def fastest_trl(folder: Path) -> tuple[tuple[int, bool], float]:
    """Return the rows of a pass and ``padding_free`` with which TRL is fastest, and its rate."""
    rates = {(1, False): with_trl(folder, 1, False, WARM_UP + 2).rate}
    for is_padding_free in (True, False):
        before = rates[1, False]
        for rows in (2, 4, 8, 16):
            rate = with_trl(folder, rows, is_padding_free, WARM_UP + 2).rate
            rates[rows, is_padding_free] = rate
            if rate < 0.95 * before:  # More rows would only add padding, or masked attention.
                break
            before = rate
    print("TRL by rows and padding_free:", rates, file=sys.stderr)
    return max(rates.items(), key=lambda item: item[1])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--lengths", nargs=2, type=int, default=(40, 800), metavar="TOKENS")
    parser.add_argument("--prompt", type=int, default=0, help="tokens with which all chats begin")
    parser.add_argument("--chats", type=int, default=192)
    parser.add_argument("--runs", nargs="+", choices=RUNS, default=["one", "two", "two-bf16"])
    parser.add_argument("--turns", type=int, default=3, help="how often each run is repeated")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    os.environ |= {"THINWIRE_KEY": Key(None).text, "OMP_NUM_THREADS": "1", "TQDM_DISABLE": "1"}
    import torch

    torch.set_num_threads(1)
    results: dict[str, list[Result]] = {name: [] for name in ("TRL", *options.runs)}
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        write_inputs(folder, options.chats, *options.lengths, options.prompt)
        configuration, rate = fastest_trl(folder)
        link = 1.7 * rate * 4 * WIDTH / BUSY
        hosts = []
        if options.runs != ["one"]:
            hosts = stack.enter_context(shaped.shaped_hosts(2, link, "5kb", ROUND_TRIP_S / 2))
        for _ in range(options.turns):
            results["TRL"].append(with_trl(folder, *configuration))
            for name in options.runs:
                machines, more = RUNS[name]
                result = with_thinwire(folder, more, hosts if machines > 1 else [], link)
                results[name].append(result)
            print({name: round(found[-1].rate) for name, found in results.items()}, file=sys.stderr)
    rows = []
    for name, found in results.items():
        median = Result(*map(statistics.median, zip(*found, strict=True)))
        rows.append({"run": name, **median._asdict(), "rates": [result.rate for result in found]})
    if options.json:
        facts = {"trl": configuration, "mbit_s": link / 1e6}
        print(json.dumps(document("finetune.against_trl", rows) | facts, indent=1))
        return
    print(f"TRL has {configuration[0]} rows, and the link {link / 1e6:.1f} Mbit/s")
    for row in rows:
        print(
            f"{row['run']:13}{row['rate']:7,.0f} tokens a second, "
            f"{row['rate'] / rows[0]['rate']:.2f} times TRL; {row['padding']:.0%} padding, "
            f"link {row['link']:.0%} busy"
        )


if __name__ == "__main__":
    main()

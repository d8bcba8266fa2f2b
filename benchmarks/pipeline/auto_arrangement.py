"""``--arrange auto`` on three unlike machines, beside an even split and arrangements made by hand.

The machines are network namespaces with CPU quotas and simulated GPUs of different sizes, joined by
links that the kernel shapes. The model is a small Llama with random weights. It needs root.

python -m benchmarks.pipeline.auto_arrangement
python -m benchmarks.pipeline.auto_arrangement --only replicas --plans auto
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import random
import re
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any, NamedTuple

import psutil

from benchmarks.common.quota import quota
from thinwire.app.tools.bench.pipeline import shaped
from thinwire.network.tls.key import Key

FAKE_GPU = Path(__file__).parents[2] / "tests" / "fake_gpu"
RUN = "--lora.rank 8 --lora.targets all-linear --data.pack false --data.loss assistant"
RUN += " --train.batch 12 --steps 4 --data.validation 0 --device cuda --threads 1 --json"
EVEN = "--pipeline.microbatches 12"
TEMPLATE = (
    "{% for m in messages %}{% if m.role == 'assistant' %}{% generation %}{{ m.content }} </s>"
    "{% endgeneration %}{% else %}{{ m.content }} {% endif %}{% endfor %}"
)


class Case(NamedTuple):
    """The share of a core and the MB of the GPU of each machine, the Mbit/s, and plans by hand."""

    cores: tuple[float, ...]
    megabytes: tuple[int, ...]
    rate: float
    by_hand: tuple[str, ...]


def pipeline(cuts: str, microbatches: int, ahead: int) -> str:
    depth = f"--pipeline.microbatches {microbatches} --pipeline.ahead {ahead}"
    return f"--nodes {cuts.count(',') + 2} --pipeline.cuts {cuts} {depth}"


def replicas(shares: str, microbatches: int) -> str:
    layout = f"--nodes {(count := shares.count(',') + 1)} --parallel.data {count}"
    return f"{layout} --parallel.shares {shares} --pipeline.microbatches {microbatches}"


CASES = {
    "small laptop": Case(
        (0.45, 0.3, 0.15), (100, 55, 22), 100, (pipeline("6,11", 12, 1), pipeline("7", 6, 1))
    ),
    "slow link": Case(
        (0.2, 0.45, 0.25), (40, 100, 50), 3, (pipeline("2,9", 12, 1), pipeline("1,8", 12, 2))
    ),
    "replicas": Case(
        (0.45, 0.35, 0.1), (400, 250, 22), 100, (replicas("7,5", 1), pipeline("7", 6, 2))
    ),
}


def save_tokenizer(folder: Path, size: int) -> None:
    """Write a tokenizer with a chat template, whose words are the numbers below ``size``."""
    import transformers
    from tokenizers import Tokenizer, models, pre_tokenizers

    words = Tokenizer(models.WordLevel({"</s>": 0} | {str(k): k for k in range(1, size)}, "</s>"))
    words.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    transformers.PreTrainedTokenizerFast(
        tokenizer_object=words, eos_token="</s>", chat_template=TEMPLATE
    ).save_pretrained(folder)


def write_inputs(folder: Path) -> None:
    """Write a model of 12 blocks with its tokenizer, and chats of 96 tokens."""
    import transformers

    sizes = {"hidden_size": 256, "intermediate_size": 768, "num_hidden_layers": 12}
    config = transformers.LlamaConfig(vocab_size=4000, num_attention_heads=8, **sizes)
    transformers.LlamaForCausalLM(config).save_pretrained(folder / "model")
    save_tokenizer(folder / "model", 1000)
    numbers = random.Random(0)
    with (folder / "chats.jsonl").open("w") as file:
        for _ in range(120):
            texts = (" ".join(map(str, numbers.choices(range(1, 1000), k=k))) for k in (60, 35))
            print(json.dumps(dict(zip(("prompt", "completion"), texts, strict=True))), file=file)


def run(case: Case, ports: list[Any], folder: Path, plan: str) -> str:
    """Train with these options, and describe the time of a step and the memory."""
    nodes = int(found[1]) if (found := re.search(r"--nodes (\d)", plan)) else len(ports)
    start = f"start {RUN} --model.path model --data.path chats.jsonl --nodes {nodes} {plan}"
    join = f"join {ports[0].address} --threads 1"
    with contextlib.ExitStack() as stack:
        processes, groups, output = [], [], stack.enter_context((folder / "summary").open("w"))
        for k, port in enumerate(ports[:nodes]):
            groups.append(stack.enter_context(quota(str(k), case.cores[k])))
            env = {"FAKE_GPU": "cuda", "FAKE_GPU_BYTES": f"{case.megabytes[k]}e6"}
            env |= {"THINWIRE_KEY": os.environ["THINWIRE_KEY"]}
            env["PYTHONPATH"] = os.pathsep.join([str(FAKE_GPU), os.environ.get("PYTHONPATH", "")])
            words = f"{join if k else start + ' --address ' + port.address}".split()
            command = ["ip", "netns", "exec", port.namespace, sys.executable, "-m", "thinwire"]
            log = stack.enter_context((folder / f"{k}.log").open("w"))
            processes.append(
                subprocess.Popen(
                    [*command, *words],
                    cwd=folder,
                    env=os.environ | env,
                    stdout=None if k else output,
                    stderr=log,
                )
            )
            stack.callback(processes[-1].wait)
            stack.callback(processes[-1].kill)
            # The order of joining is that of the ranks, unless they are arranged.
            while "auto" not in plan and processes[0].poll() is None:
                if (folder / "0.log").read_text().count("has joined") >= k:
                    break
                time.sleep(0.1)
        while processes[0].poll() is None:
            _limit(processes, groups)
            time.sleep(0.2)
        for process in processes[1:]:
            process.wait(30)
    lines = (folder / "0.log").read_text().splitlines()
    if processes[0].returncode:
        return lines[-1][:160]
    summary = json.loads((folder / "summary").read_text())
    ratios = [sum(rank["estimate"].values()) / rank["device_peak"] for rank in summary["memory"]]
    chosen = [
        f"\n    {line}" for line in lines if re.match("(machines|arrangement|memory|codecs):", line)
    ]
    memory = ", ".join(f"{ratio:.2f}" for ratio in ratios)
    step = f"{summary['step_ms_median']:,.0f} ms a step"
    return f"{step}, predicted / peak memory {memory}{''.join(chosen)}"


def _limit(machines: list[subprocess.Popen[bytes]], groups: list[Path]) -> None:
    """Put each worker under its machine's quota once it has a socket, and so has imported torch."""
    for machine, group in zip(machines, groups, strict=True):
        with contextlib.suppress(OSError, psutil.Error):
            for worker in psutil.Process(machine.pid).children():
                if any(file.is_socket() for file in Path(f"/proc/{worker.pid}/fd").iterdir()):
                    group.write_text(str(worker.pid))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", choices=CASES)
    parser.add_argument("--plans", nargs="+", default=["auto", "even", "hand"])
    options = parser.parse_args()
    os.environ["THINWIRE_KEY"] = Key(None).text
    with tempfile.TemporaryDirectory() as name:
        write_inputs(folder := Path(name))
        for title in [options.only] if options.only else CASES:
            case = CASES[title]
            plans = {"auto": ["--arrange auto"], "even": [EVEN], "hand": case.by_hand}
            with shaped.shaped_hosts(len(case.cores), case.rate * 1e6, "32k") as ports:
                for plan in (plan for kind in options.plans for plan in plans[kind]):
                    print(f"{title}, {plan}: {run(case, ports, folder, plan)}", flush=True)


if __name__ == "__main__":
    main()

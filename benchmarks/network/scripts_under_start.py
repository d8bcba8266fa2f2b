"""Scripts under ``thinwire start`` on two hosts whose link is shaped. This needs root.

# 100 MB at 1 Gbit/s, beside gloo in the same run
python -m benchmarks.network.scripts_under_start all-reduce
# examples/dpo.py at 10 Mbit/s, with and without local steps
python -m benchmarks.network.scripts_under_start dpo
"""

from __future__ import annotations

import argparse
import json
import os
import random
import re
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

from thinwire.app.tools.bench.pipeline import shaped
from thinwire.network.tls.key import Key

DPO = Path(__file__).parents[2] / "examples" / "dpo.py"
WORDS = [f"w{number}" for number in range(60)]
WRONG = 0.15  # the share of pairs whose preference is reversed


def started(hosts: Sequence[shaped.Port], folder: Path, *words: str) -> tuple[str, dict]:
    """Run a script on two hosts, and return the first one's output and the summary."""
    out, key = Path(tempfile.mkdtemp(dir=folder), "run"), Key().text
    lines = [["start", words[0], f"--address={hosts[0].address}", f"--out={out}", *words[1:]]]
    lines += [["join", hosts[0].address, "--allow-code"]]
    first, second = (
        subprocess.Popen(
            ["ip", "netns", "exec", host.namespace, sys.executable, "-m", "thinwire", *line],
            cwd=tempfile.mkdtemp(dir=folder),
            env=os.environ | {"THINWIRE_KEY": key, "OMP_NUM_THREADS": "1", "DEVICE": host.device},
            stdout=subprocess.PIPE if host is hosts[0] else subprocess.DEVNULL,
            stderr=subprocess.STDOUT,
            text=True,
        )
        for host, line in zip(hosts, lines, strict=True)
    )
    shown = first.communicate()[0]
    if first.returncode:
        second.kill()
        sys.exit(shown)
    second.wait()
    return shown, json.loads((out / "summary.json").read_bytes())


def timed_rank(address: str) -> None:
    """Time both backends in turn, as a rank."""
    import torch
    import torch.distributed as dist

    os.environ["GLOO_SOCKET_IFNAME"] = os.environ["DEVICE"]
    dist.init_process_group()
    store = dist.TCPStore(address, 29600, 2, dist.get_rank() == 0)
    groups = {
        "thinwire": dist.group.WORLD,
        "gloo": dist.ProcessGroupGloo(store, dist.get_rank(), 2),
    }
    x, seconds = torch.zeros(25_000_000), {name: [] for name in groups}
    for _ in range(9):
        for name, group in groups.items():
            dist.barrier()
            began = time.perf_counter()
            group.allreduce([x]).wait()
            seconds[name].append(time.perf_counter() - began)
    ours, theirs = (statistics.median(seconds[name]) for name in groups)
    print(f"all-reduce: {ours:.3f} s, gloo {theirs:.3f} s, {ours / theirs:.2f} times as long")
    dist.barrier()


def write_task(folder: Path) -> None:
    """Write a random Llama, and pairs in which the answer with more even words is preferred."""
    import torch
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

    known = {word: number for number, word in enumerate(["<eos>", *WORDS])}
    words = Tokenizer(models.WordLevel(known, "<eos>"))
    words.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    tokenizer = PreTrainedTokenizerFast(
        tokenizer_object=words, eos_token="<eos>", pad_token="<eos>"
    )
    tokenizer.save_pretrained(folder / "model")
    torch.manual_seed(0)
    sizes = {"hidden_size": 128, "intermediate_size": 256, "num_hidden_layers": 2}
    config = LlamaConfig(vocab_size=len(known), num_attention_heads=4, eos_token_id=0, **sizes)
    LlamaForCausalLM(config).save_pretrained(folder / "model")
    draw, rows = random.Random(0), []
    while len(rows) < 2000:
        prompt, *answers = (draw.choices(range(len(WORDS)), k=6) for _ in range(3))
        odd = [sum(number % 2 for number in answer) for answer in answers]
        if abs(odd[0] - odd[1]) > 1:
            answers = answers[:: -1 if (odd[0] > odd[1]) != (draw.random() < WRONG) else 1]
            texts = ("".join(f" {WORDS[number]}" for number in x) for x in (prompt, *answers))
            rows.append(json.dumps(dict(zip(("prompt", "chosen", "rejected"), texts, strict=True))))
    (folder / "pairs.jsonl").write_text("\n".join(rows))


def compare_dpo(hosts: Sequence[shaped.Port], folder: Path) -> None:
    write_task(folder)
    given = [str(folder / "model"), str(folder / "pairs.jsonl"), "--lr=1e-3"]
    for seed in range(3):
        for name, options in (("DDP", []), ("local steps", ["--parallel.sync-every=10"])):
            shown, summary = started(
                hosts, folder, str(DPO), *options, "--", *given, f"--seed={seed}"
            )
            result, sent = re.search("held-out.*", shown)[0], summary["traffic"]["sent_bytes"]
            print(f"seed {seed}, {name}: {result}, {sent / 1e6:.2f} MB", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "what", choices=["all-reduce", "dpo", "rank"], help="all-reduce starts each rank"
    )
    parser.add_argument("address", nargs="?", help="of the first host, for a rank")
    options = parser.parse_args()
    what = options.what
    if what == "rank":
        timed_rank(options.address)
        return
    if why := shaped.why_not():
        sys.exit(why)
    shaped.heed_signals()
    rate, burst = (10e6, "16k") if what == "dpo" else (1e9, "256k")
    with shaped.shaped_hosts(2, rate, burst) as hosts, tempfile.TemporaryDirectory() as folder:
        if what == "dpo":
            compare_dpo(hosts, Path(folder))
        else:
            shown, _ = started(hosts, Path(folder), __file__, "--", "rank", hosts[0].address)
            print(re.search("all-reduce.*", shown)[0])


if __name__ == "__main__":
    main()

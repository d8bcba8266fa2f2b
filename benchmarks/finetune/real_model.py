"""``thinwire finetune`` beside TRL on a pretrained model: the steps, and the whole command.

    sudo .venv/bin/python -m benchmarks.finetune.real_model
    sudo .venv/bin/python -m benchmarks.finetune.real_model --parts steps --data mine.jsonl

By default, ``finetune`` trains SmolLM2-135M-Instruct on chats whose texts are from Python's manual,
and whose lengths are log-uniform. TRL gets the same tokens in the same steps, and first tries
its precisions and layouts. There are two parts:

* In ``steps``, the runs take turns, and leave out all that is no part of a step.
  Their share of a core's peak counts only the operations that the model needs.
* In ``command``, each runs once for longer, and ``finetune`` has its defaults but for the steps.

A host is one core. Two hosts are network namespaces, which need root. Their link has 2 Mbit/s and a
round trip of 40 ms. ``--out`` gets the results, and the output of each command with its seconds. A
second start with the same options skips the runs that are there.
"""

from __future__ import annotations

import argparse
import contextlib
import functools
import hashlib
import itertools
import json
import math
import os
import random
import re
import shlex
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
import timeit
from collections.abc import Sequence
from pathlib import Path
from pydoc_data.topics import topics
from typing import Any

import torch
import transformers

from benchmarks.common import runs
from benchmarks.finetune import trl_runs
from benchmarks.finetune.against_trl import connect_hosts
from thinwire.app.planning.resolve.choosing import build_sampler
from thinwire.app.runs.stored_run import StoredRun
from thinwire.app.tasks.base import IGNORED
from thinwire.app.tasks.registry import task_of
from thinwire.app.tools.bench.pipeline import shaped
from thinwire.models.attention_kernels import get_heads
from thinwire.network.tls.key import Key
from thinwire.utils import devices
from thinwire.utils.console.errors import ConfigError
from thinwire.utils.disk import write_atomically

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
BANDWIDTH = 2e6
WARM_UP = 1  # This first step is not timed.
#: The hosts of each run of ``finetune``.
HOSTS = {"one": 1, "two": 2}
#: The options of ``finetune`` in each part.
PARTS = {
    "steps": "--data.validation 0 --train.examples 0 --train.probe-links false "
    "--export-to none --checkpoint.copy false",
    "command": "",
}
_EXPORTED = r"adapter of step \d+|values in \d+ tensors"
Row = dict[str, Any]


def write_chats(file: Path, model: str, count: int, shortest: int, longest: int) -> None:
    """Write chats in which the answer continues a passage. Their lengths include the template."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(model)
    parts = (part for name in sorted(topics) for part in topics[name].split("\n\n"))
    paragraphs = dict.fromkeys(" ".join(part.split()) for part in parts if part[:1].isalpha())
    text = [token for part in paragraphs for token in tokenizer.encode(f" {part}")]

    def make_chat(question: Sequence[int], answer: Sequence[int]) -> list[dict[str, str]]:
        texts = {"user": question, "assistant": answer}
        return [{"role": x, "content": tokenizer.decode(ids).strip()} for x, ids in texts.items()]

    template = len(tokenizer.apply_chat_template(make_chat([], []), return_dict=False))
    draw = random.Random(0)
    with file.open("w") as lines:
        for _ in range(count):
            length = round(math.exp(draw.uniform(math.log(shortest), math.log(longest))))
            half = max(2, (length - template) // 2)
            start = draw.randrange(len(text) - 2 * half)
            chat = make_chat(text[start : start + half], text[start + half : start + 2 * half])
            print(json.dumps({"messages": chat}), file=lines)


def load_samples(run: Path) -> tuple[Any, Any]:
    """Return the training samples of a run, and its sampler."""
    config = StoredRun(run).read_config()
    task = task_of(config)
    samples = task.build_splits(config, task.load_data(config, run.parent)).training
    return samples, build_sampler(config, task, samples)


def write_samples(run: Path, steps: int, file: Path) -> int:
    """Write the tokens and labels of a run's steps for TRL, and return the run's batch."""
    samples, sampler = load_samples(run)
    rows = []
    for _, (indices,) in itertools.islice(sampler.iter_steps(), steps):
        batch = samples.get_batch(indices)
        # Neighbours of like lengths need the least padding.
        for row in batch.lengths.argsort().tolist():
            length = int(batch.lengths[row])
            tokens = batch.inputs[row, :length].tolist()
            labels = [IGNORED, *batch.target[row, :length].tolist()]
            if labels[-1] == IGNORED:
                labels.pop()
            else:  # The last target is no input of thinwire, but TRL shifts the labels itself.
                tokens.append(labels[-1])
            rows.append({"input_ids": tokens, "labels": labels})
    file.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return sampler.batch


def time_commands(
    commands: Sequence[Sequence[str]], hosts: Sequence[Any], folder: Path, log: Path
) -> tuple[float, list[tuple[float, str]]]:
    """Run a Python command on each host, with a core of its own.

    Returns the seconds until all have ended, and the first one's lines with their seconds.
    """
    environment = {"THINWIRE_KEY": Key(None).text, "OMP_NUM_THREADS": "1", "PYTHONUNBUFFERED": "1"}
    lines = []
    with contextlib.ExitStack() as stack:
        output = stack.enter_context(log.open("w", buffering=1))
        streams = [subprocess.PIPE]
        streams += [stack.enter_context(log.with_suffix(".join.log").open("w")) for _ in hosts[1:]]
        options = {"env": environment, "cwd": folder, "stderr": subprocess.STDOUT}
        began = time.monotonic()
        processes = [
            stack.enter_context(shaped.python(command, host, stdout=stream, **options))
            for command, host, stream in zip(commands, hosts, streams, strict=True)
        ]
        runs.give_own_cores(processes)
        for line in processes[0].stdout:
            lines.append((time.monotonic() - began, line.rstrip()))
            print("{:7.1f}  {}".format(*lines[-1]), file=output)
        if any(process.wait() for process in processes):
            raise ConfigError(f"a command has failed; see {log}: {lines[-1][1] if lines else ''}")
        return time.monotonic() - began, lines


def measure_finetune(name: str, words: Sequence[str], run: Path, log: Path) -> Row:
    """Run ``finetune`` on one host or on two."""
    start = ["-m", "thinwire", "finetune", *words, "--device", "cpu", "--out", str(run)]
    if HOSTS[name] == 1:
        command_s, lines = time_commands([start], [None], run.parent, log)
        sent = 0
    else:
        with connect_hosts(BANDWIDTH) as hosts:
            address = hosts[0].address
            join = ["-m", "thinwire", "join", address, "--device", "cpu"]
            commands = [[*start, "--nodes", "2", "--address", address], join]
            command_s, lines = time_commands(commands, hosts, run.parent, log)
            sent = sum(map(runs.count_sent_bytes, hosts))
    summary, steps = runs.read_run(run)
    seconds = [step["step_ms"] / 1e3 for step in steps]
    tokens = [step["tokens_per_s"] * step["step_ms"] / 1e3 for step in steps]
    row = {
        "rate": sum(tokens[WARM_UP:]) / sum(seconds[WARM_UP:]),
        "steps_s": sum(seconds),
        "adapter_s": next((at for at, line in lines if re.search(_EXPORTED, line)), None),
        "command_s": command_s,
        "command_mb": sent / 1e6,
        "sent_mb": {x["kind"]: x["sent_bytes"] / 1e6 for x in summary["traffic"]["kinds"]},
        "val_loss": summary.get("val_loss"),
        "dtype": summary["config"]["model"]["dtype"],
    }
    if planned := re.search(r"about ([\d.]+) s a step", (run / "details.log").read_text()):
        samples, sampler = load_samples(run)
        mean = samples.count_tokens(torch.arange(len(samples))) / len(samples)
        row["planned"] = sampler.batch * mean / float(planned[1]) / row["rate"]
    return row


def measure_trl(setting: Sequence[Any], batch: int, folder: Path, log: Path) -> Row:
    """Run TRL as a command of its own, on the samples in ``folder``."""
    options = json.dumps({"setting": setting, "warm_up": WARM_UP, "batch": batch})
    command = ["-m", "benchmarks.finetune.trl_runs", str(folder), options]
    command_s, lines = time_commands([command], [None], folder, log)
    rate = json.loads(lines[-1][1])["rate"]
    return {"rate": rate, "adapter_s": command_s, "command_s": command_s, "setting": setting}


def find_trl_setting(folder: Path, batch: int, fixed_rows: int | None) -> Sequence[Any]:
    """Return the setting with which TRL is fastest in the second step."""
    torch.set_num_threads(1)

    def train(setting: trl_runs.TrlSetting) -> trl_runs.TrlResult:
        return trl_runs.with_trl(folder, devices.CPU, setting, WARM_UP, WARM_UP + 1, batch)

    return trl_runs.fastest_trl(folder, devices.CPU, train, fixed_rows, batch)[0]


def count_token_operations(folder: Path) -> float:
    """Return the operations that training needs for a token of the samples, on average.

    A frozen weight takes two in each pass, but in the head only at a target. Attention takes twelve
    for each feature of a pair of tokens. Adapters and shared prefixes are left out.
    """
    with torch.device("meta"):
        model = transformers.AutoModelForCausalLM.from_config(trl_runs.load_config(folder))
    head = model.get_output_embeddings()
    layers = [x for x in model.modules() if isinstance(x, torch.nn.Linear) and x is not head]
    config = model.config.get_text_config()
    features = config.num_hidden_layers * config.num_attention_heads * get_heads(config).key_size
    operations = 0.0
    tokens = 0
    for line in (folder / trl_runs.SAMPLES).read_text().splitlines():
        labels = json.loads(line)["labels"]
        tokens += len(labels)
        operations += 4 * len(labels) * sum(layer.weight.numel() for layer in layers)
        operations += 4 * (len(labels) - labels.count(IGNORED)) * head.weight.numel()
        operations += 12 * features * len(labels) ** 2 / 2
    return operations / tokens


def measure_peak() -> float:
    """Return the operations a second of a core's fastest large matrix product, in any precision."""
    torch.set_num_threads(1)
    size = 1024
    seconds = []
    for precision in trl_runs.list_precisions(devices.CPU):
        x = torch.randn(size, size).to(getattr(torch, trl_runs.DTYPES[precision]))
        seconds += timeit.repeat(functools.partial(torch.mm, x, x), number=1, repeat=50)
    return 2 * size**3 / min(seconds)


def measure_parts(options: argparse.Namespace, folder: Path, file: Path) -> list[Row]:
    """Make the runs that ``file`` lacks, and store each one's row there."""
    model = runs.download_model(options.model)
    (folder / "model").symlink_to(model)
    data = options.data or folder / "chats.jsonl"
    if not options.data:
        write_chats(data, model, options.chats, *options.lengths)
    rows = runs.read_document(file)["rows"]
    for part in options.parts:
        steps = options.steps if part == "steps" else options.command_steps
        words = [model, str(data.absolute()), "--steps", str(steps), *PARTS[part].split()]
        samples = file.with_name(f"{part}-{trl_runs.SAMPLES}")
        turns = range(options.turns if part == "steps" else 1)
        for turn, name in itertools.product(turns, options.runs):
            key = {"part": part, "run": name, "turn": turn}
            if any(key.items() <= row.items() for row in rows):
                continue
            run = folder / f"{part}-{name}-{turn + 1}"
            log = file.with_name(f"{run.name}.log")
            print(f"{log} shows the progress", file=sys.stderr, flush=True)
            if name == "TRL":
                shutil.copy(samples, folder / trl_runs.SAMPLES)
                batch = next(x["batch"] for x in rows if x["part"] == part)
                known = next((x["setting"] for x in rows if "setting" in x), None)
                setting = known or find_trl_setting(folder, batch, options.trl_rows)
                row = measure_trl(setting, batch, folder, log)
            else:
                more = shlex.split(options.two) if name == "two" else []
                row = measure_finetune(name, [*words, *more], run, log)
                row["batch"] = write_samples(run, steps, samples)
                if name == "one":
                    shutil.copy(samples, folder / trl_runs.SAMPLES)
                    row["token_operations"] = count_token_operations(folder)
                    row["peak"] = measure_peak()
            rows.append(key | row)
            write_atomically(file, json.dumps(runs.document("finetune.real_model", rows), indent=1))
    return rows


def print_results(rows: Sequence[Row]) -> None:
    """Print the medians of the steps, and the times of the whole commands."""
    rates: dict[str, float] = {}
    alone = [row for row in rows if (row["part"], row["run"]) == ("steps", "one")]
    peak = max((row["peak"] for row in alone), default=0)
    if peak:
        print(f"A core's largest matrix products reach {peak / 1e9:.0f} G operations a second.")
    for name in ("TRL", *HOSTS):
        turns = [row for row in rows if (row["part"], row["run"]) == ("steps", name)]
        if not turns:
            continue
        rate = statistics.median(row["rate"] for row in turns)
        precision = turns[0].get("dtype") or trl_runs.DTYPES[turns[0]["setting"][2]]
        line = f"steps, {name}: {rate:,.0f} tokens a second in {precision}"
        if peak:
            share = rate * alone[0]["token_operations"] / peak / HOSTS.get(name, 1)
            line += f", {share:.0%} of the peak"
        line += "".join(f", {rate / x:.2f} times {other}" for other, x in rates.items())
        if planned := [row["planned"] for row in turns if "planned" in row]:
            line += f"; the plan expected {statistics.median(planned):.2f} times this rate"
        rates[name] = rate
        print(line)
    for row in (row for row in rows if row["part"] == "command"):
        facts = [
            f"{row['rate']:,.0f} tokens a second in its steps",
            f"the adapter after {row['adapter_s']:,.0f} s",
            f"the end after {row['command_s']:,.0f} s",
        ]
        if row.get("command_mb"):
            kinds = ", ".join(f"{kind} {mb:.1f}" for kind, mb in row["sent_mb"].items())
            facts.append(f"{row['command_mb']:.1f} MB sent ({kinds}, and the packets' headers)")
        print(f"command, {row['run']}: {', '.join(facts)}")


def parse_options() -> tuple[argparse.ArgumentParser, argparse.Namespace]:
    formatter = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=formatter)
    parser.add_argument("--model", default=MODEL, help="a folder, or an id on the hub")
    parser.add_argument("--data", type=Path, help="a file of your chats, instead of the manual's")
    parser.add_argument("--chats", type=int, default=680, help="of the manual")
    parser.add_argument("--lengths", nargs=2, type=int, default=(30, 700), metavar="TOKENS")
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=[*PARTS])
    parser.add_argument("--steps", type=int, default=11, help="of a run in the part steps")
    parser.add_argument("--turns", type=int, default=3, help="how often that part is repeated")
    parser.add_argument("--command-steps", type=int, default=40, help="of a whole command")
    parser.add_argument("--runs", nargs="+", choices=(*HOSTS, "TRL"), default=[*HOSTS, "TRL"])
    parser.add_argument("--two", default="", metavar="OPTIONS", help="for finetune on two hosts")
    parser.add_argument("--trl-rows", type=int, choices=(1, 2, 4), help="instead of a search")
    parser.add_argument("--out", type=Path, default=runs.OUT / "real_model")
    parser.add_argument("--json", action="store_true", help="print the results of each run")
    options = parser.parse_args()
    options.runs = [name for name in (*HOSTS, "TRL") if name in options.runs]
    if options.runs == ["TRL"]:
        parser.error("TRL takes its samples from a run of finetune; add one to --runs")
    if min(options.steps, options.command_steps) <= WARM_UP:
        parser.error("a run needs at least 2 steps, since the first is not timed")
    if min(options.turns, options.chats, *options.lengths) < 1:
        parser.error("--turns, --chats and --lengths must be at least 1")
    if options.data and not options.data.exists():
        parser.error(f"--data: {options.data} does not exist")
    return parser, options


def main() -> None:
    parser, options = parse_options()
    # Results of other inputs are kept apart.
    inputs = vars(options) | dict.fromkeys(("parts", "turns", "runs", "json", "out"))
    content = options.data.read_bytes() if options.data and options.data.is_file() else b""
    out = options.out / hashlib.sha256(repr(inputs).encode() + content).hexdigest()[:8]
    os.environ |= {"TQDM_DISABLE": "1", "TRANSFORMERS_VERBOSITY": "error"}
    with runs.guard_shaped_runs(parser), tempfile.TemporaryDirectory() as folder:
        out.mkdir(parents=True, exist_ok=True)
        rows = measure_parts(options, Path(folder), out / "results.json")
    if options.json:
        print((out / "results.json").read_text())
    else:
        print_results(rows)


if __name__ == "__main__":
    main()

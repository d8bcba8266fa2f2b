"""``thinwire finetune`` beside TRL's ``SFTTrainer``, in tokens of the data a second.

Both train the same LoRA adapters of a random model on the same chats, whose lengths are
log-uniform. All computing is real, and each machine has one core. TRL first runs in several
configurations, of which the fastest correct one is kept. Two machines are network namespaces, and
need root. The run ``stages`` has two stages in one process, which is enough to count their bytes.
The run ``apart`` is two runs of one machine at once. Their sum is the ceiling for two machines that
share this computer.

With ``--device cuda``, both use the first card, and each step is timed until the card has finished.
TRL gets the card's fastest precision, and the hub's kernels if they work there; ``finetune`` has
its defaults. The small models leave a GPU idle, so use a published one's sizes with ``--like``.

python -m benchmarks.finetune.against_trl
python -m benchmarks.finetune.against_trl --lengths 20 100 --runs one
python -m benchmarks.finetune.against_trl --prompt 400 --lengths 100 100 --runs one
python -m benchmarks.finetune.against_trl --family qwen3.5 --runs one stages --quick --chats 48
python -m benchmarks.finetune.against_trl --device cuda --like Qwen/Qwen3-0.6B
"""

from __future__ import annotations

import argparse
import contextlib
import json
import math
import os
import random
import re
import statistics
import subprocess
import sys
import tempfile
import warnings
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import torch

from benchmarks.common.runs import document, read_run
from benchmarks.finetune import families
from benchmarks.finetune.step_account import Account, account_for_steps, combine_accounts
from benchmarks.finetune.trl_runs import (
    BATCH,
    TrlResult,
    TrlSetting,
    fastest_trl,
    load_config,
    with_trl,
)
from thinwire.app.tools.bench.pipeline import shaped
from thinwire.network.tls.key import Key
from thinwire.utils import devices

FAMILY = "qwen3"  # by default
WIDTH = families.SIZES[FAMILY]["hidden_size"]
WARM_UP = 2  # These first steps are not timed.
ROUND_TRIP_S = 0.04
#: The link is so narrow that activations of 4 bits would fill this share of it, if two machines
#: were 1.7 times as fast as TRL.
BUSY = 0.6

#: The machines of each run, and its options. Without ``parallel.data``, so small a model would be
#: replicated.
RUNS = {
    "one": (1, ""),
    "stages": (1, "--nproc 1 --pipeline.stages 2 --link.transport memory --link.rate none"),
    "apart": (2, ""),
    "two": (2, "--arrange none"),
    "two-bf16": (2, "--arrange none --forward bf16 --backward bf16"),
    "two-arranged": (2, "--parallel.data 1"),
}
DEFAULT_RUNS = ["one", "apart", "two-arranged", "two-bf16"]

#: A plugin that writes down the positions that pass a block in training, and how long the thread
#: was ready without a core. Each step of the optimizer writes a line to the machine's file, and
#: waits for a GPU, as the clock of TRL does.
COUNTER = """
import json, os, pathlib, torch, thinwire.utils.devices
from torch.optim.optimizer import register_optimizer_step_post_hook
from transformers.modeling_layers import GradientCheckpointingLayer as Block

thinwire.register_optimizer("unused")(lambda params, lr: torch.optim.SGD(params, lr))
call = Block.__call__
positions = []
scheduled = pathlib.Path("/proc/thread-self/schedstat")
waited_ms = 0.0

def end_step(optimizer, *_):
    global waited_ms
    thinwire.utils.devices.synchronize(optimizer.param_groups[0]["params"][0].device)
    before = waited_ms
    waited_ms = int(scheduled.read_text().split()[1]) / 1e6 if scheduled.exists() else 0.0
    counts = {"positions": sum(positions), "preempted_ms": waited_ms - before}
    with open(os.environ["COUNTS"], "a") as file:
        print(json.dumps(counts), file=file)
    positions.clear()

def counted(self, x, *args, **kwargs):
    # A stage may also call the blocks of other stages, which have no weights and compute nothing.
    is_real = not x.is_meta and next(self.parameters(), None) is not None
    if is_real and self.training and torch.is_grad_enabled() and x.shape[-1] == WIDTH:
        positions.append(x.shape[:-1].numel())
    return call(self, x, *args, **kwargs)

Block.__call__ = counted
register_optimizer_step_post_hook(end_step)
"""


class Result(NamedTuple):
    """What a run has achieved."""

    rate: float  # useful tokens a second
    padding: float  # its share of the computed positions
    link: float = 0.0  # the share of the time in which the link is busy
    sent: float = 0.0  # bytes for each useful token, in both directions together
    planned: float = 0.0  # the rate that its arrangement has predicted, over the real one
    account: Account | None = None


def write_inputs(
    folder: Path,
    chats: int,
    shortest: int,
    longest: int,
    prompt: int = 0,
    family: str = FAMILY,
    like: str | None = None,
) -> None:
    """Write a model, its tokenizer, the chats with a common system ``prompt``, and the plugin.

    The model has the sizes of the published one ``like``, or else the small ones of its ``family``.
    """
    model = families.build_like(like) if like else families.build_small(family)
    families.save_model(model, folder / "model")
    draw = random.Random(0)

    def draw_message(role: str, tokens: int) -> dict[str, str]:
        numbers = [draw.randrange(1, families.VOCABULARY) for _ in range(tokens)]
        words = [families.WORDS[number % len(families.WORDS)] for number in numbers]
        return {"role": role, "content": " ".join(words)}

    opening = [draw_message("system", prompt)] if prompt else []
    with (folder / "chats.jsonl").open("w") as file:
        for _ in range(chats):
            length = round(math.exp(draw.uniform(math.log(shortest), math.log(longest))))
            question = draw_message("user", length // 2)
            answer = draw_message("assistant", length - length // 2 - 1)  # The template ends it.
            print(json.dumps({"messages": [*opening, question, answer]}), file=file)
    width = model.config.get_text_config().hidden_size
    (folder / "counter.py").write_text(f"WIDTH = {width}\n{COUNTER}")


@contextlib.contextmanager
def connect_hosts(bits_a_second: float) -> Iterator[Sequence[Any]]:
    """Yield two hosts on a shaped link.

    A real link takes no machine's time. The thread that delays the packets therefore gets a third
    core, or else that of the second stage, which waits anyway while the pipeline fills and drains.
    """
    cores = os.sched_getaffinity(0)
    os.sched_setaffinity(0, cores - {0, 1} or {1})  # The thread inherits this.
    with shaped.shaped_hosts(2, bits_a_second, "5kb", ROUND_TRIP_S / 2) as hosts:
        os.sched_setaffinity(0, cores)
        yield hosts


@contextlib.contextmanager
def start_finetune(
    folder: Path, options: str, hosts: Sequence[Any], device: torch.device, first_core: int = 0
) -> Iterator[Path]:
    """Start ``finetune`` on the ``hosts``, or here if there are none, and yield the run folder.

    The end of the block waits for the run.
    """
    out = Path(tempfile.mkdtemp(dir=folder), "run")
    start = f"finetune model chats.jsonl --train.batch {BATCH} --device {device}"
    start += f" --data.validation 0 --train.examples 0 --out {out} {options}"
    lines = [start]
    if hosts:
        address = hosts[0].address
        lines = [f"{start} --nodes 2 --address {address}", f"join {address} --allow-code"]
    with contextlib.ExitStack() as stack:
        processes = []
        for number, line in enumerate(lines):
            command = [sys.executable, "-m", "thinwire", *line.split()]
            if device.type == "cpu":
                command = ["taskset", "-c", str(first_core + number), *command]
            if hosts:
                command = ["ip", "netns", "exec", hosts[number].namespace, *command]
            log = stack.enter_context(out.with_name(f"{number}.log").open("w"))
            process = subprocess.Popen(
                [*command, "--threads", "1"],
                cwd=folder,
                env=os.environ | {"COUNTS": str(out.with_name(f"{number}.counts"))},
                stdout=log,
                stderr=log,
            )
            stack.callback(process.wait)
            stack.callback(process.kill)
            processes.append(process)
        yield out
        if any(process.wait() for process in processes):
            raise SystemExit(out.with_name("0.log").read_text())


def finetune(
    folder: Path, options: str, hosts: Sequence[Any], device: torch.device = devices.CPU
) -> Path:
    """Run ``finetune`` to its end, and return the run folder."""
    with start_finetune(folder, options, hosts, device) as out:
        return out


def with_thinwire(
    folder: Path,
    device: torch.device,
    name: str,
    hosts: Sequence[Any],
    bits_a_second: float,
    warm_up: int,
) -> Result:
    """Measure one epoch of one of the ``RUNS``."""
    devices.release_memory(device)  # finetune plans with the memory that TRL has left free.
    machines, options = RUNS[name]
    options += " --train.epochs 1 --plugin counter.py"
    if name == "apart":
        with (
            start_finetune(folder, options, [], device) as first,
            start_finetune(folder, options, [], device, first_core=1) as second,
        ):
            pass
        results = [read_result(out, bits_a_second, warm_up) for out in (first, second)]
        return Result(sum(result.rate for result in results), results[0].padding)
    if machines == 1:
        return read_result(finetune(folder, options, [], device), bits_a_second, warm_up)
    chats = (folder / "chats.jsonl").read_text().count("\n")
    # The copy of the last checkpoint would follow the steps, and take longer than they do.
    options += f" --trace {math.ceil(chats / BATCH) - warm_up} --checkpoint.copy false"
    return read_result(finetune(folder, options, hosts, device), bits_a_second, warm_up)


def read_result(out: Path, bits_a_second: float, warm_up: int) -> Result:
    """Return the result of a run. Its padding is negative if it shares tokens among chats."""
    _, records = read_run(out, every=True)
    steps = [record for record in records if "step_ms" in record]
    seconds = [step["step_ms"] / 1e3 for step in steps]
    tokens = [step["tokens_per_s"] * step["step_ms"] / 1e3 for step in steps]
    # The earlier lines of the counter are of untimed steps, and of trials before training.
    timed = range(warm_up + 1, len(steps) + 1)
    counts = []
    for file in sorted(out.parent.glob("*.counts")):
        lines = file.read_text().splitlines()[-len(timed) :]
        counts.append(dict(zip(timed, map(json.loads, lines), strict=True)))
    positions = sum(line["positions"] for lines in counts for line in lines.values())
    positions //= load_config(out.parents[1]).get_text_config().num_hidden_layers
    padding = 1 - sum(tokens[warm_up:]) / positions
    rate = sum(tokens[warm_up:]) / sum(seconds[warm_up:])
    sent = [link["payload_bytes"] + link["header_bytes"] for link in steps[-1]["links"]]
    busy = 8 * max(sent, default=0) / sum(tokens) * rate / bits_a_second
    result = Result(rate, padding, busy, sum(sent) / sum(tokens))
    if step := re.search(r"about ([\d.]+) (m?)s a step", (out / "details.log").read_text()):
        planned_s = float(step[1]) / (1e3 if step[2] else 1)
        result = result._replace(planned=statistics.fmean(tokens) / planned_s / rate)
    # A probe is no part of a step's time, but it is of its trace.
    probed = {record["step"] for record in records if "probe" in record}
    if len(counts) == 2 and sent and set(timed) - probed:
        preempted = [{k: x[k]["preempted_ms"] for k in timed if k not in probed} for x in counts]
        result = result._replace(account=account_for_steps(out, preempted, max(padding, 0)))
    return result


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--device", choices=("cpu", "cuda"), default="cpu")
    sizes = parser.add_mutually_exclusive_group()
    sizes.add_argument("--family", nargs="+", choices=families.SIZES, default=[FAMILY])
    sizes.add_argument("--like", metavar="MODEL", help="use the sizes of this folder or hub id")
    parser.add_argument("--lengths", nargs=2, type=int, default=(40, 800), metavar="TOKENS")
    parser.add_argument("--prompt", type=int, default=0, help="tokens of a common system prompt")
    parser.add_argument("--chats", type=int, default=192)
    parser.add_argument("--runs", nargs="+", choices=RUNS)
    parser.add_argument("--turns", type=int, default=3, help="how often each run is repeated")
    parser.add_argument(
        "--quick",
        action="store_true",
        help="try each setting of TRL on a few chats, and time all steps but the first",
    )
    parser.add_argument(
        "--trl-rows", type=int, choices=(1, 2, 4, 8, 16), help="padded rows, instead of a search"
    )
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    is_cpu = options.device == "cpu"
    options.runs = options.runs or (DEFAULT_RUNS if is_cpu else ["one"])
    if not is_cpu and any(RUNS[name][0] > 1 for name in options.runs):
        parser.error("two machines would share one card; choose the runs one or stages")
    try:
        options.device = devices.choose(options.device)
    except ValueError as error:
        parser.error(f"--device {options.device}: {error}")
    return options


def measure_family(family: str, options: argparse.Namespace) -> list[dict[str, Any]]:
    """Run TRL and each of the runs in turns, and return a row of medians for each."""
    device = options.device
    warm_up = 1 if options.quick else WARM_UP
    results: dict[str, list[Result]] = {name: [] for name in ("TRL", *options.runs)}
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        write_inputs(folder, options.chats, *options.lengths, options.prompt, family, options.like)

        def try_setting(setting: TrlSetting) -> TrlResult:
            if options.quick:
                return with_trl(folder, device, setting, 0, 1, batch=max(setting.rows, 4))
            return with_trl(folder, device, setting, WARM_UP, steps=WARM_UP + 2)

        setting, rate = fastest_trl(folder, device, try_setting, options.trl_rows)
        link = 1.7 * rate * 4 * load_config(folder).get_text_config().hidden_size / BUSY
        hosts: Sequence[Any] = []
        if any(name.startswith("two") for name in options.runs):
            hosts = stack.enter_context(connect_hosts(link))
        for turn in range(options.turns):
            devices.release_memory(device)
            results["TRL"].append(Result(*with_trl(folder, device, setting, warm_up)))
            for name in options.runs:
                if not turn or name != "two-bf16":  # The link alone sets its rate.
                    results[name].append(with_thinwire(folder, device, name, hosts, link, warm_up))
            print({name: round(found[-1].rate) for name, found in results.items()}, file=sys.stderr)
    rows = []
    for name, found in results.items():
        row = {"model": options.like or family, "run": name}
        for field in ("rate", "padding", "link", "sent", "planned"):
            row[field] = statistics.median(getattr(result, field) for result in found)
        row["rates"] = [result.rate for result in found]
        if accounts := [result.account for result in found if result.account]:
            row["step_ms"] = combine_accounts(accounts, statistics.median)
        rows.append(row)
    rows[0] |= {"setting": setting, "mbit_s": link / 1e6 if hosts else None}
    return rows


def print_rows(rows: Sequence[dict[str, Any]]) -> None:
    trl = rows[0]
    print(f"For {trl['model']}, TRL has {trl['setting']}.")
    if trl["mbit_s"]:
        print(f"The link has {trl['mbit_s']:.1f} Mbit/s.")
    rates = {row["run"]: row["rate"] for row in rows}
    for row in rows:
        line = f"{row['run']:13}{row['rate']:7,.0f} tokens a second, "
        line += f"{row['rate'] / trl['rate']:.2f} times TRL"
        if "one" in rates and row["run"] not in ("TRL", "one"):
            line += f", {row['rate'] / rates['one']:.2f} times one"
        line += f"; {row['padding']:.0%} padding"
        if row["sent"]:
            line += f", {row['sent']:.0f} bytes a token, link {row['link']:.0%} busy"
        if row["planned"]:
            line += f"; the plan expected {row['planned']:.2f} times this rate"
        print(line)
        for use, (first, second) in row.get("step_ms", {}).items():
            print(f"    {use:30}{first:6,} and {second:5,} ms of a step in the two stages")


def main() -> None:
    options = parse_options()
    os.environ |= {"THINWIRE_KEY": Key(None).text, "OMP_NUM_THREADS": "1", "TQDM_DISABLE": "1"}
    import datasets
    import transformers

    torch.set_num_threads(1)
    datasets.disable_progress_bars()
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    warnings.simplefilter("ignore", FutureWarning)
    device = devices.describe(options.device)
    print(f"The device is {device}.", file=sys.stderr if options.json else sys.stdout)
    rows = []
    for family in options.family:
        of_family = measure_family(family, options)
        rows += of_family
        with contextlib.redirect_stdout(sys.stderr if options.json else sys.stdout):
            print_rows(of_family)
    if options.json:
        print(json.dumps(document("finetune.against_trl", rows) | {"device": device}, indent=1))


if __name__ == "__main__":
    main()

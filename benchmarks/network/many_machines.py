"""Runs of ``finetune`` on many hosts, with a tiny model. This needs root and nftables.

# 2, 8 and 32 hosts; the largest run loses a host, and another takes its place
python -m benchmarks.network.many_machines sizes
# the announced and the real step, with four relayed homes and with seven hosts at 150 ms
python -m benchmarks.network.many_machines forecasts
# the time for measuring 2 and 8 hosts at 2 Mbit/s and 60 ms
python -m benchmarks.network.many_machines surveys
# plan for 2 to 128 cards, which needs no root
python -m benchmarks.network.many_machines plans

Each host is a network namespace. Its commands are forks of one process that has imported torch.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import re
import statistics
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import transformers

from benchmarks.common import runs
from tests import forks
from tests.app.launch.test_finetune import write_chats
from tests.chaos import KEY
from tests.models import saved
from tests.network.nets import Net, Site, inside
from thinwire.app.runs.metrics import read_metrics

RESULTS = Path(__file__).parents[1] / "results" / "many_machines.json"
SHAPES = (2, 1), (8, 1), (32, 4)  # hosts and replicas
PATIENCE_S = 1500
EACH = {"THINWIRE_KEY": KEY, "OMP_NUM_THREADS": "1"}
Row = dict[str, Any]


@contextlib.contextmanager
def open_net() -> Iterator[Net]:
    with tempfile.TemporaryDirectory() as folder, Net(Path(folder)) as net:
        yield net


def start_run(hosts: list[Site], *words: str, replicas: int = 1, width: int = 32) -> None:
    """Start a run on the first host, with a layer for each stage, and let the others join."""
    first = hosts[0]
    layers = max(2, len(hosts) // replicas)
    saved.save(first.folder / "base", num_hidden_layers=layers, hidden_size=width)
    (first.folder / "base/chat_template.jinja").write_text(saved.TEMPLATE.replace("\n", " "))
    write_chats(first.folder / "chats.jsonl", 256, 48)
    words += (f"--nodes={len(hosts)}", f"--address={first.outer}", f"--parallel.data={replicas}")
    words += ("--arrange=all", "--out=run", "--train.examples=0", "--data.validation=0")
    first.typed("finetune", "base", "chats.jsonl", "--verbose", "--threads=1", *words, **EACH)
    wait_for(first, "thinwire join")
    for host in hosts[1:]:
        join(host, first)


def join(host: Site, first: Site) -> None:
    host.typed("join", first.outer, "--threads=1", **EACH)


def wait_for(first: Site, pattern: str) -> re.Match[str]:
    """Wait until the first host has shown something; fails if its command ends before."""
    first.net.until(lambda: re.search(pattern, first.shown) or has_ended(first), PATIENCE_S)
    found = re.search(pattern, first.shown)
    assert found, first.net.shown
    return found


def has_ended(host: Site) -> bool:
    return host.started[-1].poll() is not None


def list_steps(first: Site) -> list[Row]:
    return [record for record in read_metrics(first.folder / "run") if "step_ms" in record]


def wait_for_step(first: Site, step: int) -> None:
    def is_reached() -> bool:
        time.sleep(0.2)  # Reading takes time from the hosts.
        return any(record["step"] >= step for record in list_steps(first))

    first.net.until(lambda: is_reached() or has_ended(first), PATIENCE_S)
    assert is_reached(), first.net.shown


def count_connections(host: Site) -> int:
    lines = inside(host.space, "ss -Htn state established").splitlines()
    return sum(
        host.inner in line.split()[2] and host.inner not in line.split()[3] for line in lines
    )


def count_sent_bytes(host: Site) -> int:
    return int(inside(host.edge, "cat /sys/class/net/wan/statistics/tx_bytes"))


def measure_size(count: int, replicas: int) -> Row:
    """Train on direct links without a limit."""
    with open_net() as net:
        *hosts, spare = (net.public(f"host{number}") for number in range(count + 1))
        first = hosts[0]
        words = ["--steps=150", f"--train.batch={8 * replicas}", "--checkpoint.every=20"]
        start_run(hosts, *words, replicas=replicas)
        began = time.monotonic()
        wait_for_step(first, 1)
        row: Row = {"machines": count, "replicas": replicas, "step_1_s": time.monotonic() - began}
        row["bytes_to_step_1"] = count_sent_bytes(first)
        wait_for_step(first, 5)
        before = list_steps(first)[-1]["step"], count_sent_bytes(first)
        wait_for_step(first, 15)
        after = list_steps(first)[-1]["step"], count_sent_bytes(first)
        row["bytes_a_step"] = (after[1] - before[1]) / (after[0] - before[0])
        row["connections"] = count_connections(first)
        row["middle_connections"] = count_connections(hosts[count // 2])
        if replicas > 1:
            wait_for(first, "saved <1 min ago")
            lost = hosts.pop(count // 3)
            lost.started[-1].end()
            lost.started.clear()
            began = time.monotonic()
            reached = list_steps(first)[-1]["step"]
            join(spare, first)
            hosts.append(spare)
            wait_for_step(first, reached + 3)
            row["replacing_s"] = time.monotonic() - began
            row["resumed"] = wait_for(first, f"{lost.name} was lost.*")[0]
        net.completes(*(host.started[-1] for host in hosts), seconds=PATIENCE_S)
        row["steps"] = json.loads((first.folder / "run/summary.json").read_text())["steps"]
        row["step_s"] = statistics.median(record["step_ms"] for record in list_steps(first)) / 1e3
        return row


def compare_steps(name: str, hosts: list[Site], *words: str, width: int) -> Row:
    first = hosts[0]
    start_run(hosts, "--steps=12", "--train.batch=8", *words, width=width)
    number, unit = wait_for(first, r"arrangement: .* about ([\d.]+) (s|min) a step").groups()
    first.net.completes(*(host.started[-1] for host in hosts), seconds=PATIENCE_S)
    return {
        "case": name,
        "lines": re.findall(r"(?:arrangement:|some machines) .*", first.shown),
        "announced_s": float(number) * (60 if unit == "min" else 1),
        "real_s": statistics.mean(record["step_ms"] for record in list_steps(first)[1:]) / 1e3,
    }


def measure_forecasts() -> Iterator[Row]:
    for symmetric in (True, False):
        with open_net() as net:
            homes = [net.home(f"home{number}", symmetric) for number in range(4)]
            homes[0].forward(29500, 29500)
            for home in homes:
                home.shape("1mbit", "20mbit")
            name = "four relayed homes" if symmetric else "four direct homes"
            yield compare_steps(name, homes, width=512)
    with open_net() as net:
        hosts = [net.public(f"host{number}") for number in range(7)]
        link = "--link.rate=5mbit", "--link.latency=150ms"
        yield compare_steps("seven hosts at 150 ms", hosts, *link, width=64)


def measure_survey(count: int) -> Row:
    """Time a run from the arrival of its last host until it has been arranged."""
    with open_net() as net:
        hosts = [net.public(f"host{number}") for number in range(count)]
        start_run(hosts, "--link.rate=2mbit", "--link.latency=60ms")
        wait_for(hosts[0], r"has joined\n")
        joined = time.monotonic()
        wait_for(hosts[0], "the run fits into memory")
        fitted = time.monotonic()
        wait_for(hosts[0], "arrangement: ")
        ended = time.monotonic()
        return {"machines": count, "from_joining_s": ended - joined, "from_links_s": ended - fitted}


def measure_plan(count: int) -> Row:
    """Time the plan of a model with the shape of Llama 3 8B, and give its way on all cards."""
    sizes = {"hidden_size": 4096, "intermediate_size": 14336, "vocab_size": 128256}
    heads = {"num_attention_heads": 32, "num_key_value_heads": 8}
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        config = transformers.LlamaConfig(architectures=["LlamaForCausalLM"], **sizes, **heads)
        config.save_pretrained(folder / "base")
        saved.tokenizer().save_pretrained(folder / "base")
        (folder / "base/chat_template.jinja").write_text(saved.TEMPLATE.replace("\n", " "))
        write_chats(folder / "chats.jsonl", 3000, 1000)
        words = ["plan", "base", "chats.jsonl", "--cards=RTX 3090", "--upload=20mbit"]
        forks.done("--version", cwd=folder)  # This starts the process that has imported torch.
        began = time.monotonic()
        done = forks.done(*words, f"--nodes={count}", "--train.batch=256", "--json", cwd=folder)
        seconds = time.monotonic() - began
    plan = json.loads(done.stdout)
    way = next(way for way in plan["ways"] if way["hours"] == plan["all"]["hours"])
    return {
        "cards": count,
        "plan_s": seconds,
        "replicas": way["settings"].get("parallel.data", 1),
        "megabytes_a_step": 1e3 * way["gigabytes"] / plan["steps"],
        **{key: way[key] for key in ("step_ms", "bytes_share", "latency_share")},
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("mode", choices=("sizes", "forecasts", "surveys", "plans"))
    parser.add_argument("--cards", type=int, nargs="+", default=[2, 8, 32, 128], help="of plans")
    parser.add_argument("--json", type=Path, default=RESULTS, help="default: %(default)s")
    options = parser.parse_args()
    mode = options.mode
    measurements = {
        "sizes": (measure_size(*shape) for shape in SHAPES),
        "forecasts": measure_forecasts(),
        "surveys": map(measure_survey, (2, 8)),
        "plans": map(measure_plan, options.cards),
    }
    rows = []
    with contextlib.nullcontext() if mode == "plans" else runs.guard_shaped_runs(parser):
        for row in measurements[mode]:
            print(json.dumps(row), flush=True)
            rows.append(row)
    stored = json.loads(options.json.read_text()) if options.json.exists() else {}
    stored[mode] = runs.document("network.many_machines", rows)
    options.json.write_text(json.dumps(stored, indent=1) + "\n")


if __name__ == "__main__":
    main()

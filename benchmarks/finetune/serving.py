"""The tokens a second that OpenAI's client gets from ``thinwire serve``, beside those of ``chat``.

SmolLM2-135M-Instruct is split over two hosts at 20 Mbit/s. The commands take turns, and one staying
machine serves them all. It needs root, iproute2 and nftables, and takes about ten minutes.

python -m benchmarks.finetune.serving
"""

from __future__ import annotations

import argparse
import json
import os
import re
import sys
import tempfile
import time
from functools import partial
from pathlib import Path

import openai
import psutil

from benchmarks.common.runs import download_model
from tests import forks
from tests.network.nets import Net, Site

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
CHATS = Path(__file__).parents[2] / "examples/chats.jsonl"
QUESTIONS = ["Explain how a router works.", "Now tell a story about one.", "List its parts."]
TOKENS = 100
ROUNDS = 2
IDLE_S = 60
ENVIRONMENT = {"HF_HUB_OFFLINE": "1", "OMP_NUM_THREADS": "1"}


def exec_command(*words: str) -> None:
    """Replace this fork by the command as a user types it, without the tests' preloaded modules."""
    os.execv(sys.executable, [sys.executable, "-m", "thinwire", *words])


def chat() -> None:
    read, write = os.pipe()
    warm_up = ["/base", "Hello", "/tuned", "/clear"]
    os.write(write, "\n".join([*warm_up, *QUESTIONS]).encode())
    os.close(write)
    os.dup2(read, 0)
    exec_command("chat", "run", "--nodes=2", f"--tokens={TOKENS}", "--json")


def make_hosts(net: Net) -> tuple[Site, Site]:
    """Return the host that serves, and one that reaches it at 20 Mbit/s."""
    # The hosts have no way to the hub.
    download_model(MODEL)
    office = net.public("office")
    attic = net.home("attic")
    attic.shape("20mbit", "20mbit")
    return office, attic


def make_client() -> openai.OpenAI:
    http_client = openai.DefaultHttpxClient(trust_env=False)
    return openai.OpenAI(base_url="http://127.0.0.1:8000/v1", api_key="-", http_client=http_client)


def compute_rate(turns: list[dict]) -> float:
    """Return the tokens a second."""
    return sum(turn["tokens"] for turn in turns) / sum(turn["seconds"] for turn in turns)


def converse(stream: bool) -> None:
    """Print the turns of the same conversation, with the seconds that the client has waited."""
    create = partial(make_client().chat.completions.create, max_tokens=TOKENS)
    # This warms up, and empties the caches.
    create(model="base", messages=[{"role": "user", "content": "Hello"}], max_tokens=1)
    messages = []
    turns = []
    for question in QUESTIONS:
        messages.append({"role": "user", "content": question})
        began = time.perf_counter()
        if stream:
            options = {"stream": True, "stream_options": {"include_usage": True}}
            *chunks, last = create(model="run", messages=messages, **options)
            text = "".join(chunk.choices[0].delta.content or "" for chunk in chunks)
        else:
            last = create(model="run", messages=messages)
            text = last.choices[0].message.content
        seconds = time.perf_counter() - began
        turns.append({"text": text, "tokens": last.usage.completion_tokens, "seconds": seconds})
        messages.append({"role": "assistant", "content": text})
    print(json.dumps({"turns": turns}))


def read_turns(net: Net, process: forks.Fork) -> list[dict]:
    net.completes(process, seconds=600)
    return json.loads(process.out.read_text())["turns"][-len(QUESTIONS) :]


def measure_idle(pid: int) -> float:
    """Return the share of a core that a process takes."""
    process = psutil.Process(pid)
    process.cpu_percent()
    time.sleep(IDLE_S)
    return process.cpu_percent() / 100


def main() -> None:
    argparse.ArgumentParser(description=__doc__).parse_args()
    results: dict[str, list[dict]] = {"chat": [], "streamed": [], "whole": []}
    with tempfile.TemporaryDirectory() as folder, Net(Path(folder)) as net:
        office, attic = make_hosts(net)
        words = [MODEL, str(CHATS), "--nodes=2", "--parallel.pipeline=2", "--train.examples=0"]
        training = office.typed("finetune", *words, "--steps=3", "--out=run", **ENVIRONMENT)
        line = office.shows(r"thinwire (join .*)\n", 120)[1]
        staying = attic.typed(*line.split(), "--stay", **ENVIRONMENT)
        net.completes(training, seconds=600)
        for _ in range(ROUNDS):
            results["chat"] += read_turns(net, office.run(chat, **ENVIRONMENT))
            server = office.run(partial(exec_command, "serve", "run", "--nodes=2"), **ENVIRONMENT)
            net.until(lambda server=server: re.search("serving", server.out.read_text()), 300)
            for name in ("streamed", "whole"):
                client = office.run(partial(converse, name == "streamed"))
                results[name] += read_turns(net, client)
            server.terminate()
            server.wait(30)
        time.sleep(5)
        idle = measure_idle(staying.pid)
    for name, turns in results.items():
        rate = compute_rate(turns)
        pairs = zip(turns, results["chat"], strict=True)
        equal = sum(turn["text"] == expected["text"] for turn, expected in pairs)
        print(f"{name}: {rate:.2f} tokens a second; {equal} of {len(turns)} answers are chat's")
    print(f"the staying machine takes {idle:.2%} of a core while idle")


if __name__ == "__main__":
    main()

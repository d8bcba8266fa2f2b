"""A rehearsal of ``thinwire finetune MODEL DATA --nodes 2`` at real size, on two simulated GPUs.

``verdict`` has the real configurations and a stand-in tokenizer, but no weights. It measures the
CPU seconds of each machine until the run says whether it fits. ``run`` has random weights of the
full width and a few layers. A slow hub on this machine serves them, and the cards are shrunk until
the model fits neither alone. It measures the longest time for which a screen stands still.

python -m benchmarks.finetune.real_size_waits verdict
python -m benchmarks.finetune.real_size_waits run --only Qwen3-8B      # needs 10 GB of disk
"""

from __future__ import annotations

import argparse
import contextlib
import hashlib
import http.server
import itertools
import json
import os
import random
import re
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import torch
import transformers

from benchmarks.memory import stages_on_gpu
from thinwire.network.tls.key import Key

CARDS = {"Qwen3-8B": 8e9, "Qwen3-30B-A3B": 12e9}
SIMULATOR = Path(__file__).parents[2] / "tests" / "fake_gpu"
COMMIT = "a" * 40
BLOCK = 1 << 20


class Hub(http.server.BaseHTTPRequestHandler):
    """Serves the files of ``folder`` as the model some/model, at ``rate`` bits a second."""

    folder: Path
    rate: float

    def log_message(self, *arguments: Any) -> None:
        pass

    def _answer(self, status: int, length: int, **headers: str) -> None:
        self.send_response(status)
        for name, value in {"Content_Length": length, "X_Repo_Commit": COMMIT, **headers}.items():
            self.send_header(name.replace("_", "-"), str(value))
        self.end_headers()

    def do_GET(self) -> None:
        path = self.path.partition("?")[0]
        file = self.folder / path.rpartition("/")[2]
        if "/resolve/" in path and file.is_file():
            with contextlib.suppress(ConnectionError):
                self._send(file)
        elif re.fullmatch(r"/api/models/some/model(/revision/\w+|/auth-check)?", path):
            files = [{"rfilename": file.name} for file in self.folder.iterdir()]
            text = json.dumps({"id": "some/model", "sha": COMMIT, "siblings": files}).encode()
            self._answer(200, len(text))
            self.wfile.write(text)
        else:
            self._answer(404, 0, X_Error_Code="EntryNotFound")

    do_HEAD = do_GET

    def _send(self, path: Path) -> None:
        size = path.stat().st_size
        asked = re.fullmatch(r"bytes=(\d+)-(\d*)", self.headers.get("Range", ""))
        first = int(asked[1]) if asked else 0
        end = min(size, int(asked[2]) + 1) if asked and asked[2] else size
        headers = {"ETag": f'"{hashlib.sha1(path.name.encode()).hexdigest()}"'}
        if asked:
            headers["Content_Range"] = f"bytes {first}-{end - 1}/{size}"
        self._answer(206 if asked else 200, end - first, **headers)
        with path.open("rb") as file:
            file.seek(first)
            while self.command == "GET" and file.tell() < end:
                block = file.read(min(BLOCK, end - file.tell()))
                self.wfile.write(block)
                time.sleep(8 * len(block) / self.rate)


class Machine:
    """A command with a folder, a cache and a simulated GPU of its own; its lines are timed."""

    def __init__(self, home: Path, words: list[str], card: float, hub: str) -> None:
        home.mkdir()
        path = os.pathsep.join([str(SIMULATOR), *sys.path])
        own = {"PYTHONPATH": path, "FAKE_GPU": "cuda", "FAKE_GPU_BYTES": str(card)}
        own |= {"HF_ENDPOINT": hub, "HF_HOME": str(home / "cache"), "no_proxy": "127.0.0.1"}
        self.lines = [(time.monotonic(), "")]
        self.process = psutil.Popen(
            [sys.executable, "-m", "thinwire", *words],
            cwd=home,
            env=os.environ | own,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        self.reader = threading.Thread(target=self._read, args=(home.name,))
        self.reader.start()

    def _read(self, name: str) -> None:
        for line in self.process.stdout:
            self.lines.append((time.monotonic(), line))
            print(f"{name} | {line}", end="", file=sys.stderr, flush=True)

    def line(self, pattern: str) -> str:
        """Wait for a line; returns the last one if the command ends without it."""
        while True:
            has_ended = not self.reader.is_alive()
            found = [line for _, line in self.lines if re.search(pattern, line)]
            if found or has_ended:
                return (found or [self.lines[-1][1]])[0].strip()
            time.sleep(0.05)

    def end(self) -> None:
        """End the command, unless it has ended."""
        with contextlib.suppress(psutil.NoSuchProcess):
            self.process.terminate()
        self.reader.join()

    @property
    def cpu_seconds(self) -> float:
        """The CPU seconds of the command and of all processes that it has started."""
        family = [self.process, *self.process.children(recursive=True)]
        return sum(sum(process.cpu_times()[:4]) for process in family)

    @property
    def stillest(self) -> float:
        """The longest time between two lines."""
        return max(later[0] - earlier[0] for earlier, later in itertools.pairwise(self.lines))


@contextlib.contextmanager
def machines(folder: Path, card: float, rate: float) -> Iterator[tuple[Machine, Machine]]:
    """Serve the model in ``folder / "hub"``, and start the two commands of a user."""
    handler = type("Served", (Hub,), {"folder": folder / "hub", "rate": rate})
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    with contextlib.ExitStack() as stack:
        server = stack.enter_context(http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler))
        threading.Thread(target=server.serve_forever, daemon=True).start()
        hub = f"http://127.0.0.1:{server.server_port}"

        def started(name: str, line: str) -> Machine:
            machine = Machine(folder / name, line.split(), card, hub)
            stack.callback(machine.end)
            return machine

        line = f"finetune some/model {folder / 'chats.jsonl'} --nodes 2 --steps 2"
        first = started("first", f"{line} --address {address} --listen {address}")
        first.line("thinwire join")
        yield first, started("second", f"join {address}")


def write_chats(path: Path, count: int, longest: int) -> None:
    """Write chats of 16 tokens up to ``longest``, in the words of ``save_tokenizer``."""
    draw = random.Random(0)
    with path.open("w") as file:
        for _ in range(count):
            length = round(16 * (longest / 16) ** draw.random())
            words = [str(draw.randrange(1, 1000)) for _ in range(length)]
            turns = {"user": words[: length // 2], "assistant": words[length // 2 :]}
            messages = [{"role": role, "content": " ".join(x)} for role, x in turns.items()]
            print(json.dumps({"messages": messages}), file=file)


def verdict(name: str, folder: Path, options: argparse.Namespace) -> str:
    """Return the verdict on the whole model, and what it has cost."""
    stages_on_gpu.MODELS[name].save_pretrained(folder / "hub")
    stages_on_gpu.save_tokenizer(folder / "hub", 1000)
    write_chats(folder / "chats.jsonl", 500, 2000)
    with machines(folder, CARDS[name], options.mbit * 1e6) as (first, second):
        line = first.line("the run fits|error")
        return f"{line}; {first.cpu_seconds:.0f} and {second.cpu_seconds:.0f} CPU seconds"


def run(name: str, folder: Path, options: argparse.Namespace) -> str:
    """Train a few layers of the model for two steps, and return how that went."""
    (folder / "hub").mkdir()
    stages_on_gpu.save(stages_on_gpu.MODELS[name], options.layers, folder / "hub")
    (folder / "hub" / "chats.jsonl").unlink()
    write_chats(folder / "chats.jsonl", 16, 32)
    with torch.device("meta"):
        config = transformers.AutoConfig.from_pretrained(folder / "hub")
        weights = transformers.AutoModelForCausalLM.from_config(config).named_parameters()
    # A card is a little smaller than the weights in NF4, with their embedding and head in bfloat16.
    card = 0.95 * sum(x.numel() * (4.5 / 8 if ".layers." in n else 2) for n, x in weights)
    began = time.monotonic()
    with machines(folder, card, options.mbit * 1e6) as both:
        for machine in both:
            machine.reader.join()
        codes = [machine.process.wait() for machine in both]
    has_adapter = any(folder.glob("first/runs/*/adapter/adapter_model.safetensors"))
    return (
        f"cards of {card / 1e9:.2f} GB; exit codes {codes} after {time.monotonic() - began:.0f} s; "
        f"{'an' if has_adapter else 'no'} adapter; the screens stood still for at most "
        f"{both[0].stillest:.1f} and {both[1].stillest:.1f} s"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("part", choices=("verdict", "run"))
    parser.add_argument("--only", choices=CARDS)
    parser.add_argument("--layers", type=int, default=2)
    parser.add_argument("--mbit", type=float, default=400, help="the hub's rate for each machine")
    options = parser.parse_args()
    os.environ |= {"THINWIRE_KEY": Key(None).text, "OMP_NUM_THREADS": "1"}
    part = verdict if options.part == "verdict" else run
    for name in [options.only] if options.only else CARDS:
        with tempfile.TemporaryDirectory() as folder:
            print(f"{name}: {part(name, Path(folder), options)}", flush=True)


if __name__ == "__main__":
    main()

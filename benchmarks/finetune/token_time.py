"""The time of a generated token on one core: ``thinwire chat``, PEFT and llama.cpp.

All answer with SmolLM2-135M-Instruct and the same adapter, which llama.cpp gets merged. They take
turns, so that the load of the machine cancels. llama.cpp is left out unless ``llama-bench`` is on
PATH.

    python -m benchmarks.finetune.token_time
"""

import argparse
import contextlib
import itertools
import json
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import peft
import torch
import transformers

from benchmarks.finetune.serving import CHATS, MODEL

QUESTION = "Explain how a router works."
TOKENS = 24
ROUNDS = 5
DTYPES = "float32", "int8", "int6", "nf4"
GGUF_TYPES = "f32", "q8_0"
PEER = "PEFT, float32"
THINWIRE = sys.executable, "-m", "thinwire"


def run_thinwire(line: str) -> None:
    subprocess.run([*THINWIRE, *line.split()], check=True, capture_output=True)


@contextlib.contextmanager
def open_chat(dtype: str, times: list[float]) -> Iterator[Callable[[], None]]:
    """Yield a function that lets a chat answer once. ``times`` gets its results at the end."""
    line = f"chat adapter --model.dtype={dtype} --nproc=1 --threads=1 --tokens={TOKENS} --json"
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen([*THINWIRE, *line.split()], text=True, **pipes) as chat:

        def answer() -> None:
            print(f"{QUESTION}\n/clear", file=chat.stdin, flush=True)
            next(shown for shown in chat.stderr if "A new conversation" in shown)

        answer()  # This waits for the model, and warms it up.
        yield answer
        turns = json.loads(chat.communicate()[0])["turns"]
    times += [turn["token_ms"] for turn in turns[1:]]


def load_peer() -> Callable[[], float]:
    """Return a function that lets PEFT answer, and returns the milliseconds of a token."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(MODEL)
    base = transformers.AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32)
    model = peft.PeftModel.from_pretrained(base, "adapter").eval()
    messages = [{"role": "user", "content": QUESTION}]
    prompt = tokenizer.apply_chat_template(
        messages, add_generation_prompt=True, return_tensors="pt"
    )

    def answer() -> float:
        moments = []

        def note_time(ids: torch.Tensor, logits: torch.Tensor) -> torch.Tensor:
            moments.append(time.perf_counter())
            return logits

        model.generate(
            **prompt, max_new_tokens=TOKENS, do_sample=False, logits_processor=[note_time]
        )
        return 1e3 * statistics.median(b - a for a, b in itertools.pairwise(moments))

    return answer


def time_llama_cpp(kind: str) -> float:
    (file,) = Path(kind).glob("*.gguf")
    line = f"llama-bench -m {file} -t 1 -p 0 -n {TOKENS} -r 1 -o json"
    (result,) = json.loads(subprocess.run(line.split(), check=True, capture_output=True).stdout)
    return 1e3 / result["avg_ts"]


def measure_tokens() -> dict[str, list[float]]:
    """Return the milliseconds of a token in each round, by the way of answering."""
    options = "--out=run --steps=1 --train.examples=0 --arrange=none --nproc=1"
    run_thinwire(f"finetune {MODEL} {CHATS} {options}")
    shutil.copytree("run/adapter", "adapter")  # Unlike a run, it can be loaded in any dtype.
    kinds = GGUF_TYPES if shutil.which("llama-bench") else ()
    for kind in kinds:
        run_thinwire(f"export run --to=gguf --dtype={kind} --out={kind}")
    answer_with_peer = load_peer()
    times: dict[str, list[float]] = {PEER: []}
    with contextlib.ExitStack() as stack:
        chats = [
            stack.enter_context(open_chat(dtype, times.setdefault(f"thinwire, {dtype}", [])))
            for dtype in DTYPES
        ]
        for _ in range(ROUNDS):
            times[PEER].append(answer_with_peer())
            for answer in chats:
                answer()
            for kind in kinds:
                times.setdefault(f"llama.cpp, {kind}", []).append(time_llama_cpp(kind))
    return times


def main() -> None:
    argparse.ArgumentParser(description=__doc__).parse_args()
    os.environ["OMP_NUM_THREADS"] = "1"
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        times = measure_tokens()
    print("| | ms a token | Of PEFT's time |\n|---|---|---|")
    for name, own in times.items():
        ratio = statistics.median(a / b for a, b in zip(own, times[PEER], strict=True))
        print(f"| {name} | {statistics.median(own):.0f} | {ratio:.2f} |")


if __name__ == "__main__":
    main()

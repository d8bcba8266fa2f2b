"""The time in which ``thinwire eval --generate`` answers a file, beside transformers and PEFT.

SmolLM2-135M-Instruct with an adapter answers 64 questions of uneven lengths, in float32. Each whole
command is timed on one core. The rival merges its adapter, sorts the questions by their lengths,
and takes each batch size in turn. The adapter has hardly been trained, so few answers end early,
which favours the rival. Two hosts have a core each. The last part finds the peak memory of a tiny
model. It needs root and iproute2, and takes about half an hour.

python -m benchmarks.finetune.answers
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import random
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
CHATS = Path(__file__).parents[2] / "examples/chats.jsonl"
RESULT = Path(__file__).parents[1] / "results/answers.json"
QUESTIONS = 64
MANY_QUESTIONS = (1_000, 10_000)
BATCH_SIZES = (8, 16, 32, 64)
TURN = 1.0  # seconds
RATE = 100e6  # bit/s
LATENCY = 0.04  # seconds, each way
ENVIRONMENT = {
    "OMP_NUM_THREADS": "1",
    "TOKENIZERS_PARALLELISM": "false",
    "HF_HUB_OFFLINE": "1",
    "THINWIRE_KEY": "q3zk7vw2hn5xrb6jt4mc2ypd",
}
Row = dict[str, Any]


def write_questions(file: Path, count: int, seed: int) -> None:
    """Write questions of 1 to 30 sentences, most of them short."""
    draw = random.Random(seed)
    chats = map(json.loads, CHATS.read_text().splitlines())
    sentences = [chat["messages"][0]["content"] for chat in chats]
    with file.open("w") as lines:
        for _ in range(count):
            problems = draw.choices(sentences, k=round(30 ** draw.random()))
            print(json.dumps({"prompt": " ".join([*problems, "What should I do?"])}), file=lines)


def answer_with_peft(adapter: str, file: str, tokens: int, batch_size: int) -> None:
    """Print the answers to a file, as a careful user of transformers and PEFT gets them."""
    import peft
    import torch
    import transformers

    model = peft.AutoPeftModelForCausalLM.from_pretrained(adapter, dtype=torch.float32)
    model = model.merge_and_unload().eval()
    tokenizer = transformers.AutoTokenizer.from_pretrained(adapter, padding_side="left")
    rows = map(json.loads, Path(file).read_text().splitlines())
    chats = [[{"role": "user", "content": row["prompt"]}] for row in rows]
    prompts = tokenizer.apply_chat_template(chats, add_generation_prompt=True)["input_ids"]
    order = sorted(range(len(prompts)), key=lambda number: len(prompts[number]))
    answers = {}
    for start in range(0, len(order), batch_size):
        numbers = order[start : start + batch_size]
        inputs = tokenizer.pad({"input_ids": [prompts[x] for x in numbers]}, return_tensors="pt")
        with torch.inference_mode():
            texts = model.generate(**inputs, max_new_tokens=tokens, do_sample=False)
        new = texts[:, inputs["input_ids"].shape[1] :]
        answers |= zip(numbers, tokenizer.batch_decode(new, skip_special_tokens=True), strict=True)
    print(json.dumps([answers[number].strip() for number in range(len(prompts))]))


def time_commands(commands: Sequence[Sequence[str]], folder: Path) -> list[tuple[Row, Any]]:
    """Run Python on one core, and return each command's seconds and peak memory, and its JSON.

    The commands take turns, so that a machine whose speed changes slows them alike.
    """
    from benchmarks.common.runs import give_own_cores

    rows: list[Row] = [{"seconds": 0.0} for _ in commands]
    with contextlib.ExitStack() as stack:
        outputs = [stack.enter_context(tempfile.TemporaryFile()) for _ in commands]
        running = []
        for words, row, out in zip(commands, rows, outputs, strict=True):
            process = subprocess.Popen(
                [sys.executable, *words],
                cwd=folder,
                stdout=out,
                env=os.environ | ENVIRONMENT,
                start_new_session=True,
            )
            os.killpg(process.pid, signal.SIGSTOP)
            stack.callback(kill_group, process.pid)
            give_own_cores([process])
            running.append((process.pid, row))
        while running:
            running = [(pid, row) for pid, row in running if run_turn(pid, row)]
        for out in outputs:
            out.seek(0)
        return [(row, json.load(out)) for row, out in zip(rows, outputs, strict=True)]


def run_turn(pid: int, row: Row) -> bool:
    """Let a stopped command run for a turn, add that to its row, and return whether it goes on."""
    began = time.perf_counter()
    os.killpg(pid, signal.SIGCONT)
    ended = 0
    while not ended and time.perf_counter() < began + TURN:
        time.sleep(0.02)
        ended, status, usage = os.wait4(pid, os.WNOHANG)
    row["seconds"] = round(row["seconds"] + time.perf_counter() - began, 3)
    if not ended:
        os.killpg(pid, signal.SIGSTOP)
        return True
    if status:
        raise SystemExit("a command has failed")
    row["peak_mb"] = round(usage.ru_maxrss / 1024)
    return False


def kill_group(pid: int) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.killpg(pid, signal.SIGKILL)


def list_eval_words(model: str, file: str, tokens: int) -> list[str]:
    return ["-m", "thinwire", "eval", model, file, f"--tokens={tokens}", "--json"]


def list_answers(document: Any) -> list[str]:
    return [line["answer"] for line in document["generated"]["answers"]]


def time_two_hosts(words: Sequence[str], folder: Path) -> tuple[Row, Any]:
    """Time a command with a second host, which has the model's files already."""
    from benchmarks.common.runs import give_own_cores
    from thinwire.app.tools.bench.hosts import pick_burst
    from thinwire.app.tools.bench.pipeline import shaped

    with contextlib.ExitStack() as stack:
        network = stack.enter_context(shaped.shaped_network(2, RATE, pick_burst(RATE), LATENCY))
        first, second = network.hosts
        address = f"{first.address}:29650"
        other = stack.enter_context(tempfile.TemporaryDirectory())
        began = time.perf_counter()
        commands = [
            ([*words, "--nodes=2", f"--address={address}"], first, folder),
            (["-m", "thinwire", "join", address], second, other),
        ]
        processes = [
            stack.enter_context(shaped.python(line, host, cwd=home, env=ENVIRONMENT))
            for line, host, home in commands
        ]
        give_own_cores(processes)
        out, _ = processes[0].communicate()
        return {"seconds": round(time.perf_counter() - began, 1)}, json.loads(out)


def measure_speed(folder: Path, tokens: int, batch_sizes: Sequence[int]) -> Iterator[Row]:
    """Yield a row for each way to answer, with the number of its answers that equal thinwire's."""
    words = list_eval_words("run", "questions.jsonl", tokens)
    rival = [__file__, "--rival", "run/adapter", "questions.jsonl", str(tokens)]
    commands = [words, *([*rival, str(size)] for size in batch_sizes)]
    (row, document), *rivals = time_commands(commands, folder)
    ours = list_answers(document)

    def compare(name: str, row: Row, answers: Sequence[str]) -> Row:
        equal = sum(x == y for x, y in zip(answers, ours, strict=True))
        return {"part": "speed", "tokens": tokens, "run": name, **row, "equal": equal}

    yield compare("one", row, ours)
    for size, result in zip(batch_sizes, rivals, strict=True):
        yield compare("peft", *result) | {"batch": size}
    row, document = time_two_hosts(words, folder)
    yield compare("two", row, list_answers(document))


def measure_memory(folder: Path, base: str) -> Iterator[Row]:
    """Yield the peak memory with which a tiny model answers few and many questions."""
    import transformers

    sizes = {"hidden_size": 32, "intermediate_size": 32, "head_dim": 16, "num_hidden_layers": 2}
    heads = {"num_attention_heads": 2, "num_key_value_heads": 1}
    config = transformers.AutoConfig.from_pretrained(base, **sizes, **heads)
    transformers.LlamaForCausalLM(config).save_pretrained(folder / "tiny")
    transformers.AutoTokenizer.from_pretrained(base).save_pretrained(folder / "tiny")
    for count in MANY_QUESTIONS:
        write_questions(folder / "many.jsonl", count, seed=count)
        ((row, _),) = time_commands([list_eval_words("tiny", "many.jsonl", 8)], folder)
        yield {"part": "memory", "questions": count, **row}


def main() -> None:
    from benchmarks.common.runs import document, download_model, guard_shaped_runs

    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tokens", type=int, nargs="+", default=[16, 64], help="of an answer")
    parser.add_argument("--batch-sizes", type=int, nargs="*", default=BATCH_SIZES)
    parser.add_argument("--seed", type=int, default=0, help="of the questions")
    parser.add_argument("--out", type=Path, default=RESULT)
    options = parser.parse_args()
    rows = []
    with guard_shaped_runs(parser), tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch)
        base = download_model(MODEL)
        training = [MODEL, str(CHATS), "--steps=2", "--train.examples=0", "--out=run", "--json"]
        time_commands([["-m", "thinwire", "finetune", *training, "--model.dtype=float32"]], folder)
        write_questions(folder / "questions.jsonl", QUESTIONS, options.seed)
        parts = [measure_speed(folder, tokens, options.batch_sizes) for tokens in options.tokens]
        for part in (*parts, measure_memory(folder, base)):
            for row in part:
                print(row, flush=True)
                rows.append(row)
    options.out.write_text(json.dumps(document("finetune.answers", rows), indent=1) + "\n")


if __name__ == "__main__":
    if sys.argv[1:2] == ["--rival"]:  # It must not import thinwire, which would cost it time.
        adapter, file, tokens, batch_size = sys.argv[2:]
        answer_with_peft(adapter, file, int(tokens), int(batch_size))
    else:
        main()

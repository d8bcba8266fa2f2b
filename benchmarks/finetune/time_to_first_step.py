"""The seconds until a run on a file of chats has ended its first step, by the size of the file.

python -m benchmarks.finetune.time_to_first_step     # three minutes, and 2 GB of disk
"""

from __future__ import annotations

import json
import random
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from pyarrow import json as arrow_json

from tests.models import saved

SIZES = (1, 7, 10, 95, 110, 1000)  # MB


def write(path: Path, size: float) -> None:
    choose = random.Random(0)
    texts = [" ".join(choose.choices(saved.WORDS, k=choose.randint(20, 120))) for _ in range(999)]
    with path.open("w") as file:
        while file.tell() < size:
            roles = ("user", "assistant") * 2
            chat = [{"role": role, "content": choose.choice(texts)} for role in roles]
            print(json.dumps({"messages": chat}), file=file)


def main() -> None:
    with tempfile.TemporaryDirectory() as folder:
        model = saved.save(Path(folder, "model"), max_position_embeddings=1024)
        for size in SIZES:
            write(path := Path(folder, "chats.jsonl"), size * 1e6)
            command = [sys.executable, "-m", "thinwire", "train", f"--model.path={model}"]
            command += [f"--data.path={path}", "--data.loss=assistant", "--steps=1"]
            began = time.perf_counter()
            options = [f"--out={folder}/run-{size}", "--train.batch=8", "--link.rate=none"]
            with subprocess.Popen([*command, *options], stdout=subprocess.PIPE, text=True) as run:
                assert run.stdout is not None
                next(line for line in run.stdout if "step 1/1" in line)
                print(f"{size} MB: {time.perf_counter() - began:.1f} s", flush=True)
                run.communicate()
        began = time.perf_counter()
        arrow_json.read_json(path)
        print(f"pyarrow.json reads the last file in {time.perf_counter() - began:.1f} s")


if __name__ == "__main__":
    main()

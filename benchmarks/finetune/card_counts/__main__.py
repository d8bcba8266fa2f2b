"""Measures whole models on torch's CUDA build with a card that computes nothing, in four parts.

* ``counts``: the bytes, products, launches and waits of a step and of a token, beside TRL's.
* ``token``: the host's CPU time for a generated token, beside PEFT's.
* ``load``: the time that each of two machines takes to quantize its share of a model.
* ``prompt``: the memory, the traffic and the time of a long prompt on two cards.

Each part prints a table in Markdown, and its module says how it measures. All but ``load`` need
``make plain`` and a C++ compiler. None needs a GPU or a download.

python -m benchmarks.finetune.card_counts --json benchmarks/results/card_counts.json   # 7 minutes
python -m benchmarks.finetune.card_counts --only qwen3 --dtypes nf4 --paths triton --largest 5
python -m benchmarks.finetune.card_counts token --only gemma4
python -m benchmarks.finetune.card_counts load
python -m benchmarks.finetune.card_counts prompt --only qwen3 --tokens 8000 --json prompts.json
"""

from __future__ import annotations

import argparse
import importlib.util
import json
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from types import ModuleType

from benchmarks.finetune.card_counts import counts, load_time, long_prompts, token_time
from benchmarks.finetune.card_counts.models import DTYPES, MODELS
from tests.null_cuda.build import Card, with_card
from tests.plain_install import PLAIN

ROOT = Path(__file__).parents[3]
#: Each has ``COLUMNS``, the ``KEYS`` that identify a row, ``measure_rows`` and ``format_cells``.
PARTS = {"counts": counts, "token": token_time, "load": load_time, "prompt": long_prompts}


def print_table(part: ModuleType, options: argparse.Namespace) -> None:
    """Measure the rows that are asked for; those that the file of ``--json`` has are replaced."""
    from benchmarks.memory.models_on_two_cards import print_header, print_row

    print_header(*part.COLUMNS)
    stored = json.loads(options.json.read_text()) if options.json and options.json.exists() else []
    rows = {tuple(row[key] for key in part.KEYS): row for row in stored}
    for family in options.only:
        for row in part.measure_rows(family, options):
            print_row(*part.format_cells(row))
            rows[tuple(row[key] for key in part.KEYS)] = row
            if options.json:
                lines = ",\n".join(map(json.dumps, rows.values()))
                options.json.write_text(f"[\n{lines}\n]\n")


def run_on_null_card() -> int:
    """Run this command again in the plain install, with a card that has room for any model."""
    trl = importlib.util.find_spec("trl")
    has_compiler = shutil.which(os.environ.get("CXX", "c++"))
    if not (trl and trl.origin and has_compiler and (PLAIN / "bin/python").exists()):
        print("this needs Linux, a C++ compiler, TRL, and then: make plain", file=sys.stderr)
        return 2
    environment = os.environ | with_card(Card("RTX 3090", 80))
    environment |= {"HF_HUB_OFFLINE": "1", "OMP_NUM_THREADS": "1"}
    with tempfile.TemporaryDirectory() as borrowed:
        # The plain install has all that TRL needs, but not TRL itself.
        packages = Path(trl.origin).parents[1]
        for folder in (packages / "trl", *packages.glob("trl-*.dist-info")):
            Path(borrowed, folder.name).symlink_to(folder)
        environment["PYTHONPATH"] += f":{ROOT}:{borrowed}"
        command = [PLAIN / "bin/python", "-m", "benchmarks.finetune.card_counts", *sys.argv[1:]]
        return subprocess.run(command, env=environment, check=False).returncode


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("part", nargs="?", choices=PARTS, default="counts")
    parser.add_argument("--only", nargs="+", choices=MODELS, default=[*MODELS])
    parser.add_argument("--json", type=Path, help="the part's result file, made or continued")
    parser.add_argument("--dtypes", nargs="+", choices=DTYPES, default=DTYPES, help="counts, load")
    parser.add_argument("--tokens", type=int, default=32_000, help="the longest prompt")
    group = parser.add_argument_group("options of counts")
    group.add_argument("--paths", nargs="+", choices=counts.PATHS, default=counts.PATHS)
    group.add_argument("--card", help="take its figures and its fastest dtype, as those of a T4")
    group.add_argument("--largest", type=int, default=0, help="list so many operators by bytes")
    options = parser.parse_args()
    # Beside a null card, weights are not really quantized.
    if options.part != "load" and "NULL_CUDA_NAME" not in os.environ:
        sys.exit(run_on_null_card())
    print_table(PARTS[options.part], options)


if __name__ == "__main__":
    main()

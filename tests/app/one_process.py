"""Whole runs and commands in the process of the test, with all stages on the memory transport."""

import io
import json
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import torch
from rich.console import Console

from tests.app import pooled_runs as runs
from tests.command_lines import parse_eval_args
from thinwire.app.evaluate.evaluate import evaluate_run
from thinwire.app.planning.resolve import consistency
from thinwire.app.runs import run_folder
from thinwire.app.train.checkpoint.earlier_samples import load_scored_data
from thinwire.app.train.place import RankPlace
from thinwire.pipeline.single_process import process_group

ONLY_RANK = RankPlace(0, 1, torch.device("cpu"))
IN_MEMORY = ["--link.transport=memory", "--link.rate=none", "--pipeline.microbatches=1"]
RAW = ["--forward=raw", "--backward=raw"]


def tiny_gpt(folder):
    """Return the options of a small language model on a text, which is written to ``folder``."""
    model = ["--model.dim=8", "--model.heads=1", "--model.layers=2", "--model.context=16"]
    data = [f"--data.path={runs.text_in(folder)}", "--data.validation=0.2", "--train.batch=8"]
    return [*model, *data, *IN_MEMORY, *RAW]


def train(folder, options, resumed=False, **ending):
    """Train in ``folder``; ``ending`` has the fields of ``runs.Ending``."""
    with process_group():
        return runs.run(0, 1, options, str(folder), resumed, runs.Ending(**ending))


def summary_of(folder):
    return json.loads((folder / "summary.json").read_text())


def evaluate(folder, *options, read=parse_eval_args):
    """Return the JSON values and the text of ``thinwire eval``."""
    config, _, request = read([str(folder), *options])
    config = consistency.complete_config(config, 1)
    config, data = load_scored_data(config, Path(folder), None)
    shown = io.StringIO()
    with process_group():
        stored = run_folder.open_read_only(config, folder, 0, 0)
        document = evaluate_run(
            config, data, ONLY_RANK, stored, request, Console(file=shown, width=200)
        )
    return document, shown.getvalue()


def on_ranks(work, count):
    """Return the result of ``work(rank)`` for each rank, which runs in a thread of its own."""
    with ThreadPoolExecutor(count) as threads:
        return list(threads.map(work, range(count)))

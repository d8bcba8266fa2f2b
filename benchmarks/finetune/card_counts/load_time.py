"""Measures how long each of two machines quantizes its half of a model, whenever it loads that.

Random matrices of each of the model's widths are encoded, on one thread and on all. The best of
three times on the clock is scaled to the model's weights. Reading the files is not included.
Other programs distort these times, most of all those of several threads.
"""

from __future__ import annotations

import argparse
import collections
import timeit
from collections.abc import Iterator
from typing import Any

import torch

from benchmarks.finetune.card_counts.models import MODELS
from tests.models import todays
from thinwire.models import quantized
from thinwire.utils.weight_formats import FORMATS

KEYS = ("model", "dtype")
COLUMNS = (
    *("Model", "Weights", "A machine's billions of weights"),
    *("One thread: ns a weight", "Seconds", "Threads", "ns a weight", "Seconds"),
)
ROWS = 2048  # of a matrix, which is then larger than the caches of a core
MACHINES = 2


def count_weights_by_width(family: str) -> collections.Counter[int]:
    """Return how many of a model's quantized weights are in matrices with each number of inputs."""
    import transformers

    with torch.device("meta"):
        config = todays.published_config(family).get_text_config()
        model = transformers.AutoModel.from_config(config)
    weights: collections.Counter[int] = collections.Counter()
    for matrix in map(model.get_parameter, quantized.find_quantizable(model)):
        weights[matrix.shape[1]] += matrix.numel()
    return weights


def time_encoding(width: int, form: str, threads: int) -> float:
    """Return the seconds for one weight of a matrix with so many inputs."""
    matrix = 0.02 * torch.randn(ROWS, width, generator=torch.Generator().manual_seed(0))
    matrix = matrix.bfloat16()
    usual_threads = torch.get_num_threads()
    torch.set_num_threads(threads)
    seconds = min(timeit.repeat(lambda: quantized.encode(matrix, form), number=1, repeat=3))
    torch.set_num_threads(usual_threads)
    return seconds / matrix.numel()


def measure_rows(family: str, options: argparse.Namespace) -> Iterator[dict[str, Any]]:
    """Yield a model's row for each format. gpt-oss has none, since its file has its codes."""
    model = MODELS[family]
    if model.has_experts:
        return
    weights = count_weights_by_width(family)
    for form in (form for form in FORMATS if form in options.dtypes):
        row: dict[str, Any] = {"model": model.name, "dtype": form}
        row["weights"] = weights.total() // MACHINES
        for name, threads in (("one_thread", 1), ("all_threads", torch.get_num_threads())):
            seconds = sum(n * time_encoding(width, form, threads) for width, n in weights.items())
            row[name] = {
                "threads": threads,
                "ns_a_weight": round(1e9 * seconds / weights.total(), 2),
                "seconds": round(seconds / MACHINES, 1),
            }
        yield row


def format_cells(row: dict[str, Any]) -> list[str]:
    """Return the cells of a row of the table."""
    one = row["one_thread"]
    several = row["all_threads"]
    cells = [row["model"], row["dtype"], f"{row['weights'] / 1e9:.1f}"]
    cells += [f"{one['ns_a_weight']:.1f}", f"{one['seconds']:.0f}", str(several["threads"])]
    return [*cells, f"{several['ns_a_weight']:.1f}", f"{several['seconds']:.0f}"]

"""Long paired runs of ``finetune`` at a high rate, with the default links and with ``raw``.

    python -m benchmarks.fewer_bits.long_run runs/long    runs what is missing, 15 minutes each
    python -m benchmarks.fewer_bits.long_run              only prints the table, and draws the plot

Both stages are in one process, and exchange real messages. Models are scored with the codec off.
"""

from __future__ import annotations

import argparse
import copy
import json
import statistics
import subprocess
import sys
from pathlib import Path
from typing import Any

import peft
import torch
import transformers

from benchmarks.common.runs import read_run
from benchmarks.fewer_bits import facts
from thinwire.app.tools.study.paired import paired
from thinwire.models import quantized

RESULTS = Path(__file__).parents[1] / "results" / "fewer_bits_long.jsonl"
PLOT = Path(__file__).parents[2] / "docs" / "images" / "long_run.png"
SMOL = "HuggingFaceTB/SmolLM2-135M-Instruct"
SEEDS = 3
LINKS = {"raw": "--forward raw --backward raw", "default": ""}
TRAINING = (
    "--model.dtype nf4 --train.lr 1e-3 --train.batch 2 --train.epochs 4 --train.examples 0 "
    "--train.load_best_model_at_end false --pipeline.stages 2 --link.transport memory "
    "--link.rate none --threads 1"
)
ROWS = {"loss": "Validation loss", "answers": "Exact answers", "reworded": "To a reworded question"}
WINDOW = 25  # steps, whose training losses are averaged


@torch.no_grad()
def load_tuned(run: Path) -> Any:
    """Return a run's model in transformers, on the base as it was rounded."""
    base = transformers.AutoModelForCausalLM.from_pretrained(SMOL, dtype=torch.float32)
    for name in quantized.find_quantizable(base):
        layer = copy.deepcopy(base.get_submodule(name.removesuffix(".weight")))
        quantized.quantize(layer, layer.weight, "nf4")
        base.get_parameter(name).copy_(layer.weight)
    return peft.PeftModel.from_pretrained(base, run / "adapter").merge_and_unload()


def count_exact_answers(model: Any, file: Path) -> int:
    """Return how many of the answers in a file a model generates word for word."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(SMOL, padding_side="left")
    chats = [json.loads(line)["messages"] for line in file.read_text().splitlines()]
    prompts = tokenizer.apply_chat_template(
        [chat[:-1] for chat in chats], add_generation_prompt=True, padding=True, return_tensors="pt"
    )
    generated = model.generate(**prompts, max_new_tokens=12, do_sample=False)
    answers = tokenizer.batch_decode(generated[:, prompts["input_ids"].shape[1] :], True)
    return sum(answer == chat[-1]["content"] for answer, chat in zip(answers, chats, strict=True))


def measure(folder: Path, links: str, seed: int) -> dict[str, Any]:
    """Train a model, unless ``folder`` has it already, and return its figures."""
    data = folder / "data"
    run = folder / f"{links}-{seed}"
    if not (run / "summary.json").exists():
        words = [SMOL, str(data / "train.jsonl"), *TRAINING.split(), *LINKS[links].split()]
        words += [f"--data.validation={data / 'validation.jsonl'}", f"--train.seed={seed}"]
        command = [sys.executable, "-m", "thinwire", "finetune", *words, f"--out={run}"]
        subprocess.run(command, check=True, stdout=sys.stderr)
    summary, records = read_run(run, every=True)
    model = load_tuned(run)
    losses = torch.tensor([record["loss"] for record in records if "step_ms" in record])
    return {
        "links": links,
        "seed": seed,
        "loss": summary["val_loss"],
        "answers": count_exact_answers(model, data / "facts.jsonl"),
        "reworded": count_exact_answers(model, data / "reworded.jsonl"),
        "bits": summary["bits_per_value"],
        "divergence": summary.get("link_divergence"),
        "training": [round(x, 4) for x in losses.view(-1, WINDOW).mean(1).tolist()],
        "validation": {x["step"]: x["val_loss_codec"] for x in records if "val_loss_codec" in x}
        | {summary["steps"]: summary["val_loss_codec"]},
    }


def read_results(file: Path, links: str) -> dict[int, dict[str, Any]]:
    """Return the results of one kind of links so far, by seed."""
    rows = map(json.loads, file.read_text().splitlines() if file.exists() else ())
    return {row["seed"]: row for row in rows if row["links"] == links}


def print_table(results: Path) -> None:
    print("| | `raw` | The default | Difference |")
    print("|---" * 4 + "|")
    for name, label in ROWS.items():
        raw, default = (
            {k: row[name] for k, row in read_results(results, x).items()} for x in LINKS
        )
        cells = [", ".join(f"{x:.4g}" for x in values.values()) for values in (raw, default)]
        print(f"| {label} | {' | '.join(cells)} | {paired(default, raw)} |")


def draw_plot(results: Path, plot: Path) -> None:
    from matplotlib import pyplot

    figure, axes = pyplot.subplots(figsize=(6.4, 3.4), layout="constrained")
    for links, style in zip(LINKS, ("C0-", "C1--"), strict=True):
        rows = read_results(results, links).values()
        training = [*map(statistics.fmean, zip(*(row["training"] for row in rows), strict=True))]
        steps = [WINDOW * (k + 0.5) for k in range(len(training))]
        axes.plot(steps, training, style, label=f"{links} links, training")
        validations = [row["validation"] for row in rows]
        means = {int(k): statistics.fmean(x[k] for x in validations) for k in validations[0]}
        axes.plot(means.keys(), means.values(), f"{style}o", label=f"{links} links, validation")
    axes.set(xlabel="step", ylabel=f"loss, mean of {SEEDS} seeds", ylim=(0, None))
    axes.legend(frameon=False, loc="center right")
    figure.savefig(plot, dpi=110)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", nargs="?", type=Path, help="where the runs are kept")
    parser.add_argument("--results", type=Path, default=RESULTS, help="the file of results")
    parser.add_argument("--plot", type=Path, default=PLOT, help="the file of the plot")
    options = parser.parse_args()
    folder = options.folder
    if folder is not None:
        (folder / "data").mkdir(parents=True, exist_ok=True)
        facts.write(folder / "data")
        for links in LINKS:
            for seed in sorted({*range(SEEDS)} - read_results(options.results, links).keys()):
                result = json.dumps(measure(folder, links, seed))
                with options.results.open("a") as file:
                    print(result, file=file)
    print_table(options.results)
    draw_plot(options.results, options.plot)


if __name__ == "__main__":
    main()

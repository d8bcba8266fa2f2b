"""The loss and the bits of ``compress_pipeline``'s default, and of TAH-Quant, in paired runs.

    python -m benchmarks.pipeline.one_line_loss       runs what is missing, for about an hour
    python -m benchmarks.pipeline.one_line_loss --text book.txt --jobs tokens --results book.jsonl

The default text is Jane Austen's: ``texts`` has a folder for each of ``passages.NOVELS``, which
``benchmarks.quality.texts --novel`` writes. Another text needs about 1.5 MB.

There are three jobs. The small GPT is trained from scratch on ``bytes``, and on the text's most
frequent ``tokens``. In ``finetune``, all blocks of DistilGPT2 are trained. The links are those of
``simulate_links``, whose values and bytes are those of real ones. The runs of a seed have the same
initial weights, samples and dropout masks. Models are scored without links.
"""

from __future__ import annotations

import argparse
import itertools
import json
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from transformers import AutoModelForCausalLM, AutoTokenizer

import thinwire as tw
from benchmarks.fewer_bits.passages import NOVELS
from thinwire.app.config.config import ModelConfig
from thinwire.app.tasks.gpt.model import build_stage

RESULTS = Path(__file__).parents[1] / "results" / "one_line_loss.jsonl"
GPT2 = "distilbert/distilgpt2"
#: Of the job on tokens. The last id stands for all rare tokens.
VOCABULARY = 2048
#: The arguments of ``simulate_links``.
PLANS: dict[str, dict[str, Any]] = {
    "default": {},
    "bits=2.5": {"bits": 2.5},
    "tile": {"forward": "tile", "backward": "int6"},
}


class Job(NamedTuple):
    """A recipe. It reads so many ``characters`` of the text, and holds out so many rows."""

    steps: int
    batch: int
    context: int
    lr: float
    characters: int
    held_out: int


JOBS = {
    "bytes": Job(300, 16, 64, 1e-3, 2_000_000, 256),
    "tokens": Job(300, 16, 64, 1e-3, 2_000_000, 256),
    "finetune": Job(60, 2, 128, 1e-4, 150_000, 64),
}


class Case(NamedTuple):
    """A row of the table. All epochs together have the job's steps."""

    job: str
    plan: str
    cuts: int = 3
    epochs: int = 1
    dropout: float = 0.0

    @property
    def baseline(self) -> Case:
        """The same training without compression."""
        return self._replace(plan="uncompressed", cuts=0)


CASES = [
    *(Case(job, plan) for job in JOBS for plan in ("default", "bits=2.5", "tile")),
    Case("tokens", "default", cuts=1),
    Case("bytes", "default", epochs=4),
    Case("bytes", "default", epochs=4, dropout=0.1),
]


class Pretrained(nn.Module):
    """DistilGPT2 without dropout. To save time, its head has only the tokens of the text."""

    def __init__(self, vocabulary: Tensor) -> None:
        super().__init__()
        model = AutoModelForCausalLM.from_pretrained(GPT2, dtype=torch.float32)
        model.eval().requires_grad_(False)
        self.body = model.transformer
        self.body.h.requires_grad_()
        self.vocabulary = vocabulary
        self.head = model.lm_head.weight[vocabulary]

    def forward(self, ids: Tensor) -> Tensor:
        return self.body(self.vocabulary[ids], use_cache=False).last_hidden_state @ self.head.T


def read_text(file: Path | None) -> str:
    """Return the text of a file, or else of the novels, with single spaces between its words."""
    files = [file] if file else [f for n in NOVELS for f in sorted(Path("texts", n).iterdir())]
    return " ".join(word for path in files for word in path.read_text(encoding="utf-8").split())


def tokenize_text(text: str, job: str) -> tuple[Tensor, Tensor]:
    """Return a job's vocabulary, and the text as indices of it."""
    text = text[: JOBS[job].characters]
    if job == "bytes":
        return torch.arange(256), torch.tensor(list(text.encode()))
    tokens = torch.tensor(AutoTokenizer.from_pretrained(GPT2)(text, verbose=False).input_ids)
    vocabulary, ids = tokens.unique(return_inverse=True)
    if job == "finetune":
        return vocabulary, ids
    by_frequency = ids.bincount().argsort(descending=True, stable=True)
    ranks = by_frequency.argsort()[ids]
    return vocabulary[by_frequency[:VOCABULARY]], ranks.clamp(max=VOCABULARY - 1)


def shuffle_rows(rows: Tensor, seed: int) -> Tensor:
    return rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(seed))]


def split_rows(ids: Tensor, job: Job, seed: int) -> tuple[Tensor, Tensor]:
    """Return the rows of one epoch, and the held-out rows, which are the same for all seeds."""
    rows = shuffle_rows(ids.unfold(0, job.context + 1, job.context), seed=1000)
    needed = job.steps * job.batch + job.held_out
    if len(rows) < needed:
        raise SystemExit(f"the text has {len(rows)} of the {needed} rows that the job needs")
    training = shuffle_rows(rows[: -job.held_out], seed)
    return training[: job.steps * job.batch], rows[-job.held_out :]


def build_model(case: Case, vocabulary: Tensor, seed: int) -> tuple[nn.Module, list[nn.Module]]:
    """Return the model, and the blocks after which it is cut."""
    model: nn.Module
    if case.job == "finetune":
        model = Pretrained(vocabulary)
        blocks = list(model.body.h)
    else:
        config = ModelConfig(context=JOBS[case.job].context, dropout=case.dropout)
        model = build_stage(config, 0, 1, seed)
        blocks = list(model.blocks.values())
    torch.manual_seed(seed)
    if case.job == "tokens":
        model.embedding.token = nn.Embedding(VOCABULARY, config.dim)
        model.head.output = nn.Linear(config.dim, VOCABULARY, bias=False)
        for layer in (model.embedding.token, model.head.output):
            nn.init.normal_(layer.weight, std=0.02)
    stages = case.cuts + 1
    # A block in the middle of two stages belongs to the first.
    ends = [int(len(blocks) * stage / stages + 0.5) for stage in range(1, stages)]
    return model, [blocks[end - 1] for end in ends]


def compute_loss(model: nn.Module, rows: Tensor) -> Tensor:
    return nn.functional.cross_entropy(model(rows[:, :-1]).flatten(0, 1), rows[:, 1:].flatten())


def train_model(case: Case, job: Job, vocabulary: Tensor, ids: Tensor, seed: int) -> dict[str, Any]:
    """Return the held-out loss, and the bits that a value and its gradient have taken."""
    rows, held_out = split_rows(ids, job, seed)
    rows = rows[: len(rows) // case.epochs]
    model, cuts = build_model(case, vocabulary, seed)
    links = tw.simulate_links(model, cuts, **PLANS.get(case.plan, {}), seed=seed)
    weights = [weight for weight in model.parameters() if weight.requires_grad]
    optimizer = torch.optim.AdamW(weights, betas=(0.9, 0.95), fused=True)
    decay = torch.optim.lr_scheduler.OneCycleLR(
        optimizer, job.lr, job.steps, pct_start=0.1, cycle_momentum=False
    )
    for epoch in range(case.epochs):
        for batch in rows.split(job.batch):
            compute_loss(model, batch).backward()
            nn.utils.clip_grad_norm_(weights, 1.0)
            optimizer.step()
            optimizer.zero_grad()
            decay.step()
        rows = shuffle_rows(rows, epoch)
    report = links.report()
    links.close()
    model.eval()
    with torch.no_grad():
        losses = [compute_loss(model, batch) for batch in held_out.split(8)]
    result = {"loss": torch.stack(losses).mean().item()}
    if cuts:
        # A value and its gradient take 64 bits in float32.
        for name, key in (("bits", "sent_bytes"), ("forward_bits", "forward_bytes")):
            result[name] = round(64 * report[key] / report["uncompressed_bytes"], 3)
    return result


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--text", type=Path, help="a file; default: the novels in texts/")
    parser.add_argument("--jobs", nargs="+", choices=JOBS, default=list(JOBS))
    parser.add_argument("--plans", nargs="+", choices=PLANS, default=list(PLANS))
    parser.add_argument("--seeds", nargs="+", type=int, default=[0, 1, 2])
    parser.add_argument("--steps", type=int, help="a multiple of 4; default: those of each job")
    parser.add_argument("--results", type=Path, default=RESULTS, help="runs are added to it")
    return parser.parse_args()


def main() -> None:
    args = parse_arguments()
    torch.set_num_threads(1)
    text = read_text(args.text)
    text_name = args.text.stem if args.text else "austen"
    lines = args.results.read_text().splitlines() if args.results.exists() else []
    finished = [json.loads(line) for line in lines]
    for name in args.jobs:
        job = JOBS[name]._replace(steps=args.steps or JOBS[name].steps)
        vocabulary, ids = tokenize_text(text, name)
        cases = [case for case in CASES if case.job == name and case.plan in args.plans]
        for case, seed in itertools.product(cases, args.seeds):
            for run in (case.baseline, case):
                row = {"text": text_name, **run._asdict(), "steps": job.steps, "seed": seed}
                if any(row.items() <= other.items() for other in finished):
                    continue
                row |= train_model(run, job, vocabulary, ids, seed)
                finished.append(row)
                print(json.dumps(row), flush=True)
                with args.results.open("a") as file:
                    print(json.dumps(row), file=file)


if __name__ == "__main__":
    main()

"""A DLRM whose tables are spread over the ranks: will a flight arrive over 15 minutes late?

    pip install '.[examples]'
    torchrun --nproc-per-node 2 examples/recommender.py
    torchrun --nproc-per-node 4 examples/recommender.py --forward raw --backward raw --rate 100mbit

The data are the 327,346 flights that left New York in 2013 and arrived (nycflights13, CC0; from the
US Bureau of Transportation Statistics). A random fifth is kept for testing.
"""

import argparse
import importlib.metadata
import json
import statistics
import time

import pandas
import torch
import torch.distributed as dist
from sklearn.metrics import roc_auc_score
from torch import Tensor, nn

import thinwire as tw
from thinwire.units import parse_rate

# only what is known before a flight leaves
CATEGORIES = ["tailnum", "flight", "dest", "carrier", "origin", "month", "weekday", "hour"]
NUMBERS = ["distance", "sched_dep_time", "sched_arr_time"]


def flights() -> tuple[Tensor, Tensor, Tensor]:
    """Ids [flights, categories], numbers [flights, numbers], and whether each was late."""
    # importing the package would need pkg_resources, which setuptools no longer has
    package = importlib.metadata.distribution("nycflights13")
    table = pandas.read_csv(package.locate_file("nycflights13/data/flights.csv.zip"))
    table["weekday"] = pandas.to_datetime(table[["year", "month", "day"]]).dt.day_of_week
    for name in CATEGORIES:
        table[name] = pandas.factorize(table[name], use_na_sentinel=False)[0]
    table = table.dropna(subset="arr_delay")
    numbers = torch.tensor(table[NUMBERS].to_numpy("float32").copy())
    late = torch.tensor((table["arr_delay"] > 15).to_numpy("float32"))
    ids = torch.tensor(table[CATEGORIES].to_numpy().copy())
    return ids, (numbers - numbers.mean(0)) / numbers.std(0), late


class Interaction(nn.Module):
    """What every rank has of a DLRM: an MLP, the dot products of all vectors, and another MLP."""

    def __init__(self, dim: int) -> None:
        super().__init__()
        self.pairs = torch.combinations(torch.arange(len(CATEGORIES) + 1)).T
        self.bottom = nn.Sequential(nn.Linear(len(NUMBERS), 32), nn.ReLU(), nn.Linear(32, dim))
        self.top = nn.Sequential(
            nn.Linear(dim + self.pairs.shape[1], 64), nn.ReLU(), nn.Linear(64, 1)
        )

    def forward(self, vectors: Tensor, numbers: Tensor) -> Tensor:
        dense = self.bottom(numbers)
        vectors = torch.cat([dense[:, None], vectors], 1)
        products = (vectors @ vectors.mT)[:, self.pairs[0], self.pairs[1]]
        return self.top(torch.cat([dense, products], 1)).squeeze(1)


def options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--forward", type=tw.codec, default="bound:0.01", help="codec of vectors")
    parser.add_argument(
        "--backward", type=tw.codec, default="bound:0.01", help="of their gradients"
    )
    parser.add_argument("--adapt", action="store_true", help="bounds by table and by iteration")
    parser.add_argument("--rate", type=parse_rate, help="emulate a link, as 100mbit")
    parser.add_argument("--epochs", type=int, default=2)
    parser.add_argument("--steps", type=int, help="of an epoch at most")
    parser.add_argument("--batch", type=int, default=2048, help="of all ranks together")
    parser.add_argument("--dim", type=int, default=32)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--json", action="store_true", help="a line of JSON for each epoch")
    return parser.parse_args()


def transport(rate: float | None) -> tw.Transport:
    return tw.EmulatedTransport(tw.GlooTransport(), rate) if rate else tw.GlooTransport()


def show(figures: dict, as_json: bool) -> None:
    sent = ", ".join(f"{kind} {size / 1e6:.2f}" for kind, size in figures["sent_bytes"].items())
    line = "epoch {epoch}: test AUC {auc:.4f}, {step_ms:.1f} ms a step; MB from rank 0: "
    print(json.dumps(figures) if as_json else line.format(**figures) + sent, flush=True)


def main() -> None:
    args = options()
    dist.init_process_group("gloo")
    rank, ranks = dist.get_rank(), dist.get_world_size()
    torch.set_num_threads(1)
    torch.manual_seed(args.seed)
    ids, numbers, late = flights()
    test, training = torch.randperm(len(ids)).tensor_split([len(ids) // 5])

    rows = dict(zip(CATEGORIES, (ids.amax(0) + 1).tolist(), strict=True))
    adaption = {"adapt_every": 50, "decay_steps": len(training) // args.batch} if args.adapt else {}
    link = tw.Collective(transport=transport(args.rate))
    tables = tw.ShardedEmbedding(
        rows, args.dim, link, args.forward, args.backward, seed=args.seed, **adaption
    )
    interaction = Interaction(args.dim)
    reducer = tw.GradientReducer(interaction, spec="raw", transport=transport(args.rate))
    optimizer = torch.optim.Adam([*tables.parameters(), *interaction.parameters()], 2e-3)

    for epoch in range(1, args.epochs + 1):
        link.counters.clear()
        tables.train()
        seconds = []
        for batch in training[torch.randperm(len(training))].split(args.batch)[: args.steps]:
            began, own = time.perf_counter(), batch.tensor_split(ranks)[rank]
            logits = interaction(tables(ids[own]), numbers[own])
            loss = nn.functional.binary_cross_entropy_with_logits(
                logits, late[own], reduction="sum"
            )
            (loss * ranks / len(batch)).backward()
            reducer.reduce()
            optimizer.step()
            optimizer.zero_grad()
            seconds.append(time.perf_counter() - began)
        sent = {kind: counted["sent_bytes"] for kind, counted in tables.report().items()}
        tables.eval()
        with torch.no_grad():
            own = test if rank == 0 else test[:0]  # the others only serve their tables
            logits = interaction(tables(ids[own]), numbers[own])
        if rank == 0:
            auc, step_ms = roc_auc_score(late[test], logits), 1e3 * statistics.median(seconds)
            show({"epoch": epoch, "auc": auc, "step_ms": step_ms, "sent_bytes": sent}, args.json)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()

"""SparseLoCo beside DiLoCo in 4 bits, on two replicas that FSDP2 shards over two processes each.

    # 32 rounds with three seeds; six runs of a few minutes each
    python -m benchmarks.data_parallel.sharded_diloco
    # two rounds, which show the bytes; a minute
    python -m benchmarks.data_parallel.sharded_diloco --rounds 2 --seeds 1 --json NEW

The model, the batches, the optimizer and its schedule are those of `rare_exchanges loss`, whose
replicas are not sharded. Here a plain loop trains them, with `fully_shard` and `tw.LocalSteps`.
Each row is written to results/sharded_diloco.json when it ends. Rows that are there are not run
again.
"""

from __future__ import annotations

import argparse
import itertools
import json
import tempfile
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import fully_shard

import thinwire as tw
from benchmarks.common.runs import document, read_document
from benchmarks.data_parallel.rare_exchanges import COMMON, FOUR_BITS, LOCAL, SMALL
from thinwire.app.cli.train import parse_request
from thinwire.app.config.choices import compose
from thinwire.app.planning.resolve.choosing import build_sampler
from thinwire.app.planning.resolve.consistency import complete_config
from thinwire.app.tasks.batches import Batch
from thinwire.app.tasks.gpt.model import build_stage
from thinwire.app.tasks.registry import task_of
from thinwire.app.train.build import build_optimizer
from thinwire.app.train.learning_rate import compute_lr

RESULTS = Path(__file__).parents[1] / "results" / "sharded_diloco.json"
REPLICAS = 2
SHARDS = 2


def compute_loss(model: nn.Module, batch: Batch) -> Tensor:
    return nn.functional.cross_entropy(model(batch.inputs).flatten(0, 1), batch.target.flatten())


def train(mesh: DeviceMesh, spec: str, seed: int, rounds: int) -> dict[str, Any]:
    """Return the validation loss of a run, and the mean bytes that a replica has sent."""
    options = f"{COMMON} {SMALL} {LOCAL} --parallel.data {REPLICAS} --train.seed {seed}"
    config = complete_config(compose(parse_request(options.split()).given), REPLICAS)
    task = task_of(config)
    samples = task.build_splits(config, task.read_data(config, None))
    batches = build_sampler(config, task, samples.training).iter_steps()
    every = config.parallel.sync_every
    assert every is not None
    steps = rounds * every

    model = build_stage(config.model, stage_index=0, num_stages=1, seed=seed)
    fully_shard(model, mesh=mesh["shard"])
    optimizer = build_optimizer(config.train, [model])
    for group in optimizer.param_groups:
        group["fused"] = True  # AdamW's loop over small DTensors would take half of a step.
    local_steps = tw.LocalSteps(model, every, mesh["replicate"].get_group(), spec, seed=seed)

    for step in range(1, steps + 1):
        epoch, drawn = next(batches)
        indices = drawn[mesh.get_local_rank("replicate")]
        # If an epoch's last batch can't be split evenly, each rank of the replica takes all of it.
        if len(indices) % SHARDS == 0:
            indices = indices.tensor_split(SHARDS)[mesh.get_local_rank("shard")]
        optimizer.zero_grad()
        compute_loss(model, samples.training.get_batch(indices, epoch)).backward()
        nn.utils.clip_grad_norm_(model.parameters(), config.train.clip)
        for group in optimizer.param_groups:
            group["lr"] = compute_lr(step, steps, config.train)
        optimizer.step()
        local_steps.step()

    with torch.no_grad():
        held_out = samples.validation.get_batch(torch.arange(len(samples.validation)))
        loss = compute_loss(model, held_out).item()
    sent_bytes = torch.tensor(local_steps.report()["sent_bytes"])
    dist.all_reduce(sent_bytes)
    local_steps.close()
    return {"val_loss": round(loss, 4), "sent_bytes": int(sent_bytes) // REPLICAS}


def run_rank(rank: int, store: str, args: argparse.Namespace, rows: list[dict[str, Any]]) -> None:
    """Take part in each run that ``rows`` lacks. The first rank stores the results."""
    torch.set_num_threads(1)
    dist.init_process_group("gloo", store, rank=rank, world_size=REPLICAS * SHARDS)
    mesh = init_device_mesh("cpu", (REPLICAS, SHARDS), mesh_dim_names=("replicate", "shard"))
    for seed, spec in itertools.product(range(args.seeds), (FOUR_BITS, "sparseloco")):
        run = {"spec": spec, "seed": seed, "rounds": args.rounds}
        if any(run.items() <= row.items() for row in rows):
            continue
        rows.append(run | train(mesh, spec, seed, args.rounds))
        if rank == 0:
            results = document("data_parallel.sharded_diloco", rows)
            args.json.write_text(json.dumps(results, indent=1) + "\n")
            print(json.dumps(rows[-1]), flush=True)
    dist.destroy_process_group()


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--rounds", type=int, default=32, help="of 30 steps each")
    parser.add_argument("--seeds", type=int, default=3, help="how many, from 0 on")
    parser.add_argument("--json", type=Path, default=RESULTS)
    args = parser.parse_args()
    rows = read_document(args.json)["rows"]
    with tempfile.TemporaryDirectory() as scratch:
        store = Path(scratch, "store").as_uri()
        torch.multiprocessing.spawn(run_rank, (store, args, rows), REPLICAS * SHARDS)


if __name__ == "__main__":
    main()

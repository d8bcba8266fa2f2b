"""DiLoCo between two sites that each shard the model with FSDP2. Run it again, and it resumes.

On one machine, with two processes for each site:

    torchrun --nproc-per-node 4 examples/diloco.py

On two machines, with SITE as 0 on the machine at ADDRESS, and as 1 on the other:

    torchrun --nnodes 2 --node-rank SITE --master-addr ADDRESS --nproc-per-node 2 examples/diloco.py

It uses GPUs if there is one for each process. The sites need no shared disk.
"""

import argparse
import os
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import thinwire as tw

parser = argparse.ArgumentParser()
parser.add_argument("--steps", type=int, default=300)
parser.add_argument("--sync-every", type=int, default=20, help="steps in a round of DiLoCo")
parser.add_argument("--save-every", type=int, default=50, help="steps between two checkpoints")
parser.add_argument("--out", type=Path, default=Path("diloco"))
options = parser.parse_args()

has_gpus = torch.cuda.device_count() >= int(os.environ["LOCAL_WORLD_SIZE"])
device = "cuda" if has_gpus else "cpu"
dist.init_process_group("nccl" if has_gpus else "gloo")
ranks = dist.get_world_size()
mesh = init_device_mesh(device, (2, ranks // 2), mesh_dim_names=("replicate", "shard"))
site = mesh.get_local_rank("replicate")
site_group = mesh["shard"].get_group()

torch.manual_seed(0)  # All ranks must cut their shards from the same weights.
model = nn.Sequential(nn.Linear(32, 256), nn.GELU(), nn.Linear(256, 16))
for module in (model[0], model[2], model):
    fully_shard(module, mesh=mesh["shard"])  # FSDP2 communicates only within the site.
optimizer = torch.optim.AdamW(model.parameters(), 3e-3)
# Each rank averages its shards with the rank that holds the same ones at the other site.
local_steps = tw.LocalSteps(model, options.sync_every, mesh["replicate"].get_group())


def collect_state() -> dict:
    model_state, optimizer_state = get_state_dict(model, optimizer)
    return {"model": model_state, "optimizer": optimizer_state, "diloco": local_steps.state_dict()}


# The weights and the optimizer differ between the sites, so each site has its own checkpoints.
# One site may have failed during a save. A checkpoint is complete once it has its .metadata.
folder = options.out / f"site-{site}"
saved_steps = [None] * ranks
dist.all_gather_object(saved_steps, {int(file.parent.name) for file in folder.glob("*/.metadata")})
done = max(set.intersection(*saved_steps), default=0)
if done:
    state = collect_state()
    dcp.load(state, checkpoint_id=folder / str(done), process_group=site_group)
    set_state_dict(
        model, optimizer, model_state_dict=state["model"], optim_state_dict=state["optimizer"]
    )
    local_steps.load_state_dict(state["diloco"])
    if dist.get_rank() == 0:
        print(f"resuming after step {done}", flush=True)

for step in range(done + 1, options.steps + 1):
    torch.manual_seed(step * ranks + dist.get_rank())  # A resumed run draws the same samples.
    x = torch.randn(32, 32).to(device)
    loss = nn.functional.mse_loss(model(x), x[:, :16] * x[:, 16:])
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    is_last = step == options.steps
    local_steps.step(now=is_last)

    if step % options.save_every == 0 or is_last:
        # No site may save before all have withdrawn what an earlier start left of this step.
        (folder / str(step) / ".metadata").unlink(missing_ok=True)
        dist.barrier()
        dcp.save(collect_state(), checkpoint_id=folder / str(step), process_group=site_group)
        total = loss.detach()
        dist.all_reduce(total)
        if dist.get_rank() == 0:
            print(f"step {step}  loss {total.item() / ranks:.4f}", flush=True)

sent_bytes = torch.tensor(local_steps.report()["sent_bytes"], device=device)
dist.all_reduce(sent_bytes)
if dist.get_rank() == 0:
    print(f"{sent_bytes.item():,} bytes sent between the sites after step {done}")
local_steps.close()
dist.destroy_process_group()

"""A plain DistributedDataParallel loop, which knows nothing of thinwire.

torchrun --nproc-per-node 2 examples/ddp.py
thinwire start examples/ddp.py --parallel.sync-every 20 -- --steps 400
"""

import argparse
import os

import torch
import torch.distributed as dist
from safetensors.torch import save_file
from torch import nn

parser = argparse.ArgumentParser()
parser.add_argument("--steps", type=int, default=100)
parser.add_argument("--batch", type=int, default=32)
parser.add_argument("--out", default="ddp.safetensors")
options = parser.parse_args()

has_gpu = torch.cuda.is_available()
device = torch.device(f"cuda:{os.environ['LOCAL_RANK']}" if has_gpu else "cpu")
dist.init_process_group("nccl" if has_gpu else "gloo")
torch.manual_seed(dist.get_rank())  # Each rank has its own samples; DDP copies rank 0's weights.
model = nn.Sequential(nn.Linear(32, 256), nn.Tanh(), nn.Linear(256, 1)).to(device)
ddp = nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.AdamW(ddp.parameters(), 3e-3)

for step in range(1, options.steps + 1):
    x = torch.randn(options.batch, 32).to(device)
    loss = nn.functional.mse_loss(ddp(x), x[:, :2].sum(1, keepdim=True).tanh())
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    if step % 50 == 0:
        dist.all_reduce(total := loss.detach())
        if dist.get_rank() == 0:
            print(f"step {step}  loss {total.item() / dist.get_world_size():.4f}", flush=True)

if os.environ["LOCAL_RANK"] == "0":
    save_file(model.state_dict(), options.out)
dist.destroy_process_group()

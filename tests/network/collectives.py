"""A script that runs random collectives, and saves their results: collectives.py SEED COUNT DEVICE.

The same seed gives the same calls under gloo and over encrypted links.
"""

import random
import sys

import torch
import torch.distributed as dist
from torch.distributed import ReduceOp

seed, count, device = int(sys.argv[1]), int(sys.argv[2]), sys.argv[3]
dist.init_process_group("gloo")
WORLD, draw = range(dist.get_world_size()), random.Random(seed)
GROUPS = [(ranks, dist.new_group(ranks)) for ranks in ([*WORLD], [*WORLD[1:]], [0, WORLD[-1]])]
SHAPES = [(0,), (2, 0), (1,), (7,), (3, 5), (2, 3, 5), (9001,), (1 << 18,), (733, 1021)]
DTYPES = [torch.float32, torch.float64, torch.bfloat16, torch.float16, torch.int64, torch.uint8]
KINDS = "all_reduce reduce broadcast all_gather gather scatter into_tensor reduce_scatter"
KINDS += " all_to_all p2p objects barrier"
torch.manual_seed(dist.get_rank())


def run(kind, shape, dtype, is_strided, op, ranks, group, root, rows):
    def new(shape=shape, is_strided=is_strided, is_whole=False):
        x = torch.randn(shape[::-1] if is_strided else shape) * 2
        x = (x.abs().round() if is_whole or not dtype.is_floating_point else x).to(dtype).to(device)
        return x.permute(*reversed(range(x.dim()))) if is_strided else x

    own, size, options = dist.get_rank(), len(ranks), {"group": group, "async_op": True}
    # gloo reads some strided tensors as if they were contiguous, so it is given copies.
    fit = (lambda x: x.contiguous()) if dist.get_backend() == "gloo" else (lambda x: x)
    # Only an all-reduce adds in gloo's order, so the other sums get whole numbers.
    x, many = fit(new(is_whole=kind != "all_reduce")), [fit(new(is_whole=True)) for _ in ranks]
    if kind == "all_reduce":
        return dist.all_reduce(x, op, **options), [x]
    if kind == "reduce":
        return dist.reduce(x, root, op, **options), [x] * (own == root)
    if kind == "broadcast":
        x[: len(x) // 2] = 1  # which all have already
        return dist.broadcast(x, root, **options), [x]
    if kind == "all_gather":
        return dist.all_gather(many, x, **options), many
    if kind == "gather":
        return dist.gather(x, many if own == root else None, root, **options), many
    if kind == "scatter":
        return dist.scatter(x, many if own == root else None, root, **options), [x]
    if kind == "into_tensor":
        return dist.all_gather_single(whole := torch.cat(many), x, **options), [whole]
    if kind == "reduce_scatter":
        return dist.reduce_scatter_single(x, torch.cat(many), op, **options), [x]
    if kind == "all_to_all":
        sent, received = rows[ranks.index(own)], [row[ranks.index(own)] for row in rows]
        x, y = new((sum(sent), 3), False), new((sum(received), 3), False)
        return dist.all_to_all_single(y, x, received, sent, **options), [y]
    if kind == "p2p" and size > 1:
        after, before = (ranks[(ranks.index(own) + k) % size] for k in (1, -1))
        sending = dist.isend(x, after, group, tag=3)
        source = before if size > 2 or not x.numel() else None  # as gloo needs it
        assert dist.recv(many[0], source, group, tag=3) == before
        return sending, many[:1]
    if kind == "objects":
        dist.all_gather_object(values := [None] * size, [own] * own, group)
        return None, [torch.tensor(value) for value in values]
    return dist.barrier(**options), []


started = []
for number in range(count):
    kind, dtype = KINDS.split()[number % 12], draw.choice(DTYPES)
    ranks, group = draw.choice([*GROUPS, ([*WORLD], None), ([*WORLD], None)])
    ops = [ReduceOp.SUM, ReduceOp.SUM, ReduceOp.MAX, ReduceOp.MIN]
    ops += [] if dtype.is_floating_point else [ReduceOp.BXOR, ReduceOp.BOR, ReduceOp.PRODUCT]
    case = kind, draw.choice(SHAPES), dtype, draw.random() < 0.5, draw.choice(ops), ranks
    rest = draw.choice(ranks), [[draw.randrange(4) for _ in ranks] for _ in ranks]
    if dist.get_rank() in ranks:
        started.append((str(case[:4]), *run(*case, group, *rest)))
results = []
for case, work, outputs in started:
    assert work is None or work.wait()
    results.append((case, [x.cpu().contiguous() for x in outputs]))
torch.save(results, f"rank-{dist.get_rank()}.pt")
dist.barrier()
dist.destroy_process_group()

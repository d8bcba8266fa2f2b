"""Writes the states of the library's exchanges, and the weights that a release reaches from them.

Run it from the release's own checkout: ``PYTHONPATH=src python path/to/exchange_states.py OUT``.
It uses that checkout's test helpers, and writes a safetensors file.
"""

import json
import sys
from pathlib import Path

import torch
from safetensors import safe_open
from safetensors.torch import save_file
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor.debug import _clear_sharding_prop_cache

if __package__:
    from tests.released import link_states
else:  # The release's checkout lacks this module, so it is taken from this folder.
    sys.path.insert(0, "")
    import link_states

import thinwire as tw
from tests.distributed.pool import Pool

FEEDBACK = "ef(int4:symmetric)"
CASES = ("reducer", "ddp", "fsdp", "hsdp", "local steps", "adam")
#: The state is saved while the exchange of the local steps is under way.
STEPS_BEFORE = range(4)
STEPS_AFTER = range(4, 9)


class Weights(nn.ParameterList):
    """Its gradients are drawn, so no CPU rounds them otherwise. Two weights are frozen."""

    def __init__(self):
        super().__init__(torch.zeros(shape) for shape in ((5, 60), (4,), (4,), (3, 50), (7,)))
        self[1].requires_grad_(False)
        self[2].requires_grad_(False)

    def __call__(self, seed):  # A list of parameters refuses to be called.
        return nn.Module.__call__(self, seed)

    def forward(self, seed):
        return sum((p * link_states.draw_values(seed, *p.shape)).sum() for p in self)


def make_exchange(case, model):
    """Return the module to call, the exchange and the optimizer."""
    if case in ("fsdp", "hsdp"):
        _clear_sharding_prop_cache()
        shape = (2,) if case == "fsdp" else (2, 1)
        mesh = init_device_mesh("cpu", shape, mesh_dim_names=("replicas", "shards")[-len(shape) :])
        exchange = tw.compress_fsdp(fully_shard(model, mesh=mesh), FEEDBACK)
    elif case == "ddp":
        model = nn.parallel.DistributedDataParallel(model)
        exchange = tw.compress_ddp(model, FEEDBACK)
    elif case == "reducer":
        exchange = tw.GradientReducer(model, None, "ef(topk:0.1)")
    elif case == "local steps":
        exchange = tw.LocalSteps(model, 4, overlap=2)
    else:
        exchange = tw.QuantizedAdam(model.parameters(), warmup=2)
        return model, exchange, exchange
    return model, exchange, torch.optim.SGD(model.parameters(), 0.5)


def train(rank, world, case, steps, saved=None):
    """Return this rank's weights, and the state of its exchange."""
    model, exchange, optimizer = make_exchange(case, Weights())
    weights = [getattr(p.data, "_local_tensor", p.data) for p in model.parameters()]
    if saved is not None:
        for weight, values in zip(weights, saved[rank]["weights"], strict=True):
            weight.copy_(values)
        exchange.load_state_dict(saved[rank]["state"])
    for step in steps:
        optimizer.zero_grad()
        model(2 * step + rank).backward()
        if case == "reducer":
            exchange.reduce()
        optimizer.step()
        if case == "local steps":
            exchange.step()
    return {"weights": tuple(x.clone() for x in weights), "state": exchange.state_dict()}


def resume(pool, case, saved):
    return tuple(rank["weights"] for rank in pool.run(train, case, STEPS_AFTER, saved))


def read_case(path, case):
    """Return what each rank has saved, and the release's result of ``resume``."""
    with safe_open(path, "pt") as file:
        saved, resumed = link_states.from_json(json.loads(file.metadata()[case]), file)
    if case == "adam":  # JSON has neither numbers as keys nor tuples.
        for state in (rank["state"] for rank in saved):
            state["state"] = {int(number): x for number, x in state["state"].items()}
    return saved, resumed


def main(out):
    tensors = {}
    metadata = {}
    with Pool() as pool:
        for case in CASES:
            saved = tuple(pool.run(train, case, STEPS_BEFORE))
            for state in (rank["state"] for rank in saved if case == "adam"):
                state["param_groups"] = tuple(state["param_groups"])
            stored = link_states.to_json((saved, resume(pool, case, saved)), tensors)
            metadata[case] = json.dumps(stored)
    save_file({name: x.clone() for name, x in tensors.items()}, out, metadata)


if __name__ == "__main__":
    main(Path(sys.argv[1]).absolute())

"""Writes a state of ``tw.compress_pipeline``'s links, and what a release sends after loading it.

Run it from the release's own checkout: ``PYTHONPATH=src python path/to/link_states.py OUT``.
It uses that checkout's test helpers, and writes a safetensors file. The stages compute nothing that
another CPU could round otherwise.
"""

import json
import sys
from pathlib import Path

import torch
import xxhash
from safetensors import safe_open
from safetensors.torch import save_file
from torch import nn
from torch.distributed.pipelining import PipelineStage, ScheduleGPipe

if __name__ == "__main__":
    sys.path.insert(0, "")

import thinwire as tw
from tests.distributed.pool import Pool

#: The arguments of ``compress_pipeline``. The first case has none, as in a script that trusts them.
CASES = {
    "default": {},
    "stochastic": {"forward": "delta(int4:round=stochastic)", "backward": "int8", "seed": 3},
    "predicted": {"forward": "predicted(int4,by=token)", "backward": "int4"},
}
SAMPLES = 12
BATCH = 4
POSITIONS = 8
TOKENS = 16
WIDTH = 64
#: The state is saved in the second epoch, so it has the references of first and of second visits.
STEPS_BEFORE = range(4)
STEPS_AFTER = range(4, 10)


def draw_integers(seed, bound, *shape):
    return torch.randint(bound, shape, generator=torch.Generator().manual_seed(seed))


def draw_values(seed, *shape):
    return (draw_integers(seed, 256, *shape) - 128) / 64


class Stage(nn.Module):
    """The first stage embeds the tokens. Both stages hash each tensor that arrives."""

    def __init__(self, rank):
        super().__init__()
        self.rank = rank
        self.table = nn.Parameter(draw_values(0, TOKENS, WIDTH))
        self.arrived = xxhash.xxh3_64()

    def note(self, tensor):
        self.arrived.update(tensor.detach().numpy().tobytes())

    def forward(self, x):
        if self.rank == 1:
            self.note(x)
            return x.clone()
        hidden = self.table[x]
        hidden.register_hook(self.note)
        return hidden


def train(rank, world, options, steps, state=None):
    """Return a digest of what has arrived in each step, the links' report, and their state."""
    module = Stage(rank)
    tokens = draw_integers(0, TOKENS, SAMPLES, POSITIONS)
    hidden = torch.empty(BATCH // 2, POSITIONS, WIDTH, requires_grad=True)
    example = hidden if rank else tokens[: BATCH // 2]
    stage = PipelineStage(
        module, rank, world, torch.device("cpu"), input_args=example, output_args=hidden
    )
    # With this loss, the gradient of the activations is the target.
    schedule = ScheduleGPipe(stage, 2, loss_fn=lambda x, target: (x * target).sum())
    links = tw.compress_pipeline(schedule, **options)
    if state is not None:
        links.load_state_dict(state)
    digests = []
    for step in steps:
        module.arrived.reset()
        module.table.data = draw_values(0, TOKENS, WIDTH) + draw_values(step, TOKENS, WIDTH) / 8
        if rank == 0:
            schedule.step(tokens.roll(-step * BATCH, 0)[:BATCH])
        else:
            schedule.step(target=draw_values(step, BATCH, POSITIONS, WIDTH))
        digests.append(module.arrived.hexdigest())
    return digests, links.report(), links.state_dict()


def resume(pool, options, state):
    """Return for each rank what arrives after it has loaded ``state``, and what it then sends."""
    return [
        {"arrived": digests, "sent_bytes": report["sent_bytes"], "revisits": report["revisits"]}
        for digests, report, _ in pool.run(train, options, STEPS_AFTER, state)
    ]


def to_json(value, tensors):
    """Return a part of a state as JSON, and move its tensors to ``tensors``. This avoids pickle."""
    if isinstance(value, torch.Tensor):
        name = str(len(tensors))
        tensors[name] = value.contiguous()
        return {"tensor": name}
    if isinstance(value, dict):
        return {"dict": {key: to_json(item, tensors) for key, item in value.items()}}
    if isinstance(value, tuple):
        return [to_json(item, tensors) for item in value]
    return value


def from_json(value, file):
    """Invert ``to_json``, with the tensors of an open file."""
    if isinstance(value, list):
        return tuple(from_json(item, file) for item in value)
    if not isinstance(value, dict):
        return value
    if "tensor" in value:
        return file.get_tensor(value["tensor"])
    return {key: from_json(item, file) for key, item in value["dict"].items()}


def read_case(path, case):
    """Return the stored state of both ranks, and the release's result of ``resume``."""
    with safe_open(path, "pt") as file:
        stored = json.loads(file.metadata()[case])
        return from_json(stored["state"], file), stored["resumed"]


def main(out):
    tensors = {}
    metadata = {}
    with Pool() as pool:
        for case, options in CASES.items():
            state = {}
            for _, _, state_of_rank in pool.run(train, options, STEPS_BEFORE):
                state |= state_of_rank
            stored = {"state": to_json(state, tensors), "resumed": resume(pool, options, state)}
            metadata[case] = json.dumps(stored)
    save_file(tensors, out, metadata)


if __name__ == "__main__":
    main(Path(sys.argv[1]).absolute())

"""The stages of a drawn pipeline, which compute little and record all that they send and get."""

from typing import NamedTuple

import torch
import xxhash
from torch import nn

VOCABULARY = 500
OUTLIER = -12_000
#: How the first stage hands over [rows, positions, width].
LAYOUTS = {
    "rows": lambda x: x,
    "positions": lambda x: x.transpose(0, 1).contiguous(),
    "tokens": lambda x: x.flatten(0, 1),
    "flat": lambda x: x.flatten(),
}


class Sketch(NamedTuple):
    """Enough of a tensor to tell whether another one is equal, or near."""

    digest: int
    size: int
    largest: float
    sample: list[float]


def sketch(x):
    values = x.detach().flatten().contiguous()
    digest = xxhash.xxh3_64_intdigest(values.view(torch.uint8).numpy())
    sample = values[:: len(values) // 32 | 1].tolist()
    return Sketch(digest, len(values), values.abs().max().item(), sample)


def make_tokens(case, microbatch):
    """Return the input of a micro-batch, which is the same in each step."""
    rows, positions, _ = case.shape
    if getattr(case.driver, "varies_lengths", False):
        positions = max(positions - microbatch % 5, 2)
    generator = torch.Generator().manual_seed(microbatch)
    return torch.randint(VOCABULARY, (rows, positions), generator=generator)


class Stage(nn.Module):
    """A residual layer that hands on the side tensors, which the first stage makes.

    It calls ``tick`` in each forward and backward pass. ``passes`` has a dictionary for each
    forward pass, with the sketches of its inputs and outputs and of their gradients.
    """

    def __init__(self, case, index, tick=lambda: None):
        super().__init__()
        torch.manual_seed(index)
        width = case.shape[2]
        self.case = case
        self.index = index
        self.tick = tick
        self.passes = []
        self.scale = nn.Parameter(torch.randn(width))
        if index == 0:
            self.embed = nn.Embedding(VOCABULARY, width)
            self.register_buffer("frequencies", torch.rand(width))
        if index == 0 and "bias" in case.tensors:
            self.bias = nn.Embedding(VOCABULARY, case.shape[1])
        self.to(case.dtype).requires_grad_(index > 0 or not case.is_frozen)

    def forward(self, *inputs):
        self.tick()
        self.passes.append({})
        if self.index == 0:
            tensors = {name: self.make_tensor(name, *inputs) for name in self.case.tensors}
        else:
            tensors = self.record("input", dict(zip(self.case.tensors, inputs, strict=True)))
        x = tensors["activation"]
        shift = sum(y.tanh().mean() for name, y in tensors.items() if name != "activation")
        x = x + (x.view(-1, len(self.scale)) * self.scale + shift).sin().view_as(x)
        if self.index == self.case.stages - 1:
            return x
        outputs = tuple(self.record("output", tensors | {"activation": x}).values())
        return outputs if len(outputs) > 1 else outputs[0]

    def make_tensor(self, name, tokens):
        case = self.case
        rows, positions = tokens.shape
        mask = torch.full((rows, positions, positions), case.masked_value, dtype=case.dtype).triu(1)
        steps = torch.arange(positions, dtype=case.dtype)
        match name:
            case "activation":
                x = self.embed(tokens)
                if case.outlier_channel is not None:
                    x[:, 0, case.outlier_channel] = OUTLIER
                return LAYOUTS[case.layout](x)
            case "targets":
                return LAYOUTS[case.layout]((tokens[..., None] * self.frequencies).sin())
            case "positions":
                return steps + tokens[:, :1]
            case "rotary":
                return torch.outer(steps, self.frequencies).cos()
            case "mask":
                return mask
            case "bias":
                return self.bias(tokens)[..., :positions] + mask
            case "integers":
                return tokens.clone()

    def record(self, end, tensors):
        """Sketch tensors now and their gradients later, and return those to compute with."""
        sketches = self.passes[-1]
        for name, x in tensors.items():
            sketches[end, name] = sketch(x)
            if name not in ("activation", "bias") or not x.requires_grad:
                continue

            def record_gradient(gradient, name=name):
                self.tick()
                sketches[end, f"gradient of {name}"] = sketch(gradient)

            # Torch uses its buffers again, and can't split the backward pass of a view.
            tensors[name] = x.view_as(x) if end == "input" else x.clone()
            tensors[name].register_hook(record_gradient)
        return tensors

    def compute_loss(self, output, target=None):
        self.tick()
        return output.float().cos().sum()


def make_examples(case, microbatch):
    """Return tensors like those that cross each link in a micro-batch."""
    outputs = Stage(case, 0)(make_tokens(case, microbatch))
    return outputs if isinstance(outputs, tuple) else (outputs,)

"""A tiny model that makes its own micro-batches, and its optimizer. They need no thinwire."""

import torch
from torch import nn

BLOCKS = ("first", "second")
LAYERS = (*(f"{b}.{layer}" for b in BLOCKS for layer in ("dense", "optional", "expert")), "head")


class Block(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.dense = nn.Linear(width, width)
        self.optional = nn.Linear(width, width)
        self.expert = nn.Linear(width, width)

    def forward(self, x, is_unused):
        x = self.dense(x).tanh()
        if not is_unused:
            x = x + self.optional(x).tanh()
        return x + self.expert(x).tanh()


class Model(nn.Module):
    """Returns the loss of a micro-batch, of which it takes the number."""

    def __init__(self, case, frozen, seed=0):
        super().__init__()
        torch.manual_seed(seed)
        self.case = case
        self.first = Block(case.width)
        self.second = Block(case.width)
        self.head = nn.Linear(case.width, 1)  # All shards but the first are empty.
        freeze(dict(self.named_parameters()), frozen)
        self._overflow = None
        self.get_submodule(case.always_trained).register_forward_hook(self._spoil_one_value)

    def forward(self, batch):
        batch = int(batch)
        where, value = self.case.overflows.get(batch, (None, None))
        self._overflow = value if where == "value" else None
        inputs = torch.randn(6, self.case.width, generator=torch.Generator().manual_seed(batch))
        x = self.first(inputs, (batch, "first") in self.case.unused)
        x = self.second(x, (batch, "second") in self.case.unused)
        loss = (self.head(x) - inputs[:, :1].sin()).square().mean()
        return {"loss": loss * value if where == "loss" else loss}

    def _spoil_one_value(self, layer, inputs, output):
        """Make one value of a gradient overflow, so that all other shards stay finite."""
        if self._overflow is None:
            return output
        zero = layer.bias[-1] - layer.bias[-1].detach()
        zero.register_hook(lambda gradient: torch.full_like(gradient, self._overflow))
        return output + zero


def freeze(parameters, names):
    """Freeze these of the ``parameters``, and unfreeze the others."""
    for name, parameter in parameters.items():
        parameter.requires_grad_(name not in names)


def make_optimizer(model):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.02, momentum=0.5)
    # A distributed checkpoint loads only the tensors that the new optimizer has already.
    for parameter in model.parameters():
        optimizer.state[parameter]["momentum_buffer"] = torch.zeros_like(parameter)
    return optimizer


def clean_momentum(optimizer):
    """Let the optimizer recover from an overflow, as local steps let the parameters recover."""
    for state in optimizer.state.values():
        get_shard(state["momentum_buffer"]).nan_to_num_(0.0, 0.0, 0.0)


@torch.no_grad()
def get_shard(x):
    """Return the values that this rank holds, without a copy."""
    return x.to_local() if hasattr(x, "to_local") else x


def copy_weights(parameters):
    return {name: get_shard(x).detach().clone() for name, x in parameters.items()}

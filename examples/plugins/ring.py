"""Gossip on a ring: after each step of the optimizer a rank's parameters move towards those of its
two neighbours (D-PSGD, Lian et al. 2017). What is sent is coded, the mean of all ranks stays.

thinwire check examples/plugins/ring.py
thinwire train --plugin examples/plugins/ring.py --parallel.data 4 --gradients 'ring(int8)' --quick
"""

import dataclasses

import torch

import thinwire as tw
from thinwire.exchange import Averaging, Exchange, Outcome, coded, summed, with_presence


@tw.register_exchange("ring")
@dataclasses.dataclass(frozen=True)
class Ring(Exchange):
    """``ring(int8)``: a third of each of the three."""

    codec: tw.Codec

    averages = "parameters"  # after the optimizer's step
    agrees = False  # each rank has a mean of its own

    def averaging(self, members, dtype, device, peers):
        return Neighbours(self.codec, members, dtype, device, peers)


class Neighbours(Averaging):
    def __init__(self, codec, members, dtype, device, peers):
        super().__init__(members, dtype, device, peers)
        self.codec = codec

    def average(self, tensors, call):
        present = [tensor is not None for tensor in tensors]
        x = torch.cat([t for t in tensors if t is not None]).to(self.dtype)
        most = self.codec.max_nbytes(x.shape, self.dtype) + len(tensors)
        rank, size = self.peers.rank, self.peers.size
        ring = self.peers.round(1, call.bucket, {(rank - 1) % size: most, (rank + 1) % size: most})
        mine = coded(self.codec, x, call.seed)  # None: a value that is not finite
        for partner in ring.partners:
            ring.send(partner, with_presence(mine, present), x.numel())
        yield  # other buckets send meanwhile

        total, _ = summed(self.codec, mine, present, x, ring)
        if total is None:
            return Outcome(None, present)
        own = self.codec.decode(mine.payload, x.shape, x.dtype)
        x = x + total / (1 + len(ring.partners)) - own  # what coding loses of x stays here
        sizes = [0 if t is None else t.numel() for t in tensors]
        return Outcome(list(x.split(sizes)), present)

"""Draws the next token from logits, without sorting the vocabulary."""

from __future__ import annotations

import math
from typing import Protocol

import torch
from torch import Tensor

from thinwire.models.generate.messages import Sampling

_TINY = torch.finfo(torch.float32).tiny


class Constraint(Protocol):
    """Decides which tokens may continue one text."""

    def mask_logits(self, logits: Tensor) -> Tensor:
        """Return ``logits`` [vocabulary] with -inf for the tokens that may not come next."""

    def add_token(self, token: int) -> None:
        """Take the token that was sampled."""


class Sampler:
    """Samples as transformers does. Raises ValueError for values out of range."""

    def __init__(self, sampling: Sampling, constraint: Constraint | None = None) -> None:
        if not 0 <= sampling.min_p <= 1:
            raise ValueError(f"min_p {sampling.min_p}, which must be in [0, 1]")
        if not (sampling.temperature >= 0 and 0 < sampling.top_p <= 1):
            raise ValueError(
                f"temperature {sampling.temperature} and top_p {sampling.top_p}: temperature must "
                "be at least 0, and top_p must be in (0, 1]"
            )
        self._sampling = sampling
        self._constraint = constraint
        self._random = torch.Generator().manual_seed(sampling.seed)

    def sample_token(self, logits: Tensor) -> int:
        """Return a token for float32 ``logits`` of the shape [vocabulary]."""
        if self._constraint is None:
            return self._choose(logits)
        token = self._choose(self._constraint.mask_logits(logits))
        self._constraint.add_token(token)
        return token

    def _choose(self, logits: Tensor) -> int:
        """Return a token of the nucleus, which is not sorted for that.

        A token is in the nucleus if those that rank before it add up to less than ``top_p``. One
        that is not is drawn again from among those, which takes few rounds and is exact.
        """
        sampling = self._sampling
        if sampling.temperature == 0:
            return int(logits.argmax())
        if 0 < sampling.top_k < len(logits):
            logits = logits.masked_fill(logits < logits.topk(sampling.top_k).values[-1], -math.inf)
        # In float32, a tiny temperature would be 0.
        chances = ((logits - logits.max()) / max(sampling.temperature, _TINY)).softmax(-1)
        if sampling.min_p:  # These tokens rank last, so that leaves the others in the nucleus.
            chances *= chances >= sampling.min_p * chances.max()
        while True:
            token = self._draw(chances)
            if sampling.top_p == 1:
                return token
            is_before = chances > chances[token]
            is_before[:token] |= chances[:token] == chances[token]  # Equal tokens rank by id.
            chances *= is_before
            if float(chances.sum()) < sampling.top_p:
                return token

    def _draw(self, chances: Tensor) -> int:
        sums = chances.cumsum(-1, dtype=torch.float64)
        if not sums[-1] > 0:
            raise FloatingPointError("no token can be sampled, since the logits are not finite")
        share = 1 - torch.rand((), dtype=torch.float64, generator=self._random)  # in (0, 1]
        return int(torch.searchsorted(sums, share * sums[-1]))

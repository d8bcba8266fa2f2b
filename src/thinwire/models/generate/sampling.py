"""Draws the next token from logits, without sorting the vocabulary."""

from __future__ import annotations

import torch
from torch import Tensor

from thinwire.models.generate.messages import Sampling

_TINY = torch.finfo(torch.float32).tiny


class Sampler:
    """Samples with a temperature from the nucleus. Raises ValueError for values out of range."""

    def __init__(self, sampling: Sampling) -> None:
        if not (sampling.temperature >= 0 and 0 < sampling.top_p <= 1):
            raise ValueError(
                f"temperature {sampling.temperature} and top_p {sampling.top_p}: temperature must "
                "be at least 0, and top_p must be in (0, 1]"
            )
        self._temperature = sampling.temperature
        self._top_p = sampling.top_p
        self._random = torch.Generator().manual_seed(sampling.seed)

    def sample_token(self, logits: Tensor) -> int:
        """Return a token for float32 ``logits`` of the shape [vocabulary].

        A token is in the nucleus if those that rank before it add up to less than ``top_p``. One
        that is not is drawn again from among those, which takes few rounds and is exact.
        """
        if self._temperature == 0:
            return int(logits.argmax())
        # In float32, a tiny temperature would be 0.
        chances = ((logits - logits.max()) / max(self._temperature, _TINY)).softmax(-1)
        while True:
            token = self._draw(chances)
            if self._top_p == 1:
                return token
            is_before = chances > chances[token]
            is_before[:token] |= chances[:token] == chances[token]  # Equal tokens rank by id.
            chances *= is_before
            if float(chances.sum()) < self._top_p:
                return token

    def _draw(self, chances: Tensor) -> int:
        sums = chances.cumsum(-1, dtype=torch.float64)
        if not sums[-1] > 0:
            raise FloatingPointError("no token can be sampled, since the logits are not finite")
        share = 1 - torch.rand((), dtype=torch.float64, generator=self._random)  # in (0, 1]
        return int(torch.searchsorted(sums, share * sums[-1]))

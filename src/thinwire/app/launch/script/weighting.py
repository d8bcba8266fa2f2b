"""Weights the ranks of a script by their samples, unless the script does that by itself."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch

from thinwire.app.launch.script.trainer import TrainerView
from thinwire.data_parallel.exchanges import Peers
from thinwire.utils._torch_internals import tree_leaves
from thinwire.utils.console.screen import notify
from thinwire.utils.console.words import listed


class Weighting:
    """Counts a rank's samples between two averages.

    Attributes:
        is_by_samples: Whether the ranks are weighted, as the settings and the script have it.
        samples: The lengths of the model's first input, summed over the forward passes.
    """

    def __init__(self, is_by_samples: bool) -> None:
        self._is_enabled = is_by_samples
        self.is_by_samples = is_by_samples
        self.samples = 0
        self._passes = 0
        self._has_reported = False

    def count_samples(
        self, args: Sequence[Any], kwargs: Mapping[str, Any], trainer: TrainerView
    ) -> None:
        """Count a forward pass with these arguments."""
        by_itself = trainer.weights_by_itself
        if by_itself is None:  # Other loops pass the items of all ranks as a Trainer does.
            by_itself = kwargs.get("num_items_in_batch") is not None
        self.is_by_samples = self._is_enabled and not by_itself
        tensors = (x for x in tree_leaves((args, kwargs)) if torch.is_tensor(x) and x.dim())
        self.samples += next(map(len, tensors), 1)
        self._passes += 1

    def compute_gradient_weight(self, peers: Peers, counts_idle: bool) -> float:
        """Return this rank's factor in the mean of a step's gradients (collective).

        With ``counts_idle``, a rank without a forward pass adds zeros, as in DDP's ``join``.
        """
        samples = self.samples
        ranks = peers.tell([samples, self._passes, self.is_by_samples])()
        self.samples = 0
        self._passes = 0
        active = [rank for rank in ranks if rank[1]]
        scale = 1.0 if counts_idle or not active else len(ranks) / len(active)
        if len({count / passes for count, passes, _ in active}) <= 1:  # as torchrun has it
            return scale
        counts = [count for count, _, _ in active]
        self.report_imbalance(counts, peers.rank)
        if not all(is_by_samples for _, _, is_by_samples in active):
            return scale
        return float(scale * samples * len(active) / sum(counts))

    def report_imbalance(self, counts: Sequence[int], rank: int) -> None:
        """Print how ranks are weighted, the first time that their sample ``counts`` differ."""
        if self._has_reported or rank or not self._is_enabled or len({*counts} - {0}) < 2:
            return
        self._has_reported = True
        line = f"note: the ranks have {listed([f'{count:,}' for count in counts])} samples"
        if not self.is_by_samples:
            notify(f"{line}; the script weights them by itself, so thinwire does not")
            return
        notify(
            f"{line}, and are weighted by them; set --parallel.weight-by-samples false if the "
            "input's first dimension is not the batch, or if the script weights by itself"
        )

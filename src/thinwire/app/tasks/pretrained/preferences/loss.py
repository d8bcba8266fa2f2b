"""The losses of DPO (arXiv 2305.18290) and their metrics, as TRL's ``DPOTrainer`` defines them."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping

import torch
from torch import Tensor
from torch.nn import functional

import thinwire as tw
from thinwire.app.tasks.base import IGNORED
from thinwire.app.tasks.pretrained.preferences.samples import ANSWER_LENGTHS, REJECTED_START
from thinwire.pipeline.objective import MetricSums

#: The share of the pairs in which the chosen answer has gained more than the rejected one.
ACCURACY = "rewards/accuracies"


class PreferenceLoss(tw.Objective):
    """The mean loss of the pairs in a batch of ``PreferenceSamples``.

    Args:
        beta: The factor of the rewards.
        loss_type: One of the choices of ``train.loss_type``.
        use_reference: Returns a context in which the head has the reference's weights.
    """

    def __init__(
        self,
        beta: float,
        loss_type: str,
        use_reference: Callable[[], contextlib.AbstractContextManager[None]],
    ) -> None:
        super().__init__(IGNORED)
        self._beta = beta
        self._loss_type = loss_type
        self._use_reference = use_reference

    def tokens(self, target: Tensor) -> int:
        """Return the number of pairs, without the rows that only fill a batch."""
        return int((target != IGNORED).any(1).sum())

    def sum_loss(
        self, output: Tensor, target: Tensor, extras: Mapping[str, Tensor]
    ) -> tuple[Tensor, MetricSums]:
        """``output`` has the rows of the policy, and then those of the reference."""
        policy_output, reference_output = output.chunk(2)
        with torch.no_grad(), self._use_reference():
            reference = self.log_probs(reference_output, target)
        policy, statistics = self.score_tokens(policy_output, target, with_statistics=True)
        positions = torch.arange(target.shape[1], device=target.device)
        is_chosen = positions < extras[REJECTED_START][:, None]
        is_target = target != IGNORED
        is_pair = is_target.any(1)
        sides = torch.stack([is_chosen, ~is_chosen])

        def sum_answers(x: Tensor) -> Tensor:
            """Return the sums over the chosen and the rejected answers, [2, rows]."""
            return (x * sides).sum(2)

        # The two sums would be large and nearly equal, so the tokens are subtracted first.
        log_ratios = sum_answers(policy - reference)
        lengths = torch.stack([extras[name] for name in ANSWER_LENGTHS])
        loss = (self._compute_pair_losses(log_ratios, lengths) * is_pair).sum()

        pairs = is_pair.sum()
        rewards = self._beta * log_ratios.detach()
        reward_sums = rewards.sum(1)
        per_token = torch.stack([policy.detach(), is_target.to(policy.dtype), *statistics])
        log_probs, tokens, entropy, logits, is_top = (per_token[:, None] * sides).sum((2, 3))
        return loss, {
            ACCURACY: ((rewards[0] > rewards[1]).sum(), pairs),
            "rewards/margins": (reward_sums[0] - reward_sums[1], pairs),
            "rewards/chosen": (reward_sums[0], pairs),
            "rewards/rejected": (reward_sums[1], pairs),
            "logps/chosen": (log_probs[0], pairs),
            "logps/rejected": (log_probs[1], pairs),
            "logits/chosen": (logits[0], tokens[0]),
            "logits/rejected": (logits[1], tokens[1]),
            "entropy": (entropy.sum(), tokens.sum()),
            "mean_token_accuracy": (is_top[0], tokens[0]),
        }

    def _compute_pair_losses(self, log_ratios: Tensor, lengths: Tensor) -> Tensor:
        """Return the loss of each pair, from both answers' log-ratios and lengths, [2, rows]."""
        if self._loss_type in ("ipo", "sigmoid_norm"):
            log_ratios = log_ratios / lengths.clamp(min=1)
        margins = log_ratios[0] - log_ratios[1]
        if self._loss_type == "ipo":
            return (margins - 1 / (2 * self._beta)).square()
        if self._loss_type == "hinge":
            return torch.relu(1 - self._beta * margins)
        return -functional.logsigmoid(self._beta * margins)

"""Weighted AQ-SGD, the default of ``thinwire finetune``, spends bits where the loss feels errors.

It is ``algorithm.py`` with another Q, and with an m even for the tokens of a first visit.

1. Predict. A token's m is its reference, or else the mean of earlier tokens with the same id.
2. Weigh and encode. w c (a - m) goes through the codec ``entropy``. The weights w of the token and
   c of the channel grow with the gradients that have come back, and are sent along.
3. Decode and unweigh. Both ends set m <- m + d / (w c), where d is the decoded result of step 2.

So the step size is finest where gradients are largest. A run that would gain too little from
references, such as one of a single epoch, keeps none, and treats every visit as a first one.
``weighted_ends.py`` learns the means and the weights, and lays out messages.
"""

from __future__ import annotations

import dataclasses

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from thinwire.codecs.entropy import Entropy, read_step_size
from thinwire.native import weighting
from thinwire.native.weighting import REFERENCE, Factors, Outputs, Prediction, References
from thinwire.schemes.aq_sgd import algorithm
from thinwire.schemes.aq_sgd.weighted_rows import check_references, read_references, write_outputs
from thinwire.schemes.prediction.sensitivities import CHANNEL_UNIT, TOKEN_UNIT, to_weights
from thinwire.utils.errors import NonFiniteError


def predict_tokens(references: Tensor, prediction: Prediction) -> Tensor:
    """Do step 1: return the m of each token that is sent, float32 [tokens, width]."""
    places, slots, table, mean = map(torch.from_numpy, prediction)
    has_reference = slots[:, None] == REFERENCE
    mean_by_id = table[slots] + mean  # The table has each id's difference from the overall mean.
    return torch.where(has_reference, references[places], mean_by_id)


@dataclasses.dataclass
class WeightedQuantizer:
    """The Q of weighted AQ-SGD, for the tokens of one message.

    Attributes:
        token_codes: The weight w of each token, as it is sent: a logarithm in four bits.
        channel_codes: The same for the weight c of each channel.
        weighted: Memory for w c (a - m), float32 [tokens, width].
        out: Memory for the payload, which is used if it is large enough.
        has_encoded: Whether this is the sender's Q, so that ``weighted`` is filled already.
    """

    codec: Entropy
    token_codes: NDArray[np.uint8]
    channel_codes: NDArray[np.uint8]
    weighted: Tensor
    out: Tensor | None = None
    has_encoded: bool = False

    def encode(self, change: Tensor) -> Tensor:
        """Do step 2."""
        torch.mul(change, self.get_weights(1).outer(), out=self.weighted)  # w c (a - m)
        return self.encode_weighted()

    def decode(self, payload: Tensor) -> Tensor:
        """Do step 3, except for the addition."""
        step_size = self.decode_weighted(payload)
        d = weighting.round_values(self.weighted, step_size)
        return d * self.get_weights(-1).outer()  # d / (w c)

    def get_weights(self, exponent: int) -> Factors:
        """Return w and c, or with an exponent of -1 their inverses."""
        token_weights = to_weights(self.token_codes, exponent * TOKEN_UNIT)
        channel_weights = to_weights(self.channel_codes, exponent * CHANNEL_UNIT)
        return Factors(token_weights, channel_weights)

    def encode_weighted(self) -> Tensor:
        """Return the payload of ``weighted``."""
        self.has_encoded = True
        most = self.codec.row_nbytes(self.weighted.numel(), self.weighted.dtype)
        out = self.out if self.out is not None and len(self.out) >= most else None
        return self.codec.encode(self.weighted[None], out=out)

    def decode_weighted(self, payload: Tensor) -> float:
        """Fill ``weighted``, and return the step size to which it has to be rounded."""
        if not self.has_encoded:  # The sender need not decode: rounding gives it the same values.
            rows = self.weighted[None]
            self.codec.decode(payload, rows.shape, rows.dtype, out=rows)
        return read_step_size(payload)


def send(
    a: Tensor,
    references: References,
    prediction: Prediction,
    q: WeightedQuantizer,
    outputs: Outputs,
) -> Tensor:
    """Do machine a's part: return the payload, and write the new m to ``outputs``.

    Args:
        a: The activations of all positions, padding included, [positions, width].
        references: The stored references of the rows that have one.
        prediction: The places of the tokens that are sent, and the means for those without one.
        q: The quantizer for these tokens.
        outputs: Memory for the new references, and for the values that this end needs.

    Raises:
        NonFiniteError: A value can't be encoded or held.
    """
    if weighting.has_kernels(a.shape[1]):  # These fuse the steps below, with the same bits.
        weights = q.get_weights(1)
        check_references(weighting.weigh_changes(a, references, prediction, weights, q.weighted))
        payload = q.encode_weighted()
        receive(payload, references, prediction, q, outputs)
        return payload
    positions = read_references(references)
    m = predict_tokens(positions, prediction)  # step 1
    payload, m = algorithm.send(a[prediction.places].float(), m, q)  # steps 2 and 3
    _check_finite(bool(m.isfinite().all()))
    positions[prediction.places] = m
    write_outputs(positions, references, outputs)
    return payload


def receive(
    payload: Tensor,
    references: References,
    prediction: Prediction,
    q: WeightedQuantizer,
    outputs: Outputs,
) -> None:
    """Do machine b's part: write the new m to ``outputs``. The arguments are as above."""
    if weighting.has_kernels(references.shape[2]):
        step = q.decode_weighted(payload)
        inverses = q.get_weights(-1)
        _check_finite(
            weighting.add_changes(q.weighted, step, references, prediction, inverses, outputs)
        )
        return
    positions = read_references(references)
    m = predict_tokens(positions, prediction)  # step 1
    m = algorithm.receive(payload, m, q)  # step 3
    _check_finite(bool(m.isfinite().all()))
    positions[prediction.places] = m
    write_outputs(positions, references, outputs)


def _check_finite(is_finite: bool) -> None:
    if not is_finite:
        raise NonFiniteError("the payload holds values beyond float32 or its references")

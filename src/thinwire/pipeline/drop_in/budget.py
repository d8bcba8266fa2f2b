"""The default schemes of the links, and their bits."""

from __future__ import annotations

import math
import numbers

from thinwire.schemes import Scheme

#: The bits of a value at a sample's first visit, and of its gradient, with three links.
#: Errors of activations do more harm early in pretraining. ``benchmarks.pipeline.one_line_loss``
#: measures these bits, which stay within 7.5 together with the token ids.
_FORWARD_BITS = 4.2
_BACKWARD_BITS = 3.2
#: A reference saves so many bits at the second visit, and twice as many afterwards.
_SAVED = 0.5
#: The range of the codec ``entropy``.
_MIN_BITS = 1
_MAX_BITS = 6
#: Headers and tables would take much of the default's budget for a message of at most so many
#: values. It gets ``FINE_BITS``, and so does an activation that can't be predicted.
FEW_VALUES = 4096
FINE_BITS = 6


def choose_specs(links: int, bits: float | None = None) -> tuple[str, str]:
    """Return the default forward and backward scheme for a pipeline with so many compressed links.

    Raises:
        ValueError: If ``bits`` is out of range.
    """
    # The errors of the links add up, and a bit divides the energy of each by four.
    growth = math.log2((max(links, 1) + 1) / 4) / 2
    forward = _FORWARD_BITS + growth
    backward = _BACKWARD_BITS + growth
    if bits is not None:
        if not (_is_number(bits) and _MIN_BITS <= bits <= _MAX_BITS):
            raise ValueError(f"bits={bits!r} is not a number from {_MIN_BITS} to {_MAX_BITS}")
        forward = backward = float(bits)
    first, second, later = (_spell(forward - visit * _SAVED) for visit in range(3))
    activations = f"delta({later},first={first},second={second},by=token,weighted)"
    return activations, f"{_spell(backward)},dither"


def _is_number(bits: object) -> bool:
    return isinstance(bits, numbers.Real) and not isinstance(bits, bool)


def _spell(bits: float) -> str:
    return f"entropy:{round(min(max(bits, _MIN_BITS), _MAX_BITS), 2):g}"


def is_weighted(scheme: Scheme) -> bool:
    """Return whether a scheme is weighted AQ-SGD, with or without a cache."""
    return bool(getattr(scheme, "weighted", False))

"""``tw.optim``: thinwire's optimizers, where users of ``torch.optim`` look for them."""

from thinwire.optimizers.adam import OneBitAdam, QuantizedAdam
from thinwire.optimizers.centred import Centred, centred_linear, centred_linear_backward
from thinwire.optimizers.halp import HALP, LPSGD, LPSVRG, SVRG

__all__ = [
    "HALP",
    "LPSGD",
    "LPSVRG",
    "SVRG",
    "Centred",
    "OneBitAdam",
    "QuantizedAdam",
    "centred_linear",
    "centred_linear_backward",
]

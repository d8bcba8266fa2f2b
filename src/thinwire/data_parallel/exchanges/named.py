"""Exchanges by their spec strings."""

from __future__ import annotations

from thinwire.codecs import Codec
from thinwire.codecs.sidco import Sidco
from thinwire.data_parallel.exchanges.base import RESIDUALS, Exchange
from thinwire.data_parallel.exchanges.requantized import Requantized
from thinwire.data_parallel.exchanges.sparse import Sparse
from thinwire.schemes import Scheme
from thinwire.utils.errors import SpecError
from thinwire.utils.spec import Named, parse


def exchange(spec: str | Named) -> Exchange:
    """Return the exchange that a string names, such as ``exchange("ef(int4:symmetric)")``.

    A codec's name stands for a requantized all-reduce that uses it both ways, or for a sparse
    all-gather if it keeps only some of the values. ``ef(codec)`` adds error feedback, which
    ``sidco`` always has. Other names: ``powersgd:4``, and those given to ``register_exchange``.
    Raises SpecError with the nearest match on an unknown name.
    """
    value = spec if isinstance(spec, Named) else parse(spec)
    if isinstance(value, Exchange):
        return value
    coding = (value, "") if isinstance(value, Codec) else None
    if isinstance(value, Scheme):
        coding = value.for_gradients()
    if coding is None:
        raise SpecError(
            f"{spec!r} is for a pipeline's links; gradients take a codec such as int4:symmetric, "
            "ef(codec), or an exchange such as powersgd:4"
        )
    coder, residual = coding
    if residual and residual not in RESIDUALS:
        raise SpecError(f"{spec}: residuals of gradients are kept in fp32 or bf16")
    if isinstance(coder, Sidco):
        return Sparse(coder, residual or "fp32")
    return Sparse(coder, residual) if coder.sparse else Requantized(coder, residual)

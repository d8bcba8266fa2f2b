"""The schemes of all links of a pipeline."""

from __future__ import annotations

import dataclasses
import logging
from collections.abc import Mapping

from thinwire.codecs import Codec, codec
from thinwire.codecs.topk import TopK
from thinwire.data_parallel.exchanges import Exchange, exchange
from thinwire.schemes import Scheme, scheme
from thinwire.schemes.base import STEADY_VISIT
from thinwire.utils.errors import SpecError
from thinwire.utils.internal import internal

_LOG = logging.getLogger(__name__)
OFF = "off"
#: The exchange for gradients of tied parameters, unless the backward links are exact, like these.
TIED = "ef(int4:symmetric)"
#: The codec for the rows of a tied embedding and for their gradients, in the same cases.
_ROWS = "int8"
_EXACT = ("raw", "bf16", "fp16")
#: The number of epochs from which references pay off: with fewer, most visits are first ones.
_DELTA_FROM = 3
_DELTA_FROM_IF_FROZEN = 2  # with frozen stages, later visits cost nothing


def exact_or(link: str, otherwise: str) -> str:
    """Return the codec of a link that is exact or a cast, for other traffic to follow it."""
    link = "raw" if link == OFF else link
    return link if link.removesuffix(":zstd") in _EXACT else otherwise


def default_forward(epochs: float, *, has_frozen_stages: bool = False, tokens: bool = False) -> str:
    """Return the default scheme for the activations of a training run.

    With fewer than three epochs, most of the traffic consists of first visits. ``delta`` sends
    those in 8 bits per value, while the stateless ``tile`` sends every visit in 4. ``delta`` is
    therefore chosen from three epochs on.

    Args:
        epochs: The number of epochs of the run.
        has_frozen_stages: Whether there are frozen stages, which are skipped for samples that have
            references. If so, ``delta`` is chosen from two epochs on.
        tokens: Whether steps have the tokens in their ``context``. If so, a short run sends only
            the difference from a prediction by token.

    Returns:
        The spec string of a scheme, for ``Plan.forward``.

    Example::

        tw.default_forward(1)  # "tile"
        plan = tw.Plan(forward=tw.default_forward(5))  # "delta(int4)"
    """
    if epochs >= (_DELTA_FROM_IF_FROZEN if has_frozen_stages else _DELTA_FROM):
        return "delta(int4)"
    return "predicted(tile,by=token+previous)" if tokens else "tile"


@dataclasses.dataclass(frozen=True)
class Plan:
    """The compression schemes for the forward and backward links of a pipeline.

    Schemes are given as spec strings. ``"off"`` in both directions leaves an edge to PyTorch's own
    send and receive operations.

    Attributes:
        forward: The scheme for activations.
        backward: The scheme for the gradients of activations.
        edges: Overrides for single edges, as a mapping from an edge to a ``(forward, backward)``
            pair. An edge has the index of the stage before it.
        tied: The exchange that sums the gradients of parameters that several ranks own, such as a
            tied embedding. By default, it follows ``backward`` if that is exact or a cast, and is
            ``"ef(int4:symmetric)"`` otherwise.

    Raises:
        SpecError: If a string is invalid, if the two schemes of an edge do not fit together, or if
            ``tied`` is not suitable for summing gradients.

    Example::

        plan = tw.Plan("delta(int4)", "int8", edges={1: ("delta(int2)", "int4")})
    """

    forward: str = "delta(int4)"
    backward: str = "int8"
    edges: Mapping[int, tuple[str, str]] = dataclasses.field(default_factory=dict)
    tied: str | None = None

    def __post_init__(self) -> None:
        if not isinstance(self.edges, Mapping) or not all(map(_is_pair, self.edges.values())):
            raise SpecError(
                f"edges={self.edges!r} needs a forward and a backward scheme for each edge, as in "
                "{1: ('off', 'off')}"
            )
        for pair in [(self.forward, self.backward), *self.edges.values()]:
            if (pair[0] == OFF) != (pair[1] == OFF):
                raise SpecError(
                    f"'off' stands for torch's own operations both ways; found {pair[0]!r} forward "
                    f"and {pair[1]!r} backward: use raw for an uncompressed direction"
                )
            if pair[0] != OFF:
                _check_pair(*map(scheme, pair))

        tied = self.tied_exchange
        if tied.has_momentum:
            raise SpecError(f"tied {self.tied}: it has momentum, and so has the optimizer")
        if tied.averages != "gradients" or not tied.agrees:
            raise SpecError(f"tied {self.tied}: owners of a matrix need the same sum in each step")

    @property
    def tied_exchange(self) -> Exchange:
        """The exchange that sums the gradients of tied parameters."""
        if self.tied is not None:
            return exchange(self.tied)
        backward = OFF if self.backward == OFF else str(scheme(self.backward))
        return exchange(exact_or(backward, TIED))

    @property
    @internal
    def row_codecs(self) -> tuple[Codec, Codec]:
        """The codecs for the rows of a tied embedding that one rank owns, and their gradients."""
        gradients = codec(exact_or(str(self.tied_exchange), _ROWS))
        if self.tied is not None:
            return gradients, gradients
        forward = OFF if self.forward == OFF else str(scheme(self.forward))
        return codec(exact_or(forward, _ROWS)), gradients

    def schemes(self, edge: int) -> tuple[Scheme, Scheme] | None:
        """Return the (forward, backward) schemes of an edge; None if it is off."""
        forward, backward = self.edges.get(edge, (self.forward, self.backward))
        return None if forward == OFF else (scheme(forward), scheme(backward))


def _is_pair(specs: object) -> bool:
    return isinstance(specs, tuple | list) and len(specs) == 2


def _check_pair(forward: Scheme, backward: Scheme) -> None:
    """Raise SpecError if one link needs information that the other does not have."""
    if forward.by_activations:
        raise SpecError(
            f"{forward}: by=activation predicts gradients, not activations; use it backward"
        )
    if forward.shared_mask is not None:
        raise SpecError(f"{forward}: the mask is the forward link's own; share it on the backward")
    if backward.shared_mask is None:
        return
    if forward.support is None:
        raise SpecError(
            f"backward {backward} takes its mask from the forward link, but {forward} transmits "
            "all values; use topk:… or ef(topk:…) forward"
        )
    if forward.support.fraction != backward.shared_mask.fraction:
        raise SpecError(
            f"backward {backward} keeps another share than forward {forward}, whose mask it takes"
        )


#: The share of a change below which a small GPT lost far more than with two bits for each value.
_FEW = 0.3


class Schemes:
    """The schemes of all edges of a pipeline, equal on all ranks."""

    def __init__(self, plan: Plan, edges: int) -> None:
        #: (forward, backward) by edge; None where it is off.
        self.pairs = [plan.schemes(edge) for edge in range(edges)]
        self._all = [link_scheme for pair in self.pairs if pair for link_scheme in pair]

    @property
    def needs_keys(self) -> bool:
        """Whether steps need sample ids."""
        return any(one.needs_keys for one in self._all)

    @property
    def required_context(self) -> frozenset[str]:
        """The names of the tensors that steps need in their context."""
        return frozenset().union(*[one.required_context for one in self._all])

    @property
    def has_row_state(self) -> bool:
        """Whether any link stores state for rows."""
        return any(one.keyed is not None for one in self._all)

    @property
    def needs_reference_sync(self) -> bool:
        """Whether two ends store references of the same samples, and must agree on them."""
        return any(one.recalls for one in self._all)

    def warn(self) -> None:
        """Warn about schemes that mix samples, send too little, or gradients at positions that were
        not sent."""
        for scheme_ in dict.fromkeys(self._all):
            if scheme_.keyed is not None and scheme_.keyed.by == "slot":
                _LOG.warning(
                    "%s identifies rows by their slot in the batch, and so uses the state of one "
                    "sample for another; leave key=slot out to keep samples apart",
                    scheme_,
                )
            later = scheme_.codec_at(STEADY_VISIT) if scheme_.has_first else None
            if isinstance(later, TopK) and later.fraction < _FEW:
                _LOG.warning(
                    "%s sends less than %.0f %% of each change: a small GPT lost far more by that "
                    "than by two bits for all of it, as delta(int2) sends",
                    scheme_,
                    100 * _FEW,
                )
        for forward, backward in dict.fromkeys(pair for pair in self.pairs if pair):
            if backward.by_activations and not forward.provides_activations:
                _LOG.warning(
                    "backward %s cannot predict from activations: with forward %s the two ends do "
                    "not have the same ones",
                    backward,
                    forward,
                )
            if forward.support is not None and backward.support is not None:
                _LOG.warning(
                    "backward %s chooses positions of its own, most of which forward %s does not "
                    "send: transformers diverged so; topk:…,mask=shared sends gradients at those "
                    "that it does",
                    backward,
                    forward,
                )

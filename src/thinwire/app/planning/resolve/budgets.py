"""The budgets of bits with which pretrained text models are fine-tuned.

The squared errors of successive links add up, and each bit divides a link's by four. A pipeline
with n links therefore takes log2(n) / 2 more bits each way than one with a single link.
``benchmarks.fewer_bits`` measures the loss with one link and with several.
"""

from __future__ import annotations

import dataclasses
import functools
import itertools
import math
import re
from typing import NamedTuple

from thinwire.app.config.config import CAUSAL, KINDS, SEQ2SEQ, TEXTS, Config, PlanConfig
from thinwire.app.config.plans import read_edges, write_edges

Pair = tuple[str, str]
#: The bits of first visits and of gradients in a pipeline with one link.
_FORWARD_BITS = 3.2
_BACKWARD_BITS = 1.9
#: All weights follow the noise of a gradient more than adapters do.
_ALL_WEIGHTS_BITS = 3.5
#: ``entropy`` with dither has the same error in so many bits. At the bits of adapters it saves
#: nothing, and it was measured only with causal models.
_DITHERED_BITS = 3.1
#: Between replicas, this has far less error than stochastic rounding in as many bytes. More noise
#: makes AdamW take smaller steps, which a short training of all weights does not make up for.
ALL_WEIGHTS_EXCHANGE = "tile"
#: Errors that are not weighted do as little harm with so many bits more.
_UNWEIGHTED_BITS = 0.8
#: With a reference, the second visit and later ones get so many bits fewer. They do more harm the
#: faster the model changes, which a run's probes find and make up for.
_SAVED_BITS = (1.2, 1.8)
_MAX_BITS = 6.0  # that the codecs take
#: The bits that may be added to those of one link, the most first. The first makes both ways full.
_EXTRA_BITS = (math.inf, *(tenths / 10 for tenths in range(27, -1, -1)))


class _Forward(NamedTuple):
    """A forward scheme with a budget of ``bits`` for first visits."""

    bits: float
    caches: bool
    is_weighted: bool

    @property
    def spec(self) -> str:
        scheme = f"predicted(entropy:{self.bits:g}"
        if self.caches:
            second, later = (f"entropy:{self.bits - saved:g}" for saved in _SAVED_BITS)
            scheme = f"delta({later},first=entropy:{self.bits:g},second={second}"
        return f"{scheme},by=token,weighted)" if self.is_weighted else f"{scheme},by=mean)"


def _build_forward(extra: float, caches: bool, is_weighted: bool) -> _Forward:
    bits = _FORWARD_BITS + extra
    if not is_weighted:
        bits += _UNWEIGHTED_BITS
    return _Forward(min(round(bits, 1), _MAX_BITS), caches, is_weighted)


def _build_pair(
    extra: float, caches: bool, trains_all: bool, is_weighted: bool, is_causal: bool
) -> Pair:
    bits = min(_BACKWARD_BITS + extra, _MAX_BITS)
    backward = f"tokenwise:{bits:g}"
    if trains_all and is_causal:
        backward = f"entropy:{max(bits, _DITHERED_BITS):g},dither"
    elif trains_all:
        backward = f"tokenwise:{max(bits, _ALL_WEIGHTS_BITS):g}"
    return _build_forward(extra, caches, is_weighted).spec, backward


#: All forward schemes that a default can have, by their specs.
_FORWARDS = {
    forward.spec: forward
    for forward in itertools.starmap(
        _build_forward, itertools.product(_EXTRA_BITS, (False, True), (False, True))
    )
}


def _list_extra_bits(links: int) -> list[float]:
    """Return the extra bits among which runs that measure their links choose, the most first."""
    least = round(math.log2(max(links, 1)) / 2, 1)
    finer = [extra for extra in (math.inf, round(least + 1, 1)) if extra in _EXTRA_BITS]
    return [*finer, min(least, _EXTRA_BITS[1])]


def default_schemes(links: int, caches: bool, trains_all: bool, is_weighted: bool = True) -> Pair:
    """Return the default forward and backward scheme of a causal model's pipeline.

    Args:
        links: The number of links that an activation crosses on its way to the loss.
        caches: Whether the links keep references of the samples, as in AQ-SGD.
        trains_all: Whether all weights are trained, instead of adapters.
        is_weighted: Whether the links know the tokens, and can weight their errors.
    """
    return _build_pair(_list_extra_bits(links)[-1], caches, trains_all, is_weighted, True)


def can_use_bit_budgets(config: Config) -> bool:
    """Return whether a run is of a kind that takes the budgets by default."""
    return KINDS[config.model.kind] in TEXTS


def list_budgets(config: Config, caches: bool, links: int | None = None) -> list[Pair]:
    """Return the pairs of schemes that suit a run with so many ``links``, or with any number.

    The last has the fewest bits, and is the default.
    """
    trains_all = config.lora.rank is None
    # The links of an encoder-decoder carry the positions of two texts.
    is_weighted = KINDS[config.model.kind] != SEQ2SEQ
    extras = _EXTRA_BITS if links is None else _list_extra_bits(links)
    is_causal = KINDS[config.model.kind] == CAUSAL
    pairs = (_build_pair(extra, caches, trains_all, is_weighted, is_causal) for extra in extras)
    return list(dict.fromkeys(pairs))


@functools.cache
def suits_links(spec: str, links: int) -> bool:
    """Return whether a forward scheme is one to try for so many links. Only a budget may not be."""
    forward = _FORWARDS.get(spec)
    return forward is None or any(
        forward == _build_forward(extra, forward.caches, forward.is_weighted)
        for extra in _list_extra_bits(links)
    )


def is_default_pair(forward: str, backward: str) -> bool:
    """Return whether two schemes are budgets that a run takes by default."""
    kinds = itertools.product(_EXTRA_BITS, *[(False, True)] * 4)
    return (forward, backward) in itertools.starmap(_build_pair, kinds)


def is_caching_budget(spec: str) -> bool:
    """Return whether a forward scheme is one of the default budgets with AQ-SGD."""
    return spec in _FORWARDS and _FORWARDS[spec].caches


def add_bits(plan: PlanConfig, bits: float) -> PlanConfig:
    """Return a plan whose default budgets for activations have so many bits more."""
    if not bits:
        return plan
    edges = {
        edge: (_add_to_budget(forward, bits), backward)
        for edge, (forward, backward) in read_edges(plan.edges or "").items()
    }
    forward = _add_to_budget(plan.forward, bits)
    return dataclasses.replace(plan, forward=forward, edges=write_edges(edges))


def count_spare_bits(plan: PlanConfig) -> float | None:
    """Return the bits that all compressed activations can gain; None if one has no default."""
    specs = {plan.forward, *(forward for forward, _ in read_edges(plan.edges or "").values())}
    specs -= {"off", "raw"}
    if not specs or not specs <= _FORWARDS.keys():
        return None
    return _MAX_BITS - max(_FORWARDS[spec].bits for spec in specs)


def _add_to_budget(spec: str, bits: float) -> str:
    if spec not in _FORWARDS:
        return spec
    return re.sub(
        r"(?<=entropy:)[0-9.]+", lambda x: f"{min(float(x[0]) + bits, _MAX_BITS):g}", spec
    )


def pair_to_time(pair: Pair) -> Pair:
    """Return the pair that is timed in place of ``pair``: bits hardly change a budget's time."""
    forward = _FORWARDS.get(pair[0])
    if forward is None or not (pair[1].startswith("tokenwise") or pair[1].endswith(",dither")):
        return pair
    return default_schemes(4, forward.caches, False, forward.is_weighted)


def parse_bit_budget(spec: str) -> float | None:
    """Return the budget of a scheme's first visits or else of its first codec, or None."""
    if spec in _FORWARDS:
        return _FORWARDS[spec].bits
    match = re.search(r"first=entropy:([0-9.]+).*weighted", spec)
    match = match or re.search(r"(?:entropy|tokenwise):(?:bits=)?([0-9.]+)", spec)
    return float(match[1]) if match else None


def abbreviate_budget_spec(spec: str) -> str:
    """Name a default budget by its bits, since its spec is long. Other specs stay as they are."""
    bits = parse_bit_budget(spec)
    plain = spec.removesuffix(",dither")
    if bits is None or plain not in (*_FORWARDS, f"tokenwise:{bits:g}", f"entropy:{bits:g}"):
        return spec
    if not is_caching_budget(spec):
        return f"{bits:g} bits"
    second, later = (bits - saved for saved in _SAVED_BITS)
    method = "weighted AQ-SGD" if _FORWARDS[spec].is_weighted else "AQ-SGD"
    return f"{bits:g}, {second:g}, then {later:g} bits by epoch ({method})"

"""The budgets of bits with which causal language models are fine-tuned with LoRA.

``benchmarks.fewer_bits`` measures the last budget. The errors of successive links add up, so the
one for more than four stages is extrapolated.
"""

from __future__ import annotations

import math
import re

from thinwire.config.config import CAUSAL, KINDS, Config

Pair = tuple[str, str]
#: Forward and backward bits, the most first, and the most stages for which they suffice.
_BUDGETS = ((6, 6, math.inf), (4.2, 2.5, math.inf), (3.2, 1.9, 4))
#: With a reference, the second visit and later ones do as little harm with so many bits fewer.
_SAVED = (1.2, 1.8)


def _pair(forward: float, backward: float, caches: bool) -> Pair:
    scheme = f"predicted(entropy:{forward}"
    if caches:
        second, later = (f"entropy:{forward - saved:g}" for saved in _SAVED)
        scheme = f"delta({later},first=entropy:{forward},second={second}"
    return f"{scheme},by=token,weighted)", f"tokenwise:{backward}"


_MOST_STAGES = {
    _pair(forward, backward, caches): stages
    for caches in (False, True)
    for forward, backward, stages in _BUDGETS
}
PAIRS = tuple(_MOST_STAGES)[: len(_BUDGETS)]
#: The same budgets for AQ-SGD.
_CACHING = tuple(_MOST_STAGES)[len(_BUDGETS) :]


def apply_to(config: Config) -> bool:
    """Return whether a run is of the kind for which the budgets were measured."""
    return KINDS[config.model.kind] == CAUSAL and config.lora.rank is not None


def suffices(pair: Pair, stages: int) -> bool:
    """Return False if ``pair`` is a budget for fewer stages."""
    return stages <= _MOST_STAGES.get(pair, math.inf)


def pairs_for(stages: int, caches: bool = False) -> list[Pair]:
    """Return the pairs of schemes that suffice for a pipeline. The last has the fewest bits."""
    return [pair for pair in (_CACHING if caches else PAIRS) if suffices(pair, stages)]


def bits_of(spec: str) -> float | None:
    """Return the budget of a scheme's first visits or else of its first codec, or None."""
    match = re.search(r"first=entropy:([0-9.]+).*weighted", spec)
    match = match or re.search(r"(?:entropy|tokenwise):(?:bits=)?([0-9.]+)", spec)
    return float(match[1]) if match else None


def _in_words(spec: str) -> str:
    """Name a default budget by its bits, since its spec is long. Other specs stay as they are."""
    bits = bits_of(spec)
    if bits is None or not any(spec in pair for pair in _MOST_STAGES):
        return spec
    if spec not in dict(_CACHING):
        return f"{bits:g} bits"
    second, later = (bits - saved for saved in _SAVED)
    return f"{bits:g} bits, then {second:g} and {later:g} (AQ-SGD)"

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
_SAVED_BITS = (1.2, 1.8)


def _build_budget_schemes(forward: float, backward: float, caches: bool) -> Pair:
    scheme = f"predicted(entropy:{forward}"
    if caches:
        second, later = (f"entropy:{forward - saved:g}" for saved in _SAVED_BITS)
        scheme = f"delta({later},first=entropy:{forward},second={second}"
    return f"{scheme},by=token,weighted)", f"tokenwise:{backward}"


_MAX_STAGES = {
    _build_budget_schemes(forward, backward, caches): stages
    for caches in (False, True)
    for forward, backward, stages in _BUDGETS
}
PAIRS = tuple(_MAX_STAGES)[: len(_BUDGETS)]
#: The same budgets for AQ-SGD.
CACHING_PAIRS = tuple(_MAX_STAGES)[len(_BUDGETS) :]


def can_use_bit_budgets(config: Config) -> bool:
    """Return whether a run is of the kind for which the budgets were measured."""
    return KINDS[config.model.kind] == CAUSAL and config.lora.rank is not None


def has_enough_bits(pair: Pair, stages: int) -> bool:
    """Return whether ``pair`` has enough bits for so many stages. Only a budget may not."""
    return stages <= _MAX_STAGES.get(pair, math.inf)


def schemes_with_enough_bits(stages: int, caches: bool = False) -> list[Pair]:
    """Return the pairs of schemes that suffice for a pipeline. The last has the fewest bits."""
    return [pair for pair in (CACHING_PAIRS if caches else PAIRS) if has_enough_bits(pair, stages)]


def parse_bit_budget(spec: str) -> float | None:
    """Return the budget of a scheme's first visits or else of its first codec, or None."""
    match = re.search(r"first=entropy:([0-9.]+).*weighted", spec)
    match = match or re.search(r"(?:entropy|tokenwise):(?:bits=)?([0-9.]+)", spec)
    return float(match[1]) if match else None


def abbreviate_budget_spec(spec: str) -> str:
    """Name a default budget by its bits, since its spec is long. Other specs stay as they are."""
    bits = parse_bit_budget(spec)
    if bits is None or not any(spec in pair for pair in _MAX_STAGES):
        return spec
    if spec not in dict(CACHING_PAIRS):
        return f"{bits:g} bits"
    second, later = (bits - saved for saved in _SAVED_BITS)
    return f"{bits:g} bits, then {second:g} and {later:g} (AQ-SGD)"

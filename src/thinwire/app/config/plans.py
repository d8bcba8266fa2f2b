"""Plans as settings spell them: one for all edges, and exceptions as ``0: off; 2: int8 / int4``."""

from __future__ import annotations

from collections.abc import Mapping

import thinwire as tw
from thinwire.app.config.config import BY_FORWARD, ConfigError, PlanConfig
from thinwire.utils.console.errors import blame

OFF = "off"


def build_plan(plan: PlanConfig) -> tw.Plan:
    """The schemes of every edge; raises ConfigError."""
    backward = PlanConfig.backward if plan.backward == BY_FORWARD else plan.backward
    with blame("--forward, --backward, --plan.edges, --plan.tied", tw.SpecError):
        return tw.Plan(plan.forward, backward, read_edges(plan.edges or ""), plan.tied)


def read_edges(text: str) -> dict[int, tuple[str, str]]:
    """(forward, backward) by edge; raises ConfigError."""
    plans: dict[int, tuple[str, str]] = {}
    for part in filter(None, (piece.strip() for piece in text.split(";"))):
        number, colon, pair = part.partition(":")
        forward, slash, backward = (word.strip() for word in pair.partition(" / "))
        if not number.strip().isdecimal() or not colon or not (slash or forward == OFF):
            raise ConfigError(
                f"--plan.edges: '{part}' is not an edge; write 0: off; 1: int8 / int4"
            )
        plans[int(number)] = (forward, backward or OFF)
    return plans


def write_edges(edges: Mapping[int, tuple[str, str]]) -> str | None:
    """Format edges for ``read_edges``; return None if there are none."""
    texts = [
        f"{edge}: {OFF if forward == OFF else f'{forward} / {backward}'}"
        for edge, (forward, backward) in sorted(edges.items())
    ]
    return "; ".join(texts) or None


def forward_text(plan: PlanConfig) -> str:
    """Return the value of ``--forward`` that stands for a plan."""
    return f"merge:{plan.merge}+{plan.forward}" if plan.merge else plan.forward

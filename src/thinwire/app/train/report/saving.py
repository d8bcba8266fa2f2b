"""The saving of a run, which is that of its training steps, on the terminal and on the page."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

#: The beginnings of the kinds of traffic that steps send. The last one is a script's own.
_STEP_KINDS = (
    *("activations", "gradients", "between replicas"),
    *("tied", "tensor", "torch.distributed"),
)


def is_step_traffic(row: Mapping[str, Any]) -> bool:
    """Return whether a row of a run's traffic is of its steps, unlike validation or files."""
    return bool(row["kind"].startswith(_STEP_KINDS))


def sum_step_traffic(traffic: Mapping[str, Any]) -> dict[str, int]:
    """Return the ``sent_bytes`` and the ``uncompressed_bytes`` of a run's training steps."""
    rows = [*filter(is_step_traffic, traffic["kinds"])]
    return {name: sum(row[name] for row in rows) for name in ("sent_bytes", "uncompressed_bytes")}

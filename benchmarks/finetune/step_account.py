"""Divides the milliseconds of a step on two machines among their uses, from the run's trace."""

from __future__ import annotations

import json
import statistics
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

Span = Mapping[str, Any]
#: The milliseconds of each stage, by their use.
Account = dict[str, list[float]]


def account_for_steps(
    run: Path, preempted_ms: Sequence[Mapping[int, float]], padding: float
) -> Account:
    """Return the mean account of the traced steps.

    Args:
        run: The run folder.
        preempted_ms: For each stage and step, how long it was ready while another thread had its
            core. Only these steps count.
        padding: The share of the computed positions that are padding.
    """
    events = json.loads((run / "trace.json").read_text())["traceEvents"]
    spans = [event for event in events if event["ph"] == "X"]
    accounts = []
    for step in preempted_ms[0]:
        of_step = [span for span in spans if span["args"]["step"] == step]
        stages = [[span for span in of_step if span["pid"] == pid] for pid in (1, 2)]
        accounts.append(_account_for_step(stages, [x[step] for x in preempted_ms], padding))
    return combine_accounts(accounts, statistics.fmean)


def combine_accounts(accounts: Sequence[Account], average: Any) -> Account:
    """Return the ``average`` of each entry."""
    return {
        use: [round(average(x)) for x in zip(*(x[use] for x in accounts), strict=True)]
        for use in accounts[0]
    }


def _account_for_step(
    stages: Sequence[Sequence[Span]], preempted_ms: Sequence[float], padding: float
) -> Account:
    # The pipeline is full from the first message's arrival to the last stage's last pass.
    full_from = min(x["ts"] + x["dur"] for x in _select(stages[1], "receive"))
    full_to = max(x["ts"] + x["dur"] for x in _select(stages[1], "send"))
    account: Account = {}
    work = [_add_ms(_select(spans, "step")) - _add_ms(_select(spans, "wait")) for spans in stages]
    for spans, busy, preempted in zip(stages, work, preempted_ms, strict=True):
        waits = _select(spans, "wait")
        receives = _select(spans, "receive")
        coding = _add_ms(receives) + _add_ms(_select(spans, "send"))
        coding -= sum(_add_ms(waits, x["ts"], x["ts"] + x["dur"]) for x in receives)
        optimizer = _add_ms(_select(spans, "optimizer"))
        passes = busy - coding - optimizer - preempted
        midway = _add_ms(waits, full_from, full_to)
        unequal = min(midway, max(work) - busy)
        uses = {
            "computing": passes * (1 - padding),
            "padding": passes * padding,
            "coding": coding,
            "optimizer": optimizer,
            "other threads and processes": preempted,
            "filling and draining": _add_ms(waits) - midway,
            "unequal stages": unequal,
            "long chats on their way": midway - unequal,
        }
        for use, milliseconds in uses.items():
            account.setdefault(use, []).append(milliseconds)
    return account


def _select(spans: Sequence[Span], kind: str) -> list[Span]:
    return [span for span in spans if span["name"].startswith(kind)]


def _add_ms(spans: Sequence[Span], begin: float = 0.0, end: float = float("inf")) -> float:
    """Return the milliseconds of some spans that lie between two times of the trace."""
    overlaps = (min(x["ts"] + x["dur"], end) - max(x["ts"], begin) for x in spans)
    return sum(max(0.0, overlap) for overlap in overlaps) / 1e3

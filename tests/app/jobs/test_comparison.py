"""What a compressed run is said to be, beside fp32 and bf16."""

from __future__ import annotations

import io
from typing import Any

import pytest
from rich.console import Console

from thinwire.app.jobs import compare


def summary(step_ms: float, train_s: float, val_loss: float, forward: str) -> dict[str, Any]:
    return {
        "step_ms_median": step_ms,
        "train_s": train_s,
        "val_loss": val_loss,
        "val_loss_codec": val_loss,
        "steps": 648,
        "traffic": {
            "sent_bytes": round(2e6 * train_s),
            "kinds": [
                {"kind": "gradients", "sent_bytes": round(1e6 * train_s)},
                {"kind": "validation", "sent_bytes": 10**6},
            ],
        },
        "config": {"plan": {"forward": forward, "backward": forward}},
    }


def test_the_comparison_gives_speed_ups_and_loss_differences() -> None:
    runs = {
        "compressed": summary(10, 5, 2.001, "int4"),
        "fp32": summary(40, 15, 2.0, "raw"),
        "bf16": summary(20, 10, 2.0, "bf16"),
    }
    found = compare.compare_summaries(runs)
    assert found["against_fp32"]["speedup_step"] == 4
    assert found["against_bf16"]["speedup_run"] == 2
    assert found["against_fp32"]["val_loss_difference"] == pytest.approx(0.001)
    assert found["against_fp32"]["traffic_ratio"] == 3
    assert compare.format_comparison(runs) == (
        "The same 648 steps: 5.0 s instead of 15.0 s uncompressed and 10.0 s in bf16; "
        "validation loss 2.0010 instead of 2.0000."
    )
    stream = io.StringIO()
    Console(file=stream, width=80).print(compare.build_table(runs))
    assert "3.00x" in stream.getvalue()

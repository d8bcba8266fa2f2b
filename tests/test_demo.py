"""``make demo`` ends with its comparison, with the hub and without it."""

import os
import re
import subprocess
import sys

import pytest

from scripts import demo
from tests.blocks import ROOT


def make_summary(steps, milliseconds, **sent):
    kinds = [{"kind": kind, "sent_bytes": nbytes} for kind, nbytes in sent.items()]
    config = {"link": {"rate": "1mbit"}, "model": {"dtype": "float32"}}
    traffic = {"kinds": kinds}
    return {"steps": steps, "step_ms_median": milliseconds, "traffic": traffic, "config": config}


def test_the_comparison_counts_the_bytes_of_steps_without_validation():
    compressed = make_summary(10, 2000, activations=300_000, gradients=200_000, validation=10**6)
    uncompressed = make_summary(2, 7000, activations=800_000, gradients=800_000)
    _, plain, ours = demo.format_comparison(compressed, uncompressed).splitlines()
    assert " ".join(plain.split()) == "uncompressed (fp32) 800 kB 7.0 s"
    assert " ".join(ours.split()) == "AQ-SGD 50 kB 2.0 s 16.0x fewer bytes, 3.5x as fast"


@pytest.mark.long
def test_without_the_hub_the_built_in_model_is_trained_with_aq_sgd(tmp_path):
    variables = {"HF_HUB_OFFLINE": "1", "HF_HOME": str(tmp_path), "PYTHONPATH": str(ROOT)}
    shown = subprocess.run(
        [sys.executable, "-m", "scripts.demo", "--train.epochs=2"],
        cwd=tmp_path,
        env=os.environ | variables,
        capture_output=True,
        text=True,
        check=True,
        timeout=200,
    ).stdout
    assert shown.startswith("The demo can't fetch its model")
    assert "(AQ-SGD), gradients in 4 bits" in shown
    # Float32 has 32 bits each way, and these codecs have at most 8 and 4, with their scales.
    assert float(re.search(r"([\d.]+)x fewer bytes, [\d.]+x as fast\n$", shown)[1]) > 5

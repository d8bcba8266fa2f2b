"""``make demo`` ends with its comparison, with the hub and without it."""

import os
import re
import subprocess
import sys

import pytest

from scripts import demo
from tests.blocks import ROOT


def make_record(**sent):
    return {"traffic": {"kinds": [{"kind": kind, "sent_bytes": x} for kind, x in sent.items()]}}


def make_summary(steps, milliseconds, kl, **sent):
    plan = {"forward": "delta(entropy:1.4,by=token,weighted)"}
    return make_record(**sent) | {
        "steps": steps,
        "step_ms_median": milliseconds,
        "link_divergence": kl and {"kl": kl},
        "config": {"link": {"rate": "1mbit"}, "plan": plan},
    }


def test_the_comparison_counts_the_bytes_of_steps_without_validation():
    ours = make_summary(10, 2000, 0.002, activations=300_000, gradients=200_000, validation=10**6)
    bf16 = make_summary(2, 7000, None, activations=400_000, gradients=400_000)
    _, *rows = demo.format_comparison(ours, {"bf16": bf16}).splitlines()
    assert [" ".join(row.split()) for row in rows] == [
        "bf16 400 kB 7.0 s not measured",
        "weighted AQ-SGD 50 kB 2.0 s 0.002",
    ]


def test_each_epoch_has_the_bytes_of_its_own_steps():
    records = [
        {"step": 2, "epoch": 1} | make_record(activations=150_000),
        {"step": 4, "epoch": 1} | make_record(activations=240_000),
        {"step": 4, "epoch": 1, "val_loss_codec": 1.0},
        {"step": 8, "epoch": 2} | make_record(activations=400_000, validation=10**6),
    ]
    assert demo.format_epochs(records).endswith(": 60 kB, 40 kB")


def test_help_starts_no_run(capsys):
    demo.main(["--help"])
    assert "make demo ARGS=" in capsys.readouterr().out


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
    bf16 = 1000 * float(re.search(r"^bf16 +(\S+) MB", shown, re.M)[1])
    ours = float(re.search(r"^AQ-SGD +(\S+) kB", shown, re.M)[1])
    assert bf16 > 2.5 * ours  # These codecs have at most 8 and 4 bits, with their scales.
    first, second = map(float, re.search(r"after the first: (\S+) kB, (\S+) kB\n$", shown).groups())
    assert second < 0.7 * first  # The changes have 2 bits instead of 8.

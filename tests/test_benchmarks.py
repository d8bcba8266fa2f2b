"""The scripts keep up with the product, and what they measure with is right."""

import argparse
import json
import re
import subprocess
from pathlib import Path
from unittest import mock

import pytest

import thinwire as tw
from benchmarks.data_parallel import adaptive_compression, replicated_pipeline
from benchmarks.finetune.step_account import account_for_steps
from benchmarks.quality import measure
from benchmarks.quality.cases import Case
from tests.app.train_line import read_arguments
from tests.blocks import ROOT
from tests.forks import Fork
from thinwire.app.config import by_name
from thinwire.app.planning.resolve import consistency, spec_checks
from thinwire.app.tools.bench.pipeline import shaped

SCRIPTS = sorted((ROOT / "benchmarks").rglob("*.py"))


def test_every_benchmark_that_a_page_or_a_script_names_is_there() -> None:
    pages = [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("benchmarks/**/*.md")]
    text = "\n".join(path.read_text(encoding="utf-8") for path in [*pages, *SCRIPTS])
    modules = set(re.findall(r"\bbenchmarks(?:\.\w+)+", text))
    paths = [ROOT / module.replace(".", "/") for module in sorted(modules)]
    assert len(paths) > 40
    assert [
        path for path in paths if not path.is_dir() and not path.with_suffix(".py").exists()
    ] == []


def train_small_case() -> None:
    settings = {
        "link.transport": "memory",
        "link.rate": "none",
        "threads": 1,
        "pipeline.stages": 2,
        "plan.forward": "delta(int4)",
        "model.layers": 2,
        "model.dim": 16,
        "model.heads": 2,
        "model.context": 16,
        "train.quick": True,
        "train.epochs": 3,
    }
    found = measure._train(by_name.build(settings))
    assert found["links"][0]["kinds"].keys() == {"first", "change"}, found["links"]
    assert 0 < found["val_loss"] < 6, found
    assert len(found["epoch_val_loss_codec"]) == 2, found


@pytest.mark.long
def test_a_quality_run_reports_losses_and_traffic(tmp_path: Path) -> None:
    with Fork(train_small_case, tmp_path) as process:
        _, errors = process.communicate(timeout=100)
    assert process.returncode == 0, errors


def test_a_quality_run_that_diverges_reports_the_reason() -> None:
    error = tw.NonFiniteError("the loss is not finite")
    with mock.patch.object(measure, "_train", side_effect=error):
        found = measure.measure(Case())
    assert "the loss is not finite" in found["failed"]


@pytest.mark.parametrize("plan", replicated_pipeline.PLANS)
def test_the_product_takes_each_plan_of_replicas(plan: str) -> None:
    words = [*replicated_pipeline.COMMON.split(), *replicated_pipeline.PLANS[plan].split()]
    hosts = 1 if plan == replicated_pipeline.ALONE else replicated_pipeline.HOSTS
    config = consistency.complete_config(read_arguments(words), hosts)
    spec_checks.check_plan(config)
    assert config.nproc == hosts


@pytest.mark.long
def test_real_gradients_take_fewer_bytes_and_sidco_keeps_the_share_that_was_asked_for() -> None:
    before, after = adaptive_compression.last_gradients(*adaptive_compression.small_gpt(), steps=3)
    assert all(row["bytes"] < 0.9 for row in adaptive_compression.widths(before, after))
    for row in adaptive_compression.shares(after):
        assert 0.8 < row["least"] <= row["most"] < 1.2


def test_the_time_to_a_loss_lies_between_two_epochs() -> None:
    run = {"epoch_s": [10.0, 20.0, 30.0], "epoch_val_loss": [3.0, 2.0, 1.5]}
    assert replicated_pipeline.seconds_to(2.5, run) == 15
    assert replicated_pipeline.seconds_to(1.5, run) == 30
    assert replicated_pipeline.seconds_to(3.5, run) == 10


@pytest.mark.long
def test_the_smallest_cards_hold_half_of_the_weights(tmp_path: Path) -> None:
    transformers = pytest.importorskip("transformers")
    from benchmarks.memory import models_on_two_cards as table

    model = table.dense(transformers.LlamaConfig, 14, 8192, 28672, 64, vocab_size=512)
    with mock.patch.dict(table.OLDER, wide=model):
        row = table.describe_model("wide", ["int8", "bfloat16"], 64, tmp_path)
    # Half of the 12.0 billion weights take 6 GB in int8, and 12 GB in bfloat16.
    assert row == ["wide", "8 GB", "16 GB", "yes", "yes", "yes"]


@pytest.mark.long
def test_the_time_to_load_is_scaled_to_half_of_the_quantized_weights() -> None:
    pytest.importorskip("transformers")
    from benchmarks.finetune.card_counts import load_time

    with mock.patch.object(load_time, "time_encoding", return_value=2e-9):
        (row,) = load_time.measure_rows("qwen3", argparse.Namespace(dtypes=["int6"]))
    # Qwen3-8B has 6.95 billion weights outside its embedding and its head.
    assert row["one_thread"] == {"threads": 1, "ns_a_weight": 2, "seconds": 6.9}


@pytest.mark.long
def test_shaped_hosts_reach_each_other_at_their_rate_and_leave_nothing() -> None:
    if problem := shaped.why_not():
        pytest.skip(f"no shaped network on this machine: {problem}")
    with shaped.shaped_hosts(3, 20e6, "5kb") as hosts:
        assert 10e6 < shaped.plain_rate(hosts[0], hosts[2]) < 20e6
    left = subprocess.run(["ip", "netns", "list"], capture_output=True, text=True, check=True)
    assert not any(host.namespace in left.stdout for host in hosts)


def test_the_account_of_a_step_gives_each_millisecond_one_use(tmp_path: Path) -> None:
    spans = {
        1: [("step 1", 0, 100), ("send", 10, 2), ("receive", 40, 33), ("wait", 40, 30)],
        2: [("step 1", 0, 100), ("receive", 0, 20), ("wait", 0, 19), ("send", 88, 2)],
    }
    spans[1] += [("optimizer", 97, 3)]
    spans[2] += [("wait", 93, 4), ("optimizer", 97, 3)]
    events = [
        {"ph": "X", "pid": pid, "name": name, "ts": 1e3 * at, "dur": 1e3 * ms, "args": {"step": 1}}
        for pid, of_rank in spans.items()
        for name, at, ms in of_rank
    ]
    (tmp_path / "trace.json").write_text(json.dumps({"traceEvents": events}))
    assert account_for_steps(tmp_path, [{1: 2.0}, {1: 1.0}], padding=0.1) == {
        "computing": [54, 63],
        "padding": [6, 7],
        "coding": [5, 3],
        "optimizer": [3, 3],
        "other threads and processes": [2, 1],
        "filling and draining": [0, 23],
        "unequal stages": [7, 0],
        "long chats on their way": [23, 0],
    }

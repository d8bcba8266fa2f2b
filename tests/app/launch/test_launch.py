"""Whole runs: processes, run folders, failures."""

from __future__ import annotations

import contextlib
import json
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.app import pooled_runs as runs
from tests.app.train_line import read_arguments
from tests.distributed.pool import Pool
from tests.forks import Fork, done, has_ended, thinwire
from tests.images import idx_in
from thinwire.app.config.config import ConfigError
from thinwire.app.jobs import inspect as inspection
from thinwire.app.launch import launcher
from thinwire.app.launch.job import Job
from thinwire.app.train.report.details import describe_details

TILE = "predicted(tile,by=token+previous)"
TINY = ["--quick", "--steps", "4", "--threads", "1", "--model.dim", "32", "--model.context", "32"]
SUMMARY_KEYS = {
    "val_loss",
    "val_loss_codec",
    "train_loss",
    "tokens_per_s",
    "step_ms_median",
    "train_s",
    "steps",
    "epochs",
    "tokens",
    "links",
    "control",
    "bound",
    "cpu",
    "data",
    "parameters",
    "seed",
    "threads",
    "versions",
    "config",
    "checkpoints",
}
LINK_KEYS = {
    "edge",
    "direction",
    "codec",
    "messages",
    "rested",
    "payload_bytes",
    "header_bytes",
    "raw_bytes",
    "values",
    "kinds",
    "bits_per_value",
    "steady_bits_per_value",
}


def run(*arguments: str, cwd: Path, code: int = 0) -> subprocess.CompletedProcess[str]:
    return done("train", *arguments, cwd=cwd, code=code)


def summary_of(folder: Path) -> dict[str, Any]:
    found: dict[str, Any] = json.loads((folder / "summary.json").read_text())
    return found


Run = tuple[Path, subprocess.CompletedProcess[str]]


@pytest.fixture(scope="module")
def plain(tmp_path_factory: pytest.TempPathFactory) -> Run:
    """The folder of a tiny run in two processes, and how its command ended."""
    folder = tmp_path_factory.mktemp("plain")
    return folder / "run", run(*TINY, "--out", "run", cwd=folder)


@pytest.fixture(scope="module")
def in_memory(tmp_path_factory: pytest.TempPathFactory) -> Run:
    """The same run in one process, which prints JSON."""
    folder = tmp_path_factory.mktemp("memory")
    words = ("--link.transport", "memory", "--json", "--out", "run")
    return folder / "run", run(*TINY, *words, cwd=folder)


def trained(pool: Pool, folder: Path, *words: str, ranks: int = 1) -> tuple[dict[str, Any], str]:
    """The summary of a tiny run in the pool's processes, which need no start, and what it shows."""
    memory = () if ranks > 1 else ("--link.transport", "memory")
    options = [*TINY, "--link.rate", "none", *memory, *words]
    found = pool.run(runs.run, options, str(folder), world_size=ranks)
    assert {one.how for one in found} == {"complete"}, found[0]
    return summary_of(folder), found[0].shown


def test_a_run_leaves_its_settings_metrics_and_summary(plain: Run) -> None:
    folder, result = plain
    assert sorted(p.name for p in folder.glob("[!.]*")) == [
        "config.toml",
        "details.log",
        "metrics.jsonl",
        "rank-0",
        "rank-1",
        "report.html",
        "run.json",
        "summary.json",
        "times.jsonl",
    ]
    summary = summary_of(folder)
    assert summary.keys() >= SUMMARY_KEYS
    assert {(link["edge"], link["direction"]) for link in summary["links"]} == {
        (0, "forward"),
        (0, "backward"),
    }
    for link in summary["links"]:
        assert link.keys() >= LINK_KEYS
        assert link["messages"] == 4 * 8
        assert 0 < link["payload_bytes"] < link["raw_bytes"] / 3
    records = [json.loads(x) for x in (folder / "metrics.jsonl").open()]
    saved = records.pop()
    assert saved["step"] == 4
    assert saved["checkpoint"] == {n: summary["checkpoints"][n] for n in ("bytes", "seconds")}
    assert summary["checkpoints"]["count"] == 1
    assert [r["step"] for r in records] == [1, 2, 3, 4]
    assert {"loss", "grad_norm", "lr", "tokens_per_s", "timers_ms"} <= records[0].keys()
    assert records[-1]["links"]
    details = (folder / "details.log").read_text()
    assert summary["bound"]["brief"] in details
    assert records[-1]["traffic"]["sent_bytes"] <= summary["traffic"]["sent_bytes"]
    assert len(summary["cpu"]) == 2
    for cpu in summary["cpu"]:
        assert 0 < cpu["codec_ms"] < cpu["step_ms"]
        assert cpu["codec_share"] == pytest.approx(cpu["codec_ms"] / cpu["step_ms"])
    assert "validation loss" in result.stdout
    assert f"forward {TILE}, since 0.25 epochs are planned\n" in details


@pytest.mark.long
def test_a_written_config_repeats_the_run_exactly(in_memory: Run, tmp_path: Path) -> None:
    run(str(in_memory[0] / "config.toml"), "--out", "again", cwd=tmp_path)
    one, two = summary_of(in_memory[0]), summary_of(tmp_path / "again")
    assert one["val_loss"] == two["val_loss"]
    assert one["links"] == two["links"]


@pytest.mark.long
def test_memory_and_gloo_give_the_same_losses_and_bytes(in_memory: Run, plain: Run) -> None:
    memory, gloo = summary_of(in_memory[0]), summary_of(plain[0])
    for name in ("train_loss", "val_loss", "val_loss_codec"):
        assert memory[name] == gloo[name]
    for one, two in zip(memory["links"], gloo["links"], strict=True):
        apart = {"sent_bytes", "evaluation_sent_bytes"}  # gloo's own are among them
        assert {k: one[k] for k in one.keys() - apart} == {k: two[k] for k in two.keys() - apart}
        assert one["sent_bytes"] < two["sent_bytes"]


@pytest.mark.long
def test_torchs_own_operations_give_the_loss_of_raw_with_short_batches_too(
    pool: Pool, tmp_path: Path
) -> None:
    # 256 samples in batches of 20 leave 16, and 64 leave 4, for 8 micro-batches of up to 3
    short = ("--steps", "14", "--train.batch", "20")
    own = ("--forward", "off", "--backward", "off")
    off, _ = trained(pool, tmp_path / "off", *short, *own, ranks=2)
    exact, _ = trained(pool, tmp_path / "raw", *short, "--forward", "raw", "--backward", "raw")
    assert off["val_loss"] == pytest.approx(exact["val_loss"], abs=1e-5)
    assert off["tokens"] == exact["tokens"]


@pytest.mark.long
def test_json_is_the_only_thing_on_stdout(in_memory: Run) -> None:
    folder, result = in_memory
    assert json.loads(result.stdout) == summary_of(folder)
    assert "validation loss" in result.stderr


@pytest.mark.long
def test_a_run_goes_on_where_nobody_reads_its_stdout_any_more(tmp_path: Path) -> None:
    words = ("--link.transport", "memory", "--json", "--out", "run")
    with thinwire("train", *TINY, *words, cwd=tmp_path, unread=True) as process:
        _, errors = process.communicate(timeout=100)
    assert process.returncode == 0
    assert errors.splitlines()[-1] == "thinwire: stdout is closed; the run goes on, see its folder"
    assert summary_of(tmp_path / "run")["steps"] == 4


@pytest.mark.long
def test_compare_makes_three_runs_and_one_comparison(tmp_path: Path) -> None:
    result = run(*TINY, "--link.transport", "memory", "--compare", "--out", "run", cwd=tmp_path)
    for name in ("compressed", "fp32", "bf16"):
        assert summary_of(tmp_path / "run" / name)["steps"] == 4
    comparison = json.loads((tmp_path / "run" / "comparison.json").read_text())
    assert comparison["against_fp32"]["traffic_ratio"] > 3
    assert comparison["against_bf16"]["traffic_ratio"] > 1.5
    assert re.search(r"The same 4 steps: .* s instead of .* s uncompressed and .* s", result.stdout)
    assert max(map(len, result.stdout.splitlines()[-8:-2])) <= 80


@pytest.mark.long
def test_four_stages_of_a_v_schedule_train_with_a_tied_head(pool: Pool, tmp_path: Path) -> None:
    exact = ("--model.tied", "true", "--forward", "raw", "--backward", "raw")
    zbv, _ = trained(pool, tmp_path / "zbv", *exact, "--pipeline.schedule", "ZBV", ranks=2)
    plain, _ = trained(pool, tmp_path / "plain", *exact)
    assert zbv["val_loss"] == pytest.approx(plain["val_loss"], abs=1e-4)


@pytest.mark.long
def test_frozen_blocks_are_neither_computed_nor_sent_again(pool: Pool, tmp_path: Path) -> None:
    # 256 samples in batches of 64: the fifth step begins the second epoch
    options = ["--steps=12", "--train.batch=64", "--train.frozen=2"]
    options += ["--forward=delta(int4,first=raw,ref=fp32)"]
    on, shown = trained(pool, tmp_path / "on", *options, ranks=2)
    off, _ = trained(pool, tmp_path / "off", *options, "--skip-frozen", "false")
    for name in ("train_loss", "val_loss", "val_loss_codec"):
        assert on[name] == off[name]
    forward, backward = on["links"]
    assert (forward["messages"], forward["rested"]) == (4 * 8, 8 * 8)
    assert forward["hit_rate"] == pytest.approx(2 / 3)
    assert forward["kinds"].keys() == {"first"}
    assert (backward["messages"], backward["payload_bytes"], backward["header_bytes"]) == (0, 0, 0)
    assert (off["links"][0]["messages"], off["links"][0]["rested"]) == (12 * 8, 0)
    assert "2 of 4 blocks frozen" in shown
    assert "Of 96 messages forward 64 were neither computed nor sent" in "".join(
        describe_details(on)
    )


@pytest.mark.long
@pytest.mark.parametrize("options", [(), ("--model.tied", "true"), ("--pipeline.schedule", "ZBV")])
def test_the_head_alone_can_be_trained(
    pool: Pool, tmp_path: Path, options: tuple[str, ...]
) -> None:
    trained(pool, tmp_path / "run", "--train.frozen", "4", *options)
    records = [json.loads(x) for x in (tmp_path / "run" / "metrics.jsonl").open()]
    assert min(r["grad_norm"] for r in records if "grad_norm" in r) > 0


@pytest.mark.long
def test_dropout_in_frozen_blocks_keeps_them_running_and_is_said(tmp_path: Path) -> None:
    options = (*TINY, "--steps", "6", "--train.batch", "64", "--train.frozen", "2")
    options += ("--forward", "delta(int4)", "--link.transport", "memory", "--link.rate", "none")
    result = run(*options, "--model.dropout", "0.1", "--out", "run", cwd=tmp_path)
    assert summary_of(tmp_path / "run")["links"][0]["rested"] == 0
    assert "stage 0 is frozen, but its forward draws random numbers" in result.stderr


@pytest.mark.long
def test_a_network_on_images_trains_in_processes_and_tells_its_accuracy(tmp_path: Path) -> None:
    words = ["--model.kind=resnet8", "--data.path", idx_in(tmp_path), "--train.batch=16"]
    words += ["--pipeline.cuts=layer2", "--threads=1", "--steps=3", "--json"]
    result = run(*words, "--out", "run", cwd=tmp_path)
    summary = json.loads(result.stdout)
    assert summary == summary_of(tmp_path / "run")
    numbers = {"images", "images_per_s", "val_accuracy", "test_loss_codec", "test_accuracy_codec"}
    assert summary.keys() >= SUMMARY_KEYS - {"tokens", "tokens_per_s"} | numbers
    assert [link["values"] for link in summary["links"]] == [48 * 32 * 4 * 4] * 2
    shown = inspection.build_run_document(tmp_path / "run")
    assert (shown["step"], shown["complete"], shown["stages"]) == (3, True, 2)
    Path(words[2], "train-labels-idx1-ubyte").unlink()
    with pytest.raises(ConfigError, match="train-images-idx3-ubyte, but no labels beside it"):
        launcher.launch(Job("train", read_arguments([*words, "--out", str(tmp_path / "other")])))
    assert not (tmp_path / "other").exists()


@pytest.mark.long
def test_torchrun_launches_the_same_run(plain: Run, tmp_path: Path) -> None:
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone"]
    subprocess.run(
        [*torchrun, "--nproc-per-node", "2", "-m", "thinwire", "train", *TINY, "--out", "run"],
        cwd=tmp_path,
        capture_output=True,
        timeout=100,
        check=True,
    )
    assert summary_of(tmp_path / "run")["val_loss"] == summary_of(plain[0])["val_loss"]


@pytest.mark.long
def test_a_loss_that_is_not_finite_ends_the_run_with_one_line(tmp_path: Path) -> None:
    result = run(*TINY, "--train.lr", "1e30", "--train.clip", "0", cwd=tmp_path, code=1)
    last = result.stderr.strip().splitlines()[-1]
    assert last.startswith("thinwire: error: rank ")
    assert "stage" in last
    assert "Traceback" not in result.stderr


LONG = ("--steps", "100000", "--model.dim", "32")


@contextlib.contextmanager
def long_run(cwd: Path, *options: str) -> Iterator[Fork]:
    """A run that has done some steps and would go on for long; here it ends with the test."""
    words = options if "--resume" in options else (*(options or LONG), "--out", "run")
    with thinwire("train", *words, cwd=cwd) as process:
        deadline = time.monotonic() + 90
        metrics = cwd / "run" / "metrics.jsonl"
        while not (metrics.exists() and metrics.stat().st_size):
            assert process.poll() is None, process.communicate()
            assert time.monotonic() < deadline
            time.sleep(0.05)
        yield process


def workers_of(parent: int) -> list[int]:
    """The process ids of the children of ``parent``, in the order of their start."""
    children = Path(f"/proc/{parent}/task/{parent}/children")
    if not children.exists():
        pytest.skip("no /proc/PID/task/TID/children on this system")
    return [int(pid) for pid in children.read_text().split()]


def wait_until_gone(pids: list[int], seconds: float) -> None:
    deadline = time.monotonic() + seconds
    while not all(has_ended(pid) for pid in pids):
        assert time.monotonic() < deadline, "workers are left over"
        time.sleep(0.1)


@pytest.mark.long_except("plan0")
@pytest.mark.parametrize("plan", [(), ("--forward=off", "--backward=off")])
def test_a_killed_worker_ends_the_run_and_is_named(plan, tmp_path: Path) -> None:
    with long_run(tmp_path, *LONG, *plan) as process:
        workers = workers_of(process.pid)
        os.kill(workers[1], signal.SIGKILL)
        _, errors = process.communicate(timeout=30)
        assert process.returncode == 1
        assert errors.strip().splitlines()[-1] == (
            "thinwire: error: rank 1 was ended by SIGKILL, whose usual cause is a lack of RAM; "
            "for a bug report, attach run/details.log"
        )
        wait_until_gone(workers, 1)


@pytest.mark.long_except("1- by SIGHUP")
@pytest.mark.parametrize(("number", "by"), [(signal.SIGINT, ""), (signal.SIGHUP, " by SIGHUP")])
def test_what_a_terminal_sends_stops_a_run_that_can_be_resumed_and_ends_all_workers(
    number: int, by: str, tmp_path: Path
) -> None:
    with long_run(tmp_path) as process:
        workers = workers_of(process.pid)
        for pid in (*workers, process.pid):  # the workers are in its group
            os.kill(pid, number)
        _, errors = process.communicate(timeout=30)
        assert process.returncode == 128 + number
        last = errors.splitlines()[-1]
        assert last.startswith(f"thinwire: stopped{by} at step ")
        assert last.endswith(" of 100000; go on with: thinwire train --resume run")
        assert "Traceback" not in errors
        wait_until_gone(workers, 1)


@pytest.mark.long
def test_a_run_that_goes_on_is_not_resumed_a_second_time(tmp_path: Path) -> None:
    with long_run(tmp_path) as process:
        result = run("--resume", "run", cwd=tmp_path, code=2)
        (line,) = result.stderr.splitlines()
        assert line.startswith("thinwire: error: rank 0: ")
        assert line.endswith(" is in use by a run in progress; wait until it ends, or stop it")
        assert process.poll() is None
        assert inspection.build_run_document(tmp_path / "run")["running"]
        process.kill()
        process.communicate(timeout=30)
        time.sleep(1)
        assert not inspection.build_run_document(tmp_path / "run")["running"]
        (tmp_path / "run" / "metrics.jsonl").unlink()
    with long_run(tmp_path, "--resume", "run"):
        pass


@pytest.mark.long
def test_workers_do_not_outlive_a_killed_starter(tmp_path: Path) -> None:
    with long_run(tmp_path) as process:
        workers = workers_of(process.pid)
        process.kill()
        process.communicate(timeout=30)
        wait_until_gone(workers, 10)

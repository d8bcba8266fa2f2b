"""``thinwire bench pipeline`` measures over a shaped link, and leaves nothing behind."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import time
from pathlib import Path
from typing import Any

import pytest
import torch

from tests.forks import descendants, done, has_ended, thinwire
from thinwire.app.config.config import ConfigError
from thinwire.app.tools.bench.option_values import parse_lists
from thinwire.app.tools.bench.pipeline import driver, runs, shaped
from thinwire.app.tools.bench.pipeline.driver import PipelineBenchmark
from thinwire.app.tools.bench.pipeline.pipeline_command import run
from thinwire.app.tools.bench.pipeline.plans import list_cases, resolve_traffic
from thinwire.app.tools.bench.pipeline.workload import Workload
from thinwire.utils.units import parse_latency, parse_rate

SMALL = ["--compute", "2ms,4ms", "--schedule", "GPipe", "--rounds", "1", "--microbatches", "4"]
COMMAND = ["bench", "pipeline", *SMALL, "--rate", "20mbit"]


def possible() -> bool:
    """Whether namespaces can be made here."""
    words = ["unshare", "--net", "--mount", "--pid", "--fork", "--mount-proc"]
    words += [] if os.geteuid() == 0 else ["--user", "--map-root-user"]
    try:
        return subprocess.run([*words, "true"], check=False, capture_output=True).returncode == 0
    except FileNotFoundError:
        return False


needs_namespaces = pytest.mark.skipif(not possible(), reason="no namespaces can be made here")


@needs_namespaces
@pytest.mark.timeout(300)
@pytest.mark.long
def test_rows_have_what_was_sent_taken_and_predicted(tmp_path: Path) -> None:
    plans = ["--plan", "stock bf16", "--plan", "int4 / int8", "--plan", "fsdp2 lora"]
    shown = done(*COMMAND, *plans, "--json", cwd=tmp_path, timeout=250).stdout
    document: dict[str, Any] = json.loads(shown)
    sharded, stock, ours = document["rows"]
    # A host sends its half of the bfloat16 weights twice a step, and gloo may send more.
    assert 1 <= sharded["bytes_forward"] / (2 * 24 * 12 * 128**2) < 2.5
    gain = ours["x_pipelining"] * ours["x_compression"]
    assert gain == pytest.approx(sharded["step_ms"] / ours["step_ms"])
    assert (stock["plan"], ours["plan"]) == ("stock bf16", "int4 / int8")
    assert {row["rate_mbit"] for row in document["rows"]} == {20.0}
    assert stock["bytes_forward"] == stock["bytes_backward"] == 2 * 4 * 4 * 256 * 128
    assert ours["bytes_forward"] == pytest.approx(stock["bytes_forward"] / 3.65, rel=0.05)
    # so many bytes can't cross a link of 20 Mbit/s any faster
    assert stock["step_ms"] > 8 * stock["bytes_forward"] / 20e6 * 1e3
    assert ours["step_ms"] < 0.6 * stock["step_ms"]
    for row in (stock, ours):
        assert row["predicted_ms"] == pytest.approx(row["step_ms"], rel=0.5)


@pytest.mark.long
@needs_namespaces
@pytest.mark.timeout(300)
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGKILL])
def test_nothing_is_left_when_it_is_ended(number: signal.Signals, tmp_path: Path) -> None:
    with thinwire(*COMMAND, cwd=tmp_path) as process:
        deadline = time.monotonic() + 150
        started: dict[int, str] = {}
        # The link is measured after the ranks were started, so all kinds of processes exist then.
        while not any("_plain_send" in line for line in started.values()):
            assert time.monotonic() < deadline
            assert process.poll() is None, process.communicate()
            time.sleep(0.1)
            started = descendants(process.pid)
        if number == signal.SIGINT:  # as a terminal does: to all of them
            os.killpg(process.pid, number)
        else:
            process.send_signal(number)
        _, errors = process.communicate(timeout=30)
        assert "Traceback" not in errors
        while not all(map(has_ended, started)):
            assert time.monotonic() < deadline
            time.sleep(0.1)


def test_rows_are_null_where_no_link_can_be_shaped(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    def refuse(words: object) -> int:
        raise RuntimeError("unshare: Operation not permitted")

    monkeypatch.setattr(shaped, "enclose", refuse)
    assert run([*SMALL, "--json"]) == 0
    shown = capfd.readouterr()
    assert "no link can be shaped here: unshare: Operation not permitted" in shown.err
    rows = json.loads(shown.out)["rows"]
    assert len(rows) == 8
    assert {row["step_ms"] for row in rows} == {row["predicted_ms"] for row in rows} == {None}


@pytest.mark.parametrize(
    ("words", "says"),
    [
        (["--rate", "fast"], "--rate: 'fast' is no link rate"),
        (["--rate", "none"], "--rate: 'none' can't be shaped"),
        (["--latency", "5"], "--latency: '5' is no latency"),
        (["--plan", "int4"], "--plan: 'int4' is not a known plan"),
        (["--plan", "int4 / itn8"], "unknown codec or scheme 'itn8'; did you mean"),
        (["--schedule", "1F2B"], "--schedule: unknown schedule '1F2B'"),
        (["--compute", "5ms"], "--compute: '5ms' is not two times"),
        (["--model", "nowhere"], "--model: nowhere is not a folder with a config.json"),
        (["--shape", "4x0x9"], "--shape: '4x0x9' is not a shape"),
        (["--microbatches", "1", "--schedule", "1F1B"], "--microbatches: 1F1B needs"),
        (["--stages", "1"], "--stages: one stage has no link"),
        (["--stages", "8.5"], "--stages: '8.5' is not a whole number from 1 to 32"),
        (["--stages", "16", "--schedule", "1F1B"], "--microbatches: 1F1B needs"),
        (["--stages", "16", "--replicas", "8"], "are more than 64 hosts"),
        (["--stages", "3", "--plan", "auto"], "--plan: 'auto' is for two stages"),
        (["--scale", "0"], "--scale: '0' is not a whole number"),
        (["--scale", "300"], "--scale: 300 is more than the 256 positions"),
        (["--scale", "64", "--rate", "1mbit"], "--scale: 64 leaves less than 100 kbit/s"),
        (["--paper", "--scale", "1", "--replicas", "8", "--microbatches", "1024"], "GB of memory"),
        (["--epochs", "3,"], "--epochs: '' is not a whole number"),
        (["--plot", "speed.txt"], "--plot: 'speed.txt' does not end in .png"),
        (["--plot", "nowhere/speed.png"], "--plot: can't write nowhere/speed.png"),
        (["--rats", "1mbit"], "unknown option --rats; did you mean '--rate'?"),
    ],
)
def test_a_wrong_word_is_one_line(words: list[str], says: str) -> None:
    with pytest.raises(ConfigError) as error:
        run(words)
    assert says in str(error.value)


def test_all_combinations_are_rows() -> None:
    course = PipelineBenchmark(
        [1e8, 1e9], [0.0, 0.03], ["fp32", "bf16"], ["GPipe", "1F1B"], 1, Workload()
    )
    assert len(list(driver.nothing(course))) == 16


def test_baselines_have_the_gpipe_order_and_send_nothing_of_the_embedding() -> None:
    cases = list_cases(["fp32", "bf16", "paper", "default"], None)
    assert cases == [
        ("fp32", "GPipe"),
        ("fp32", "Ahead1F1B"),
        ("bf16", "GPipe"),
        ("paper", "GPipe"),
        ("default", "Ahead1F1B"),
    ]
    tied = [case.plan for case in cases if resolve_traffic(case.plan, Workload(tied=True)).is_tied]
    assert tied == ["default"]


def test_a_run_adds_up_its_epochs_and_the_paper_begins_in_float32() -> None:
    def row(plan: str, schedule: str, *seconds: float) -> dict[str, Any]:
        epochs = [{"sequences_per_s": 32 / step} for step in seconds]
        return {"plan": plan, "schedule": schedule, "epochs": epochs}

    rows = [
        row("fp32", "GPipe", 40, 40, 40),
        row("fp32", "Ahead1F1B", 30, 30, 30),
        row("paper", "GPipe", 10, 10, 10),
        row("default", "Ahead1F1B", 9, 8, 7),
    ]
    one, ten = runs.compare_runs(rows, [1, 10])[-1]["runs"]
    assert one["x_float32_gpipe"] == one["x_paper"] == pytest.approx(40 / 9)
    assert ten["x_float32_gpipe"] == pytest.approx(400 / (9 + 8 + 8 * 7))
    assert ten["x_float32_best"] == pytest.approx(300 / (9 + 8 + 8 * 7))
    assert ten["x_paper"] == pytest.approx((40 + 9 * 10) / (9 + 8 + 8 * 7))
    assert ten["x_bf16"] is None


@pytest.mark.parametrize("scale", [4, 10, 16])
def test_distinct_tokens_shrink_with_the_scale(scale: int) -> None:
    sizes: dict[str, Any] = {"rows": 1, "positions": 1024, "microbatches": 32}
    real = Workload(**sizes).draw_tokens(0)
    work = Workload(**sizes, scale=scale)
    shrunk = work.draw_tokens(0)
    assert shrunk.shape == (32, 1024 // scale)
    assert shrunk.max() < work.shrink().vocabulary
    assert 4000 < len(real.unique()) < 7000
    assert scale * len(shrunk.unique()) == pytest.approx(len(real.unique()), rel=0.15)
    in_a_row = [sum(len(torch.unique(row)) for row in ids) for ids in (real, shrunk)]
    assert scale * in_a_row[1] == pytest.approx(in_a_row[0], rel=0.2)


@pytest.mark.long
@needs_namespaces
@pytest.mark.timeout(300)
def test_replicas_of_tied_stages_send_what_their_codecs_give(tmp_path: Path) -> None:
    words = "--stages 3 --replicas 2 --tied --scale 4 --shape 1x512x256 --microbatches 4"
    words += " --rate 400mbit --epochs 1,10 --slowdown 2 --plot speed.svg --out rows.json"
    shown = done("bench", "pipeline", *words.split(), cwd=tmp_path, timeout=250).stdout
    assert "sleep instead of computing, for an assumed 6 ms" in " ".join(shown.split())
    assert "thinwire's default" in (tmp_path / "speed.svg").read_text()
    float32, _, casts, paper, default = json.loads((tmp_path / "rows.json").read_text())["rows"]
    weights = 24 * 12 * 256**2 / 3 + 50257 * 256
    for row, bits in ((float32, (32, 32, 32)), (casts, (16, 16, 16)), (paper, (4, 8, 4))):
        later = row["epochs"][-1]
        sent = later["bits_forward"], later["bits_backward"], 8 * later["bytes_replicas"] / weights
        assert sent == pytest.approx(bits, rel=0.03)
        assert later["bytes_tied_rows"] == later["bytes_tied_gradients"] == 0
        # The kernel has passed these bytes, and so many can't cross the link any faster.
        assert later["bytes_busiest_host"] > later["bytes_forward"] + later["bytes_replicas"]
        assert later["step_ms"] > 8 * later["bytes_busiest_host"] / 400e6 * 1e3
    assert paper["epochs"][0] == float32["epochs"][0]
    first, second, later = default["epochs"]
    assert first["bits_forward"] > second["bits_forward"] > later["bits_forward"] > 1
    # A row takes about a byte for each value, and a step has 2,048 tokens.
    assert 400 * 256 < later["bytes_tied_rows"] < 2048 * 256


def test_a_comma_after_a_number_without_unit_is_a_decimal_one() -> None:
    rates = parse_lists("--rate", ["1,5gbit,100mbit"], parse_rate)
    assert rates == [1.5e9, 1e8]
    assert parse_lists("--latency", ["0,30ms"], parse_latency) == [0, 0.03]


@pytest.mark.long
@needs_namespaces
@pytest.mark.timeout(300)
def test_exchanges_stand_beside_a_hook_with_their_bytes_on_the_wire(tmp_path: Path) -> None:
    plans = [f"--plan={plan}" for plan in ("stock fp16 hook", "int4", "local(int4,every=30)")]
    words = "bench", "exchange", *plans, "--layers=2", "--rounds=1", "--out=rows.json"
    assert "x stock" in done(*words, cwd=tmp_path, timeout=250).stdout
    hook, ours, local = json.loads((tmp_path / "rows.json").read_text())["rows"]
    assert hook["bytes_sent"] == pytest.approx(2 * 2 * 512**2, rel=0.2)
    assert ours["bytes_sent"] == pytest.approx(hook["bytes_sent"] * 4.375 / 16, rel=0.2)
    assert local["bytes_sent"] == pytest.approx(ours["bytes_sent"], rel=0.2)
    assert local["step_ms"] == local["exchange_ms"] / 30
    assert ours["x_stock"] == hook["step_ms"] / ours["step_ms"]

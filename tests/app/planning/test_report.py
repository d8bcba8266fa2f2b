"""``thinwire plan`` reads measured times, and explains its choice with the right numbers."""

from __future__ import annotations

import dataclasses
import io
from types import SimpleNamespace

import pytest
from rich.console import Console

from tests.app.cli.test_plan import TIMES, WORK
from thinwire.app.config.config import ConfigError
from thinwire.app.planning.arrange import report
from thinwire.app.planning.arrange.candidates import Candidate, Layout
from thinwire.app.planning.arrange.search import EXACT, Search
from thinwire.app.planning.arrange.sites import Site, Sites
from thinwire.app.planning.measure import timing

SITES = Sites([Site(name, times=TIMES) for name in "ab"], [[0.0, 0.01], [0.01, 0.0]])
ALONE = Candidate(Layout((0,)), "1F1B", 4, (16,), (8,), step=3.6, seconds=3600)
PLAIN = Candidate(Layout((1, 0)), "1F1B", 4, (16,), (3, 8), step=2.7, seconds=2700)
CODED = dataclasses.replace(
    PLAIN,
    plan=("int4", "int8"),
    step=1.8,
    seconds=1800,
    nbytes=2.5e9,
    bytes_share=0.2,
    latency_share=0.05,
)
REPLICAS = Candidate(Layout((0, 1), 2), "1F1B", 4, (8, 8), (8,), gradients="raw", seconds=900)
RANKED = [CODED, PLAIN, ALONE]


def test_the_table_shows_the_costs_of_the_best_arrangement_first() -> None:
    output = io.StringIO()
    report.print_results(Console(file=output, width=200), SITES, RANKED, CODED, "")
    rows = [" ".join(line.split()) for line in output.getvalue().splitlines() if " ms " in line]
    assert rows[0] == "→ pipeline b, a int4 / int8 1,800 ms 30 min 2.500 20 % 5 %"
    assert len(rows) == len(RANKED)


def test_the_document_has_milliseconds_hours_and_gigabytes() -> None:
    row = report.results_to_dict(Search(WORK, SITES, EXACT), RANKED, CODED, {})["best"]
    assert (row["step_ms"], row["hours"], row["gigabytes"]) == (1800, 0.5, 2.5)
    assert row["machines"] == ["b", "a"]


def test_the_verdict_compares_with_one_machine_and_with_no_compression() -> None:
    verdict = report.format_verdict(SITES, RANKED, CODED)
    assert "2.0 times as fast as one machine" in verdict
    assert "1.5 times as fast as without compression" in verdict


def test_replicas_of_adapters_are_compared_with_the_fastest_pipeline() -> None:
    blocks = [block._replace(weights=255_000_000) for block in WORK.blocks]  # 5 MB are trained.
    work = dataclasses.replace(WORK, blocks=blocks)
    line = report.compare_lora_layouts(work, [REPLICAS, *RANKED], "float32")
    assert "(2 GB) fit each machine: 2.0 times as fast as a pipeline" in line


@pytest.mark.parametrize(("dtype", "is_advised"), [("int8", True), ("nf4", False)])
def test_replicas_that_do_not_fit_are_advised_to_quantize(dtype: str, is_advised: bool) -> None:
    assert (
        "try --model.dtype nf4" in report.compare_lora_layouts(WORK, RANKED, dtype)
    ) is is_advised


def rank(stage: int, speed: float, forward: float) -> dict:
    """Return the measurement of a rank that has half of the parameters and four rows."""
    times = {"forward_s": forward, "backward_s": 2 * forward}
    return {"speed": speed, "stages": [{"stage": stage, "rows": 4, "parameters": 5e6, **times}]}


@pytest.mark.parametrize("replicas", [1, 2])
def test_measured_stages_give_the_times_of_a_block_and_a_sample_on_rank_0(replicas: int) -> None:
    ranks = [rank(0, speed=2.0, forward=0.16), rank(1, speed=1.0, forward=0.64)] * replicas
    times = timing.from_measurements(
        WORK, SimpleNamespace(num_parameters=10**7), replicas, {"ranks": ranks}
    )
    # A stage has four blocks, and rank 0 would take half of the time of rank 1.
    assert [one.sample[0] for one in times] == pytest.approx([0.01] * 4 + [0.02] * 4)
    assert [one.sample[1] for one in times] == pytest.approx([0.02] * 4 + [0.04] * 4)


@pytest.mark.parametrize("parameters", [10**6, 10**8])
def test_the_measurement_of_another_model_is_refused(parameters: int) -> None:
    measured = {"ranks": [rank(0, 1.0, 0.1), rank(1, 1.0, 0.1)]}
    with pytest.raises(ConfigError, match="10,000,000 parameters were measured"):
        timing.from_measurements(WORK, SimpleNamespace(num_parameters=parameters), 1, measured)

"""What a run shows and keeps: the sentence, the lines, the table, the files."""

from __future__ import annotations

import dataclasses
import io
import json
import math
from pathlib import Path
from typing import Any

import pytest
from rich.console import Console

from thinwire.app.config.config import Config, ConfigError, LinkConfig, PipelineConfig, PlanConfig
from thinwire.app.planning.resolve import consistency
from thinwire.app.runs import out_folder
from thinwire.app.train.report import details, overview
from thinwire.app.train.report.progress import Progress, default_log_interval
from thinwire.app.train.report.step_costs import (
    StepCosts,
    compute_step_costs,
    describe_bottleneck,
    suggest_flag,
)
from thinwire.app.train.report.summary import cpu_costs_per_step
from thinwire.app.train.report.traffic import sum_traffic
from thinwire.counters import LinkCounters
from thinwire.exchange import exchange
from thinwire.utils.console.screen import LiveLine
from thinwire.utils.disk import write_json


def link(direction: str, payload: int, edge: int = 0) -> dict[str, Any]:
    return {
        "replica": 0,
        "edge": edge,
        "direction": direction,
        "codec": "int4",
        "messages": 10,
        "rested": 0,
        "payload_bytes": payload,
        "header_bytes": 100,
        "raw_bytes": 8 * payload,
        "values": 2 * payload,
        "bits_per_value": 4.25,
        "steady_bits_per_value": None,
        "kinds": {
            kind: {
                "messages": 5,
                "payload_bytes": payload // 2,
                "header_bytes": 50,
                "values": payload,
            }
            for kind in ("first", "change")
        },
    }


LINKS = [link("forward", 1000), link("backward", 2000)]
CONFIG = consistency.complete_config(Config())


def describe(costs: StepCosts, links: list[dict[str, Any]], config: Config) -> str:
    return describe_bottleneck(costs, links, config, suggest_flag(costs, links, config))


def costs(**milliseconds: float) -> StepCosts:
    parts = {"step_ms": 100, "compute_ms": 1, "link_ms": 1, "latency_ms": 1, "codec_ms": 1}
    return StepCosts(**{**parts, "wait_ms": 0, **milliseconds})


@pytest.mark.parametrize("part", ["compute", "link", "latency", "codec"])
def test_the_sentence_names_the_largest_part_and_all_milliseconds(part: str) -> None:
    sentence = describe(costs(**{f"{part}_ms": 77}), LINKS, CONFIG)
    assert sentence.lower().removeprefix("the ").startswith(f"{part} bounds this run")
    assert "77 ms" in sentence
    assert "next try --" in sentence
    assert sentence.endswith(".")
    assert "\n" not in sentence


@pytest.mark.parametrize(
    ("plan", "expected"),
    [
        (PlanConfig("delta(int4)", "int8"), "--backward int6"),
        (PlanConfig("delta(int4)", "bf16"), "--backward int8"),
        (PlanConfig("delta(int4)", "int2"), "--model.layers 8"),
    ],
)
def test_a_run_bound_by_the_link_should_narrow_its_slower_direction(
    plan: PlanConfig, expected: str
) -> None:
    config = dataclasses.replace(CONFIG, plan=plan)
    assert suggest_flag(costs(link_ms=50), LINKS, config) == expected


def test_a_narrower_scheme_keeps_its_other_options() -> None:
    config = dataclasses.replace(CONFIG, plan=PlanConfig("delta(int4:group=64,first=int8)"))
    links = [link("forward", 3000), link("backward", 2000)]
    assert (
        suggest_flag(costs(link_ms=50), links, config)
        == "--forward 'delta(int3:group=64,first=int8)'"
    )


def scheduled(
    schedule: str,
    microbatches: int = 8,
    stages: int | None = None,
    nproc: int | None = None,
    transport: str = "gloo",
) -> Config:
    pipeline = PipelineConfig(schedule=schedule, microbatches=microbatches, stages=stages)
    link = LinkConfig(transport=transport)
    return consistency.complete_config(
        dataclasses.replace(Config(), pipeline=pipeline, nproc=nproc, link=link)
    )


@pytest.mark.parametrize(
    ("config", "expected"),
    [
        (scheduled("1F1B"), "--pipeline.schedule GPipe"),
        (scheduled("Interleaved1F1B"), "--pipeline.schedule GPipe"),
        (scheduled("Interleaved1F1B", stages=4), "--pipeline.schedule LoopedBFS"),
        (scheduled("ZBV"), "--pipeline.schedule LoopedBFS"),
        (scheduled("Interleaved1F1B", microbatches=2), "--train.batch 32"),
        (scheduled("GPipe"), "--train.batch 32"),
    ],
)
def test_a_run_bound_by_latency_should_send_all_micro_batches_ahead(
    config: Config, expected: str
) -> None:
    assert suggest_flag(costs(latency_ms=50), LINKS, config) == expected


@pytest.mark.parametrize(
    ("config", "hops", "measured"),
    [  # latencies a step, compute left out: on one machine, at 200 ms and 1 Gbit/s
        (scheduled("GPipe"), 1, 2.1),
        (scheduled("1F1B"), 1, 8.3),
        (scheduled("Interleaved1F1B"), 1, 6.1),
        (scheduled("LoopedBFS"), 1, 2.1),
        (scheduled("InterleavedZeroBubble"), 1, 8.4),
        (scheduled("ZBV"), 2, 10.2),
        (scheduled("LoopedBFS", stages=4), 3, 6.2),
        (scheduled("Interleaved1F1B", stages=4), 3, 16.5),
        (scheduled("InterleavedZeroBubble", stages=4), 3, 18.7),
        (scheduled("GPipe", nproc=4), 3, 6.2),
        (scheduled("1F1B", nproc=4), 3, 16.4),
        (scheduled("Interleaved1F1B", nproc=4), 3, 12.3),
        (scheduled("LoopedBFS", transport="memory"), 1, 2.0),
        (scheduled("Interleaved1F1B", transport="memory"), 1, 9.1),
        (scheduled("Interleaved1F1B", stages=4, transport="memory"), 3, 27.2),
    ],
)
def test_the_latency_of_a_step_is_near_what_was_measured(
    config: Config, hops: int, measured: float
) -> None:
    ranks = [dict.fromkeys(("step_s", "compute_s", "codec_s", "wait_s", "link_s"), 1.0)]
    assert compute_step_costs(ranks, 1, hops, config).latency_ms / 5 == pytest.approx(
        measured, rel=0.2
    )


def test_a_run_bound_by_compute_on_a_bare_link_is_not_told_to_emulate_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("os.cpu_count", lambda: 2)
    bare = dataclasses.replace(CONFIG, link=LinkConfig(rate="none"))
    assert suggest_flag(costs(compute_ms=50), LINKS, bare) == "--pipeline.microbatches 16"


@pytest.mark.parametrize("machines", [1, 2])
def test_only_a_run_on_one_machine_is_told_to_use_more_of_its_cores(
    machines: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("os.cpu_count", lambda: 64)
    config = dataclasses.replace(CONFIG.draft(), machines=machines, nproc=2 // machines)
    flag = suggest_flag(costs(compute_ms=50), LINKS, config)
    assert flag.startswith("--nproc") == (machines == 1)


def test_a_run_bound_by_compute_is_told_what_a_slower_link_would_show(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("os.cpu_count", lambda: 2)
    sentence = describe(costs(compute_ms=50, link_ms=10), LINKS, CONFIG)
    assert "next try --link.rate 20mbit, to see where the link begins to bound." in sentence


@pytest.mark.parametrize(
    "spec", ["predicted(entropy:3,by=token)", "predicted(entropy:3,by=token,weighted)"]
)
def test_prediction_is_advised_against_only_where_it_can_be_switched_off(spec: str) -> None:
    sentence = describe(costs(compute_ms=50), [{**LINKS[0], "codec": spec}], CONFIG)
    assert ("by=off" in sentence) == ("weighted" not in spec)


def test_costs_are_those_of_the_busiest_rank() -> None:
    ranks = [
        {"step_s": 1.0, "compute_s": 0.5, "codec_s": 0.1, "wait_s": 0.4, "link_s": 0.2},
        {"step_s": 1.0, "compute_s": 0.7, "codec_s": 0.2, "wait_s": 0.1, "link_s": 0.3},
    ]
    found = compute_step_costs(ranks, steps=10, hops=1, config=CONFIG)
    assert found.compute_ms == pytest.approx(70)
    assert found.codec_ms == pytest.approx(20)
    assert found.link_ms == pytest.approx(30)
    assert found.latency_ms == pytest.approx(30)  # 3 round trips, 5 ms each way


def test_what_compression_costs_is_told_of_the_rank_that_it_costs_most() -> None:
    ranks = [{"cpu_s": 1.2, "codec_s": 0.018}, {"cpu_s": 1.0, "codec_s": 0.02}]
    found = cpu_costs_per_step(ranks, steps=10)
    assert found[0] == pytest.approx({"step_ms": 120, "codec_ms": 1.8, "codec_share": 0.015})
    assert details.describe_codec_cpu(found) == (
        "Compression took 2.0 % of a rank's CPU time: 2.0 ms of 100 ms a step."
    )


def test_on_a_bare_link_its_cost_is_what_even_the_least_waiting_rank_waited() -> None:
    bare = dataclasses.replace(CONFIG, link=LinkConfig(rate="none"))
    ranks = [
        {"step_s": 1.0, "compute_s": 0.5, "codec_s": 0.1, "wait_s": w, "link_s": 0.0}
        for w in (0.4, 0.2)
    ]
    assert compute_step_costs(ranks, steps=10, hops=1, config=bare).link_ms == pytest.approx(20)


@pytest.mark.parametrize(
    ("sizes", "step_s", "sending_s", "link_ms"),
    [
        ([64], 24.0, math.inf, 0),  # The stages take turns.
        ([64], 24.1, math.inf, 100),
        ([96, 32], 21.1, math.inf, 100),  # Three quarters of one stage's work overlap nothing.
        ([64] * 4, 45.0, math.inf, 30_000),
        ([64] * 4, 45.0, 0.1, 100),  # The bytes can't have taken longer.
    ],
)
def test_waiting_for_another_stage_is_not_the_time_of_the_link(
    sizes: list[int], step_s: float, sending_s: float, link_ms: float
) -> None:
    bare = dataclasses.replace(CONFIG, link=LinkConfig(rate="none"))
    rank = {"step_s": step_s, "compute_s": 12.0, "codec_s": 0.0, "wait_s": step_s - 12}
    found = compute_step_costs([rank, rank], 1, 1, bare, 0.0, sizes, sending_s)
    assert found.link_ms == pytest.approx(link_ms)
    sentence = describe(found, LINKS, bare)
    assert sentence.startswith("Compute bounds") == (link_ms < 12_000)
    assert ("for the work of other stages" in sentence) == (link_ms < 12_000)


def test_a_run_without_links_is_bound_by_compute() -> None:
    bare = dataclasses.replace(CONFIG, link=LinkConfig(rate="none"))
    rank = {"step_s": 1.0, "compute_s": 0.5, "codec_s": 0.0, "wait_s": 0.9, "link_s": 0.0}
    assert "Compute bounds" in describe(compute_step_costs([rank], 10, 0, bare), [], bare)


PROGRESS = Progress(1, 3, 162, 648, 2.5, 12345.6, "tokens", 23_456_789, 75.2)


def drawn(what: Any, width: int, terminal: bool = False) -> list[str]:
    """The lines of ``what`` on a screen of this width."""
    stream = io.StringIO()
    Console(file=stream, width=width, force_terminal=terminal, color_system=None).print(what)
    return stream.getvalue().splitlines()


def test_progress_is_a_line_of_80_characters_or_one_with_a_bar_that_fills_the_terminal() -> None:
    plain = str(PROGRESS)
    assert plain == (
        "epoch 1/3  step 162/648  loss 2.5000  12,346 tokens/s  23.5 MB sent  1:15 left"
    )
    assert len(plain) <= 80
    for width in (50, 80, 120):
        (line,) = drawn(PROGRESS, width, terminal=True)
        assert len(line) == width
        assert line.rstrip().endswith("1:15 left")
        assert "━" in line
        assert "step 162/648" in line
        assert ("23.5 MB sent" in line) == (width >= 80)


def test_the_speed_of_a_slow_run_is_not_shown_as_0() -> None:
    assert "  0.4 texts/s  " in str(dataclasses.replace(PROGRESS, per_s=0.42, unit="texts"))


@pytest.mark.parametrize(
    ("spec", "auto", "why"),
    [
        (
            "lgreco(int4)",
            "",
            "each tensor has the fewest bytes that lose no more in all than int4",
        ),
        (
            "accordion(int4,gain=0.9)",
            "forward",
            "less than int4 while 90 % arrives and gradients change little",
        ),
        ("raw", "gradients layers", "the finest that makes steps no slower over this link"),
        ("raw", "", None),
    ],
)
def test_a_run_says_what_was_chosen_for_gradients_and_why(
    spec: str, auto: str, why: str | None
) -> None:
    sent = {"exchange": spec}
    if spec != "raw":
        sent |= {"shares": {"int5": 0.25, "int3": 0.75}, "reason": exchange(spec).reason}
    summary = {"exchanges": [sent], "config": {"plan": {"auto": auto}}}
    chosen = "raw" if spec == "raw" else "75 % in int3, 25 % in int5"
    expected = [] if why is None else [f"gradients: {chosen}", f"why: {why}"]
    assert overview.explain_exchange_choice(summary) == expected


def test_the_closing_table_has_every_kind_of_traffic_and_sums_it_in_80_columns() -> None:
    reports = []
    for edge, direction in (
        (0, "forward"),
        (-1, "tied"),
        (-1, "of a kind to come"),
        (-1, "control"),
    ):
        counters = LinkCounters(edge, direction, "int8", overhead=150)
        counters.training.add(
            10_000_000, 10_001_000, 0 if direction == "control" else 10_000_000, 8
        )
        counters.evaluation.add(2_000_000, 2_000_100, 2_000_000 if edge == 0 else 0)
        reports.append(counters.report())
    total = sum_traffic(reports)
    each = 10_001_000 + 8 * 150 + 2_000_100 + 150
    assert total["sent_bytes"] == 4 * each
    assert total["uncompressed_bytes"] == 3 * 40_000_000 + 8_000_000
    lines = drawn(overview.build_traffic_table(total), 80)
    kinds = ["activations", "tied gradients", "of a kind to come", "validation", "control messages"]
    assert [line[2:22].strip() for line in lines[1:]] == [*kinds, "total"]
    assert lines[-1].split()[1:] == ["48.0", "MB", "128.0", "MB", "2.7x", "less"]


@pytest.mark.parametrize("steps", [1, 7, 20, 21, 648, 1000, 1001, 123_456])
def test_a_run_without_a_terminal_has_at_most_some_twenty_lines(steps: int) -> None:
    assert min(steps, 8) <= steps / default_log_interval(steps) <= 20


def test_without_a_terminal_progress_is_plain_lines_once_a_log_interval() -> None:
    stream = io.StringIO()
    with LiveLine(Console(file=stream, width=118)) as live:
        live.show("one", logged=False)
        live.show("two", logged=True)
    assert stream.getvalue() == "two\n"


def test_the_table_has_each_link_and_each_kind_of_its_traffic() -> None:
    stream = io.StringIO()
    Console(file=stream, width=80).print(details.build_link_table(LINKS))
    shown = stream.getvalue()
    for part in ("forward 0→1", "backward 1→0", "first", "change", "4.40"):
        assert part in shown


@pytest.mark.parametrize(
    ("kinds", "noted"),
    [(["first"], True), (["first", "change"], False), (["first", "reseed"], False), (["value"], 0)],
)
def test_a_run_that_only_paid_first_visits_says_so(kinds: list[str], noted: bool) -> None:
    links: list[Any] = [link("forward", 1000) | {"kinds": {kind: {} for kind in kinds}}]
    note = overview.first_visits_note({"links": links, "steps": 4})
    assert bool(note) == noted


def test_a_run_folder_is_claimed_by_one_run_only(tmp_path: Path) -> None:
    config = dataclasses.replace(Config(), out=str(tmp_path / "run"))
    out_folder.create_run_folder(config)
    with pytest.raises(ConfigError, match="in use by another run"):
        out_folder.create_run_folder(config)


def test_an_empty_folder_that_exists_is_claimed_like_a_new_one(tmp_path: Path) -> None:
    config = dataclasses.replace(Config(), out=str(tmp_path))
    assert out_folder.create_run_folder(config) == tmp_path
    with pytest.raises(ConfigError, match="in use by another run"):
        out_folder.create_run_folder(config)


def test_default_run_folders_never_collide(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    folders = {out_folder.create_run_folder(Config()) for _ in range(3)}
    assert len(folders) == 3
    assert all("default-int8" in folder.name for folder in folders)


def test_a_file_is_replaced_whole_or_not_at_all(tmp_path: Path) -> None:
    file = tmp_path / "summary.json"
    write_json(file, {"loss": 1.0})
    with pytest.raises(ValueError, match="JSON compliant"):
        write_json(file, {"loss": float("nan")})
    assert json.loads(file.read_text()) == {"loss": 1.0}
    assert [p.name for p in tmp_path.iterdir()] == ["summary.json"]

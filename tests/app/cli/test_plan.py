"""``thinwire plan``: machines from files, and ways that win where they should."""

from __future__ import annotations

import dataclasses
import json
import math
from pathlib import Path
from typing import Any

import pytest

from tests.forks import done
from thinwire.app.cli import main, plan_finetune
from thinwire.app.config.config import ConfigError
from thinwire.app.planning.arrange import sites
from thinwire.app.planning.arrange.candidates import OFF, Constraints, Layout
from thinwire.app.planning.arrange.report import format_commands, format_duration, format_verdict
from thinwire.app.planning.arrange.search import EXACT, Search
from thinwire.app.planning.arrange.sites import Site, Sites
from thinwire.app.planning.estimate.work import BlockTiming, BlockWork, ModelWorkload
from thinwire.app.tasks.base import ActivationBytes


def activations(load):
    kept = load.rows * 1.25e6
    return ActivationBytes(kept / 10, 0, kept) if load.recomputes else ActivationBytes(kept)


#: 60 ms a sample forward, 120 backward; 0.5 MB a sample across a cut; 10 million parameters.
TIMES = [BlockTiming((0.0, 0.0), (0.0075, 0.015))] * 8
WORK = ModelWorkload([BlockWork(1_250_000, 5_000_000, (256, 512), activations)] * 8, 16, 1000, 100)
PLANS = [("delta(int4)", "int8"), ("delta(int4)", "int4")]


def best(*machines: Site, latency=0.005, work=WORK, plans=(*EXACT, *PLANS), **fixed):
    """The way that is chosen, all ways, and the machines."""
    found = Sites(machines, [[latency * (a is not b) for b in machines] for a in machines])
    search = Search(work, found.replace_all(times=TIMES), plans, fixed=Constraints(**fixed))
    ways = search.find_candidates()
    return search.choose_simplest(ways), ways, found


@pytest.mark.parametrize(
    ("shares", "lacking", "expected"),
    [
        (
            [8e9, 8e9],
            0,
            (
                "the whole model, 8 GB, on each machine; "
                "this computer has already downloaded the model"
            ),
        ),
        (
            [5e9, 3e9],
            6e9,
            (
                "5 GB on desk and 3 GB on attic, of the model's 8 GB; the first machine fetches "
                "more while it waits; this computer has already downloaded 2 GB"
            ),
        ),
    ],
)
def test_a_plan_says_what_each_machine_downloads(shares, lacking, expected) -> None:
    plan = {"model_bytes": 8e9, "machine_download_bytes": shares, "download_bytes": lacking}
    plan["chosen"] = {"machines": ["desk", "attic"]}
    assert plan_finetune._describe_download(plan) == expected


def test_a_slow_link_between_equal_machines_is_compressed() -> None:
    way, ways, found = best(*(Site(name, 20e6, 20e6) for name in "ab"))
    assert way.kind in ("pipeline", "local steps")
    exact = [w for w in ways if w.kind == "pipeline" and w.plan == OFF]
    coded = [w for w in ways if w.kind == "pipeline" and w.plan in PLANS]
    assert min(w.seconds for w in coded) < 0.7 * exact[0].seconds
    assert "times as fast as one machine" in format_verdict(found, ways, way)


def test_a_fast_link_is_not() -> None:
    way, ways, found = best(*(Site(name, 1e11, 1e11) for name in "ab"), latency=1e-5)
    assert way.plan == OFF
    assert way.gradients in ("", "raw")
    assert "Don't compress" in format_verdict(found, ways, way)


def test_a_machine_that_is_faster_alone_stays_alone() -> None:
    way, ways, found = best(Site("slow", 1e6, 1e6, speed=0.2), Site("fast", 1e6, 1e6))
    assert way.kind == "one machine"
    assert found.sites[way.layout.order[0]].name == "fast"
    assert "Don't distribute it: fast alone" in format_verdict(found, ways, way)


@pytest.mark.long
def test_one_machine_is_not_compared_with_local_steps_without_a_word() -> None:
    way, _, found = best(Site("slow", 1e6, 1e6, speed=0.2), Site("fast", 1e6, 1e6))
    alone = dataclasses.replace(way, seconds=8.0)
    shared = dataclasses.replace(alone, layout=Layout((0, 1), 2), every=1, seconds=9.0)
    local = dataclasses.replace(shared, every=20, seconds=5.0)
    assert format_verdict(found, [local, alone, shared], alone).endswith(
        "the best way over a link 9 s (local steps would take 5 s, but change the result)."
    )


def test_a_model_that_fits_nowhere_is_cut() -> None:
    size = 16 * WORK.parameters
    way, ways, _ = best(*(Site(name, 20e6, 20e6, memory=0.7 * size) for name in "ab"))
    assert {one.kind for one in ways} == {"pipeline"}
    assert len(way.layout.order) == 2


def test_a_pipeline_that_shares_a_large_matrix_has_both_of_its_ends_in_one_process() -> None:
    size = 16 * WORK.parameters
    end = WORK.blocks[0]._replace(parameters=40_000_000, weights=160_000_000)
    work = dataclasses.replace(WORK, blocks=[end, *WORK.blocks[2:], end], ties=[(50257, 768)])
    work = dataclasses.replace(work, shared=4 * 50257 * 768)
    machines = [Site(name, 20e6, 20e6, memory=0.7 * size + 16 * 50257 * 768) for name in "ab"]
    way, ways, _ = best(*machines, work=work)
    assert way.settings["pipeline.schedule"] == "V1F1B"
    assert {one.schedule for one in ways} == {"V1F1B"}  # whatever the links send


@pytest.mark.long
def test_a_pipeline_that_sends_only_the_used_rows_of_that_matrix_needs_no_v() -> None:
    size = 16 * WORK.parameters
    shape = 50257, 768
    end = WORK.blocks[0]._replace(parameters=40_000_000, weights=160_000_000)
    work = dataclasses.replace(WORK, blocks=[end, *WORK.blocks[2:], end], ties=[shape])
    work = dataclasses.replace(work, shared=4 * 50257 * 768, embedding=shape)
    machines = [Site(name, 20e6, 20e6, memory=0.7 * size + 16 * 50257 * 768) for name in "ab"]
    way, _, _ = best(*machines, work=work)
    assert way.schedule == "Ahead1F1B"


def test_the_end_with_the_slow_uplink_sends_the_smaller_messages() -> None:
    """Activations have four bits here, gradients eight."""
    plans = [PLANS[0]]
    machines = (Site("home", up=10e6, down=100e6), Site("office", up=100e6, down=100e6))
    _, ways, _ = best(*machines, plans=plans)
    coded = [way for way in ways if way.kind == "pipeline" and way.plan == plans[0]]
    assert coded[0].layout.order == (0, 1)


LINKS = """
latency = "20ms"
[[host]]
name = "office"
up = "100mbit"
down = "500mbit"
[[host]]
name = "cloud"
rate = "10gbit"
speed = 3
memory = "24gb"
[[link]]
between = ["office", "cloud"]
latency = "2ms"
rate = "50mbit"
"""


def test_machines_are_read_from_a_file(tmp_path: Path) -> None:
    (tmp_path / "links.toml").write_text(LINKS)
    found, measured = sites.read_links_file(tmp_path / "links.toml")
    assert measured is None
    office, cloud = found.sites
    assert office.up == pytest.approx(100e6, rel=0.05)
    assert (cloud.speed, cloud.memory, office.memory) == (3.0, 24e9, math.inf)
    assert found.latency[0][1] == 0.002
    assert found.rates[0, 1] == pytest.approx(50e6, rel=0.05)
    assert found.to_network((1, 0)).rates[1, 0] == found.rates[0, 1]


@pytest.mark.parametrize(
    ("before", "after", "says"),
    [
        ('name = "office"', 'nme = "office"', "host 1: unknown 'nme'; did you mean 'name'?"),
        ('"100mbit"', '"100MB"', "host 1: up: '100MB' may be bits or bytes"),
        ("speed = 3", "speed = -3", "host 2: speed: -3 is no speed"),
        ('"cloud"]', '"clod"]', "link 1: no machine is called 'clod'; did you mean 'cloud'?"),
        ("[[host]]", "[host]", "is not valid TOML"),
        ('latency = "2ms"', 'latency = "2"', "link 1: latency: '2' is no latency"),
    ],
)
def test_what_is_wrong_with_a_file_is_one_line(
    before: str, after: str, says: str, tmp_path: Path
) -> None:
    (tmp_path / "links.toml").write_text(LINKS.replace(before, after))
    with pytest.raises(ConfigError) as error:
        sites.read_links_file(tmp_path / "links.toml")
    assert says in str(error.value)


def test_a_file_of_links_may_have_a_mark_of_its_encoding_and_any_usual_unit(tmp_path: Path) -> None:
    text = 'latency = "200 µs"\n[[host]]\nrate = "1 Gb"\nmemory = "none"\n[[host]]\nrate = 2e9\n'
    (tmp_path / "links.toml").write_text(text, encoding="utf-8-sig")
    found, _ = sites.read_links_file(tmp_path / "links.toml")
    assert found.latency[0][1] == pytest.approx(200e-6)
    assert found.sites[1].up == 2 * found.sites[0].up > 1.9e9


@pytest.mark.long
def test_the_command_plans_a_run_of_the_product(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "links.toml").write_text(LINKS)
    words = ["--quick", "--model.dim=32", "--model.context=32", "--json"]
    assert main(["plan", *words, "--links", str(tmp_path / "links.toml")]) == 0
    found = json.loads(capfd.readouterr().out)
    kinds = {way["kind"] for way in found["ways"]}
    assert {"one machine", "pipeline", "data parallel", "local steps"} <= kinds
    each_step = [way["hours"] for way in found["ways"] if way["kind"] != "local steps"]
    assert found["best"]["hours"] <= 1.02 * min(each_step)
    assert main(["plan", "--links", str(tmp_path / "none.toml")]) == 2
    assert "can't read" in capfd.readouterr().err


def test_durations_read_well() -> None:
    assert [format_duration(s) for s in (5.2, 600, 9000, 400_000)] == [
        "5.2 s",
        "10 min",
        "2.5 h",
        "4.6 days",
    ]


@pytest.mark.long
def test_what_doctor_has_measured_counts_for_the_model_too(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    words = ["--quick", "--model.dim=32", "--model.context=32", "--nproc=2", "--json"]
    shown = done("doctor", *words, "--link.rate=10mbit", cwd=tmp_path).stdout
    measured = json.loads(shown)
    for rank in measured["ranks"]:
        rank["speed"] = 1.0
        for stage in rank["stages"]:
            stage |= {"forward_s": 0.5, "backward_s": 1.0, "rows": 1}
    (tmp_path / "measured.json").write_text(json.dumps(measured))
    assert main(["plan", *words, "--links", str(tmp_path / "measured.json")]) == 0
    found = json.loads(capfd.readouterr().out)
    alone = next(way for way in found["ways"] if way["kind"] == "one machine")
    assert alone["step_ms"] == pytest.approx(16 * 2 * 1500)  # samples, stages, ms
    measured["ranks"][0]["stages"][0]["parameters"] *= 100
    (tmp_path / "measured.json").write_text(json.dumps(measured))
    assert main(["plan", *words, "--links", str(tmp_path / "measured.json")]) == 2
    assert "measure it with the same settings" in capfd.readouterr().err


@pytest.mark.parametrize(
    ("name", "value"),
    [("latency", -1.0), ("latency", math.nan), ("ways", [0.0, 1e6]), ("from", -1), ("to", 1e400)],
)
def test_a_damaged_measurement_is_refused(name: str, value: Any, tmp_path: Path) -> None:
    link = {"from": 0, "to": 1, "latency": 0.01, "ways": [1e6, 1e6], name: value}
    link |= {"rate_out_both": 1e6, "rate_in_both": 1e6}
    ranks = [{"host": "a", "speed": 1e9}, {"host": "b", "speed": 1e9}]
    (tmp_path / "m.json").write_text(json.dumps({"ranks": ranks, "links": [link]}))
    with pytest.raises(ConfigError, match="is not the output of thinwire doctor --json"):
        sites.read_links_file(tmp_path / "m.json")


def test_a_faster_machine_gets_more_blocks() -> None:
    machines = Site("slow", 1e9, 1e9), Site("fast", 1e9, 1e9, speed=3)
    _, ways, _ = best(*machines)
    pipelines = [way for way in ways if way.kind == "pipeline"]
    assert pipelines
    for way in pipelines:
        assert way.layout.order in ((0, 1), (1, 0))
        blocks = (2, 6) if way.layout.order == (0, 1) else (6, 2)
        assert way.settings["pipeline.cuts"] == str(blocks[0])


def test_a_machine_with_more_memory_gets_more_of_what_fits_nowhere() -> None:
    size = 16 * WORK.parameters
    small = Site("small", 1e8, 1e8, memory=0.4 * size)
    large = Site("large", 1e8, 1e8, memory=size)
    way, _, found = best(small, large)
    assert way.kind == "pipeline"
    first = found.sites[way.layout.order[0]].name
    assert int(way.settings["pipeline.cuts"]) in ((1, 2) if first == "small" else (6, 7))


@pytest.mark.parametrize(
    ("text", "says"),
    [
        (
            'latency = "1ms"\n[[host]]\nname = "a"\n[[host]]\nname = "b"\nrate = "1gbit"',
            "bandwidth of a is missing",
        ),
        ('[[host]]\nrate = "1gbit"\n[[host]]\nrate = "1gbit"', "the latency between"),
    ],
)
def test_what_is_not_told_of_a_network_is_asked_for(text: str, says: str, tmp_path: Path) -> None:
    (tmp_path / "links.toml").write_text(text)
    with pytest.raises(ConfigError, match=says):
        sites.read_links_file(tmp_path / "links.toml")


def test_printed_commands_repeat_what_was_asked_for() -> None:
    way, _, found = best(*(Site(name, 20e6, 20e6) for name in "ab"))
    lines = format_commands(found, way, "run.toml --threads 1")
    assert lines[0].startswith("on a: thinwire start run.toml --threads 1 --pipeline")
    assert lines[0].endswith(" --nodes 2")
    assert lines[1].startswith("on b: the line with thinwire join")


def test_replicas_share_a_batch_by_their_speed() -> None:
    machines = Site("slow", 1e11, 1e11), Site("fast", 1e11, 1e11, speed=3)
    way, _, _ = best(*machines, latency=1e-5)
    assert (way.kind, way.settings["parallel.shares"]) == ("data parallel", "4,12")


def test_checkpointing_is_used_only_where_memory_needs_it() -> None:
    work = dataclasses.replace(WORK, can_recompute=True)
    size = 16 * WORK.parameters
    assert not best(Site("large", memory=size + 25e6), work=work)[0].recompute
    assert best(Site("small", memory=size + 6e6), work=work)[0].recompute


def test_a_machine_brings_all_its_devices_and_the_starter_comes_first() -> None:
    size = 16 * WORK.parameters
    machines = [
        Site(n, 1e9, 1e9, memory=0.5 * size, index=k) for n, k in zip("abc", (0, 0, 1), strict=True)
    ]
    way, _, found = best(*machines, starter=True)
    assert [*way.count_processes(found).items()] == [(0, 1), (1, 2)]


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ('[[host]]\nname = "a\\u001b[31m"\nrate = "1gbit"', "is no name of a machine"),
        ('[[host]]\nrate = "1gbit"\nmemory = "0"', "0 is too little to train in"),
        ("a = " + "[" * 3000, "is not valid TOML"),
        (
            '[[host]]\nname = "a"\n[[host]]\nname = "b"\n'
            + '[[link]]\nbetween = ["a", "b"]\nrate = "1mbit"\nlatency = "1ms"\n' * 2,
            "have a .*link.* already",
        ),
    ],
)
def test_odd_files_are_one_line(text: str, says: str, tmp_path: Path) -> None:
    (tmp_path / "links.toml").write_text(text)
    with pytest.raises(ConfigError, match=says):
        sites.read_links_file(tmp_path / "links.toml")


@pytest.mark.long
def test_of_many_machines_a_few_may_be_best() -> None:
    machines = [Site(f"m{k}", 1e9, 1e9) for k in range(7)]
    way, ways, _ = best(*machines)
    assert {len(one.layout.order) for one in ways} >= {1, 2}
    assert way.seconds < 0.8 * min(w.seconds for w in ways if w.kind == "one machine")


@pytest.mark.long
def test_commands_undo_what_the_settings_say_of_another_way(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "run.toml").write_text("[parallel]\ndata = 2\n[plan]\nedges = '0: off'\n")
    (tmp_path / "one.toml").write_text('[[host]]\nname = "alone"\nrate = "1gbit"')
    words = [str(tmp_path / "run.toml"), "--quick", "--model.dim=32", "--model.context=32"]
    assert main(["plan", *words, "--nproc=4", "--links", str(tmp_path / "one.toml")]) == 0
    shown = capfd.readouterr().out
    assert "--parallel.data 1 --plan.edges none" in shown

"""``thinwire doctor`` finds what links and machines are like, and says what is wrong."""

from __future__ import annotations

import io
from typing import Any

import pytest
from rich.console import Console

from tests.app.pooled_runs import TINY, place_of
from tests.distributed.pool import Pool
from thinwire.app.cli.doctor import parse_doctor_args
from thinwire.app.jobs.doctor import run_doctor
from thinwire.app.planning.arrange import sites
from thinwire.app.planning.measure.findings import list_problems
from thinwire.app.planning.resolve import consistency
from thinwire.app.planning.resolve.choosing import choose_defaults
from thinwire.app.tasks.registry import task_of


def examined(rank: int, world_size: int, words: list[str]) -> dict[str, Any]:
    config = consistency.complete_config(
        parse_doctor_args([*TINY, "--train.quick=true", *words]), world_size
    )
    data = task_of(config).load_data(config)
    config = choose_defaults(config, data)
    return run_doctor(config, data, place_of(config, rank, world_size), Console(file=io.StringIO()))


@pytest.mark.long
def test_an_emulated_link_is_found_as_it_was_set(pool: Pool) -> None:
    words = ["--link.rate=20mbit", "--link.latency=10ms"]
    expected = dict.fromkeys(
        ("rate_out", "rate_in", "rate_out_both", "rate_in_both"),
        pytest.approx(20e6 * 1448 / 1514, rel=0.1),
    ) | {"latency": pytest.approx(0.01, rel=0.3)}
    for _ in range(5):  # other load on the machine only ever adds time
        first, second = pool.run(examined, words, world_size=2)
        assert first == second
        (link,) = first["links"]
        assert (link["from"], link["to"], link["emulated"]) == (0, 1, True)
        measured = {name: link[name] for name in expected}
        if measured == expected:
            break
    assert measured == expected
    assert [len(rank["stages"]) for rank in first["ranks"]] == [1, 1]
    assert {(one["edge"], one["direction"]) for one in first["coding"]} == {
        (0, "forward"),
        (0, "backward"),
    }


def test_a_plan_can_be_made_from_what_the_doctor_has_measured(pool: Pool) -> None:
    first, second = pool.run(examined, ["--link.rate=none"], world_size=2)
    assert first == second
    (ping,) = first["pings"]
    (link,) = first["links"]
    assert ping.items() <= link.items()
    assert (ping["from"], ping["to"], ping["relayed"]) == (0, 1, False)
    assert sites.from_measurements(first).rates == {
        (0, 1): link["ways"][0],
        (1, 0): link["ways"][1],
    }


RANK = {
    "host": "a",
    "address": "10.0.0.1",
    "named": "10.0.0.1",
    "mtu": 1500,
    "tcp": {"slow_start_after_idle": "0"},
    "cores": 8,
    "threads": 4,
    "load": 1.0,
    "torch": "2.13.0",
    "thinwire": "1.0",
    "why_eager": None,
    "disk_mb_per_s": 500.0,
    "clock_s": 0.0,
}
LINK = {
    "from": 0,
    "to": 1,
    "latency": 0.02,
    "jitter": 0.001,
    "rate_out": 9e7,
    "rate_in": 9e7,
    "rate_lanes": 9.5e7,
    "emulated": False,
}


@pytest.mark.parametrize(
    ("rank", "link", "says"),
    [
        ({}, {}, None),
        ({"torch": "2.12.0"}, {}, "torch differs (rank 0 has 2.13.0, rank 1 has 2.12.0)"),
        ({"threads": 9}, {}, "have 9 threads for 8 cores: set --threads 8"),
        ({"address": "127.0.1.1"}, {}, "set GLOO_SOCKET_IFNAME"),
        ({"named": "127.0.1.1"}, {}, "since 10.0.0.1 is taken: for other programs write 10.0.0.1"),
        ({"tcp": {"slow_start_after_idle": "1"}}, {}, "tcp_slow_start_after_idle=0"),
        ({"clock_s": -90.0}, {}, "the clock of b is -90 s from that of rank 0"),
        ({"why_eager": "no compiler"}, {}, "has no compiled kernels (no compiler)"),
        ({"mtu": 9000}, {}, "packets differ in size"),
        ({}, {"rate_lanes": 3e8}, "let TCP keep 1.5 MB under way"),
        ({}, {"jitter": 0.05}, "is unsteady"),
        ({}, {"rate_in": 1e7}, "one way is slower (10 and 90 Mbit/s)"),
    ],
)
def test_each_fault_is_one_line_with_its_cure(
    rank: dict[str, Any], link: dict[str, Any], says: str | None
) -> None:
    found = list_problems([RANK, {**RANK, "host": "b", **rank}], [{**LINK, **link}])
    assert [says in line for line in found] == [True] if says else found == []

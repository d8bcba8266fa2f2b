"""``--arrange all`` uses every machine, also when the run is arranged again."""

import json
from dataclasses import replace

import pytest

from tests.planning.test_arrangements import FAST, SLOW, WORK, network
from thinwire.cli.start_join import choose_rearranging
from thinwire.config import by_name
from thinwire.config.requests import ArrangeRequest, Rearrangement, as_json
from thinwire.planning.arrange import fitting
from thinwire.planning.arrange.candidates import Constraints
from thinwire.planning.arrange.layout import Rearranging, make_request, read_layout
from thinwire.planning.arrange.search import Search

SNAIL = replace(SLOW, speed=0.01)


def choose_layout(machines, settings, uses_all):
    fixed = Constraints.from_settings(settings, starter=True, uses_all=uses_all)
    search = Search(WORK, network(*machines), [("raw", "raw")], "raw", fixed)
    return search.choose_simplest(search.find_candidates()).layout


def test_a_machine_that_slows_the_run_down_takes_part_only_on_request():
    assert choose_layout([FAST, SNAIL], {}, uses_all=False).order == (0,)
    assert choose_layout([FAST, SNAIL], {}, uses_all=True).order == (0, 1)


@pytest.mark.parametrize(("stages", "replicas"), [(1, 4), (2, 2), (4, 1)])
def test_the_given_stages_are_kept_and_the_other_machines_are_replicas(stages, replicas):
    layout = choose_layout([FAST, SLOW, SLOW, SNAIL], {"parallel.pipeline": stages}, uses_all=True)
    assert (layout.ranks, layout.replicas) == (stages, replicas)


@pytest.mark.parametrize(
    ("settings", "says"),
    [
        ({"parallel.data": 1}, "5 stages here, but the model has only 4 layers"),
        ({"parallel.pipeline": 5}, "5 stages here, but the model has only 4 layers"),
        ({"parallel.pipeline": 2}, "can't divide 5 devices into pipelines of 2 stages"),
        ({"parallel.data": 2}, "have to suit --arrange all, --parallel.data"),
    ],
)
def test_settings_that_can_not_use_all_machines_are_explained(settings, says):
    sites = network(*[SLOW] * 5)
    fixed = Constraints.from_settings(settings, starter=True, uses_all=True)
    assert Search(WORK, sites, (), fixed=fixed).find_closest_fit() is None
    assert says in fitting._explain_no_layout(WORK, sites, fixed)


def test_the_option_outlasts_the_first_arrangement_until_auto_is_given(tmp_path):
    request = ArrangeRequest({"parallel.pipeline": 2}, uses_all=True)
    (tmp_path / "run.json").write_text(json.dumps({"arrange": as_json(request)}))
    config = by_name.build({"machines": 2, "parallel.pipeline": 2, "pipeline.stages": 2})
    layout = read_layout(tmp_path, config)
    assert layout.uses_all
    again = make_request(config, layout, 4, {})
    assert Rearrangement(*again.again) == Rearrangement(uses_all=True, stages=2)
    assert "parallel.pipeline" not in again.values
    assert layout.leave_to_measuring() == ({}, (), (), False)
    assert choose_rearranging({"machines": 2}, {}, {"arrange": "all"}) is Rearranging.ALWAYS_ALL

"""``--arrange all`` uses every machine, also when the run is arranged again."""

from dataclasses import replace

import pytest

from tests.app.planning.test_arrangements import FAST, SLOW, WORK, network
from thinwire.app.config import by_name
from thinwire.app.config.choices import Arrangement
from thinwire.app.config.config import Config
from thinwire.app.config.given import Given
from thinwire.app.config.requests import Rearrangement
from thinwire.app.planning.arrange import fitting
from thinwire.app.planning.arrange.candidates import Constraints
from thinwire.app.planning.arrange.rearranging import (
    Rearranging,
    add_resume,
    choose_change,
    make_request,
    read_given,
)
from thinwire.app.planning.arrange.search import Search
from thinwire.app.runs.run_info import RunInfo

SNAIL = replace(SLOW, speed=0.01)


def constrain(settings, uses_all):
    fixed = Arrangement.from_settings(settings)
    return Constraints.from_arrangement(fixed, Config(), starter=True, uses_all=uses_all)


def choose_layout(machines, settings, uses_all):
    fixed = constrain(settings, uses_all)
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
    fixed = constrain(settings, uses_all=True)
    assert Search(WORK, sites, (), fixed=fixed).find_closest_fit() is None
    assert says in fitting._explain_no_layout(WORK, sites, fixed)


def test_the_option_outlasts_the_first_arrangement_until_auto_is_given(tmp_path):
    RunInfo.create(
        tmp_path, given=Given({"parallel.pipeline": 2}, arrange="all"), home=Arrangement()
    )
    config = by_name.build({"machines": 2, "parallel.pipeline": 2, "pipeline.stages": 2})
    given, home = read_given(tmp_path, config)
    assert given.arrange == "all"
    request = make_request(config, given, home, 4, {})
    assert request.again == Rearrangement(uses_all=True, stages=2)
    assert request.arrangement.pipeline is None
    assert add_resume(tmp_path, config, Given(arrange="auto")) == (Given({}, [], "auto"), home)
    assert choose_change(None, by_name.build({"machines": 2}), {}, 0, "all") is Rearranging.MEASURED

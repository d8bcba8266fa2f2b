"""What the user gives is kept apart from what a run chooses, and outlasts its arrangements."""

import dataclasses
import json

import pytest

from tests.decisions import record
from thinwire.app.config import by_name
from thinwire.app.config.choices import Arrangement, Recipe, compose
from thinwire.app.config.config import ConfigError
from thinwire.app.config.field import Role
from thinwire.app.config.given import Given
from thinwire.app.config.requests import ArrangeRequest, Rearrangement, as_json, from_json
from thinwire.app.jobs.arrange import _fill_gaps
from thinwire.app.planning.arrange import rearranging
from thinwire.app.planning.arrange.candidates import Candidate, Layout
from thinwire.app.planning.resolve import budgets
from thinwire.app.runs.run_info import RunInfo

FORWARD, BACKWARD = budgets.default_schemes(links=2, caches=False, trains_all=False)
LAID_OUT = {"machines": 3, "pipeline.stages": 3, "plan.forward": FORWARD, "plan.backward": BACKWARD}


@pytest.mark.parametrize(("kind", "role"), [(Recipe, Role.RECIPE), (Arrangement, Role.ARRANGEMENT)])
def test_a_choice_has_a_field_for_each_setting_of_its_role(kind, role):
    settings = {name: number for number, name in enumerate(by_name.list_names(role), 1)}
    assert kind.from_settings(settings).settings == settings


def test_a_request_arrives_as_it_was_sent():
    given = Given({"train.batch": 4}, ["train.batch"], "all")
    recipe = Recipe(batch=4, validation=0.1, reasons=["why"])
    request = ArrangeRequest(given, recipe, Arrangement(order=[0, 2]), Rearrangement(replicas=2))
    assert from_json(json.loads(json.dumps(as_json(request)))) == request


def test_composing_leaves_what_was_given_as_it_is():
    given = Given({"train.lr": 0.5, "pipeline.cuts": "1"})
    config = compose(given, Recipe(batch=3), Arrangement(cuts="2"))
    assert (config.train.lr, config.train.batch, config.pipeline.cuts) == (0.5, 3, "2")
    assert dict(config.given) == {"train.lr": 0.5, "pipeline.cuts": "1"}


def codecs_on_two_machines(folder, stored):
    config = by_name.build(LAID_OUT | stored)
    given, home = rearranging.read_given(folder, config)
    kept = rearranging.make_request(config, given, home, 2, {}).arrangement
    return kept.forward, kept.backward


@pytest.mark.parametrize("backward", ["tokenwise:4", BACKWARD])
def test_a_given_backward_codec_outlasts_a_rearrangement(backward, tmp_path):
    RunInfo.create(tmp_path, given=Given({"plan.backward": backward}))
    assert codecs_on_two_machines(tmp_path, {"plan.backward": backward}) == (FORWARD, backward)


def test_default_budgets_are_chosen_again_for_other_links(tmp_path):
    RunInfo.create(tmp_path, given=Given())
    assert codecs_on_two_machines(tmp_path, {}) == (None, None)


@pytest.mark.parametrize(("backward", "kept"), [("tokenwise:4", "tokenwise:4"), (BACKWARD, None)])
def test_a_released_run_was_given_a_codec_that_no_default_has(backward, kept, tmp_path):
    RunInfo.create(tmp_path)
    assert codecs_on_two_machines(tmp_path, {"plan.backward": backward})[1] == kept


@pytest.mark.parametrize(("given", "stored"), [(None, (None, 3)), (3, (3, None))])
def test_only_a_given_depth_is_stored_as_fixed(given, stored):
    best = Candidate(Layout((0, 1)), "Ahead1F1B", 8, (8,), (1, 2), ahead=3)
    config = compose(Given(), None, _fill_gaps(Arrangement(ahead=given), best))
    assert (config.pipeline.ahead, config.pipeline.first_ahead) == stored
    assert config.pipeline.depth == 3


def test_the_first_depth_is_no_obstacle_to_another_schedule():
    pipeline = by_name.build({"pipeline.first_ahead": 3}).pipeline
    assert dataclasses.replace(pipeline, schedule="GPipe").depth is None


def test_a_setting_of_another_type_in_a_stored_request_is_refused(tmp_path):
    request = ArrangeRequest(Given({"train.seed": "x"}), Recipe(), Arrangement())
    RunInfo.create(tmp_path, arrange=as_json(request))
    with pytest.raises(ConfigError, match=r"run\.json is damaged"):
        rearranging.read_first_request(tmp_path, Given(), None, 2)


@pytest.mark.long
def test_a_run_stores_only_the_words_of_its_user(tmp_path, monkeypatch):
    record.write_inputs(tmp_path)
    monkeypatch.chdir(tmp_path / "new")
    line = "finetune base chats.jsonl --out run --nodes 2 --arrange all --backward int8"
    recorder = record.Recorder("new new", [line, "lose", "gain"], tmp_path)
    recorder.replace_machines(monkeypatch)
    assert "model.dtype" in recorder.play()
    given = RunInfo.read(tmp_path / "new/run").given
    paths = {"model.path": "base", "data.path": "chats.jsonl", "out": "run"}
    assert (dict(given), given.arrange) == (paths | {"plan.backward": "int8"}, "all")

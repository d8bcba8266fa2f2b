"""Each step brings one entry of an earlier ``run.json`` to today's form."""

import json

import msgspec
import pytest

from thinwire.app.config.requests import ArrangeRequest
from thinwire.app.runs.migration import entries
from thinwire.app.runs.run_info import RunInfo

BUDGETS = {
    "plan.forward": "delta(entropy:1.9,first=entropy:3.7,second=entropy:2.5,by=token,weighted)",
    "plan.backward": "tokenwise:2.4",
}


def read(folder, loss="all", **stored):
    (folder / "config.toml").write_text(f'[data]\nloss = "{loss}"\n')
    (folder / "run.json").write_text(json.dumps({"run": "a", **stored}))
    return RunInfo.read(folder)


def test_removed_settings_leave_the_given_settings_and_the_request(tmp_path):
    settings = {"data.rules": 8, "data.estimate_lengths": True, "train.lr": 0.1}
    stored = {"given": {"settings": settings}, "arrange": {"recipe": {"others": settings}}}
    assert entries.drop_removed_settings(stored, tmp_path) == {
        "given": {"settings": {"train.lr": 0.1}},
        "arrange": {"recipe": {"others": {"train.lr": 0.1}}},
    }


def test_a_key_tells_that_others_could_join(tmp_path):
    assert read(tmp_path).meeting is None
    (tmp_path / "key").write_text("secret")
    assert read(tmp_path).meeting == {}
    assert read(tmp_path, meeting={"via": "relay"}).meeting == {"via": "relay"}


def test_an_export_that_names_no_run_is_the_run_s_own(tmp_path):
    (tmp_path / "export").mkdir()
    assert read(tmp_path).export_to == ""
    (tmp_path / "export/README.md").write_text("A model, trained with thinwire")
    assert read(tmp_path).export_to == "export"
    assert read(tmp_path, export_to=None).export_to is None


def test_the_digest_of_the_files_comes_from_the_held_out_records(tmp_path):
    (tmp_path / ".held-out.json").write_text(json.dumps({"sha256": "ab12", "records": []}))
    assert read(tmp_path).files_sha256 == "ab12"
    assert read(tmp_path, files_sha256="cd34").files_sha256 == "cd34"


def test_only_a_rank_without_a_dtype_gets_one(tmp_path):
    ranks = [{"device": "cuda:0"}, {"dtype": "float16"}]
    assert read(tmp_path, machines={"ranks": ranks}).machines["ranks"] == [
        {"device": "cuda:0", "dtype": "an unknown dtype"},
        {"dtype": "float16"},
    ]


def test_a_layout_becomes_the_home_and_what_the_user_has_given(tmp_path):
    settings = BUDGETS | {"pipeline.cuts": "2,3", "pipeline.stages": 3}
    layout = {"settings": settings, "processes": [1, 1, 1], "homes": [0, 2]}
    info = read(tmp_path, layout=layout)
    assert dict(info.given) == {"pipeline.cuts": "2,3"}
    assert (info.home.processes, [*info.home.order]) == ((1, 1, 1), [0, 2])
    assert (info.home.cuts, info.home.backward) == ("2,3", "tokenwise:2.4")


def test_named_codecs_of_a_measured_run_count_as_given(tmp_path):
    settings = {"plan.forward": "delta(int4)", "plan.backward": "int8"}
    info = read(tmp_path, layout={"settings": settings, "uses_all": True})
    assert (dict(info.given), info.given.arrange) == (settings, "all")
    assert not info.home.processes


def test_the_loss_of_completions_counts_as_given(tmp_path):
    assert dict(read(tmp_path, "completion", layout={"settings": {}}).given) == {
        "data.loss": "completion"
    }


def test_a_request_is_split_into_the_given_and_the_chosen(tmp_path):
    values = {"train.batch": 12, "train.lr": 0.1}
    info = read(tmp_path, arrange={"values": values, "lines": ["a"], "open_batch": [0, 99, False]})
    request = msgspec.convert(info.arrange, ArrangeRequest)
    assert (dict(request.given), request.given.arrange) == ({"train.lr": 0.1}, "auto")
    assert (request.recipe.batch, request.recipe.samples) == (12, 99)


@pytest.mark.parametrize("name", ["layout", "arrange", "machines", "given"])
@pytest.mark.parametrize("damage", [3, "text", [1], {"settings": 3, "values": 3, "ranks": 3}])
def test_a_damaged_entry_leaves_the_others(name, damage, tmp_path):
    assert read(tmp_path, steps=7, **{name: damage}).steps == 7

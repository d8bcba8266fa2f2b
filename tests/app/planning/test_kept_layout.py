"""A resumed run keeps its earlier options, and chooses the rest of its layout anew."""

import pytest

from thinwire.app.cli.arguments import parse_settings
from thinwire.app.config import by_name
from thinwire.app.config.choices import Arrangement, compose
from thinwire.app.config.config import JOINED, ConfigError
from thinwire.app.config.given import Given
from thinwire.app.planning.arrange.rearranging import record_resume
from thinwire.app.planning.resolve.resolve import Launcher, resolve
from thinwire.app.planning.resolve.resuming import load_to_resume
from thinwire.app.runs import out_folder
from thinwire.app.runs.run_info import RunInfo


def parse(line):
    return parse_settings(line.split(), "train", "", "")[1]


def resolve_new(line, nodes=None):
    given = Given().add(parse(f"--model.layers 8 {line}"))
    config = compose(given, None, Arrangement.for_machines(given, nodes))
    return resolve(config, Launcher(nodes=nodes))


def begin(folder, line, nodes=None):
    config = resolve_new(line, nodes)
    out_folder.write_config(folder, config)
    RunInfo.create(folder, given=config.given)


def resume(folder, line, nodes=None, world_size=None, log=None):
    typed = parse(line)
    if nodes:
        typed |= {"machines": nodes, "address": JOINED}
    config = load_to_resume(folder, typed, world_size, log)
    config = resolve(config, Launcher(world_size, world_size, nodes))
    out_folder.write_config(folder, config)
    record_resume(folder, config)
    return config


@pytest.mark.parametrize(
    ("earlier", "typed"),
    [
        ("--pipeline.cuts 1,2,3", "--nproc 2"),
        ("--pipeline.stages-per-rank 2 --pipeline.schedule LoopedBFS", "--nproc 3"),
        ("--pipeline.schedule V1F1B", "--nproc 4"),
        ("--nproc 4", "--parallel.data 2"),
        ("--nproc 4 --parallel.data 2", "--parallel.data 1"),
        ("--nproc 3", "--parallel.pipeline none"),
        ("--parallel.data 2 --parallel.shares 8,8", "--parallel.pipeline 1"),
    ],
)
def test_a_resumed_run_has_the_layout_of_a_new_one_with_all_its_options(earlier, typed, tmp_path):
    begin(tmp_path, earlier)
    notes = []
    found = by_name.to_values(resume(tmp_path, typed, log=notes.append))
    expected = by_name.to_values(resolve_new(f"{earlier} {typed}"))
    if "schedule" not in earlier:  # The run stays with the schedule that was chosen for it.
        del found["pipeline.schedule"], expected["pipeline.schedule"]
    assert found == expected
    assert not notes


def test_an_option_that_contradicts_a_typed_one_is_withdrawn_with_a_note(tmp_path):
    begin(tmp_path, "--pipeline.cuts 1,2,3 --pipeline.schedule LoopedBFS")
    notes = []
    config = resume(tmp_path, "--nproc 3", log=notes.append)
    assert (config.num_stages, config.pipeline.schedule) == (3, "LoopedBFS")
    assert notes == [
        "note: the new layout has no place for the run's earlier --pipeline.cuts 1,2,3"
    ]
    assert "pipeline.cuts" not in RunInfo.read(tmp_path).given
    assert resume(tmp_path, "--nproc 2").pipeline.cuts is None


def test_an_option_of_one_resume_holds_in_the_next(tmp_path):
    begin(tmp_path, "")
    resume(tmp_path, "--pipeline.stages 4")
    assert resume(tmp_path, "", world_size=1).num_stages == 4


@pytest.mark.parametrize(
    ("typed", "processes", "stages"),
    [("--nproc 1", 1, 1), ("--parallel.data 2", 4, 2), ("--link.transport memory", 1, 2)],
)
def test_choices_follow_the_typed_options(typed, processes, stages, tmp_path):
    begin(tmp_path, "")
    config = resume(tmp_path, typed)
    assert (config.processes, config.num_stages) == (processes, stages)


def test_given_processes_are_spread_over_more_machines_and_come_back(tmp_path):
    begin(tmp_path, "--nproc 4 --pipeline.cuts 1,2,3")
    spread = resume(tmp_path, "", nodes=2)
    assert (spread.nproc, spread.processes, spread.pipeline.cuts) == (2, 4, "1,2,3")
    alone = resume(tmp_path, "")
    assert (alone.nproc, alone.machines, alone.pipeline.cuts) == (4, None, "1,2,3")


def test_a_typed_option_that_suits_no_layout_is_refused_as_in_a_new_run(tmp_path):
    begin(tmp_path, "--pipeline.cuts 3")
    with pytest.raises(ConfigError) as expected:
        resolve_new("--nproc 9")
    with pytest.raises(ConfigError) as found:
        resume(tmp_path, "--nproc 9")
    assert str(found.value) == str(expected.value)


@pytest.mark.parametrize(
    ("earlier", "typed", "name", "value"),
    [
        ("--checkpoint.every none", "", "checkpoint.every", None),
        ("--link.rate 100mbit", "", "link.rate", "100mbit"),
        (
            "--checkpoint.keep-references false",
            "--checkpoint.every 5",
            "checkpoint.keep_references",
            False,
        ),
        ("", "--checkpoint.every 5", "checkpoint.keep_references", None),
    ],
)
def test_the_defaults_of_a_network_replace_no_earlier_option(earlier, typed, name, value, tmp_path):
    begin(tmp_path, earlier, nodes=2)
    assert by_name.to_values(resume(tmp_path, typed, nodes=2))[name] == value


def test_a_run_without_a_record_of_its_options_chooses_its_stages_anew(tmp_path):
    begin(tmp_path, "--nproc 4")
    RunInfo.update(tmp_path, given=None)
    notes = []
    assert resume(tmp_path, "--nproc 2", log=notes.append).num_stages == 2
    assert not notes


def test_an_unknown_option_in_the_record_is_ignored(tmp_path):
    begin(tmp_path, "")
    RunInfo.update(tmp_path, given=Given({"pipeline.tomorrow": 1}))
    assert resume(tmp_path, "").num_stages == 2


def test_an_earlier_option_gives_way_to_the_edges_of_the_plan(tmp_path):
    begin(tmp_path, "--nproc 2 --plan.edges 0:off")
    config = resume(tmp_path, "--parallel.data 2")
    assert (config.processes, config.num_stages) == (4, 2)


def test_an_earlier_option_gives_way_to_the_recorded_number_of_blocks(tmp_path):
    begin(tmp_path, "--pipeline.stages-per-rank 2")
    RunInfo.update(tmp_path, machines={"ranks": [{"blocks": 2}, {"blocks": 2}]})
    notes = []
    assert resume(tmp_path, "--nproc 3", log=notes.append).num_stages == 3
    assert notes[0].endswith("--pipeline.stages-per-rank 2")


@pytest.mark.parametrize(
    ("earlier", "typed", "bound"),
    [
        ({"plan.forward": "int4"}, {}, 0.01),  # as after an edit, or a resume that was refused
        ({"plan.max_kl": 0.01}, {"plan.forward": "int8"}, 0.01),
        ({}, {"plan.forward": "int8"}, None),
    ],
)
def test_only_a_typed_codec_lifts_a_bound_and_never_a_given_one(earlier, typed, bound, tmp_path):
    stored = {"model.kind": "causal-lm", "model.path": "a/model", "plan.max_kl": 0.01}
    out_folder.write_config(tmp_path, by_name.build(stored))
    RunInfo.create(tmp_path, given=Given(earlier))
    assert load_to_resume(tmp_path, typed).plan.max_kl == bound

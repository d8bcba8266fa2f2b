"""Runs with tensor parallelism, and the table of codecs by kind of traffic."""

import json

import pytest

from tests.app import pooled_runs as runs
from tests.app.train_line import read_arguments
from thinwire.app.config.config import ConfigError
from thinwire.app.planning.resolve import consistency, spec_checks

RAW = ["--forward=raw", "--backward=raw", "--gradients=raw"]
SLICED = "--parallel.tensor=2"


@pytest.fixture
def train(pool, tmp_path):
    def run(name, ranks, *options, resumed=False, **ending):
        first = [*runs.TINY, f"--data.path={runs.text_in(tmp_path)}", "--steps=6"]
        words, folder = [*([] if resumed else first), *options], tmp_path / name
        ended = pool.run(
            runs.run, words, str(folder), resumed, runs.Ending(**ending), world_size=ranks
        )
        assert {outcome.how for outcome in ended} == {"stopped" if ending else "complete"}
        run.shown = ended[0].shown
        return folder

    return run


def course(folder):
    return [r[name] for r in runs.records(folder) if "loss" in r for name in ("loss", "grad_norm")]


@pytest.mark.long
@pytest.mark.parametrize(
    ("slices", "options"),
    [
        (2, ["--model.tied", "--pipeline.schedule=1F1B"]),
        (2, ["--pipeline.schedule=ZBV"]),
        (2, ["--parallel.data=2", "--model.dropout=0.1"]),
        (4, ["--model.heads=4", "--train.frozen=1"]),
    ],
)
def test_slices_learn_what_whole_matrices_learn(train, slices, options):
    whole = train("whole", 4 // slices, *RAW, *options)
    sliced = train("sliced", 4, *RAW, *options, f"--parallel.tensor={slices}")
    assert course(sliced) == pytest.approx(course(whole), rel=1e-4)


@pytest.mark.parametrize(
    "options",
    [
        ["--plan.traffic.tensor_backward=int4:round=stochastic", "--train.frozen=2"],
        ["--parallel.data=2", "--plan.traffic=mzhybrid"],
        ["--parallel.data=2", "--gradients=ef(tile)", "--train.precision=fp16"],
        ["--parallel.data=2", "--parallel.sync-every=3"],
    ],
)
@pytest.mark.long
def test_slices_stay_alike_and_resume_to_the_bit(train, options):
    whole = train("whole", 4, SLICED, *options)
    saved = runs.digests(whole, ("model",))
    assert list(saved.values())[::2] == list(saved.values())[1::2]
    train("cut", 4, SLICED, *options, stop_at=3)
    runs.assert_equal_runs(whole, train("cut", 4, resumed=True))


@pytest.mark.long
def test_a_run_goes_on_with_other_slices(train):
    train("cut", 2, *RAW, SLICED, stop_at=3)
    resumed = train("cut", 1, "--parallel.tensor=1", resumed=True)
    assert course(resumed) == pytest.approx(course(train("whole", 1, *RAW)), rel=1e-4)


@pytest.mark.long
def test_small_messages_are_not_compressed(train):
    folder = train("run", 4, SLICED, "--plan.traffic=naive-zfp", "--plan.traffic.min-bytes=99999")
    summary = json.loads((folder / "summary.json").read_text())
    assert all(link["bits_per_value"] > 32 for link in summary["links"] + summary["tensor"])


@pytest.mark.long
def test_lossless_links_change_nothing_and_say_where_they_do_not_pay(train):
    lossless = train("zstd", 2, "--plan.traffic=naive-mpc", "--link.rate=10gbit")
    assert "zstd does not pay" in train.shown
    assert course(lossless) == course(train("raw", 2, *RAW))


def test_a_kind_goes_before_the_preset_and_an_option_before_the_file(tmp_path):
    file = tmp_path / "run.toml"
    file.write_text('[plan.traffic]\npreset = "zhybrid"\npipeline_backward = "int8"\nmin_bytes = 9')
    config = read_arguments([str(file), "--gradients=bf16"])
    plan = config.plan
    assert (plan.forward, plan.backward, plan.gradients) == ("zfp:16", "int8", "bf16")
    assert (config.traffic.tensor_forward, config.traffic.min_bytes) == ("zfp:16", "9")
    assert read_arguments([str(file), "--plan.traffic=naive-mpc"]).plan.backward == "raw:zstd"


@pytest.mark.parametrize(
    ("option", "line"),
    [
        ("--parallel.tensor=3", "model.heads 4 is not a multiple"),
        ("--gradients=topk:0.1", "doesn't go with --gradients"),
        ("--nproc=3", "start 2 or a multiple"),
        ("--train.compile=eager", "doesn't go with --train.compile"),
        ("--plan.traffic=hybrid", "did you mean 'zhybrid'"),
        ("--plan.traffic.tensor_forward=delta(int4)", "tensor_forward: .* is a scheme"),
        ("--plan.traffic.min_bytes=few", "min_bytes"),
    ],
)
def test_mistakes_are_one_line(option, line):
    with pytest.raises(ConfigError, match=line):
        spec_checks.check_plan(consistency.complete_config(read_arguments([SLICED, option])))

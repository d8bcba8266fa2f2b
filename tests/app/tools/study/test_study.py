"""``thinwire study``: real runs, resumable, and one table."""

from __future__ import annotations

import json
import signal
import time
from collections.abc import Sequence
from pathlib import Path
from typing import IO, Any

import pytest

from tests.app.pooled_runs import text_in
from tests.forks import Fork, thinwire
from tests.models import saved
from thinwire.app.config.config import ConfigError
from thinwire.app.tools.study import runner, study_command
from thinwire.app.tools.study.results import append, load
from thinwire.app.tools.study.study_command import read_options
from thinwire.utils.lock import FolderLock, is_held

GRID = """
title = "A tiny study"
seeds = 1
learning_rates = [0.001, 0.01]
rates = ["10mbit"]

[settings]
model.dim = 16
model.heads = 2
model.context = 16
train.batch = 8
train.epochs = 2
pipeline.microbatches = 4
data.validation = 0.2
data.path = "{0}"

[[plan]]
name = "fp32"
forward = "raw"
backward = "raw"

[[plan]]
forward = "topk:0.2"
backward = "topk:0.2,mask=shared"
"""


def forked(self: runner.Runner, words: Sequence[str]) -> tuple[Fork, IO[str], IO[str]]:
    """What starts a run of a study, which need not import torch."""
    process = thinwire(*words, cwd=Path.cwd(), more=runner._environment())
    return process, process.out.open(), process.err.open()


@pytest.mark.long
def test_a_run_that_diverges_is_a_result_and_the_study_continues(tmp_path, monkeypatch):
    grid = tmp_path / "tiny.toml"
    grid.write_text(GRID.format(text_in(tmp_path)).replace("[0.001, 0.01]", "[1e30, 0.01]"))
    monkeypatch.setattr(runner.Runner, "_process", forked)
    assert study_command.run([str(grid), "--out", str(tmp_path / "out")]) == 0
    failed = ["failed" in result for result in load(tmp_path / "out").values()]
    assert sorted(failed) == [False, False, True, True]


@pytest.mark.long
@pytest.mark.timeout(300)
def test_a_study_runs_what_it_lacks_and_tells_it(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    grid, out = tmp_path / "tiny.toml", tmp_path / "out"
    grid.write_text(GRID.format(text_in(tmp_path)))
    words = [str(grid), "--out", str(out), "--jobs", "2"]
    monkeypatch.setattr(runner.Runner, "_process", forked)
    assert study_command.run(words) == 0
    said = capsys.readouterr()
    assert (
        said.err.count("val loss with codec off") == 4
    )  # two plans at two rates; seed 0 is a trial
    results = load(out)
    assert len(results) == 4
    assert {result["lr"] for result in results.values()} == {0.001, 0.01}
    assert not list(out.glob("runs/*/rank-*"))  # checkpoints go, what was found stays
    assert "| `fp32` | 0.01 | 1 |" in said.out
    assert {path.name for path in out.iterdir()} >= {
        *("study.json", "study.md", "study.tex", "study.png")
    }

    def never(*_: Any) -> None:
        raise AssertionError("everything is there already")

    monkeypatch.setattr(runner.Runner, "_process", never)
    assert study_command.run([*words, "--json"]) == 0
    found = json.loads(capsys.readouterr().out)
    fp32, sparse = found["plans"]
    assert fp32["scores"]["off"] == fp32["scores"]["as-trained"]
    assert sparse["scores"]["off"] != sparse["scores"]["as-trained"]
    assert sparse["mbytes"] < fp32["mbytes"] / 3
    assert found["split"] == "val"

    lines = (out / "results.jsonl").read_text().splitlines(keepends=True)
    (out / "results.jsonl").write_text("".join(lines[:-1]))  # stopped before it was scored
    assert study_command.run([*words, "--json"]) == 0
    assert json.loads(capsys.readouterr().out) == found


@pytest.mark.long
def test_a_study_that_is_stopped_saves_its_runs_and_goes_on(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    grid, out = tmp_path / "tiny.toml", tmp_path / "out"
    text = GRID.format(text_in(tmp_path)).replace("train.epochs = 2", "train.steps = 1000000")
    grid.write_text(text.replace("learning_rates = [0.001, 0.01]\n", ""))
    with thinwire("study", str(grid), "--out", str(out), "--jobs", "1", cwd=tmp_path) as study:
        while not any("loss" in file.read_text() for file in out.glob("runs/*/metrics.jsonl")):
            assert study.poll() is None
            time.sleep(0.1)
        study.send_signal(signal.SIGTERM)
        _, said = study.communicate()
    assert study.returncode == 128 + signal.SIGTERM
    assert said.splitlines() == [
        "stopping: runs are saved, and go on with the same command",
        "thinwire: stopped by SIGTERM",
    ]
    (saved,) = out.glob("runs/*/rank-0")
    assert list(saved.glob("step-*"))
    assert not is_held(saved)  # nobody goes on in it
    for manifest in saved.glob("step-*/manifest.json"):
        manifest.write_text("{}")
    monkeypatch.setattr(runner.Runner, "_process", forked)
    with pytest.raises(
        ConfigError, match=r"is damaged.*; remove .*/runs/\w+ to run it from scratch"
    ):
        study_command.run([str(grid), "--out", str(out)])


@pytest.mark.long
@pytest.mark.timeout(400)
@pytest.mark.parametrize("name", ["aq-sgd", "rudakov"])
def test_a_study_of_a_paper_takes_another_model_and_needs_no_file(
    name, tmp_path, capsys, monkeypatch
):
    pytest.importorskip("transformers")
    model = saved.save(tmp_path / "model", num_hidden_layers=6, max_position_embeddings=64)
    width = json.loads(Path(model, "config.json").read_text())["hidden_size"]
    # Without a change of the interval, steps 3 and 9 would not be logged, and lack their points.
    settings = [f"model.path={model}", "train.batch=16", "train.eval_steps=3"]
    words = [name, "--seeds", "1", "--jobs", "2", "--out", str(tmp_path / "out"), "--json"]
    monkeypatch.setattr(runner.Runner, "_process", forked)
    assert study_command.run([*words, *(f"--set={setting}" for setting in settings)]) == 0

    findings = json.loads(capsys.readouterr().out)
    assert [plan["runs"] for plan in findings["plans"]] == [1] * len(findings["plans"])
    assert (tmp_path / "out/study.png").stat().st_size
    for result in load(tmp_path / "out").values():
        assert [point["step"] for point in result["curve"]] == [*range(3, 25, 3)]
        # The bits of every visit count, the first ones too.
        assert {link["values"] for link in result["links"]} == {4 * 96 * 64 * width}
        if result["plan"] == "float32":
            assert {link["payload_bytes"] for link in result["links"]} == {4 * 4 * 96 * 64 * width}


def test_a_run_that_is_refused_ends_the_study_with_its_line(tmp_path: Path) -> None:
    grid = tmp_path / "tiny.toml"
    grid.write_text(GRID.format(tmp_path / "nowhere"))
    with pytest.raises(ConfigError, match=r"fp32, seed 0, lr 0\.001: --data\.path: there is no"):
        study_command.run([str(grid), "--out", str(tmp_path / "out")])


def test_a_run_that_has_taken_no_step_starts_afresh(tmp_path, monkeypatch):
    grid = tmp_path / "tiny.toml"
    grid.write_text(GRID.format("text"))
    study = read_options([str(grid)]).grid
    case = study.case(study.plans[0], 0, None)
    run = tmp_path / "runs" / case.key
    run.mkdir(parents=True)
    (run / "run.json").write_text("{}")
    monkeypatch.setattr(runner.Runner, "_process", lambda self, words: (None, None, None))

    (run / "metrics.jsonl").write_text('{"step": 1, "loss": 5.0}\n')
    assert runner.Runner(tmp_path, 1, print)._start(case).resumed
    (run / "metrics.jsonl").unlink()
    assert not runner.Runner(tmp_path, 1, print)._start(case).resumed
    assert not run.exists()


def test_a_study_ends_if_its_data_change_between_two_runs(tmp_path):
    grid, text = tmp_path / "tiny.toml", tmp_path / "text.txt"
    grid.write_text(GRID.format(text))
    text.write_text("before")
    study = read_options([str(grid)]).grid
    assert study.case(study.plans[0], 0, None).key
    text.write_text("after")
    with pytest.raises(ConfigError, match="the data or the model have changed"):
        runner.Runner(tmp_path, 1, print).run(study.finals(study.plans[1], None))


@pytest.mark.long
def test_a_study_trains_again_after_its_data_have_changed(tmp_path, monkeypatch, capsys):
    grid, text = tmp_path / "tiny.toml", Path(text_in(tmp_path))
    one_run = GRID.format(text).replace("[0.001, 0.01]", "[0.01]").rpartition("[[plan]]")[0]
    grid.write_text(one_run)
    monkeypatch.setattr(runner.Runner, "_process", forked)
    tables = []
    for content in text.read_text(), text.read_text().swapcase():
        text.write_text(content)
        assert study_command.run([str(grid), "--out", str(tmp_path / "out")]) == 0
        tables.append(capsys.readouterr().out)
    assert tables[0] != tables[1]
    assert len({result["data"]["sha256"] for result in load(tmp_path / "out").values()}) == 2


def test_a_report_says_if_the_results_have_other_settings(tmp_path, capsys):
    append(tmp_path, {"key": "other", "seed": 0, "failed": "the loss is not finite"})
    words = ["aq-sgd", "--report", "--out", str(tmp_path), "--set", "model.path=mine"]
    assert study_command.run(words) == 0
    output = capsys.readouterr()
    assert "have other data or settings; give the same --set" in output.err
    assert "model.path=mine, " in output.out


def test_a_folder_that_cannot_be_a_studys_is_one_line(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(runner.Runner, "run", lambda self, cases: {})
    grid = tmp_path / "tiny.toml"
    grid.write_text(GRID.format("x"))
    (tmp_path / "file").write_text("")
    (tmp_path / "busy").mkdir()
    (tmp_path / "odd" / "results.jsonl").mkdir(parents=True)
    lock = FolderLock(tmp_path / "busy")
    for name, why in {
        "file": "can't keep the study in",
        "x" * 300: "can't keep the study in",
        "odd": "can't keep the study in",
        "busy": "is in use by another study",
    }.items():
        with pytest.raises(ConfigError, match=why):
            study_command.run([str(grid), "--out", str(tmp_path / name)])
    lock.release()
    with pytest.raises(ConfigError, match="--report: there is no study in"):
        study_command.run([str(grid), "--out", str(tmp_path / "none"), "--report"])
    (tmp_path / "empty").mkdir()
    assert study_command.run([str(grid), "--out", str(tmp_path / "empty"), "--report"]) == 0
    assert not list((tmp_path / "empty").iterdir())  # nothing found is nothing to write down


def test_words(tmp_path: Path) -> None:
    grid = tmp_path / "tiny.toml"
    grid.write_text(GRID.format("x"))
    options = read_options([str(grid), "--add", "int4", "--seeds", "2", "--jobs", "3", "--report"])
    assert [plan.name for plan in options.grid.plans][-1] == "int4 / int4"
    assert (options.grid.seeds, options.jobs, options.report) == (2, 3, True)
    assert options.folder == Path("studies/tiny")
    for words, why in {
        ("nothing",): "there is no study nothing; built-in ones:",
        (str(grid), "--seeds", "x"): "--seeds: 'x' is not an integer from 1 to 100",
        (str(grid), "--jobs", "0"): "--jobs: '0' is not an integer",
    }.items():
        with pytest.raises(ConfigError) as caught:
            read_options(words)
        assert why in str(caught.value)

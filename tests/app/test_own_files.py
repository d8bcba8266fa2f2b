"""thinwire deletes and replaces only the files that it has written."""

import argparse
import json
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest
from rich.console import Console

from tests.app.launch.scripted import write_shards
from tests.app.runs.test_new_folder import content, fill
from tests.app.train.test_run_comparison import make_run
from tests.blocks import ROOT
from thinwire.app.cli import main
from thinwire.app.config import by_name
from thinwire.app.config.config import ConfigError
from thinwire.app.launch.agent import meeting
from thinwire.app.launch.coordinator.totals import TrafficTotals
from thinwire.app.launch.job import Job
from thinwire.app.launch.script import checks, closing
from thinwire.app.launch.transfer.copies import CheckpointCopy
from thinwire.app.runs import run_folder
from thinwire.app.runs.checkpoint import checkpoint_part, copied
from thinwire.app.runs.run_info import RunInfo
from thinwire.app.tools.bench.pipeline import pipeline_command
from thinwire.app.tools.study import runner, study_command
from thinwire.app.train.checkpoint import checkpoints
from thinwire.app.train.report.overview import write_report
from thinwire.pipeline.single_process import process_group

PAGE = "<!doctype html>\n<title>My results with thinwire</title>"
STUDY = ROOT / "benchmarks/studies/replicas"


@pytest.fixture(autouse=True)
def _work_in_temporary_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_a_report_takes_another_name_than_the_users_page_and_keeps_it(tmp_path, capsys):
    make_run(tmp_path / "run", 1)
    fill(tmp_path, {"run/report.html": PAGE})
    for _ in range(2):
        assert main(["report", "run"]) == 0
        out, err = capsys.readouterr()
        assert out == "run/report-2.html\n"
        assert "report.html is not a report of thinwire" in err
    assert Path("run/report.html").read_text() == PAGE


def test_a_report_refuses_a_named_file_that_is_no_report(tmp_path, capsys):
    make_run(tmp_path / "run", 1)
    fill(tmp_path, {"index.html": PAGE})
    assert main(["report", "run", "--out=index.html"]) == 2
    assert "index.html is there, and is no report" in capsys.readouterr().err
    assert Path("index.html").read_text() == PAGE


@pytest.mark.parametrize(
    "earlier",
    ["", '<!doctype html>\n<html lang="en"><meta charset="utf-8"><title>thinwire</title>\nold'],
    ids=["empty", "released"],
)
def test_a_report_replaces_an_earlier_page(tmp_path, capsys, earlier):
    make_run(tmp_path / "run", 1)
    fill(tmp_path, {"run/report.html": earlier})
    assert main(["report", "run"]) == 0
    assert capsys.readouterr() == ("run/report.html\n", "")
    assert "uPlot" in Path("run/report.html").read_text()


def test_a_run_keeps_the_users_page_in_its_folder(tmp_path, capsys):
    make_run(tmp_path / "run", 1)
    fill(tmp_path, {"run/report.html": PAGE})
    write_report(Path("run"), Console())
    assert Path("run/report.html").read_text() == PAGE
    assert Path(capsys.readouterr().out.split()[-1]).exists()


@pytest.mark.parametrize("name", ["summary.json", "config.toml"])
def test_the_results_of_a_script_stay_in_the_out_folder(tmp_path, name):
    config = checks.resolve_config(by_name.build({"out": "results"}), 2, print)
    fill(tmp_path, {f"results/{name}": "mine"})
    closing.report_script_run(config, ["loop.py"], TrafficTotals({}), 1.0)
    assert content(tmp_path / "results") == {name: "mine"}
    assert len([*tmp_path.glob("runs/*/report.html")]) == 1


def test_a_folder_that_is_only_named_like_that_of_a_rank_stays(tmp_path):
    files = {"rank-16/adapter_model.safetensors": "mine", "rank-16/references/paper.pdf": "mine"}
    fill(tmp_path, files | {"rank-1/references/a-64.rows": "", "rank-1/.step-00000003/a": ""})
    (tmp_path / "rank-1/references/.lock").touch()
    for folder in checkpoint_part.rank_folders(tmp_path).values():
        checkpoints._delete_if_unlocked(folder)
    checkpoint_part.delete_references(tmp_path / "rank-16")
    assert content(tmp_path) == files
    assert not (tmp_path / "rank-1").exists()


def test_the_users_files_outlast_the_checkpoint_that_they_are_in(tmp_path, caplog):
    write_shards(tmp_path, 3)
    shard = tmp_path / "rank-0/step-00000003"
    files = {"merged/model.safetensors": "mine", "notes.txt": "mine"}
    fill(shard, files)
    checkpoint_part.delete_shard(shard)
    (rescued,) = shard.parent.iterdir()
    assert content(rescued) == files
    assert f"are in {rescued}" in caplog.text


def test_a_run_does_not_resume_among_the_checkpoints_of_another(tmp_path):
    write_shards(tmp_path / "disk", 3, "other")
    Path("run").mkdir()
    RunInfo.create(Path("run"), "id")
    config = by_name.build({"checkpoint.dir": "disk"})
    with process_group(), pytest.raises(ConfigError, match="another run in rank-0"):
        run_folder.open_to_resume(config, Path("run"), 0, 0)


@pytest.mark.parametrize("parent", ["disk", "disk/copy"])
def test_start_refuses_the_checkpoints_of_another_run_before_anybody_joins(tmp_path, parent):
    write_shards(tmp_path / parent, 3, "other")
    shutil.rmtree(tmp_path / parent / "rank-0")
    with pytest.raises(ConfigError, match=r"disk holds checkpoints of another run in .*rank-1"):
        meeting._check_job(by_name.build({"checkpoint.dir": "disk"}), Job("start"))


def test_the_folders_of_copies_keep_the_users_files(tmp_path):
    files = {"copy/notes.txt": "mine", "copy/rank-1/a.txt": "mine", "best-copy/a.bin": "mine"}
    fill(tmp_path, files)
    for step in (3, 5):
        write_shards(tmp_path / ".copy", step)
        copied.replace_copy(tmp_path / "copy", tmp_path / ".copy")
    CheckpointCopy(tmp_path, by_name.build({})).move_into_place(5)
    assert [path.name for path in tmp_path.glob("rank-*/*")] == ["step-00000005"] * 2
    for folder in tmp_path.glob("rank-*"):
        shutil.rmtree(folder)
    assert content(tmp_path) == files


@pytest.mark.parametrize(
    "name", ["results.jsonl", "study.json", "study.md", "study.tex", "study.png"]
)
def test_a_study_refuses_a_folder_in_which_it_would_change_the_users_file(tmp_path, capsys, name):
    fill(tmp_path, {name: json.dumps({"title": "mine"}, indent=2)})
    assert main(["study", "replicas", "--out=.", "--report"]) == 2
    assert f"{name} was not written by a study" in capsys.readouterr().err


@pytest.mark.long
def test_a_study_recognizes_the_files_of_an_earlier_one(tmp_path, monkeypatch):
    monkeypatch.setattr(
        "thinwire.app.tools.study.plot.draw", lambda *args: args[-1].write_text("plot")
    )
    shutil.copytree(STUDY, "out")
    results = study_command.load(STUDY)
    # The stored results stand for the present cases, whose keys change with the settings.
    runs = [next(iter(results.values()))]
    monkeypatch.setattr(study_command.tables, "final_results", lambda *args: runs)
    for _ in range(2):
        assert main(["study", "replicas", "--out=out", "--report"]) == 0
    assert Path("out/study.tex").exists()


def test_a_study_deletes_only_the_checkpoints_of_its_runs(tmp_path):
    write_shards(tmp_path, 3)
    files = {"rank-table.csv": "mine", "rank-8/adapter_model.safetensors": "mine"}
    fill(tmp_path, files)
    runner.Runner(tmp_path, 1, print)._clear(SimpleNamespace(done=True, folder=tmp_path))
    assert content(tmp_path) == files


def test_the_default_plot_of_a_benchmark_replaces_only_a_plot():
    from matplotlib.figure import Figure

    options = argparse.Namespace(plot=None, paper=True)
    Figure(figsize=(1, 1)).savefig("thinwire-paper.png")
    path = pipeline_command._parse_plot(options)
    path.write_text("mine")
    with pytest.raises(ConfigError, match="name another file with --plot"):
        pipeline_command._parse_plot(options)

"""A staying machine deletes only what its jobs have written, and no result's only copy."""

import dataclasses
import os
import random
import shutil
from pathlib import Path

import pytest

from tests.app.launch import scripted
from tests.app.launch.scripted import Computer, write_shards
from thinwire.app.config import by_name
from thinwire.app.config.address import MeetingPoint
from thinwire.app.config.requests import EvalRequest, as_json
from thinwire.app.launch.offer import RunOffer, Source
from thinwire.app.launch.pairing import folders, job, pairs, staying, tidying
from thinwire.app.launch.pairing.job import JobJoiner
from thinwire.app.launch.pairing.options import Limits
from thinwire.app.launch.transfer import inputs
from thinwire.app.runs.checkpoint import checkpoint_part
from thinwire.app.runs.joined_folder import JoinedFolders
from thinwire.app.runs.run_info import RunInfo
from thinwire.network.tls.key import Key

clock = scripted.clock
DAY_S = 86400
NAMES = ["notes.txt", "own.json", "run.log", "model.safetensors", "adapter/adapter.safetensors"]


@pytest.fixture(autouse=True)
def _work_folder(tmp_path, monkeypatch, clock):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.setattr(checkpoint_part, "flush", lambda path: None)
    monkeypatch.setattr(os, "fsync", lambda descriptor: None)
    (tmp_path / "work" / folders.JOBS).mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "work")


def make_source(setting, name):
    return Source(setting, name, "", {name: {".": [len(name), name]}}, False, True, name, [])


def write_file(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


def do_job(run, name="run", step=0, backup=0, is_complete=False, copies=True, ranks=(1,)):
    """Write what a job writes, and return its run folder. Without a step, it evaluates."""
    computer = Computer("attic", Path.cwd().parent)
    joiner = JobJoiner(computer, computer.caller.address, None, {}, Path())
    sources = [make_source("data.path", f"{run}.jsonl"), make_source("model.path", "weights")]
    settings = by_name.to_values(by_name.build({}))
    joiner.offer = RunOffer(settings, sources, None if step else as_json(EvalRequest()), run=run)
    joiner._record_use()
    for source in sources:
        for file in inputs.expected_files(source).values():
            write_file(file.path, file.path.name)
    known = JoinedFolders(computer.cache, "attic", run)
    earlier = known.find_earlier()
    preferred = earlier and Path(earlier.folder)
    folder, claim = known.claim(Path("runs", f"{name}-joined"), preferred, None)
    joiner.folder = folder
    if not (folder / "model").exists():
        write_file(folder / "model/config.json", "{}")
        joiner._record_use(written=[folder / "model/config.json"])
    if step:
        write_file(folder / "config.toml", f"checkpoint.copy = {str(copies).lower()}")
        write_shards(folder, step, run, ranks)
        write_file(folder / "rank-1/references/edge-64.rows", "rows")
        RunInfo.update(folder, committed=step)
    if backup:
        write_shards(folder / "backup", backup, run)
    joiner._record_use(is_complete)
    claim.release()
    return folder


def let_days_pass(days):
    for path in folders.JOBS.glob("*.json"):
        os.utime(path, (0, path.stat().st_mtime - days * DAY_S))


def tidy(runs=0, days=14):
    return [*tidying.delete_old_files(Limits(runs, days))]


def read_files(folder=Path()):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def list_steps(folder):
    return sorted({int(path.name[5:]) for path in folder.glob("rank-*/step-*")})


def test_old_finished_runs_go_whole_each_with_its_lines_and_shared_weights_stay(tmp_path):
    (tmp_path / "disk").mkdir()
    Path("runs").symlink_to(tmp_path / "disk")
    for name in ("old", "busy", "new"):
        do_job(name, name, 4, 4, is_complete=True)
        let_days_pass(1)
    _, claim = JoinedFolders(Path("../cache"), "attic", "busy").claim(
        Path("runs/busy-joined"), None, None
    )
    lines = tidy(runs=1)
    claim.release()
    data = inputs.download_dir(make_source("data.path", "old.jsonl"))
    assert [line.split(" in ")[1] for line in lines] == [
        f"{folder}, beyond --keep-runs 1" for folder in (Path("runs/old-joined"), data)
    ]
    assert sorted(path.name for path in Path("runs").iterdir()) == ["busy-joined", "new-joined"]
    tidy()
    assert read_files() == read_files(tmp_path / "disk") == {}


@pytest.mark.parametrize(
    ("fields", "steps"),
    [
        ({"backup": 2}, []),
        ({"backup": 2, "ranks": (0, 1)}, [4]),  # These make a whole model, which is newer.
        ({"backup": 4, "ranks": (0, 1)}, []),
        ({}, [4]),
        ({"copies": False, "is_complete": True}, [4]),
    ],
)
def test_an_old_run_loses_its_data_but_no_only_copy(fields, steps):
    folder = do_job("one", step=4, **fields)
    backup = read_files(folder / "backup")
    let_days_pass(13)
    assert tidy(runs=1) == []
    let_days_pass(2)
    assert tidy()
    assert (list_steps(folder), read_files(folder / "backup")) == (steps, backup)
    assert read_files(inputs.RECEIVED) == {}


@pytest.mark.parametrize("cause", ["has the result", "is trained further", "is another run"])
def test_a_finished_run_stays_if_its_folder(cause):
    folder = do_job("one", step=4, is_complete=True)
    if cause == "has the result":
        write_file(folder / "summary.json", "{}")
    elif cause == "is trained further":  # by a join without --stay
        RunInfo.update(folder, committed=8)
    else:
        RunInfo.update(folder, run="other")
    before = read_files(folder)
    tidy()
    assert read_files(folder) == before


def test_links_edited_files_and_foreign_logs_stay(tmp_path):
    folder = do_job("one", step=4, is_complete=True)
    shutil.move(folder / "rank-1", tmp_path / "disk")
    (folder / "rank-1").symlink_to(tmp_path / "disk")
    (data,) = inputs.RECEIVED.rglob("one.jsonl")
    data.write_text("my own chats")
    logs = [folders.JOBS / f"2027-01-{day:02}-120000.log" for day in range(1, 23)]
    for log in (*logs, folders.JOBS / "0-notes.log"):
        log.touch()
    moved = read_files(tmp_path / "disk")
    assert sum(".log, since" in line for line in tidy()) == 2
    assert (read_files(tmp_path / "disk"), data.read_text()) == (moved, "my own chats")
    assert {*folders.JOBS.glob("*.log")} == {*logs[2:], folders.JOBS / "0-notes.log"}


def test_each_run_keeps_its_own_place_in_the_owners_checkpoint_dir():
    root = Path("disk")
    assert job._choose_shard_root(root, "one") == root
    write_shards(root, 4, "one", (1,))
    assert [job._choose_shard_root(root, run) for run in ("one", "two")] == [root, root / "run-two"]


def test_a_record_of_2b6fd98b_is_tidied_by_the_same_rules():
    finished = do_job("one", "one", 4, 4, is_complete=True)
    stopped = do_job("two", "two", 4, 4)
    for path, record in folders.read_records(Path()).items():
        values = f'"folders": {[*record.folders]}, "is_unfinished": {record.is_unfinished}'
        path.write_text("{" + values.replace("'", '"').lower() + "}")
    let_days_pass(15)
    tidy()
    assert [list_steps(x) for x in (finished, stopped, stopped / "backup")] == [[], [], [4]]


@pytest.mark.long_except("0")
@pytest.mark.parametrize("seed", range(60))
def test_own_files_exports_and_backups_survive_any_order_of_events(seed, capsys):
    draw = random.Random(seed)
    own = {}  # the files of the user
    backups = {}  # of each unfinished run
    steps = dict.fromkeys("abcde", 0)
    point = MeetingPoint("office")
    pair = pairs.Pair("for-1", "office", True, Key().text, "office", 0, work_folder=str(Path.cwd()))
    for number in range(40):
        event = draw.choice(["train", "train", "evaluate", "write", "wait", "restart", "tidy"])
        run = draw.choice([*steps])
        name = draw.choice(["one", "two"])  # Runs may have the same name.
        if event == "train":
            steps[run] += 2
            is_complete = draw.random() < 0.5
            backup = draw.choice([0, steps[run] - 1, steps[run]])
            ranks = draw.choice([(1,), (0, 1)])
            folder = do_job(run, name, steps[run], backup, is_complete, ranks=ranks)
            backups[run] = {} if is_complete else read_files(folder / "backup")
        elif event == "evaluate":
            do_job(run, name)
        elif event == "write":
            places = [Path(), *sorted(path for path in Path().rglob("*") if path.is_dir())]
            for place in draw.sample(places, min(3, len(places))):
                path = place / draw.choice(NAMES)
                if not path.exists():
                    write_file(path, f"the user's file {number}")
                    own[path] = path.read_bytes()
        elif event == "wait":
            let_days_pass(draw.choice([1, 20, 400]))
        elif event == "restart":
            typed = {"keep-runs": [draw.choice("012")], "keep-days": [draw.choice(["0", "30"])]}
            request = staying.StayRequest(point, dict(draw.sample([*typed.items()], number % 3)))
            pair = dataclasses.replace(pair, options=request.merge_options(pair))
        before = read_files()
        if event != "wait":  # The staying process tidies when it starts, and after each job.
            staying._delete_old_files(pair)
        after = read_files()
        lines = capsys.readouterr().err
        for kept in (own, *backups.values()):
            assert kept.items() <= after.items(), event
        for path in before.keys() - after.keys():
            assert path.parent == folders.JOBS or f" in {Path(*path.parts[:2])}, " in lines

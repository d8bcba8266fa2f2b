"""``thinwire finetune`` on the ranks of torchrun."""

import json
import os
import shutil
import signal
import sys
import time
from functools import partial

import pytest
import torch.distributed as dist

from tests import forks
from tests.app.launch.hosts import hosts
from tests.app.launch.test_finetune import SHORT, assert_peft_reads_the_trained_model, write_chats
from tests.models import saved
from tests.ports import reserve_port
from thinwire.app.cli import main
from thinwire.app.launch.rendezvous import Rendezvous
from thinwire.app.runs import run_folder
from thinwire.app.runs.kept_samples import KEPT_SAMPLES, SAMPLES
from thinwire.app.runs.metrics import read_metrics
from thinwire.app.runs.run_info import RunInfo

FINETUNE = ["finetune", "base", "chats.jsonl", "--data.validation=held.jsonl", *SHORT]


def prepare(folder):
    saved.save(folder / "base", max_position_embeddings=1024, initializer_range=0.1)
    # Without its line breaks, the template ends a turn with the end-of-text token alone.
    (folder / "base" / "chat_template.jinja").write_text(saved.TEMPLATE.replace("\n", " "))
    write_chats(folder / "chats.jsonl", 40, 60)
    write_chats(folder / "held.jsonl", 6, 60)


def read_losses(run):
    return [record["loss"] for record in read_metrics(run) if "loss" in record]


def test_its_ranks_train_as_its_own_processes_do(tmp_path):
    prepare(tmp_path)
    (tmp_path / "old.toml").write_text("machines = 2\n")  # torchrun's ranks wait for no join.
    line = [*FINETUNE, "--config=old.toml", "--json"]
    shown = forks.as_ranks(partial(forks.command, line), 2, tmp_path)
    (run,) = (tmp_path / "runs").iterdir()  # All ranks have taken the name from the first one.
    assert json.loads(shown)["config"]["lora"]["rank"] == 16
    forks.done(*FINETUNE, "--nproc=2", "--threads=1", "--out=own", cwd=tmp_path)
    assert read_losses(run) == read_losses(tmp_path / "own")
    weights = "adapter/adapter_model.safetensors"
    assert (run / weights).read_bytes() == (tmp_path / "own" / weights).read_bytes()


@pytest.mark.parametrize("option", ["--nodes=2", "--via=relay", "--address=a", "--arrange=auto"])
def test_options_that_start_processes_are_refused(option, monkeypatch, capsys):
    for name in ("RANK", "LOCAL_RANK", "WORLD_SIZE"):
        monkeypatch.setenv(name, "1")
    assert main([*FINETUNE, option]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert line.endswith(f"leave {option.partition('=')[0]} out")


def type_torchrun(machines, *words):
    """Type the guide's line on each machine."""
    started = []
    for rank, host in enumerate(machines):
        options = ["--nnodes=2", f"--node-rank={rank}", "--master-addr=office"]
        command = [sys.executable, "-m", "torch.distributed.run", *options, "-m", "thinwire"]
        started.append(host.run(partial(os.execv, sys.executable, [*command, *words])))
    return started


@pytest.mark.long
@pytest.mark.timeout(400)
def test_two_hosts_resume_and_leave_the_adapter_on_the_first(tmp_path):
    with hosts(tmp_path, "office", "cloud") as machines:
        office, cloud = machines
        prepare(office.folder)
        shutil.copytree(office.folder, cloud.folder, dirs_exist_ok=True)
        run = office.folder / "run"
        # The emulated link leaves time for the signal.
        slow = ["--link.latency=300ms", "--link.rate=10mbit"]
        first, second = type_torchrun(machines, *FINETUNE, "--out=run", *slow)
        while not (run / "metrics.jsonl").exists() or not read_losses(run):
            assert first.poll() is None, office.shown
            time.sleep(0.05)
        first.send_signal(signal.SIGTERM)
        first.wait(100)
        second.wait(100)
        assert "-m thinwire finetune --resume run" in office.shown
        assert not (run / "adapter").exists()
        samples = [host.folder / "run" / KEPT_SAMPLES / SAMPLES for host in machines]
        assert all(path.exists() for path in samples)
        first, second = type_torchrun(machines, "finetune", "--resume=run")
        assert (first.wait(200), second.wait(200)) == (0, 0), office.shown + cloud.shown
        shown = first.out.read_text()
    assert "the run resumes after step" in shown
    assert not any(path.exists() for path in samples)
    assert_peft_reads_the_trained_model(run)
    assert not (cloud.folder / "run" / "adapter").exists()
    assert [folder.name for folder in run.glob("rank-*")] == ["rank-0"]
    # Each command that the run suggests works on the first machine.
    lines = [line.partition(": thinwire ")[2] for line in shown.splitlines()]
    suggested = [line.split() for line in lines if line]
    assert [words[0] for words in suggested] == ["chat", "export"]
    for words in suggested:  # llama.cpp does not know this model's tokenizer.
        forks.done(*(word.replace("gguf", "hf") for word in words), cwd=office.folder)


def start_rank(rank, folder, port, *options, local_size=1, line=(*FINETUNE, "--out=run")):
    """Start one of two ranks with torchrun's variables, but without torchrun's own output."""
    place = {"RANK": rank, "WORLD_SIZE": 2, "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port}
    place |= {"LOCAL_RANK": rank % local_size, "LOCAL_WORLD_SIZE": local_size}
    run = partial(forks.command, [*line, *options])
    return forks.Fork(run, folder, {name: str(value) for name, value in place.items()})


@pytest.mark.long
@pytest.mark.parametrize(
    ("mistake", "local_size"),
    [("the first has bad data", 2), ("the first has bad data", 1), ("the second has none", 1)],
)
def test_a_mistake_ends_all_ranks_in_one_line_and_leaves_the_folder_free(
    mistake, local_size, tmp_path
):
    office = tmp_path / "office"
    prepare(office)
    other = office if local_size == 2 else shutil.copytree(office, tmp_path / "cloud")
    if mistake == "the first has bad data":
        (office / "chats.jsonl").write_text("{\n")
    else:
        (other / "chats.jsonl").unlink()
    port = reserve_port()
    with (
        start_rank(0, office, port, local_size=local_size) as first,
        start_rank(1, other, port, local_size=local_size) as second,
    ):
        for rank in (first, second):
            (line,) = rank.communicate(100)[1].splitlines()
            assert (rank.returncode, "chats.jsonl" in line) == (2, True), line
    assert not [*office.glob("run/*")]


@pytest.mark.parametrize(
    "line",
    [pytest.param(FINETUNE, marks=pytest.mark.long), ["train", "--quick"]],
    ids=lambda line: line[0],
)
def test_ranks_with_other_settings_name_the_setting_before_they_read_data(line, tmp_path):
    if line == FINETUNE:
        prepare(tmp_path)
    port = reserve_port()
    line = [*line, "--out=run"]
    with (
        start_rank(0, tmp_path, port, "--train.lr=0.25", line=line) as first,
        start_rank(1, tmp_path, port, "--train.lr=0.5", line=line) as second,
    ):
        for rank in (first, second):
            (error,) = rank.communicate(100)[1].splitlines()
            assert rank.returncode == 2
            assert "train.lr is 0.25 on rank 0 and 0.5 on rank 1; type the same line" in error
    assert not (tmp_path / "run").exists()


@pytest.mark.long
@pytest.mark.parametrize("signum", [None, signal.SIGTERM, signal.SIGINT])
def test_a_run_that_ends_while_it_waits_for_a_machine_leaves_the_folder_free(signum, tmp_path):
    prepare(tmp_path)
    port = reserve_port()
    timeout = f"--pipeline.first-deadline={60 if signum else 6}"
    with start_rank(0, tmp_path, port, timeout) as first:
        # It agrees with all that the first rank says, but never gets as far as gloo.
        slow_rank = Rendezvous(dist.TCPStore("127.0.0.1", port, 2), 1, 2, verbose=False)
        slow_rank.meet(60)
        for name in ("given", "settings"):
            slow_rank.gather(name, slow_rank._store.get(f"{name}/0").decode())
        while "waiting for rank 1" not in first.err.read_text():
            assert first.poll() is None, first.err.read_text()
            time.sleep(0.05)
        if signum:
            assert (tmp_path / "run" / "config.toml").exists()
            first.send_signal(signum)
        assert first.wait(30) != 0
    assert not [*(tmp_path / "run").iterdir()]


@pytest.mark.long
@pytest.mark.timeout(400)
def test_restarted_ranks_resume_the_run_that_their_line_has_begun(tmp_path):
    prepare(tmp_path)
    line = [*FINETUNE, "--steps=30", "--checkpoint.every=2", "--threads=1"]
    options = ["--nproc-per-node=2", "--max-restarts=1", f"--master-port={reserve_port()}"]
    command = [sys.executable, "-m", "torch.distributed.run", *options, "-m", "thinwire", *line]
    with forks.Fork(partial(os.execv, sys.executable, command), tmp_path) as agent:
        while not any(RunInfo.read_if_any(run).committed for run in tmp_path.glob("runs/*")):
            assert agent.poll() is None, agent.err.read_text()
            time.sleep(0.02)
        ranks = [pid for pid, text in forks.descendants(agent.pid).items() if "-u -m" in text]
        os.kill(max(ranks), signal.SIGKILL)
        shown, errors = agent.communicate(300)
    assert agent.returncode == 0, errors
    assert "the run resumes after step" in shown
    (run,) = (tmp_path / "runs").iterdir()
    forks.done(*line, "--nproc=2", "--out=whole", cwd=tmp_path)
    assert read_losses(run) == read_losses(tmp_path / "whole")


@pytest.mark.long
@pytest.mark.parametrize("line", [(*FINETUNE, "--out=run"), ("finetune", "--resume=run")])
def test_a_job_that_was_killed_during_its_start_can_be_submitted_again(line, tmp_path):
    office = tmp_path / "office"
    prepare(office)
    cloud = shutil.copytree(office, tmp_path / "cloud")
    port = reserve_port()
    with start_rank(0, office, port) as first, start_rank(1, cloud, port):
        while not (office / "run/run.json").exists():
            assert first.poll() is None, first.err.read_text()
            time.sleep(0.005)
        first.kill()
    # The second machine has what a still earlier start has left.
    shutil.rmtree(cloud / "run", ignore_errors=True)
    (cloud / "run/rank-1").mkdir(parents=True)
    RunInfo.create(cloud / "run")
    port = reserve_port()
    with (
        start_rank(0, office, port, line=line) as first,
        start_rank(1, cloud, port, line=line) as second,
    ):
        assert (first.wait(100), second.wait(100)) == (0, 0), first.err.read_text()
    assert_peft_reads_the_trained_model(office / "run")


@pytest.mark.parametrize("other", ["notes.txt", "model/a", "rank-0/step-00000002/a", ".data/a"])
def test_a_folder_with_anything_of_value_is_not_taken_for_an_abandoned_start(other, tmp_path):
    RunInfo.create(tmp_path)
    (tmp_path / other).parent.mkdir(parents=True, exist_ok=True)
    (tmp_path / other).touch()
    before = {*tmp_path.rglob("*")}
    run_folder.clear_abandoned_start(tmp_path)
    assert {*tmp_path.rglob("*")} == before

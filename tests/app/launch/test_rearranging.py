"""A run arranges itself again when its machines change, and keeps the samples of each step."""

# ruff: noqa: F811  The fixtures are imported.

import dataclasses
import errno
import itertools
import json
import math
import os
import random
import shutil
import signal
import types

import pytest
import torch

from tests import forks
from tests.app.launch.scripted import TIMEOUT, clock, run, write_shards  # noqa: F401  fixtures
from tests.app.launch.test_finetune import layout, prepare
from tests.app.pooled_runs import TINY, text_in
from tests.chaos import Cluster
from tests.forks import with_device
from tests.released.store import losses_of
from tests.released.test_runs import ARCHIVES, LOSSES
from thinwire.app.config import by_name
from thinwire.app.config.choices import Arrangement, compose
from thinwire.app.config.config import ConfigError
from thinwire.app.config.given import Given
from thinwire.app.config.requests import from_json
from thinwire.app.launch.agent import port as opening
from thinwire.app.launch.coordinator.phases import Running
from thinwire.app.launch.machines import Machines
from thinwire.app.planning.arrange.rearranging import make_home, make_request, read_given
from thinwire.app.planning.resolve.choosing import build_sampler
from thinwire.app.runs import metrics, migration
from thinwire.app.runs.checkpoint import reachable
from thinwire.app.runs.migration import run_file
from thinwire.app.runs.run_info import Owner, Placement, RunInfo
from thinwire.app.tasks.registry import task_of

PIPELINE = {"machines": 3, "pipeline.stages": 3, "pipeline.cuts": "2,3", "plan.forward": "raw"}
MEASURED = Given(arrange="auto")


# The samples.


def draw_steps(settings, count=40):
    config = by_name.build({"train.batch": 8, "pipeline.stages": 1} | settings)
    samples = types.SimpleNamespace(epoch_size=101, rotation=None, is_shuffled=False)
    sampler = build_sampler(config, task_of(config), samples)
    return config, [*itertools.islice(sampler.iter_steps(), count)]


@pytest.mark.parametrize(("before", "after"), [(2, 1), (1, 3), (3, 2)])
def test_other_replicas_share_the_same_samples_in_each_step(before, after):
    config, expected = draw_steps({"parallel.data": before, "pipeline.microbatches": 2})
    request = make_request(config, MEASURED, Arrangement(), after, {})
    sampling = request.recipe.others["parallel.sampling"]
    config, steps = draw_steps({"parallel.data": after, "parallel.sampling": sampling})

    def list_samples(steps):
        return [(epoch, sorted(torch.cat(parts).tolist())) for epoch, parts in steps]

    assert list_samples(steps) == list_samples(expected)
    assert tuple(map(len, steps[0][1])) == config.shares


@pytest.mark.parametrize("text", ["8", "4:1", "0:1,8:1", "4:1;4:1", ""])
def test_a_wrong_sampling_is_refused(text):
    with pytest.raises(ConfigError, match="write shares with their micro-batches"):
        draw_steps({"parallel.sampling": text})


@pytest.mark.parametrize(
    "stored",
    [
        *({"layout": x} for x in (None, 3, {"settings": 1}, {"processes": [1], "homes": "ab"})),
        *({"given": x} for x in (3, {"settings": 1}, {"settings": {"parallel.data": "two"}})),
        *({"given": {}, "home": x} for x in (3, {"nprocs": "a"}, {"order": "ab"})),
    ],
)
def test_a_damaged_layout_is_that_of_the_settings(stored, tmp_path):
    (tmp_path / "run.json").write_text(json.dumps(stored))
    _, home = read_given(tmp_path, by_name.build(PIPELINE))
    assert home.processes == (1, 1, 1)


# The coordinator's decisions.


@pytest.fixture
def trio(run):
    """Start a run on three machines, whose layout was given unless another one is passed."""
    run.own.phase_name = "training"

    def start(given=None, **settings):
        settings = PIPELINE | settings
        home = Arrangement()
        if given is None:
            given = Given(settings)
            home = make_home(by_name.build(settings))
        run.start(settings, nodes=3, given=given, home=home)
        RunInfo.update(run.folder, steps=100)
        return run.machines("desk", "laptop", "cloud")

    return start


def lose(run, lost, *others, seconds=TIMEOUT + 1):
    lost.end()
    run.wait()
    run.get_ready(*others)
    run.wait(seconds)


def requests_of(machine):
    jobs = (message.get("request") for message in machine.heard("arranged"))
    return [from_json(job) for job in jobs if job]


def arrange(run, *machines, order=None):
    """Let the machines end their measuring, with a pipeline over those in ``order``."""
    order = [*range(len(machines))] if order is None else order
    request = requests_of(machines[0])[-1]
    count = len(order)
    chosen = dataclasses.replace(
        request.arrangement, machines=count, nprocs=None, nproc=1, stages=count
    )
    settings = by_name.to_values(compose(request.given, request.recipe, chosen))
    run.own.arrangement = {"order": order, "settings": settings, "stages": None}
    for machine in machines:
        machine.says("ended", code=0)
    run.wait()
    run.get_ready(*machines)


def save_and_stop(run, *machines):
    run.stop(machines)
    run.get_ready(*machines)


def last_slots(*machines):
    return [machine.heard("go")[-1]["slot"] for machine in machines]


def test_a_given_layout_shrinks_after_the_timeout_and_grows_back(run, trio):
    desk, laptop, cloud = trio()
    lose(run, laptop, desk, cloud, seconds=TIMEOUT - 5)
    assert not requests_of(desk)
    run.wait(6)
    (request,) = requests_of(cloud)
    fixed = request.arrangement
    assert (fixed.machines, fixed.forward, fixed.cuts) == (2, "raw", None)
    assert request.again.replicas == 1
    arrange(run, desk, cloud)
    assert last_slots(desk, cloud) == [0, 1]

    laptop = run.machine("laptop")
    save_and_stop(run, desk, cloud)
    assert requests_of(laptop)[-1].arrangement.cuts == "2,3"
    arrange(run, desk, laptop, cloud)
    assert last_slots(desk, laptop, cloud) == [0, 1, 2]
    assert desk.ending is None


def test_machines_that_are_too_small_are_measured_once_and_wait(run, trio):
    desk, laptop, cloud = trio()
    lose(run, laptop, desk, cloud)
    desk.fails("the run does not fit", code=2)
    run.wait(2)
    run.get_ready(desk, cloud)
    run.wait(10 * TIMEOUT)
    assert "the run stays paused for laptop (rank 1): the run does not fit" in cloud.lines
    assert len(requests_of(desk)) == 1
    laptop = run.machine("laptop")
    assert last_slots(desk, laptop, cloud) == [0, 1, 2]
    assert cloud.heard("arranged")[-1]["settings"]["pipeline.cuts"] == "2,3"


def test_a_machine_that_returns_during_the_measuring_gets_its_place(run, trio):
    desk, laptop, cloud = trio()
    lose(run, laptop, desk, cloud)
    laptop = run.machine("laptop")
    run.get_ready(desk, cloud)
    assert last_slots(desk, laptop, cloud) == [0, 1, 2]
    assert RunInfo.read(run.folder).home is None


def test_a_run_waits_as_long_as_the_steps_take_that_it_would_lose(run, trio):
    desk, laptop, cloud = trio()
    records = ({"step": step, "step_ms": 100e3} for step in range(1, 10))
    (run.folder / metrics.METRICS).write_text("".join(f"{json.dumps(x)}\n" for x in records))
    RunInfo.update(run.folder, committed=6)
    lose(run, laptop, desk, cloud)
    assert desk.lines[-1].startswith("the run waits 10 min for laptop (rank 1)")
    assert desk.lines[-1].endswith("it would begin again, and lose that much training")
    run.wait(500)
    assert not requests_of(desk)
    run.wait(50)
    arrange(run, desk, cloud)
    assert any("step 6 is only on a missing machine" in line for line in desk.lines)
    assert cloud.heard("go")[-1]["step"] == 0


def test_each_absence_is_weighed_anew(run, trio):
    desk, laptop, cloud = trio()
    records = ({"step": step, "step_ms": 100e3} for step in range(1, 61))
    (run.folder / metrics.METRICS).write_text("".join(f"{json.dumps(x)}\n" for x in records))
    RunInfo.update(run.folder, committed=6)
    lose(run, laptop, desk, cloud)
    laptop = run.machine("laptop", [(1, 6)])
    RunInfo.update(run.folder, committed=60)
    lose(run, laptop, desk, cloud, seconds=5000)
    assert not requests_of(desk)
    run.wait(1001)
    assert requests_of(desk)


def test_a_run_that_trains_longer_never_goes_back_behind_its_result(run, trio, monkeypatch):
    desk, laptop, cloud = trio()
    RunInfo.update(run.folder, committed=6)
    monkeypatch.setattr(reachable, "find_result_step", lambda *_: 6)
    lose(run, laptop, desk, cloud, seconds=10 * TIMEOUT)
    assert (requests_of(desk), "the run stays paused" in desk.lines[-1]) == ([], True)


def test_a_full_disk_keeps_a_run_paused_that_would_go_on_with_fewer(run, trio, monkeypatch):
    desk, laptop, cloud = trio()
    lose(run, laptop, desk, cloud)

    def refuse(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(run_file, "write_json", refuse)
    arrange(run, desk, cloud)
    assert (desk.ending, "No space left" in desk.lines[-1]) == (None, True)
    laptop = run.machine("laptop")
    assert last_slots(desk, laptop, cloud) == [0, 1, 2]


def test_a_late_machine_is_told_the_way_before_it_gets_any_file(run, trio):
    trio()
    late = run.connect("late")
    run.wait(11)
    code, line = late.ending
    assert (code, line.endswith("type there: AGAIN ON 4")) == (2, True)
    assert not late.heard("admitted")


def test_a_run_that_is_told_to_keep_its_machines_waits_for_them(run, trio):
    desk, laptop, cloud = trio(**{"parallel.rearrange": False})
    lose(run, laptop, desk, cloud, seconds=10 * TIMEOUT)
    assert (requests_of(desk), desk.ending) == ([], None)


def test_a_late_machine_that_is_no_gain_leaves_the_run_as_it_was(run, trio):
    machines = trio(MEASURED)
    late = run.machine("late")
    save_and_stop(run, *machines)
    assert requests_of(late)[-1].again.steps_left == 100
    arrange(run, *machines, late, order=[])
    code, line = late.ending
    assert (code, "not make the run faster" in line) == (0, True)
    assert line.endswith("AGAIN ON 4 --arrange all")
    assert machines[1].heard("arranged")[-1]["settings"]["pipeline.cuts"] == "2,3"
    assert [len(machine.heard("go")) for machine in machines] == [3, 3, 3]

    # The next one has to wait, so that the run trains in between.
    run.machine("later")
    run.wait(TIMEOUT - 5)
    assert len(machines[0].heard("save_and_stop")) == 1
    run.wait(6)
    assert len(machines[0].heard("save_and_stop")) == 2


def test_a_run_that_uses_all_machines_puts_no_newcomer_on_trial(run, trio):
    machines = trio(Given(arrange="all"))
    late = run.machine("late")
    save_and_stop(run, *machines)
    wishes = requests_of(late)[-1].again
    assert (wishes.uses_all, wishes.steps_left) == (True, 0)


def test_a_stop_of_the_user_ends_a_run_that_saves_for_a_newcomer(run, trio):
    machines = trio(MEASURED)
    late = run.machine("late")
    run.stop(machines, machines[0])
    assert (machines[0].ending[0], late.ending[0]) == (130, 130)


@pytest.mark.parametrize(("given", "is_measured"), [(MEASURED, True), (None, False)])
def test_all_screens_say_that_a_machine_is_back_with_another_device(run, trio, given, is_measured):
    desk, laptop, cloud = trio(given)
    lose(run, laptop, desk, cloud, seconds=1)
    laptop = run.machine("laptop", device="cuda (L4)")
    line = "laptop computes on cuda (L4), but its part of the run was arranged for the CPU"
    for machine in (desk, laptop, cloud):
        assert machine.heard("say").count({"line": line, "is_status": False}) == 1
        assert bool(requests_of(machine)) == is_measured
    if is_measured:
        arrange(run, desk, laptop, cloud)
        assert RunInfo.read(run.folder).placement.owners[1].device == "cuda (L4)"
    assert isinstance(run.coordinator.phase, Running)


def test_a_resumed_run_goes_on_alone_after_the_timeout(run):
    write_shards(run.folder, 4)
    RunInfo.update(run.folder, committed=4, steps=100)
    owners = [Owner(f"folder on {host}", host, "the CPU") for host in ("desk", "laptop")]
    stored = {"given": MEASURED, "placement": Placement(1, 0, owners)}
    run.start({"pipeline.stages": 2}, offer={"resumed": True}, **stored)
    desk = run.machine("desk", [(0, 4)])
    run.wait(TIMEOUT - 1)
    assert not requests_of(desk)
    run.wait(2)
    assert desk.lines[-1] == "laptop (rank 1) has not come back; trying to go on with desk"
    arrange(run, desk)
    orders = desk.heard("go")[-1]
    assert (orders["step"], orders["resumed"]) == (4, True)
    assert RunInfo.read(run.folder).placement == Placement(2, 4, owners[:1])


def test_an_arrangement_that_is_refused_at_its_first_start_is_undone(run, trio):
    machines = trio(MEASURED)
    before = RunInfo.read(run.folder).placement
    late = run.machine("late")
    save_and_stop(run, *machines)
    arrange(run, *machines, late)
    assert last_slots(*machines, late) == [0, 1, 2, 3]
    late.fails("its stage does not fit", code=2, is_early=True)
    run.wait(2)
    run.get_ready(*machines)
    line = "error: the run can't be arranged with this machine: late: its stage does not fit"
    assert (late.ending, machines[0].ending) == ((1, line), None)
    assert machines[1].heard("arranged")[-1]["settings"]["pipeline.cuts"] == "2,3"
    assert [len(machine.heard("go")) for machine in machines] == [4, 4, 4]
    assert RunInfo.read(run.folder).placement == before
    assert migration.read_settings(run.folder)["machines"] == 3


@pytest.mark.parametrize("rearranges", [False, True])
def test_a_resume_that_has_chosen_too_small_a_machine_can_go_on(run, rearranges):
    write_shards(run.folder, 4)
    owners = [Owner(f"folder on {host}", host, "the CPU") for host in ("desk", "laptop")]
    before = Placement(1, 0, owners)
    RunInfo.update(run.folder, committed=4, steps=100, placement=before)
    stored = {"given": MEASURED, "typed": Given(arrange="all"), "placement": before}
    settings = {"pipeline.stages": 2, "parallel.rearrange": rearranges}
    run.start(settings, nodes=3, offer={"resumed": True}, **stored)
    desk = run.machine("desk", [(0, 4)])
    laptop = run.machine("laptop", [(1, 4)])
    tiny = run.machine("tiny")
    arrange(run, desk, laptop, tiny)
    tiny.fails("it does not fit", code=2, memory="weights", cause="it does not fit", is_early=True)
    run.wait(2)
    if rearranges:  # The others go on without it after the timeout.
        assert (tiny.ending[0], laptop.ending, desk.ending) == (1, None, None)
    else:
        assert desk.ending == (2, "error: tiny: it does not fit")
        assert RunInfo.read(run.folder).placement == before
        assert migration.read_settings(run.folder)["machines"] == 2


def test_a_returning_machine_whose_memory_is_in_use_is_tried_again_later(run, trio):
    machines = trio(MEASURED)
    back = run.machine("back", [(3, 2)])
    save_and_stop(run, *machines)
    arrange(run, *machines, back)
    back.fails("out of memory", memory="weights", cause="out of memory", is_early=True)
    run.wait(2)
    run.get_ready(*machines, back)
    for machine in (*machines, back):
        assert "back: out of memory; the run tries that machine again later" in machine.lines
    assert isinstance(run.coordinator.phase, Running)
    assert (back.ending, run.coordinator.roster.size) == (None, 3)
    run.wait(2 * TIMEOUT)
    save_and_stop(run, *machines)
    arrange(run, *machines, back)
    assert run.coordinator.roster.size == 4


@pytest.mark.parametrize(
    ("address", "is_borrowed"), [("203.0.113.7:29600", True), ("127.0.0.1", False), ("desk", False)]
)
def test_only_a_number_that_is_not_this_machine_s_may_die(address, is_borrowed, monkeypatch):
    monkeypatch.setattr(opening, "is_here", lambda addresses: addresses[0][0] == "127.0.0.1")
    hint = opening.format_address_hint(Machines(address=address))
    assert ("dial 203.0.113.7; if that address has changed" in hint) == is_borrowed


# Whole runs.


def read_losses(folder):
    return [record["loss"] for record in metrics.read_metrics(folder) if "loss" in record]


@pytest.mark.long
@pytest.mark.timeout(600)
def test_three_unlike_gpus_lose_the_middle_one_and_take_it_back(tmp_path):
    words = ["finetune", "base", "chats.jsonl", "--data.validation=held.jsonl", "--steps=30"]
    words += ["--train.batch=8", "--train.examples=0", "--train.lr=0.002", "--model.dtype=float32"]
    spread = ["--nodes=3", "--pipeline.cuts=2,3", "--forward=raw", "--backward=raw", "--out=run"]
    # The latency makes the steps slow without using the CPU.
    spread += ["--link.rate=1gbit", "--link.latency=40ms", "--address=127.0.0.1"]
    spread += ["--pipeline.deadline=8", "--checkpoint.every=2"]
    with Cluster(tmp_path) as cluster:
        prepare(cluster, 24, num_hidden_layers=4)
        log = cluster.run / "coordinator.log"

        def join(name, nbytes):
            address = f"127.0.0.1:{cluster.port}"
            return cluster.typed(name, "join", address, **with_device("cuda", nbytes))

        first = cluster.typed("first", *words, *spread, **with_device("cuda", 4e9))
        middle = join("middle", 2e9)
        cluster.until(lambda: log.exists() and "(rank 1) has joined" in log.read_text())
        last = join("last", 3e9)
        cluster.until(lambda: len(cluster.losses()) > 6 and (cluster.run / "copy").exists(), 120)
        os.killpg(middle.pid, signal.SIGKILL)
        cluster.until(lambda: "is arranged for 2 machines" in log.read_text(), 120)
        cluster.until(lambda: layout(cluster.run) == (2, 1, 2))
        middle = join("middle", 2e9)
        cluster.until(lambda: "is arranged for 3 machines" in log.read_text(), 120)
        cluster.completes(first, middle, last)
        assert "now has 2 stages on 2 processes" in first.out.read_text()
        assert "now has 3 stages on 3 processes" in first.out.read_text()

    assert migration.read_settings(cluster.run)["pipeline.cuts"] == "2,3"
    assert (tmp_path / "last/runs/run-joined/rank-2/step-00000030").exists()
    assert (cluster.run / "adapter/adapter_model.safetensors").exists()
    forks.done(*words, "--nproc=1", "--out=alone", cwd=cluster.run.parent)
    alone = cluster.run.with_name("alone")
    assert cluster.losses() == pytest.approx(read_losses(alone), abs=1e-4)
    losses = [
        json.loads((x / "summary.json").read_text())["val_loss"] for x in (cluster.run, alone)
    ]
    assert losses[0] == pytest.approx(losses[1], abs=1e-4)


@pytest.mark.long
def test_replicas_that_resume_on_one_machine_keep_their_newest_step_and_their_losses(tmp_path):
    words = [*TINY, "--parallel.data=2", "--gradients=raw", "--steps=48", "--checkpoint.every=5"]
    with Cluster(tmp_path) as cluster:
        words.append(f"--data.path={text_in(tmp_path)}")
        machines = cluster.start(*words, "--out=run"), cluster.join()
        cluster.until(lambda: len(cluster.losses()) > 11)
        for machine in machines:
            machine.end()
        cluster.started.clear()
        saved = RunInfo.read(cluster.run).committed
        resumed = cluster.typed("first", "start", "--resume=run", "--nodes=1")
        cluster.completes(resumed)
        assert "in 1 replica instead of 2" in resumed.out.read_text()
    assert RunInfo.read(cluster.run).interruptions[-1]["step"] >= saved
    assert layout(cluster.run) == (1, 1, 1)
    forks.done("train", *words, "--nproc=2", "--out=whole", cwd=tmp_path)
    assert cluster.losses() == pytest.approx(read_losses(tmp_path / "whole"), abs=1e-4)


@pytest.mark.long
@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    ("before", "after", "joins"),
    [
        ([], ["--parallel.data=2", "--parallel.pipeline=1", "--pipeline.stages=1"], True),
        (["--parallel.data=2"], ["--nodes=1"], False),
    ],
    ids=["stages become replicas", "replicas become one"],
)
def test_the_best_model_outlasts_another_arrangement(before, after, joins, tmp_path):
    # The validation text does not follow the pattern, so that the best model is an early one.
    (tmp_path / "text").write_text("abcd" * 1350 + "".join(random.Random(0).choices("abcd", k=600)))
    words = [*TINY, f"--data.path={tmp_path / 'text'}", "--data.validation=0.1", "--out=run"]
    words += ["--steps=30", "--train.lr=0.02", "--train.eval-steps=4", "--forward=raw"]
    with Cluster(tmp_path) as cluster:
        first = cluster.start(*words, "--train.load-best-model-at-end=true", *before)
        second = cluster.join()
        cluster.until(lambda: len(cluster.losses()) > 12, 150)
        first.send_signal(signal.SIGINT)
        assert (first.wait(60), second.wait(60)) == (130, 130)
        stopped_at = len(cluster.losses())
        resumed = cluster.start("--resume=run", *after)
        cluster.completes(resumed, *([cluster.join()] if joins else []))
    assert 0 < RunInfo.read(cluster.run).best < stopped_at
    lowest = min(x.get("val_loss_codec", math.inf) for x in metrics.read_metrics(cluster.run))
    shown = forks.done("eval", "run", "--json", cwd=cluster.run.parent).stdout
    assert json.loads(shown)["scores"][0]["loss"] == pytest.approx(lowest, abs=1e-4)


@pytest.mark.long
@pytest.mark.timeout(400)
def test_the_best_model_outlasts_the_machine_that_has_saved_a_half_of_it(tmp_path):
    (tmp_path / "text").write_text("abcd" * 1350 + "".join(random.Random(0).choices("abcd", k=600)))
    words = [*TINY, f"--data.path={tmp_path / 'text'}", "--data.validation=0.1", "--out=run"]
    words += ["--steps=60", "--train.lr=0.02", "--train.eval-steps=4", "--forward=raw"]
    words += ["--checkpoint.every=4", "--pipeline.deadline=8"]
    # Copies are seconds apart, so the run has to be slow enough for a second one.
    words += ["--link.rate=1gbit", "--link.latency=80ms"]
    with Cluster(tmp_path) as cluster:
        first = cluster.start(*words, "--train.load-best-model-at-end=true")
        second = cluster.join()
        # The friend's disk is lost after a later checkpoint has replaced the best one in the copy.
        cluster.until(lambda: any(cluster.run.glob("copy/rank-1/step-000000[2-4]?")), 150)
        os.killpg(second.pid, signal.SIGKILL)
        cluster.completes(first)
    assert 0 < RunInfo.read(cluster.run).best < 20
    lowest = min(x.get("val_loss_codec", math.inf) for x in metrics.read_metrics(cluster.run))
    shown = forks.done("eval", "run", "--json", cwd=cluster.run.parent).stdout
    assert json.loads(shown)["scores"][0]["loss"] == pytest.approx(lowest, abs=1e-4)


@pytest.mark.long
@pytest.mark.parametrize(
    ("release", "case"), [("a89ab461", "finetune-pipeline"), ("bea3ee4c", "finetune-replicas")]
)
def test_a_released_run_of_two_machines_resumes_on_one(release, case, tmp_path):
    shutil.unpack_archive(ARCHIVES[release], tmp_path)
    home = tmp_path / case / "first"
    shown = forks.done("finetune", "--resume=run", "--nodes=1", cwd=home).stdout
    assert "now has 1 stage on 1 process" in shown
    # No codec is left between the stages or the replicas.
    assert losses_of(home / "run") == pytest.approx(LOSSES[release][case], abs=0.02)
    assert (home / "run/adapter/adapter_model.safetensors").exists()

"""A run pauses for a fault that can pass, and goes on by itself.

The decisions are tested with ``scripted``, without sockets and with a clock of their own.
"""

import errno
import json
import os
import re
import signal
import time

import pytest

from tests import forks
from tests.app.launch import scripted
from tests.app.launch.scripted import NO_PAUSE, TIMEOUT, codes_of_leaving, slots_of
from tests.app.pooled_runs import TINY, text_in
from tests.chaos import Cluster
from tests.ports import reserve_port
from thinwire.app.cli.join import join
from thinwire.app.config import by_name
from thinwire.app.config.config import ConfigError
from thinwire.app.launch.agent import kept_meeting
from thinwire.app.launch.local import workers
from thinwire.app.launch.offer import RunOffer, WorkerJob
from thinwire.app.runs.run_info import RunInfo
from thinwire.network.tls.dialling import NoThinwire, RunEnded, WrongKey
from thinwire.utils import ram

clock = scripted.clock
run = scripted.run
new_joiner = scripted.new_joiner

LIMIT = 1000
LIMITED = {"pipeline.pause_limit": LIMIT, "parallel.rearrange": False}
PRETRAINED = {"model.kind": "causal-lm", "model.path": "base"}  # It has ways to save memory.
RESUME = "; go on from step 4 on desk with: AGAIN"


def train(run, settings=None):
    """Begin a run on two machines, and let it save step 4."""
    run.start(LIMITED | PRETRAINED | (settings or {}))
    machines = run.machines("desk", "laptop")
    run.own.phase_name = "training"
    RunInfo.update(run.folder, committed=4, steps=100)
    return machines


def stay_awake(run, seconds):
    for _ in range(seconds // 10):
        run.wait(10)


def awaited(machine):
    return ["", *(message["awaited"] for message in machine.heard("pause"))][-1]


def relief(machine):
    return machine.heard("go")[-1]["relief"]


def run_out_of_memory(run, machines, **fields):
    fields = {"memory": "pass", "cause": "no room", **fields}
    machines[1].fails("no room", **fields)
    run.wait()
    run.get_ready(*machines)


def exhaust_memory(run, machines):
    """Fail with all settings, and return the lowest ones."""
    for _ in range(10):
        run_out_of_memory(run, machines)
        if awaited(machines[0]) or machines[0].ending:
            return relief(machines[0])
    raise AssertionError("the run neither pauses nor ends")


# The coordinator.


def test_a_machine_that_is_silent_beyond_the_timeout_is_waited_for(run):
    desk, laptop = train(run)
    laptop.silent = TIMEOUT + 1
    run.wait()
    run.get_ready(desk)
    assert (awaited(desk), len(desk.heard("halt"))) == (
        "waiting for laptop (rank 1) to come back",
        1,
    )
    assert laptop.ending is None  # Its command stays, and dials again.
    stay_awake(run, LIMIT - 10)
    back = run.machine("laptop", [(1, 4)])
    assert (slots_of(desk), slots_of(back), awaited(desk)) == ([0, 0], [1], "")


def test_a_pause_ends_the_run_after_the_limit(run):
    desk, laptop = train(run)
    laptop.end()
    run.wait()
    stay_awake(run, LIMIT)
    assert desk.ending is None
    run.wait(1)
    assert desk.ending == (1, f"error: laptop (rank 1) has not come back within 16.7 min{RESUME}")


@pytest.mark.parametrize(("returns", "code"), [(True, None), (False, 1)])
def test_a_starter_that_has_slept_past_the_limit_waits_only_a_moment(run, returns, code):
    desk, laptop = train(run)
    laptop.end()
    run.wait()
    run.wait(10 * LIMIT)
    run.wait(10)
    if returns:
        run.machine("laptop", [(1, 4)])
    stay_awake(run, 60)
    assert (desk.ending and desk.ending[0]) == code


def test_ranks_that_time_out_before_the_coordinator_do_not_end_the_run(run):
    desk, laptop = train(run)
    laptop.silent = TIMEOUT - 3
    desk.fails("no message from rank 1", consequence=True)
    run.wait(3)
    laptop.silent = 0
    run.get_ready(desk, laptop)
    assert (desk.ending, slots_of(laptop)) == (None, [1, 1])


def test_a_timeout_that_repeats_itself_ends_the_run(run):
    desk, _ = machines = train(run)
    for _ in range(4):
        assert desk.ending is None
        desk.fails("no message from rank 1", consequence=True)
        run.wait(3)
        run.get_ready(*machines)
    assert desk.ending == (1, f"error: desk: no message from rank 1 (after 3 restarts){RESUME}")


def test_a_run_does_not_wait_for_its_first_machines_beyond_the_limit(run):
    run.start(LIMITED)
    desk = run.machine("desk")
    stay_awake(run, LIMIT)
    assert (awaited(desk), desk.ending) == ("waiting for 1 more machine to join", None)
    run.wait(1)
    assert desk.ending[0] == 1


def test_a_machine_gets_its_stages_while_the_run_is_paused_for_another(run):
    stages = {"folder": "model", "partial": [], "slots": [{}] * 3}
    run.start(LIMITED | {"machines": 3}, nodes=3, stages=stages)
    desk = run.machine("desk")
    stay_awake(run, LIMIT - 10)
    assert awaited(desk)
    assert run.machine("laptop").heard("stages")


def test_a_joining_machine_that_is_stopped_only_pauses_the_run(run):
    desk, laptop = machines = train(run)
    run.stop(machines, laptop)
    line = "stopped at step 4, which is saved; the same line brings this machine back"
    assert (desk.ending, laptop.ending) == (None, (130, line))
    run.get_ready(desk)
    assert slots_of(run.machine("laptop", [(1, 4)])) == [1]


def test_a_second_ctrl_c_just_after_the_save_still_only_pauses_the_run(run):
    desk, laptop = train(run)
    laptop.says("stopping", number=signal.SIGINT)
    desk.says("ended", code=130)
    laptop.end()
    run.wait()
    run.wait()
    assert (desk.ending, awaited(desk)) == (None, "waiting for laptop (rank 1) to come back")


def test_a_machine_that_is_lost_while_another_pauses_the_run_is_waited_for(run):
    run.start(LIMITED | {"machines": 3}, nodes=3)
    desk, laptop, cloud = run.machines("desk", "laptop", "cloud")
    cloud.end()
    run.stop([desk, laptop], laptop)
    run.wait()
    assert "cloud (rank 2)" in awaited(desk)


@pytest.mark.parametrize(("settings", "stopping"), [({}, [0]), ({}, [0, 1]), (NO_PAUSE, [1])])
def test_any_other_stop_ends_the_run(run, settings, stopping):
    machines = train(run, settings)
    run.stop(machines, *(machines[slot] for slot in stopping))
    assert [(m.ending[0], len(m.heard("stopped"))) for m in machines] == [(130, 1)] * 2


def test_ranks_that_have_saved_though_no_user_has_asked_are_started_again(run):
    desk, _ = machines = train(run)
    run.stop(machines)
    run.get_ready(*machines)
    assert (slots_of(desk), desk.ending, desk.heard("stopped")) == ([0, 0], None, [])


def test_memory_is_waited_for_and_then_used_with_the_usual_settings(run):
    desk, _ = machines = train(run)
    lowest = exhaust_memory(run, machines)
    assert awaited(desk) == "waiting for memory on laptop"
    run.wait(20)
    assert (relief(desk), awaited(desk)) == ({}, "")
    run_out_of_memory(run, machines)
    assert relief(desk) == lowest != {}  # The ways in between are not tried again.
    run_out_of_memory(run, machines)
    attempts = len(desk.heard("go"))
    run.wait(20)
    assert len(desk.heard("go")) == attempts
    run.wait(20)
    assert (len(desk.heard("go")), relief(desk)) == (attempts + 1, {})


def test_trials_that_fail_do_not_put_off_the_limit(run):
    desk, _ = machines = train(run)
    for _ in range(LIMIT // 10 + 5):
        if not awaited(desk) and not desk.ending:
            exhaust_memory(run, machines)
        run.wait(10)
    assert desk.ending == (1, f"error: laptop: no room{RESUME}")


def test_a_run_that_has_never_fitted_ends_at_once(run):
    run.start()
    desk, _ = machines = run.machines("desk", "laptop")
    exhaust_memory(run, machines)
    assert desk.ending == (1, "error: laptop: no room")


def test_a_machine_that_returns_with_its_memory_still_taken_is_not_turned_away(run):
    desk, laptop = train(run)
    laptop.end()
    run.wait()
    run.get_ready(desk)
    back = run.machine("laptop", [(1, 4)])
    exhaust_memory(run, [desk, back])
    assert (back.ending, awaited(back)) == (None, "waiting for memory on laptop")


def test_lowered_settings_are_restored_after_a_checkpoint_and_ever_more_rarely(run):
    desk, _ = machines = train(run)
    waits = []
    step = 4
    for _ in range(2):
        run_out_of_memory(run, machines)
        assert relief(desk)["train.recompute"]
        halts = len(desk.heard("halt"))
        began = step
        while len(desk.heard("halt")) == halts:
            step += 1
            RunInfo.update(run.folder, committed=step)
            run.wait(30)
        waits.append(30 * (step - began))
        run.get_ready(*machines)
        assert relief(desk) == {}
    assert waits == [60, 120]


@pytest.mark.parametrize("slot", [0, 1])
def test_a_full_disk_is_waited_out(run, slot):
    desk, _ = machines = train(run)
    machines[slot].fails("no space", is_disk_full=True)
    run.wait()
    run.get_ready(*machines)
    line = f"waiting for disk space on {['desk', 'laptop'][slot]}"
    assert [awaited(machine) for machine in machines] == [line, line]
    run.wait(20)
    machines[slot].fails("too little room", code=2, is_early=True)
    run.wait(2)
    run.get_ready(*machines)
    assert awaited(desk) == line
    run.wait(40)
    assert (slots_of(desk), desk.ending) == ([0, 0, 0], None)


def test_another_error_in_a_shortage_is_shown_once_on_a_calm_screen(run):
    desk, laptop = machines = train(run)
    laptop.fails("no space", is_disk_full=True)
    for _ in range(3):
        run.wait(2)
        run.get_ready(*machines)
        run.wait(100)
        laptop.fails("there is no base", code=2, is_early=True)
    shown = [message["line"] for message in desk.heard("say") if not message["is_status"]]
    assert shown == ["laptop: no space", "laptop: there is no base"]


def test_a_device_that_keeps_failing_is_waited_for(run):
    desk, laptop = machines = train(run)
    for _ in range(4):
        assert awaited(desk) == ""
        laptop.fails("CUDA error: unknown error", is_device_error=True)
        run.wait()
        run.get_ready(*machines)
    assert (awaited(desk), desk.ending) == ("waiting for the device on laptop", None)


def test_a_machine_always_gets_its_start_without_kernels(run):
    desk, laptop = machines = train(run)
    for suspects_kernels in (False, False, False, True):
        laptop.fails("CUDA error", is_device_error=True, suspects_kernels=suspects_kernels)
        run.wait()
        run.get_ready(*machines)
    assert awaited(desk) == ""
    assert desk.lines[-1].endswith("it is started again, with --kernels plain on its machine")


def test_a_run_that_no_longer_fits_without_kernels_lowers_its_memory(run):
    desk, laptop = machines = train(run)
    for fields in ({"suspects_kernels": True}, {"code": 2, "memory": "weights", "is_early": True}):
        laptop.fails("it has failed", **fields)
        run.wait()
        run.get_ready(*machines)
    assert relief(desk)["train.recompute"]


def test_the_starting_machine_shows_and_keeps_the_reports_of_another(run):
    desk, laptop = train(run)
    run.own.bug_report.use_folder(run.folder)
    for _ in range(2):
        laptop.says("report", report={"text": "note: no gcc\x1b[2J", "is_shown": True})
    laptop.says("report", report={"text": "rank 1 has failed\nTraceback", "is_failure": True})
    laptop.fails("a bug", is_resumable=False)
    run.wait()
    assert desk.lines.count("laptop (rank 1): note: no gcc\\x1b[2J") == 1
    log = run.folder / "details.log"
    assert f"a bug; for a bug report, attach {log} on desk" in str(desk.ending)
    assert log.read_text().endswith("laptop (rank 1): rank 1 has failed\n  Traceback\n")


def test_a_killed_rank_is_named_on_a_calm_screen_and_keeps_its_settings(run):
    desk, laptop = machines = train(run)
    run.kill_a_rank(laptop, machines)
    assert (desk.heard("say")[-1]["is_status"], relief(desk)) == (False, {})


@pytest.mark.parametrize(("kills", "memory"), [(7, ""), (8, "weights")])
def test_only_the_kernels_counter_makes_a_kill_a_lack_of_memory(
    tmp_path, monkeypatch, kills, memory
):
    counter = tmp_path / "memory.events"
    counter.write_text("oom 9\noom_kill 7\noom_group_kill 0\n")
    monkeypatch.setattr(ram, "_VMSTAT", tmp_path / "missing")
    monkeypatch.setattr(ram, "oom_kill_files", lambda: [counter])
    monkeypatch.setattr(workers.Workers, "_spawn_worker", lambda *_: None)
    with workers.Workers(by_name.build({"nproc": 1})) as pool:
        pool.submit_job(WorkerJob({}))
        counter.write_text(f"oom 10\noom_kill {kills}\noom_group_kill 0\n")
        failure = pool._get_failure(0, -signal.SIGKILL)
    assert (failure.killed, failure.memory, "RAM" in failure.reason) == (True, memory, True)


# A machine that joins.


def greeted(machine, settings=None, **offer):
    """Let a machine take part in a run whose coordinator it then can't reach."""
    machine.config = by_name.build({"pipeline.deadline": TIMEOUT} | LIMITED | (settings or {}))
    offer = {"run": "id", "again": "AGAIN", **offer}
    machine.offer = RunOffer(by_name.to_values(machine.config), **offer)
    machine.starter_name = "desk"
    machine.link.connection = None
    return machine


def keep_dialling(machine, clock, seconds):
    for _ in range(seconds // 10):
        clock.now += 10
        machine.handle_lost_coordinator()


@pytest.mark.parametrize("error", [ConnectionRefusedError(), RunEnded(), NoThinwire()])
def test_a_refusal_is_silence(new_joiner, error):
    machine = greeted(new_joiner(error))
    machine.link.silent = TIMEOUT
    machine.handle_lost_coordinator()
    assert machine.exit_code is None
    machine.link.silent = TIMEOUT + 1
    machine.handle_lost_coordinator()
    assert (machine.next_absence.limit_s, codes_of_leaving(machine)) == (LIMIT, [])


@pytest.mark.parametrize(
    ("error", "settings", "offer", "silent"),
    [
        (WrongKey(), {}, {}, 6),
        (TimeoutError(), NO_PAUSE, {}, TIMEOUT + 1),
        (ConnectionRefusedError(), {"parallel.elastic": True}, {}, 6),
        (ConnectionRefusedError(), {}, {"run": None, "script": ["own.py"]}, 6),
    ],
    ids=["another key", "no pauses", "elastic", "script"],
)
def test_a_join_ends_where_waiting_is_of_no_use(new_joiner, error, settings, offer, silent):
    machine = greeted(new_joiner(error), settings, **offer)
    machine.link.silent = silent
    machine.handle_lost_coordinator()
    assert (machine.exit_code, machine.next_absence) == (1, None)


def test_a_join_waits_for_a_starter_that_is_gone_until_the_limit(new_joiner, clock, capsys):
    earlier = greeted(new_joiner(ConnectionRefusedError()))
    earlier.link.silent = TIMEOUT + 1
    earlier.handle_lost_coordinator()
    machine = new_joiner(ConnectionRefusedError())
    machine.link.connection = None
    machine.absence = earlier.next_absence
    since = time.strftime("%H:%M", time.localtime(clock.now))
    keep_dialling(machine, clock, LIMIT)
    assert machine.exit_code is None
    keep_dialling(machine, clock, 10)
    assert machine.exit_code == 1
    assert capsys.readouterr().err.count(f"paused since {since}; waiting for desk to answer") == 1


def test_a_join_that_is_typed_first_waits_for_twelve_hours(new_joiner, clock):
    machine = new_joiner(ConnectionRefusedError())
    machine.link.connection = None
    keep_dialling(machine, clock, 12 * 3600)
    assert machine.exit_code is None
    keep_dialling(machine, clock, 10)
    assert machine.exit_code == 1


def test_a_joining_machine_may_have_a_shorter_limit_than_the_run(new_joiner, clock):
    machine = greeted(new_joiner(own={"pipeline.pause_limit": 100}))
    machine.on_pause("waiting for memory on desk", 50)
    keep_dialling(machine, clock, 50)
    assert machine.exit_code is None
    keep_dialling(machine, clock, 10)
    assert machine.exit_code == 1


def test_a_join_waits_for_disk_space_while_it_prepares(run, new_joiner, monkeypatch, capsys):
    def refuse(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.chdir(run.folder)
    run.start({"device": "cpu"}, offer={"folder": "run"})
    starter = run.connect("laptop")
    starter.says("question", number=1, about="machine", values={"host": "laptop"})
    machine = new_joiner()
    serving = run.clock.create_task(machine.serve())
    with monkeypatch.context() as full:
        full.setattr(os, "mkdir", refuse)
        run.wait()
        machine.link.says("answer", **starter.heard("answer")[0])
        stay_awake(run, 60)
    assert (machine.link.heard("lacking")[-1], serving.done()) == ({"lack": "disk space"}, False)
    assert capsys.readouterr().err.count("; this machine waits for disk space") == 1
    assert not machine.link.heard("ready")
    run.wait(60)
    (ready,) = machine.link.heard("ready")
    assert ready["folder_id"] == RunInfo.read(run.folder / "runs/run-joined").folder_id != ""


@pytest.mark.parametrize("option", ["--pipeline.pause-limit=-1", "--pipeline.pause_limit=nan"])
def test_a_join_refuses_a_limit_that_is_no_time(option):
    with pytest.raises(ConfigError, match="pause_limit is"):
        join(["127.0.0.1", "--key=none", option])


def test_a_resume_on_a_full_disk_keeps_the_key(tmp_path, monkeypatch, capsys):
    RunInfo.create(tmp_path)
    kept_meeting.keep_key(tmp_path, "the-key")

    def refuse(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as full:
        full.setattr(os, "open", refuse)
        kept_meeting.keep_key(tmp_path, "the-key")
    assert (kept_meeting.read_kept(tmp_path).key, capsys.readouterr().err) == ("the-key", "")


# With processes.


@pytest.mark.long
@pytest.mark.timeout(300)
def test_a_join_that_was_typed_first_outlasts_a_restart_behind_a_relay(tmp_path):
    via = f"127.0.0.1:{reserve_port()}"
    token = {"THINWIRE_RELAY_TOKEN": "a-token-of-this-test"}
    words = [*TINY, f"--data.path={text_in(tmp_path)}", "--out=run", "--steps=100000"]
    with Cluster(tmp_path) as cluster:
        cluster.enter_context(forks.thinwire("relay", f"--address={via}", cwd=tmp_path, more=token))
        second = cluster.typed("second", "join", via)
        cluster.until(lambda: "waiting for" in second.err.read_text())
        first = cluster.typed("first", "start", *words, f"--via={via}", **token)
        cluster.until(cluster.losses)
        os.killpg(first.pid, signal.SIGKILL)
        cluster.until(lambda: "is silent" in second.err.read_text())
        steps = len(cluster.losses())
        first = cluster.typed("first", "start", "--resume=run", "--json")
        cluster.until(lambda: len(cluster.losses()) > steps)

        second.send_signal(signal.SIGTERM)
        assert second.wait(60) == 143, cluster.shown()
        cluster.until(lambda: re.search(r"paused since \d\d:\d\d; waiting", first.err.read_text()))
        cluster.until(lambda: not forks.descendants(first.pid))  # So no device is in use.
        time.sleep(1)
        assert "go on" not in first.err.read_text()
        first.send_signal(signal.SIGINT)
        assert first.wait(30) == 130, cluster.shown()
        assert "go on from step" in json.loads(first.out.read_text())["error"]

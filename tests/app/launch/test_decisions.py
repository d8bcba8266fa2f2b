"""The decisions of the coordinator and its agents when machines arrive, fail and leave.

The tests write the messages of the other ends and set the clock, as ``scripted`` describes.
"""

import json

import pytest

from tests.app.launch import scripted
from tests.app.launch.scripted import ARRANGE, NO_PAUSE, TIMEOUT, codes_of_leaving, slots_of
from thinwire.app.config import by_name
from thinwire.app.launch.agent import meeting, offering
from thinwire.app.launch.coordinator import log, phases
from thinwire.app.launch.job import Job
from thinwire.app.launch.machines import Machines
from thinwire.app.launch.offer import RunOffer
from thinwire.app.runs.run_info import RunInfo
from thinwire.network.tls.dialling import WrongKey
from thinwire.utils.disk import write_json

clock = scripted.clock
run = scripted.run
new_joiner = scripted.new_joiner


# A run of ``thinwire start``.


def test_the_ranks_start_once_all_machines_have_joined(run):
    run.start({"machines": 3}, nodes=3)
    desk, laptop = run.machines("desk", "laptop")
    assert desk.lines == ["laptop (rank 1) has joined; waiting for 1 more machine"]
    assert not desk.heard("go")
    cloud = run.machine("cloud")
    assert [slots_of(machine) for machine in (desk, laptop, cloud)] == [[0], [1], [2]]
    assert not desk.heard("go")[0]["resumed"]


def test_a_long_wait_for_machines_is_mentioned_once(run):
    run.start({"machines": 3}, nodes=3)
    desk = run.machine("desk")
    run.wait(9)
    assert desk.lines == []
    run.wait(2)
    run.wait(20)
    assert desk.lines == ["waiting for 2 more machines to join"]


def test_a_paired_machine_is_said_to_be_starting_until_it_has_connected(run):
    run.start({"machines": 3}, nodes=3)
    run.coordinator.starting["badge"] = "attic"
    desk = run.machine("desk")
    run.wait()
    awaited = desk.heard("status")[-1]["awaited"]
    assert awaited == "attic is starting; waiting for 1 more machine to join"
    run.machine("attic").says("badge", badge="badge")
    run.wait()
    assert desk.heard("status")[-1]["awaited"] == "waiting for 1 more machine to join"


def test_machines_get_the_ranks_of_their_newest_checkpoints(run):
    run.start({"machines": 3}, nodes=3)
    run.machine("desk")
    cloud = run.machine("cloud", [(1, 4), (2, 8)])
    laptop = run.machine("laptop", [(1, 8)])
    assert (slots_of(laptop), slots_of(cloud)) == ([1], [2])


def test_a_machine_too_many_is_turned_away(run):
    run.start({"parallel.rearrange": False})
    desk, _, cloud = run.machines("desk", "laptop", "cloud")
    assert cloud.ending is None  # It may have come for a machine whose loss does not show yet.
    run.wait(11)
    code, line = cloud.ending
    assert (code, line.partition(",")[0]) == (2, "error: the run has its 2 machines")
    assert desk.ending is None


def test_the_others_learn_where_the_result_is_once_all_have_ended(run):
    run.start()
    desk, laptop = run.machines("desk", "laptop")
    run.own.phase_name = "complete"
    desk.says("ended", code=0)
    run.wait()
    assert laptop.ending is None
    laptop.says("ended", code=0)
    run.wait()
    assert (desk.ending, laptop.ending) == ((0, ""), (0, "complete; the result is on desk"))
    assert run.coordinator.has_result


def test_a_killed_rank_makes_all_machines_resume(run):
    run.start()
    desk, laptop = machines = run.machines("desk", "laptop")
    run.kill_a_rank(laptop, machines)
    assert desk.lines[-1] == "laptop: rank 1 was killed; it is started again"
    for machine in machines:
        assert len(machine.heard("halt")) == 1
        assert [orders["resumed"] for orders in machine.heard("go")] == [False, True]


def test_a_rank_is_started_again_three_times_for_each_checkpoint(run):
    run.start()
    desk, laptop = machines = run.machines("desk", "laptop")
    for step in (4, 8):
        RunInfo.update(run.folder, committed=step)
        for _ in range(3):
            run.kill_a_rank(laptop, machines)
    assert desk.ending is None
    run.kill_a_rank(laptop, machines)
    line = (
        "error: laptop: rank 1 was killed (after 3 restarts); go on from step 8 on desk with: AGAIN"
    )
    assert desk.ending == laptop.ending == (1, line)


@pytest.mark.parametrize(
    ("why", "is_resumable", "remedy"),
    [
        ("nothing is left", False, ""),
        ("no room to train longer", True, "; go on from step 4 on desk with: AGAIN"),
    ],
)
def test_a_field_of_a_failure_decides_whether_resuming_is_suggested(run, why, is_resumable, remedy):
    run.start()
    desk, laptop = run.machines("desk", "laptop")
    RunInfo.update(run.folder, committed=4)
    laptop.fails(why, code=2, is_resumable=is_resumable)
    run.wait(2)
    assert desk.ending == (2, f"error: laptop: {why}{remedy}")


@pytest.mark.parametrize(
    ("phase_name", "remedy"),
    [("closing", "; go on from step 4 on desk with: AGAIN"), ("complete", "")],
)
def test_the_others_learn_how_to_resume_until_the_run_is_complete(run, phase_name, remedy):
    run.start()
    desk, laptop = run.machines("desk", "laptop")
    RunInfo.update(run.folder, committed=4)
    run.own.phase_name = phase_name
    desk.says("leaving", code=130, why="stopped")
    run.wait()
    assert laptop.ending == (1, f"error: desk: stopped{remedy}")


@pytest.mark.parametrize("start", [scripted.Run.start, scripted.Run.start_script])
def test_the_cause_of_a_failure_is_shown_though_its_consequence_is_reported_first(run, start):
    start(run)
    desk, laptop = run.machines("desk", "laptop")
    desk.fails("rank 1 is gone", consequence=True)
    run.wait(1)
    laptop.fails("the data has no column text", code=2)
    run.wait(2)
    assert desk.ending == laptop.ending == (2, "error: laptop: the data has no column text")


def test_a_cause_that_is_stuck_behind_a_file_is_waited_for(run):
    run.start(NO_PAUSE)
    desk, laptop = run.machines("desk", "laptop")
    laptop.is_congested = True
    rank = run.rank(desk)
    desk.fails("rank 1 is gone", consequence=True)
    rank.silent = TIMEOUT + 1
    run.wait(TIMEOUT + 1)
    assert not any("silent" in line for line in desk.lines)
    laptop.fails("ZeroDivisionError")
    run.wait()
    assert desk.ending == (1, "error: laptop: ZeroDivisionError")


def test_any_failure_after_a_step_is_retried_three_times_for_the_whole_run(run):
    run.start()
    desk, laptop = machines = run.machines("desk", "laptop")
    RunInfo.update(run.folder, committed=4)
    for victim in 2 * machines:
        assert desk.ending is None
        victim.fails("ZeroDivisionError")
        run.wait()
        run.get_ready(*machines)
    line = (
        "error: laptop: ZeroDivisionError (after 3 restarts); go on from step 4 on desk with: AGAIN"
    )
    assert desk.ending == laptop.ending == (1, line)


def test_a_lost_machine_ends_the_run_after_the_timeout(run):
    run.start(NO_PAUSE)
    desk, laptop = run.machines("desk", "laptop")
    laptop.end()
    run.wait()
    assert "has left; waiting up to 60 s for it, or for thinwire join" in desk.lines[-1]
    run.wait(TIMEOUT - 1)
    assert desk.ending is None
    run.wait(2)
    assert desk.ending == (1, "error: laptop (rank 1) has not come back within 60 s")


def test_only_a_machine_with_the_checkpoint_replaces_the_lost_one(run):
    run.start({"parallel.rearrange": False})
    desk, laptop = run.machines("desk", "laptop")
    scripted.write_shards(run.folder, 4, ranks=[0])
    RunInfo.update(run.folder, committed=4)
    laptop.end()
    run.wait()
    run.get_ready(desk)
    run.wait(1)
    code, line = run.machine("empty").ending
    assert (code, "alone has its checkpoint" in line) == (2, True)
    cloud = run.machine("cloud", [(1, 4)])
    run.wait(2 * TIMEOUT)
    assert (slots_of(desk), slots_of(cloud), desk.ending) == ([0, 0], [1], None)


@pytest.mark.parametrize(("seconds", "slots"), [(TIMEOUT / 2 - 1, []), (TIMEOUT / 2 + 1, [1])])
def test_a_new_join_replaces_a_silent_machine_after_half_the_timeout(run, seconds, slots):
    run.start()
    desk, laptop = run.machines("desk", "laptop")
    laptop.silent = laptop.down = seconds
    cloud = run.machine("cloud")
    desk.gets_ready()
    run.wait()
    assert slots_of(cloud) == slots


def test_machines_that_return_in_another_order_keep_their_slots(run):
    run.start({"machines": 3}, nodes=3)
    desk, *others = run.machines("desk", "laptop", "cloud")
    for machine in others:
        machine.end()
    run.wait()
    run.get_ready(desk)
    assert [slots_of(machine) for machine in run.machines("cloud", "laptop")] == [[2], [1]]


def test_a_silent_machine_is_named_and_ends_the_run_after_the_timeout(run):
    run.start(NO_PAUSE)
    desk, laptop = run.machines("desk", "laptop")
    for seconds in (6, 0, TIMEOUT - 1):
        laptop.silent = seconds
        run.wait()
    silent = "laptop (rank 1) is silent"
    assert [line.split(";")[0] for line in desk.lines[1:]] == [
        silent,
        "laptop (rank 1) is back",
        silent,
    ]
    assert desk.ending is None
    laptop.silent = TIMEOUT + 1
    run.wait()
    assert desk.ending == (1, "error: laptop (rank 1) has been silent for 60 s")


@pytest.mark.parametrize(
    ("is_connected", "paths", "why"),
    [
        (True, {"rank of desk": False}, "which is busy"),
        (False, {}, "which is busy"),  # It has not come to dial yet.
        (False, {"rank of desk": None}, "to which it has no connection"),
    ],
)
def test_a_rank_that_waits_says_for_whom_and_why(run, is_connected, paths, why):
    run.start()
    desk, laptop = run.machines("desk", "laptop")
    run.rank(laptop).says("links", sent=0, resent=0, paths=paths)
    run.rank(desk).says("waiting", name="rank of laptop", is_connected=is_connected)
    run.wait()
    run.wait(1)
    assert desk.lines[-1] == f"process 0 on desk waits for process 1 on laptop, {why}"


@pytest.mark.parametrize(
    ("is_relayed", "way"), [(True, "through the relay far"), (False, "directly")]
)
def test_a_run_with_a_relay_says_once_how_two_machines_are_connected(run, is_relayed, way):
    run.own.relay = ("far", 1)
    run.start()
    desk, laptop = run.machines("desk", "laptop")
    run.rank(laptop)
    run.rank(desk).says("links", sent=0, resent=0, paths={"rank of laptop": is_relayed})
    run.wait()
    assert desk.lines[1:] == [f"desk (rank 0) and laptop (rank 1) are connected {way}"]


def test_one_line_advises_a_relay_however_many_links_the_first_machine_relays(run):
    run.start({"machines": 4}, nodes=4)
    desk, *others = run.machines("desk", "laptop", "cloud", "attic")
    names = [f"rank of {name}" for name in ("desk", "laptop", "cloud", "attic")]
    for machine in (desk, *others):
        run.rank(machine).says("links", sent=0, resent=0, paths=dict.fromkeys(names, True))
    run.wait()
    (line,) = [line for line in desk.lines if "reach each other" in line]
    assert "share the upload of desk" in line
    assert "--via" in line


def test_a_run_says_how_much_its_relayed_links_slow_it_down(run):
    run.start({"machines": 3}, nodes=3, offer={"request": ARRANGE})
    machines = run.machines("desk", "laptop", "cloud")
    settings = {"machines": 3, "nproc": 1, "checkpoint.copy": False}
    run.own.arrangement = {
        "settings": settings,
        "order": [0, 1, 2],
        "stages": None,
        "slowdown": 2.5,
    }
    for machine in machines:
        machine.says("ended", code=0)
    run.wait()
    assert sum("about 2.5 times as slow" in line for line in machines[0].lines) == 1


def test_machines_train_in_the_order_that_arranging_has_chosen(run):
    run.start({"machines": 3}, nodes=3, offer={"request": ARRANGE})
    desk, laptop, cloud = machines = run.machines("desk", "laptop", "cloud")
    assert isinstance(run.coordinator.phase, phases.Measuring)
    settings = {"machines": 2, "nproc": 1, "checkpoint.copy": False}
    run.own.arrangement = {"settings": settings, "order": [0, 2], "stages": None}
    for machine in machines:
        machine.says("ended", code=0)
    run.wait()
    run.get_ready(desk, cloud)
    assert (laptop.ending[0], slots_of(desk), slots_of(cloud)) == (0, [0, 0], [2, 1])
    (job,) = cloud.heard("arranged")
    assert job == {"settings": settings, "again": "AGAIN ON 2", "request": None}
    assert not cloud.heard("go")[-1]["resumed"]
    assert isinstance(run.coordinator.phase, phases.Running)


def test_the_log_has_the_states_and_the_decisions(run):
    with log.log_to_folder(run.folder):
        run.start()
        desk, laptop = machines = run.machines("desk", "laptop")
        run.kill_a_rank(laptop, machines)
        desk.fails("out of memory")
        run.wait()
    lines = (run.folder / "coordinator.log").read_text().splitlines()
    expected = [
        "GATHERING -> RUNNING",
        "laptop: rank 1 was killed; it is started again",
        "attempt 2: laptop starts the ranks [1]",
        "GATHERING -> RUNNING",
        "exit code 1: error: desk: out of memory",
        "RUNNING -> ENDED",
    ]
    texts = (line.split(maxsplit=2)[2] for line in lines)
    assert [text for text in texts if text in expected] == expected


# The totals of the sockets.


def send_1230_bytes(run):
    """Let a run send 1,230 bytes between machines, of which 7 are sent again."""
    desk, laptop = run.machines("desk", "laptop")
    desk.sent_bytes = 50_000  # These stay on the machine.
    laptop.sent_bytes, laptop.received_bytes, laptop.resent_bytes = 200, 30, 2
    run.rank(desk).says("links", sent=1000, resent=5, paths={})
    run.wait()
    return desk, laptop


def test_a_resumed_run_counts_on_from_the_bytes_of_a_run_without_a_result(run):
    for _ in range(2):
        run.start()
        desk, laptop = send_1230_bytes(run)
        run.stop([desk, laptop], desk)
        assert not run.coordinator.has_result
        meeting._save_traffic(run.folder, run.totals.bytes_by_kind, run.coordinator)
    assert RunInfo.read(run.folder).sockets == {
        "all": [2460, 2460],
        "sent again": [14, 14],
    }


def test_the_summary_of_a_complete_run_explains_all_bytes_of_the_sockets(run):
    row = {"kind": "activations", "sent_bytes": 900, "uncompressed_bytes": 3600}
    write_json(run.folder / "summary.json", {"traffic": {"kinds": [row]}})
    run.start()
    for machine in send_1230_bytes(run):
        machine.says("ended", code=0)
    run.own.phase_name = "complete"
    run.wait()
    meeting._save_traffic(run.folder, run.totals.bytes_by_kind, run.coordinator)
    traffic = json.loads((run.folder / "summary.json").read_text())["traffic"]
    sent = {row["kind"]: row["sent_bytes"] for row in traffic["kinds"]}
    assert sent == {"activations": 900, "sent again": 7, "other overhead": 323}
    assert (traffic["sent_bytes"], traffic["uncompressed_bytes"]) == (1230, 3930)


# Scripts.


def test_a_script_without_local_steps_ends_when_a_machine_leaves(run):
    run.start_script()
    desk, laptop = run.machines("desk", "laptop")
    laptop.end()
    run.wait()
    code, line = desk.ending
    assert code == 1
    assert line.startswith("error: laptop (rank 1) has left; type the same lines again")


def test_a_script_is_complete_when_it_has_ended_on_all_machines(run):
    run.start_script()
    desk, laptop = run.machines("desk", "laptop")
    desk.says("ended", code=0)
    run.wait(TIMEOUT)
    assert desk.ending is None
    laptop.says("ended", code=0)
    run.wait()
    assert laptop.ending == (0, "the script has ended")


def test_a_script_that_has_ended_without_closing_its_link_is_not_taken_for_frozen(run):
    run.start_script()
    desk, laptop = run.machines("desk", "laptop")
    rank = run.rank(laptop)
    laptop.says("ended", code=0)
    rank.silent = TIMEOUT + 1  # Rank 0 is still saving.
    run.wait()
    assert desk.ending is None


# Jobs that only read a stored run, such as ``eval`` and ``chat``.


def test_a_job_without_a_run_folder_ends_when_a_machine_leaves(run):
    run.start(folder=None)
    desk, laptop = run.machines("desk", "laptop")
    laptop.end()
    run.wait()
    assert desk.ending == (1, "error: laptop (rank 1) has left; type the same lines again")


def test_a_job_that_has_shown_its_result_succeeds_whatever_the_others_report(run):
    run.start(folder=None)
    desk, laptop = run.machines("desk", "laptop")
    desk.says("ended", code=0)
    laptop.fails("rank 0 is gone", consequence=True)
    run.wait(3)
    assert desk.ending == (0, "")


def test_a_new_join_ends_a_job_that_waits_for_a_killed_machine(run):
    run.start(folder=None)
    desk, laptop = run.machines("desk", "laptop")
    laptop.silent = laptop.down = 6
    run.machine("laptop")
    run.wait(11)
    assert desk.ending == (1, "error: laptop (rank 1) has left; type the same lines again")


# A machine that joins.


def test_a_wrong_key_ends_the_join_at_once(new_joiner, capsys):
    machine = new_joiner(WrongKey("the key is wrong"))
    machine.handle_lost_coordinator()
    assert codes_of_leaving(machine) == [2]
    assert "type the line that thinwire start has shown" in capsys.readouterr().err


def test_a_join_waits_for_a_closed_port_until_the_first_timeout(new_joiner, clock, capsys):
    machine = new_joiner(ConnectionRefusedError(), NO_PAUSE)
    machine.link.connection = None
    for _ in range(round(by_name.build({}).pipeline.first_deadline)):
        clock.now += 1
        machine.handle_lost_coordinator()
    assert capsys.readouterr().err.count("is the port open?") == 1
    assert codes_of_leaving(machine) == []
    clock.now += 1
    machine.handle_lost_coordinator()
    assert codes_of_leaving(machine) == [1]


@pytest.mark.parametrize(
    ("error", "codes"), [(TimeoutError(), []), (ConnectionRefusedError(), [1])]
)
def test_a_machine_waits_for_a_silent_coordinator_unless_its_port_is_closed(
    new_joiner, capsys, error, codes
):
    machine = new_joiner(error)
    machine.starter_name = "desk"
    machine.offer = RunOffer(again="AGAIN")
    machine.link.silent = 6
    machine.handle_lost_coordinator()
    assert codes_of_leaving(machine) == codes
    assert "type there: AGAIN, then join again here" in capsys.readouterr().err


# The relay, the key and the line that resumes a run.


def test_the_loss_and_the_return_of_a_relay_are_each_said_once(capsys):
    report = meeting._make_relay_reporter("far")
    for error in (None, ConnectionRefusedError(), TimeoutError(), None, None):
        report(error)
    lost, back = capsys.readouterr().err.splitlines()
    assert "check that thinwire relay runs there" in lost
    assert back == "thinwire: the relay is back"


def test_the_verbose_line_that_resumes_a_run_repeats_how_the_machines_meet(monkeypatch):
    request = Job("start", machines=Machines(address="desk", listen="29600", send="data,model"))
    assert (
        offering._format_resume_command("run", request, 3)
        == "thinwire start --resume run --nodes 3"
    )
    monkeypatch.setattr(offering, "is_verbose", lambda: True)
    assert offering._format_resume_command("run", request, 3) == (
        "thinwire start --resume run --nodes 3 --address desk --listen 29600 --send data,model"
    )


# Too little memory.

PRETRAINED = {"model.kind": "causal-lm", "model.path": "base", "lora.rank": 8}


def runs_out(run, victim, machines, memory):
    victim.fails("rank 1: no room. Close other programs", memory=memory, cause="rank 1: no room")
    run.wait()
    run.get_ready(*machines)


def test_all_machines_go_on_with_less_memory_until_no_way_is_left(run):
    run.start(PRETRAINED)
    desk, laptop = run.machines("desk", "laptop")
    runs_out(run, laptop, [desk, laptop], "pass")
    assert desk.lines[-1].endswith("goes back to its last checkpoint, with --train.recompute")
    assert all(machine.heard("go")[-1]["relief"]["train.recompute"] for machine in (desk, laptop))
    for _ in range(4):
        runs_out(run, laptop, [desk, laptop], "pass")
    assert laptop.heard("go")[-1]["relief"]["pipeline.microbatch_tokens"] == 1
    assert desk.ending[0] == 1


def test_a_replacement_that_is_too_small_is_turned_away_and_the_run_waits_on(run):
    run.start(PRETRAINED)
    desk, laptop = run.machines("desk", "laptop")
    laptop.end()
    run.wait()
    run.get_ready(desk)
    run.wait(1)
    tiny = run.machine("tiny")
    runs_out(run, tiny, [desk, tiny], "pass")
    runs_out(run, tiny, [desk], "weights")
    assert tiny.ending[1].endswith("tiny: rank 1: no room; that machine is too small for the run")
    assert desk.ending is None
    run.wait(1)
    assert run.machine("large").heard("go")[-1]["relief"] == {}

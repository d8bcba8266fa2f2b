"""The decisions of the coordinator when replicas come and go, with ``scripted`` machines."""

import signal

import pytest

from tests.app.launch import scripted
from tests.app.launch.scripted import ARRANGE, TIMEOUT, slots_of
from thinwire.app.runs.run_info import RunInfo

clock = scripted.clock
run = scripted.run

ELASTIC = {"machines": 3, "parallel.data": 3, "parallel.elastic": True}


def roster_after(step, rank):
    rank.says("question", number=1, about="roster", values={"step": step})
    return rank.heard("answer")[-1]["value"]


def two_replicas(run, start=scripted.Run.start):
    """Begin elastic training with two of three replicas; returns the machines and the ranks."""
    start(run, ELASTIC)
    machines = run.machines("desk", "laptop")
    return machines, [run.rank(machine, step=0) for machine in machines]


def test_the_replica_that_has_trained_longest_leads_a_new_group(run):
    run.start(ELASTIC)
    desk, laptop = run.machines("desk", "laptop")
    behind = run.rank(desk, step=4)
    assert not behind.heard("admitted")
    ahead = run.rank(laptop, step=8)
    members = [[1, ["rank of laptop"]], [0, ["rank of desk"]]]
    roster = {"members": members, "generation": 1, "is_first": True}
    assert behind.heard("admitted") == ahead.heard("admitted") == [roster]


def test_replicas_form_a_group_if_arranging_has_made_the_run_elastic(run):
    run.start(offer={"request": ARRANGE})
    machines = run.machines("desk", "laptop")
    settings = ELASTIC | {"machines": 2, "nproc": 1, "parallel.data": 2}
    run.own.arrangement = {"settings": settings, "order": [0, 1], "stages": None}
    for machine in machines:
        machine.says("ended", code=0)
    run.wait()
    run.get_ready(*machines)
    ranks = [run.rank(machine, step=0) for machine in machines]
    assert all(rank.heard("admitted") for rank in ranks)


def test_the_only_replica_waits_for_a_copy_that_takes_longer_than_the_timeout(run):
    scripted.write_shards(run.folder / "copy", 4)
    run.start(ELASTIC | {"machines": 4, "parallel.data": 2})
    desk = run.machine("desk", [(0, 4)])
    laptop = run.machine("laptop", [(1, 4)])
    RunInfo.update(run.folder, committed=4)
    laptop.end()
    run.wait()
    run.get_ready(desk)
    assert run.machine("cloud").heard("copy")
    run.wait(TIMEOUT + 1)
    assert desk.ending is None


def test_all_members_admit_a_new_replica_after_the_same_step(run):
    _, (fast, slow) = two_replicas(run)
    assert roster_after(1, fast) is None
    cloud = run.machine("cloud")
    assert cloud.heard("go")[0]["follows"]
    new = run.rank(cloud, step=0)
    roster = roster_after(2, fast)
    assert [roster_after(step, slow) for step in (1, 2, 3)] == [None, roster, None]
    assert [slot for slot, _ in roster["members"]] == [0, 1, 2]
    assert (roster["generation"], roster["is_first"]) == (2, False)
    assert new.heard("admitted") == [roster]


def test_the_others_go_on_without_a_replica_that_has_left(run):
    (desk, laptop), (rank, _) = two_replicas(run)
    laptop.end()
    run.wait()
    run.wait(2 * TIMEOUT)
    assert desk.lines[-1] == "laptop (rank 1) has left; the others go on"
    assert rank.heard("drop") == [{"names": ["rank of laptop"]}]
    assert (desk.ending, desk.heard("halt")) == (None, [])


@pytest.mark.parametrize(
    ("since_exchange", "down", "is_dropped"), [(21, 11, True), (19, 11, False), (21, 9, False)]
)
def test_a_replica_is_dropped_when_an_exchange_is_due_and_it_was_away_for_half_a_round(
    run, since_exchange, down, is_dropped
):
    _, (present, away) = two_replicas(run)
    run.wait(20)
    roster_after(1, present)  # So a round takes 20 s.
    away.down = down
    run.wait(since_exchange)
    assert bool(present.heard("drop")) == bool(away.ended) == is_dropped


def test_a_replica_for_which_another_has_waited_too_long_is_started_again(run):
    (desk, laptop), (waiting, late) = two_replicas(run)
    waiting.says("overdue", name="rank of laptop")
    run.wait()
    assert (bool(late.ended), bool(waiting.ended), laptop.heard("halt")) == (True, False, [])
    run.wait(5)
    assert desk.lines[-1] == "replica 1 has not answered; it is started again"
    assert (len(laptop.heard("halt")), len(desk.heard("halt"))) == (1, 0)


def test_the_last_replica_is_never_dropped(run):
    run.start(ELASTIC, nodes=1)
    rank = run.rank(run.machine("desk"), step=0)
    rank.down = 30
    run.wait(30)
    assert rank.heard("admitted")
    assert not rank.ended


def test_a_returning_machine_gets_its_former_replica_slot(run):
    run.start(ELASTIC, nodes=1)
    run.machine("desk")
    assert slots_of(run.machine("cloud", slot=2)) == [2]


def test_another_replica_has_the_result_if_the_first_one_fails(run):
    (desk, laptop), _ = two_replicas(run)
    desk.fails("out of memory", memory="pass")
    run.wait()
    assert laptop.lines[-1] == "desk: out of memory; the others go on"
    assert run.own.stop_others(signal.SIGINT)
    assert laptop.heard("stop") == [{"number": signal.SIGINT}]
    laptop.says("ended", code=0)
    run.wait()
    assert desk.ending == (0, "complete; the result is in the run folder of laptop (rank 1)")
    assert not run.coordinator.has_result


def test_a_new_machine_does_not_begin_the_run_again_from_an_older_step(run):
    (desk, laptop), _ = two_replicas(run)
    RunInfo.update(run.folder, committed=8)
    laptop.end()
    run.wait()
    desk.fails("rank 0 was killed", killed=True)
    run.wait()
    new = run.rank(run.machine("cloud"), step=0)
    assert not new.heard("admitted")
    run.wait(TIMEOUT + 1)
    assert desk.ending[1].startswith("error: no replica that has the model is left; go on from")


@pytest.mark.parametrize(("failing", "code"), [(0, 1), (1, 0)])
def test_an_elastic_script_fails_only_for_an_error_on_rank_0(run, failing, code):
    machines, _ = two_replicas(run, scripted.Run.start_script)
    machines.pop(failing).fails("ZeroDivisionError")
    run.wait()
    machines[0].says("ended", code=0)
    run.wait()
    assert machines[0].ending[0] == code

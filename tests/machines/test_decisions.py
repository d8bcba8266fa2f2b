"""The decisions of the coordinator and its agents when machines arrive, fail and leave.

The coordinators are the real ones. The tests write the messages of the other ends, and set the
clock, so there are no sockets and no waiting.
"""

import asyncio
import dataclasses
import datetime
import json
import signal
import time
from types import SimpleNamespace

import pytest
import torch.distributed as dist

from thinwire.config import by_name
from thinwire.config.choices import Arrangement, Recipe
from thinwire.config.config import ConfigError
from thinwire.config.given import Given
from thinwire.config.requests import ArrangeRequest, as_json
from thinwire.config.run_info import RunInfo
from thinwire.launch import pause, torchrun
from thinwire.launch.agent import agent, by_address, joiner, meeting
from thinwire.launch.coordinator import (
    arrivals,
    coordinator,
    log,
    no_recovery,
    quorum,
    records,
    recovery,
    scripts,
    shortage,
)
from thinwire.launch.coordinator.totals import TrafficTotals
from thinwire.launch.job import RunOffer
from thinwire.launch.protocol import conversation
from thinwire.network import interfaces
from thinwire.network.tls.dialling import WrongKey
from thinwire.train.checkpoint import metrics
from thinwire.utils.disk import write_json
from thinwire.utils.errors import LinkError

TIMEOUT = 60
HERE = "127.0.0.1"
NO_PAUSE = {"pipeline.pause_limit": 0}
ELASTIC = {"machines": 3, "parallel.data": 3, "parallel.elastic": True}
#: These modules read the clock.
TIMED = (arrivals, records, coordinator, joiner, quorum, recovery, no_recovery, scripts, shortage)
TIMED += (pause, torchrun)


class Clock:
    """Replaces the module ``time``."""

    def __init__(self):
        self.now = 1000.0

    def monotonic(self):
        return self.now

    localtime = staticmethod(time.gmtime)
    strftime = staticmethod(time.strftime)
    time = monotonic

    def sleep(self, seconds):
        self.now += seconds


class Wire:
    """Replaces a link; the test is its other end."""

    def __init__(self, name, deliver):
        self.name = name
        self.connection = True
        self.ended = ""
        self.down = self.silent = 0.0
        self.sent_bytes = self.received_bytes = self.resent_bytes = 0
        self._deliver = deliver
        self._messages = []

    def send(self, channel, data):
        if not self.ended:
            self._messages.append(json.loads(data))

    def end(self, why="it has left"):
        self.ended = why
        self.connection = None

    async def leave(self, patience):
        self.end()

    def says(self, kind, **values):
        self._deliver(0, json.dumps([kind, values]))

    def fails(self, why, code=1, killed=False, consequence=False):
        self.says("failed", failure=[code, why, killed, consequence])

    def heard(self, kind):
        return [values for other, values in self._messages if other == kind]

    @property
    def lines(self):
        return [message["line"] for message in self.heard("say")]

    @property
    def ending(self):
        """The exit code and the last line, or None while the machine is in the run."""
        return next(((end["code"], end["line"]) for end in self.heard("end")), None)


class Run:
    """A coordinator on the machine ``desk``, in an event loop that runs only during ``wait``."""

    def __init__(self, folder, clock):
        self.folder = folder
        self.clock = clock
        self.loop = asyncio.new_event_loop()
        self.own = SimpleNamespace(
            link=Wire(b"desk", None), phase_name=None, relay=None, on_say=print
        )
        RunInfo.create(folder)

    def start(self, settings=None, kind=recovery.RecoveryPolicy, nodes=2, request=None, **choices):
        defaults = {"machines": 2, "nproc": 1, "checkpoint.copy": False}
        config = by_name.build(defaults | {"pipeline.deadline": TIMEOUT} | (settings or {}))
        self.totals = TrafficTotals(RunInfo.read(self.folder).sockets)
        offer = RunOffer(by_name.to_values(config), run="id", again="AGAIN", request=request)
        setup = recovery.Setup(offer, nodes, self.folder, self.totals, "AGAIN ON {}".format)
        setup = dataclasses.replace(setup, **choices)
        given = ({}, "LINE") if kind is no_recovery.NoRestartPolicy else (setup,)
        self.coordinator = coordinator.Coordinator(config, self.own, lambda run: kind(run, *given))
        self._leading = self.loop.create_task(self.coordinator.serve())

    def wait(self, seconds=0.0):
        self.clock.sleep(seconds)
        for _ in range(4):
            self.loop.run_until_complete(asyncio.sleep(0))
        if self._leading.done():
            self._leading.result()

    def machine(self, host, parts=(), slot=0):
        wire = self.coordinator._get_or_add_link(host.encode(), (HERE, HERE))
        wire.says("machine", host=host)
        wire.says("ready", parts=parts, slot=slot)
        self.wait()
        return wire

    def machines(self, *hosts):
        return [self.machine(host) for host in hosts]

    def rank(self, machine, step=None):
        """Start the one rank of a machine; with a ``step`` it asks to be admitted."""
        orders = machine.heard("go")[-1]
        name = f"rank of {machine.name.decode()}"
        wire = self.coordinator._get_or_add_link(
            f"{name} {orders['attempt']}".encode(), (HERE, HERE)
        )
        card = [name, HERE, 1]
        wire.says("rank", attempt=orders["attempt"], rank=orders["slot"], card=card, store=0)
        if step is not None:
            wire.says("knock", step=step)
        self.wait()
        return wire

    def kill_a_rank(self, victim, machines):
        """Report a killed rank, after which all machines get ready again."""
        victim.fails("rank 1 was killed", killed=True)
        self.wait()
        for machine in machines:
            machine.says("ready", parts=[])
        self.wait()

    def close(self):
        for task in asyncio.all_tasks(self.loop):
            task.cancel()
        self.loop.run_until_complete(asyncio.sleep(0))
        self.loop.close()


@pytest.fixture
def clock(monkeypatch):
    clock = Clock()
    for module in TIMED:
        monkeypatch.setattr(module, "time", clock)
    return clock


@pytest.fixture
def run(tmp_path, clock, monkeypatch):
    monkeypatch.setattr(conversation, "Link", Wire)
    monkeypatch.setattr(coordinator, "TICK_S", 0)
    monkeypatch.setattr(coordinator, "IDLE_TICK_S", 0)
    monkeypatch.setattr(coordinator.socket, "gethostname", lambda: "desk")
    run = Run(tmp_path, clock)
    yield run
    run.close()


def slots_of(machine):
    return [orders["slot"] for orders in machine.heard("go")]


def roster_after(step, rank):
    rank.says("question", number=1, about="roster", values={"step": step})
    return rank.heard("answer")[-1]["value"]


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


def test_machines_get_the_ranks_of_their_newest_checkpoints(run):
    run.start({"machines": 3}, nodes=3)
    run.machine("desk")
    cloud = run.machine("cloud", parts=[[1, 4], [2, 8]])
    laptop = run.machine("laptop", parts=[[1, 8]])
    assert (slots_of(laptop), slots_of(cloud)) == ([1], [2])


def test_a_machine_too_many_is_turned_away(run):
    run.start()
    desk, _, cloud = run.machines("desk", "laptop", "cloud")
    assert cloud.ending is None  # It may have come for a machine whose loss does not show yet.
    run.wait(11)
    assert cloud.ending == (2, "error: the run has its 2 machines")
    assert desk.ending is None


def test_the_others_learn_where_the_result_is_once_all_have_ended(run):
    run.start()
    desk, laptop = run.machines("desk", "laptop")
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
    line = "error: laptop: rank 1 was killed; go on from step 8 on desk with: AGAIN"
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
    laptop.says("failed", failure=[2, why, False, False], is_resumable=is_resumable)
    run.wait()
    assert desk.ending == (2, f"error: laptop: {why}{remedy}")


@pytest.mark.parametrize("kind", [recovery.RecoveryPolicy, scripts.ScriptPolicy])
def test_the_cause_of_a_failure_is_shown_though_its_consequence_is_reported_first(run, kind):
    run.start(kind=kind)
    desk, laptop = run.machines("desk", "laptop")
    desk.fails("rank 1 is gone", consequence=True)
    run.wait(1)
    laptop.fails("the data has no column text", code=2)
    run.wait()
    assert desk.ending == laptop.ending == (2, "error: laptop: the data has no column text")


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
    run.start()
    desk, laptop = run.machines("desk", "laptop")
    RunInfo.update(run.folder, committed=4)
    laptop.end()
    run.wait()
    desk.says("ready", parts=[[0, 4]])
    code, line = run.machine("empty").ending
    assert (code, "alone has its checkpoint" in line) == (2, True)
    cloud = run.machine("cloud", parts=[[1, 4]])
    run.wait(2 * TIMEOUT)
    assert (slots_of(desk), slots_of(cloud), desk.ending) == ([0, 0], [1], None)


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
    ("is_connected", "why"), [(True, "which is busy"), (False, "to which it has no connection")]
)
def test_a_rank_that_waits_says_for_whom_and_why(run, is_connected, why):
    run.start()
    desk, laptop = run.machines("desk", "laptop")
    run.rank(laptop)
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


def test_machines_train_in_the_order_that_arranging_has_chosen(run):
    run.start(
        {"machines": 3}, nodes=3, request=as_json(ArrangeRequest(Given(), Recipe(), Arrangement()))
    )
    desk, laptop, cloud = machines = run.machines("desk", "laptop", "cloud")
    assert run.coordinator.state is coordinator.RunState.ARRANGING
    settings = {"machines": 2, "nproc": 1, "checkpoint.copy": False}
    run.own.arrangement = {"settings": settings, "order": [0, 2], "stages": None}
    for machine in machines:
        machine.says("ended", code=0)
    run.wait()
    assert (laptop.ending[0], slots_of(desk), slots_of(cloud)) == (0, [0, 0], [2, 1])
    assert cloud.heard("arranged") == [{"settings": settings, "again": "AGAIN ON 2", "step": None}]
    assert not cloud.heard("go")[-1]["resumed"]
    assert run.coordinator.state is coordinator.RunState.RUNNING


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
        "attempt 2: laptop (rank 1) starts its ranks",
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
        for machine in (desk, laptop):
            machine.says("ended", code=130)
        run.wait()
        assert not run.coordinator.has_result
        meeting._save_traffic(run.folder, run.totals.bytes_by_kind, run.coordinator)
    assert RunInfo.read(run.folder).sockets == {
        "all": [2460, 2460],
        "sent again": [14, 14],
    }


def test_the_summary_of_a_complete_run_explains_all_bytes_of_the_sockets(run):
    row = {"kind": "activations", "sent_bytes": 900, "uncompressed_bytes": 3600}
    write_json(run.folder / metrics.SUMMARY, {"traffic": {"kinds": [row]}})
    run.start()
    for machine in send_1230_bytes(run):
        machine.says("ended", code=0)
    run.wait()
    meeting._save_traffic(run.folder, run.totals.bytes_by_kind, run.coordinator)
    traffic = json.loads((run.folder / metrics.SUMMARY).read_text())["traffic"]
    sent = {row["kind"]: row["sent_bytes"] for row in traffic["kinds"]}
    assert sent == {"activations": 900, "sent again": 7, "other overhead": 323}
    assert (traffic["sent_bytes"], traffic["uncompressed_bytes"]) == (1230, 3930)


# Elastic training.


def two_replicas(run, kind=recovery.RecoveryPolicy):
    """Begin elastic training with two of three replicas; returns the machines and the ranks."""
    run.start(ELASTIC, kind)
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
    desk.fails("out of memory")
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


# Scripts.


def test_a_script_without_local_steps_ends_when_a_machine_leaves(run):
    run.start(kind=scripts.ScriptPolicy)
    desk, laptop = run.machines("desk", "laptop")
    laptop.end()
    run.wait()
    code, line = desk.ending
    assert code == 1
    assert line.startswith("error: laptop (rank 1) has left; type the same lines again")


def test_a_script_is_complete_when_it_has_ended_on_all_machines(run):
    run.start(kind=scripts.ScriptPolicy)
    desk, laptop = run.machines("desk", "laptop")
    desk.says("ended", code=0)
    run.wait(TIMEOUT)
    assert desk.ending is None
    laptop.says("ended", code=0)
    run.wait()
    assert laptop.ending == (0, "the script has ended")


@pytest.mark.parametrize(("failing", "code"), [(0, 1), (1, 0)])
def test_an_elastic_script_fails_only_for_an_error_on_rank_0(run, failing, code):
    machines, _ = two_replicas(run, scripts.ScriptPolicy)
    machines.pop(failing).fails("ZeroDivisionError")
    run.wait()
    machines[0].says("ended", code=0)
    run.wait()
    assert machines[0].ending[0] == code


# The same line on each machine.


def test_the_same_line_starts_the_ranks_once_it_is_typed_everywhere(run):
    run.start({"machines": 3}, no_recovery.NoRestartPolicy)
    laptop, desk = run.machines("laptop", "desk")
    assert laptop.lines == ["desk and laptop wait for 1 more machine; type there: LINE"]
    cloud, surplus = run.machines("cloud", "surplus")
    assert [slots_of(machine) for machine in (desk, laptop, cloud)] == [[0], [1], [2]]
    assert cloud.lines == ["the output is on desk"]
    assert surplus.ending == (2, "error: desk, laptop and cloud are there already")


def test_a_mistake_in_the_same_line_ends_the_machines_that_wait(run):
    run.start({"machines": 3}, no_recovery.NoRestartPolicy)
    desk, laptop = run.machines("desk", "laptop")
    laptop.says("leaving", code=2, why="run.toml is missing", is_mismatch=False)
    run.wait(2)
    assert desk.ending == (2, "error: laptop: run.toml is missing")


def test_a_lost_connection_is_blamed_on_the_machine_that_is_silent(run):
    run.start(kind=no_recovery.NoRestartPolicy)
    desk, laptop = run.machines("desk", "laptop")
    desk.fails("the connection is gone", consequence=True)
    run.wait(1)
    assert desk.ending is None
    laptop.silent = 3
    run.wait(2)
    assert desk.ending == (1, "error: laptop: it was ended, or its network is down")


def test_a_port_that_cannot_be_reached_is_named_with_its_machine(run):
    run.start(kind=no_recovery.NoRestartPolicy)
    desk, laptop = run.machines("desk", "laptop")
    run.rank(desk)
    run.rank(laptop).says("unreachable", name="rank of desk", why="timed out")
    run.wait()
    code, line = desk.ending
    assert code == 2
    assert line.startswith(f"error: laptop can't reach desk at {HERE} port 1 (timed out); open")


@pytest.mark.parametrize(("keep_going", "code"), [(True, 0), (False, 1)])
def test_the_same_line_outlasts_a_failed_machine_only_with_keep_going(run, keep_going, code):
    run.start({"parallel.data": 2, "parallel.keep_going": keep_going}, no_recovery.NoRestartPolicy)
    desk, laptop = run.machines("desk", "laptop")
    run.own.phase_name = "training"
    laptop.fails("rank 1 was killed", code=137, killed=True)
    run.wait()
    desk.says("ended", code=0)
    run.wait()
    assert desk.ending[0] == code


# A machine that joins.


@pytest.fixture
def caller(clock, monkeypatch):
    """Replaces the part of a machine that dials; ``error`` is the outcome of its last attempt."""
    caller = SimpleNamespace(address=(HERE, 1), error=None, has_relay=False)
    monkeypatch.setattr(agent, "Caller", lambda *_: caller)
    monkeypatch.setattr(conversation, "Link", Wire)
    return caller


@pytest.fixture
def new_joiner(caller):
    def new(error=None, own=None):
        caller.error = error
        return joiner.Joiner(caller.address, None, own or {}, None)

    return new


def codes_of_leaving(machine):
    return [farewell["code"] for farewell in machine.link.heard("leaving")]


def test_a_wrong_key_ends_the_join_at_once(new_joiner, capsys):
    machine = new_joiner(WrongKey("the key is wrong"))
    machine.handle_lost_coordinator()
    assert codes_of_leaving(machine) == [2]
    assert "type the line that thinwire start has shown" in capsys.readouterr().err


def test_a_join_waits_for_a_closed_port_until_the_first_timeout(new_joiner, clock, capsys):
    machine = new_joiner(ConnectionRefusedError(), NO_PAUSE)
    machine.link.connection = None
    for _ in range(round(by_name.build({}).pipeline.first_deadline)):
        clock.sleep(1)
        machine.handle_lost_coordinator()
    assert capsys.readouterr().err.count("is the port open?") == 1
    assert codes_of_leaving(machine) == []
    clock.sleep(1)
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


def test_a_joining_machine_leaves_the_folders_of_other_runs_alone(
    new_joiner, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    taken = tmp_path / "runs/tiny-joined"
    taken.mkdir(parents=True)
    RunInfo.create(taken, "other")
    with pytest.raises(ConfigError, match="has other files"):
        new_joiner(own={"out": str(taken)})._claim_run_folder("tiny", "ours")
    machine = new_joiner()
    folder = machine._claim_run_folder("tiny", "ours")
    machine.release_folder()
    assert folder.name == "tiny-joined-1"
    assert [RunInfo.read(one).run for one in (taken, folder)] == ["other", "ours"]


def test_machines_with_the_same_line_name_each_setting_that_differs(caller):
    here = {"settings": {"train.steps": "4", "model.dim": "32"}, "plugins": ""}
    there = {"settings": {"train.steps": "8", "model.dim": "32", "seed": "1"}, "plugins": "ab"}
    job = by_address._Job(by_name.build({}), None, "no training", None, is_first=False)
    peer = by_address._PeerAgent(caller.address, None, "LINE", here, job)
    differences = peer._find_mismatches(there | {"host": "desk", "name": "laptop"})
    assert [line.partition(";")[0] for line in differences] == [
        "seed is 1 on desk and not given on laptop",
        "train.steps is 8 on desk and 4 on laptop",
        "plugins on desk and laptop differ",
    ]


# The relay, the key and the line that resumes a run.


def test_the_loss_and_the_return_of_a_relay_are_each_said_once(capsys):
    report = meeting._make_relay_reporter("far")
    for error in (None, ConnectionRefusedError(), TimeoutError(), None, None):
        report(error)
    lost, back = capsys.readouterr().err.splitlines()
    assert "check that thinwire relay runs there" in lost
    assert back == "thinwire: the relay is back"


def test_a_resumed_run_has_the_key_that_only_its_owner_can_read(tmp_path, monkeypatch):
    monkeypatch.delenv(meeting.KEY, raising=False)
    key = meeting._load_or_create_key(None)
    meeting._write_secret(tmp_path / "key", key.text)
    assert meeting._load_or_create_key(tmp_path).text == key.text
    assert (tmp_path / "key").stat().st_mode & 0o777 == 0o600


def test_the_line_that_resumes_a_run_repeats_how_the_machines_meet():
    request = meeting.StartRequest(3, address="desk", listen="29600", sent=["data", "model"])
    assert meeting._format_resume_command("run", request) == (
        "thinwire start --resume run --nodes 3 --address desk --listen 29600 --send data,model"
    )


# Ranks that torchrun has started on several machines.


@pytest.fixture
def ranks(clock, monkeypatch):
    """Two ranks that share a store."""
    store = dist.HashStore()
    monkeypatch.setattr(torchrun, "rendezvous", lambda _, rank, size: iter([(store, rank, size)]))
    monkeypatch.setattr(interfaces, "address_towards", lambda host: HERE)
    monkeypatch.setenv("MASTER_ADDR", HERE)
    return [torchrun.Rendezvous(rank, 2, verbose=True) for rank in range(2)]


def test_a_rank_of_torchrun_names_the_rank_that_does_not_come(ranks, capsys):
    with pytest.raises(LinkError, match="rank 1 has not come within 8 s"):
        ranks[0].join(datetime.timedelta(seconds=8))
    assert capsys.readouterr().err == "thinwire: waiting for 1 rank, as 1\n"


@pytest.mark.parametrize(("code", "error"), [(2, ConfigError), (1, LinkError)])
def test_a_rank_of_torchrun_ends_for_the_reason_of_another(ranks, code, error):
    ranks[1].publish_failure("the disk is full", code)
    with pytest.raises(error, match="the disk is full"):
        ranks[0].join(datetime.timedelta(seconds=8))


# Too little memory.

PRETRAINED = {"model.kind": "causal-lm", "model.path": "base", "lora.rank": 8}


def runs_out(run, victim, machines, memory):
    why = "rank 1: no room. Close other programs"
    victim.says("failed", failure=[1, why, False, False], memory=memory, cause="rank 1: no room")
    run.wait()
    for machine in machines:
        machine.says("ready", parts=[])
    run.wait()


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
    desk.says("ready", parts=[])
    tiny = run.machine("tiny")
    runs_out(run, tiny, [desk, tiny], "pass")
    runs_out(run, tiny, [desk], "weights")
    assert tiny.ending[1].endswith("tiny: rank 1: no room; that machine is too small for the run")
    assert desk.ending is None
    assert run.machine("large").heard("go")[-1]["relief"] == {}

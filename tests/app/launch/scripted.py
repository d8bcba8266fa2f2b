"""A real coordinator or agent, for which a test writes the other ends' messages and sets the clock.

There are no sockets and no waiting, and nothing is patched.
"""

import asyncio
import contextlib
import dataclasses
import functools
import itertools
import json
import signal
from types import SimpleNamespace

import pytest
import torch
from safetensors.torch import save_file

from tests.nights.world import Timer
from thinwire.app.config import by_name
from thinwire.app.config.choices import Arrangement, Recipe
from thinwire.app.config.given import Given
from thinwire.app.config.requests import ArrangeRequest, as_json
from thinwire.app.launch.agent import meeting
from thinwire.app.launch.agent.environment import Environment
from thinwire.app.launch.agent.joiner import Joiner
from thinwire.app.launch.bug_report import BugReport
from thinwire.app.launch.coordinator.coordinator import Coordinator
from thinwire.app.launch.coordinator.start import Setup
from thinwire.app.launch.coordinator.totals import TrafficTotals
from thinwire.app.launch.offer import RunOffer
from thinwire.app.launch.protocol.conversation import IDLE_TICK_S
from thinwire.app.runs.checkpoint import checkpoint_part
from thinwire.app.runs.checkpoint.manifest import software_versions
from thinwire.app.runs.run_info import RunInfo
from thinwire.pipeline.state import fresh

TIMEOUT = 60
HERE = "127.0.0.1"
NO_PAUSE = {"pipeline.pause_limit": 0}
ARRANGE = as_json(ArrangeRequest(Given(), Recipe(), Arrangement()))
_ATTEMPT = "a"  # that has saved all shards
_CLOCK = ("step_s", "cpu_s", "compute_s", "codec_s", "wait_s", "link_s", "steps", "tokens")
JOURNAL = {
    "tokens": 0,
    "loss": None,
    "clock": dict.fromkeys(_CLOCK, 0),
    "health": dict.fromkeys(("applied", "sound", "ceiling", "skipped", "in_a_row"), 0),
}


class Loop(asyncio.AbstractEventLoop):
    """An event loop that runs only during ``wait``. The short sleeps of polling take no time."""

    def __init__(self):
        self.now = 1000.0
        self._timers = []

    def __enter__(self):
        asyncio._set_running_loop(self)  # The product reads its clock from the running loop.
        return self

    def __exit__(self, *_):
        try:
            for task in asyncio.all_tasks(self):
                task.cancel()
            self.wait()
        finally:
            asyncio._set_running_loop(None)

    def wait(self, seconds=0.0):
        """Move the clock, and let each task look at the world a few times."""
        self.now += seconds
        for _ in range(10):
            due = [timer for timer in self._timers if timer.when <= self.now]
            self._timers = [timer for timer in self._timers if timer.when > self.now]
            for timer in due:
                if timer.call:
                    timer.call()

    def time(self):
        return self.now

    def call_at(self, when, callback, *args, context=None):
        is_poll = when <= self.now + IDLE_TICK_S
        self._timers.append(Timer(self.now if is_poll else when, callback, args, context))
        return self._timers[-1]

    def call_later(self, delay, callback, *args, context=None):
        return self.call_at(self.now + delay, callback, *args, context=context)

    call_soon = functools.partialmethod(call_later, 0)

    def create_future(self):
        return asyncio.Future(loop=self)

    def create_task(self, coro, *, name=None, context=None):
        return asyncio.Task(coro, loop=self, context=context)

    def get_debug(self):
        return False

    def call_exception_handler(self, context):
        raise context.get("exception") or RuntimeError(context["message"])


class Wire:
    """Replaces a link; the test is its other end.

    Attributes:
        identity: What the machine says about itself whenever it is ready.
        is_congested: Whether it leaves a "ping" unanswered.
    """

    connection = True
    ended = ""
    down = silent = 0.0
    sent_bytes = received_bytes = resent_bytes = 0
    deliver = None
    is_congested = False

    def __init__(self, name):
        self.name = name
        self.identity = {}
        self.messages = []

    def send(self, channel, data):
        if self.ended:
            return
        self.messages.append(json.loads(data))
        if self.messages[-1][0] == "ping" and not self.is_congested:
            asyncio.get_running_loop().call_soon(self.says, "pong")

    def end(self, why="it has left"):
        self.ended = why
        self.connection = None

    async def leave(self, patience):
        self.end()

    def says(self, kind, **values):
        self.deliver(0, json.dumps([kind, values]).encode())

    def gets_ready(self, shards=(), slot=0):
        """Say "ready", with the rank and the step of each of the machine's ``shards``."""
        shards = [[rank, step, _ATTEMPT] for rank, step in shards]
        self.says("ready", shards=shards, slot=slot, **self.identity)

    def fails(self, reason, code=1, **fields):
        self.says("failed", failure={"code": code, "reason": reason, **fields})

    def heard(self, kind):
        return [values for other, values in self.messages if other == kind]

    @property
    def lines(self):
        return [message["line"] for message in self.heard("say")]

    @property
    def ending(self):
        """The exit code and the last line, or None while the machine is in the run."""
        return next(((end["code"], end["line"]) for end in self.heard("end")), None)


class Computer(Environment):
    """A machine with a CPU, whose links are wires.

    Attributes:
        caller: Replaces the part that dials; its ``error`` is the outcome of its last attempt.
    """

    def __init__(self, host, folder):
        self.host = host
        self.cache = folder / "cache"
        self.caller = SimpleNamespace(address=(HERE, 1), error=None, has_relay=False)

    def read_wall_clock(self):
        return asyncio.get_running_loop().time()

    def make_link(self, name=None):
        return Wire(name)

    def dial(self, link, address, key, source):
        return self.caller

    def check_installation(self, config, trains, keep_device):
        return config

    def handle_signals(self, handler):
        return contextlib.nullcontext()


class Run:
    """A coordinator on the machine ``desk``, whose agent is ``own``."""

    def __init__(self, folder, clock):
        self.folder = folder
        self.clock = clock
        self.own = SimpleNamespace(
            environment=Computer("desk", folder),
            link=Wire(b"desk"),
            bug_report=BugReport(),
            workers=None,
            phase_name=None,
            relay=None,
            on_say=print,
        )
        self._numbers = itertools.count()
        RunInfo.create(folder, "id")

    def start(self, settings=None, nodes=2, offer=None, **choices):
        """Serve ``thinwire start``; ``offer`` and ``choices`` are fields of its offer and setup."""
        self.totals = TrafficTotals(RunInfo.read(self.folder).sockets)
        values = by_name.to_values(_build_config(settings))
        offer = RunOffer(values, **{"run": "id", "again": "AGAIN", **(offer or {})})
        setup = Setup(offer, nodes, self.folder, self.totals, "AGAIN ON {}".format)
        self.serve_setup(dataclasses.replace(setup, **choices))

    def start_script(self, settings=None):
        self.start(settings, offer={"run": None, "script": ["own.py"]}, folder=None)

    def serve_setup(self, setup):
        self._serve(setup.offer.config, lambda run: meeting.make_policy(run, setup))

    def _serve(self, config, make_policy):
        self.coordinator = Coordinator(config, self.own, make_policy)
        self._serving = self.clock.create_task(self.coordinator.serve())

    def wait(self, seconds=0.0):
        self.clock.wait(seconds)
        if self._serving.done():
            self._serving.result()

    def connect(self, host):
        """Return the link of a machine that has said its name."""
        name = host if host == "desk" else f"{host} {next(self._numbers)}"
        wire = self.coordinator.find_link(name.encode(), (HERE, HERE))
        wire.host = host
        wire.says("machine", host=host)
        return wire

    def machine(self, host, shards=(), slot=0, device="the CPU"):
        """Return the link of a machine that is ready. One of the same name has the same folder."""
        wire = self.connect(host)
        wire.identity = {"folder_id": f"folder on {host}", "device": device}
        wire.gets_ready(shards, slot)
        self.wait()
        return wire

    def machines(self, *hosts):
        return [self.machine(host) for host in hosts]

    def rank(self, machine, step=None):
        """Start the one rank of a machine; with a ``step`` it asks to be admitted."""
        orders = machine.heard("go")[-1]
        name = f"rank of {machine.host}"
        wire = self.coordinator.find_link(f"{name} {orders['attempt']}".encode(), (HERE, HERE))
        card = [name, HERE, 1]
        wire.says("rank", attempt=orders["attempt"], rank=orders["slot"], card=card)
        if step is not None:
            wire.says("knock", step=step)
        self.wait()
        return wire

    def get_ready(self, *machines):
        """Let machines get ready again, each with its shard of the last checkpoint."""
        step = RunInfo.read(self.folder).committed
        for machine in machines:
            machine.gets_ready([(slots_of(machine)[-1], step)] if step else [])
        self.wait()

    def kill_a_rank(self, victim, machines):
        """Report a killed rank, after which all machines get ready again."""
        victim.fails("rank 1 was killed", killed=True)
        self.wait()
        self.get_ready(*machines)

    def stop(self, machines, *stopping):
        """Let the ranks save and end, on a Ctrl-C at the ``stopping`` machines if there are any."""
        for machine in stopping:
            machine.says("stopping", number=signal.SIGINT)
        for machine in machines:
            machine.says("ended", code=130)
        self.wait()


def _build_config(settings):
    defaults = {"machines": 2, "nproc": 1, "checkpoint.copy": False, "pipeline.deadline": TIMEOUT}
    return by_name.build(defaults | (settings or {}))


def slots_of(machine):
    return [orders["slot"] for orders in machine.heard("go")]


def codes_of_leaving(joiner):
    return [farewell["code"] for farewell in joiner.link.heard("leaving")]


def write_shards(folder, step, run="id", ranks=(0, 1), journal=None):
    """Write shards of a checkpoint of two ranks, whose weights have the step as their value."""

    def write_files(rank, temporary):
        save_file({f"w{rank}": torch.full([9], step)}, temporary / "model.safetensors")
        (temporary / "optimizer.safetensors").write_text("moments")
        counts = dict.fromkeys(("world_size", "num_stages", "steps_per_epoch", "threads"), 2)
        return counts | {
            "run": run,
            "attempt": _ATTEMPT,
            "rank": rank,
            "stages": [rank],
            "steps": 9,
            "text": "",
            "config": "",
            "versions": software_versions(),
            "pipeline": fresh(step),
            "weights": {"names": [f"w{rank}"], "numbers": {}},
            "journal": JOURNAL | (journal or {}),
        }

    for rank in ranks:
        (folder / f"rank-{rank}").mkdir(parents=True, exist_ok=True)
        write = functools.partial(write_files, rank)
        checkpoint_part.begin_write(folder / f"rank-{rank}", step, write)()


@pytest.fixture
def clock():
    with Loop() as loop:
        yield loop


@pytest.fixture
def run(tmp_path, clock):
    return Run(tmp_path, clock)


@pytest.fixture
def new_joiner(tmp_path, clock):
    """A function that makes the agent of ``laptop``, whose last dialling has met ``error``."""

    def make_joiner(error=None, own=None):
        computer = Computer("laptop", tmp_path)
        computer.caller.error = error
        return Joiner(computer, computer.caller.address, None, own or {}, tmp_path)

    return make_joiner

"""One night: its machines, its faults, what its users type, and what must hold throughout."""

import asyncio
import collections
import contextlib
import functools
import heapq
import itertools
import logging
import math
import random
import signal
import traceback
from pathlib import Path
from types import SimpleNamespace

from tests.nights import ranks
from tests.nights.ranks import LAYERS, TIMEOUT_S, Group, Workers
from tests.nights.world import Host, Link, Loop, World
from thinwire.app.config import by_name
from thinwire.app.config.choices import Arrangement, Recipe, compose
from thinwire.app.config.given import Given
from thinwire.app.config.requests import ArrangeRequest
from thinwire.app.launch.agent import meeting, offering
from thinwire.app.launch.agent.environment import Environment
from thinwire.app.launch.agent.joiner import Joiner
from thinwire.app.launch.coordinator.coordinator import Coordinator
from thinwire.app.launch.coordinator.log import LOG
from thinwire.app.launch.coordinator.phases import Ended, Gathering, Paused
from thinwire.app.launch.failures import MAX_RESTARTS, Failure
from thinwire.app.launch.job import Job
from thinwire.app.launch.machines import Machines
from thinwire.app.planning.arrange.rearranging import Rearranging, read_first_request
from thinwire.app.planning.resolve.device import Description
from thinwire.app.runs import metrics, migration, result
from thinwire.app.runs.checkpoint.checkpoint_part import CopyLevel
from thinwire.app.runs.stored_run import StoredRun
from thinwire.utils.console.errors import ConfigError

#: The layers that the machines hold with which a run begins; the first one starts it.
CARDS = [
    (7, 7),
    (12, 6),
    (12, 12),
    (4, 6, 3),
    (7, 8, 5),
    (13, 12, 14),
    (4, 5, 4, 6),
    (3, 4, 3, 5, 4),
]
_SECONDS = (3, 12, 30, 55, 62, 70, 90, 130, 400)  # that a fault lasts
_HEALING_S = 40 * TIMEOUT_S  # in which a run has to end, once the last fault is over
_ADDRESS = "127.0.0.1", 1
_KEY = SimpleNamespace(text="key")
_OWN_FILES = ("notes.txt", "runs/run-joined/run.json", "runs/run-joined/rank-1/step-00000010/x")


class Command(Environment):
    """A line that was typed on a machine, and that machine as the product sees it."""

    agent = coordinator = workers = on_signal = None
    is_stopped = False  # by its user, or by the user of the starting machine
    measures = False  # whether it resumes with ``--arrange``
    away_s = None  # after which its user types it again
    busy_s = 0  # for which it has had workers in a pause, although it could hear of that

    def __init__(self, night, computer, working_folder):
        self.night = night
        self.world = night.world
        self.computer = computer
        self.host = computer.name
        self.cache = computer.folder / "cache"
        self.loop = Loop(self.world, computer, working_folder)
        self.has_gpu = computer.no_gpu <= self.world.now
        self.device = f"a GPU for {computer.card} layers" if self.has_gpu else "the CPU"

    def read_wall_clock(self):
        return self.world.now

    def make_link(self, name=None):
        return Link(self.loop, name or self.world.random.randbytes(16))

    def dial(self, link, address, key, source):
        def reach_coordinator():
            starter = self.night.hosts[0].command
            if not self.world.are_connected(self.computer, starter.computer):
                raise TimeoutError
            if not (starter.loop.is_alive and starter.coordinator):
                raise ConnectionRefusedError
            if starter is not self and self.world.random.random() < 0.3:
                raise TimeoutError  # Machines do not dial at the same moment.
            return starter.coordinator.find_link(link.name, ("127.0.0.1", "127.0.0.1"))

        link.dials = reach_coordinator
        # The link has the error, which is all that changes of a caller.
        vars(link).update(address=_ADDRESS, reached=_ADDRESS[0], has_relay=False)
        return link

    def check_installation(self, config, trains, keep_device):
        return config

    def describe_devices(self, config):
        return Description("cuda" if self.has_gpu else "cpu", self.device)

    def start_workers(self, config, slot, is_script):
        return Workers(self)

    @contextlib.contextmanager
    def handle_signals(self, handler):
        self.on_signal = handler
        yield

    def show(self, line):
        self.night.note(f"{self.host} shows: {line}")

    def begin(self):
        is_starter = self.computer is self.night.hosts[0]
        task = self.loop.create_task(self._start() if is_starter else self._join())
        task.add_done_callback(self._end)

    async def _start(self):
        """Do what ``thinwire start`` does, or with ``--resume`` if the run has a folder."""
        night = self.night
        folder = night.folder
        await asyncio.sleep(3)
        resume = folder if folder.exists() else None
        if resume and StoredRun(folder).is_complete and result.has_local_result(folder):
            return 0
        (folder / "summary.json").unlink(missing_ok=True)
        given = Given() if resume else night.given
        stored = migration.read_settings(folder) if resume else {}
        nodes = stored.get("machines", len(night.cards))
        arrangement = Arrangement.for_machines(given, nodes)
        job = read_first_request(folder, given, None, nodes) if resume else None
        if not resume and given.arrange != "none":
            job = ArrangeRequest(given, Recipe.from_settings(given), arrangement)
        rearranging = Rearranging.NO
        if resume and not job and night.asks_to_measure():
            given = Given(arrange="all")
            rearranging = Rearranging.MEASURED
            self.measures = True
        if job:
            config = job.compose_survey()
        else:
            config = by_name.build(stored) if resume else compose(given, None, arrangement)
        scratch = self.computer.folder
        request = Job(
            "start",
            folder=resume,
            request=job,
            machines=Machines(nodes),
            scratch=scratch,
            given=given,
            rearranging=rearranging,
        )
        fields = {"settings": by_name.to_values(config), "has_own_head": None}
        fields["stages"] = night.plan_stages(nodes)
        try:
            setup = offering.make_setup(config, request, _KEY, fields)
        except ConfigError as error:
            self.show(f"error: {error}")
            return 2
        self.agent = Joiner(self, _ADDRESS, _KEY, {}, scratch, folder)
        policy = functools.partial(meeting.make_policy, setup=setup)
        self.coordinator = Coordinator(setup.offer.config, self.agent, policy)
        code, _ = await asyncio.gather(self.agent.serve(), self.coordinator.serve())
        return code

    async def _join(self):
        await asyncio.sleep(self.world.random.randint(1, 5))
        previous = self.agent
        self.agent = Joiner(self, _ADDRESS, _KEY, {}, self.computer.folder)
        if previous is not None:
            self.agent.inherit_state(previous)
        code = await self.agent.serve()
        return code if self.agent.next_absence is None else None

    def _end(self, task):
        if not task.exception() and task.result() is None:  # It dials again, in a new event loop.
            self.loop.is_alive = False
            self.loop = Loop(self.world, self.computer, Path.cwd())
            self.begin()
            return
        self.die()
        if task.exception():
            self.world.errors.append(task.exception())
        else:
            self.night.check_exit(self, task.result())

    def die(self):
        self.loop.is_alive = False
        if self.agent is not None:
            self.agent.release_folder()  # The system releases the locks of a process.


class Night(logging.Handler):
    """Decides a night by its seed, and runs it in the empty folder ``root``.

    Attributes:
        trace: All that has happened.
        broken: The invariant that the night has broken, if any.
    """

    def __init__(self, seed, root):
        super().__init__()
        self.world = World(seed)
        self.random = random.Random(f"events {seed}")
        self.root = root
        self.trace = []
        self.broken = None
        self.is_over = False
        draw = self.random
        self.cards = draw.choice(CARDS)
        self.hosts = []
        for card in self.cards:
            self._add_host(card)
        self.folder = self.hosts[0].folder / "home/run"
        self.peak = draw.choice((20, 30, 40, 60))  # the step after which the model overfits
        self.world.block_s = draw.choice((0, 0, 0, 1, 4, 25))
        self._sends_stages = draw.random() < 0.5
        self._is_flexible = draw.random() < 0.9
        self.given = self._choose_settings()
        self.hub_down = 0.0
        self.measured = collections.defaultdict(list)  # the devices that each layout was made for
        self.validated = None  # the step and the weights of the result
        self._groups = {}
        self._events = []
        self._order = itertools.count()
        self._last_checkpoint = 0, ""
        self._savers = set()  # the names of the machines that have saved it
        self._failures = 0  # that may have used a restart since the last checkpoint
        self._calm_at = 0.0
        self._slots = {}
        self._has_lost_gpu = False
        self._has_left_out = False
        # The faults begin with the run, or after one of its checkpoints.
        self._first_fault_step = draw.choice((0, 0, 0, 10, 20, 30, 40, 50))

    def _add_host(self, card):
        name = f"host-{len(self.hosts)}"
        host = Host(name, self.root / name, card)
        for own in _OWN_FILES:
            (host.folder / "home" / own).parent.mkdir(parents=True, exist_ok=True)
            (host.folder / "home" / own).write_text('{"run": "another"}')
        self.hosts.append(host)
        return host

    def _choose_settings(self):
        draw = self.random
        settings = {
            "out": str(self.folder),
            "device": "auto",
            "pipeline.deadline": TIMEOUT_S,
            "pipeline.first_deadline": TIMEOUT_S,
            "train.load_best_model_at_end": True,
            "lora.rank": draw.choice((16, 16, None)),
            "checkpoint.minutes": draw.choice((1, 10)),
            "parallel.rearrange": self._is_flexible,
        }
        arrange = draw.choice(("auto", "auto", "all", "none"))
        if arrange == "none":
            cards = [self.cards[0], *[min(self.cards[1:])] * (len(self.cards) - 1)]
            if sum(cards) >= LAYERS:  # The machines may come in any order.
                return Given(settings | Arrangement(**ranks.lay_out(cards)).settings)
            arrange = "all"
        return Given(settings, arrange=arrange)

    def asks_to_measure(self):
        """Return whether the user resumes with ``--arrange all``."""
        if self.given.arrange == "none" or self.random.random() > 0.25:
            return False
        self.note("EVENT it is resumed with --arrange all")
        return True

    def plan_stages(self, machines):
        stages = {"folder": "model", "partial": [], "slots": [{}] * machines}
        return stages if self._sends_stages else None

    def find_group(self, workers):
        key = self.hosts[0].command, workers.job.contact.attempt
        if key not in self._groups:
            self._groups[key] = Group(self, workers.job)
        return self._groups[key]

    def note(self, line):
        self.trace.append(f"{self.world.now:6.1f} {line}".replace(f"{self.root}/", ""))

    def emit(self, record):
        self.note(f"  {record.getMessage()}")

    def fail(self, invariant):
        self.note(f"BROKEN: {invariant}")
        self.broken = self.broken or invariant
        self.is_over = True

    def run(self):
        """Go through the night, and return the invariant that it has broken, if any."""
        self.note(f"cards {self.cards}, {self.world.block_s} s a block, {self.given}")
        for host in self.hosts:
            self._after(self.random.uniform(0, 8) if host.name != "host-0" else 0, self._type, host)
        if not self._first_fault_step:
            self._plan_faults()
        LOG.addHandler(self)
        try:
            while not self.is_over:
                self._tick()
        except Exception as error:  # noqa: BLE001  Any exception breaks an invariant.
            self.world.errors.append(error)
        finally:
            LOG.removeHandler(self)
            self.world.close()
        for error in self.world.errors:
            self.note("".join(traceback.format_exception(error)))
            self.fail(f"no exception escapes: {error!r}")
        return self.broken

    def _tick(self):
        world = self.world
        while self._events and self._events[0][0] <= world.now:
            heapq.heappop(self._events)[2]()
        world.tick()
        self._groups = {key: group for key, group in self._groups.items() if group.tick()}
        self.is_over |= bool(world.errors)
        self._check_tick()

    # Events.

    def _after(self, seconds, action, *arguments):
        when = self.world.now + seconds
        heapq.heappush(self._events, (when, next(self._order), lambda: action(*arguments)))
        self._calm_at = max(self._calm_at, when)

    def _type(self, host, elsewhere=False):
        """Type the line on a machine, unless it is gone or its command still runs."""
        if host.is_gone or (host.command and host.command.loop.is_alive):
            return
        if max(host.asleep, host.disk_full if host is self.hosts[0] else 0) > self.world.now:
            self._after(10, self._type, host)
            return
        self.note(f"EVENT the line is typed on {host.name}{' in another folder' * elsewhere}")
        host.command = Command(self, host, host.folder / ("" if elsewhere else "home"))
        host.command.begin()

    def _plan_faults(self):
        at = self.random.uniform(0, 12)
        for _ in range(self.random.randint(1, 6)):
            self._after(at, self._strike)
            at += self.random.uniform(0, self.random.choice((10, 60, 120)))

    def _strike(self):
        draw = self.random
        host = draw.choice(self.hosts)
        faults = [self._cut_line] * 3 + [self._cut_power, self._press_ctrl_c, self._sleep] * 2
        faults += [self._fail_rank, self._fail_rank, self._terminate_rank, self._freeze_rank]
        faults += [self._fill_disk, self._fill_disk, self._play_game, self._lose_gpu, self._cut_hub]
        faults += [self._come_late, self._leave_for_good] * 2 + [self._reboot_in_order]
        fault = draw.choice(faults)
        seconds = draw.choice(_SECONDS) + draw.randrange(4)
        if host.command and host.command.loop.is_alive and host.asleep <= self.world.now:
            self.note(f"EVENT {fault.__name__.strip('_')} on {host.name}, {seconds} s")
            self._calm_at = max(self._calm_at, self.world.now + seconds)
            self._failures += 1
            fault(host, seconds)

    def _cut_line(self, host, seconds):
        host.offline = max(host.offline, self.world.now + seconds)

    def _sleep(self, host, seconds):
        host.asleep = self.world.now + seconds
        host.slept_s += seconds
        if self.random.random() < 0.5:
            self._after(seconds, self._fail_workers, host, ranks.DEVICE_ERROR)

    def _cut_power(self, host, seconds):
        host.command.die()
        self.world.cut_power(host)
        self._cut_line(host, seconds)
        self._after(seconds, self._type, host, self._is_elsewhere(host))

    def _is_elsewhere(self, host):
        return host is not self.hosts[0] and self.random.random() < 0.4

    def _press_ctrl_c(self, host, seconds, number=signal.SIGINT):
        if host.command.on_signal is None:
            return
        for other in self.hosts if host is self.hosts[0] else [host]:
            if other.command:
                other.command.is_stopped = True
        host.command.away_s = seconds
        host.command.on_signal(number)

    def _reboot_in_order(self, host, seconds):
        self._press_ctrl_c(self.hosts[0], seconds, signal.SIGTERM)

    def _fail_rank(self, host, seconds):
        failures = ranks.KILLED, ranks.DEVICE_ERROR, Failure(1, "RuntimeError: something else")
        has_trained = metrics.has_taken_step(self.folder)
        self._fail_workers(host, self.random.choice(failures if has_trained else failures[:2]))

    def _fail_workers(self, host, failure):
        if host.command.workers:
            self._failures += 1
            host.command.workers.finish(failure)

    def _terminate_rank(self, host, seconds):
        if host.command.workers:
            host.command.workers.is_asked = host.command.workers.is_terminated = True

    def _freeze_rank(self, host, seconds):
        if host.command.workers:
            host.command.workers.link.is_mute = True

    def _fill_disk(self, host, seconds):
        # Before the first step, only a machine that is still joining waits for its disk.
        is_joining = host is not self.hosts[0] and not host.command.agent
        if is_joining or self._last_checkpoint[0]:
            host.disk_full = self.world.now + seconds

    def _play_game(self, host, seconds):
        if self._last_checkpoint[0]:
            host.game = self.world.now + seconds

    def _lose_gpu(self, host, seconds):
        if self._last_checkpoint[0]:
            host.no_gpu = self.world.now + seconds
            self._failures += MAX_RESTARTS - 1  # It uses every restart before the run pauses.
            self._has_lost_gpu = True
            if self.random.random() < 0.6:
                self._cut_power(host, seconds / 3)

    def _cut_hub(self, host, seconds):
        self.hub_down = self.world.now + seconds

    def _come_late(self, host, seconds):
        if len(self.hosts) < 5:
            # A run that begins with machines that are too small ends, as it should.
            cards = (4, 8, 14) if self._last_checkpoint[0] else (14,)
            late = self._add_host(self.random.choice(cards))
            late.overstates = bool(self._last_checkpoint[0]) and self.random.random() < 0.2
            self._type(late)

    def _leave_for_good(self, host, seconds):
        if host is self.hosts[0] or not self._is_flexible:
            return
        host.command.die()
        host.is_gone = True
        host.offline = math.inf
        if self.random.random() < 0.5:
            self._after(seconds, self._type, self._add_host(host.card))

    def _help_out(self):
        """Do what users do in the morning: type their lines again, and bring another machine."""
        idle = [h for h in self.hosts if not (h.is_gone or h.overstates)]
        stopped = [h for h in idle if not (h.command and h.command.loop.is_alive)]
        without_gpu = [h for h in idle if h not in stopped and not h.command.has_gpu]
        for host in without_gpu:
            self._press_ctrl_c(host, 3)
        for host in stopped:
            self._type(host)
        # A latecomer with a small card may be turned away again.
        may_suffice = [h for h in stopped if h.card in self.cards]
        if not may_suffice and not without_gpu and any(host.is_gone for host in self.hosts):
            self._type(self._add_host(max(self.cards)))

    # Invariants.

    def note_checkpoint(self, step, attempt, group):
        self.note(f"  step {step} is saved")
        self._last_checkpoint = step, attempt
        self._savers = {workers.host.name for workers in group.ranks}
        # A GPU that has gone while the step was saved has yet to use its restarts.
        is_failing = any(h.no_gpu > self.world.now and h.command.has_gpu for h in self.hosts)
        self._failures = MAX_RESTARTS if is_failing else 0
        if step == self._first_fault_step:
            self._first_fault_step = None
            self._plan_faults()

    def check_start(self, group, step):
        """Check the ranks of a group, which begin after ``step``."""
        hosts = [workers.host for workers in group.ranks]
        self.note(f"  ranks on {[host.name for host in hosts]} begin after step {step}")
        devices = [workers.command.device for workers in group.ranks]
        measured = self.measured[group.config.pipeline.cuts, group.size]
        if self._is_flexible and self.given.arrange != "none" and devices not in measured:
            self.fail("a slot's device is the measured one")
        # A machine that has been ready since before this attempt could have brought its shards.
        roster = self.hosts[0].command.coordinator.roster
        began = min(machine.since for machine in roster.slots.values()) - TIMEOUT_S
        names = {m.host for m in roster.list_outsiders() if m.is_ready and m.since < began}
        present = {*hosts, *(host for host in self.hosts if host.name in names)}
        commands = [host.command for host in present]
        folders = [Path(x.loop.working_folder, x.agent.folder) for x in commands]
        whole = [key[:2] for key in ranks.find_checkpoints(folders, CopyLevel.TRAINING)]
        if self._last_checkpoint in whole and step < self._last_checkpoint[0]:
            self.fail("a resume takes the newest step that the present disks make whole")

    def _check_tick(self):
        world = self.world
        starter = self.hosts[0].command
        run = starter.coordinator if starter.loop.is_alive else None
        if world.now > self._calm_at + _HEALING_S + 100 * world.block_s:
            self.fail("once the faults are over, the run completes in bounded time")
        is_waiting = run is None or isinstance(run.phase, Paused | Gathering)
        if world.now > self._calm_at and is_waiting and world.now % (8 * TIMEOUT_S) == 0:
            self._help_out()
        if run is None:
            self._slots = {}
            return
        self._check_slots(run)
        for command in filter(None, (host.command for host in self.hosts)):
            is_busy = command.loop.is_alive and command.workers and not command.workers.is_closed
            is_told = world.are_connected(command.computer, starter.computer)
            is_paused = isinstance(run.phase, Paused)
            command.busy_s = command.busy_s + 1 if is_busy and is_told and is_paused else 0
            # Its order to halt may come behind the files of a copy.
            if command.busy_s > 15 + 10 * world.block_s:
                self.fail("a pause has no workers")

    def _check_slots(self, run):
        placement = run.policy.setup.placement
        now = run.environment.loop.time()
        for slot, machine in run.roster.slots.items():
            number, earlier, heard_at = self._slots.get(slot, (None, None, None))
            self._slots[slot] = placement.number, machine, now - machine.link.silent
            if number != placement.number or earlier.id == machine.id or not run.attempts:
                continue
            has_left = earlier.exit_cause or earlier.state.name == "DISMISSED"
            is_set_aside = earlier in run.roster.list_outsiders()
            is_fresh = machine.connected_at > heard_at - 2
            # A replacement owns its slot only once its ranks have been started.
            is_owner = placement.owners and placement.owners[slot].id == machine.id
            if now - heard_at < TIMEOUT_S and not (
                has_left or is_set_aside or is_fresh or is_owner
            ):
                self.fail("a slot stays its owner's until the timeout, unless a join replaces it")

    def check_exit(self, command, code):
        """Check that a command has ended for a good reason, and let its user react."""
        host = command.computer
        starter = self.hosts[0].command
        self.note(f"{host.name} exits with {code}")
        self._has_left_out |= command is not starter and not code
        if command is starter and not code:
            self._check_result()
        elif command.is_stopped or (starter.is_stopped and code):
            away_s = command.away_s or self.random.choice(_SECONDS)
            self._after(away_s, self._type, host, self._is_elsewhere(host))
        elif code and not self._is_excused(command):
            self.fail("no command ends with an error by itself")
        elif command is starter:  # The others end with it.
            command.is_stopped = True
            self._failures = 0
            self._after(TIMEOUT_S, self._type, host)

    def _is_excused(self, command):
        """Return whether the manual says that this command ends with an error."""
        host = command.computer
        starter = self.hosts[0].command
        others = self.hosts[len(self.cards) :]
        if command is starter and command.coordinator is None:
            return host.disk_full > self.world.now  # No run begins on a full disk.
        if command is starter:
            # Other machines than before may be too small for a resume, or lack its checkpoint.
            present = {machine.host for machine in command.coordinator.roster.slots.values()}
            is_refused = command.measures and (present != self._savers or self._has_lost_gpu)
            # A machine that had its files already meets its full disk only with its ranks.
            is_full = any(other.disk_full > self.world.now - 10 for other in self.hosts[1:])
            is_refused |= is_full and not metrics.has_taken_step(self.folder)
            return self._failures > MAX_RESTARTS or not command.has_gpu or is_refused
        has_spare = bool(others) or self._has_left_out
        is_too_many = has_spare and (self.given.arrange == "none" or not self._is_flexible)
        # A new machine is turned away if its memory does not suffice, for whatever reason.
        is_smaller = host.card < max(other.card for other in self.hosts)
        has_game = host.game > self.world.now - TIMEOUT_S
        is_new = host in others or self._has_lost_gpu or any(other.is_gone for other in self.hosts)
        lacks_memory = (
            host.overstates or not command.has_gpu or (is_new and (is_smaller or has_game))
        )
        has_run_ended = starter.coordinator and isinstance(starter.coordinator.phase, Ended)
        return is_too_many or lacks_memory or (has_run_ended and self._is_excused(starter))

    def _check_result(self):
        self.is_over = True
        shards = result.find_shards(self.folder)
        found = {(shard.manifest["step"], ranks.read_weights(shard)) for shard in shards}
        if found != {self.validated}:
            self.fail("the result is the best model, as it was validated")
        for host, own in itertools.product(self.hosts, _OWN_FILES):
            if (host.folder / "home" / own).read_text() != '{"run": "another"}':
                self.fail("only the run's own files are changed")
        for backup in self.root.glob("*/**/backup"):
            steps = result.list_local_steps(backup.parent)
            if any(backup.glob("rank-*/step-*")) and not steps:
                self.fail("a backup has a whole model")

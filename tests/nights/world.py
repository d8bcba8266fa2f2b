"""Machines in virtual time: their event loops, the links between them, and their disks."""

import asyncio
import collections
import contextlib
import contextvars
import dataclasses
import errno
import heapq
import itertools
import math
import os
import random
import sys
from pathlib import Path

#: The resolution of all timers, and the time between two heartbeats.
TICK_S = 1.0
_LATENCY_S = 0.1
_STALLED_S = 4.0  # after which a link gives up a connection that is silent
_WRITE_BACK_S = 30.0  # after which the system has flushed a file by itself


@dataclasses.dataclass(eq=False)
class Host:
    """A computer. Each of its faults lasts until the time of that name."""

    name: str
    folder: Path
    card: int  # the layers that its GPU holds
    overstates: bool = False  # whether its measuring promises more than it holds
    has_weights: bool = False
    is_gone: bool = False
    offline: float = 0.0
    asleep: float = 0.0
    disk_full: float = 0.0
    game: float = 0.0
    no_gpu: float = 0.0
    slept_s: float = 0.0
    command: object = None
    unflushed: dict = dataclasses.field(default_factory=dict)


class Timer:
    def __init__(self, when, callback, args, context):
        self.when = when
        self.call = lambda: (context or contextvars.Context()).run(callback, *args)

    def cancel(self):
        self.call = None


class Loop(asyncio.AbstractEventLoop):
    """The event loop of one process. Its clock stands still while its machine sleeps."""

    def __init__(self, world, host, working_folder):
        self.world = world
        self.host = host
        self.working_folder = working_folder
        self.is_alive = True
        self.tasks = set()
        world.loops.append(self)

    def time(self):
        return self.world.now - self.host.slept_s

    def get_debug(self):
        return False

    def create_future(self):
        return asyncio.Future(loop=self)

    def create_task(self, coro, *, name=None, context=None):
        task = asyncio.Task(coro, loop=self, context=context)
        self.tasks.add(task)  # Otherwise a killed process would still run its finally clauses.
        task.add_done_callback(self.tasks.discard)
        return task

    def call_soon(self, callback, *args, context=None):
        return self.world.schedule(self, Timer(self.time(), callback, args, context))

    call_soon_threadsafe = call_soon

    def call_at(self, when, callback, *args, context=None):
        when = max(when, self.time() + TICK_S)
        return self.world.schedule(self, Timer(when, callback, args, context))

    def call_later(self, delay, callback, *args, context=None):
        return self.call_at(self.time() + delay, callback, *args, context=context)

    def call_exception_handler(self, context):
        self.world.errors.append(context.get("exception") or RuntimeError(context["message"]))


class Link:
    """Delivers each message once and in order, whenever both machines are online.

    Attributes:
        dials: For the end that dials, returns the other end, or raises why there is none.
        is_mute: Whether the process at this end is frozen or dead, though its loop runs.
    """

    sent_bytes = received_bytes = resent_bytes = unconfirmed_bytes = unsent_bytes = 0
    peer = connection = yielding = dials = deliver = error = None
    ended = ""
    silent = down = 0.0
    is_mute = False
    arriving = 0  # messages, which a machine that wakes reads before it dials again

    def __init__(self, loop, name):
        self.loop = loop
        self.name = name
        self._outbox = collections.deque()
        self._busy_s = 0.0
        loop.world.links.append(self)

    def send(self, channel, data):
        if not self.ended:
            self._outbox.append((channel, data))
            self._pump()

    def end(self, why):
        self.ended = self.ended or why
        self.connection = None
        self._outbox.clear()

    async def leave(self, patience):
        self.send(None, b"")
        while self._outbox and self.silent < patience:
            await asyncio.sleep(TICK_S)
        self.end("this end has left")

    @property
    def _is_up(self):
        return self.loop.is_alive and not self.ended and not self.is_mute

    def _is_heard(self):
        peer = self.peer
        world = self.loop.world
        is_open = self.connection and peer.connection and self._is_up and peer._is_up
        return is_open and world.are_connected(self.loop.host, peer.loop.host)

    def _pump(self):
        world = self.loop.world
        while self._outbox and self._is_heard():
            channel, data = self._outbox[0]
            if channel and data and self.loop.host is not self.peer.loop.host:
                if self._busy_s < world.block_s:
                    return
                self._busy_s -= world.block_s
            self._outbox.popleft()
            self.sent_bytes += 1000
            self.peer.arriving += 1
            arrival = self.peer.loop.time() + _LATENCY_S
            world.schedule(self.peer.loop, Timer(arrival, self.peer._take, (channel, data), None))

    def _take(self, channel, data):
        self.received_bytes += 1000
        self.arriving -= 1
        if channel is None:
            self.end("it has ended")
        elif not self.ended:
            self.deliver(channel, bytearray(data))

    def beat(self):
        """Let a second pass, in which the link may connect, or lose its connection."""
        world = self.loop.world
        if self.loop.host.asleep > world.now or self.is_mute:
            return
        if self.dials and not self.connection and not self.arriving:
            self._dial()
        if self._is_heard():
            self.silent = 0.0
            self._busy_s = self._busy_s + TICK_S if self._outbox else 0.0
            self._pump()
        else:
            self.silent += TICK_S
            # A system that runs closes the connections of a process that has ended.
            is_closed = self.peer and not (self.peer.loop.is_alive and self.peer.connection)
            is_told = is_closed and world.are_connected(self.loop.host, self.peer.loop.host)
            if is_told or self.silent >= _STALLED_S:
                self.connection = None
        self.down = 0.0 if self.connection else self.down + TICK_S

    def _dial(self):
        try:
            peer = self.dials()
        except OSError as error:
            self.error = error
            return
        self.error = None
        if peer.ended or self.peer not in (None, peer):
            self.end("it has been restarted")
            return
        self.peer = peer
        peer.peer = self
        self.connection = peer.connection = True
        peer.silent = peer.down = 0.0


class World:
    """Runs the timers of all event loops in their order.

    Attributes:
        block_s: The time that a block of a file takes between two machines.
        errors: The exceptions that nobody has caught.
    """

    #: The world whose disks the audit hook watches, and whether that is installed.
    current = None
    _is_watching = False

    def __init__(self, seed):
        self.random = random.Random(seed)
        self.now = 0.0
        self.block_s = 0.0
        self.loops = []
        self.links = []
        self.errors = []
        self.active = None  # the loop whose code is running
        self._timers = []
        self._order = itertools.count()
        World.current = self
        if not World._is_watching:  # It can't be removed, so nights run in their own process.
            World._is_watching = True
            sys.addaudithook(_watch_disks)

    def schedule(self, loop, timer):
        due = timer.when + loop.host.slept_s
        heapq.heappush(self._timers, (due, next(self._order), loop, timer))
        return timer

    def are_connected(self, one, other):
        if one is other:
            return one.asleep <= self.now
        return max(one.offline, one.asleep, other.offline, other.asleep) <= self.now

    def activate(self, loop):
        """Let the code that follows run in the process of ``loop``, or with None outside all."""
        if loop is not self.active:
            if self.active is not None:
                self.active.working_folder = os.getcwd()  # noqa: PTH109  It is faster.
            if loop is not None:
                os.chdir(loop.working_folder)
            asyncio._set_running_loop(loop)
            self.active = loop

    def tick(self):
        """Let a second pass."""
        end = self.now + TICK_S
        while self._timers and self._timers[0][0] <= end:
            due, _, loop, timer = heapq.heappop(self._timers)
            if timer.call is None or not loop.is_alive:
                continue
            if timer.when + loop.host.slept_s > due:  # Its machine has fallen asleep since.
                self.schedule(loop, timer)
                continue
            self.now = max(self.now, due)
            self.activate(loop)
            timer.call()
        self.activate(None)
        self.now = end
        self.links = [link for link in self.links if link.loop.is_alive and not link.ended]
        for link in [*self.links]:
            link.beat()

    def cut_power(self, host):
        """Empty the files of checkpoints that have not reached a machine's disk yet."""
        for path, written in host.unflushed.items():
            if written > self.now - _WRITE_BACK_S:
                with contextlib.suppress(OSError):
                    os.truncate(path, 0)
        host.unflushed.clear()

    def close(self):
        """End all tasks, also those of killed processes."""
        self.activate(None)
        World.current = None
        errors = [*self.errors]
        for loop in self.loops:
            loop.host.asleep = math.inf  # This cuts all links.
            self.activate(loop)
            for task in [*loop.tasks]:
                with contextlib.suppress(Exception):
                    task.get_coro().close()
                task._log_destroy_pending = False
        self.activate(None)
        self.errors = errors


def _watch_disks(event, arguments):
    """Refuse new files on a full disk, and note the files that have not been flushed."""
    if event not in ("open", "os.mkdir", "os.link", "os.rename"):
        return
    world = World.current
    if world is None or world.active is None or isinstance(arguments[0], int):
        return
    host = world.active.host
    path = os.path.abspath(arguments[0])  # noqa: PTH100  It is faster.
    if event == "os.rename":
        target = os.path.abspath(arguments[1])  # noqa: PTH100
        host.unflushed.pop(target, None)
        for name in [name for name in host.unflushed if (name + "/").startswith(path + "/")]:
            host.unflushed[target + name.removeprefix(path)] = host.unflushed.pop(name)
    elif event == "open" and not arguments[2] & (os.O_WRONLY | os.O_RDWR):
        if arguments[1] is None:  # Only a flush opens a descriptor in this way.
            host.unflushed.pop(path, None)
    elif path.startswith(str(host.folder)):
        is_new = event == "os.link" or not os.path.exists(path)  # noqa: PTH110
        if host.disk_full > world.now and is_new:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), path)
        if event == "open" and "/rank-" in path:
            host.unflushed[path] = world.now

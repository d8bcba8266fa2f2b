"""The ranks of a simulated night. Their weights are a hash of their history.

They write real shards, and choose and delete checkpoints by the rules of the real ranks.
"""

import collections
import contextlib
import dataclasses
import functools
import itertools
import json
import zlib
from pathlib import Path

from tests.app.launch.scripted import JOURNAL
from tests.nights.world import Link
from thinwire.app.config import by_name
from thinwire.app.config.choices import compose
from thinwire.app.config.requests import from_json
from thinwire.app.launch.failures import Failure
from thinwire.app.launch.messages import Phase
from thinwire.app.launch.protocol.conversation import RpcEndpoint
from thinwire.app.runs import metrics, out_folder
from thinwire.app.runs.checkpoint import checkpoint_part
from thinwire.app.runs.checkpoint.checkpoint_part import CopyLevel, DamagedError
from thinwire.app.runs.checkpoint.latest import scan_shards, shards_per_replica
from thinwire.app.runs.checkpoint.weights import MODEL_FILE
from thinwire.app.runs.run_folder import RunFolder
from thinwire.app.runs.run_info import RunInfo
from thinwire.app.train.checkpoint.stop import Stopped
from thinwire.pipeline.state import fresh

LAYERS = 12
CPU_LAYERS = 3  # that a machine holds without its GPU
STEPS = 50
TIMEOUT_S = 60
_EVERY = 10  # steps between two validations and checkpoints
LOST = Failure(1, "a message has timed out", consequence=True)
KILLED = Failure(1, "a rank was ended by SIGKILL", killed=True)
DEVICE_ERROR = Failure(1, "CUDA error: unspecified launch failure", is_device_error=True)
_DISK_FULL = Failure(1, "No space left on device", is_disk_full=True)


def encode_weights(weights):
    """Return a safetensors file with one number."""
    header = json.dumps({"w": {"dtype": "I64", "shape": [1], "data_offsets": [0, 8]}}).encode()
    return len(header).to_bytes(8, "little") + header + weights.to_bytes(8, "little")


def read_weights(shard):
    return int.from_bytes((shard.folder / MODEL_FILE).read_bytes()[-8:], "little")


def find_checkpoints(folders, level, with_best=False):
    """Return the shards of a whole replica for each checkpoint of which the folders have one."""
    found = collections.defaultdict(dict)
    for folder in folders:
        run = RunFolder(folder, folder, RunInfo.read(folder).run, "", 0)
        visible = scan_shards(run, with_best=with_best).filter_by_copy_level(level)
        for key, shards in visible.shards.items():
            for rank, shard in shards.items():
                with contextlib.suppress(DamagedError):
                    checkpoint_part.verify_files(shard)
                    found[key][rank] = shard
    whole = {}
    for key, shards in sorted(found.items()):
        size = shards_per_replica(next(iter(shards.values())))
        for first in range(0, key.world_size, size):
            if shards.keys() >= {*range(first, first + size)}:
                whole.setdefault(key, [shards[rank] for rank in range(first, first + size)])
    return whole


class Workers(contextlib.AbstractContextManager, RpcEndpoint):
    """The one rank of a machine, with the methods that an agent calls."""

    signal = phase = stopped = outcome = job = link = None
    arrangement = None
    is_asked = is_introduced = is_terminated = is_closed = False

    def __init__(self, command):
        self.command = command
        self.host = command.computer
        command.workers = self

    def start(self, config, machine):
        pass

    def submit_job(self, job):
        self.job = job
        self.folder = Path(job.folder).absolute()
        self.outcome = None
        self.is_introduced = False
        RpcEndpoint.__init__(self, self.command.make_link())
        self.command.dial(self.link, None, None, "")
        card = [self.link.name.hex(), "127.0.0.1", 1]
        self.send("rank", attempt=job.contact.attempt, rank=job.first_rank, card=card)
        self.command.night.find_group(self).members[job.first_rank] = self

    def on_cards(self, own, others):
        self.is_introduced = True

    def poll_ended(self, grace_s):
        return self.outcome is not None

    def take_reports(self):
        return []

    def collect_result(self):
        return self.outcome

    def finish(self, outcome):
        if self.outcome is None and isinstance(self.link, Link):
            if isinstance(outcome, Failure):
                outcome = dataclasses.replace(outcome, is_early=self.phase is None)
            else:
                self.link.send(None, b"")
            self.outcome = outcome
            self.link.end("its process has ended")

    def handle_signal(self, signum):
        if self.signal or self.outcome is not None or not self.is_training:
            return False
        self.signal = signum
        self.is_asked = True
        return True

    @property
    def is_training(self):
        return self.phase is not None and self.phase.name == "training"

    @property
    def is_running(self):
        return self.outcome is None and self.command.loop.is_alive and not self.link.is_mute

    def save_and_stop(self):
        self.is_asked = True

    def kill(self):
        self.finish(KILLED)

    abandon = kill

    def close(self):
        self.kill()
        self.is_closed = True
        self.phase = None

    def __exit__(self, *_):
        self.close()


class Group:
    """The ranks of one attempt. They advance only while all are there and connected."""

    def __init__(self, night, job):
        self.night = night
        self.world = night.world
        self.config = job.config
        self.request = from_json(job.request)
        self.size = self.config.machines
        self.members = {}
        self._stalled_s = collections.Counter()
        self._work = self._survey() if self.request else self._train()

    def tick(self):
        """Let a second pass, and return whether any rank is left."""
        running = [workers for workers in self.members.values() if workers.is_running]
        ready = [
            workers
            for workers in running
            if workers.is_introduced and self.world.are_connected(workers.host, running[0].host)
        ]
        if len(ready) == self.size:
            self._stalled_s.clear()
            self.ranks = [self.members[rank] for rank in range(self.size)]
            next(self._work, None)
            return True
        for workers in running:
            if workers.host.asleep <= self.world.now:
                self._stalled_s[workers] += 1
                # A rank that has failed tells those that it reaches.
                is_told = any(
                    isinstance(other.outcome, Failure)
                    and not other.outcome.killed
                    and self.world.are_connected(workers.host, other.host)
                    for other in self.members.values()
                )
                if is_told or self._stalled_s[workers] > TIMEOUT_S:
                    workers.finish(LOST)
        return bool(running)

    def _finish(self, outcome):
        for workers in self.ranks:
            workers.finish(outcome)

    def _count_layers(self, workers):
        return workers.host.card if workers.command.has_gpu else CPU_LAYERS

    def _wait(self, seconds, writes=False):
        """Work for a while, and fail for whatever a machine lacks meanwhile."""
        now = self.world.now
        for workers in self.ranks:
            host = workers.host
            if workers.command.has_gpu and host.no_gpu > now:
                assert workers.job.settings["device"] == "cuda", "a rank would take the CPU"
                workers.finish(DEVICE_ERROR)
            elif writes and host.disk_full > now:
                workers.finish(_DISK_FULL)
            elif not self.request and host.game > now:
                line = "CUDA is out of memory"
                workers.finish(Failure(1, line, memory="pass", cause=line))
            elif not self.request and not host.has_weights and self.night.hub_down > now:
                workers.finish(Failure(2, "the hub does not answer", is_hub_unreachable=True))
        yield from range(seconds)

    def _survey(self):
        yield from self._wait(5)
        request = self.request
        cards = [self._count_layers(workers) for workers in self.ranks]
        order = [0, *sorted(range(1, self.size), key=lambda rank: -cards[rank])]
        wishes = request.again
        if wishes and wishes.steps_left and cards[-1] < 5 and not wishes.is_returning:
            order = []  # The machine on trial is no gain.
        elif not (wishes and wishes.uses_all) and sum(cards) - cards[order[-1]] >= LAYERS:
            order = [rank for rank in order if rank != order[-1] or cards[rank] > 4 or not rank]
        arrangement = request.arrangement
        if arrangement.processes:  # The user's layout is back.
            order = [*range(self.size)]
        elif sum(cards) < LAYERS:
            return self._finish(Failure(2, "the run does not fit"))
        elif order:
            layout = lay_out([cards[rank] for rank in order])
            arrangement = dataclasses.replace(arrangement, nprocs=None, **layout)
        settings = by_name.to_values(compose(request.given, request.recipe, arrangement))
        # The rate of each direction is the number of the host that sends.
        hosts = [self.night.hosts.index(workers.host) for workers in self.ranks]
        pairs = itertools.combinations(range(self.size), 2)
        routes = [[a, b, 0.1, hosts[a], hosts[b], hosts[a], hosts[b], False] for a, b in pairs]
        if wishes and any([*route] not in routes for route in wishes.routes):
            self.night.fail("a link is known only for the machines that have measured it")
        self.ranks[0].arrangement = {
            "order": order,
            "routes": routes,
            "settings": settings,
            "stages": self.night.plan_stages(len(order)),
        }
        if not arrangement.processes:
            devices = [self.ranks[rank].command.device for rank in order]
            self.night.measured[settings["pipeline.cuts"], len(order)].append(devices)
        return self._finish(0)

    def _train(self):
        night = self.night
        folders = [workers.folder for workers in self.ranks]
        self.attempt = f"{self.world.random.getrandbits(32):08x}"
        cuts = self.config.pipeline.cuts
        ends = [0, *map(int, cuts.split(",") if cuts else ()), LAYERS]
        for workers, (first, end) in zip(self.ranks, itertools.cycle(itertools.pairwise(ends))):
            if end - first > (0 if workers.host.overstates else self._count_layers(workers)):
                line = "its stage does not fit"
                workers.finish(Failure(2, line, memory="weights", cause=line))
        yield from self._wait(4, writes=True)
        yield from self._wait(2, writes=True)
        for workers in self.ranks:
            workers.host.has_weights = True

        step = self.weights = self.best = self.best_weights = 0
        checkpoints = find_checkpoints(folders, CopyLevel.TRAINING)
        if checkpoints:
            step = max(checkpoints).step
            shards = checkpoints[max(checkpoints)]
            (self.weights,) = {*map(read_weights, shards)}
            self.best = shards[0].manifest["journal"]["best"]["step"]
            self.best_weights = shards[0].manifest["best_weights"]
        elif any(RunInfo.read(folder).committed for folder in folders):
            return self._finish(Failure(2, "no checkpoint is complete"))
        if step == STEPS and (folders[0] / "summary.json").exists():
            return self._finish(Failure(2, "the run is complete", is_resumable=False))
        night.check_start(self, step)
        job = self.ranks[0].job
        out_folder.write_config(folders[0], by_name.build({**job.settings, **job.usual_settings}))
        RunInfo.update(folders[0], steps=STEPS)
        self._record(step)

        self._enter("training")
        # In another arrangement, the losses differ a little, and so may the best step.
        peak = night.peak - _EVERY * (zlib.crc32(repr(ends).encode()) % 2)
        while step < STEPS:
            yield from self._wait(1)
            step += 1
            self.weights = zlib.crc32(repr((self.weights, ends)).encode())
            if step == 1:
                self._record(step)
            if step % _EVERY == 0 and step <= peak:
                self.best = step
                self.best_weights = self.weights
            is_stopped = any(workers.is_asked for workers in self.ranks)
            if is_stopped or step % _EVERY == 0:
                yield from self._save(step)
            if is_stopped:
                return self._stop(step)
        return (yield from self._conclude(folders))

    def _enter(self, phase):
        for workers in self.ranks:
            workers.phase = Phase(phase, workers.folder)

    def _record(self, step):
        line = '{{"step": {}, "loss": 1.0, "step_ms": 3000.0}}\n'
        text = "".join(line.format(number) for number in range(1, step + 1))
        (self.ranks[0].folder / metrics.METRICS).write_text(text)

    def _stop(self, step):
        for workers in self.ranks:
            workers.stopped = Stopped(step, STEPS)
            if workers.is_terminated and not workers.signal:
                workers.finish(Failure(1, "a rank was stopped by SIGTERM", killed=True))
            workers.finish(128 + (workers.signal or 2))

    def _write_shards(self, step):
        for rank, workers in enumerate(self.ranks):
            yield from self._wait(1, writes=True)
            folder = checkpoint_part.rank_folder(workers.folder, rank)
            folder.mkdir(exist_ok=True)
            checkpoint_part.begin_write(folder, step, functools.partial(self._write, rank))()

    def _write(self, rank, folder):
        (folder / MODEL_FILE).write_bytes(encode_weights(self.weights))
        (folder / "optimizer.safetensors").write_text("moments")
        best = {"step": self.best, "loss": 1.0, "stale": 0}
        return dict.fromkeys(("num_stages", "steps_per_epoch", "threads"), 1) | {
            "run": self.ranks[0].job.offer.run,
            "attempt": self.attempt,
            "rank": rank,
            "world_size": self.size,
            "stages": [rank],
            "steps": STEPS,
            "text": "",
            "config": f"[parallel]\ndata = {self.config.parallel.data}",
            "versions": dict.fromkeys(("torch", "python", "thinwire"), ""),
            "pipeline": fresh(0),
            "weights": {"names": ["w"], "numbers": {}},
            "journal": JOURNAL | {"best": best},
            "best_weights": self.best_weights,
        }

    def _save(self, step):
        """Write a checkpoint, and delete all but the last two, the best, and those being copied."""
        yield from self._write_shards(step)
        self._record(step)
        self.night.note_checkpoint(step, self.attempt, self)
        shards = [
            shard
            for workers in self.ranks
            for folder in checkpoint_part.rank_folders(workers.folder).values()
            for shard in checkpoint_part.iter_shards(folder)
        ]
        writers = collections.defaultdict(set)
        for manifest in (shard.manifest for shard in shards):
            if manifest["step"] < step or manifest["attempt"] == self.attempt:
                key = manifest["step"], manifest["attempt"], manifest["world_size"]
                writers[key].add(manifest["rank"])
        kept = sorted(key[:2] for key, ranks in writers.items() if len(ranks) == key[2])[-2:]
        for workers in self.ranks:
            RunInfo.update(workers.folder, committed=step, best=self.best)
        for shard in shards:
            saved = shard.manifest["step"]
            mark = shard.folder.parent / checkpoint_part.HELD.format(saved)
            is_held = mark.exists() and saved <= step
            if (
                (saved, shard.manifest["attempt"]) not in kept
                and saved != self.best
                and not is_held
            ):
                checkpoint_part.delete_shard(shard.folder)

    def _conclude(self, folders):
        self._enter("closing")
        step = self.best or STEPS
        checkpoints = find_checkpoints(folders, CopyLevel.WEIGHTS, with_best=True)
        keys = [key for key in checkpoints if key.step == step]
        expected = self.best_weights if self.best else self.weights
        if keys and step < STEPS:
            (self.weights,) = {*map(read_weights, checkpoints[max(keys)])}
        if not keys or self.weights != expected:
            return self.night.fail("the result is the best model, which the ranks can load")
        own = [
            shard
            for rank, folder in enumerate(folders)
            for shard in checkpoint_part.iter_shards(checkpoint_part.rank_folder(folder, rank))
            if shard.manifest["step"] == step and shard.manifest["world_size"] == self.size
            if shards_per_replica(shard) == self.size // self.config.parallel.data
        ]
        if len(own) < self.size or len({shard.manifest["attempt"] for shard in own}) > 1:
            yield from self._write_shards(step)
        yield from self._wait(3, writes=True)
        for folder in folders:
            RunInfo.update(folder, committed=STEPS, best=self.best)
        (folders[0] / "summary.json").write_text("{}")
        self.night.validated = step, self.weights
        self._enter("complete")
        yield
        self._finish(0)


def lay_out(cards):
    """Return the choices of an arrangement for cards that hold so many layers."""
    count = len(cards)
    if min(cards) >= LAYERS:
        return {"machines": count, "nproc": 1, "data": count, "stages": 1, "cuts": None}
    ends = [sum(cards[:k]) * LAYERS // sum(cards) for k in range(1, count)]
    return {
        "machines": count,
        "nproc": 1,
        "data": 1,
        "stages": count,
        "cuts": ",".join(map(str, ends)),
    }

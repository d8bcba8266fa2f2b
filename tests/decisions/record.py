"""Records the settings that commands choose: ``python -m tests.decisions.record``.

The commands and the coordinator are the real ones. The machines and their times are described, and
nothing is trained. After a change that is meant to alter a decision, record again, and read the
difference in ``recorded.txt``.
"""

import asyncio
import contextlib
import dataclasses
import functools
import io
import json
import shutil
import socket
import tempfile
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from tests.app.launch import scripted
from tests.decisions.cases import CASES, RELEASED
from tests.models import saved, todays
from tests.released import store
from tests.released.test_runs import ARCHIVES
from thinwire.app import cli
from thinwire.app.config import by_name
from thinwire.app.config.address import MeetingPoint
from thinwire.app.config.config import Config, ConfigError
from thinwire.app.jobs import arrange, preview
from thinwire.app.launch.agent import meeting
from thinwire.app.launch.agent import port as opening
from thinwire.app.launch.coordinator.collector import CheckpointCollector
from thinwire.app.launch.local import files, processes, starter, worker
from thinwire.app.launch.offer import WorkerJob
from thinwire.app.planning.arrange import sites
from thinwire.app.planning.estimate import work
from thinwire.app.planning.measure import absent, coding, timing
from thinwire.app.planning.resolve import dtypes
from thinwire.app.planning.simulation.costs import EdgeCost, MessageCost
from thinwire.app.runs import out_folder
from thinwire.app.runs.checkpoint import reachable
from thinwire.app.runs.run_info import RunInfo
from thinwire.app.tasks.registry import task_of
from thinwire.pipeline.single_process import process_group
from thinwire.utils import devices
from thinwire.utils.console.screen import console

RECORDED = Path(__file__).with_name("recorded.txt")
#: The generation of each kind of card, and the bytes that a run may take of it.
CARDS = {"new": (8, 8e9), "half": (7, 8e9), "old": (6, 8e9), "small": (8, 9e6), "tiny": (8, 6e6)}
_FASTEST = {8: "bfloat16", 7: "float16", 6: "float32"}
_UPLOAD = 2e6  # bit/s
_SAMPLE_S = 2e-3  # in a block
#: These differ from day to day, or only say where files are.
_UNRECORDED = ("data.date", "data.path", "model.path", "model.kept", "out")
_RUN_TOML = """out = "run"
model.path = "base"
data.path = "chats.jsonl"
lora.rank = 4
train.steps = 50
link.rate = "100mbit"
pipeline.microbatches = 4
"""
_LINKS_TOML = """latency = "20ms"
host = [{name = "a", rate = "2mbit"}, {name = "b", rate = "2mbit"}]
"""


def write_inputs(folder):
    """Write the models, the data and the stored runs of all cases."""
    new = folder / "new"
    new.mkdir()
    store.write_data(new)
    (new / "text.txt").write_text(" .\n\n".join(saved.texts(2000)))
    saved.chats(new / "many.jsonl", 1600)
    saved.classified(new / "classes.jsonl")
    sizes = {"hidden_size": 128, "intermediate_size": 512, "num_hidden_layers": 8}
    saved.save(new / "base", max_position_embeddings=512, **sizes)
    saved.encoder(new / "encoder")
    tokenizer = saved.tokenizer()
    todays.build("gpt-oss", vocab_size=len(tokenizer)).save_pretrained(new / "experts")
    tokenizer.save_pretrained(new / "experts")
    (new / "run.toml").write_text(_RUN_TOML)
    (new / "links.toml").write_text(_LINKS_TOML)
    for release, archive in ARCHIVES.items():
        shutil.unpack_archive(archive, folder / release)


def time_blocks(config, model, workload, *_):
    seconds = work.BlockTiming((_SAMPLE_S / 4, _SAMPLE_S / 2), (_SAMPLE_S, 2 * _SAMPLE_S))
    return [seconds] * len(workload.blocks)


@functools.cache
def count_bytes(forward, backward, shape):
    edge = coding.measure_coding(forward, backward, shape, 2).edge
    messages = (x and MessageCost(x.nbytes) for x in (edge.forward, edge.backward))
    return coding.CodingCost(EdgeCost(*messages, edge.is_managed), 0.0)


class Described(absent.Copies):
    """Machines of the given kinds, which are equally fast."""

    def __init__(self, kinds):
        names = [f"machine {number}" for number in range(len(kinds))]
        super().__init__(sites.from_uploads(names, [_UPLOAD] * len(kinds), 0.02))
        self.kinds = kinds

    def gather_devices(self, config):
        described = []
        for site, kind in zip(self.machines.sites, self.kinds, strict=True):
            facts = {"fastest": "float32", "memory": 8e9}
            if kind != "cpu":
                major, memory = CARDS[kind]
                facts = {"device": "cuda", "fastest": _FASTEST[major], "memory": memory}
                facts["has_bf16"] = major >= 8
            described.append(dataclasses.replace(site, ram=8e9, **facts))
        return dataclasses.replace(self.machines, sites=described)

    def add_times(self, machines, fit, fixed):
        return machines.replace_all(times=time_blocks(fit.config, fit.model, fit.work))


class Over(Exception):
    """Ends a command, once its settings are recorded."""


class Recorder:
    """Plays the events of a case, and stands in for the processes that they would start."""

    def __init__(self, kinds, events, scratch):
        self.kinds = kinds.split()
        self.events = [*events]
        self.scratch = scratch
        self.lines = []
        self.settings = by_name.to_values(Config())
        self.is_unmet = False
        self.arrangement = {}

    def play(self):
        """Return each event, with the settings that differ from those before it."""
        while self.events:
            line = self.next_event()
            if line == "forget the steps":
                RunInfo.update(Path("run"), steps=0, committed=0)
                continue
            if line in ("lose", "gain"):
                self.lines.append("  no machine can join")
                continue
            self.is_unmet = line.startswith("unmet")
            words = line.removeprefix("unmet").split()
            try:
                with contextlib.suppress(Over), contextlib.redirect_stdout(io.StringIO()) as shown:
                    cli._run_command(words)
                    self.note_plan(json.loads(shown.getvalue()))
            except ConfigError as error:
                self.lines.append(f"  error: {error}")
        return "\n".join(self.lines).replace(f"{Path.cwd()}/", "")

    def next_event(self):
        self.lines.append(self.events.pop(0))
        return self.lines[-1]

    def note(self, settings):
        changes = {
            name: value
            for name, value in settings.items()
            if json.dumps(value) != json.dumps(self.settings.get(name)) and name not in _UNRECORDED
        }
        self.lines += [f"  {name} = {json.dumps(value)}" for name, value in changes.items()]
        self.settings |= settings

    def note_plan(self, plan):
        self.note({name: plan.get(name) for name in ("steps", "batch", "lora_targets")})
        self.note(plan["best"]["settings"])

    def note_training(self, settings, folder):
        self.note(settings)
        out_folder.write_config(folder, by_name.build(settings))
        RunInfo.update(folder, steps=100_000)

    def preview_data(self, config, lines):
        self.note(by_name.to_values(config) | {"export_to": None})  # It has the time.
        self.lines += [f"  {line}" for line in lines]
        raise Over

    def arrange(self, job):
        """Do the job of the first rank that measures machines."""
        scratch = Path(tempfile.mkdtemp(dir=self.scratch))
        worker._dispatch_job(job.config, job, None, scratch)
        return json.loads((scratch / files.ARRANGED).read_bytes())

    def arrange_machines(self, config, context, request, scratch, folder):
        data = task_of(config).load_data(config, scratch)
        surveyor = Described(self.kinds[: config.machines or 1])
        with process_group(), pytest.MonkeyPatch.context() as patch:
            patch.setattr(arrange, "Surveyor", lambda rank: surveyor)
            place = SimpleNamespace(rank=0)
            return arrange.choose_arrangement(config, data, place, request, console(True))

    def supervise_job(self, local_workers, job):
        if job.request is None:
            self.note_training(job.settings, Path(job.folder))
        elif job.request["does"] == "ArrangeRequest":
            local_workers.arrangement = self.arrange(job)
            return 0
        else:
            self.note(job.settings)
        raise Over

    def run_coordinator(self, setup, request, *_):
        if request.stored_request:
            self.note(setup.offer.settings)
        if request.stored_request or self.is_unmet:
            raise Over
        with scripted.Loop() as clock:
            run = scripted.Run(Path(tempfile.mkdtemp(dir=self.scratch)), clock)
            run.own.phase_name = "training"
            run.serve_setup(setup)
            machines = run.machines("desk", *map(str, range(1, request.machines.nodes)))
            self.await_training(run, machines, setup)
            while self.events[:1] in (["lose"], ["gain"]):
                if self.next_event() == "lose":
                    machines.pop().end()
                else:
                    machines.append(run.machine(f"after {len(self.lines)}"))
                self.await_training(run, machines, setup)
        raise Over

    def await_training(self, run, machines, setup):
        """Answer the coordinator for all machines, and record the settings that it comes to."""
        desk = machines[0]
        for _ in range(12):
            is_saving = self.get_order(desk) == "save_and_stop"
            for machine in machines:
                if self.get_order(machine) in ("halt", "stages", "copy"):
                    machine.gets_ready()
                elif is_saving:
                    machine.says("ended", code=130)
            job = [{"request": setup.offer.request}, *desk.heard("arranged")][-1]
            if job.get("request") and self.get_order(desk) == "go":
                settings = job.get("settings", setup.offer.settings)
                self.measure(run, machines, WorkerJob(settings, request=job["request"]))
            run.wait(10 * scripted.TIMEOUT)
        machines[:] = [machine for machine in machines if not machine.ending]
        if self.get_order(desk) == "go":
            self.note_training(by_name.to_values(run.coordinator.roster.config), setup.folder)
        else:
            self.lines.append(f"  no training: {desk.ending or desk.lines[-1]}")

    def measure(self, run, machines, job):
        try:
            run.own.arrangement = self.arrange(job)
        except ConfigError as error:
            machines[0].fails(str(error), code=2)
            return
        for machine in machines:
            machine.says("ended", code=0)

    @staticmethod
    def get_order(machine):
        orders = ("go", "halt", "stages", "copy", "save_and_stop", "end")
        return next((kind for kind, _ in reversed(machine.messages) if kind in orders), None)

    def replace_machines(self, patch):
        """Let the commands meet this object instead of processes, sockets and devices."""
        idle = SimpleNamespace(scratch=self.scratch, start=lambda *_: None, signal=None)
        patch.setattr(starter, "Workers", lambda *_: contextlib.nullcontext(idle))
        patch.setattr(starter.Supervisor, "run", lambda x, job: self.supervise_job(x.workers, job))
        patch.setattr(processes, "can_fork", lambda: False)
        patch.setattr(worker, "arrange_machines", self.arrange_machines)
        patch.setattr(preview, "preview_data", self.preview_data)
        patch.setattr(meeting, "_run_coordinator", self.run_coordinator)
        patch.setattr(opening, "_open_listener", open_listener)
        patch.setattr(meeting, "preload_and_check", lambda *_, **__: None)
        patch.setattr(reachable, "find_reachable_step", lambda x, *_: RunInfo.read(x).committed)
        patch.setattr(work, "measure_coding", lambda *args: count_bytes(*args[:3]))
        patch.setattr(timing, "time_blocks", time_blocks)
        patch.setattr(CheckpointCollector, "copy_last_checkpoint", lambda *_: asyncio.sleep(0))
        if self.kinds[0] != "cpu":
            card = SimpleNamespace(major=CARDS[self.kinds[0]][0])
            patch.setattr(torch.cuda, "get_device_properties", lambda device: card)
            offered = {"has_bf16": devices.has_bf16, "choose_all": lambda _: [torch.device("cuda")]}
            patch.setattr(dtypes, "devices", SimpleNamespace(**offered))


def open_listener(link, request):
    listener = socket.create_server(("127.0.0.1", 0))
    return listener, MeetingPoint(*listener.getsockname())


def list_cases():
    """Return the folder in which each case begins, its machines and its events."""
    return [*(("new", *case) for case in CASES), *RELEASED]


def record_case(inputs, folder, kinds, *events):
    """Return the record of one case, which is played in a copy of its ``inputs``."""
    with tempfile.TemporaryDirectory() as name, pytest.MonkeyPatch.context() as patch:
        top = Path(folder).parts[0]
        shutil.copytree(inputs / top, Path(name, top))
        patch.chdir(Path(name, folder))
        recorder = Recorder(kinds, events, Path(name))
        recorder.replace_machines(patch)
        return f"# {folder} on {kinds}\n{recorder.play()}\n"


def main():
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as name:
        write_inputs(Path(name))
        RECORDED.write_text("\n".join(record_case(Path(name), *case) for case in list_cases()))


if __name__ == "__main__":
    main()

"""The agent of one job of a staying machine, which runs in a process of its own."""

from __future__ import annotations

import os
import signal
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import xxhash

from thinwire.config.config import Config, ConfigError
from thinwire.config.run_info import STAND_IN
from thinwire.launch.agent.joiner import Joiner
from thinwire.launch.job import Job, RunOffer
from thinwire.launch.pairing import folders
from thinwire.launch.transfer.inputs import download_dir
from thinwire.utils import confinement
from thinwire.utils.json_records import parse_record

_GREETING_S = 60.0  # The command has answered a moment ago, so it is there or has ended.
_PARENT = os.getppid()


class JobJoiner(Joiner):
    """Joins for a staying machine: it writes only in the work folder, and notes what it has used.

    It does not wait for a coordinator that it has lost, since the staying process does that.
    """

    redials = False
    _is_orphan = False

    @property
    def greeting_timeout_s(self) -> float:
        return _GREETING_S

    def handle_lost_coordinator(self) -> None:
        if os.getppid() != _PARENT and not self._is_orphan:  # The staying process was killed.
            self._is_orphan = True
            self.handle_signal(signal.SIGTERM)
        super().handle_lost_coordinator()

    def check_greeting(self, greeting: Mapping[str, Any]) -> None:
        self.send("staying")
        # The data that the owner has named are for runs that bring none, as with data.own.
        sources = parse_record(RunOffer, greeting).sources
        if any(source.is_sent and source.setting.startswith("data.") for source in sources):
            self.overrides = {n: x for n, x in self.overrides.items() if not n.startswith("data.")}
        super().check_greeting(greeting)

    async def prepare_machine(self, scratch: Path) -> None:
        self._record_use(has_ended=False)  # A transfer may fail halfway.
        await super().prepare_machine(scratch)
        self._record_use(has_ended=False)

    def handle_run_ended(self, code: int) -> None:
        super().handle_run_ended(code)
        if self.starter_name:
            self._record_use(has_ended=code == 0)

    def _record_use(self, has_ended: bool) -> None:
        offer = self.offer
        used = [download_dir(source) for source in offer.sources if source.is_sent]
        # Without copies, the starting machine lacks this machine's part of the result.
        if self.folder != Path() and offer.config.checkpoint.copy:
            used.append(self.folder)
        # Scripts and models without a run are told apart by their files.
        identity = offer.sources if offer.run in (None, STAND_IN) else offer.run
        name = xxhash.xxh3_64_hexdigest(ascii(identity).encode())
        trains = offer.run is not None and not offer.is_stored_job
        folders.record_use(name, used, not has_ended if trains else None)

    def make_job(self, orders: dict[str, Any]) -> Job:
        job = super().make_job(orders)
        _check_outputs(job.config, self.config.get_ranks(int(orders["slot"])).start)
        confinement.check(job.config.model.path)
        confinement.check((job.request or {}).get("statistics"))
        return job


def _check_outputs(config: Config, first_rank: int) -> None:
    """Raise ConfigError if this machine would write or upload where the other one says."""
    confinement.check(config.checkpoint.dir)
    may_take_over = config.parallel.keep_going and not config.parallel.elastic
    if first_rank == 0 or (may_take_over and config.export_to):
        raise ConfigError("a staying machine does not export, upload or log the result of a run")

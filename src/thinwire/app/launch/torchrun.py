"""Runs one of the ranks that torchrun has started.

The ranks use torch's store until gloo connects them. Through it they share their addresses, the
recipe of ``finetune``, and the reason if one of them exits early.
"""

from __future__ import annotations

import contextlib
import dataclasses
import datetime
import functools
import ipaddress
import json
import os
import socket
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import torch.distributed as dist
from torch.distributed.distributed_c10d import PrefixStore
from torch.distributed.rendezvous import rendezvous

from thinwire.app.config.choices import Recipe, compose
from thinwire.app.config.config import Config, ConfigError
from thinwire.app.config.requests import Request, StoredRunRequest
from thinwire.app.launch.failures import Failure
from thinwire.app.launch.local import worker
from thinwire.app.launch.local.scratch import scratch_folder
from thinwire.app.launch.messages import print_exit_reason, torchrun_resume_command
from thinwire.app.planning.arrange.rearranging import record_resume
from thinwire.app.planning.resolve import device
from thinwire.app.planning.resolve.choosing import choose_defaults
from thinwire.app.planning.resolve.images import suit_images
from thinwire.app.planning.resolve.machine import check_machine
from thinwire.app.planning.resolve.resolve import Launcher, resolve
from thinwire.app.runs import out_folder, run_folder
from thinwire.app.runs.run_info import RunInfo
from thinwire.app.runs.stored_run import StoredRun
from thinwire.app.tasks.registry import task_of
from thinwire.app.train import data_ranks
from thinwire.app.train.checkpoint import run_data
from thinwire.app.train.checkpoint.stop import Stop
from thinwire.app.train.report import overview
from thinwire.network import interfaces
from thinwire.utils.awake import WakeLock
from thinwire.utils.console import outcome
from thinwire.utils.console.errors import RunCompleteError
from thinwire.utils.console.screen import notify
from thinwire.utils.console.words import printable
from thinwire.utils.errors import LinkError
from thinwire.utils.json_records import parse_record
from thinwire.utils.signals import clean_up_on_signal

_PREFIX = "thinwire"
_FAULT = "fault"
_RECIPE = "recipe"
_POLL_S = 0.1
_QUIET_S = 5.0  # of waiting, after which the user is told who is waited for
_DELIVERY_S = 1.0
_MAX_BYTES = 2000  # bytes that are read of another rank's value in the store


def run_rank(
    config: Config,
    folder: Path | None,
    request: Request,
    command: str = "train",
    choose_recipe: Callable[[Path], Recipe] | None = None,
) -> int:
    """Run this rank, and return its exit code; the arguments are those of ``launcher.launch``."""
    rank = int(os.environ["RANK"])
    size = int(os.environ["WORLD_SIZE"])
    local_rank = int(os.environ["LOCAL_RANK"])
    local_size = int(os.environ.get("LOCAL_WORLD_SIZE", "1"))
    peers: Rendezvous | None = None  # It stays None if one machine's ranks share nothing.

    def init_group() -> None:
        timeout = datetime.timedelta(seconds=config.pipeline.first_deadline)
        options = {"init_method": "env://"} if peers is None else peers.join(timeout)
        dist.init_process_group("gloo", timeout=timeout, rank=rank, world_size=size, **options)

    def report_failure(failure: Failure) -> None:
        print_exit_reason(f"error: {failure.reason}")
        outcome.print_failure(failure.code)  # This process exits without returning.
        if peers is not None:
            peers.publish_failure(failure.reason, failure.code)

    def resume_command(folder: Path) -> str:
        return torchrun_resume_command(folder, size, local_size, command)

    stop = Stop(reports_stop=local_rank == 0)
    context = worker.WorkerContext(
        rank,
        size,
        local_rank,
        local_size,
        init_group=init_group,
        report_failure=report_failure,
        resume_command=resume_command,
        stop=stop,
        memory_options=task_of(config).memory_options,
        config=config if request is None else None,
    )
    stop.install_handlers()

    def run_job() -> None:
        nonlocal peers
        if local_size < size or choose_recipe:
            peers = Rendezvous(rank, size, verbose=local_rank == 0)
        with contextlib.ExitStack() as stack:
            if local_rank == 0 and request is None:
                stack.enter_context(WakeLock())
            scratch = stack.enter_context(scratch_folder())
            chosen = config
            if choose_recipe is not None:
                assert peers is not None
                recipe = peers.share_recipe(functools.partial(choose_recipe, scratch))
                chosen = _add_recipe(config, recipe)
            _prepare_and_run(chosen, folder, context, request, scratch, command)

    return worker.run_guarded(context, run_job)


def _add_recipe(config: Config, recipe: Recipe) -> Config:
    """Return this rank's settings with the recipe of rank 0."""
    # Each machine may name its own device.
    others = {name: config.given.get(name, value) for name, value in recipe.others.items()}
    return compose(config.given, dataclasses.replace(recipe, others=others))


def _prepare_and_run(
    raw_config: Config,
    resume_dir: Path | None,
    context: worker.WorkerContext,
    request: Request,
    scratch: Path,
    command: str,
) -> None:
    """Check the settings and create the run folder, as a starting process does otherwise."""
    if context.rank == 0 and raw_config.nproc and raw_config.processes != context.world_size:
        notify(f"--nproc {raw_config.nproc} is ignored: torchrun set {context.world_size}")
    launcher = Launcher(context.world_size, context.local_world_size)
    config = resolve(raw_config, launcher, None if context.rank else notify)
    check_machine(config)
    if request is None and context.local_rank == 0:
        warning = device.unused_gpu_note(config.device)
        if warning:
            notify(warning)
    is_stored_job = isinstance(request, StoredRunRequest)
    if not is_stored_job and data_ranks.needs_data(config, context.rank, context.world_size):
        if resume_dir is not None and not run_data.has_moved(config.data, resume_dir):
            run_data.use_stored_samples(config, scratch, resume_dir)
        data = task_of(config).load_data(config, scratch)
        if data.unused_images and resume_dir is None:
            raise ConfigError(data.unused_images)
        print_line = overview.make_line_printer(config, quiet=context.rank != 0)
        config = choose_defaults(suit_images(config, data), data, print_line)
    folder = resume_dir
    is_new = folder is None and context.rank == 0 and request is None
    if is_new:
        out_folder.check_out_folder(config.out)
        folder = run_folder.create_new_run_folder(config)
        if command != StoredRun(folder).command:
            RunInfo.record_launch(folder, command=command)
    elif folder is not None and context.rank == 0 and request is None:
        record_resume(folder, config)
    owns_folder = context.local_rank == 0 and request is None
    with _tidy_at_end(folder, is_new, context.stop) if owns_folder else contextlib.nullcontext():
        worker.run_request(config, folder, resume_dir is not None, context, request, scratch)


@contextlib.contextmanager
def _tidy_at_end(folder: Path | None, is_new: bool, stop: Stop) -> Iterator[None]:
    """Tidy this machine's run folder, however the run in this context ends."""
    has_failed = True

    def tidy() -> None:
        local_folder = folder or stop.folder  # Other machines learn a new run's from rank 0.
        if local_folder is not None:
            run_data.tidy_run_folder(local_folder, has_failed, is_new)

    def tidy_before_training() -> None:
        if stop.phase is None:  # Later, a signal lets the run go on until it has saved its step.
            tidy()

    try:
        with clean_up_on_signal(tidy_before_training):
            yield
        has_failed = False
    except RunCompleteError:  # The refused resume has stored the samples again.
        has_failed = False
        raise
    finally:
        tidy()


class Rendezvous:
    """Connects one rank to those of other machines through torch's store.

    Args:
        rank: The rank of this process.
        world_size: The number of ranks on all machines.
        verbose: Whether this rank tells the user who is waited for, as the first of a machine does.
    """

    def __init__(self, rank: int, world_size: int, verbose: bool) -> None:
        self.rank = rank
        self.world_size = world_size
        self.verbose = verbose
        self._joined = False  # Until it has joined, the others wait for this rank.
        self.store, _, _ = next(rendezvous("env://", rank, world_size))
        self._prefixed = PrefixStore(_PREFIX, self.store)

    def publish_failure(self, text: str, code: int) -> None:
        """Store this rank's failure, which ends the ranks that are waiting for it."""
        if not self._joined:
            fault = {"text": f"{socket.gethostname()}: {text}"[: _MAX_BYTES // 8], "code": code}
            self._prefixed.set(_FAULT, json.dumps(fault))
            time.sleep(_DELIVERY_S)  # The store may end with this process.

    def share_recipe(self, choose: Callable[[], Recipe]) -> Recipe:
        """Return the recipe that rank 0 chooses, for as long as it takes to read the data.

        Raises:
            ConfigError: Rank 0 has ended because of a mistake in the settings or the data.
            LinkError: It has ended for another reason, or has stored no recipe.
        """
        if self.rank == 0:
            recipe = choose()
            self._prefixed.set(_RECIPE, json.dumps(dataclasses.asdict(recipe)))
            return recipe
        # If rank 0 is killed, torchrun ends the others, or the store ends with it.
        while not self._prefixed.check([_RECIPE]):
            if self._prefixed.check([_FAULT]):
                self._raise_peer_failure()
            time.sleep(_POLL_S)
        try:
            return parse_record(Recipe, json.loads(self._prefixed.get(_RECIPE)))
        except (ValueError, TypeError, RecursionError):
            raise LinkError("the recipe of rank 0 can't be read; install the same there") from None

    def join(self, timeout: datetime.timedelta) -> dict[str, Any]:
        """Wait for all ranks, and have gloo listen where the other machines reach this one.

        Returns:
            The arguments for ``init_process_group``.

        Raises:
            ConfigError: Another rank has ended because of a mistake in its settings.
            LinkError: Another rank has ended for another reason, or does not come.
        """
        address = interfaces.address_towards(os.environ["MASTER_ADDR"])
        if address is not None and ipaddress.ip_address(address).is_loopback:
            # This is the master's machine, so only the others' addresses show the way to them.
            address = None
        self._prefixed.set(str(self.rank), address or "")
        self._wait_for_ranks(timeout.total_seconds())
        for rank in range(self.world_size):
            if address is None:
                address = self._local_address_for(rank)
        name = None if address is None else interfaces.find_interface(address)
        if name is not None:
            os.environ.setdefault(interfaces.GLOO, name)
        self._joined = True
        return {"store": self.store}

    def _local_address_for(self, rank: int) -> str | None:
        """Return this machine's address on the route to a rank, if that rank has stored its own."""
        try:
            address = ipaddress.ip_address(self._prefixed.get(str(rank))[:_MAX_BYTES].decode())
        except ValueError:
            return None
        return interfaces.address_towards(str(address))

    def _wait_for_ranks(self, timeout: float) -> None:
        began = time.monotonic()
        should_notify = self.verbose
        missing = list(range(self.world_size))
        while missing := [rank for rank in missing if not self._prefixed.check([str(rank)])]:
            if self._prefixed.check([_FAULT]):
                self._raise_peer_failure()
            waited = time.monotonic() - began
            if waited > timeout:
                raise LinkError(f"rank {missing[0]} has not come within {timeout:g} s")
            if waited > _QUIET_S and should_notify:
                should_notify = False
                others = f" and {len(missing) - 1} more" if len(missing) > 1 else ""
                notify(f"waiting for rank {missing[0]}{others}")
            time.sleep(_POLL_S)

    def _raise_peer_failure(self) -> None:
        """Raise the error that another rank has published."""
        self._joined = True  # This keeps ``publish_failure`` from overwriting that reason.
        try:
            fault = json.loads(self._prefixed.get(_FAULT)[:_MAX_BYTES])
            text = printable(str(fault["text"]))
            code = fault["code"]
        except (ValueError, KeyError, TypeError, RecursionError):
            text = "another rank has ended"
            code = 1
        raise ConfigError(text) if code == 2 else LinkError(text)

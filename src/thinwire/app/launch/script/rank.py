"""One rank of a script: torchrun's variables, and process groups over the encrypted links."""

from __future__ import annotations

import atexit
import contextlib
import dataclasses
import inspect
import os
import re
import sys
import traceback
import warnings
from collections.abc import Callable, Iterator, Sequence
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

from thinwire.app.config import plugins
from thinwire.app.config.config import Config, ConfigError
from thinwire.app.launch.error_reports import make_failure
from thinwire.app.launch.failures import Failure
from thinwire.app.launch.offer import WorkerJob
from thinwire.app.launch.protocol.rank_client import RankClient
from thinwire.app.launch.script import ddp, entry_point
from thinwire.app.launch.script.guard import ScriptGuard
from thinwire.app.launch.script.local_steps import ScriptSteps
from thinwire.app.launch.script.signals import ScriptStop
from thinwire.app.launch.script.store import SharedStore
from thinwire.app.launch.script.wrapping import patch
from thinwire.app.planning import threads
from thinwire.app.train.checkpoint.stop import Stop
from thinwire.app.train.place import Roster
from thinwire.app.train.report.traffic import sum_traffic
from thinwire.counters import LinkCounters, collect_counters
from thinwire.network import TransportError, interfaces
from thinwire.network.tls.group import BACKEND, World, hide_from_dynamo
from thinwire.utils._torch_internals import NEW_GROUP
from thinwire.utils.errors import LinkError
from thinwire.utils.signals import SIGNALS


class ScriptError(ValueError):
    """The script has failed, and has shown why."""


def run_rank(
    job: WorkerJob,
    rank: int,
    attach_stop: Callable[[Stop], None],
    report_failure: Callable[[Failure], None],
) -> int:
    """Run the script of a job as this ``rank``, and return its exit code.

    The process then ends as any Python process does, so the script's exit handlers run, and its
    files are flushed. ``attach_stop`` and ``report_failure`` connect it to the starting process.
    """
    stop = ScriptStop()
    attach_stop(stop)
    try:
        _run_script(job, rank, stop)
    except Exception as error:  # noqa: BLE001  Every failure ends it, with a reason.
        failure = make_failure(error, rank, "the script's batch size")
        if not failure.expected:
            traceback.print_exc()
        # The script's kernels are its own.
        report_failure(dataclasses.replace(failure, suspects_kernels=False))
        return failure.code
    return 0


def _run_script(job: WorkerJob, rank: int, stop: ScriptStop) -> None:
    assert job.offer is not None
    assert job.contact is not None
    config = job.config
    program, *arguments = job.offer.script
    size = config.processes // config.parallel.data
    client = RankClient(config, rank, size, job.contact, is_whole=True)
    plugins.load_all(config.plugin, quiet=True)
    _set_environment(config, rank, Path(job.scratch or ""))
    if config.json:  # The summary is all that stdout has.
        os.dup2(2, 1)
    world, roster = _join_world(config, rank, client)
    # Only a connection tells a rank that another has ended, as those of a script may at any time.
    for name in world.names:
        client.node.dial(name)
    store = SharedStore(client.request)
    guard = ScriptGuard(config, entry_point.display_name(program), world, store, client)
    _override_group_backend(world, store, guard)
    with collect_counters() as counters:
        steps = ScriptSteps(config, world, client, roster) if config.parallel.sync_every else None
        ddp.patch_ddp(config, steps, guard.watch_model)
        # torch would turn what a handler raises during DDP's all-reduce into a RuntimeError.
        shielded = torch.compiler.disable(stop.call_shielded, recursive=False)
        patch(torch.autograd, "backward", shielded)
        if steps is not None:
            steps.shield = stop.call_shielded
        # Exit handlers run in reverse order, so those of the script still have the links.
        atexit.register(_shut_down, os.getpid(), world, client, counters, steps)
        try:
            with (
                _translate_errors(program, world),
                stop.use_default_signals(client.cut_links, lambda: world.has_failed),
            ):
                entry_point.run_as_main(program, arguments)
            if steps is not None:
                steps.finish()
        except (LinkError, TransportError) as error:
            raise LinkError(guard.explain_broken_link() or str(error)) from None
    guard.record_clean_exit()


def _join_world(config: Config, rank: int, client: RankClient) -> tuple[World, Roster | None]:
    """Wait for the other ranks. In elastic training, also return the roster of this one, if any."""
    if not config.parallel.elastic:
        return World(client.node, client.wait_for_group()), None
    # A rank that follows others joins them only before its first optimizer step.
    roster = None if client.follows else client.join(0)
    # The script sees a rank for each replica slot, whether or not a machine fills it.
    present = client.roster_names(roster) if roster and roster.is_first else {}
    present[rank] = client.node.info.name
    names = [present.get(other, f"absent-{other}") for other in range(config.processes)]
    return World(client.node, names, is_tolerant=True), roster


def _shut_down(
    pid: int,
    world: World,
    client: RankClient,
    counters: Sequence[LinkCounters],
    steps: ScriptSteps | None,
) -> None:
    """Complete the collectives that are under way, report the traffic, and close the links."""
    if os.getpid() != pid:  # The script has forked.
        return
    for group in world.groups:
        group.shutdown()
    client.report_traffic(_traffic_by_kind(world, counters, steps))
    client.close()


def _set_environment(config: Config, rank: int, scratch: Path) -> None:
    """Set the environment variables of torchrun, and the number of threads."""
    machine = config.get_machine(rank)
    local_ranks = config.get_ranks(machine)
    num_threads = threads.default_threads(config, len(local_ranks))
    torch.set_num_threads(num_threads)
    values = {
        "RANK": rank,
        "WORLD_SIZE": config.processes,
        "LOCAL_RANK": rank - local_ranks.start,
        "ROLE_RANK": rank,
        "ROLE_WORLD_SIZE": config.processes,
        "LOCAL_WORLD_SIZE": len(local_ranks),
        "GROUP_RANK": machine,
        "GROUP_WORLD_SIZE": config.machines or 1,
        # Scripts may read these two, but ``_override_group_backend`` ignores them.
        "MASTER_PORT": 29500,
        "MASTER_ADDR": "127.0.0.1",
        "OMP_NUM_THREADS": num_threads,
        "TORCHELASTIC_RUN_ID": "none",  # Otherwise Lightning starts processes of its own.
        "ROLE_NAME": "default",
        "TORCHELASTIC_RESTART_COUNT": 0,
        "TORCHELASTIC_MAX_RESTARTS": 0,
        "TORCHELASTIC_USE_AGENT_STORE": True,
        "TORCHELASTIC_SIGNALS_TO_HANDLE": ",".join(number.name for number in SIGNALS),
        "TORCH_NCCL_ASYNC_ERROR_HANDLING": os.environ.get("TORCH_NCCL_ASYNC_ERROR_HANDLING", "1"),
        "TORCHELASTIC_ERROR_FILE": scratch / f"error-{rank}.json",
    }
    os.environ.update({name: str(value) for name, value in values.items()})
    # The script's child processes may create groups of their own, which have no key.
    os.environ.update(interfaces.make_variables(interfaces.LOOPBACK))


def _override_group_backend(world: World, store: SharedStore, guard: ScriptGuard) -> None:
    """Give every process group our backend, whichever the script asks for."""

    def rendezvous(_: Any, url: str, *args: Any, **kwargs: Any) -> Iterator[tuple[Any, int, int]]:
        yield store, world.rank, len(world.names)

    def new_group(create: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        guard.record_group_init()
        bound = inspect.signature(create).bind(*args, **kwargs)
        bound.arguments.update(backend=BACKEND, backend_options=None, device_id=None)
        return create(*bound.args, **bound.kwargs)

    def broadcast_objects(broadcast: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        source = inspect.signature(broadcast).bind(*args, **kwargs).arguments.get("src") or 0
        # From an absent rank, torch would unpickle a buffer that nobody has filled.
        is_absent = source != world.rank and world.node.gone(world.names[source])
        if world.absences is None or not is_absent:
            broadcast(*args, **kwargs)

    warnings.filterwarnings("ignore", "Attempted to get default timeout for nccl")
    hide_from_dynamo()
    for module in (dist, c10d):
        patch(module, "rendezvous", rendezvous)
        patch(module, "monitored_barrier", _monitored_barrier)
    patch(c10d, NEW_GROUP, new_group)
    patch(dist, "broadcast_object_list", broadcast_objects)


def _monitored_barrier(
    _: Any,
    group: Any = None,
    timeout: timedelta | float | None = None,
    wait_all_ranks: bool = False,
) -> None:
    """Replace torch's function, which refuses any backend that is not named gloo."""
    if isinstance(timeout, int | float):
        timeout = timedelta(seconds=timeout)
    if dist.get_rank(group) >= 0:
        group = group or dist.group.WORLD
        group.monitored_barrier(timeout, wait_all_ranks)


def _traffic_by_kind(
    world: World, counters: Sequence[LinkCounters], steps: ScriptSteps | None
) -> dict[str, list[int]]:
    """Return the bytes that this rank has sent, and those without compression, by kind."""
    rows = sum_traffic([counter.report() for counter in counters])["kinds"]
    kinds = {row["kind"]: [row["sent_bytes"], row["uncompressed_bytes"]] for row in rows}
    if steps is not None and "between replicas" in kinds:
        # Without thinwire the script would have averaged in every step, not once in a round.
        kinds["between replicas"][1] = steps.ddp_bytes
    collective_bytes = sum(group.transport.sent_bytes for group in world.groups)
    return kinds | {"torch.distributed": [collective_bytes, collective_bytes]}


@contextlib.contextmanager
def _translate_errors(program: str, world: World) -> Iterator[None]:
    """Show the traceback of a script as Python would, and raise an error of one line."""
    name = entry_point.display_name(program)
    try:
        yield
    except KeyboardInterrupt:
        raise ScriptError(f"{name} was interrupted") from None
    except SystemExit as end:
        if not end.code:
            return
        reason = f"exit code {end.code}" if isinstance(end.code, int) else end.code
        line = f"{name} has ended with: {reason}"
        if world.has_failed:  # hydra, for one, catches an error and exits.
            raise LinkError(f"{line}, after a collective had failed") from None
        # Code 2 means a mistake in the arguments, both to argparse and to thinwire.
        raise (ConfigError if end.code == 2 else ScriptError)(line) from None
    except Exception as error:
        if isinstance(error, ConfigError | LinkError | TransportError):
            raise
        link_error = _extract_link_error(error)
        if link_error is not None:
            raise link_error from None
        # The frames of thinwire come before the script's, and are left out.
        frames = error.__traceback__
        while frames and Path(frames.tb_frame.f_code.co_filename).parent == Path(__file__).parent:
            frames = frames.tb_next
        sys.excepthook(type(error), error.with_traceback(frames), frames)
        raise ScriptError(f"{type(error).__name__}: {error}") from None


def _extract_link_error(error: Exception) -> LinkError | None:
    # An error that has passed through torch's C++ code keeps its class only in its text.
    lost = re.search(r"(?:ConnectionLost|LinkError|TransportError): (.*)", str(error))
    return LinkError(lost[1]) if lost else None

"""The last step of a command that runs ranks: it gives its job to one of three launchers."""

from __future__ import annotations

from thinwire.app.launch.job import Job
from thinwire.app.launch.local.starter import run_locally
from thinwire.app.launch.peers import TorchrunPeers
from thinwire.utils.console.streams import lasting


@lasting()
def launch(job: Job) -> int:
    """Run a job, and return its exit code. Raises ConfigError for a bad setting or input."""
    if job.is_finished:
        return 0
    if job.machines.is_joined:
        from thinwire.app.launch.agent.meeting import run_as_coordinator

        return run_as_coordinator(job)
    if isinstance(job.machines.peers, TorchrunPeers):
        from thinwire.app.launch.torchrun import run_rank

        return run_rank(job, job.machines.peers)
    return run_locally(job)

"""Control groups: what processes on one machine may take of its processor."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

ROOT = Path("/sys/fs/cgroup")
PERIOD_US = 10_000  # short beside a training step


@contextlib.contextmanager
def quota(name: str, share: float) -> Iterator[Path]:
    """A group whose processes get ``share`` of a core together, and never more, whatever else the
    machine does.

    Yields the file that takes the id of a process, which is then in the group, with all that it
    starts. The group is removed at the end, when its processes must have ended.
    """
    first_version = ROOT / "cpu" / "cpu.cfs_quota_us"
    if not first_version.exists():
        (ROOT / "cgroup.subtree_control").write_text("+cpu")
    group = (ROOT / "cpu" if first_version.exists() else ROOT) / f"tw-{os.getpid()}-{name}"
    group.mkdir()
    try:
        quota_us = round(share * PERIOD_US)
        if first_version.exists():
            (group / "cpu.cfs_period_us").write_text(str(PERIOD_US))
            (group / "cpu.cfs_quota_us").write_text(str(quota_us))
            (group / "cpu.shares").write_text("262144")  # the most that there is
        else:
            (group / "cpu.max").write_text(f"{quota_us} {PERIOD_US}")
            (group / "cpu.weight").write_text("10000")
        yield group / "cgroup.procs"
    finally:
        group.rmdir()

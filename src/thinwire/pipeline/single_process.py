"""Process groups of a single process, as torch's stages require them even if the whole pipeline is
in one."""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch.distributed as dist

from thinwire.network import interfaces
from thinwire.utils.environment import set_variables


@contextlib.contextmanager
def process_group() -> Iterator[dist.ProcessGroup]:
    """Provide a default process group inside the block; there must be none yet."""
    with contextlib.ExitStack() as afterwards:
        # Even a group of one process listens. Later groups may need the user's interface again.
        afterwards.enter_context(set_variables(interfaces.make_variables(interfaces.LOOPBACK)))
        options: dict[str, Any]
        if hasattr(dist, "HashStore"):
            options = {"store": dist.HashStore()}
        else:  # on Windows
            folder = tempfile.TemporaryDirectory(prefix="thinwire-", ignore_cleanup_errors=True)
            options = {"init_method": f"file://{Path(afterwards.enter_context(folder), 'store')}"}
        dist.init_process_group("gloo", rank=0, world_size=1, **options)
        afterwards.callback(dist.destroy_process_group)
        assert dist.group.WORLD is not None
        yield dist.group.WORLD


@contextlib.contextmanager
def own_group() -> Iterator[Any]:
    """Provide a process group with only this rank inside the block (collective).

    All ranks must create one, even if they do not use it: torch names later groups by the number
    that a rank has created, and ranks with different names would wait for each other forever.
    """
    group = dist.new_group([dist.get_rank()], use_local_synchronization=True)
    try:
        yield group
    finally:
        dist.destroy_process_group(group)

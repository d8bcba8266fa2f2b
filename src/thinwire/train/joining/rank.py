"""A worker of ``start`` or ``join``: it meets the others at the hub, then trains or runs a
script."""

from __future__ import annotations

import asyncio
import dataclasses
import os
import runpy
import sys
from pathlib import Path
from typing import Any, NoReturn

import torch
import torch.distributed as dist

from thinwire.console import plugins
from thinwire.console.streams import lasting
from thinwire.models.files import Files
from thinwire.models.stored_weights import HAS_OWN_HEAD
from thinwire.network.sealed import group
from thinwire.network.sealed.dialling import Caller, spawn
from thinwire.network.sealed.key import Key
from thinwire.network.sealed.node import Card, Node
from thinwire.train import worker
from thinwire.train.commands.requests import DoctorRequest
from thinwire.train.joining.conversation import TICK_S, Conversation
from thinwire.train.joining.member import KEY
from thinwire.train.machines.stop import Stopped
from thinwire.train.run import threads
from thinwire.train.run.elastic import Seat
from thinwire.train.settings import by_name
from thinwire.train.settings.config import Config, ConfigError
from thinwire.train.settings.quantities import link_ports


class _Rank(Conversation):
    """``cards``: those of all ranks, once the hub has them."""

    def __init__(self, node: Node) -> None:
        super().__init__()
        self._node, self.cards = node, list[Card]()
        node.links["hub"] = self.link
        node.on_relay = lambda name: self.tell("relayed", name=name)

    def on_cards(self, cards: list[list[Any]]) -> None:
        self.cards = [Card(*card) for card in cards]
        spawn(self._node.meet(self.cards))


async def _names(node: Node, key: Key, job: dict[str, Any], rank: int, seconds: float) -> list[str]:
    own = _Rank(node)
    Caller(own.link, tuple(job["hub"]), key, job["source"])
    own.tell("rank", attempt=job["attempt"], rank=rank, card=node.card)
    for _ in range(round(seconds / TICK_S)):
        if own.cards:
            await node.meet(own.cards)
            return [card.name for card in own.cards]
        await asyncio.sleep(TICK_S)
    raise TimeoutError(f"the other ranks have not come within {seconds:g} s")


@lasting()
def run_rank(job: dict[str, Any], scratch: Path, rank: int) -> int:
    """Be the rank of a job that a member has written; returns the exit code."""
    config, key = by_name.build(job["settings"]), Key(os.environ.pop(KEY))
    start = worker.launched(config, scratch, rank, job["world_size"], job["first_rank"])
    node = Node(key, tuple(job["hub"]), job["host"], link_ports(config.link) or [0], job["source"])
    start = dataclasses.replace(
        start, meet=None, is_new=not job["resumed"], resume_command=lambda _: job["again"]
    )

    def run() -> None:
        deadline, own = config.pipeline.first_deadline, start
        names = node.run(_names(node, key, job, rank, deadline))
        if job["elastic"]:  # each replica is a run of its own
            own = dataclasses.replace(start, rank=0, world_size=1, seat=Seat(node, rank, names))
            names = [node.card.name]
        group.init_process_group(node, names, deadline)
        try:
            if job["script"]:
                torch.set_num_threads(threads.default_threads(config, own.local_world_size))
                _run_script(job["script"], own)
            else:
                plugins.load(config.plugin, quiet=True)
                _check_revision(config, job["revision"])
                if job["has_own_head"] is not None:
                    HAS_OWN_HEAD[Files(config.model.source).source] = job["has_own_head"]
                request = DoctorRequest() if job["examines"] else None
                worker.work(config, Path(job["folder"]), True, own, request, scratch)
        except Stopped:
            node.close()
            raise
        node.close()

    return worker.guarded(start, run)


def _check_revision(config: Config, expected: str | None) -> None:
    source = config.model.path
    if expected and source and not Path(source).exists():
        found = Files(config.model.source).need("config.json").parent.name
        if found != expected:
            raise ConfigError(
                f"{source} is at commit {found[:8]} here and at {expected[:8]} on the starting "
                "machine; start there with --send model"
            )


def _run_script(words: list[str], start: worker.Start) -> None:
    """Run a script that was written for torchrun, whose default group is there already."""
    from torch.distributed import fsdp
    from torch.nn.parallel import DistributedDataParallel

    def refuse(*args: Any, **named: Any) -> NoReturn:
        raise ConfigError(
            "DDP and FSDP need torch's own connections between all ranks, which join does not "
            "open; take tw.GradientReducer or tw.LocalSteps, or start with torchrun"
        )

    wrappers: list[Any] = [DistributedDataParallel, fsdp.FullyShardedDataParallel]
    for wrapper in wrappers:
        wrapper.__init__ = refuse
    vars(fsdp)["fully_shard"] = refuse
    dist.init_process_group = lambda *args, **named: None
    for name in ("rank", "world_size", "local_rank", "local_world_size"):
        os.environ[name.upper()] = str(getattr(start, name))
    sys.argv = words
    sys.path.insert(0, str(Path(words[0]).absolute().parent))
    try:
        runpy.run_path(words[0], run_name="__main__")
    except SystemExit as end:
        if end.code:
            raise

"""How much does coding add to a step of two stages at width 4,096 and 2,000 tokens a second?

python -m benchmarks.pipeline.coding_at_real_size --json benchmarks/results/coding_at_real_size.json

Two processes, each on one core, train chats of uneven lengths in the micro-batches and with the
default plans of `finetune`, over encrypted links. All references pass through the disk. The last
steps of each epoch are timed, and then again with payloads of the same size that need no coding.
The earlier steps neither sleep nor wait for the link. It needs Linux.

A stage sleeps in place of a GPU, which works while its host is free. Unlike a GPU, it does nothing
between two passes, so any work of the training thread holds it up. With `--launching 0.5`, that
thread also spends half of each pass on launches, in which it holds the core and the GIL. The
kernels then queue up, and a late launch delays the pass only if the queue has run empty.
"""

from __future__ import annotations

import argparse
import asyncio
import collections
import contextlib
import dataclasses
import json
import math
import multiprocessing
import os
import tempfile
import threading
import time
from collections.abc import Callable
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, ClassVar

import torch
from torch import Tensor, nn

import thinwire as tw
from benchmarks.common.runs import document
from thinwire.app.config.config import MICROBATCH_TOKENS
from thinwire.app.planning.resolve.budgets import default_schemes
from thinwire.app.tasks.base import IGNORED
from thinwire.app.tasks.microbatches import Microbatching
from thinwire.codecs.entropy import Entropy
from thinwire.codecs.reference_format import ReferenceFormat
from thinwire.network.tls.group import init_process_group, make_transport
from thinwire.network.tls.key import Key
from thinwire.network.tls.node import Node
from thinwire.pipeline.ahead_schedule import AHEAD
from thinwire.pipeline.link import LinkReceiver, LinkSender
from thinwire.pipeline.link.link_state import LinkEnd
from thinwire.schemes.aq_sgd.weighted_ends import WeightedSender
from thinwire.schemes.prediction.token_statistics import TokenStatistics
from thinwire.store.tier import Tier

WIDTH = 4096
TOKEN_S = 1 / 2000  # of each stage, a third of it forward
CHATS = 16  # of a step
STEPS = 6  # of an epoch, which are enough for a reference to leave the RAM before its next visit
VOCABULARY = 150_000
VECTORS = 1021  # from which the activations are put together
LAUNCH_S = 20e-6
UNLIMITED = 1e13  # bit/s
MICROBATCHING = Microbatching(CHATS, CHATS, CHATS, MICROBATCH_TOKENS, ranks=2, stages=2, packs=True)
#: The parts of a host's work, and the methods that do them. Inner parts don't count in outer ones.
PARTS = {
    "entropy coder": [(Entropy, "encode"), (Entropy, "decode")],
    "rest of encoding": [(LinkSender, "encode_message")],
    "rest of decoding": [(LinkReceiver, "_decode_message")],
    "references": [(ReferenceFormat, "read_row"), (ReferenceFormat, "keep_row")],
    "disk and hashes": [(Tier, "_read"), (Tier, "_put"), (Tier, "offload")],
    "observing gradients": [(WeightedSender, "observe_gradient")],
    "learning tables": [(TokenStatistics, "learn")],
    "beginning and ending": [(LinkEnd, "begin_step"), (LinkEnd, "end_step")],
}


@tw.register_scheme("free")
@dataclasses.dataclass(frozen=True)
class Free(tw.Scheme):
    """Sends zeros, and hands the receiver a tensor that it already has."""

    def sender(self) -> FreeSender:
        return FreeSender()

    def receiver(self) -> FreeReceiver:
        return FreeReceiver()

    def stateless(self) -> Free:
        return self

    def row_nbytes(self, n: int, dtype: torch.dtype) -> int:
        return n // 2


class FreeSender(tw.Sender):
    bytes_a_value = 0.0

    def encode(self, x: Tensor, microbatch: int, visit: tw.Visit, out: Any = None) -> Any:
        payload = out[: int(self.bytes_a_value * visit.values)].zero_()
        return [tw.Section(tw.Kind.VALUE, "raw", x.dtype, tuple(x.shape), payload)]


class FreeReceiver(tw.Receiver):
    values = torch.empty(0)

    def decode(self, sections: list[tw.Section], microbatch: int, visit: tw.Visit) -> Tensor:
        shape = sections[0].shape
        return self.values[: math.prod(shape)].view(shape)


class Chats:
    """The chats of an epoch, with their activations and gradients.

    An activation has a mean, a part that follows from its token, and one that follows from its
    context. Each visit changes it by a tenth. Eight channels are outliers, and each row begins with
    an attention sink. The gradients' norms have a heavy tail.
    """

    def __init__(self, lengths: list[int], dtype: torch.dtype) -> None:
        torch.manual_seed(0)
        shortest, longest = lengths
        self.dtype = dtype
        self.lengths = torch.randint(shortest, longest + 1, (STEPS * CHATS,))
        self.tokens = (VOCABULARY ** torch.rand(STEPS * CHATS, longest)).long()  # by Zipf's law
        self.contexts = torch.randint(VECTORS, self.tokens.shape)
        self.norms = 1e-5 * torch.randn(self.tokens.shape).exp()
        scales = (0.3 * torch.randn(WIDTH)).exp()
        scales[torch.randperm(WIDTH)[:8]] = 30
        self.vectors = scales * torch.randn(VECTORS, WIDTH)

    def get_ids(self, step: int) -> Tensor:
        return step % STEPS * CHATS + torch.arange(CHATS)

    def make_step(self, step: int, stage: int) -> tuple[Tensor, dict[str, Any], list[Tensor]]:
        """Return a step's tokens, its other arguments, and the tensors that a stage sends."""
        ids = self.get_ids(step)
        groups = MICROBATCHING.group_rows([(length,) for length in self.lengths[ids].tolist()])
        microbatches = [(ids[rows], int(self.lengths[ids[rows]].max())) for rows in groups]
        ids = torch.cat([rows for rows, _ in microbatches])
        lengths = self.lengths[ids]
        tokens = self.tokens[ids, : lengths.max()]
        positions = torch.arange(tokens.shape[1])
        is_answer = (positions >= lengths[:, None] // 2) & (positions < lengths[:, None])
        target = tokens.masked_fill(~is_answer, IGNORED)
        arguments = {
            "target": target,
            "sample_ids": ids,
            "lengths": lengths,
            "next_sample_ids": self.get_ids(step + 1),
            "context": {"token": tokens, "target": target},
            "microbatch_shapes": [(len(rows), width) for rows, width in microbatches],
        }
        make = self.make_gradients if stage else self.make_activations
        return tokens, arguments, [make(*one, step // STEPS) for one in microbatches]

    def make_activations(self, rows: Tensor, width: int, visit: int) -> Tensor:
        contexts = self.contexts[rows, :width]
        x = self.vectors[contexts].add_(self.vectors[0])
        x.add_(self.vectors[self.tokens[rows, :width] % VECTORS])
        x.add_(self.vectors[(contexts + visit + 1) % VECTORS], alpha=0.1)
        x[:, 0, :2] = 5000
        return x.to(self.dtype)

    def make_gradients(self, rows: Tensor, width: int, visit: int) -> Tensor:
        x = self.vectors[(self.contexts[rows, :width] + visit) % VECTORS]
        return x.mul_(self.norms[rows, :width, None]).to(self.dtype)


def run_pass(seconds: float, launching: float) -> None:
    """Launch the kernels of a pass, which take so many ``seconds``, and wait for them."""
    if not launching:
        time.sleep(seconds)
        return
    launches = math.ceil(seconds * launching / LAUNCH_S)
    scalar = torch.zeros(())
    done_at = 0.0
    for _ in range(launches):
        until = time.thread_time() + LAUNCH_S
        scalar.add_(1)  # Each of torch's operators releases the GIL for a moment.
        while time.thread_time() < until:
            pass
        done_at = max(done_at, time.perf_counter()) + seconds / launches
    time.sleep(max(done_at - time.perf_counter(), 0))


class Passes(torch.autograd.Function):
    """Takes the time of a forward and a backward pass, and returns the results that it is given."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, results: Any, seconds: float, launching: float) -> Tensor:
        output, ctx.gradient = results
        ctx.backward_pass = 2 / 3 * seconds, launching
        run_pass(seconds / 3, launching)
        return output.detach()

    @staticmethod
    def backward(ctx: Any, *_: Tensor) -> tuple[Tensor, None, None, None]:
        run_pass(*ctx.backward_pass)
        return ctx.gradient.detach(), None, None, None


class SleepingStage(nn.Module):
    """A stage that does no work on its host. The last one's output is its loss."""

    takes_lengths = True

    def __init__(self, launching: float) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(()))
        self.launching = launching
        self.token_s = 0.0
        self.to_send: list[Tensor] = []

    def forward(self, x: Tensor, lengths: Tensor | None) -> Any:
        tokens = x.shape[0] * x.shape[1] if lengths is None else int(lengths.sum())
        timing = tokens * self.token_s, self.launching
        if x.is_floating_point():
            return Passes.apply(x, (torch.zeros(1), self.to_send.pop(0)), *timing) + self.weight
        return Passes.apply(self.weight, (self.to_send.pop(0), torch.zeros(())), *timing)


class Accounts(threading.local):
    """Adds up the CPU seconds of the ``PARTS`` in all threads."""

    seconds: ClassVar[collections.Counter[str]] = collections.Counter()
    counted_s = 0.0  # in this thread

    def watch(self, part: str, method: Callable[..., Any]) -> Callable[..., Any]:
        def watched(*arguments: Any, **named: Any) -> Any:
            start = time.thread_time() - self.counted_s
            result = method(*arguments, **named)
            own_s = time.thread_time() - self.counted_s - start
            self.counted_s += own_s
            self.seconds[part] += own_s
            return result

        return watched


def list_tiers(pipeline: Any) -> list[Tier]:
    (stage,) = pipeline.stages
    links = (stage.previous or stage.next).links
    return [store.tier for link in links for store in link.stores.values()]


class Host:
    """The process of one stage."""

    def __init__(self, rank: int, other: Connection, args: argparse.Namespace) -> None:
        self.rank = rank
        self.args = args
        self.chats = Chats(args.lengths, getattr(torch, args.dtype))
        self.module = SleepingStage(args.launching)
        most_values = max(args.lengths[1], MICROBATCH_TOKENS) * WIDTH
        FreeReceiver.values = torch.zeros(most_values, dtype=self.chats.dtype)
        for part, methods in PARTS.items():
            for owner, name in methods:
                setattr(owner, name, ACCOUNTS.watch(part, getattr(owner, name)))
        address = "127.0.0.1", args.ports[rank]
        self.node = Node(Key(args.key), address, address[0], [address[1]])
        other.send(self.node.info)
        cards = sorted([self.node.info, other.recv()], key=lambda card: args.ports.index(card.port))
        self.node.call(lambda: self.node.meet(cards))
        self.node.run(asyncio.sleep(0))
        init_process_group(self.node, [card.name for card in cards], 60)

    def build_pipeline(self, plan: tw.Plan, storage: tw.Storage | None = None) -> tw.Pipeline:
        shape = 1, self.args.lengths[1], WIDTH
        tokens = torch.empty(shape[:2], dtype=torch.int64, device="meta")
        hidden = torch.empty(shape, dtype=self.chats.dtype, device="meta", requires_grad=True)
        loss = torch.empty(1, device="meta", requires_grad=True)
        stage = tw.PipelineStage(
            self.module, self.rank, 2, "cpu", *(tokens, hidden, loss)[self.rank : self.rank + 2]
        )
        slots = MICROBATCHING.count_schedule_slots()
        schedule = tw.build_schedule(AHEAD, [stage], slots, lambda y, _: y.sum(), self.args.ahead)
        transport = tw.EmulatedTransport(make_transport(), UNLIMITED)
        pipeline = tw.Pipeline(schedule, [stage], plan, transport=transport, references=storage)
        for tier in list_tiers(pipeline):
            tier.ram = 0  # A limit that Storage accepts would hold this short epoch.
        return pipeline

    def read_counters(self, pipeline: tw.Pipeline) -> dict[str, float]:
        async def read_links_clock() -> float:
            return time.thread_time()

        sent = pipeline.link_counters()[0].training
        return {
            **{part: ACCOUNTS.seconds[part] for part in PARTS},
            "TLS": self.node.run(read_links_clock()),
            "training thread": time.thread_time(),
            "process": time.process_time(),
            "seconds": time.perf_counter(),
            "bytes from disk": sum(tier.traffic.read_bytes for tier in list_tiers(pipeline)),
            "bytes": sent.bytes,
            "values": sent.values,
        }

    def run_steps(self, pipeline: Any, steps: range) -> dict[str, float]:
        """Train these steps without a pause, and return the mean costs of the timed ones."""
        prepared = [self.chats.make_step(step, self.rank) for step in steps]
        timed = self.args.timed
        self.module.token_s = 0.0
        pipeline.transport.rate = UNLIMITED
        for step, (tokens, arguments, tensors) in zip(steps, prepared, strict=True):
            if step == steps[-timed]:  # What the last step has left to threads counts too.
                self.module.token_s = TOKEN_S
                pipeline.transport.rate = 1e6 * self.args.mbit or UNLIMITED
                pipeline.take_timers()
                before = self.read_counters(pipeline)
            self.module.to_send = list(tensors)  # Freeing them is not the work of a host.
            pipeline.step(tokens, **arguments)
        costs = {name: x - before[name] for name, x in self.read_counters(pipeline).items()}
        timers = pipeline.take_timers()
        costs |= {"in passes": timers["compute_s"], "waiting": timers["wait_s"]}
        return {name: total / timed for name, total in costs.items()}

    def compare_epochs(self, epochs: int, folder: str) -> list[dict[str, Any]]:
        """Return the costs of a step with the default plan and with free coding, in each epoch."""
        plan = tw.Plan(*default_schemes(links=1, caches=epochs > 1, trains_all=False))
        coded = self.build_pipeline(plan, tw.Storage(folder=Path(folder)))
        free = self.build_pipeline(tw.Plan("free", "free"))
        rows = []
        for epoch in range(epochs):
            steps = range(epoch * STEPS, (epoch + 1) * STEPS)
            costs = self.run_steps(coded, steps)
            FreeSender.bytes_a_value = costs["bytes"] / costs["values"]
            free_costs = self.run_steps(free, steps[-self.args.timed - 1 :])
            row = {"forward": plan.forward, "backward": plan.backward, "epoch": epoch + 1}
            rows.append({**row, "coded": costs, "free": free_costs})
        coded.close()
        free.close()
        return rows


ACCOUNTS = Accounts()


def run_host(rank: int, other: Connection, args: argparse.Namespace) -> None:
    os.sched_setaffinity(0, [sorted(os.sched_getaffinity(0))[rank]])
    torch.set_num_threads(1)
    host = Host(rank, other, args)
    with contextlib.closing(host.node), tempfile.TemporaryDirectory() as folder:
        rows = [row for epochs in args.epochs for row in host.compare_epochs(epochs, folder)]
        other.send(rows)
        others_rows = other.recv()
    if rank == 0:
        report(rows, others_rows, args.json)


def report(first: list[dict[str, Any]], last: list[dict[str, Any]], file: Path | None) -> None:
    rows = []
    for pair in zip(first, last, strict=True):
        coded_s, free_s = (pair[0][kind]["seconds"] for kind in ("coded", "free"))
        row = {name: pair[0][name] for name in ("forward", "backward", "epoch")}
        row["tokens"] = pair[0]["coded"]["values"] / WIDTH
        row["added_percent"] = round(100 * (coded_s / free_s - 1), 2)
        print(
            f"{row['forward']}, epoch {row['epoch']}: {row['added_percent']:+.1f} %, "
            f"{1e3 * coded_s:.0f} ms a step of {row['tokens']:.0f} tokens, not {1e3 * free_s:.0f}"
        )
        for kind in ("coded", "free"):
            row[kind] = [{name: round(x, 4) for name, x in one[kind].items()} for one in pair]
        for stage, costs in enumerate(row["coded"]):
            names = [*PARTS, "TLS", "training thread", "process"]
            parts = ", ".join(f"{name} {1e3 * costs[name]:.0f}" for name in names if costs[name])
            print(f"  CPU ms of stage {stage}: {parts}")
            names = ["in passes", "waiting"]
            added = [
                f"{name} {1e3 * (costs[name] - row['free'][stage][name]):+.0f}" for name in names
            ]
            print(f"  ms more than with free coding: {', '.join(added)}")
        rows.append(row)
    if file is not None:
        results = document("pipeline.coding_at_real_size", rows)
        file.write_text(json.dumps(results, indent=1) + "\n")


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--epochs", type=int, nargs="+", default=[1, 3], help="of each run")
    parser.add_argument("--timed", type=int, default=2, choices=range(1, STEPS), help="steps")
    parser.add_argument("--lengths", type=int, nargs=2, default=[25, 500], help="of the chats")
    parser.add_argument("--dtype", choices=["bfloat16", "float32"], default="bfloat16")
    parser.add_argument("--mbit", type=float, default=50, help="of the link; 0: no limit")
    parser.add_argument("--ahead", type=int, default=4, help="the depth of the schedule")
    parser.add_argument("--launching", type=float, default=0.0, help="a share of each pass")
    parser.add_argument("--ports", type=int, nargs=2, default=[41300, 41301], help="on loopback")
    parser.add_argument("--json", type=Path, help="the result file")
    args = parser.parse_args()
    args.key = Key().text
    context = multiprocessing.get_context("fork")
    ends = context.Pipe()
    last = context.Process(target=run_host, args=(1, ends[1], args), daemon=True)
    last.start()
    run_host(0, ends[0], args)
    last.join()


if __name__ == "__main__":
    main()

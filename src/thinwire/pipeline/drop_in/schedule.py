"""``compress_pipeline``: make the stages of a torch schedule send and receive through ``Links``.

A stage gives its schedule the operations that send and receive its tensors. The hooks here run
these operations on the links instead, and give the schedule only those of edges that are off. The
buffers stay torch's own.
"""

from __future__ import annotations

import collections
import contextlib
import functools
from collections.abc import Callable, Iterator
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from thinwire.frame import Direction
from thinwire.network import Transport
from thinwire.pipeline import engine, torch_internals
from thinwire.pipeline.drop_in.endpoint import Receive, Stages
from thinwire.pipeline.drop_in.evidence import ActivationFinder, DataFlow
from thinwire.pipeline.drop_in.labels import Arrival, Flag, Label, Stream
from thinwire.pipeline.drop_in.links import Links
from thinwire.pipeline.drop_in.mailbox import Lane
from thinwire.pipeline.drop_in.samples import Samples
from thinwire.pipeline.drop_in.stream import MAX_UNASKED_VALUES
from thinwire.pipeline.drop_in.worker import is_slow
from thinwire.pipeline.plan import Plan
from thinwire.pipeline.references import RAM
from thinwire.pipeline.stage import PipelineStage
from thinwire.pipeline.tensors import compute_on_host

_HOOKS = (
    *("get_fwd_recv_ops", "forward_one_chunk", "get_fwd_send_ops"),
    *("get_bwd_recv_ops", "backward_one_chunk", "get_bwd_send_ops"),
)


def compress_pipeline(
    schedule: Any,
    forward: str | Plan | None = None,
    backward: str | None = None,
    *,
    bits: float | None = None,
    ram: int = RAM,
    seed: int = 0,
    deadline: float | timedelta | None = None,
    transport: Transport | None = None,
) -> Links:
    """Compress what the stages of a ``torch.distributed.pipelining`` schedule send each other.

    The script keeps its stages, and goes on calling ``schedule.step`` and ``schedule.eval``. A
    sample is recognized by a hash of its row in the first stage's input. The outputs of a stage
    that are computed from weights are compressed, and others such as masks arrive unchanged.

    This function is collective: all ranks of the pipeline must call it, with the same arguments.
    For a second schedule over the same stages, call it again. It then returns the same links.

    Args:
        schedule: Any of PyTorch's pipeline schedules, over manual or traced stages.
        forward: The scheme of the activations. The default is weighted AQ-SGD. An edge within a
            host is left to torch, unless all ranks share one host. A ``Plan`` instead names the
            schemes of both directions for each edge, and which edges are ``off``.
        backward: The codec of their gradients. The default is ``entropy`` with dither.
        bits: The bits of a value in both default schemes, from 1 to 6. Activations take half a bit
            less at a sample's second visit, and one less afterwards. The default grows with the
            number of compressed links.
        ram: The limit in bytes of the cache that each end of a link keeps for each activation.
            Samples that do not fit into it are sent as in a first visit.
        seed: The seed for dither and stochastic rounding, from 0 to 2^63 - 1.
        deadline: The timeout in seconds for each message, and for the ranks to connect. Default:
            the timeout of the stages' process group.
        transport: A transport whose endpoints are the pipeline's ranks. If None, one is created.

    Returns:
        The ``Links``, with ``report`` for their bytes, seconds and errors, ``see`` for the lengths
        of padded rows, and ``state_dict`` and ``load_state_dict`` for checkpoints.

    Raises:
        ValueError: If ``schedule`` is no schedule, if its stages are compressed already with other
            arguments, or if the ranks have different arguments or schedules.
        SpecError: If a scheme is invalid, or needs ``Pipeline``. The message names it.
        LinkError: If a rank does not connect. A step raises it if a rank is lost or has failed, or
            if a message is damaged.

    Example::

        schedule = Schedule1F1B(stage, n_microbatches=4, loss_fn=loss_fn)
        links = tw.compress_pipeline(schedule)
        schedule.step(tokens) if rank == 0 else schedule.step(target=targets)
        print(links.report())
    """
    engine.check_hooks()
    stages = torch_internals.list_stages(schedule)
    _check_stages(schedule, stages)
    arguments = forward, backward, bits, ram, seed, deadline, transport
    hooked = [_find_hooks(stage) for stage in stages]
    if all(hooks is not None and hooks.arguments == arguments for hooks in hooked):
        assert hooked[0] is not None
        return _guard_schedule(schedule, hooked[0].links)
    if any(hooked):
        raise ValueError(
            f"stage {stages[0].stage_index} is compressed already; another schedule over it needs "
            "the same stages and the same arguments"
        )
    links = Links(
        stages[0].group,
        forward,
        backward,
        bits=bits,
        ram=ram,
        seed=seed,
        deadline=deadline,
        transport=transport,
        stages=_describe_stages(schedule, stages[0]),
    )
    samples: dict[int, Samples | None] = {}
    for stage in stages:
        hooks = _StageHooks(stage, links, samples, arguments)
        for name in _HOOKS:
            setattr(stage, name, functools.partial(getattr(hooks, name), getattr(stage, name)))
        # torch waits for its own messages where no failure reaches it, so it must not wait long.
        torch_internals.announce_shapes(stage, links.meet)
    return _guard_schedule(schedule, links)


def _describe_stages(schedule: Any, stage: Any) -> Stages:
    return Stages(
        [stage.stage_index_to_group_rank[index] for index in range(stage.num_stages)],
        "" if _needs_host(stage) else torch.device(stage.device).type,
        {"schedule": type(schedule).__name__, "n_microbatches": engine.get_microbatches(schedule)},
    )


def _guard_schedule(schedule: Any, links: Links) -> Links:
    """Make a schedule's steps tell all ranks of a failure, and end with their messages sent."""
    stages = torch_internals.list_stages(schedule)
    if _needs_host(stages[0]):
        torch_internals.start_on_host(schedule)
    torch_internals.announce_start(schedule, links.meet_all)
    step = schedule.step

    @functools.wraps(step)
    def step_with_links(*args: Any, **kwargs: Any) -> Any:
        with links.broadcast_errors(), contextlib.ExitStack() as stack:
            for hooks in filter(None, map(_find_hooks, stages)):
                stack.enter_context(hooks.run_step(engine.get_microbatches(schedule)))
            result = step(*args, **kwargs)
        links.flush()
        links.end_step()
        links.identifier.forget_lengths()
        return result

    schedule.step = step_with_links  # ``schedule.eval`` calls it too.
    return links


def _check_stages(schedule: Any, stages: list[Any]) -> None:
    if not stages:
        raise ValueError(
            "compress_pipeline takes a schedule of torch.distributed.pipelining, such as "
            f"Schedule1F1B, not {type(schedule).__name__}; for a loop of your own, use tw.Links"
        )
    if any(isinstance(stage, PipelineStage) for stage in stages):
        raise ValueError(
            "a tw.PipelineStage runs in a tw.Pipeline; give compress_pipeline a schedule over "
            "torch's own PipelineStage"
        )


def _find_hooks(stage: Any) -> _StageHooks | None:
    """Return the hooks of a stage that is compressed already."""
    hooks = getattr(getattr(stage.get_fwd_send_ops, "func", None), "__self__", None)
    return hooks if isinstance(hooks, _StageHooks) else None


def _needs_host(stage: Any) -> bool:
    """Return whether the stage is on an accelerator that has no backend but gloo."""
    kind = torch.device(stage.device).type
    backends = dict(pair.split(":") for pair in dist.get_backend_config(stage.group).split(","))
    return kind != "cpu" and backends.get(kind, backends.get("cpu")) == "gloo"


class _StageHooks:
    """Replaces the methods of a stage that have these names. Each is given the original first.

    ``samples`` has the samples of each micro-batch. The stages of a rank share it, since
    neighbours on one rank hand over their tensors directly. ``arguments`` are those of
    ``compress_pipeline``.
    """

    def __init__(
        self, stage: Any, links: Links, samples: dict[int, Samples | None], arguments: object
    ) -> None:
        self._stage = stage
        self.arguments = arguments
        self.links = links
        self._samples = samples
        ranks = stage.stage_index_to_group_rank
        self._is_first_of_rank = stage.group_rank not in map(ranks.get, range(stage.stage_index))
        self._finder = ActivationFinder(links.origins)
        # These are by micro-batch.
        self._inputs: dict[int, list[Receive]] = collections.defaultdict(list)
        self._gradients: dict[int, list[Receive]] = collections.defaultdict(list)
        self._activations: dict[int, set[int]] = {}
        self._arrivals: dict[int, list[Arrival]] = {}
        #: By lane, the micro-batches of this step, until the links have been told of them.
        self._unpromised: dict[Lane, int] = {}
        #: The ranks with which torch's own operations have exchanged tensors.
        self._torch_ranks: set[int] = set()

    @contextlib.contextmanager
    def run_step(self, microbatches: int) -> Iterator[None]:
        """Enclose a step of a schedule."""
        self._unpromised = dict.fromkeys(Lane, microbatches)
        try:
            yield
        except RuntimeError:  # gloo only says that a connection was closed.
            self.links.check_neighbours(sorted(self._torch_ranks))
            raise
        finally:
            self._unpromised.clear()

    def _leaves_to_torch(self, op: Any, edge: int) -> bool:
        if not self.links.leaves_to_torch(op.peer, edge):
            return False
        self._torch_ranks.add(op.peer)
        return True

    def _start_receives(self, ops: list[Any], lane: Lane, left: list[Any]) -> list[Receive]:
        """Start receives. For those that are ``left`` to torch, only an announcement comes."""
        microbatches = self._unpromised.pop(lane, 0)
        # A schedule starts a receive only when it needs the tensor, which is too late to decode.
        tensors = [op.tensor for op in ops if op not in left]
        fits = all(2 * op.tensor.numel() <= MAX_UNASKED_VALUES for op in ops)
        for op in ops if fits and any(map(is_slow, tensors)) else ():
            self.links.promise_receives(op.tensor, op.peer, lane, microbatches)
        return [self.links.start_receive(op.tensor, op.peer, lane, op in left) for op in ops]

    def get_fwd_recv_ops(self, original: Callable[..., Any], fwd_chunk_id: int) -> list[Any]:
        ops = original(fwd_chunk_id)
        if not ops:
            return []
        edges = torch_internals.list_received_inputs(self._stage).values()
        left = [op for op, edge in zip(ops, edges, strict=True) if self._leaves_to_torch(op, edge)]
        self._inputs[fwd_chunk_id] += self._start_receives(ops, Lane.MAIN, left)
        return left

    def forward_one_chunk(
        self,
        original: Callable[..., Any],
        fwd_chunk_id: int,
        args: tuple[Any, ...],
        kwargs: dict[str, Any] | None = None,
        *rest: Any,
        **options: Any,
    ) -> Any:
        receives = self._inputs.pop(fwd_chunk_id, [])
        self._arrivals[fwd_chunk_id] = [self.links.finish_receive(one) for one in receives]
        if self._is_first_of_rank:  # An earlier step's padding would cost this one its tokens.
            self._samples.pop(fwd_chunk_id, None)
        for arrival in self._arrivals[fwd_chunk_id]:
            if arrival.samples is not None:
                self._samples[fwd_chunk_id] = arrival.samples
        if self._stage.is_first:
            with compute_on_host():
                self._samples[fwd_chunk_id] = self.links.identifier.identify(args, kwargs)
        flow = None
        if self._needs_trial():
            flow = DataFlow(
                one.into for one in receives if not self.links.origins.is_exact(one.into)
            )
        # Another schedule may run this stage too.
        with self.links.broadcast_errors(), flow or contextlib.nullcontext():
            output = original(fwd_chunk_id, args, kwargs, *rest, **options)
        if not self._stage.is_last:
            outputs = [output] if isinstance(output, Tensor) else output
            samples = self._samples.get(fwd_chunk_id)
            self._activations[fwd_chunk_id] = self._finder.find_indices(outputs, samples, flow)
        return output

    def _needs_trial(self) -> bool:
        """Return whether only a trial can tell the activations among the stage's outputs."""
        stage = self._stage
        # A trial may take other kernels, and raw links promise torch's bits.
        if self.links.is_lossless:
            return False
        if len(set(torch_internals.list_sent_outputs(stage))) < 2:
            return False
        is_trained = any(parameter.requires_grad for parameter in stage.submod.parameters())
        return self._finder.needs_trial(is_trained and torch.is_grad_enabled())

    def get_fwd_send_ops(self, original: Callable[..., Any], fwd_chunk_id: int) -> list[Any]:
        stage = self._stage
        activations = self._activations.pop(fwd_chunk_id, set())
        indices = torch_internals.list_sent_outputs(stage)
        left = []
        for index, op in zip(indices, original(fwd_chunk_id), strict=True):
            stream = Stream(Direction.CONTROL, stage.stage_index)
            if index in activations:
                stream = Stream(Direction.FORWARD, stage.stage_index, index)
            # Later edges need the samples, even if this one has nothing to compress.
            has_samples = index in activations or not activations
            samples = self._samples.get(fwd_chunk_id) if has_samples else None
            label = Label(stream, samples, stage.has_backward)
            left += self._start_send(op, stage.stage_index, label)
        return left

    def _start_send(self, op: Any, edge: int, label: Label) -> list[Any]:
        """Start a send, and return the operation if it is left to torch."""
        is_left = self._leaves_to_torch(op, edge)
        # A result stays for its backward pass, and nothing writes to a gradient within a step.
        label = label._replace(is_kept=label.is_training and not label.stream.is_exact)
        self.links.start_send(
            op.tensor, op.peer, label.add_flags(Flag.ANNOUNCED) if is_left else label
        )
        return [op] if is_left else []

    def get_bwd_recv_ops(self, original: Callable[..., Any], bwd_chunk_id: int) -> list[Any]:
        ops = original(bwd_chunk_id)
        left = [op for op in ops if self._leaves_to_torch(op, self._stage.stage_index)]
        self._gradients[bwd_chunk_id] += self._start_receives(ops, Lane.RETURNING, left)
        return left

    def backward_one_chunk(
        self, original: Callable[..., Any], bwd_chunk_id: int, *args: Any, **kwargs: Any
    ) -> Any:
        for receive in self._gradients.pop(bwd_chunk_id, ()):
            self.links.finish_receive(receive)
        with self.links.broadcast_errors():
            return original(bwd_chunk_id, *args, **kwargs)

    def get_bwd_send_ops(self, original: Callable[..., Any], bwd_chunk_id: int) -> list[Any]:
        ops = original(bwd_chunk_id)
        if not ops:
            return []
        received = torch_internals.list_received_inputs(self._stage)
        arrivals = dict(zip(received, self._arrivals.pop(bwd_chunk_id), strict=True))
        answered = torch_internals.list_answered_inputs(self._stage)
        left = []
        for number, (index, op) in enumerate(zip(answered, ops, strict=True)):
            label = arrivals[index].label_gradient(number).add_flags(Flag.RETURNING)
            left += self._start_send(op, received[index], label)
        return left

"""PyTorch's pipeline stage, connected to its neighbours by compressed links.

The schedule treats a neighbour behind a compressed link as if it were on this rank: the hooks for
send and receive operations return none, and inputs and output gradients are set from decoded
messages just before they are used. Only hooks without a leading underscore are overridden.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence
from typing import Any, Protocol

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed import pipelining

from thinwire.counters import LinkCounters, Timers
from thinwire.pipeline.engine import check_hooks
from thinwire.pipeline.frozen import FrozenMonitor
from thinwire.pipeline.link import EdgeEnd
from thinwire.pipeline.link.boundary import Boundary, StepPlan, TensorLayout
from thinwire.pipeline.router_loss import RouterLoss
from thinwire.pipeline.torch_internals import (
    release_forward,
    release_gradients,
    release_inputs,
    skip_recv_buffers,
)
from thinwire.utils import devices
from thinwire.utils._torch_internals import get_view_base
from thinwire.utils.internal import Internal

#: A step's context has under this name the tokens with the ids of images, for the stages' modules.
IMAGE_IDS = "thinwire.image_ids"


class PassHooks(Protocol):
    """The calls that a stage makes around its passes, so that tied rows are sent in time."""

    def before_forward(self, microbatch: int) -> None:
        """Prepare the forward pass of a micro-batch."""

    def after_backward(self, microbatch: int) -> None:
        """Note that the stage has added a micro-batch's gradient to its weights."""


class PipelineStage(pipelining.PipelineStage):
    """A ``torch.distributed.pipelining.PipelineStage`` whose links can be compressed.

    The stage is always static: its shapes are declared by example tensors, which may be meta
    tensors. They describe the largest micro-batch, with the rows first and then, if sequences vary
    in length, the longest length. Float tensors through which gradients flow must have
    ``requires_grad=True``. Shorter sequences and smaller micro-batches are accepted, and larger
    ones are rejected before anything is sent. Activations between stages may also have the shape
    [positions, rows, width] or [tokens, width].

    If the module has a true attribute ``takes_lengths``, it is also called with ``lengths=``. This
    is the number of valid positions in each row, int64 [rows], or None if all positions are valid.
    For packed rows, it is int64 [rows, texts] on the host. If the module has an attribute
    ``layouts``, that is a pair with a ``TensorLayout`` for each input and one for each output.
    A ``TensorLayout`` may give its tensor another scheme than that of the link.

    Args:
        submodule: The module that this stage runs.
        stage_index: The index of this stage, from 0.
        num_stages: The total number of stages.
        device: The device on which the stage runs.
        input_args: Example inputs of one micro-batch. Required.
        output_args: Example outputs of one micro-batch. Required.
        group: The process group of the pipeline. Default: the default process group.
        edge_groups: A mapping from the index of an edge that is ``off`` to the process group that
            carries its tensors instead of ``group``, such as an NCCL group of its two ranks.
        **kwargs: Further arguments of PyTorch's ``PipelineStage``.

    Raises:
        ValueError: If ``input_args`` or ``output_args`` is missing.
        EngineError: If the installed release of PyTorch is not supported.

    Example::

        hidden = torch.empty(4, 128, 256, device="meta", requires_grad=True)
        stage = tw.PipelineStage(nn.Linear(256, 256), 1, 3, input_args=hidden, output_args=hidden)
    """

    def __init__(
        self,
        submodule: nn.Module,
        stage_index: int,
        num_stages: int,
        device: torch.device | str = "cpu",
        input_args: Tensor | tuple[Tensor, ...] = (),
        output_args: Tensor | tuple[Tensor, ...] = (),
        group: Any = None,
        edge_groups: Mapping[int, dist.ProcessGroup] | None = None,
        **kwargs: Any,
    ) -> None:
        check_hooks()
        inputs, outputs = _to_tuple(input_args), _to_tuple(output_args)
        if not inputs or not outputs:
            raise ValueError(
                f"stage {stage_index}: input_args and output_args are needed, example tensors of "
                "one micro-batch at the largest size (torch would otherwise run the module on "
                "uninitialised memory to learn the shapes)"
            )
        super().__init__(
            submodule,
            stage_index,
            num_stages,
            devices.indexed(torch.device(device)),
            input_args=inputs,
            output_args=outputs,
            group=group,
            **kwargs,
        )
        input_layouts, output_layouts = getattr(submodule, "layouts", None) or (None, None)
        self.inputs = _make_boundaries(inputs, input_layouts)
        self.outputs = _make_boundaries(outputs, output_layouts)
        self.previous: EdgeEnd | None = None
        self.next: EdgeEnd | None = None
        skip_recv_buffers(self)
        self.edge_groups = dict(edge_groups or {})
        self.timers = Timers()
        self.stopwatch = devices.Stopwatch(self.device)
        #: Whether a micro-batch's loss is a mean over its rows, of which others may have more.
        self.mean_loss = False
        #: The traffic of activations and gradients on edges that use torch's own operations.
        self.fwd_counters = LinkCounters(stage_index, "forward", "off")
        self.bwd_counters = LinkCounters(stage_index - 1, "backward", "off")
        #: Watches the forward of a stage that may be skipped.
        self.monitor: FrozenMonitor | None = None
        #: The micro-batches of the step that can be skipped, as nobody will read their output.
        self.skipped_microbatches: frozenset[int] = frozenset()
        #: Further keyword arguments of the module's forward.
        self.options: Mapping[str, Any] = {}
        #: Set by the pipeline if the module has ``routers``.
        self.router_loss: RouterLoss | None = None
        #: Set by the pipeline if the module has a tied embedding whose rows travel.
        self.tied_rows: Internal[PassHooks | None] = None
        self.step_plan: Internal[StepPlan] = StepPlan(0, False, ())
        #: The first stage's inputs by micro-batch, if the schedule does not split the batch.
        self.presplit_inputs: Internal[Sequence[tuple[Tensor, ...]]] = ()
        self._outputs: dict[int, tuple[Tensor, ...]] = {}  # by micro-batch, until its backward
        self._backward_passes = 0  # of this step
        # The micro-batches whose backward pass could not be split, and has done the weights too.
        self._weight_grads_done: set[int] = set()

    def begin_step(self, plan: StepPlan, following: PipelineStage | None) -> None:
        """Prepare the stage for a step. ``Pipeline`` calls this method.

        Args:
            plan: The plan of the step, which the stage's edges must already have received.
            following: The next stage, if no edge leads to it, or None. It must already have begun
                the step.
        """
        self.step_plan = plan
        self.stopwatch.begin_step(plan.train)
        self._outputs.clear()
        self._backward_passes = 0
        if self.next is not None:
            self.skipped_microbatches = self.next.outgoing.skipped_microbatches
        else:
            self.skipped_microbatches = (
                frozenset() if following is None else following.skipped_microbatches
            )

    def _is_unused(self, chunk: int) -> bool:
        """Return whether the schedule has this micro-batch, but the current step does not."""
        return chunk >= len(self.step_plan.microbatches) > 0

    def _is_skipped(self, chunk: int) -> bool:
        """Return whether a micro-batch skips this stage. It can't if torch receives its inputs."""
        return chunk in self.skipped_microbatches and (
            self.previous is not None or self._has_local_inputs
        )

    @property
    def _has_local_inputs(self) -> bool:
        """Whether no other rank sends inputs to this stage by torch's own operations."""
        owners = self.stage_index_to_group_rank
        return self.is_first or owners[self.stage_index - 1] == self.group_rank

    # The schedule's hooks. They return no operations for an edge with compressed links.

    def get_fwd_recv_ops(self, fwd_chunk_id: int) -> list[Any]:
        if self.previous is None:
            operations = super().get_fwd_recv_ops(fwd_chunk_id)
            return self._use_edge_group(operations, self.stage_index - 1)
        self.previous.incoming.post(fwd_chunk_id)
        return []

    def get_bwd_recv_ops(self, bwd_chunk_id: int) -> list[Any]:
        if self.next is None:
            return self._use_edge_group(super().get_bwd_recv_ops(bwd_chunk_id), self.stage_index)
        if self.has_backward:
            self.next.incoming.post(bwd_chunk_id)
        return []

    def get_fwd_send_ops(self, fwd_chunk_id: int) -> list[Any]:
        if self._is_unused(fwd_chunk_id):
            return []
        if self.next is None:
            return self._count_and_route(super().get_fwd_send_ops(fwd_chunk_id), self.fwd_counters)
        self.next.outgoing.send(fwd_chunk_id, self._outputs[fwd_chunk_id])
        return []

    def get_bwd_send_ops(self, bwd_chunk_id: int) -> list[Any]:
        if self._is_unused(bwd_chunk_id):
            return []
        if self.previous is None:
            return self._count_and_route(super().get_bwd_send_ops(bwd_chunk_id), self.bwd_counters)
        if self.has_backward:
            gradients = self.get_local_bwd_output(bwd_chunk_id)
            self.previous.outgoing.send(bwd_chunk_id, gradients)
        return []

    @property
    def left_to_torch(self) -> list[LinkCounters]:
        """The traffic counters of the edges that are ``off``, which torch sends uncompressed."""
        ranks, index = self.stage_index_to_group_rank, self.stage_index
        edges = [] if self.is_last or self.next is not None else [(index + 1, self.fwd_counters)]
        if not self.is_first and self.previous is None:
            edges.append((index - 1, self.bwd_counters))
        return [counters for peer, counters in edges if ranks[peer] != ranks[index]]

    def _count_and_route(self, operations: list[Any], counters: LinkCounters) -> list[Any]:
        """Return torch's ``operations`` after counting their uncompressed tensors."""
        for tensor in (operation.tensor for operation in operations):
            counters.value_bytes = tensor.itemsize
            tally = counters.training if self.step_plan.train else counters.evaluation
            tally.add(tensor.nbytes, tensor.nbytes, tensor.numel())
        return self._use_edge_group(operations, counters.edge)

    def _use_edge_group(self, operations: list[Any], edge: int) -> list[Any]:
        """Return torch's ``operations`` on an edge, in that edge's own group if it has one."""
        if (group := self.edge_groups.get(edge)) is None:
            return operations
        return [dist.P2POp(op.op, op.tensor, op.peer, group) for op in operations]

    # If both neighbours are in one process, the schedule hands values over directly. With the
    # memory transport, these hooks send them through the edge instead.

    def set_local_fwd_input(self, prev_stage_outputs: Any, mb_index: int) -> None:
        if self._is_unused(mb_index):
            return
        if self.previous is not None and self.previous.peer is not None:
            self.previous.peer.outgoing.send(mb_index, _to_tuple(prev_stage_outputs))
        elif not self._is_skipped(mb_index):
            # torch would keep the input of a skipped stage, and then refuse the next step.
            super().set_local_fwd_input(prev_stage_outputs, mb_index)

    def get_local_bwd_output(self, mb_index: int) -> Any:
        if not self.has_backward:
            # A V-shaped schedule calls this in evaluation too, where there are no gradients.
            return ()
        if self._is_skipped(mb_index) or self._is_unused(mb_index):
            return (None,) * len(self.inputs)
        return super().get_local_bwd_output(mb_index)  # type: ignore[no-untyped-call]

    def set_local_bwd_input(self, next_stage_bwd_outputs: Any, mb_index: int) -> None:
        if not self.has_backward or self._is_unused(mb_index):
            return
        if self.next is not None and self.next.peer is not None:
            self.next.peer.outgoing.send(mb_index, next_stage_bwd_outputs)
        elif not self._is_skipped(mb_index):
            super().set_local_bwd_input(next_stage_bwd_outputs, mb_index)

    # The forward and backward passes, on the received tensors.

    def forward_one_chunk(self, fwd_chunk_id: int, *args: Any, **kwargs: Any) -> Any:
        if self._is_unused(fwd_chunk_id):
            return ()
        if self.presplit_inputs:
            args = (self.presplit_inputs[fwd_chunk_id], *args[1:])
        if self.tied_rows is not None:
            self.tied_rows.before_forward(fwd_chunk_id)
        if self.router_loss is None or not self.step_plan.train:
            return self._receive_and_forward(fwd_chunk_id, *args, **kwargs)
        with self.router_loss.forward(self.stage_index, fwd_chunk_id):
            return self._receive_and_forward(fwd_chunk_id, *args, **kwargs)

    def _receive_and_forward(self, fwd_chunk_id: int, *args: Any, **kwargs: Any) -> Any:
        is_skipped = self._is_skipped(fwd_chunk_id)
        if self.next is not None:  # Compressed links don't use torch's buffers.
            release_gradients(self)
        if self.previous is not None:
            release_inputs(self)
            # Messages are decoded even if the stage is skipped, to update the references.
            received = self.previous.incoming.receive(fwd_chunk_id, wanted=not is_skipped)
            if not is_skipped:
                super().set_local_fwd_input(self._to_device(received), fwd_chunk_id)
        if is_skipped:
            return self._make_dummy_outputs(fwd_chunk_id)
        options = dict(self.options)
        microbatch = self.step_plan.microbatches[fwd_chunk_id]
        if microbatch.prefix_rows:
            options["prefix_rows"] = microbatch.prefix_rows
        if microbatch.prefix_rows or getattr(self.submod, "takes_lengths", False):
            options["lengths"] = self._get_row_lengths(fwd_chunk_id)
        if IMAGE_IDS in microbatch.context:
            options["image_ids"] = microbatch.context[IMAGE_IDS]
        if options:
            args = (args[0], {**(args[1] or {}), **options}, *args[2:])
        monitor = self.monitor if self.step_plan.train else None
        with (
            self.stopwatch.running(),
            monitor.running() if monitor else contextlib.nullcontext(),
            torch.no_grad() if self._is_frozen_start() else contextlib.nullcontext(),
        ):
            output = super().forward_one_chunk(fwd_chunk_id, *args, **kwargs)
        self._outputs[fwd_chunk_id] = _to_tuple(output)
        if self.is_last and self.step_plan.probe is not None:
            self.step_plan.probe.keep_output(fwd_chunk_id, self._outputs[fwd_chunk_id][0])
        return output

    def _is_frozen_start(self) -> bool:
        """Return whether this is a first stage that learns nothing and gets no gradients.

        With activation checkpointing, transformers makes its output ask for one all the same.
        """
        if not self.is_first or self.is_last or any(x.requires_grad for x in self.outputs):
            return False
        return not any(parameter.requires_grad for parameter in self.submod.parameters())

    def _to_device(self, received: Sequence[Tensor | None]) -> tuple[Any, ...]:
        return tuple(None if x is None else devices.upload(x, self.device) for x in received)

    def _get_row_lengths(self, chunk: int) -> Tensor | None:
        """Return the valid positions of a micro-batch's rows; None if there is no padding."""
        microbatch = self.step_plan.microbatches[chunk]
        lengths, texts = microbatch.lengths, microbatch.texts
        if (width := max(map(len, texts), default=0)) > 1:
            return torch.tensor([[*row, *[0] * (width - len(row))] for row in texts])
        if microbatch.prefix_rows:
            return torch.tensor(lengths)
        if lengths is None or min(lengths) == self.step_plan.input_widths(chunk)[0]:
            return None
        if getattr(self.submod, "tokens_per_pass", None) is not None:
            # The module reads the lengths on the host, so an upload would cause a synchronization.
            return torch.tensor(lengths)
        return devices.upload(torch.tensor(lengths), self.device)

    def _make_dummy_outputs(self, chunk: int) -> tuple[Tensor, ...]:
        """Return placeholders for the outputs of a micro-batch, which nobody reads."""
        zero = torch.zeros((), device=self.device)
        outputs = tuple(
            zero.to(boundary.dtype).expand(self.step_plan.max_shape(boundary, chunk))
            for boundary in self.outputs
        )
        self._outputs[chunk] = outputs
        return outputs

    def backward_one_chunk(self, bwd_chunk_id: int, *args: Any, **kwargs: Any) -> None:
        if self._is_unused(bwd_chunk_id):
            return
        if not self.has_backward:  # Schedules call this hook in evaluation too.
            self._outputs.pop(bwd_chunk_id, None)
            release_forward(self, bwd_chunk_id)
            return
        outputs = self._outputs.pop(bwd_chunk_id)
        is_skipped = self._is_skipped(bwd_chunk_id)
        is_full = kwargs.get("full_backward", True)
        self._backward_passes += 1
        if is_full and self._backward_passes == len(self.step_plan.microbatches):
            kwargs["last_backward"] = True  # DDP and FSDP reduce their gradients in this one.
        if self.next is not None:
            received = self.next.incoming.receive(bwd_chunk_id)
            # None would leave the gradient of an earlier micro-batch in torch's buffer
            grads = tuple(
                torch.zeros_like(output) if grad is None and boundary.requires_grad else grad
                for boundary, output, grad in zip(self.outputs, outputs, received, strict=True)
            )
            if not is_skipped:
                super().set_local_bwd_input(self._to_device(grads), bwd_chunk_id)
        if not is_full and not self._can_split_backward(outputs):
            kwargs["full_backward"] = True
            self._weight_grads_done.add(bwd_chunk_id)
        if is_skipped:
            return
        if self.router_loss is not None:
            self.router_loss.before_backward(self.stage_index, bwd_chunk_id, self.device)
        if (loss := kwargs.get("loss")) is not None:
            weight = self.step_plan.weight(bwd_chunk_id) if self.mean_loss else 1.0
            if (factor := weight * (self.step_plan.loss_scale or 1.0)) != 1.0:
                kwargs["loss"] = loss * factor
        with self.stopwatch.running():
            super().backward_one_chunk(bwd_chunk_id, *args, **kwargs)
        if self.tied_rows is not None and kwargs.get("full_backward", True):
            self.tied_rows.after_backward(bwd_chunk_id)
        if self.next is not None:
            release_gradients(self)
        if is_full and loss is not None and get_view_base(loss) is None:
            loss.detach_()  # The schedule keeps the losses, whose graphs would keep the inputs.

    def _can_split_backward(self, outputs: Sequence[Tensor]) -> bool:
        """Return whether torch can split the backward pass.

        It would lose the gradients of all weights if no input has one, and fail on a shared weight,
        whose graph it walks twice. A frozen stage has nothing to split.
        """
        if not self.is_last and not any(output.requires_grad for output in outputs):
            return False
        if self.is_first:  # torch defers the whole pass to the step for the weights.
            return True
        needs_grad = any(boundary.requires_grad for boundary in self.inputs)
        return needs_grad and not _has_reused_parameter(outputs)

    def backward_weight_one_chunk(self, bwd_chunk_id: int, *args: Any, **kwargs: Any) -> None:
        if self._is_unused(bwd_chunk_id):
            return
        if bwd_chunk_id in self._weight_grads_done:
            self._weight_grads_done.remove(bwd_chunk_id)
            return
        with self.stopwatch.running():
            super().backward_weight_one_chunk(bwd_chunk_id, *args, **kwargs)
        if self.tied_rows is not None and self.has_backward:
            self.tied_rows.after_backward(bwd_chunk_id)


def _to_tuple(tensors: Any) -> tuple[Tensor, ...]:
    return (tensors,) if isinstance(tensors, Tensor) else tuple(tensors)


def _make_boundaries(
    tensors: Sequence[Tensor], layouts: Sequence[TensorLayout] | None
) -> list[Boundary]:
    per_tensor: Sequence[TensorLayout | None] = layouts or [None] * len(tensors)
    return [
        Boundary(i, tuple(x.shape), x.dtype, x.requires_grad, layout=layout)
        for i, (x, layout) in enumerate(zip(tensors, per_tensor, strict=True))
    ]


def _has_reused_parameter(outputs: Sequence[Tensor]) -> bool:
    """Return whether a leaf of the outputs' autograd graph is reached on more than one edge."""
    stack = [t.grad_fn for t in outputs if t.grad_fn is not None]
    visited: set[Any] = set(stack)
    leaves: set[Any] = set()
    while stack:
        for node, _ in stack.pop().next_functions:
            if node is None:
                continue
            if isinstance(getattr(node, "variable", None), nn.Parameter):
                if node in leaves:
                    return True
                leaves.add(node)
            elif node not in visited:
                visited.add(node)
                stack.append(node)
    return False

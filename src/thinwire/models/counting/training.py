"""Finds the memory of one forward and backward pass of a block, on the meta device or a GPU."""

from __future__ import annotations

import contextlib
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from thinwire.models.counting.storages import StorageCounter
from thinwire.utils._torch_internals import list_tensors, tree_map_only


class BlockBytes(NamedTuple):
    """The activation memory of a block for one micro-batch, in bytes.

    Attributes:
        saved: The tensors that it keeps from the forward to the backward pass.
        peak: The most that it has during both passes, with the saved tensors.
        inputs: Its hidden states, which are all that activation checkpointing keeps.
        shared: The other arguments of all blocks, such as masks, of which a stage has one copy.
        embedding: What the layers before the first block keep besides; 0 for later blocks.
        mixer_saved: The part of ``saved`` that its mixers keep, if texts are flattened.
        mixer_peak: The peak of these mixers alone.
    """

    saved: float = 0
    peak: float = 0
    inputs: float = 0
    shared: float = 0
    embedding: float = 0
    mixer_saved: float = 0
    mixer_peak: float = 0


class Allocator:
    """Reads from an accelerator's allocator what a ``StorageCounter`` counts."""

    def __init__(self, device: torch.device) -> None:
        self._device = device

    @property
    def live(self) -> int:
        return torch.accelerator.memory_allocated(self._device)

    @property
    def peak(self) -> int:
        return torch.accelerator.max_memory_allocated(self._device)

    def reset_peak(self) -> None:
        torch.accelerator.reset_peak_memory_stats(self._device)


def train_block(
    block: nn.Module,
    mixers: tuple[type, ...],
    args: Any,
    kwargs: Any,
    memory: StorageCounter | Allocator,
) -> tuple[BlockBytes, Any]:
    """Return the memory of a block and its mixers, and tensors like those that it returns."""
    calls = []

    def note_call(mixer: nn.Module, args: Any, kwargs: Any) -> None:
        calls.append((mixer, *tree_map_only(Tensor, _drop_storage, (args, kwargs))))

    with contextlib.ExitStack() as stack:
        for module in block.modules():
            if isinstance(module, mixers):
                stack.enter_context(module.register_forward_pre_hook(note_call, with_kwargs=True))
        size, output = _train_module(block, args, kwargs, memory)
    alone = [_train_module(call[0], call[1], call[2], memory)[0] for call in calls]
    mixer_saved = sum(x.saved for x in alone)
    mixer_peak = sum(x.peak for x in alone)
    return size._replace(mixer_saved=mixer_saved, mixer_peak=mixer_peak), output


def _train_module(
    module: nn.Module, args: Any, kwargs: Any, memory: StorageCounter | Allocator
) -> tuple[BlockBytes, Any]:
    """Run both passes of a module whose first tensor is the hidden states."""
    hidden = list_tensors((args, kwargs))[0]
    source = hidden.detach().requires_grad_()
    memory.reset_peak()
    start = memory.live
    # Only the module holds this copy, so that it counts as long as the module keeps it.
    args, kwargs = tree_map_only(
        Tensor, lambda x: source.clone() if x is hidden else x, (args, kwargs)
    )
    output = module(*args, **kwargs)
    # Activation checkpointing repeats this pass when the output's gradient is there already.
    forward_peak = memory.peak + list_tensors(output)[0].nbytes
    # The product makes a gradient of full size, as the next block would.
    loss = (2 * list_tensors(output)[0]).sum()
    like = tree_map_only(Tensor, _drop_storage, output)
    del args, kwargs, output
    saved = memory.live - start
    with torch.autocast(source.device.type, enabled=False):
        loss.backward(inputs=[source, *(p for p in module.parameters() if p.requires_grad)])
    size = BlockBytes(saved, max(forward_peak, memory.peak) - start, hidden.nbytes)
    return size, tree_map_only(Tensor, Tensor.clone, like)


def _drop_storage(x: Tensor) -> Tensor:
    """Return zeros like ``x`` that all lie in one place; integers are returned as they are."""
    return x.new_zeros(()).expand(x.shape) if x.is_floating_point() else x

"""Computes linear attention in plain torch, at a cost in proportion to the length.

transformers slices and writes whole tensors for each chunk, and each such step has a gradient as
large as the whole tensor. The functions here take the arguments of those that they replace. The
chunked form is that of Yang, Kautz and Hatamizadeh, "Gated Delta Networks" (2025), section 3.
"""

from __future__ import annotations

import math
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

_EPSILON = 1e-6  # under the root of a norm, as in transformers
_ALIGNMENT = 8  # A chunk has a multiple of so many positions.
#: A decay of 1e-13 is lost in rounding, and a CPU takes ten times as long for one that underflows.
_LEAST_LOG_DECAY = -30.0


def apply_delta_rule(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    g: Tensor,
    beta: Tensor,
    chunk_size: int = 64,
    initial_state: Tensor | None = None,
    output_final_state: bool = False,
    use_qk_l2norm_in_kernel: bool = False,
    **kwargs: Any,
) -> tuple[Tensor, Tensor | None]:
    """Return the outputs of the gated delta rule, and its last state if that is asked for.

    ``query`` and ``key`` are [rows, positions, key heads, features], and ``value`` has a multiple
    of these heads. The logarithm ``g`` of the decay and the strength ``beta`` of the update are
    [rows, positions, heads]. A state is [rows, heads, key features, value features].
    """
    rows, length, heads, width = value.shape
    key_heads, key_width = key.shape[2:]
    dtype = query.dtype
    # A chunk's square matrices grow with its size, and the states with the number of chunks.
    most = 32 if key_width <= 64 else 64
    chunks = max(1, math.ceil(length / min(chunk_size, most)))
    size = _ALIGNMENT * max(1, math.ceil(length / chunks / _ALIGNMENT))

    def split(x: Tensor) -> Tensor:
        """Return [chunks, rows and key heads, heads that share a key, positions, features]."""
        if chunks * size > length:
            x = functional.pad(x, (0, 0, 0, 0, 0, chunks * size - length))
        x = x.unflatten(2, (key_heads, -1)).unflatten(1, (chunks, size)).permute(1, 0, 3, 4, 2, 5)
        return x.to(torch.float32, memory_format=torch.contiguous_format, copy=True).flatten(1, 2)

    # The products are so small that autocast's copies would cost more than they save.
    with torch.autocast("cpu" if value.is_meta else value.device.type, enabled=False):
        query, key, value, g, beta = map(split, (query, key, value, g[..., None], beta[..., None]))
        if use_qk_l2norm_in_kernel:
            query = query * ((query * query).sum(-1, keepdim=True) + _EPSILON).rsqrt()
            key = key * ((key * key).sum(-1, keepdim=True) + _EPSILON).rsqrt()
        query = query * key_width**-0.5
        log_decay = g.cumsum(-2)
        from_start = log_decay.clamp(min=_LEAST_LOG_DECAY).exp()
        to_end = (log_decay[..., -1:, :] - log_decay).clamp(min=_LEAST_LOG_DECAY).exp()
        between = (log_decay - log_decay.mT).tril().clamp(min=_LEAST_LOG_DECAY).exp()
        # The update of a position depends on the earlier ones of its chunk. A CPU solves this
        # system twice as fast from the right.
        system = (key @ key.mT).tril(-1) * beta.mT * between
        mixing = torch.linalg.solve_triangular(
            system, beta.squeeze(-1).diag_embed(), upper=False, left=False, unitriangular=True
        )
        # The state is read with this sign, since an update leaves out what the state predicts.
        reading = (mixing * -from_start.mT).flatten(2, 3) @ key.squeeze(2)
        if initial_state is None:
            initial_state = value.new_zeros(rows, heads, key_width, width)
        by_head = mixing @ value, reading.view(*value.shape[:-1], -1), key * to_end
        states, updates, state = _Recurrence.apply(  # type: ignore[no-untyped-call]
            initial_state.to(value).flatten(0, 1),
            *(x.flatten(1, 2) for x in (*by_head, from_start[..., -1:, :])),
        )
        within = ((query @ key.mT).tril() * between).flatten(0, 2) @ updates.flatten(0, 1)
        output = within.baddbmm_((query * from_start).flatten(0, 2), states.flatten(0, 1))
    output = output.view(chunks, rows, heads, size, width).permute(1, 0, 3, 2, 4)
    output = output.to(dtype, memory_format=torch.contiguous_format).flatten(1, 2)[:, :length]
    return output.contiguous(), state.unflatten(0, (rows, heads)) if output_final_state else None


class _Recurrence(torch.autograd.Function):
    """Carries the state from chunk to chunk, and leaves all else to products over all chunks.

    For each chunk, ``update = value + reading @ state``, and the next state is
    ``decay * state + writing.mT @ update``. It returns the state before each chunk, the updates,
    and the last state.
    """

    @staticmethod
    def forward(
        ctx: Any, state: Tensor, values: Tensor, reading: Tensor, writing: Tensor, decays: Tensor
    ) -> tuple[Tensor, Tensor, Tensor]:
        states = []
        updates = []
        for value, read, write, decay in zip(values, reading, writing.mT, decays, strict=True):
            states.append(state)
            updates.append(value.baddbmm(read, state))
            state = (decay * state).baddbmm_(write, updates[-1])
        outputs = torch.stack(states), torch.stack(updates)
        ctx.save_for_backward(*outputs, reading, writing, decays)
        return *outputs, state

    @staticmethod
    def backward(ctx: Any, d_states: Tensor, d_updates: Tensor, d_state: Tensor) -> Any:
        states, updates, reading, writing, decays = ctx.saved_tensors
        d_nexts = []
        d_values = []
        chunks = zip(d_states, d_updates, reading.mT, writing, decays, strict=True)
        for d_output, d_update, read, write, decay in reversed([*chunks]):
            d_nexts.append(d_state)
            d_values.append(d_update.baddbmm(write, d_state))
            d_state = d_output.addcmul(decay, d_state).baddbmm_(read, d_values[-1])
        d_next = torch.stack(d_nexts[::-1])
        d_value = torch.stack(d_values[::-1])
        del d_nexts, d_values
        d_decays = d_next.flatten(2).unsqueeze(2) @ states.flatten(2).unsqueeze(2).mT
        return d_state, d_value, d_value @ states.mT, updates @ d_next.mT, d_decays

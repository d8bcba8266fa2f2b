"""``compress_fsdp``: compressed reduction of gradients for FSDP2, among shards and among replicas,
and optionally a compressed all-gather of parameters.

Each rank holds a shard of every parameter, and residuals for the whole model would undo that
saving: by default there are none, and stochastic rounding keeps the coding error free of bias.
``ef(…)`` is for those who have the memory; it prints how much it takes. To compress only the
traffic between replicas, give FSDP2 the mesh of one machine, and average over the machines with
``GradientReducer``, which takes shards as they are and keeps residuals for these only.
"""

from __future__ import annotations

import functools
from collections.abc import Mapping, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule

from thinwire.codecs import Codec, codec
from thinwire.data_parallel.averager import make_seed
from thinwire.data_parallel.exchanges import Exchange, Peers, Requantized, exchange
from thinwire.data_parallel.exchanges.base import RESIDUALS
from thinwire.data_parallel.exchanges.scatter import Pieces, Scatter, gather
from thinwire.data_parallel.fsdp_internals import list_groups
from thinwire.data_parallel.fsdp_upgrade import upgrade_state
from thinwire.data_parallel.hybrid import ReplicaMean
from thinwire.data_parallel.placements import local
from thinwire.data_parallel.rank_state import (
    add_prefix,
    is_packed,
    pack_state,
    read_count,
    select_prefix,
    unpack_state,
)
from thinwire.data_parallel.reducer import DEFAULT, check_seed, make_peers
from thinwire.data_parallel.shards import Shards
from thinwire.network import Transport
from thinwire.utils._torch_internals import is_in_backward
from thinwire.utils.devices import refuse_graph_capture
from thinwire.utils.errors import SpecError
from thinwire.utils.internal import internal


class CompressedFSDP:
    """The state of the compressed collectives that :func:`compress_fsdp` sets on one model.

    Do not create it directly; :func:`compress_fsdp` returns it.

    Attributes:
        skipped: Whether a gradient of the last backward pass was not finite on some rank, or one
            of an earlier pass to which it was added. All gradients of the affected modules are
            then NaN on all ranks that share them.
    """

    def __init__(
        self, peers: Peers, coder: Codec, kept: torch.dtype | None, seed: int, modules: int
    ) -> None:
        self._modules = modules
        self.peers, self.coder, self._kept, self._seed = peers, coder, kept, seed
        # These have FSDP2's groups of parameters by their numbers.
        self._shards: dict[int, Shards] = {}
        self._scatters: dict[int, Scatter] = {}
        self._replica_means: dict[int, ReplicaMean] = {}
        self._calls = 0
        self._done: set[tuple[str, int]] = set()
        self._failed: set[int] = set()
        self._has_failed_in_part = False  # whether some ranks don't know that this pass has failed

    @property
    def skipped(self) -> bool:
        return bool(self._failed)

    @internal
    def add_group(self, module: int, shards: Shards) -> int:
        """Add a module's next group of parameters, and return its number.

        A module's first group has the module's index. Further groups come behind all modules.
        """
        number = module
        if number in self._shards:
            number = max(self._modules, max(self._shards) + 1)
        self._shards[number] = shards
        shards.group.watch(self._before_forward)
        return number

    @internal
    def compress_shards(self, number: int, peers: Peers, parameter_coder: Codec | None) -> None:
        """Replace the reduce-scatter of a group, and with a codec also its all-gather."""
        shards = self._shards[number]
        self._scatters[number] = Scatter(peers, number, self.coder, self._kept)
        shards.group.set_reduce_scatter(_ReduceScatter(self, number, shards, peers))
        if parameter_coder is not None:
            shards.group.set_all_gather(_AllGather(self, number, shards, peers, parameter_coder))

    @internal
    def compress_replicas(self, number: int, peers: Peers, chosen: Requantized) -> None:
        """Replace the all-reduce of a group."""
        self._replica_means[number] = ReplicaMean(peers, number, chosen)
        self._shards[number].group.set_all_reduce(functools.partial(self._all_reduce, number))

    def seed(self, message: int) -> int:
        """Return the seed for rounding one message."""
        return make_seed(self._seed, self._calls, self.peers.rank, message)

    def sum(self, number: int, parts: Tensor, pieces: Pieces | None = None) -> Tensor | None:
        """Reduce-scatter the gradients of one sharded module, and return this rank's row of the
        sum.

        Args:
            number: The index of the module.
            parts: The gradients, with one row for each rank.
            pieces: The places of the parameters in each row, which are compressed separately, or
                None to compress whole rows.
        """
        self._begin_reduction("shards", number)
        if self._has_failed_in_part:  # The other ranks of this group will then skip the step too.
            parts = torch.full_like(parts, torch.nan)
        scatter = self._scatters[number]
        columns = self._shards[number].reduced.columns
        with scatter.peers.shared():
            scatter.peers.begin_step()
            total = scatter.sum(parts, self.seed(0), pieces, columns)
        if total is None:
            self._note_failure(number)
        return total

    def _note_failure(self, number: int) -> None:
        """Note that a group is not finite. Only its own ranks know, and experts have fewer."""
        self._failed.add(number)
        most_ranks = max(shards.ranks for shards in self._shards.values())
        if self._shards[number].ranks < most_ranks:
            self._has_failed_in_part = True

    def _all_reduce(self, number: int, row: Tensor, op: Any) -> None:
        """Reduce this rank's ``row`` of a group's gradients over the replicas, in place."""
        replicas = self._replica_means[number]
        shards = self._shards[number]
        shards.check_width(len(row))
        pieces = shards.reduced.rows[shards.rank]
        gradients = {index: row[piece] for index, piece in pieces.items()}
        self._begin_reduction("replicas", number)
        with self.peers.shared(), replicas.peers.shared():
            means = replicas.average(gradients, row, self.seed(0))
            # A sum may have overflowed in one shard only, and all must skip the same steps.
            has_failed = self._is_true_of_any_shard(number, means is None)
        if means is None or has_failed:
            self._note_failure(number)
            row.fill_(torch.nan)
            return
        for gradient, mean in zip(gradients.values(), means, strict=True):
            gradient.copy_(mean if op == dist.ReduceOp.AVG else mean.mul_(replicas.peers.size))

    def _is_true_of_any_shard(self, number: int, value: bool) -> bool:
        """Return whether ``value`` is true on any rank of a group's shards (collective)."""
        if number not in self._scatters:
            return value
        return any(self._scatters[number].peers.tell(value)())

    def _before_forward(self) -> None:
        if self._done and not is_in_backward():  # Activation checkpointing repeats forward passes.
            self.settle()

    def _begin_reduction(self, among: str, number: int) -> None:
        """Count a reduction of a group; a repeated one begins another backward pass."""
        refuse_graph_capture()
        if not self._done or (among, number) in self._done:
            self.settle()
            # With gradient accumulation, the NaN of an earlier pass is still there.
            self._failed = set(filter(self._has_nan_gradient, sorted(self._failed)))
        self._done.add((among, number))
        self._calls += 1

    def _has_nan_gradient(self, number: int) -> bool:
        gradients = [x.parameter.grad for x in self._shards[number].group.list_parameters()]
        has_nan = any(bool(local(x).isnan().any()) for x in gradients if x is not None)
        return self._is_true_of_any_shard(number, has_nan)  # This rank's shards may be empty.

    def settle(self) -> None:
        """End the backward pass, and commit its residuals or discard them if it was not finite.

        This happens automatically at the next forward pass, or when a module is reduced a second
        time.
        """
        for feedback in self._list_reductions():
            if self._failed:
                feedback.discard()
            else:
                feedback.commit()
        self._done = set()
        self._has_failed_in_part = False

    def _list_reductions(self) -> list[Scatter | ReplicaMean]:
        return [*self._scatters.values(), *self._replica_means.values()]

    def _list_peers(self) -> list[Peers]:
        return list(dict.fromkeys([self.peers, *(x.peers for x in self._list_reductions())]))

    def state_dict(self) -> dict[str, Any]:
        """Return a copy of this rank's state, after ending the backward pass with :meth:`settle`.

        It has the number of reductions so far, on which stochastic rounding depends, and with error
        feedback the residuals.

        Returns:
            A dictionary whose only key names the global rank, so that the states of all ranks can
            be in one checkpoint of ``torch.distributed.checkpoint``. ``torch.save`` accepts it too.
        """
        self.settle()
        state = {"calls": torch.tensor(self._calls)}
        for number, scatter in self._scatters.items():
            state |= {f"worker.{number}.{i}": x.clone() for i, x in scatter.residuals.items()}
        for number, replicas in self._replica_means.items():
            state |= add_prefix(f"replicas.{number}.", replicas.collect_state())
        return pack_state(state, [] if self._kept is None else self._list_peers())

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore this rank's state. All ranks must load theirs, from the same checkpoint.

        If the mesh had another shape, a warning says so, and the residuals restart from zero.

        Args:
            state: The result of :meth:`state_dict` on the same rank.

        Raises:
            ValueError: If the state is of another rank, model or spec, or if a residual is not
                finite. Nothing is changed in that case.
        """
        tensors, fits_ranks = unpack_state(state, self._list_peers())
        calls = read_count(tensors, "calls")
        if not is_packed(state):
            tensors = upgrade_state(tensors, self._shards)
        unused = {name: x for name, x in tensors.items() if name != "calls" and fits_ranks}
        residuals = {number: self._take_residuals(number, unused) for number in self._scatters}
        replica_means = {}
        for number, replicas in self._replica_means.items():
            shards = self._shards[number]
            sizes = {i: x.stop - x.start for i, x in shards.whole.rows[shards.rank].items()}
            prefix = f"replicas.{number}."
            replica_means[number] = replicas.restored(select_prefix(prefix, unused), sizes)
            unused = {name: x for name, x in unused.items() if not name.startswith(prefix)}
        if unused:
            raise ValueError(f"the state has {min(unused)!r}, which this model and spec do not use")
        self.settle()
        self._calls = calls
        self._replica_means = replica_means
        for number, scatter in self._scatters.items():
            scatter.residuals = residuals[number]

    def _take_residuals(self, number: int, state: dict[str, Tensor]) -> dict[int, Tensor]:
        """Remove the residuals of a group's reduce-scatter from ``state``, and check them."""
        shards = self._shards[number]
        residuals = {}
        for index, where in shards.whole.columns.items():
            name = f"worker.{number}.{index}"
            if self._kept is None or name not in state:
                continue
            x = state.pop(name).to(self._kept)
            if x.shape != (shards.ranks, where.stop - where.start) or not x.isfinite().all():
                raise ValueError(f"{name!r} is no residual of this model on {shards.ranks} ranks")
            residuals[index] = x
        return residuals

    def report(self) -> dict[str, Any]:
        """Return this rank's traffic as plain numbers; see docs/reference/json.md."""
        return self.peers.counters.report()

    def close(self) -> None:
        """Release the transports. The model cannot be trained afterwards."""
        for peers in self._list_peers():
            peers.close()


class _Allocates:
    """The part that torch's interfaces for collectives share; their classes have no public name."""

    def allocate(
        self, size: Sequence[int | torch.SymInt], *, dtype: torch.dtype, device: torch.device
    ) -> Tensor:
        return torch.empty(size, dtype=dtype, device=device)


class _ReduceScatter(_Allocates):
    def __init__(self, state: CompressedFSDP, number: int, shards: Shards, peers: Peers) -> None:
        self._state, self._number, self._shards, self._peers = state, number, shards, peers

    def __call__(
        self,
        output_tensor: Tensor,
        input_tensor: Tensor,
        group: dist.ProcessGroup,
        op: Any,
        async_op: bool = False,
    ) -> dist.Work | None:
        peers = self._peers
        _check_group(peers, group)
        has_factor = op == dist.ReduceOp.PREMUL_SUM  # It comes from set_gradient_divide_factor.
        if not has_factor and op not in (dist.ReduceOp.SUM, dist.ReduceOp.AVG):
            raise ValueError(f"FSDP2 asks for {op}, but compress_fsdp only sums and averages")
        parts = input_tensor.view(peers.size, -1)
        self._shards.check_width(parts.shape[1])
        total = self._state.sum(self._number, parts, self._shards.reduced.pieces)
        if total is None:
            output_tensor.fill_(torch.nan)
            return None
        if has_factor:
            total.mul_(op.factor)
        output_tensor.copy_(total.div_(peers.size) if op == dist.ReduceOp.AVG else total)
        return None


class _AllGather(_Allocates):
    def __init__(
        self, state: CompressedFSDP, number: int, shards: Shards, peers: Peers, coder: Codec
    ) -> None:
        self._state, self._number, self._shards, self._peers = state, number, shards, peers
        self._coder = coder

    def __call__(
        self,
        output_tensor: Tensor,
        input_tensor: Tensor,
        group: dist.ProcessGroup,
        async_op: bool = False,
    ) -> dist.Work | None:
        refuse_graph_capture()
        peers = self._peers
        if group.size() != peers.size:
            raise ValueError(
                "params does not work with a number as reshard_after_forward; leave either out"
            )
        with peers.shared():
            peers.begin_step()
            seed = self._state.seed(1)
            layout = self._shards.whole
            # Tensor subclasses, such as those of float8, may gather other values than they hold.
            pieces = layout.pieces if layout.width == input_tensor.numel() else None
            gathered = gather(peers, self._number, self._coder, input_tensor, seed, pieces)
        output_tensor.copy_(gathered)
        return None


def _check_group(peers: Peers, group: dist.ProcessGroup) -> None:
    if group.size() != peers.size or group.rank() != peers.rank:
        raise ValueError(
            f"FSDP2 shards over {group.size()} ranks, compress_fsdp was given a group of "
            f"{peers.size}: leave group out, or give it that of the mesh's shards"
        )


def _replace_collectives(
    state: CompressedFSDP,
    layouts: Sequence[Sequence[Shards]],
    group: dist.ProcessGroup | None,
    chosen: Requantized,
    parameter_coder: Codec | None,
    deadline: float,
) -> None:
    """Compress the collectives of each module's groups of parameters (collective).

    ``group`` is that of ``state.peers``. Each other set of ranks gets a transport of its own.
    """
    peers_by_ranks = {("shards", _get_ranks(group)): state.peers}

    def connect(kind: str, process_group: dist.ProcessGroup) -> Peers:
        key = kind, _get_ranks(process_group)
        if key not in peers_by_ranks:
            peers_by_ranks[key] = make_peers(process_group, None, deadline)
            peers_by_ranks[key].counters = state.peers.counters
        return peers_by_ranks[key]

    for module, of_module in enumerate(layouts):
        for shards in of_module:
            number = state.add_group(module, shards)
            if shards.ranks > 1:
                peers = connect("shards", shards.group.shard_group)
                state.compress_shards(number, peers, parameter_coder)
            if shards.replicas > 1:
                peers = connect("replicas", shards.group.replica_group)
                state.compress_replicas(number, peers, chosen)


def _get_ranks(group: dist.ProcessGroup | None) -> tuple[int, ...]:
    return tuple(dist.get_process_group_ranks(group or dist.group.WORLD))


def _count_residuals(shards: Shards) -> float:
    """Return the number of values that a rank keeps of a group's residuals."""
    copies = float(shards.ranks) if shards.ranks > 1 else 0.0
    if shards.replicas > 1:  # A rank's own shards have one, and the part that it averages another.
        copies += 1 + 1 / shards.replicas
    return copies * shards.lay_out(shards.list_trained()).width


def compress_fsdp(
    module: nn.Module,
    spec: str | Exchange = DEFAULT,
    group: dist.ProcessGroup | None = None,
    *,
    params: str | None = None,
    seed: int = 0,
    deadline: float = 300.0,
    transport: Transport | None = None,
) -> CompressedFSDP:
    """Make every FSDP2 module within ``module`` reduce its gradients in compressed form.

    On a mesh of replicas and shards (HSDP), the all-reduce between the replicas is compressed too.
    Parameters may be on several meshes, as with expert parallelism, also within one module.
    This function is collective: all ranks of the mesh must call it.

    Args:
        module: A model to which ``fully_shard`` has been applied, as a whole or to submodules.
        spec: The codec of the gradients, or ``ef(codec)`` for error feedback. Error feedback keeps
            a residual of 4 bytes (2 with ``residual=bf16``) for each value of the unsharded model
            on every rank, and between replicas also for the rank's own shards.
            Default: ``"int4:symmetric,round=stochastic"``.
        group: The process group over which the modules are sharded. If None, it is taken from their
            mesh, as that of the replicas always is.
        params: The codec for the all-gather of parameters, such as ``"bf16"``. If None, PyTorch's
            own all-gather is used.
        seed: The seed for stochastic rounding, from 0 to 2^63 - 1.
        deadline: The timeout in seconds for each message, and for the ranks to connect.
        transport: A transport whose endpoints are the ranks of ``group``. If None, a gloo group is
            created. Replicas and other meshes always get transports of their own.

    Returns:
        The state of the collectives.

    Raises:
        ValueError: If ``module`` contains no FSDP2 module, or none that is sharded over ``group``.
        SpecError: If a spec is invalid, or if the exchange needs whole matrices or the whole model
            and therefore cannot scatter gradients.

    Example::

        fully_shard(model, mesh=mesh)
        state = tw.compress_fsdp(model, params="bf16")
        model(inputs).sum().backward()
        if not state.skipped:
            optimizer.step()
    """
    modules = [sharded for sharded in module.modules() if isinstance(sharded, FSDPModule)]
    layouts = [[Shards(parameters) for parameters in list_groups(sharded)] for sharded in modules]
    all_shards = [shards for of_module in layouts for shards in of_module]
    if not all_shards:
        raise ValueError("no module here is FSDP2's: call torch.distributed.fsdp.fully_shard first")
    chosen = exchange(spec)
    if not isinstance(chosen, Requantized):
        raise SpecError(
            f"{chosen} does not scatter gradients: give FSDP2 the mesh of one machine, and average "
            "over the machines with tw.GradientReducer, or take a codec such as int4:symmetric"
        )
    check_seed(seed)
    coder = None if params is None else codec(params)
    residual_dtype = (RESIDUALS[chosen.residual] or torch.float32) if chosen.residual else None
    # Some groups, such as those of experts, may have fewer shards.
    widest = max(all_shards, key=lambda s: (s.ranks, s.replicas, s.group.shard_group is not None))
    if group is None:
        group = widest.group.shard_group or widest.group.replica_group
    elif widest.ranks > 1:
        _check_given_group(group, all_shards)
    if widest.replicas > 1:  # Rounding errors average out only if each replica draws its own.
        seed = make_seed(seed, widest.group.replica_group.rank())
    state = CompressedFSDP(
        make_peers(group, transport, deadline), chosen.codec, residual_dtype, seed, len(modules)
    )
    _replace_collectives(state, layouts, group, chosen, coder, deadline)
    if residual_dtype is not None and state.peers.rank == 0:
        nbytes = sum(map(_count_residuals, all_shards)) * residual_dtype.itemsize
        print(
            f"thinwire: {chosen} keeps {nbytes / 1e6:.0f} MB of residuals on each rank; a codec "
            "with round=stochastic keeps none"
        )
    return state


def _check_given_group(group: dist.ProcessGroup, all_shards: Sequence[Shards]) -> None:
    sharded_over = [_get_ranks(s.group.shard_group) for s in all_shards if s.ranks > 1]
    if isinstance(group, dist.ProcessGroup) and _get_ranks(group) not in sharded_over:
        raise ValueError(
            f"FSDP2 shards over the ranks {list(sharded_over[0])}, compress_fsdp was given a group "
            f"of {list(_get_ranks(group))}: leave group out, or give it that of the mesh's shards"
        )

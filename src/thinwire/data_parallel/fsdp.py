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
from typing import Any, cast

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule

from thinwire.codecs import Codec, codec
from thinwire.data_parallel.averager import make_seed, read_count
from thinwire.data_parallel.exchanges import Exchange, Peers, Requantized, exchange
from thinwire.data_parallel.exchanges.base import RESIDUALS
from thinwire.data_parallel.exchanges.scatter import Pieces, Scatter, gather
from thinwire.data_parallel.hybrid import ReplicaMean
from thinwire.data_parallel.reducer import DEFAULT, check_seed, make_peers
from thinwire.data_parallel.shards import Shards
from thinwire.network import Transport
from thinwire.utils._torch_internals import replace_fsdp_all_reduce
from thinwire.utils.devices import refuse_graph_capture
from thinwire.utils.errors import SpecError
from thinwire.utils.internal import Internal, internal


class CompressedFSDP:
    """The state of the compressed collectives that :func:`compress_fsdp` sets on one model.

    Do not create it directly; :func:`compress_fsdp` returns it.

    Attributes:
        skipped: Whether a gradient of the last backward pass was not finite on some rank. All
            gradients of the affected modules are then NaN on all ranks.
    """

    def __init__(
        self, peers: Peers, coder: Codec, kept: torch.dtype | None, seed: int, modules: int
    ) -> None:
        self._modules = modules
        self.peers, self.coder, self._kept, self._seed = peers, coder, kept, seed
        self._scatters: dict[int, Scatter] = {}
        self.replica_means: Internal[dict[int, ReplicaMean]] = {}
        self._calls = 0
        self._done: set[tuple[str, int]] = set()
        self._finite = True

    @property
    def skipped(self) -> bool:
        return not self._finite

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
        with self.peers.shared():
            self.peers.begin_step()
            scatter = self._scatters.setdefault(
                number, Scatter(self.peers, number, self.coder, self._kept)
            )
            total = scatter.sum(parts, self.seed(0), pieces)
        self._finite = self._finite and total is not None
        return total

    @internal
    def all_reduce(self, number: int, shards: Shards, row: Tensor, op: Any) -> None:
        """Reduce this rank's ``row`` of a module's gradients over the replicas, in place."""
        replicas = self.replica_means[number]
        is_sharded = shards.ranks > 1
        pieces = shards.pieces(len(row), gradients=True)[self.peers.rank if is_sharded else 0]
        gradients = [row[piece] for piece in pieces]
        self._begin_reduction("replicas", number)
        with self.peers.shared(), replicas.peers.shared():
            means = replicas.average(gradients, row, self.seed(0))
            is_finite = means is not None
            if is_sharded:
                # A sum may have overflowed in one shard only, and all must skip the same steps.
                is_finite = all(self.peers.tell(is_finite)())
        if means is None or not is_finite:
            self._finite = False
            row.fill_(torch.nan)
            return
        for gradient, mean in zip(gradients, means, strict=True):
            gradient.copy_(mean if op == dist.ReduceOp.AVG else mean.mul_(replicas.peers.size))

    def _begin_reduction(self, among: str, number: int) -> None:
        """Count a reduction of module ``number``; a repeated one begins another backward pass."""
        refuse_graph_capture()
        if not self._done or (among, number) in self._done:
            self.settle()
            self._finite = True
        self._done.add((among, number))
        self._calls += 1

    def settle(self) -> None:
        """End the backward pass, and commit its residuals or discard them if it was not finite.

        This happens automatically when the next backward pass begins, which is detected when a
        module is reduced a second time. Call this method yourself if backward passes alternate
        between modules.
        """
        residuals = [scatter.residual for scatter in self._scatters.values()]
        averagings = [replicas.averaging for replicas in self.replica_means.values()]
        for feedback in (*residuals, *averagings):
            if feedback is None:
                continue
            if self._finite:
                feedback.commit()
            else:
                feedback.discard()
        self._done = set()

    def state_dict(self) -> dict[str, Tensor]:
        """Return this rank's state, after ending the backward pass with :meth:`settle`.

        Returns:
            The number of reductions so far under ``"calls"``, on which stochastic rounding
            depends. With error feedback, ``"worker.N"`` holds the residual of FSDP2 module N, with
            one row for each shard, and names that begin with ``"replicas.N."`` hold its residuals
            between replicas.
        """
        self.settle()
        state = {"calls": torch.tensor(self._calls)}
        for number, scatter in self._scatters.items():
            if scatter.residual is not None:
                state[f"worker.{number}"] = torch.stack(scatter.residual.buffers)
        for number, replicas in self.replica_means.items():
            if replicas.averaging is not None:
                residuals = replicas.averaging.state()
                state |= {f"replicas.{number}.{name}": x for name, x in residuals.items()}
        return state

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        """Restore this rank's state.

        Args:
            state: The result of :meth:`state_dict` on the same rank.

        Raises:
            ValueError: If the state does not match the spec, the number of modules or the world
                size, or if a residual is not finite.
        """
        calls = read_count(state, "calls")
        rows = {name: x for name, x in state.items() if name != "calls"}
        averagings = {}
        for index, replicas in self.replica_means.items():
            prefix = f"replicas.{index}."
            names = [name for name in rows if name.startswith(prefix)]
            if names:
                residuals = {name.removeprefix(prefix): rows.pop(name) for name in names}
                averagings[index] = replicas.restore(residuals)
        for name, x in rows.items():
            kind, _, number = name.partition(".")
            if kind != "worker" or not number.isdigit() or self._kept is None:
                raise ValueError(f"the state has {name!r}, which {self.coder} does not use")
            if int(number) >= self._modules:
                raise ValueError(f"the state has {name!r}, and there are {self._modules} modules")
            fits = x.dim() == 2 and len(x) == self.peers.size and x.is_floating_point()
            if not fits or not bool(torch.isfinite(x.to(self._kept)).all()):
                raise ValueError(f"{name!r} is no residual for {self.peers.size} ranks")
        self._calls, self._scatters, self._done = calls, {}, set()
        for index, replicas in self.replica_means.items():
            replicas.averaging = averagings.get(index)
        for name, x in rows.items():
            module = int(name.partition(".")[2])
            scatter = Scatter(self.peers, module, self.coder, self._kept)
            scatter.restore(x)
            self._scatters[module] = scatter

    def report(self) -> dict[str, Any]:
        """Return this rank's traffic as plain numbers; see docs/reference/json.md."""
        return self.peers.counters.report()

    def close(self) -> None:
        """Release the transports. The model cannot be trained afterwards."""
        for peers in dict.fromkeys(replicas.peers for replicas in self.replica_means.values()):
            peers.close()
        self.peers.close()


class _Allocates:
    """The part that torch's interfaces for collectives share; their classes have no public name."""

    def allocate(
        self, size: Sequence[int | torch.SymInt], *, dtype: torch.dtype, device: torch.device
    ) -> Tensor:
        return torch.empty(size, dtype=dtype, device=device)


class _ReduceScatter(_Allocates):
    def __init__(self, state: CompressedFSDP, number: int, shards: Shards) -> None:
        self._state, self._number, self._shards = state, number, shards

    def __call__(
        self,
        output_tensor: Tensor,
        input_tensor: Tensor,
        group: dist.ProcessGroup,
        op: Any,
        async_op: bool = False,
    ) -> dist.Work | None:
        peers = self._state.peers
        _check_group(peers, group)
        has_factor = op == dist.ReduceOp.PREMUL_SUM  # It comes from set_gradient_divide_factor.
        if not has_factor and op not in (dist.ReduceOp.SUM, dist.ReduceOp.AVG):
            raise ValueError(f"FSDP2 asks for {op}, but compress_fsdp only sums and averages")
        parts = input_tensor.view(peers.size, -1)
        pieces = self._shards.pieces(parts.shape[1], gradients=True)
        total = self._state.sum(self._number, parts, pieces)
        if total is None:
            output_tensor.fill_(torch.nan)
            return None
        if has_factor:
            total.mul_(op.factor)
        output_tensor.copy_(total.div_(peers.size) if op == dist.ReduceOp.AVG else total)
        return None


class _AllGather(_Allocates):
    def __init__(self, state: CompressedFSDP, number: int, shards: Shards, coder: Codec) -> None:
        self._state, self._number, self._shards, self._coder = state, number, shards, coder

    def __call__(
        self,
        output_tensor: Tensor,
        input_tensor: Tensor,
        group: dist.ProcessGroup,
        async_op: bool = False,
    ) -> dist.Work | None:
        refuse_graph_capture()
        peers = self._state.peers
        _check_group(peers, group)
        with peers.shared():
            peers.begin_step()
            seed = self._state.seed(1)
            pieces = self._shards.pieces(input_tensor.numel(), gradients=False)
            gathered = gather(peers, self._number, self._coder, input_tensor, seed, pieces)
        output_tensor.copy_(gathered)
        return None


def _check_group(peers: Peers, group: dist.ProcessGroup) -> None:
    if group.size() != peers.size or group.rank() != peers.rank:
        raise ValueError(
            f"FSDP2 shards over {group.size()} ranks, compress_fsdp was given a group of "
            f"{peers.size}: leave group out, or give it that of the mesh's shards"
        )


def _compress_replicas(
    state: CompressedFSDP,
    layouts: Mapping[Any, Shards],
    chosen: Requantized,
    deadline: float,
) -> None:
    """Replace the all-reduce of each module that has several replicas (collective)."""
    peers_by_ranks: dict[tuple[int, ...], Peers] = {}
    for number, (sharded, shards) in enumerate(layouts.items()):
        if shards.replicas == 1:
            continue
        ranks = tuple(dist.get_process_group_ranks(shards.replica_group))
        if ranks not in peers_by_ranks:
            peers_by_ranks[ranks] = make_peers(shards.replica_group, None, deadline)
            peers_by_ranks[ranks].counters = state.peers.counters
        state.replica_means[number] = ReplicaMean(peers_by_ranks[ranks], number, chosen)
        replace_fsdp_all_reduce(sharded, functools.partial(state.all_reduce, number, shards))


def _count_residual_copies(shards: Shards) -> float:
    """Return the number of residuals on a rank for each value of the unsharded model."""
    copies = 1.0 if shards.ranks > 1 else 0.0
    if shards.replicas > 1:  # A rank's own shards have one, and the part that it averages another.
        copies += (1 + 1 / shards.replicas) / shards.ranks
    return copies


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
            created. The replicas always get a transport of their own.

    Returns:
        The state of the collectives.

    Raises:
        ValueError: If ``module`` contains no FSDP2 module.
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
    if not modules:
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
    layouts = {sharded: Shards(sharded) for sharded in modules}
    # Some modules may have no parameters, and others, such as experts, a single shard.
    widest = max(layouts.values(), key=lambda s: (s.ranks, s.replicas, s.group is not None))
    if group is None:
        group = widest.group or widest.replica_group
    if widest.replicas > 1:  # Rounding errors average out only if each replica draws its own.
        seed = make_seed(seed, widest.replica_group.rank())
    state = CompressedFSDP(
        make_peers(group, transport, deadline), chosen.codec, residual_dtype, seed, len(modules)
    )
    _compress_replicas(state, layouts, chosen, deadline)
    for number, (sharded, shards) in enumerate(layouts.items()):
        sharded.set_custom_reduce_scatter(cast(Any, _ReduceScatter(state, number, shards)))
        if coder is not None:
            sharded.set_custom_all_gather(cast(Any, _AllGather(state, number, shards, coder)))
    if residual_dtype is not None and state.peers.rank == 0:
        nbytes = sum(p.numel() for p in module.parameters()) * residual_dtype.itemsize
        print(
            f"thinwire: {chosen} keeps {nbytes * _count_residual_copies(widest) / 1e6:.0f} MB of "
            "residuals on each rank; a codec with round=stochastic keeps none"
        )
    return state

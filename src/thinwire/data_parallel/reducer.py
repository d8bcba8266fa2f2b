"""``GradientReducer``: average gradients over replicas after the step's backward passes.

A call after the schedule's step is correct under every schedule, including those that split the
backward pass, which the hooks of DDP and FSDP2 miss; see docs/library/data-parallelism.md.
"""

from __future__ import annotations

from typing import Any, Self

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.tensor import DTensor

from thinwire.codecs.base import saturated
from thinwire.data_parallel.averager import BUCKET, Averaged
from thinwire.data_parallel.averages import Averages
from thinwire.data_parallel.exchanges import Exchange, Peers, exchange_of_gradients
from thinwire.data_parallel.model import Params, to_model
from thinwire.data_parallel.placements import local, sum_over_mesh
from thinwire.data_parallel.synchronize import begin_alike
from thinwire.data_parallel.trained import ParameterAverager
from thinwire.network import Transport, TransportError
from thinwire.network.gloo_group import MissingRankError
from thinwire.network.tls.group import make_transport
from thinwire.utils.devices import refuse_graph_capture
from thinwire.utils.errors import LinkError
from thinwire.utils.internal import Internal, internal

#: For gradients. No error feedback: the errors that it returns later would inflate Adam's variance.
DEFAULT = "int4:symmetric,round=stochastic"
#: For sums of gradients, such as momentum or the progress of local steps.
FEEDBACK = "ef(int4:symmetric)"
Group = dist.ProcessGroup | Peers | None


class GradientReducer(Averages):
    """Averages gradients over the ranks of a process group in compressed form.

    Call :meth:`reduce` after the backward passes of a step and before the optimizer's step.
    Creating a reducer is collective: all ranks of ``group`` must do it. If the parameter values
    differ between ranks, all ranks receive those of the first rank, as with PyTorch's DDP.

    Args:
        params: A module, its parameters, or (name, parameter) pairs as ``named_parameters`` yields
            them. They must be the same on all ranks. Frozen ones are left out until all ranks
            unfreeze them.
        group: The process group of the replicas. If None, the default process group is used.
        spec: The exchange that averages the gradients; see docs/library/data-parallelism.md.
            Default: ``"int4:symmetric,round=stochastic"``.
        seed: The seed for stochastic rounding, from 0 to 2^63 - 1.
        bucket: The maximum number of values that are averaged at a time, unless a single tensor
            has more. Default: 2^20.
        deadline: The timeout in seconds for each message, and for the ranks to connect.
        transport: A transport whose endpoints are the ranks. If None, a gloo group is created.

    Attributes:
        skipped: Whether the last step had to be skipped, as :meth:`reduce` returned it.

    Raises:
        ValueError: On all ranks, if their tensors do not match.
        SpecError: If ``spec`` is invalid or does not average gradients.

    Example::

        reducer = tw.GradientReducer(model.named_parameters())
        for inputs in batches:
            optimizer.zero_grad()
            model(inputs).sum().backward()
            if not reducer.reduce():
                optimizer.step()
    """

    def __init__(
        self,
        params: Params,
        group: Group = None,
        spec: str | Exchange = DEFAULT,
        *,
        seed: int = 0,
        bucket: int = BUCKET,
        deadline: float = 300.0,
        transport: Transport | None = None,
    ) -> None:
        self.exchange = self.parse_exchange(spec)
        check_seed(seed)
        model = to_model(params)
        peers = make_peers(group, transport, deadline)
        super().__init__(ParameterAverager(model, peers, self.exchange, seed, bucket))
        begin_alike(self.peers, model.parameters, model.module)

    parse_exchange: Internal[Any] = staticmethod(exchange_of_gradients)

    @property
    def reducer(self) -> Self:
        return self

    @property
    def size(self) -> int:
        """The number of replicas."""
        return self.peers.slots

    def abort(self, kind: str, why: str) -> None:
        """Notify the other ranks that this rank is aborting.

        Args:
            kind: The class name of the error.
            why: The message of the error.
        """
        self.peers.abort(kind, why)

    def reduce(self, scale: float = 1.0) -> bool:
        """Replace every gradient with its mean over the ranks.

        This method is collective. A gradient that is None on all ranks stays None. A gradient that
        only some ranks have counts as zero on the others.

        If a gradient on any rank is not finite or is outside the codec's range, every gradient of
        that bucket becomes NaN on all ranks, and the residuals are unchanged. The optimizer's step
        must then be skipped, which ``torch.amp.GradScaler`` does by itself.

        Args:
            scale: The factor by which the loss was multiplied. It must be equal on all ranks.
                Residuals are kept unscaled, and the averaged gradients remain scaled.

        Returns:
            True if the optimizer's step must be skipped. The result is the same on all ranks, also
            on those of other shards.

        Raises:
            ValueError: If ``scale`` is not a positive, finite number, or if a parameter was added
                to the module, or unfrozen on some ranks only.
            LinkError: If another rank can no longer be reached.
            PeerAborted: If another rank has aborted. The message gives its reason.
        """
        is_finite = self.average_gradients(scale, None).finite
        mesh = self.averager.model.mesh
        if mesh is not None:  # The other shards of this replica must skip the same steps.
            (failures,) = sum_over_mesh([float(not is_finite)], mesh)
            is_finite = not failures
        self.settle(is_finite)
        return self.skipped

    def average(self, scale: float, told: Any) -> list[Any]:
        """Average gradients as :meth:`reduce` does, but leave the residuals to :meth:`settle`.

        A pipeline calls this method instead of :meth:`reduce`.

        Args:
            scale: The factor by which the loss was multiplied. It must be equal on all ranks.
            told: A JSON-serializable value to send to the other ranks.

        Returns:
            The ``told`` values of all ranks, in rank order.
        """
        return self.average_gradients(scale, told).messages

    @internal
    def average_gradients(self, scale: float, message: Any) -> Averaged:
        refuse_graph_capture()
        if not 0 < scale < float("inf"):
            raise ValueError(f"scale={scale}: a loss is multiplied by a positive number")
        with self.peers.shared():
            self.averager.model.refuse_added()
            self.averager.add_unfrozen()
            gradients = [p.grad for p in self.trained_parameters]
            scales = self.gradient_scales(scale)
            averaged = self.averager.average(lambda n: flat(gradients[n], scales[n]), message)
            for parameter, mean, is_present, of_mean in zip(
                self.trained_parameters, averaged.means, averaged.present, scales, strict=True
            ):
                if is_present:
                    put(parameter, mean, of_mean)
        return averaged

    @internal
    def gradient_scales(self, scale: float) -> list[float]:
        """Return by what each parameter's gradient is divided before it is averaged."""
        return [scale] * len(self.trained_parameters)

    def settle(self, counts: bool) -> None:
        """End a step that :meth:`average` began.

        Args:
            counts: If True, the residuals of the step are committed. If False, those from before
                the step are restored, and ``skipped`` is set.
        """
        self.averager.settle(counts)
        self.skipped = not counts


def check_seed(seed: int) -> None:
    """Raise ValueError if ``seed`` is not a valid seed."""
    if not isinstance(seed, int) or not 0 <= seed < 1 << 63:
        raise ValueError(f"seed={seed!r} is not an integer from 0 to 2^63 - 1")


def make_peers(
    group: Group, transport: Transport | None, deadline: float, what: str = "gradients"
) -> Peers:
    """Return this rank among those of ``group``, over a new transport unless one is given."""
    if isinstance(group, Peers):
        return group
    return Peers(connect(group, transport, deadline), deadline=deadline, what=what)


def connect(
    group: Group, transport: Transport | None, deadline: float, advice: str = ""
) -> Transport:
    """Return ``transport``, or else a new one among the ranks of a process group.

    ``advice`` ends the LinkError if a rank has not come, but not if a connection fails.
    """
    if not 0 < deadline < 1e9:
        raise ValueError(f"deadline={deadline} is not a positive number of seconds")
    if transport is not None:
        return transport
    if not dist.is_initialized():
        raise ValueError("call torch.distributed.init_process_group first, or give a transport")
    if group is not None and not isinstance(group, dist.ProcessGroup):
        raise ValueError(
            f"group is {group!r}, not a process group that this rank is in; a mesh has get_group()"
        )
    try:
        return make_transport(dist.get_process_group_ranks(group or dist.group.WORLD), deadline)
    except TransportError as error:
        message = f"rank {dist.get_rank()}: {error}"
        if advice and isinstance(error, MissingRankError):
            message += f"; {advice}"
        raise LinkError(message) from error


def flat(grad: Tensor | None, scale: float = 1.0) -> Tensor | None:
    """Return a gradient as a 1-D tensor, dense and divided by the loss ``scale``."""
    if grad is None:
        return None
    grad = local(grad)
    if grad.is_sparse:
        grad = grad.to_dense()
    flattened = grad.detach().contiguous().view(-1)
    if scale == 1.0:
        return flattened
    # in float32: a loss scale may exceed the range of fp16
    return flattened.to(torch.promote_types(flattened.dtype, torch.float32)) / scale


@torch.no_grad()
def put(parameter: nn.Parameter, mean: Tensor | None, scale: float = 1.0) -> None:
    """Set a parameter's gradient to ``mean`` (None: NaN), in place if it has one."""
    grad, sparse = parameter.grad, parameter.grad is not None and parameter.grad.is_sparse
    if isinstance(parameter, DTensor):
        if grad is None:
            grad = parameter.grad = torch.empty_like(parameter)
        put_into(local(grad), mean, scale)
        return
    if grad is None or sparse:
        grad = torch.empty_like(parameter)
    put_into(grad, mean, scale)
    # optimizers for sparse gradients expect only the non-zero rows
    parameter.grad = grad.to_sparse(1) if sparse else grad


@torch.no_grad()
def put_into(grad: Tensor, mean: Tensor | None, scale: float = 1.0) -> None:
    """Write 1-D ``mean`` times ``scale``, or NaN, into a dense gradient."""
    if mean is None:
        grad.fill_(torch.nan)
        return
    value = mean if scale == 1.0 else mean * scale
    grad.copy_(saturated(value, grad.dtype).view(grad.shape))

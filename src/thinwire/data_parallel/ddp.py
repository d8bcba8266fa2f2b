"""``compress_ddp``: a communication hook for DistributedDataParallel.

1. As soon as torch's buckets have brought all gradients of one of ours, they are coded and sent,
   and our earlier buckets advance by a round. All of this runs in the thread that calls the hook,
   in torch's order, so that no rank waits for something that another has not started.
2. torch's last bucket waits for all others, and the means are written into torch's buckets.
3. If a gradient of any rank is not finite, all gradients of that step are NaN on all ranks, the
   state says ``skipped``, and residuals are what they were before.

Our buckets are smaller than torch's, to overlap better. They are also fixed, whereas torch has
others in the first step of each process, which would round a resumed run otherwise. Memory is that
of the exchange, plus the means until the last bucket is done. torch gives hooks zeros for a
parameter that was not used, and ignores the result if no rank used it: such a parameter is left
out, and its residual stays.
"""

# without "from __future__ import annotations": torch reads a hook's annotations, and wants types
import functools
from collections.abc import Callable, Mapping, Sequence
from typing import NoReturn

import torch
from torch import Tensor
from torch.distributed import GradBucket  # type: ignore[attr-defined]
from torch.futures import Future
from torch.nn.parallel import DistributedDataParallel
from torch.utils.hooks import RemovableHandle

from thinwire.data_parallel.averages import Averages
from thinwire.data_parallel.exchanges import Exchange, exchange_of_gradients
from thinwire.data_parallel.model import Model, list_distinct
from thinwire.data_parallel.reducer import DEFAULT, check_seed, flat, make_peers, put_into
from thinwire.data_parallel.synchronize import begin_alike
from thinwire.data_parallel.trained import ParameterAverager
from thinwire.network import Transport
from thinwire.utils.devices import refuse_graph_capture
from thinwire.utils.internal import Internal, internal

_FIRST_NBYTES = 1 << 20  # DDP's first bucket is this small, so that sending begins early.


class CompressedDDP(Averages):
    """The state of the communication hook that :func:`compress_ddp` registers on one model.

    Do not create it directly. Use the instance that :func:`compress_ddp` returns to save and load
    this rank's residuals (``state_dict``, ``load_state_dict``), to read its traffic (``report``),
    and to release the transport (``close``).

    Attributes:
        skipped: Whether a gradient of the last step was not finite on some rank. All gradients of
            that step are then NaN on all ranks, and the residuals are unchanged.
        samples: The number of samples behind this rank's gradients, by which they are weighted.
            Each step resets it to 0. It is None on all ranks by default, for equal weights.
    """

    def __init__(
        self,
        averager: ParameterAverager,
        parameters: list[tuple[str, torch.nn.Parameter]],
        scale: Callable[[], float],
    ) -> None:
        super().__init__(averager)
        self._scale_of = scale
        reduced = {id(parameter) for _, parameter in parameters}
        #: The positions in the model of the parameters that DDP reduces, and of the others.
        self._reduced: list[int] = []
        self._frozen: list[int] = []
        for position, (_, parameter) in enumerate(averager.model.parameters):
            (self._reduced if id(parameter) in reduced else self._frozen).append(position)
        self._used: set[int] = set()  # the ids of the parameters used since the last step
        self._waiting: list[tuple[GradBucket, Future[Tensor]]] = []
        self._gradients: dict[int, Tensor] = {}  # in torch's buckets, by the parameter's id
        self._unsent: dict[int, list[int]] = {}  # our buckets that still lack a gradient
        self._scale = self._weight = 1.0
        self.samples: int | None = None
        #: Returns this rank's factor for so many samples (collective).
        self.weigh_samples: Internal[Callable[[int], float]] = averager.peers.weight_of
        self._failed: str | None = None
        #: Removes the forward hook that calls ``check_parameters``.
        self.forward_hook: Internal[RemovableHandle | None] = None

    def mark_used(self, parameter: Tensor) -> None:
        """Note that a backward pass has used this parameter."""
        self._used.add(id(parameter))

    @internal
    def check_parameters(self, *_: object) -> None:
        """Raise ValueError before a pass that would train a parameter which DDP does not reduce."""
        if not torch.is_grad_enabled():
            return
        model = self.averager.model
        with self.peers.shared():
            model.refuse_added()
            for position in self._frozen:
                if model.parameters[position][1].requires_grad:
                    self._refuse_unfrozen(position)

    def _refuse_unfrozen(self, position: int) -> NoReturn:
        raise ValueError(
            f"{self.averager.model.get_name(position)!r} was frozen when DDP wrapped the model, so "
            "DDP does not average it; wrap the model again after unfreezing, or use "
            "tw.GradientReducer or local steps"
        )

    def restore_state(self, state: Mapping[str, Tensor], fits_ranks: bool = True) -> None:
        super().restore_state(state, fits_ranks)
        # The state may be from before a layer was unfrozen and the model was wrapped again.
        positions = list(dict.fromkeys(self.averager.positions + self._reduced))
        if positions != self.averager.positions:
            self.averager.set_positions(positions)

    def hook(self, bucket: GradBucket) -> Future[Tensor]:
        """Average a bucket; torch calls this for each, in order."""
        refuse_graph_capture()
        if self._failed is not None:
            raise RuntimeError(
                f"an earlier step failed, and its gradients are lost: {self._failed}"
            )
        future: Future[Tensor] = Future()
        try:
            with self.averager.peers.shared():
                self.take_bucket(bucket, future)
        except BaseException as error:
            self._failed = str(error)
            raise
        return future

    @internal
    def take_bucket(self, bucket: GradBucket, future: Future[Tensor]) -> None:
        averager = self.averager
        if not self._waiting:
            averager.begin()
            self._gradients = {}
            self._unsent = dict(enumerate(averager.split()))
            self._scale = float(self._scale_of())
            if self.samples is not None:
                self._weight = self.weigh_samples(self.samples)
                self.samples = 0
        self._waiting.append((bucket, future))
        if bucket.buffer().is_sparse:
            raise ValueError(
                "a sparse gradient: torch gives hooks no means to average it; use "
                "tw.GradientReducer, or Embedding(sparse=False)"
            )
        self._gradients.update(zip(map(id, bucket.parameters()), bucket.gradients(), strict=True))
        for index, numbers in list(self._unsent.items()):
            has_all = all(id(averager.parameters[n]) in self._gradients for n in numbers)
            if has_all or bucket.is_last():
                averager.add(index, numbers, [self._value(n) for n in numbers])
                del self._unsent[index]
        if bucket.is_last():
            self._finish()

    def _value(self, number: int) -> Tensor | None:
        """Return the unscaled gradient of a parameter; None if this rank has not used it."""
        key = id(self.averager.parameters[number])
        gradient = self._gradients.get(key)
        if gradient is None:
            if self.averager.parameters[number].requires_grad:  # since before ``compress_ddp``
                self._refuse_unfrozen(self.averager.positions[number])
            return None
        used = key in self._used or bool(gradient.any())
        weighted = gradient if self._weight == 1 else gradient * self._weight
        return flat(weighted, self._scale) if used else None

    def _finish(self) -> None:
        self._used.clear()
        averaged = self.averager.finish()
        self.averager.settle(averaged.finite)
        self.skipped = not averaged.finite
        waiting, self._waiting = self._waiting, []
        for number, parameter in enumerate(self.averager.parameters):
            gradient = self._gradients.get(id(parameter))
            if gradient is None:
                continue
            if not averaged.finite:
                put_into(gradient, None)
            elif averaged.present[number]:  # Otherwise it is zero on all ranks.
                put_into(gradient, averaged.means[number], self._scale)
        self._gradients = {}
        for bucket, future in waiting:
            future.set_result(bucket.buffer())


def _divide_as_ddp(tensors: Sequence[Tensor], bucket_nbytes: int) -> list[list[int]]:
    """Return the buckets that DDP has if gradients come in the reverse order of the parameters.

    Our buckets lie within these, so they usually wait for no later one.
    """
    buckets: list[list[int]] = [[]]
    free_nbytes = min(_FIRST_NBYTES, bucket_nbytes)
    for number in reversed(range(len(tensors))):
        if free_nbytes <= 0:
            buckets.append([])
            free_nbytes = bucket_nbytes
        buckets[-1].append(number)
        free_nbytes -= tensors[number].nbytes
    return buckets


def compress_ddp(
    ddp: DistributedDataParallel,
    spec: str | Exchange = DEFAULT,
    *,
    scaler: torch.amp.GradScaler | None = None,
    seed: int = 0,
    deadline: float = 300.0,
    transport: Transport | None = None,
) -> CompressedDDP:
    """Make a ``DistributedDataParallel`` model average its gradients in compressed form.

    This function registers a communication hook that averages over the ranks of the model's
    process group. It is collective: all ranks of that group must call it. Save the ``state_dict``
    of the returned state on each rank, beside that of the model.

    DDP never averages a parameter that was frozen when it wrapped the model. If you unfreeze one,
    the next forward pass raises a ``ValueError``.

    Args:
        ddp: The wrapped model. It must not have a communication hook yet.
        spec: The exchange that averages the gradients; see docs/library/data-parallelism.md.
            Default: ``"int4:symmetric,round=stochastic"``.
        scaler: The gradient scaler that scales the loss, if there is one. Residuals are then kept
            unscaled.
        seed: The seed for stochastic rounding, from 0 to 2^63 - 1.
        deadline: The timeout in seconds for each message, and for the ranks to connect.
        transport: A transport whose endpoints are the ranks. If None, a gloo group is created.

    Returns:
        The state of the hook.

    Raises:
        ValueError: If ``ddp`` is not a ``DistributedDataParallel`` or already has a hook. It is
            also raised on all ranks if their models differ.
        SpecError: If ``spec`` is invalid or does not average gradients.

    Example::

        ddp = DistributedDataParallel(model)
        state = tw.compress_ddp(ddp, "ef(int4:symmetric)")
        ddp(inputs).sum().backward()
        if not state.skipped:
            optimizer.step()
    """
    if not isinstance(ddp, DistributedDataParallel):
        raise ValueError(
            f"compress_ddp takes a DistributedDataParallel, not {type(ddp).__name__}; FSDP2 has "
            "tw.compress_fsdp, anything else tw.GradientReducer"
        )
    if ddp.skip_all_reduce_unused_params:
        raise ValueError(
            "compress_ddp waits for DDP's last bucket, which skip_all_reduce_unused_params may "
            "leave out; wrap the model without that option"
        )
    # DDP reduces a tied parameter unless all its names are ignored.
    named = ddp.module.named_parameters(remove_duplicate=False)
    reduced = [(name, p) for name, p in named if name not in ddp.parameters_to_ignore]
    model = Model(list_distinct(reduced), ddp.module)
    parameters = [(name, p) for name, p in model.parameters if p.requires_grad]
    gradient_exchange = exchange_of_gradients(spec)
    check_seed(seed)
    peers = make_peers(ddp.process_group, transport, deadline)
    divide = functools.partial(_divide_as_ddp, bucket_nbytes=ddp.bucket_bytes_cap)
    averager = ParameterAverager(model, peers, gradient_exchange, seed, divide=divide)
    begin_alike(peers, model.parameters)  # other weights may have been loaded since DDP was made
    state = CompressedDDP(
        averager, parameters, (lambda: 1.0) if scaler is None else scaler.get_scale
    )
    try:
        ddp.register_comm_hook(state, CompressedDDP.hook)
    except RuntimeError as error:
        peers.close()
        if not _is_second_hook(error):
            raise
        raise ValueError(
            "this DistributedDataParallel has a communication hook already, and torch takes one; "
            "wrap the module anew"
        ) from None
    for _, parameter in parameters:
        parameter.register_post_accumulate_grad_hook(state.mark_used)
    # The communication hook can't check this: it is not called if all of DDP's are frozen.
    state.forward_hook = ddp.register_forward_pre_hook(
        torch.compiler.disable(state.check_parameters)
    )
    return state


def _is_second_hook(error: RuntimeError) -> bool:
    # torch refuses a second communication hook with a plain RuntimeError.
    return "once" in str(error)

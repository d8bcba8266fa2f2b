"""``tw.compress_trainer``: compressed replicas below transformers' ``Trainer`` and TRL's."""

from __future__ import annotations

import contextlib
import functools
import logging
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file, save_file
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel

from thinwire.data_parallel.ddp import CompressedDDP, compress_ddp
from thinwire.data_parallel.exchanges import exchange_of_gradients
from thinwire.data_parallel.rank_state import select_prefix
from thinwire.data_parallel.reducer import DEFAULT, FEEDBACK
from thinwire.data_parallel.synchronize import begin_alike, broadcast
from thinwire.data_parallel.trainer_steps import AgreedSteps, LocalTraining, wrap_method
from thinwire.utils import broken_packages
from thinwire.utils._torch_internals import hide_from_ddp, unwrap_compiled

_LOG = logging.getLogger(__name__)
_OPTIMIZER = "optimizer."  # The names of a rank's own optimizer state begin with this.


class CompressedTrainer:
    """The callback that ``compress_trainer`` adds to a trainer.

    Attributes:
        averages: The object that averages the replicas, whose ``report()`` returns the traffic.
            It is None until several processes train.
    """

    def __init__(self, trainer: Any, spec: str, every: int | None, options: dict[str, Any]) -> None:
        self._trainer = trainer
        self._spec = spec
        self._every = every
        self._options = options
        self.averages: CompressedDDP | AgreedSteps | None = None
        self._local = LocalTraining(trainer)
        self._hooked_ddp: DistributedDataParallel | None = None
        self._resumed_from: Any = None
        self._hidden: set[str] = set()
        train = trainer.train

        @functools.wraps(train)
        def wrapped_train(resume_from_checkpoint: Any = None, *args: Any, **named: Any) -> Any:
            # The trainer tells no callback from which checkpoint it resumes.
            self._resumed_from = resume_from_checkpoint
            handler = trainer.callback_handler
            with contextlib.ExitStack() as stack:
                if trainer.args.world_size > 1 and self in handler.callbacks:
                    # DDP would broadcast the frozen parameters. Their digests are compared instead.
                    named_parameters = trainer.model.named_parameters()
                    self._hidden = {name for name, p in named_parameters if not p.requires_grad}
                    stack.enter_context(hide_from_ddp(trainer.model, self._hidden))
                    stack.enter_context(wrap_method(handler, "on_train_end", self._end_training))
                    if every is not None:
                        self._local.install(stack)
                return train(resume_from_checkpoint, *args, **named)

        trainer.train = wrapped_train

    def on_train_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        ddp = unwrap_compiled(self._trainer.model_wrapped)
        if args.world_size == 1:
            _LOG.warning("one process trains, so nothing is sent; start several with torchrun")
            return
        if not isinstance(ddp, DistributedDataParallel):
            raise ValueError("compress_trainer takes replicas; leave FSDP and DeepSpeed out")
        is_new = ddp is not self._hooked_ddp  # ``train`` may be called again; DDP takes one hook.
        if is_new:
            self.averages = self._hook(ddp)
            self._hooked_ddp = ddp
        assert self.averages is not None
        if not (is_new and self._every is None):  # ``compress_ddp`` has just done this.
            begin_alike(self.averages.peers, ddp.module.named_parameters())
        self.averages.restart(state.global_step)
        if isinstance(self.averages, AgreedSteps):
            self._local.begin(self.averages)
        if state.global_step:
            file = self._file(args, state, self._resumed_from)
            if all(self.averages.peers.gather(file.is_file())):
                self._load_state(load_file(file))
            else:
                _LOG.warning("not every rank has its %s: error feedback begins anew", file)

    def _hook(self, ddp: DistributedDataParallel) -> CompressedDDP | AgreedSteps:
        if self._every is None:
            # Only those that the user has hidden may be unfrozen without being averaged.
            ddp.parameters_to_ignore -= self._hidden
            scaler = self._trainer.accelerator.scaler
            return compress_ddp(ddp, self._spec, scaler=scaler, **self._options)
        # DDP's own forward would reduce gradients, buffers and the set of unused parameters.
        ddp.forward = ddp.module.__call__  # type: ignore[method-assign]
        # The ranks now wait for each other at exchanges, so these get the process group's timeout.
        options: dict[str, Any] = {"deadline": self._trainer.args.ddp_timeout, **self._options}
        return AgreedSteps(ddp.module, self._every, ddp.process_group, self._spec, **options)

    def _end_training(self, notify: Callable[..., Any], *args: Any, **named: Any) -> Any:
        """Send the best model to ranks that could not load it, before any callback sees it."""
        if self._trainer.args.load_best_model_at_end:  # The ranks may not share a disk.
            assert self.averages is not None
            model = self._trainer.model
            averager = self.averages.averager
            trained = dict(zip(averager.names, averager.parameters, strict=True))
            broadcast(self.averages.peers, trained | dict(model.named_buffers()))
        return notify(*args, **named)

    def on_save(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if self.averages is not None:
            file = self._file(args, state)
            file.parent.mkdir(parents=True, exist_ok=True)
            save_file(self._collect_state(args), file)

    def _collect_state(self, args: Any) -> dict[str, Tensor]:
        assert self.averages is not None
        state = self.averages.collect_state()
        # With local steps the ranks' optimizers differ, and the trainer saves only the first one.
        if self._every is not None and args.process_index and not args.save_only_model:
            for number, entries in self._trainer.optimizer.state_dict()["state"].items():
                tensors = {name: x for name, x in entries.items() if isinstance(x, Tensor)}
                for name, x in tensors.items():
                    # safetensors refuses tensors that share their memory.
                    copy = x.to("cpu", copy=True, memory_format=torch.contiguous_format)
                    state[f"{_OPTIMIZER}{number}.{name}"] = copy
        return state

    def _load_state(self, state: dict[str, Tensor]) -> None:
        assert self.averages is not None
        own_optimizer = select_prefix(_OPTIMIZER, state)
        self.averages.restore_state(
            {k: x for k, x in state.items() if not k.startswith(_OPTIMIZER)}
        )
        if not own_optimizer:
            return
        optimizer_state = self._trainer.optimizer.state_dict()
        entries: dict[int, dict[str, Any]] = {}
        for key, x in own_optimizer.items():
            number, _, name = key.partition(".")
            # Entries that are no tensors, such as counts of steps, are those of the first rank.
            first = optimizer_state["state"].get(int(number), {})
            entries.setdefault(int(number), dict(first))[name] = x
        self._trainer.optimizer.load_state_dict(optimizer_state | {"state": entries})

    def _file(self, args: Any, state: Any, checkpoint: Any = None) -> Path:
        """Return this rank's file in ``checkpoint`` if that is a path, or else in this step's."""
        usual = Path(args.output_dir, f"checkpoint-{state.global_step}")
        name = f"thinwire-{args.process_index}-of-{args.world_size}.safetensors"
        return Path(checkpoint if isinstance(checkpoint, str | Path) else usual, name)


def compress_trainer(
    trainer: Any, spec: str | None = None, *, sync_every: int | None = None, **options: Any
) -> CompressedTrainer:
    """Let the processes of a ``Trainer`` average in compressed form; call it before ``train``.

    Args:
        trainer: A ``Trainer`` of transformers, or a subclass such as TRL's ``SFTTrainer``.
        spec: The exchange, as for ``compress_ddp`` or ``LocalSteps``.
        sync_every: The number of local steps between two exchanges. The trainer then logs only at
            exchanges, and makes one more before it saves, evaluates, ends an epoch or stops.
            Default: gradients are averaged at every step.
        **options: Further arguments of ``compress_ddp``, or with ``sync_every`` of ``LocalSteps``.

    Returns:
        The callback that was added. It saves and resumes the exchange's state with the trainer's
        checkpoints.
    """
    broken_packages.install()
    from transformers import TrainerCallback

    spec = spec or (DEFAULT if sync_every is None else FEEDBACK)
    exchange_of_gradients(spec)  # This raises for an invalid spec, also if one process trains.
    # The base class is added only here, so that this module does not need transformers.
    callback_class = type("CompressedTrainer", (CompressedTrainer, TrainerCallback), {})
    callback: CompressedTrainer = callback_class(trainer, spec, sync_every, options)
    trainer.add_callback(callback)
    return callback

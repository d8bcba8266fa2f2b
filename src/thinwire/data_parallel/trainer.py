"""``tw.compress_trainer``: compressed replicas below transformers' ``Trainer`` and TRL's."""

from __future__ import annotations

import contextlib
import functools
import logging
from collections.abc import Callable
from pathlib import Path
from typing import Any

from safetensors.torch import load_file, save_file
from torch.nn.parallel import DistributedDataParallel

from thinwire.data_parallel.ddp import CompressedDDP, compress_ddp
from thinwire.data_parallel.exchanges import exchange_of_gradients
from thinwire.data_parallel.reducer import DEFAULT, FEEDBACK
from thinwire.data_parallel.synchronize import begin_alike, broadcast
from thinwire.data_parallel.trainer_steps import AgreedSteps, LocalTraining, wrapped

_LOG = logging.getLogger(__name__)


class CompressedTrainer:
    """The callback of a trainer. ``averages``: once several processes train, what averages for
    them, with its ``report()``."""

    def __init__(self, trainer: Any, spec: str, every: int | None, options: dict[str, Any]) -> None:
        self._trainer, self._spec, self._every, self._options = trainer, spec, every, options
        self.averages: CompressedDDP | AgreedSteps | None = None
        self._local = LocalTraining(trainer)
        self._hooked = self._resumed = None
        train = trainer.train

        @functools.wraps(train)  # no callback is told which checkpoint it is
        def noting(resume_from_checkpoint: Any = None, *args: Any, **named: Any) -> Any:
            self._resumed = resume_from_checkpoint
            handler = trainer.callback_handler
            with contextlib.ExitStack() as stack:
                if trainer.args.world_size > 1 and self in handler.callbacks:
                    stack.enter_context(wrapped(handler, "on_train_end", self._end_training))
                    if every is not None:
                        self._local.install(stack)
                return train(resume_from_checkpoint, *args, **named)

        trainer.train = noting

    def on_train_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        ddp = getattr(self._trainer.model_wrapped, "_orig_mod", self._trainer.model_wrapped)
        if args.world_size == 1:
            _LOG.warning("one process trains, so nothing is sent; start several with torchrun")
            return
        if not isinstance(ddp, DistributedDataParallel):
            raise ValueError("compress_trainer takes replicas; leave FSDP and DeepSpeed out")
        if ddp is not self._hooked:
            self._hooked, self.averages = ddp, self._hook(ddp)  # type: ignore[assignment]
        assert self.averages is not None
        begin_alike(self.averages.peers, ddp.module.named_parameters())
        self.averages.restart(state.global_step)
        if isinstance(self.averages, AgreedSteps):
            self._local.begin(self.averages)
        if state.global_step:
            file = self._file(args, state, self._resumed)
            if all(self.averages.peers.gather(file.is_file())):
                self.averages.load_state_dict(load_file(file))
            else:
                _LOG.warning("not every rank has its %s: error feedback begins anew", file)

    def _hook(self, ddp: DistributedDataParallel) -> CompressedDDP | AgreedSteps:
        if self._every is None:
            scaler = self._trainer.accelerator.scaler
            return compress_ddp(ddp, self._spec, scaler=scaler, **self._options)
        # DDP's own forward would reduce gradients, buffers and the set of unused parameters
        ddp.forward = ddp.module.__call__  # type: ignore[method-assign]
        # ranks wait for each other at exchanges now, and no longer in the process group
        options: dict[str, Any] = {"deadline": self._trainer.args.ddp_timeout, **self._options}
        return AgreedSteps(ddp.module, self._every, ddp.process_group, self._spec, **options)

    def _end_training(self, notify: Callable[..., Any], *args: Any, **named: Any) -> Any:
        """Send the best model to ranks that could not load it, before any callback sees it."""
        if self._trainer.args.load_best_model_at_end:  # the first rank's disk may be its own
            assert self.averages is not None
            model = self._trainer.model
            trained = {name: p for name, p in model.named_parameters() if p.requires_grad}
            broadcast(self.averages.peers, trained | dict(model.named_buffers()))
        return notify(*args, **named)

    def on_save(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if self.averages is not None:
            (file := self._file(args, state)).parent.mkdir(parents=True, exist_ok=True)
            save_file(self.averages.state_dict(), file)

    def _file(self, args: Any, state: Any, named: Any = None) -> Path:
        usual = Path(args.output_dir, f"checkpoint-{state.global_step}")
        name = f"thinwire-{args.process_index}-of-{args.world_size}.safetensors"
        return Path(named if isinstance(named, str | Path) else usual, name)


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
    from transformers import TrainerCallback

    spec = spec or (DEFAULT if sync_every is None else FEEDBACK)
    exchange_of_gradients(spec)  # a mistake shows here, also in one process
    # torch would send these to all at the start; their digests are compared instead
    frozen = [name for name, p in trainer.model.named_parameters() if not p.requires_grad]
    ignored = getattr(trainer.model, "_ddp_params_and_buffers_to_ignore", ())
    trainer.model._ddp_params_and_buffers_to_ignore = [*ignored, *frozen]
    kind = type("CompressedTrainer", (CompressedTrainer, TrainerCallback), {})
    callback: CompressedTrainer = kind(trainer, spec, sync_every, options)
    trainer.add_callback(callback)
    return callback

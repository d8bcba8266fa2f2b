"""``tw.compress_trainer``: compressed replicas below transformers' ``Trainer`` and TRL's."""

from __future__ import annotations

import functools
import logging
from pathlib import Path
from typing import Any

from safetensors.torch import load_file, save_file
from torch.distributed.algorithms.ddp_comm_hooks.debugging_hooks import noop_hook
from torch.nn.parallel import DistributedDataParallel

from thinwire.data_parallel.ddp import CompressedDDP, compress_ddp
from thinwire.data_parallel.exchanges import exchange_of_gradients
from thinwire.data_parallel.local import LocalSteps
from thinwire.data_parallel.reducer import DEFAULT, FEEDBACK
from thinwire.data_parallel.synchronize import begin_alike

_LOG = logging.getLogger(__name__)


class CompressedTrainer:
    """The callback of a trainer. ``averages``: once several processes train, what averages for
    them, with its ``report()``."""

    def __init__(self, trainer: Any, spec: str, every: int | None, options: dict[str, Any]) -> None:
        self._trainer, self._spec, self._every, self._options = trainer, spec, every, options
        self.averages: CompressedDDP | LocalSteps | None = None
        self._hooked = self._resumed = None
        train = trainer.train

        @functools.wraps(train)  # no callback is told which checkpoint it is
        def noting(resume_from_checkpoint: Any = None, *args: Any, **named: Any) -> Any:
            self._resumed = resume_from_checkpoint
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
        if state.global_step:
            file = self._file(args, state, self._resumed)
            if all(self.averages.peers.gather(file.is_file())):
                self.averages.load_state_dict(load_file(file))
            else:
                _LOG.warning("not every rank has its %s: error feedback begins anew", file)

    def _hook(self, ddp: DistributedDataParallel) -> CompressedDDP | LocalSteps:
        if self._every is None:
            scaler = self._trainer.accelerator.scaler
            return compress_ddp(ddp, self._spec, scaler=scaler, **self._options)
        ddp.register_comm_hook(None, noop_hook)
        ddp.broadcast_buffers = False
        return LocalSteps(ddp.module, self._every, ddp.process_group, self._spec, **self._options)

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if isinstance(self.averages, LocalSteps):  # the trainer takes one replica for all
            ends_epoch = float(state.epoch).is_integer()
            is_used = control.should_save or control.should_evaluate or control.should_training_stop
            self.averages.step(now=is_used or ends_epoch)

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

    ``spec`` and ``options`` are those of ``compress_ddp``, or with ``sync_every`` of
    ``LocalSteps``. Their state is saved and resumed with the trainer's checkpoints.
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

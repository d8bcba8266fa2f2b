"""What a script's rank has to know of a ``Trainer`` of transformers, if the script has one."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

from thinwire.config.config import ConfigError
from thinwire.launch.script.wrapping import wrap


class TrainerView:
    """Follows the ``Trainer`` that is training. Create it once that has made its DDP model.

    Attributes:
        state: Its ``TrainerState``, from its first step on.
        weights_by_itself: Whether it divides the loss by the items of all ranks, if that is known.
    """

    def __init__(self) -> None:
        self.state: Any = None
        self.weights_by_itself: bool | None = None
        module: Any = sys.modules.get("transformers.trainer")
        if module is None:
            return
        try:
            # Every Trainer has this callback, and so gives it all events.
            wrap(module.DefaultFlowCallback, "on_step_begin", self._on_step_begin)
            wrap(module.Trainer, "get_batch_samples", self._get_batch_samples)
        except AttributeError as error:
            raise ConfigError(
                f"thinwire does not know this release of transformers ({error}); update both, or "
                "leave --gradients and --parallel.sync-every out"
            ) from None

    def _on_step_begin(
        self,
        event: Callable[..., Any],
        callback: Any,
        args: Any,
        state: Any,
        *more: Any,
        **named: Any,
    ) -> Any:
        self.state = state
        return event(callback, args, state, *more, **named)

    def _get_batch_samples(
        self, get: Callable[..., Any], trainer: Any, *args: Any, **named: Any
    ) -> Any:
        batches, items = get(trainer, *args, **named)
        # It counts the items only for a model or a loss function that divides by them.
        self.weights_by_itself = items is not None and trainer.args.average_tokens_across_devices
        return batches, items

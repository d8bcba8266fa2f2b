"""Gives a script's rank access to the ``Trainer`` of transformers, if the script has one."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

from thinwire.app.config.config import ConfigError
from thinwire.app.launch.script.wrapping import patch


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
            patch(module.DefaultFlowCallback, "on_step_begin", self._capture_state)
            patch(module.Trainer, "get_batch_samples", self._detect_weighting)
        except AttributeError as error:
            raise ConfigError(
                f"thinwire does not know this release of transformers ({error}); update both, or "
                "leave --gradients and --parallel.sync-every out"
            ) from None

    def _capture_state(
        self,
        original: Callable[..., Any],
        callback: Any,
        args: Any,
        state: Any,
        *rest: Any,
        **kwargs: Any,
    ) -> Any:
        self.state = state
        return original(callback, args, state, *rest, **kwargs)

    def _detect_weighting(
        self, original: Callable[..., Any], trainer: Any, *args: Any, **kwargs: Any
    ) -> Any:
        batches, items = original(trainer, *args, **kwargs)
        # It counts the items only for a model or a loss function that divides by them.
        self.weights_by_itself = items is not None and trainer.args.average_tokens_across_devices
        return batches, items

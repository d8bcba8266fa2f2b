"""Mixed precision: autocast of stages, and the loss scale that keeps small fp16 gradients from
underflowing."""

from __future__ import annotations

import math
from typing import Any

import torch
from torch import Tensor

from thinwire.config.config import Config
from thinwire.pipeline import StepResult
from thinwire.planning.resolve.device import resolve_precision
from thinwire.tasks.stage import BuiltInStage
from thinwire.utils._torch_internals import tree_map_only

_DTYPES = {"bf16": torch.bfloat16, "fp16": torch.float16}
_INITIAL_SCALE = 2.0**16
_MAX_SCALE = 2.0**24
_GROWTH_INTERVAL = 2000  # steps without an overflow after which the scale is doubled


def prepare_stage(stage: BuiltInStage, config: Config, device: torch.device) -> BuiltInStage:
    """Apply the run's precision and compiler to ``stage``.

    Its outputs stay in float32, so that neighbouring stages may differ in their precision.
    """
    precision = resolve_precision(device, config)
    if precision == "tf32":
        torch.backends.cuda.matmul.fp32_precision = "tf32"
    if precision in _DTYPES:
        autocast_forward = torch.autocast(device.type, _DTYPES[precision])(stage.forward)
        narrows = config.has_bf16_vocab and precision == "bf16"

        def autocast_stage(*inputs: Tensor, **kwargs: Any) -> Any:
            args = map(_hidden_to_bf16, inputs) if narrows else inputs
            return tree_map_only(Tensor, _to_float32, autocast_forward(*args, **kwargs))

        stage.forward = autocast_stage  # no hook: the stages of one model share those
    if config.train.compile is not None:
        stage.compile(backend=config.train.compile)
    return stage


def _hidden_to_bf16(x: Tensor) -> Tensor:
    """Round hidden states, but not masks and biases of attention, which have four dimensions."""
    return x.bfloat16() if x.is_floating_point() and x.dim() == 3 else x


def _to_float32(x: Tensor) -> Tensor:
    return x.float() if x.is_floating_point() else x


class LossScale:
    """A dynamic loss scale that is lowered when a gradient overflows.

    Its value is None unless it is ``enabled``. All ranks see the same overflows, and so have the
    same scale.
    """

    def __init__(self, enabled: bool) -> None:
        self.value = _INITIAL_SCALE if enabled else None
        self._good_steps = 0

    def is_bad_step(self, result: StepResult) -> bool:
        """Return whether a step was dropped for a reason that a lower scale can't mend."""
        can_lower = self.value is not None and self.value > 1
        return result.overflow and not (can_lower and math.isfinite(result.loss))

    def update(self, overflow: bool) -> bool:
        """Update the scale after a step, and return whether to apply the step's gradients."""
        if self.value is None:
            return True
        self._good_steps = 0 if overflow else self._good_steps + 1
        if overflow:
            self.value = max(1.0, self.value / 2)
        elif self._good_steps == _GROWTH_INTERVAL:
            self.value = min(_MAX_SCALE, 2 * self.value)
            self._good_steps = 0
        return not overflow

    def to_tensor(self) -> Tensor:
        """Return the state for ``load_state``, as a float64 tensor of shape [2]."""
        return torch.tensor([self.value or 0.0, float(self._good_steps)], dtype=torch.float64)

    def load_state(self, state: Tensor) -> None:
        """Restore the state, unless it was saved without a scale."""
        value, good_steps = state.tolist()
        if self.value is not None and value >= 1:
            self.value = value
            self._good_steps = int(good_steps)

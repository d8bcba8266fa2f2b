"""Mixed precision: the dtypes of stages, and the loss scale that keeps small fp16 gradients from
underflowing."""

from __future__ import annotations

import contextlib
import logging
import math
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from thinwire import ranks
from thinwire.app.config.config import Config
from thinwire.app.planning.arithmetic import Arithmetic, resolve_arithmetic
from thinwire.app.planning.waiting import wait_for_all_ranks
from thinwire.app.tasks.base import Model
from thinwire.app.tasks.stage import BuiltInStage
from thinwire.models import converting
from thinwire.models.linear_attention import compile_kernels
from thinwire.pipeline import StepResult

_LOG = logging.getLogger(__name__)
_INITIAL_SCALE = 2.0**16
_MAX_SCALE = 2.0**24
_GROWTH_INTERVAL = 2000  # steps without an overflow after which the scale is doubled


def load_stages(
    model: Model, indices: Sequence[int], config: Config, device: torch.device
) -> list[BuiltInStage]:
    """Build stages on ``device`` in the run's arithmetic, to train, evaluate or generate."""
    stages = model.build_stages_on(indices, device)
    return [prepare_stage(stage, config, device, model) for stage in stages]


def prepare_stage(
    stage: BuiltInStage, config: Config, device: torch.device, model: Model | None = None
) -> BuiltInStage:
    """Apply the run's precision and compiler to ``stage``, which is on ``device``.

    Its outputs have the same dtype on any device, so that neighbouring stages may differ. A stage
    that sends them over a link needs its ``model``, which declares those dtypes.
    """
    if config.train.precision == "tf32":
        torch.backends.cuda.matmul.fp32_precision = "tf32"
    arithmetic = resolve_arithmetic(config, device)
    has_chosen_float16 = arithmetic.converted_to == "float16" and config.uses_fastest_dtype
    if has_chosen_float16 and not converting.fits_float16(stage):
        _LOG.warning(
            "note: stage %d has weights that overflow float16, so it multiplies in float32",
            stage.stage_index,
        )
        arithmetic = Arithmetic(is_converted=True)
    _set_arithmetic(stage, arithmetic)
    if arithmetic.is_mixed or arithmetic.is_converted:
        _wrap_forward(stage, config, device, model)
    if config.train.compile is not None:
        stage.compile(backend=config.train.compile)
    return stage


def get_arithmetic(stage: BuiltInStage) -> Arithmetic:
    """Return how a stage computes after ``prepare_stage``."""
    arithmetic: Arithmetic = vars(stage)["arithmetic"]
    return arithmetic


def _set_arithmetic(stage: BuiltInStage, arithmetic: Arithmetic) -> None:
    vars(stage)["arithmetic"] = arithmetic
    if arithmetic.converted_to == "float16":
        converting.convert_to_float16(stage)
    elif arithmetic.is_converted:
        converting.convert_to_float32(stage)


def _wrap_forward(
    stage: BuiltInStage, config: Config, device: torch.device, model: Model | None
) -> None:
    """Let a stage cast its inputs and outputs, and run under autocast while it is mixed."""
    forward = stage.forward
    is_narrow = config.model.dtype == "bfloat16" and get_arithmetic(stage).is_converted
    sends_bf16 = is_narrow and stage.stage_index < config.num_stages - 1
    declared: Sequence[Tensor] = ()
    if sends_bf16 and model is not None:  # Some models keep a tensor in float32, as Mamba does.
        _, declared = model.meta_stage_io(stage.stage_index, config.num_stages, 1)

    def autocast() -> contextlib.AbstractContextManager[Any]:
        arithmetic = get_arithmetic(stage)
        if not arithmetic.is_mixed:
            return contextlib.nullcontext()
        return torch.autocast(device.type, getattr(torch, arithmetic.dtype))

    def forward_with_casts(*inputs: Tensor, **kwargs: Any) -> Any:
        arithmetic = get_arithmetic(stage)  # It changes if the run falls back from float16.
        dtype = getattr(torch, arithmetic.dtype)
        if is_narrow:
            inputs = converting.cast_floats(inputs, dtype)
        elif config.has_bf16_vocab and (arithmetic.is_converted or dtype == torch.bfloat16):
            inputs = tuple(_cast_hidden(x, dtype) for x in inputs)
        with autocast():
            outputs = forward(*inputs, **kwargs)
        if kwargs.get("cache") is not None and not sends_bf16:  # Generation sends no added bits.
            vars(stage)["widened_from"] = outputs.dtype
        if declared:
            return _cast_like(outputs, declared)
        return converting.cast_floats(outputs, torch.bfloat16 if sends_bf16 else torch.float32)

    stage.forward = forward_with_casts  # no hook: the stages of one model share those
    vars(stage)["autocast"] = autocast


def _cast_like(outputs: Any, declared: Sequence[Tensor]) -> Any:
    """Give a stage's output, or each of several, the dtype that is declared for it.

    Further tensors may be declared, which ``Model.wrap_stage`` adds later.
    """
    if isinstance(outputs, Tensor):
        return outputs.to(declared[0].dtype)
    return tuple(x.to(like.dtype) for x, like in zip(outputs, declared, strict=False))


def _cast_hidden(x: Tensor, dtype: torch.dtype) -> Tensor:
    """Round hidden states, but not masks and biases of attention, which have four dimensions."""
    return x.to(dtype) if x.is_floating_point() and x.dim() == 3 else x


def allow_lone_fallback(stage: BuiltInStage) -> None:
    """Let a stage that only generates leave float16 by itself, since no checkpoint records it."""

    def leave_float16() -> bool:
        if get_arithmetic(stage).dtype != "float16":
            return False
        _fall_back(stage)
        _LOG.warning(
            "note: stage %d overflows float16, so it falls back to float32", stage.stage_index
        )
        return True

    vars(stage)["leave_float16"] = leave_float16


def _fall_back(stage: BuiltInStage) -> None:
    _set_arithmetic(stage, Arithmetic(is_converted=get_arithmetic(stage).is_converted))


class Fallback:
    """Lets the stages that have chosen float16 themselves multiply in float32 once it overflows.

    Creating it is collective. The stages keep their weights as they have rounded them, so a resumed
    run that falls back at its start has the same ones.

    Attributes:
        repeats_steps: Whether a step that overflows is repeated. It is equal in all replicas.
        is_pending: Whether the run has such stages, and this replica has not fallen back yet.
        is_done: Whether it has.
    """

    def __init__(self, config: Config, stages: Sequence[BuiltInStage], rank: int) -> None:
        self._config = config
        self._stages = [stage for stage in stages if get_arithmetic(stage).dtype == "float16"]
        # Replicas that exchange gradients overflow together, and those with local steps do not.
        is_first_of_replica = rank % (config.ranks * config.parallel.tensor) == 0
        self._is_shown = rank == 0 or (is_first_of_replica and bool(config.parallel.sync_every))
        is_chosen = config.uses_fastest_dtype
        self.is_pending = is_chosen and any(ranks.gather_json(bool(self._stages)))
        # In elastic training, a replica with any card may join later.
        self.repeats_steps = self.is_pending or (is_chosen and bool(config.parallel.elastic))
        self.is_done = False

    def leave_float16(self, cause: str) -> None:
        """Fall back if that is pending. All ranks of a replica have to call this together."""
        if not self.is_pending:
            return
        self.is_pending = False
        self.is_done = True
        for stage in self._stages:
            _fall_back(stage)
        if self._is_shown:
            _LOG.warning("note: %s, so the stages in float16 fall back to float32", cause)
        if self._config.parallel.data == 1:  # Other replicas need not be here, and can't wait.
            with wait_for_all_ranks(self._config.pipeline.first_deadline):
                compile_kernels(self._stages, trains=True, generates=False)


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

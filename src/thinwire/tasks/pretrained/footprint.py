"""Estimates the memory of a pretrained model's stage from the shapes of its weights."""

from __future__ import annotations

import collections
import contextlib
import math
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from thinwire.config.config import CAUSAL, KINDS, MICROBATCH_TOKENS, QUANTIZED, SEQ2SEQ, Config
from thinwire.data.rules import switches
from thinwire.models._transformers_internals import attention_of
from thinwire.models.attention_kernels import MATH, heads_of, kernel_of
from thinwire.models.metering import measure
from thinwire.models.widening_memory import widening_bytes
from thinwire.pipeline.chunked_head import LOGITS_A_CHUNK
from thinwire.tasks.base import ActivationBytes, MicrobatchSpec
from thinwire.tasks.pretrained.adapters import block_prefix

#: A block keeps about as many values as enter and leave its matrices. These are the bytes for each,
#: and those that its backward pass adds, in float32 and in half precision, as measured on Qwen3.
_SAVED_BYTES, _BACKWARD = {False: 4.0, True: 2.8}, {False: 2.0, True: 1.7}
_SAVED_NARROW = 2.3  # without autocast, apart from the inputs of adapters
_FULL_TRAINING = 1.25  # times as much is kept for the gradients of all weights
_SCRATCH = 35e6  # bytes in which a CPU's forward and backward threads widen quantized rows
_COPIES_OF_LOGITS = 4  # the logits, their log-softmax, and the gradients of both
_ATTENTION_DTYPES = ("float32", "bfloat16", "float16")
_SCORE_COPIES = 2  # Beside the kept softmax, a pass holds its gradient and that of the scores.


def math_attention_dtypes(hf_config: Any, config: Config, device: torch.device) -> tuple[str, ...]:
    """Return the dtypes in which an accelerator trains a model with the math kernel of attention.

    This computes on ``device``. Where that fails, the kernel is taken to be fused.
    """
    heads = heads_of(hf_config.get_text_config())
    if heads is None or device.type == "cpu":
        return ()

    def uses_math(dtype: str, is_masked: bool) -> bool:
        kernel = kernel_of(device, getattr(torch, dtype), heads, is_masked)
        if kernel is None:
            return False
        # A compiled stage does not repeat keys and values.
        return kernel.name == MATH or (kernel.repeats and config.train.compile is not None)

    # Packed rows and sliding windows have a mask, and other rows have none.
    return tuple(d for d in _ATTENTION_DTYPES if uses_math(d, False) or uses_math(d, True))


def attention_dtype(config: Config, is_mixed: bool) -> str:
    """Return the name of the dtype in which a run computes attention."""
    if is_mixed:
        return "float16" if config.train.precision == "fp16" else "bfloat16"
    return "bfloat16" if config.model.dtype == "bfloat16" else "float32"


class ActivationEstimator:
    """The activation memory of a stage, which grows with the rows of a micro-batch.

    Args:
        stage: A stage of ``split``.
        inputs: Its inputs for one sample, on the meta device.
        positions: The tokens of a sample that enter the model, and those of its decoder.
        config: The run's settings.
        is_mixed: Whether the stage runs under autocast.
        is_traceable: Whether its blocks compute on the meta device as they do with weights.
    """

    def __init__(
        self,
        stage: Any,
        inputs: Sequence[Tensor],
        positions: tuple[int, int],
        config: Config,
        is_mixed: bool,
        is_traceable: bool,
    ) -> None:
        self._stage, self._config = stage, config
        text = stage.model_config.get_text_config()
        is_half = is_mixed or config.model.dtype == "bfloat16"
        values = _activations_per_block(stage, text, positions)
        trainable = {block_prefix(name) for name, p in stage.named_parameters() if p.requires_grad}
        saving = [n for block, n in values.items() if block in trainable or not config.train.frozen]
        twin = stage.meta_stages[stage.stage_index]
        traced = _trace_saved_bytes(twin, inputs, config, is_mixed) if is_traceable else None
        self._saved, self._copies = traced or _guess_saved_bytes(
            stage, sum(saving), positions[0], config, is_mixed
        )
        self._largest = self._saved * max(saving, default=0) / max(sum(saving), 1)
        self._backward = max(values.values(), default=0) * _BACKWARD[is_half]
        self._widening = 0
        if config.model.dtype in QUANTIZED:
            self._widening = widening_bytes(twin, config.model.dtype, 2 if is_mixed else 4)
        self._boundary = 4 * positions[0] * getattr(text, "hidden_size", 0)
        is_narrow = config.model.dtype == "bfloat16" or (is_mixed and config.has_bf16_vocab)
        self._inputs = len(saving) * self._boundary / (2 if is_narrow else 1)
        self._blocks = max(len(saving), 1)
        self._logits = positions[1] * getattr(text, "vocab_size", 0)
        self._heads = heads_of(text) if attention_of(text) == "sdpa" else None
        self._attending = len(saving)
        self._positions = positions[0]

    def estimate(self, load: MicrobatchSpec) -> ActivationBytes:
        """Return the memory of a micro-batch."""
        rows, stage, config = load.rows, self._stage, self._config
        held, transient = rows * self._saved + self._copies, rows * self._backward
        scores, widened = self._math_attention_bytes(load)
        transient += _SCORE_COPIES * scores
        if load.recomputes:
            held = rows * self._inputs
            transient += rows * self._largest + self._copies / self._blocks + scores + widened
        else:
            held += self._attending * (scores + widened)
        if not load.is_on_cpu:
            transient += self._widening
        if stage.stage_index == stage.num_stages - 1:
            transient = max(
                transient, _logits_memory_bytes(stage, rows * self._logits, load, config)
            )
        if load.is_on_cpu and config.model.dtype in QUANTIZED:
            transient += _SCRATCH
        return ActivationBytes(held, rows * self._boundary, transient + rows * self._boundary)

    def _math_attention_bytes(self, load: MicrobatchSpec) -> tuple[float, float]:
        """Return the bytes that a block keeps beyond those of a fused kernel: of scores, and of
        wider queries, keys and values. The math kernel computes in float32."""
        heads = self._heads
        dtype = attention_dtype(self._config, load.is_mixed)
        if heads is None or dtype not in load.math_attention:
            return 0, 0
        tokens = load.rows * self._positions
        scores = 4 * heads.queries * tokens * min(tokens, self._max_positions_per_row())
        if dtype == "float32":
            return scores, 0
        return scores, 2 * heads.queries * tokens * (2 * heads.key_size + heads.value_size)

    def _max_positions_per_row(self) -> float:
        """Return the most positions of a row, which short texts may share."""
        config = self._config
        if config.data.pack or not (self._stage.packs and config.has_own_widths):
            return self._positions
        if config.pipeline.microbatch_tokens is None:
            return max(self._positions, MICROBATCH_TOKENS)
        return math.inf  # The whole micro-batch is one row.


def _guess_saved_bytes(
    stage: Any, values: int, positions: int, config: Config, is_mixed: bool
) -> tuple[float, float]:
    """Estimate the result of ``_trace_saved_bytes`` from the values that pass the matrices."""
    text, is_narrow = stage.model_config.get_text_config(), config.model.dtype == "bfloat16"
    width, active = getattr(text, "hidden_size", 0), getattr(text, "num_experts_per_tok", None) or 1
    saved = values * (_SAVED_NARROW if is_narrow and not is_mixed else _SAVED_BYTES[is_mixed])
    extra, copies, blocks = 0.0, 0.0, set()
    for name, weight in stage.named_parameters():
        blocks.add(block := block_prefix(name))
        if block and weight.dim() == 1 and "norm" in name and name.endswith("weight"):
            extra += 4 * width * (1 if len(weight) == width else 0.6)  # of queries or keys
        elif "lora_A" in name and "experts" not in name and is_narrow and not is_mixed:
            if not switches(config.data.rules).mixes_lora_precision:
                extra += 4 * weight.shape[1]  # Each adapter has its input in float32.
        elif _is_experts(name, weight):
            extra += active * width * (2 if is_narrow or is_mixed else 4)  # the sorted tokens
            if config.model.dtype not in QUANTIZED:
                copies += weight.nbytes
    extra = max(0, extra - 2 * 4 * width * len(blocks - {None}))  # _SAVED_BYTES has two norms.
    if values:
        saved += positions * extra
    else:
        copies = 0.0
    return saved * (_FULL_TRAINING if config.lora.rank is None else 1), copies


def _trace_saved_bytes(
    twin: nn.Module, inputs: Sequence[Tensor], config: Config, is_mixed: bool
) -> tuple[float, float] | None:
    """Run a stage without weights, and return the bytes that it keeps for the backward pass: of
    activations, and of autocast's copies of weights. Returns None if that can't be traced."""
    if any(_is_experts(name, weight) for name, weight in twin.named_parameters()):
        return None  # Without values, each token would get a copy of its experts.
    if is_mixed and config.has_bf16_vocab:
        inputs = [x.bfloat16() if x.is_floating_point() and x.dim() == 3 else x for x in inputs]
    mode = _EmulateDevice(is_mixed, config.model.dtype in QUANTIZED)
    with contextlib.ExitStack() as stack:
        for module in twin.modules():
            for name, value in (("training", True), ("gradient_checkpointing", False)):
                if hasattr(module, name):
                    stack.callback(setattr, module, name, getattr(module, name))
                    setattr(module, name, value)
        # A model may refuse training without values in any way, and an estimate must not end a run.
        with contextlib.suppress(Exception), mode, torch.enable_grad():
            return measure(twin, twin.parameters(), *inputs)[1].kept, mode.copies
    return None


class _FakeKernel(torch.autograd.Function):
    """A fake kernel that returns its last tensor and saves the first ``num_saved``."""

    @staticmethod
    def forward(ctx: Any, num_saved: int, *tensors: Tensor) -> Tensor:
        ctx.save_for_backward(*tensors[:num_saved])
        return tensors[-1]


class _EmulateDevice(TorchFunctionMode):
    """Gives the meta device fused attention, and with ``is_mixed`` the casts of autocast."""

    def __init__(self, is_mixed: bool, is_quantized: bool) -> None:
        super().__init__()
        self._is_mixed, self._is_quantized, self.copies = is_mixed, is_quantized, 0

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kernel: Callable[..., Tensor] = _FakeKernel.apply
        if func is functional.scaled_dot_product_attention and len(args) >= 3:
            q, k, v = (x.bfloat16() if self._is_mixed else x for x in args[:3])
            output = q.new_empty(len(q), q.shape[2], q.shape[1], v.shape[3]).transpose(1, 2)
            return kernel(4, q, k, v, output)
        if func is functional.linear and self._is_mixed:
            x, weight = args[0].bfloat16(), args[1]
            is_cast = weight.requires_grad or not self._is_quantized
            if is_cast and weight.dtype == torch.float32:
                self.copies += 2 * weight.numel()
            output = x.new_empty(*x.shape[:-1], len(weight))
            return kernel(int(weight.requires_grad), x, weight, output).clone()  # not a view
        return func(*args, **kwargs or {})


def _is_experts(name: str, weight: Tensor) -> bool:
    return weight.dim() == 3 and "experts" in name


def _activations_per_block(
    stage: nn.Module, text_config: Any, positions: tuple[int, int]
) -> dict[str, int]:
    """Return, for each block, how many values of a sample enter and leave its matrices."""
    active = getattr(text_config, "num_experts_per_tok", None) or 1
    features = collections.Counter[str]()
    for name, weight in stage.named_parameters():
        if (block := block_prefix(name)) and weight.dim() > 1 and "lora_" not in name:
            is_experts = _is_experts(name, weight)
            features[block] += active * sum(weight.shape[1:]) if is_experts else sum(weight.shape)
    scores = 0
    if attention_of(text_config) == "eager":  # which keeps the scores and their softmax
        scores = 2 * getattr(text_config, "num_attention_heads", 0) * positions[0]
    return {block: (n + scores) * positions["decoder." in block] for block, n in features.items()}


def _logits_memory_bytes(
    stage: Any, num_logits: float, load: MicrobatchSpec, config: Config
) -> float:
    if KINDS[config.model.kind] not in (CAUSAL, SEQ2SEQ):
        return 0
    if KINDS[config.model.kind] == SEQ2SEQ or not switches(config.data.rules).chunks_head:
        return _COPIES_OF_LOGITS * 4 * num_logits
    head = stage.get_output_embeddings() or nn.Identity()
    learned = sum(p.nbytes for p in head.parameters() if p.requires_grad)
    is_plain = not load.is_mixed and config.model.dtype != "bfloat16"  # so that nothing is cast
    copies = 2  # the gradient of a chunk, and the sum over the chunks
    if config.model.dtype == "bfloat16" and switches(config.data.rules).mixes_lora_precision:
        copies += 1  # The master weights are cast to bfloat16, and that copy gets a gradient too.
    chunk_logits = min(load.trained * num_logits, LOGITS_A_CHUNK)
    return (5 if is_plain else 8) * chunk_logits + copies * learned

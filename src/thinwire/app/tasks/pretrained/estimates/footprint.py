"""Estimates the activation memory of a pretrained model's stages, from that of their blocks."""

from __future__ import annotations

import dataclasses
import functools
import logging
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from thinwire.app.config.config import CAUSAL, KINDS, MICROBATCH_TOKENS, QUANTIZED, SEQ2SEQ, Config
from thinwire.app.tasks.base import ActivationBytes, MicrobatchSpec
from thinwire.app.tasks.pretrained.adapters import block_prefix, is_expert_stack
from thinwire.models.attention_kernels import MATH, find_kernel, get_heads
from thinwire.models.counting.blocks import BlockCounter, Computation, Correction
from thinwire.models.counting.training import BlockBytes
from thinwire.models.flattening.mixers import MAX_KEPT_FACTOR, MAX_MIXER_FACTOR
from thinwire.models.heads import read_scale_and_caps
from thinwire.models.narrow import VALUES_PER_SLICE
from thinwire.pipeline.chunked_head import LOGITS_A_CHUNK
from thinwire.utils.console.words import one_line
from thinwire.utils.optional_kernels import check_context

_LOG = logging.getLogger(__name__)
_SCRATCH = 35e6  # bytes in which a CPU's forward and backward threads widen quantized rows
_COPIES_OF_LOGITS = 4  # the logits, their log-softmax, and the gradients of both
#: For the tensors whose sizes depend on values, such as the padded tokens of experts.
_MARGIN = 1.03
_COPIES_IN_A_PASS = 2  # of the hidden states: as they are received, and in the embedding's place
_COPIES_AT_THE_HEAD = 3  # of the hidden states: in the last norm, for the head, and their gradient
_ATTENTION_DTYPES = ("float32", "bfloat16", "float16")
_FEWEST_ROWS = 0.25  # A micro-batch with fewer tokens counts as this share of the longest sample.
_FEWEST_POSITIONS = 2  # A single position may be taken for a step of generation.
_MANY_ROWS = 64  # of the fewest positions, from which the cost of one more text is taken
_SHORT_ROW = 64  # positions, at which a layer is counted that loops over them
_LOOP_OPERATIONS = 10  # A round of a loop has at least so many, in both passes together.
_MEASURED_POSITIONS = 512  # at most, in a trial on a device
#: A block that can't be counted is taken to keep this many bytes for each value that enters or
#: leaves one of its matrices. That is the figure of a recurrent block, and twice that of Qwen3.
_GUESSED_BYTES = 8
_GUESSED_PEAK = 1.5  # times the saved bytes


def math_attention_dtypes(hf_config: Any, config: Config, device: torch.device) -> tuple[str, ...]:
    """Return the dtypes in which an accelerator trains a model with the math kernel of attention.

    This computes on ``device``. Where that fails, the kernel is taken to be fused.
    """
    heads = get_heads(hf_config.get_text_config())
    if heads is None or device.type == "cpu":
        return ()

    def uses_math(dtype: str, is_masked: bool) -> bool:
        kernel = find_kernel(device, getattr(torch, dtype), heads, is_masked)
        if kernel is None:
            return False
        # A compiled stage does not repeat keys and values.
        return kernel.name == MATH or (kernel.repeats and config.train.compile is not None)

    # Packed rows and sliding windows have a mask, and other rows have none.
    return tuple(d for d in _ATTENTION_DTYPES if uses_math(d, False) or uses_math(d, True))


def _counted_dtype(config: Config, load: MicrobatchSpec) -> str:
    """Return the name of the dtype in which a micro-batch is counted.

    The model of a converted stage is counted as it is loaded, in bfloat16.
    """
    if load.is_mixed:
        is_float16 = config.train.precision == "fp16" and not load.converted_to
        return "float16" if is_float16 else "bfloat16"
    return "bfloat16" if config.model.dtype == "bfloat16" else "float32"


class _Shape(NamedTuple):
    """The rows that a model computes for a micro-batch, and the positions of each."""

    rows: int
    positions: int


@dataclasses.dataclass
class ActivationEstimator:
    """Estimates the activation memory of a model's stages.

    The blocks are counted for micro-batches of 1/4, 1/2, 1, 2, … times the longest sample, each
    when it is first needed. Other sizes are interpolated.

    Attributes:
        model: The whole model, with its adapters.
        config: The run's settings.
        counter: The counter of its blocks.
        make_inputs: Returns its inputs on the meta device, for a number of rows and positions.
        packs: Whether its texts can share a row.
        texts_per_sample: The texts in the row of a sample.
    """

    model: Any
    config: Config
    counter: BlockCounter
    make_inputs: Callable[[int, int], Sequence[Tensor]]
    packs: bool
    texts_per_sample: int = 1

    def __post_init__(self) -> None:
        self._text_config = self.model.config.get_text_config()
        self._width: int = getattr(self._text_config, "hidden_size", 0)
        self._counts: dict[tuple[_Shape, Computation], dict[str, list[BlockBytes]]] = {}
        self._blocks: dict[int, dict[str, bool]] = {}
        self._can_count = True
        #: For the name of a block, what the run's devices have measured.
        self.corrections: Mapping[str, Correction] = {}

    def estimate(self, stage: Any, load: MicrobatchSpec) -> ActivationBytes:
        """Return the memory of a micro-batch in a stage of ``split``."""
        held = transient = shared = 0.0
        for name, has_gradients in self._blocks_of(stage).items():
            correction = self.corrections.get(name, Correction())
            for block in self._add_texts(name, load):
                saved = _MARGIN * block.saved * correction.saved
                rest = _MARGIN * (block.peak - block.saved) * correction.transient
                shared = block.shared
                held += block.embedding
                if has_gradients and load.recomputes:
                    held += block.inputs
                    rest += saved
                elif has_gradients:
                    held += saved
                transient = max(transient, rest)
        held += self._repeated_bytes(stage, load)
        if load.converted_to == "float32":  # At most, all that was counted is twice as large.
            held *= 2
            shared *= 2
            transient = 2 * transient + self._widened_bytes
        hidden = 4 * load.rows * load.positions * self._width
        if stage.stage_index == stage.num_stages - 1:
            # The last input is the decoder's, if the model has one.
            positions = self.make_inputs(1, load.positions)[-1].shape[1]
            logits = load.rows * positions * getattr(self._text_config, "vocab_size", 0)
            head = _logits_memory_bytes(stage, logits, load, self.config)
            transient = max(transient, head + _COPIES_AT_THE_HEAD * hidden)
        if load.is_on_cpu and self.config.model.dtype in QUANTIZED:
            transient += _SCRATCH
        transient += _COPIES_IN_A_PASS * hidden
        return ActivationBytes(held, hidden + shared, transient)

    def measure(
        self, stages: Sequence[Any], load: MicrobatchSpec, device: torch.device
    ) -> dict[str, Correction]:
        """Return the corrections for the blocks of some stages, from a trial on an accelerator."""
        names = [name for stage in stages for name in self._blocks_of(stage)]
        load = load._replace(rows=1, positions=min(load.positions, _MEASURED_POSITIONS))
        inputs = self.make_inputs(1, load.positions)
        try:
            return self.counter.measure(names, inputs, self._computation_of(load), device)
        except Exception:  # noqa: BLE001  The estimate says why the model can't be counted.
            check_context(device)
            return {}

    @functools.cached_property
    def _widened_bytes(self) -> int:
        """The bytes of the largest slice of a matrix that is widened to float32."""
        sizes = [p.numel() for p in self.model.parameters() if p.dim() == 2]
        return 4 * min(max(sizes, default=0), VALUES_PER_SLICE)

    def _repeated_bytes(self, stage: Any, load: MicrobatchSpec) -> float:
        """Return the bytes that a later stage keeps of computing its per-layer embeddings."""
        if not (
            load.repeats_embeddings and stage.stage_index and getattr(stage, "sent_vocab_size", 0)
        ):
            return 0
        names = self._blocks_of(stage.meta_stages[0])
        return sum(block.embedding for name in names for block in self._add_texts(name, load))

    def _blocks_of(self, stage: Any) -> dict[str, bool]:
        """Return the names of a stage's blocks, and whether the backward pass reaches each."""
        if stage.stage_index not in self._blocks:
            parameters = [*stage.named_parameters()]
            learning = block_names([name for name, p in parameters if p.requires_grad])
            self._blocks[stage.stage_index] = {
                name: name in learning or not self.config.train.frozen
                for name in block_names([name for name, _ in parameters])
            }
        return self._blocks[stage.stage_index]

    def _add_texts(self, name: str, load: MicrobatchSpec) -> list[BlockBytes]:
        """Return the memory of each call of a block, with what several texts add to its tokens.

        A recurrent layer pads each text to whole chunks, and keeps a state for each. If the texts
        are flattened, it also sees copies of their prefix, and padding.
        """
        how = self._computation_of(load)
        calls = self._interpolate(name, load, how)
        others = load.texts - (1 if how.is_flat else max(1, math.floor(load.rows)))
        if not calls or others <= 0 or (how.is_flat and not calls[0].mixer_saved):
            return calls
        if not how.is_flat:  # Each text has a pass of its own.
            more = others * self._count(name, _Shape(1, _FEWEST_POSITIONS), how)[0].saved
            return [x._replace(saved=x.saved + more, peak=x.peak + more) for x in calls]
        # The texts share one pass, with its copies of weights, which so many rows outweigh.
        shortest = self._count(name, _Shape(_MANY_ROWS, _FEWEST_POSITIONS), how)[0]
        padding = others * shortest.mixer_saved / _MANY_ROWS
        kept, at_once = self._mixer_factors(load)
        sizes = []
        for call in calls:
            # Short texts may need less together than the long one that was counted.
            saved = max(0, (kept - 1) * call.mixer_saved + padding)
            peak = max(saved, (at_once - 1 + padding / call.mixer_saved) * call.mixer_peak)
            sizes.append(call._replace(saved=call.saved + saved, peak=call.peak + peak))
        return sizes

    def _mixer_factors(self, load: MicrobatchSpec) -> tuple[float, float]:
        """Return how many times the positions of flattened texts a mixer keeps, and has at once."""
        if load.is_on_cpu:  # There it is never recomputed.
            return load.spread, load.spread
        tokens = load.rows * load.positions
        limit = load.max_tokens
        planned = load.prefix + limit if limit else max(tokens, load.prefix + MICROBATCH_TOKENS)
        if self.texts_per_sample > 1:  # The texts of a sample stay together beyond any limit.
            planned = max(tokens, planned + load.positions // self.texts_per_sample)
        kept = min(load.spread, MAX_KEPT_FACTOR * planned / tokens)
        return kept, min(load.spread, MAX_MIXER_FACTOR * planned / tokens)

    def _interpolate(self, name: str, load: MicrobatchSpec, how: Computation) -> list[BlockBytes]:
        """Return the memory of each call of a block.

        The interpolation is linear in the logarithms. That is exact for tensors that grow with the
        tokens or with their square, and errs upwards for their sums and maxima.
        """
        exponent = math.log2(max(load.rows, _FEWEST_ROWS))
        share = exponent % 1
        below, above = (
            self._count(name, self._shape_of(load._replace(rows=2**whole)), how)
            for whole in (math.floor(exponent), math.ceil(exponent))
        )
        return [
            BlockBytes(*(a ** (1 - share) * b**share for a, b in zip(low, high, strict=True)))
            for low, high in zip(below, above, strict=True)
        ]

    def _count(self, name: str, shape: _Shape, how: Computation) -> list[BlockBytes]:
        key = shape, how
        if self._can_count and key not in self._counts:
            try:
                self._counts[key] = self._count_all(shape, how)
            except Exception as error:  # noqa: BLE001  An estimate must not end a run.
                self._can_count = False
                _LOG.warning(
                    "note: the memory of activations is only guessed, since %s can't be trained "
                    "without weights (%s)",
                    type(self.model).__name__,
                    one_line(error),
                )
        if key in self._counts:
            return self._counts[key].get(name, [])
        block = self.model.get_submodule(name)
        return [_guess_block(block, self._text_config, shape.rows * shape.positions)]

    def _count_all(self, shape: _Shape, how: Computation) -> dict[str, list[BlockBytes]]:
        if shape.positions <= 4 * _SHORT_ROW or not self._loops_over_positions:
            return self.counter.count(self.make_inputs(*shape), how)
        # The same tokens in short rows need as much, and take far fewer rounds of the loop.
        folds = math.ceil(shape.positions / _SHORT_ROW)
        counts = self.counter.count(self.make_inputs(folds * shape.rows, _SHORT_ROW), how)
        # Only the masks grow with the length of a row.
        return {
            name: [call._replace(shared=folds * call.shared) for call in calls]
            for name, calls in counts.items()
        }

    @functools.cached_property
    def _loops_over_positions(self) -> bool:
        """Whether a recurrent layer takes its positions one by one, and not in chunks."""
        # Both shapes have the same tokens, since more of them would reach more experts, and these
        # take more operators too.
        few = self.counter.count_operations(self.make_inputs(2, 8))
        more = self.counter.count_operations(self.make_inputs(1, 16))
        return more - few >= 8 * _LOOP_OPERATIONS

    def _shape_of(self, load: MicrobatchSpec) -> _Shape:
        tokens = math.ceil(load.rows * load.positions)
        if self.texts_per_sample > 1 and not self.packs:  # Each text has a pass of its own.
            longest = math.ceil(load.positions / self.texts_per_sample)
            return _Shape(math.ceil(tokens / longest), min(tokens, longest))
        if load.rows <= 1:
            return _Shape(1, tokens)
        if not self._is_flat(load):
            return _Shape(round(load.rows), load.positions)
        if load.prefix or load.max_tokens is not None:
            return _Shape(1, tokens)
        rows = max(1, tokens // max(load.positions, MICROBATCH_TOKENS))
        return _Shape(rows, math.ceil(tokens / rows))

    def _is_flat(self, load: MicrobatchSpec) -> bool:
        """Return whether samples of unlike lengths share rows, instead of being padded."""
        return self.packs and self.config.has_own_widths and load.is_uneven

    def _computation_of(self, load: MicrobatchSpec) -> Computation:
        config = self.config
        dtype = _counted_dtype(config, load)
        return Computation(
            autocast=getattr(torch, dtype) if load.is_mixed else None,
            is_on_cpu=load.is_on_cpu,
            fuses_attention=(load.converted_to or dtype) not in load.math_attention,
            is_padded=load.is_uneven and not self._is_flat(load),
            is_flat=self._is_flat(load) or (self.packs and config.data.pack),
        )


def block_names(tensor_names: Sequence[str]) -> list[str]:
    """Return the names of the blocks that have the named tensors, in their order."""
    prefixes = dict.fromkeys(map(block_prefix, tensor_names))
    return [prefix.removesuffix(".") for prefix in prefixes if prefix]


def _guess_block(block: nn.Module, text_config: Any, tokens: float) -> BlockBytes:
    """Guess the memory of a block from the values that enter and leave its matrices."""
    counts = (getattr(text_config, n, None) for n in ("num_experts_per_tok", "top_k_experts"))
    active = next(filter(None, counts), 1)
    values = 0
    for name, weight in block.named_parameters():
        if is_expert_stack(name, weight):
            values += active * sum(weight.shape[1:])
        elif weight.dim() > 1 and "lora_" not in name:
            values += sum(weight.shape)
    saved = _GUESSED_BYTES * values * tokens
    inputs = 4 * tokens * getattr(text_config, "hidden_size", 0)
    return BlockBytes(saved, _GUESSED_PEAK * saved, inputs)


def _logits_memory_bytes(
    stage: Any, num_logits: float, load: MicrobatchSpec, config: Config
) -> float:
    if KINDS[config.model.kind] not in (CAUSAL, SEQ2SEQ):
        return 0
    if KINDS[config.model.kind] == SEQ2SEQ:
        return _COPIES_OF_LOGITS * 4 * num_logits
    head = stage.get_output_embeddings() or nn.Identity()
    learned = sum(p.nbytes for p in head.parameters() if p.requires_grad)
    is_plain = not load.is_mixed and config.model.dtype != "bfloat16"  # so that nothing is cast
    copies = 2  # the gradient of a chunk, and the sum over the chunks
    if config.model.dtype == "bfloat16":
        copies += 1  # The master weights are cast to bfloat16, and that copy gets a gradient too.
    chunk_logits = min(load.trained * num_logits, LOGITS_A_CHUNK)
    # An accelerator widens a head in bfloat16 a slice at a time, unless it computes in that dtype.
    widened = 0
    is_quantized = config.model.dtype in QUANTIZED
    if (is_quantized and is_plain and not load.is_on_cpu) or load.converted_to == "float32":
        widened = 4 * min(sum(p.numel() for p in head.parameters()), VALUES_PER_SLICE)
    scale, caps = read_scale_and_caps(stage.model_config)
    logit_bytes = 5 if is_plain else 8
    if caps:  # The result of tanh is kept, and each step of the backward pass makes a copy.
        logit_bytes = 17 if is_plain else 12
    elif scale != 1:
        logit_bytes = 9
    if load.has_statistics:
        # They need the logits beside their exponentials. A head that is trained is computed again
        # instead, with a log-softmax and its two gradients.
        logit_bytes += 8 if learned else 4
    return logit_bytes * chunk_logits + copies * learned + widened

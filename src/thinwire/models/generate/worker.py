"""Does the work of one stage for each message of generation."""

from __future__ import annotations

import contextlib
import dataclasses
import time
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple, Protocol

import torch
from torch import Tensor, nn

from thinwire.models.bound_layers import BoundLayers
from thinwire.models.generate import cache_layers, capacity, joining
from thinwire.models.generate.messages import (
    MAX_ROWS,
    Capacity,
    Failure,
    Group,
    Message,
    Opening,
    Piece,
    Prompts,
    Sampling,
    Selection,
    Tokens,
    Variant,
)
from thinwire.models.generate.pieces import PIECE_TOKENS, list_stops
from thinwire.models.generate.sampling import Constraint, Sampler
from thinwire.models.generate.texts import Text, Texts
from thinwire.models.images.inserting import StageImages
from thinwire.utils import devices
from thinwire.utils.allocation import SuppressOom
from thinwire.utils.errors import FrameError

#: Takes the tokens so far [1, positions] and the logits [1, vocabulary], and returns other logits.
LogitsProcessor = Callable[[Tensor, Tensor], Tensor]


class TextStage(Protocol):
    """The interface of the stages from ``split`` and ``load``, which any module may implement."""

    stage_index: int
    num_stages: int

    def new_cache(self) -> Any:
        """Return an empty key-value cache for one batch of texts."""

    def __call__(self, x: Tensor, *, cache: Any) -> Tensor:
        """Run the next positions [rows, positions, …]. The last stage returns logits."""


class _ProcessedText(NamedTuple):
    """The prompt and the sampled tokens of a row, and its logits processor."""

    ids: list[int]
    processor: LogitsProcessor


class Worker:
    """One stage with its texts. The arguments are those of ``TextGenerator``.

    Attributes:
        texts: The stage's texts and their caches.
        take_variant: Gives the stage the weights of a variant of the model.
        make_constraint: Returns the constraint for a grammar, or raises ValueError or TypeError.
    """

    def __init__(
        self,
        stage: TextStage,
        sampling: Sampling,
        processor_for: Callable[[Tensor, int], LogitsProcessor] | None,
    ) -> None:
        self.texts = Texts(stage.new_cache)
        self.take_variant: Callable[[int], None] = lambda variant: None
        self.make_constraint: Callable[[str], Constraint] | None = None
        self._stage = stage
        self._is_last = stage.stage_index == stage.num_stages - 1
        tensors = [*stage.parameters(), *stage.buffers()] if isinstance(stage, nn.Module) else []
        self._device = tensors[0].device if tensors else torch.device("cpu")
        self._layers = BoundLayers(stage, self._device)
        self._sampler = Sampler(sampling)
        self._images: StageImages | None = getattr(stage, "images", None)
        #: The stage's further argument, if the prompts may have images or are padded.
        self._options: dict[str, Any] = {}
        self._joined: joining.JoinedTexts | None = None
        self._processor_for = processor_for if self._is_last else None
        self._processed: list[_ProcessedText] = []
        self._failure: Failure | None = None  # of the current text

    def handle(self, message: Message) -> Message:
        """Do what a message asks, and return what goes to the next stage. Raises FrameError."""
        if isinstance(message, Opening | Piece):
            with SuppressOom():
                return self._open(message) if isinstance(message, Opening) else self._run(message)
            message = Failure(self._stage.stage_index)
        if isinstance(message, Failure) and self._failure is None:
            self._drop_texts(message)
        elif isinstance(message, Group | Selection) and self._failure is None:
            with SuppressOom():
                self._change_rows(message)
                return message
            self._drop_texts(Failure(self._stage.stage_index))  # The next piece reports it.
        elif isinstance(message, Capacity):
            return self._measure_capacity(message)
        elif isinstance(message, Variant):
            self.take_variant(message.number)
            self.texts.variant = message.number
        elif isinstance(message, Sampling) and self._is_last:
            self._take_sampling(message)
        elif isinstance(message, Prompts):
            self._take_prompts(message)
        return message

    def _drop_texts(self, failure: Failure) -> None:
        self._failure = failure
        self._joined = None
        self.texts.clear()
        self._layers.clear()
        devices.release_memory(self._device)

    def _change_rows(self, message: Group | Selection) -> None:
        """Let the current text be a further group, or some rows of the joined groups."""
        text = self.texts.current
        if self._joined is None and text.opening.rows == 1 and not self.texts.are_kept:
            self._joined = joining.JoinedTexts(self.texts.cache, text.length)
        joined = self._joined
        if joined is None:
            raise FrameError("a group of texts has come without their common beginning")
        try:
            if isinstance(message, Group):
                rows = message.rows
                length = joined.begin_group(rows, message.length, text.length)
            else:
                rows = len(message.ids)
                length = text.length
                joined.keep_rows(message.ids, length)
                if self._processed:
                    self._processed = [self._processed[row] for row in message.ids]
        except (ValueError, IndexError) as error:
            raise FrameError(f"a message does not fit the groups of texts: {error}") from None
        self.texts.cache = joined.cache
        self.texts.current = Text(Opening(rows, length), length=length, computed=length)
        self._layers.forwards.clear()  # They are bound to the number of rows.

    def _take_sampling(self, sampling: Sampling) -> None:
        constraint = None
        try:
            if sampling.grammar and self.make_constraint is not None:
                constraint = self.make_constraint(sampling.grammar)
            self._sampler = Sampler(sampling, constraint)
        except (ValueError, TypeError, RecursionError) as error:
            raise FrameError(f"a message asks for a sampling that fails: {error}") from None

    def _take_prompts(self, prompts: Prompts) -> None:
        self._processed = []
        start = 0
        while self._processor_for is not None and start < len(prompts.ids):
            length = prompts.ids[start]
            ids = [*prompts.ids[start + 1 : start + 1 + length]]
            is_full = len(self._processed) == MAX_ROWS
            if not (0 < length == len(ids) and prompts.max_tokens) or is_full:
                raise FrameError(f"a prompt of {length} tokens has come with {len(ids)}")
            processor = self._processor_for(torch.tensor([ids]), prompts.max_tokens)
            self._processed.append(_ProcessedText(ids, processor))
            start += 1 + length

    def _open(self, opening: Opening) -> Opening:
        self._failure = None
        self._check_opening(opening)
        self._joined = None
        self._options = {}
        self._layers.clear()  # The weights may have changed, and a prompt needs the memory.
        self.texts.begin(opening)
        if self._images is not None:
            self._options = {"image_ids": torch.tensor(opening.ids).view(opening.rows, -1)}
        cache = self.texts.cache
        is_plain = all(map(cache_layers.is_plain, cache_layers.list_layers(cache)))
        return dataclasses.replace(
            opening,
            cached=min(opening.cached, self.texts.current.computed),
            takes_pieces=opening.takes_pieces and cache_layers.takes_pieces(cache),
            needs_marks=opening.needs_marks or (self.texts.are_kept and not is_plain),
            ids=() if self._is_last else opening.ids,
        )

    def _check_opening(self, opening: Opening) -> None:
        if not (0 < opening.rows <= MAX_ROWS and opening.shared < opening.length):
            raise FrameError(f"a text has {opening.rows} rows of {opening.length} positions")
        sources = self.texts.list_sources()
        stored = sources[opening.source].inputs if opening.source < len(sources) else None
        if stored is None or opening.shared > sum(x.shape[1] for x in stored):
            raise FrameError(f"a text continues {opening.shared} positions that were never sent")
        if self._images is not None and len(opening.ids) != opening.rows * opening.length:
            raise FrameError(f"a text of {opening.length} positions has come without its tokens")
        if self._images is not None and max(opening.ids) >= self._images.table.starts[-1]:
            raise FrameError("a text has the token of an unknown image")

    def _run(self, piece: Piece) -> Piece | Tokens | Failure:
        if self._failure is not None:  # The piece was on its way when the text failed.
            return self._failure
        began = time.perf_counter()
        text = self.texts.current
        inputs = self._take_inputs(piece)
        count = 0 if inputs is None else inputs.shape[1]
        output = None
        # Another stage may be catching up on positions that this one has in its cache.
        if piece.stop > text.computed:
            if inputs is None or piece.stop - text.computed > count:
                inputs = text.read_inputs(text.computed, piece.stop)
            if self._joined is not None and self._joined.padding:
                self._options = {"padding": self._joined.make_arguments(piece.stop, self._device)}
            output = self._extend_text(inputs, max(1, count))
            if piece.is_marked:
                self.texts.save_state()
        tokens = []
        if self._is_last and piece.wants_tokens and output is not None:
            tokens = self._sample_tokens(output[:, -1].float(), piece.stop)
        busy_us = piece.busy_us + round(1e6 * (time.perf_counter() - began))
        if self._is_last:
            return Tokens(busy_us, tokens)
        return dataclasses.replace(piece, busy_us=busy_us, inputs=output if count else None)

    def _take_inputs(self, piece: Piece) -> Tensor | None:
        """Add the new positions of a piece to the current text, and return them for all rows."""
        text = self.texts.current
        rows = text.opening.rows
        inputs = piece.inputs
        if inputs is None and piece.stop <= text.opening.shared:
            return None
        is_valid = inputs is not None and rows > 0 and len(inputs) in (1, rows)
        if inputs is None or not is_valid or piece.stop != text.length + inputs.shape[1]:
            raise FrameError(f"a pass up to position {piece.stop} does not continue the text")
        inputs = inputs.expand(rows, *inputs.shape[1:]).contiguous()
        text.length = piece.stop
        if self.texts.are_kept:
            text.store_inputs(inputs)
        return inputs

    def _extend_text(self, inputs: Tensor, count: int) -> Tensor:
        """Compute the next positions of the current text, and return the last ``count`` outputs."""
        texts = self.texts
        text = texts.current
        stop = text.computed + inputs.shape[1]
        output = self._compute(inputs, texts.cache, count)
        leave_float16 = getattr(self._stage, "leave_float16", None)
        # The stage before has sent finite values, so each one recovers without the others.
        if texts.are_kept and leave_float16 and not output.isfinite().all() and leave_float16():
            self._layers.clear()
            for source in texts.list_sources():
                source.forget_cache()
            texts.renew_cache()
            unbroken = text.opening.unbroken if cache_layers.takes_pieces(texts.cache) else stop
            stops = list_stops(0, stop, text.opening.rows, unbroken)
            for end in [*(at for at in stops if at <= stop - count), stop]:
                output = self._compute(text.read_inputs(text.computed, end), texts.cache, count)
                text.computed = end
        text.computed = stop
        return output

    @torch.no_grad()
    def _compute(self, inputs: Tensor, cache: Any, count: int = 1) -> Tensor:
        """Return the stage's last ``count`` outputs, or its last logits, on the host."""
        last_logits = _keep_last_logits(self._stage) if self._is_last else contextlib.nullcontext()
        # A prompt needs the memory for its activations.
        bound = self._layers.use() if inputs.shape[1] == 1 else contextlib.nullcontext()
        with last_logits, bound:
            output = self._stage(devices.upload(inputs, self._device), cache=cache, **self._options)
        wanted = 1 if self._is_last else count
        dtype = getattr(self._stage, "widened_from", None) or output.dtype
        # This is the only wait for the device.
        return output[:, -wanted:].to(dtype).cpu().to(output.dtype)

    def _sample_tokens(self, logits: Tensor, stop: int) -> list[int]:
        """Return the token of each row of ``logits`` [rows, vocabulary] behind a pass."""
        if self._processor_for is not None and len(self._processed) != len(logits):
            raise FrameError(f"{len(logits)} texts have come with {len(self._processed)} prompts")
        padding = (self._joined and self._joined.padding) or [0] * len(logits)
        return [self._sample_token(x, row, stop - padding[row]) for row, x in enumerate(logits)]

    def _sample_token(self, logits: Tensor, row: int, position: int) -> int:
        # A row that is still in its prompt takes its token from there instead.
        if not self._processed or position < len(self._processed[row].ids):
            return self._sampler.sample_token(logits)
        ids, processor = self._processed[row]
        if max(ids) >= len(logits):
            raise FrameError(f"the text has token {max(ids)} of only {len(logits)}")
        ids.append(self._sampler.sample_token(processor(torch.tensor([ids]), logits[None])[0]))
        return ids[-1]

    def _measure_capacity(self, asked: Capacity) -> Capacity:
        sample = asked.inputs
        if sample is None or sample.shape[:2] != (1, capacity.SAMPLE_POSITIONS):
            raise FrameError("a question about the memory has come without its sample")
        self.texts.clear()
        self._layers.clear()
        self._joined = None
        self._options = {}
        cache = self._stage.new_cache()
        output = self._compute(sample, cache, capacity.SAMPLE_POSITIONS)
        layers = cache_layers.list_layers(cache)
        batch_positions = capacity.count_positions(layers, self._device, asked.batch_positions)
        if layers and asked.context > PIECE_TOKENS and devices.memory(self._device):
            context = capacity.find_context(
                self._compute, self._stage.new_cache, sample, self._device, asked.context
            )
        else:  # A trial in RAM would take minutes, and the system may end it instead of refusing.
            growing = [layer for layer in layers if not getattr(layer, "is_sliding", False)]
            context = capacity.count_positions(growing, self._device, asked.context)
        # Images have positions of their own, and a kept text has to be able to begin again.
        is_plain = self._images is None and not self.texts.are_kept
        has_layers = bool(layers) and cache_layers.takes_pieces(cache)
        joins = asked.joins and is_plain and has_layers and joining.can_join(self._stage)
        return Capacity(context, batch_positions, joins, None if self._is_last else output)


@contextlib.contextmanager
def _keep_last_logits(stage: Any) -> Iterator[None]:
    """Let the head of a last stage compute only the last position, whose logits are sampled."""
    head = stage.get_output_embeddings() if hasattr(stage, "get_output_embeddings") else None
    if head is None:
        yield
        return

    def take_last(head: nn.Module, inputs: tuple[Tensor, ...]) -> tuple[Tensor, ...]:
        if len(inputs) == 1 and inputs[0].dim() == 3:
            return (inputs[0][:, -1:],)
        return inputs

    with head.register_forward_pre_hook(take_last):
        yield

"""Generates text token by token, with the stages of a model on several ranks.

Each token takes a round trip. Its hidden state goes from stage to stage through a stateless codec,
and the sampled token goes from the last stage to the first. A message has a header of 16 bytes,
which is enough for a token (docs/reference/wire-format.md). Each stage has a key-value cache.

In a conversation, a prompt begins as the previous text did. Its opening then says how many
positions every stage keeps, and only the others are computed and sent.
"""

from __future__ import annotations

import contextlib
import enum
import struct
import time
from collections.abc import Callable, Collection, Generator, Iterator
from typing import Any, NamedTuple, Protocol

import torch
import xxhash
from torch import Tensor, nn

from thinwire.codecs import Codec, codec
from thinwire.models.carried_ids import CodecBesideIds
from thinwire.models.held_casts import HeldCasts
from thinwire.models.images.inserting import StageImages
from thinwire.models.tracing.caches import StageCache
from thinwire.network import Handle, MemoryTransport, Transport, TransportError
from thinwire.network.tls.group import make_transport
from thinwire.utils import devices
from thinwire.utils.compatibility import Internal, internal
from thinwire.utils.errors import FrameError, LinkError

_HEADER = struct.Struct("<BBHIII")  # version, kind, dtype, position, microseconds, checksum
_VERSION = 1
_OPENING = struct.Struct("<II")  # positions of the prompt, width of a hidden state
_DTYPES = torch.float32, torch.float64, torch.float16, torch.bfloat16
_ROWS = struct.Struct("<I")  # follows in an opening of several texts
_SAMPLING = struct.Struct("<ddQ")  # temperature, top_p, seed
_LONGEST, _WIDEST, _MOST_ROWS = 1 << 24, 1 << 20, 1 << 12
_CHANNEL = 0
_TINY = torch.finfo(torch.float32).tiny


class _Kind(enum.IntEnum):
    OPENING, VALUES, TOKEN, END, CLOSE, TEXT, VARIANT, SAMPLING, IMAGES = range(9)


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


class Token(NamedTuple):
    """A token, the seconds from the one before it, and how many of them ranks were computing."""

    id: int
    seconds: float
    busy_seconds: float

    @property
    def link_seconds(self) -> float:
        """The round trip: through all links, and back."""
        return max(0.0, self.seconds - self.busy_seconds)


class _Message(NamedTuple):
    kind: _Kind
    dtype: int
    position: int
    busy_us: int
    payload: memoryview | bytes


class TextGenerator:
    """Generate text token by token with a model whose stages are on several ranks.

    Each rank holds one stage, in order, and creates a generator for it. The rank of the first stage
    calls ``tokens``, and all other ranks call ``serve``. Under ``torch.autocast``, keys and values
    are cached in its dtype, and linear layers are cast once for each text.

    Args:
        stage: This rank's stage of a causal language model, from ``split`` or ``load``.
        transport: A transport whose addresses are the stage indices. By default, one is created
            over all ranks, which is a collective operation.
        code: The spec of the codec for the hidden states. It must be the same on all ranks.
        temperature: The sampling temperature. With 0, the most likely token is chosen.
        top_p: The threshold for nucleus sampling, in (0, 1]. Only the most likely tokens whose
            probabilities add up to ``top_p`` are sampled.
        seed: The seed for sampling, which takes place on the rank of the last stage.
        deadline: The timeout for a message, in seconds.
        processor_for: A function that creates a logits processor, such as a repetition penalty,
            from a prompt of shape ``[1, positions]`` and the maximum number of new tokens. The
            processor maps the tokens so far, ``[1, positions]``, and the logits,
            ``[1, vocabulary]``, to new logits. Pass it on all ranks or on none.

    Raises:
        ValueError: ``temperature`` is negative, or ``top_p`` is out of range.
        SpecError: ``code`` does not name a codec.

    Example::

        # On every rank, after torch.distributed.init_process_group:
        stage = tw.load("HuggingFaceTB/SmolLM2-135M", rank, world_size)
        generator = tw.TextGenerator(stage.eval())
        if rank == 0:
            ids = [token.id for token in generator.tokens(prompt, 100)]
        else:
            generator.serve()
        generator.close()
    """

    def __init__(
        self,
        stage: TextStage,
        transport: Transport | None = None,
        code: str = "int4",
        *,
        temperature: float = 0.0,
        top_p: float = 1.0,
        seed: int = 0,
        deadline: float = 60.0,
        processor_for: Callable[[Tensor, int], LogitsProcessor] | None = None,
    ) -> None:
        if temperature < 0 or not 0 < top_p <= 1:
            raise ValueError(
                f"temperature {temperature} and top_p {top_p}: temperature must be at least 0, "
                "and top_p must be in (0, 1]"
            )
        self._stage, self._deadline = stage, deadline
        self._codec: Codec | CodecBesideIds = codec(code)
        if vocab_size := getattr(stage, "sent_vocab_size", 0):  # Token ids must arrive exactly.
            self._codec = CodecBesideIds(codec(code), vocab_size)
        self._temperature, self._top_p = temperature, top_p
        self._random = torch.Generator().manual_seed(seed)
        self._last = stage.num_stages - 1
        tensors = [*stage.parameters(), *stage.buffers()] if isinstance(stage, nn.Module) else []
        self._device = tensors[0].device if tensors else torch.device("cpu")
        self._casts = HeldCasts(stage, self._device)
        self._own = transport is None
        if transport is None:
            transport = make_transport() if self._last else MemoryTransport()
        self._transport = transport
        self._cache: Any = None
        self._images: StageImages | None = getattr(stage, "images", None)
        #: The stage's further argument, if the prompts may have images.
        self._options: dict[str, Tensor] = {}
        self._processor_for = processor_for
        self._processor: LogitsProcessor | None = None
        self._text: list[int] = []  # on the last rank, if it processes logits
        self._lengths = 0, 0  # of the prompt, and of the answer at most
        self._dtype, self._rows, self._width, self._position = 0, 1, 0, 0
        self._busy_us = 0
        #: In a conversation, the inputs whose keys and values are in the cache; otherwise None.
        self._history: list[Tensor] | None = None
        self._is_stale = False  # whether the history has to be computed again
        #: The positions of the last prompt that were in the caches already.
        self.cached_positions: Internal[int] = 0
        #: Gives this rank's stage the weights of a variant of the model.
        self._take_variant: Callable[[int], None] = lambda variant: None
        #: Bytes that this rank has sent, headers and the transport's own included.
        self.sent_bytes = 0

    @internal
    def keep_caches(self, take_variant: Callable[[int], None]) -> None:
        """Keep the caches from one text to the next. Call it on all ranks, before the first."""
        self._history = []
        self._take_variant = take_variant

    @internal
    def switch_weights(self, variant: int) -> None:
        """Let this stage and those behind it take other weights, between two texts."""
        if self._stage.stage_index < self._last:
            self._send(self._stage.stage_index + 1, _Kind.VARIANT, position=variant)
        self._take_variant(variant)
        self._history = []

    @internal
    def set_sampling(self, temperature: float, top_p: float, seed: int) -> None:
        """Let the last stage sample by these values, between two texts."""
        self._send_on(_Kind.SAMPLING, _SAMPLING.pack(temperature, top_p, seed))
        self._temperature = temperature
        self._top_p = top_p
        self._random.manual_seed(seed)

    # The first stage's rank.

    def tokens(
        self, prompt: Tensor, most: int, end: int | Collection[int] | None = None
    ) -> Generator[Token, None, None]:
        """Generate the tokens that follow ``prompt``. Call it on the rank of the first stage.

        Args:
            prompt: The token ids of the prompt, int64 of shape ``[positions]``.
            most: The maximum number of new tokens.
            end: One or several token ids that end the text. The end token is yielded too.

        Yields:
            A ``Token`` for each new token, with its ``id``, the ``seconds`` since the previous
            token, and the ``busy_seconds`` that the ranks spent computing.

        Raises:
            ValueError: ``prompt`` is empty or not one-dimensional.
            LinkError: A message timed out, or a rank is gone.
            FrameError: A message is corrupt.
        """
        if prompt.dim() != 1 or not len(prompt):
            raise ValueError(f"a prompt has the shape [positions], not {tuple(prompt.shape)}")
        ends = {end} if end is None or isinstance(end, int) else {*end}
        at = time.perf_counter()
        with contextlib.closing(self._iter_steps(prompt[None], most)) as steps:
            for (token,), busy in steps:
                now = time.perf_counter()
                yield Token(token, now - at, busy / 1e6)
                if token in ends:
                    return
                at = now

    def answers(self, prompts: Tensor, most: int, ends: Collection[int]) -> list[list[int]]:
        """Generate for a batch of prompts of equal length. Call it on the rank of the first stage.

        Args:
            prompts: The token ids, int64 of shape ``[rows, positions]``, with up to 4,096 rows.
            most: The maximum number of new tokens.
            ends: The token ids that end a text.

        Returns:
            The new tokens of each row, up to and including its end token.

        Raises:
            ValueError: ``prompts`` has another shape, or several rows with ``processor_for``.
            LinkError: A message timed out, or a rank is gone.
            FrameError: A message is corrupt.
        """
        most_rows = _MOST_ROWS if self._processor_for is None else 1
        if prompts.dim() != 2 or not prompts.numel() or len(prompts) > most_rows:
            raise ValueError(
                f"prompts have the shape [up to {most_rows}, positions], not {tuple(prompts.shape)}"
            )
        answers: list[list[int]] = [[] for _ in prompts]
        unfinished = set(range(len(prompts)))
        with contextlib.closing(self._iter_steps(prompts, most)) as steps:
            for tokens, _ in steps:
                for row in unfinished:
                    answers[row].append(tokens[row])
                unfinished = {row for row in unfinished if tokens[row] not in ends}
                if not unfinished:
                    break
        return answers

    def _iter_steps(self, texts: Tensor, most: int) -> Generator[tuple[list[int], int], None, None]:
        """Yield the next token of each row, and the microseconds that ranks were computing."""
        self._free_sent_messages()
        switches = _find_rope_switches(self._stage)
        self._rows, self._lengths, self._position = len(texts), (texts.shape[1], most), 0
        texts = texts.cpu()
        if self._images is not None:
            self._options = {"image_ids": texts}
            texts = self._images.table.to_plain(texts)
            if self._history:  # Equal placeholders may be of other images.
                self._history = []
        self.cached_positions = self._count_cached(texts, switches)
        try:
            for _ in range(most):
                if self._position in switches:  # the cached keys have the earlier factors
                    self._end_text()
                    self.cached_positions = 0
                self._text = texts[0].tolist() if self._processor_for is not None else []
                tokens, busy = self._run_step(texts)
                texts = torch.cat([texts, torch.tensor(tokens)[:, None]], 1)
                yield tokens, busy
        finally:  # also if the caller stops early
            self._end_text()

    def _count_cached(self, texts: Tensor, switches: Collection[int]) -> int:
        """Return how many positions at the beginning of a prompt are in the caches."""
        if not self._history or len(texts) > 1:
            return 0
        cached = torch.cat(self._history, 1)[0]
        prompt = texts[0]
        if any((len(cached) > length) != (len(prompt) > length) for length in switches):
            return 0
        count = min(len(cached), len(prompt) - 1)  # The last position gives the next token.
        return int((cached[:count] == prompt[:count]).cumprod(0).sum())

    def _end_text(self) -> None:
        if self._position:
            self._send_on(_Kind.END)
        self._position = 0

    def _run_step(self, texts: Tensor) -> tuple[list[int], int]:
        begins, self._busy_us = self._position == 0, 0
        if begins:
            self._begin()
        inputs = texts[:, self._position :]
        if not self._last:
            return self._sample_rows(self._run(inputs)), self._busy_us
        others = struct.Struct(f"<{self._rows - 1}I")
        answer = self._transport.post_receive(self._last, _CHANNEL, _HEADER.size + others.size)
        hidden = self._run(inputs)
        if begins:
            self._open(hidden)
        self._send_hidden(hidden)
        reply = self._receive(answer, self._last)
        if len(reply.payload) != others.size:
            raise FrameError(f"stage {self._last} has not sent a token for each of the texts")
        return [reply.position, *others.unpack(reply.payload)], reply.busy_us

    def _open(self, hidden: Tensor) -> None:
        self._dtype, self._width = _DTYPES.index(hidden.dtype), hidden.shape[-1]
        rows = _ROWS.pack(self._rows) if self._rows > 1 else b""
        # The header has the position behind the prompt, which includes those that are kept.
        self._send_on(_Kind.OPENING, _OPENING.pack(hidden.shape[1], self._width) + rows)
        if self._processor_for is not None:
            numbers = [*self._lengths, *self._text]
            self._send_on(_Kind.TEXT, struct.pack(f"<{len(numbers)}I", *numbers))
        self._send_image_ids()

    # The others.

    def serve(self) -> None:
        """Run this stage for the first rank's texts, until that rank calls ``close``.

        Call it on every rank but the first.

        Raises:
            LinkError: A message timed out, or a rank is gone.
            FrameError: A message is corrupt.
        """
        before = self._stage.stage_index - 1
        while True:
            size = _HEADER.size + max(_OPENING.size + _ROWS.size, _SAMPLING.size)
            handle = self._transport.post_receive(before, _CHANNEL, size)
            message = self._receive(handle, before, patient=True)
            if message.kind is _Kind.CLOSE:
                self._send_on(_Kind.CLOSE)
                return
            if message.kind is _Kind.OPENING:
                self._free_sent_messages()
                self._follow(message, before)
            elif message.kind is _Kind.VARIANT:
                self.switch_weights(message.position)
            elif message.kind is _Kind.SAMPLING:
                self.set_sampling(*_parse_sampling(message.payload, before))

    def _follow(self, opening: _Message, before: int) -> None:
        """Serve one batch of texts, from its opening to its end."""
        if len(opening.payload) not in (_OPENING.size, _OPENING.size + _ROWS.size):
            raise FrameError(f"stage {before} has sent an opening of {len(opening.payload)} bytes")
        positions, width = _OPENING.unpack_from(opening.payload)
        rows = int.from_bytes(opening.payload[_OPENING.size :], "little") or 1
        if not 0 < rows * positions <= _LONGEST or not 0 < width <= _WIDEST or rows > _MOST_ROWS:
            raise FrameError(
                f"stage {before} announces {rows * positions} positions of {width} values"
            )
        self._dtype, self._rows, self._width = opening.dtype, rows, width
        cached = max(0, opening.position - positions)
        self.cached_positions = cached
        if cached > sum(x.shape[1] for x in self._history or ()):
            raise FrameError(f"stage {before} continues {cached} positions that it never sent")
        self._position = cached + positions
        text = None if self._processor_for is None else self._receive_text(before, self._position)
        self._receive_image_ids(before)
        handle = self._expect(before, positions)
        self._send_on(_Kind.OPENING, bytes(opening.payload))
        if text is not None:
            self._send_on(_Kind.TEXT, text)
        self._send_image_ids()
        self._begin()
        while True:
            message = self._receive(handle, before, patient=self._position > 0)
            if message.kind is _Kind.END:
                self._send_on(_Kind.END)
                return
            payload = torch.frombuffer(bytearray(message.payload), dtype=torch.uint8)
            handle = self._expect(before, 1)
            self._busy_us, start = message.busy_us, time.perf_counter()
            shape = (rows, positions, width)
            hidden = self._codec.decode(payload, shape, _DTYPES[self._dtype])
            self._busy_us += round(1e6 * (time.perf_counter() - start))
            hidden = self._run(hidden)
            if self._stage.stage_index < self._last:
                self._send_hidden(hidden)
            else:
                first, *others = self._sample_rows(hidden)
                self._text.append(first)
                self._send(0, _Kind.TOKEN, struct.pack(f"<{rows - 1}I", *others), first)
            positions = 1

    def _receive_text(self, before: int, positions: int) -> bytes:
        """Receive the tokens that the logits processor needs, and return the payload."""
        layout = struct.Struct(f"<{2 + positions}I")
        handle = self._transport.post_receive(before, _CHANNEL, _HEADER.size + layout.size)
        message = self._receive(handle, before)
        if message.kind is not _Kind.TEXT or len(message.payload) != layout.size:
            raise FrameError(f"stage {before} has not sent the {positions} tokens of its text")
        prompt, most, *self._text = layout.unpack(message.payload)
        if not 0 < prompt <= positions or not most:
            raise FrameError(f"stage {before} announces {most} tokens after a prompt of {prompt}")
        self._lengths = prompt, most
        return bytes(message.payload)

    def _receive_image_ids(self, before: int) -> None:
        """Receive the prompts, from which a stage with images derives positions and masks."""
        if self._images is None:
            return
        size = _HEADER.size + 4 * self._rows * self._position
        message = self._receive(self._transport.post_receive(before, _CHANNEL, size), before)
        positions, rest = divmod(len(message.payload), 4 * self._rows)
        if message.kind is not _Kind.IMAGES or rest or not positions:
            raise FrameError(f"stage {before} has not sent the tokens of its prompts")
        ids = torch.tensor(struct.unpack(f"<{self._rows * positions}I", message.payload))
        if ids.max() >= self._images.table.starts[-1]:
            raise FrameError(f"stage {before} has sent the token of an unknown image")
        self._options = {"image_ids": ids.view(self._rows, positions)}

    def _expect(self, before: int, positions: int) -> Handle:
        shape = (self._rows, positions, self._width)
        most = self._codec.max_nbytes(shape, _DTYPES[self._dtype])
        return self._transport.post_receive(before, _CHANNEL, _HEADER.size + most)

    # Both.

    def _send_image_ids(self) -> None:
        if self._images is not None:
            self._send_on(_Kind.IMAGES, self._options["image_ids"].numpy().astype("<u4").tobytes())

    def _free_sent_messages(self) -> None:
        """Flush the messages of the last text, whose buffers a transport may keep until then."""
        try:
            self._transport.flush(self._deadline)
        except TransportError as error:
            raise LinkError(f"stage {self._stage.stage_index}: {error}") from error

    def _begin(self) -> None:
        """Prepare for a text whose first positions, beyond those that are kept, follow."""
        self._position = self.cached_positions
        self._casts.clear()  # The weights may have changed since the last text.
        if self._history and self.cached_positions:
            inputs = torch.cat(self._history, 1)
            self._history = [inputs[:, : self.cached_positions]]
            self._is_stale = not _crop_cache(self._cache, inputs.shape[1] - self.cached_positions)
        elif self._history:
            self._history = []
        if self._is_stale or not self.cached_positions:
            self._cache = self._stage.new_cache()
        if self._processor_for is not None and self._stage.stage_index == self._last:
            prompt, most = self._lengths
            self._processor = self._processor_for(torch.tensor([self._text[:prompt]]), most)

    def _run(self, inputs: Tensor) -> Tensor:
        start = time.perf_counter()
        count = inputs.shape[1]
        if self._history is not None:
            self._history.append(inputs)
            if self._is_stale:  # This costs time, but no traffic.
                inputs = torch.cat(self._history, 1)
                self._is_stale = False
        output = self._compute(inputs, count)
        leave_float16 = getattr(self._stage, "leave_float16", None)
        # The stage before has sent finite values, so each one recovers without the others.
        if self._history and leave_float16 and not output.isfinite().all() and leave_float16():
            self._casts.clear()
            self._cache = self._stage.new_cache()
            output = self._compute(torch.cat(self._history, 1), count)
        self._position += count
        self._busy_us += round(1e6 * (time.perf_counter() - start))
        return output

    @torch.no_grad()
    def _compute(self, inputs: Tensor, count: int) -> Tensor:
        """Return the stage's last ``count`` outputs, or its last logits, on the host."""
        is_last = self._stage.stage_index == self._last
        last_logits = _keep_last_logits(self._stage) if is_last else contextlib.nullcontext()
        # A prompt needs the memory for its activations.
        held_casts = self._casts.use() if inputs.shape[1] == 1 else contextlib.nullcontext()
        with last_logits, held_casts:
            inputs = devices.upload(inputs, self._device)
            output = self._stage(inputs, cache=self._cache, **self._options)
        wanted = 1 if is_last else count
        return output[:, -wanted:].cpu()  # This is the only wait for the device.

    def _sample_rows(self, logits: Tensor) -> list[int]:
        return [self._sample_token(row) for row in logits[:, -1].float()]

    def _sample_token(self, last: Tensor) -> int:
        if self._processor is not None:
            if max(self._text) >= len(last):
                raise FrameError(f"the text has token {max(self._text)} of only {len(last)}")
            last = self._processor(torch.tensor([self._text]), last[None])[0]
        if self._temperature == 0:
            return int(last.argmax())
        # In float32, a tiny temperature or top_p would be 0, and leave no token.
        likely = (last - last.max()) / max(self._temperature, _TINY)  # The largest is 0.
        chances, order = likely.softmax(-1).sort(descending=True)
        chances[chances.cumsum(-1) - chances >= max(self._top_p, _TINY)] = 0
        return int(order[torch.multinomial(chances, 1, generator=self._random)])

    def _send_hidden(self, hidden: Tensor) -> None:
        start = time.perf_counter()
        payload = self._codec.encode(hidden).numpy().tobytes()
        self._busy_us += round(1e6 * (time.perf_counter() - start))
        self._send_on(_Kind.VALUES, payload)

    def _send_on(self, kind: _Kind, payload: bytes = b"") -> None:
        """Send a message to the next stage, if there is one."""
        if self._stage.stage_index < self._last:
            self._send(self._stage.stage_index + 1, kind, payload, self._position)

    def _send(self, target: int, kind: _Kind, payload: bytes = b"", position: int = 0) -> None:
        busy = min(self._busy_us, 0xFFFFFFFF)
        head = _HEADER.pack(_VERSION, kind, self._dtype, position, busy, 0)
        check = xxhash.xxh32_intdigest(head + payload)
        head = _HEADER.pack(_VERSION, kind, self._dtype, position, busy, check)
        try:
            self._transport.send(target, _CHANNEL, [head, payload])
        except TransportError as error:
            raise LinkError(f"stage {self._stage.stage_index}: {error}") from error
        self.sent_bytes += len(head) + len(payload) + self._transport.overhead_bytes

    def _receive(self, handle: Handle, source: int, patient: bool = False) -> _Message:
        """Wait for a message; with ``patient`` there is no timeout, since the caller may pause."""
        seconds = 1e6 if patient else self._deadline
        try:
            data = bytes(self._transport.wait(handle, seconds))
        except TransportError as error:
            index = self._stage.stage_index
            raise LinkError(f"stage {index}: no token from stage {source}: {error}") from error
        self._transport.release(handle)
        return _parse_message(data, source)

    def close(self) -> None:
        """Flush pending messages, and close the transport if this generator created it.

        On the first rank, this also makes ``serve`` return on all other ranks.
        """
        if self._stage.stage_index == 0:
            self._send_on(_Kind.CLOSE)
        self._transport.flush(self._deadline)
        if self._own:
            self._transport.close()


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


def _crop_cache(cache: Any, count: int) -> bool:
    """Remove the last ``count`` positions from a cache, and return whether a prompt can follow.

    Sliding windows and recurrent states have forgotten what they would need for it.
    """
    if isinstance(cache, StageCache):
        return cache.rewind(count)
    layers = {type(layer).__name__ for layer in getattr(cache, "layers", ())}
    if not count:
        return bool(layers) and layers <= {"DynamicLayer", "DynamicSlidingWindowLayer"}
    if layers != {"DynamicLayer"}:
        return False
    cache.crop(-count)
    return True


def _find_rope_switches(stage: TextStage) -> set[int]:
    """Return the lengths beyond which a model with long RoPE takes its long factors."""
    config = getattr(stage, "config", None)
    rope = getattr(getattr(config, "text_config", config), "rope_parameters", None) or {}
    return {
        found["original_max_position_embeddings"]
        for found in (rope, *rope.values())  # some have parameters for each type of layer
        if isinstance(found, dict) and found.get("rope_type") == "longrope"
    }


def _parse_sampling(payload: memoryview | bytes, source: int) -> tuple[float, float, int]:
    if len(payload) == _SAMPLING.size:
        temperature, top_p, seed = _SAMPLING.unpack(payload)
        if temperature >= 0 and 0 < top_p <= 1:
            return temperature, top_p, seed
    raise FrameError(f"stage {source} has sent no valid temperature and top_p")


def _parse_message(data: bytes, source: int) -> _Message:
    """Return a message that is intact; raises FrameError."""
    if len(data) < _HEADER.size:
        raise FrameError(f"stage {source} has sent {len(data)} bytes, less than a header")
    version, kind, dtype, position, busy, check = _HEADER.unpack_from(data)
    payload = data[_HEADER.size :]
    head = _HEADER.pack(version, kind, dtype, position, busy, 0)
    if version != _VERSION or kind >= len(_Kind) or dtype >= len(_DTYPES):
        raise FrameError(f"stage {source} speaks another version: {version}, kind {kind}")
    if check != xxhash.xxh32_intdigest(head + payload):
        raise FrameError(f"the message from stage {source} is damaged")
    return _Message(_Kind(kind), dtype, position, busy, payload)

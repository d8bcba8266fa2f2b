"""Generates text token by token, with the stages of a model on several ranks.

The first stage leads. Each pass takes a round trip: its hidden states go from stage to stage
through a stateless codec, and the last stage replies with the sampled tokens. A prompt passes in
pieces, of which several are on their way at once, so that links and stages work at the same time.

In a conversation, a prompt begins as an earlier text did. Only its other positions are sent.
"""

from __future__ import annotations

import collections
import dataclasses
import time
from collections.abc import Callable, Collection, Generator, Iterable, Sequence
from typing import NamedTuple, TypeVar

import torch
from torch import Tensor

from thinwire.codecs import codec
from thinwire.models.carried_ids import CodecBesideIds
from thinwire.models.generate import pieces
from thinwire.models.generate.capacity import SAMPLE_POSITIONS
from thinwire.models.generate.messages import (
    MAX_ROWS,
    AnyCodec,
    Capacity,
    Close,
    Failure,
    Group,
    Message,
    Opening,
    Order,
    Piece,
    Prompts,
    Sampling,
    Selection,
    Tokens,
    Variant,
)
from thinwire.models.generate.ring import Ring
from thinwire.models.generate.sampling import Constraint
from thinwire.models.generate.texts import OPENING_TOKENS
from thinwire.models.generate.worker import LogitsProcessor, TextStage, Worker
from thinwire.network import MemoryTransport, Transport
from thinwire.network.tls.group import make_transport
from thinwire.utils.devices import refuse_graph_capture
from thinwire.utils.errors import FrameError
from thinwire.utils.internal import Internal, internal

_Reply = TypeVar("_Reply", Opening, Tokens, Capacity)
_MAX_COUNT = 1 << 30  # of tokens, which a message can carry
#: Gets the positions of a prompt that have been sent, and returns whether to send more.
Progress = Callable[[int], bool]


class Token(NamedTuple):
    """A token, the seconds from the one before it, and how many of them ranks were computing."""

    id: int
    seconds: float
    busy_seconds: float

    @property
    def link_seconds(self) -> float:
        """The round trip: through all links, and back."""
        return max(0.0, self.seconds - self.busy_seconds)


class StageMemoryError(torch.OutOfMemoryError):
    """A stage has run out of memory. All stages have dropped their texts, and can begin another."""


class TextGenerator:
    """Generate text token by token with a model whose stages are on several ranks.

    Each rank holds one stage, in order, and creates a generator for it. The rank of the first stage
    calls ``tokens``, and all other ranks call ``serve``. Under ``torch.autocast``, keys and values
    are cached in its dtype, and linear layers are cast once for each text. A prompt passes the
    stages in pieces of 512 tokens if their caches are those of transformers, or None.

    Args:
        stage: This rank's stage of a causal language model, from ``split`` or ``load``.
        transport: A transport whose addresses are the stage indices. By default, one is created
            over all ranks, which is a collective operation.
        code: The spec of the codec for the hidden states. It must be the same on all ranks. The
            default is lossless; ``"int8"`` halves the bytes of a prompt, and changes a few tokens.
        temperature: The sampling temperature. With 0, the most likely token is chosen.
        top_p: The threshold for nucleus sampling, in (0, 1]. Only the most likely tokens whose
            probabilities add up to ``top_p`` are sampled.
        seed: The seed for sampling, which takes place on the rank of the last stage.
        deadline: The timeout for one pass through all stages, in seconds.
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
        code: str = "raw",
        *,
        temperature: float = 0.0,
        top_p: float = 1.0,
        seed: int = 0,
        deadline: float = 60.0,
        processor_for: Callable[[Tensor, int], LogitsProcessor] | None = None,
    ) -> None:
        self._stage = stage
        self._worker = Worker(stage, Sampling(temperature, top_p, seed), processor_for)
        self._has_processor = processor_for is not None
        self._images = getattr(stage, "images", None)
        states_codec: AnyCodec = codec(code)
        if vocab_size := getattr(stage, "sent_vocab_size", 0):  # Token ids must arrive exactly.
            states_codec = CodecBesideIds(codec(code), vocab_size)
        self._is_last = stage.stage_index == stage.num_stages - 1
        self._owns_transport = transport is None
        if transport is None:
            transport = make_transport() if stage.num_stages > 1 else MemoryTransport()
        self._transport = transport
        self._ring = Ring(transport, stage.stage_index, stage.num_stages, states_codec, deadline)
        self._switches = pieces.find_rope_switches(stage)
        #: The current text's opening, as it has returned from the last stage.
        self._opening = Opening(rows=0, length=0)
        self._position = 0  # up to which the current text has been sent
        self._marks: set[int] = set()  # the positions at which the stages save their states
        self._own_replies = collections.deque[Message]()  # of a stage that is the only one

    @property
    def sent_bytes(self) -> int:
        """The bytes that this rank has sent, headers and the transport's own included."""
        return self._ring.sent_bytes

    @sent_bytes.setter
    def sent_bytes(self, count: int) -> None:
        self._ring.sent_bytes = count

    @property
    @internal
    def cached_positions(self) -> int:
        """The positions of the last prompt that no stage has computed again."""
        return self._opening.cached

    @internal
    def keep_caches(self, take_variant: Callable[[int], None]) -> None:
        """Keep the caches from one text to the next. Call it on all ranks, before the first."""
        self._worker.texts.are_kept = True
        self._worker.take_variant = take_variant

    @internal
    def follow_grammars(self, make_constraint: Callable[[str], Constraint]) -> None:
        """Let ``Sampling.grammar`` constrain a text. Call it on the last stage's rank."""
        self._worker.make_constraint = make_constraint

    # The following methods are for the rank of the first stage.

    @internal
    def switch_weights(self, variant: int) -> None:
        """Let all stages take other weights, between two texts."""
        self._pass_on(Variant(variant))

    @internal
    def set_sampling(self, sampling: Sampling) -> None:
        """Let the last stage sample by these values, between two texts."""
        self._pass_on(sampling)

    @internal
    def announce_prompts(self, prompts: Iterable[Sequence[int]], max_tokens: int) -> None:
        """Give the logits processor, if there is one, the whole prompts of the next texts."""
        if not self._has_processor:
            return
        ids = []
        for prompt in prompts:
            if self._images is not None:
                prompt = self._images.table.to_plain(torch.tensor(prompt)).tolist()
            ids += [len(prompt), *prompt]
        self._pass_on(Prompts(min(max_tokens, _MAX_COUNT), ids))

    @internal
    def agree_on_context(self, most: int) -> int:
        """Return how many tokens of a text the free memory of all stages holds, up to ``most``."""
        return self._ask_capacity(min(most, _MAX_COUNT), joins=False).context

    @internal
    def agree_on_batches(self, joins: bool) -> Capacity:
        """Return how large a batch may be, and if that is asked, whether ``join_texts`` works."""
        # Long RoPE would encode all rows by the position of the longest.
        return self._ask_capacity(0, joins and not self._switches)

    def tokens(
        self,
        prompt: Tensor,
        most: int,
        end: int | Collection[int] | None = None,
        *,
        progress: Internal[Progress | None] = None,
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
            RuntimeError: Another text has been begun since the last token.
            torch.OutOfMemoryError: A stage ran out of memory. The generator can still be used.
            LinkError: A message timed out, or a rank is gone.
            FrameError: A message is corrupt.
        """
        refuse_graph_capture()
        if prompt.dim() != 1 or not len(prompt):
            raise ValueError(f"a prompt has the shape [positions], not {tuple(prompt.shape)}")
        ends = {end} if isinstance(end, int) else {*(end or ())}
        texts = prompt[None].cpu()
        began = time.perf_counter()
        if most > 0:
            self.announce_prompts(texts.tolist(), most)
            self.open_texts(texts, ends)
        for _ in range(most):
            reply = self.predict_tokens(texts, progress)
            if not reply.ids:  # The caller has stopped the prompt.
                return
            now = time.perf_counter()
            opening = self._opening
            yield Token(reply.ids[0], now - began, reply.busy_us / 1e6)
            if reply.ids[0] in ends:
                return
            if opening is not self._opening:
                raise RuntimeError("a text can't be continued once the generator has begun another")
            began = now
            texts = torch.cat([texts, torch.tensor([reply.ids])], 1)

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
            torch.OutOfMemoryError: A stage ran out of memory. The generator can still be used.
            LinkError: A message timed out, or a rank is gone.
            FrameError: A message is corrupt.
        """
        refuse_graph_capture()
        most_rows = 1 if self._has_processor else MAX_ROWS
        if prompts.dim() != 2 or not prompts.numel() or len(prompts) > most_rows:
            raise ValueError(
                f"prompts have the shape [up to {most_rows}, positions], not {tuple(prompts.shape)}"
            )
        answers: list[list[int]] = [[] for _ in prompts]
        unfinished = set(range(len(prompts)))
        texts = prompts.cpu()
        self.announce_prompts(texts.tolist(), max(1, most))
        self.open_texts(texts)
        for _ in range(most):
            tokens = self.predict_tokens(texts).ids
            for row in unfinished:
                answers[row].append(tokens[row])
            unfinished = {row for row in unfinished if tokens[row] not in ends}
            if not unfinished:
                break
            texts = torch.cat([texts, torch.tensor(tokens)[:, None]], 1)
        return answers

    @internal
    def open_texts(self, texts: Tensor, ends: Collection[int] = ()) -> None:
        """Begin ``texts`` [rows, positions]. ``ends`` are the tokens that end a message."""
        self._collect_replies()  # An error may have left some.
        self._ring.flush()
        rows, length = texts.shape
        source, shared = self._choose_source(texts)
        opening = Opening(
            rows,
            length,
            source,
            shared,
            cached=shared,
            message_end=pieces.find_message_end(texts[0], ends),
            unbroken=pieces.count_unbroken(self._stage, texts),
            ids=texts.flatten().tolist() if self._images is not None else (),
        )
        self._opening = opening
        self._position = 0
        self._pass_on(opening)
        reply = self._receive(Opening)
        self._position = min(reply.cached, shared)
        self._opening = dataclasses.replace(
            opening, cached=self._position, takes_pieces=reply.takes_pieces
        )
        self._marks = set()
        if reply.needs_marks and rows == 1:
            self._marks.add(opening.message_end)
            if shared - self._position >= pieces.PIECE_TOKENS:  # Further prompts may branch there.
                self._marks.add(shared)

    @internal
    def join_texts(self, groups: Sequence[Tensor]) -> None:
        """Compute groups of texts [rows, positions], the shortest first, and open them as a batch.

        The tokens with which all begin are computed once. In the batch, the texts are padded on the
        left, and each pass may add only one position.
        """
        beginnings = torch.cat([group[:, : groups[0].shape[1]] for group in groups])
        shared = int((beginnings == beginnings[0]).all(0).cumprod(0).sum())
        self.open_texts(groups[0][:1, : max(1, shared)])
        self._send_pieces(groups[0][:1, :shared], wants_tokens=False)
        for group in groups:
            self._pass_on(Group(*group.shape))
            self._opening = dataclasses.replace(self._opening, rows=len(group))
            self._position = shared
            self._send_pieces(group, wants_tokens=False)
        self.keep_rows(range(sum(map(len, groups))))

    @internal
    def keep_rows(self, rows: Sequence[int]) -> None:
        """Let only these rows of the joined texts go on, in this order."""
        self._pass_on(Selection(rows))
        self._opening = dataclasses.replace(self._opening, rows=len(rows))

    @internal
    def predict_tokens(self, texts: Tensor, progress: Progress | None = None) -> Tokens:
        """Pass the positions that the open ``texts`` have gained, and return the next tokens.

        ``progress`` is called between two passes. If it stops them, there are no tokens.
        """
        rows, length = texts.shape
        opening = self._opening
        if any(opening.length <= switch < length for switch in self._switches):
            # The cached keys have the earlier factors of RoPE.
            self.open_texts(texts)
        busy_us = self._send_pieces(texts, wants_tokens=True, progress=progress)
        replies = self._collect_replies()
        if self._position < length:  # The caller has stopped the prompt.
            return Tokens(busy_us)
        if len(replies[-1].ids) != rows:
            raise FrameError("the last stage has not sent a token for each of the texts")
        return Tokens(busy_us + sum(reply.busy_us for reply in replies), replies[-1].ids)

    def _send_pieces(
        self, texts: Tensor, wants_tokens: bool, progress: Progress | None = None
    ) -> int:
        """Send the new positions of ``texts``; returns the ``busy_us`` of the replies so far."""
        length = texts.shape[1]
        # Each stage and each link between two of them can work on a piece.
        max_underway = 2 * self._stage.num_stages - 1
        busy_us = 0
        for stop in self._list_stops(length) if self._position < length else ():
            is_final = wants_tokens and stop == length
            self._pass_on(self._cut_piece(texts, stop, is_final))
            self._position = stop
            if not is_final and self._count_underway() >= max_underway:
                busy_us += self._receive(Tokens).busy_us
            if not is_final and progress is not None and not progress(stop):
                break
        return busy_us

    def _choose_source(self, texts: Tensor) -> tuple[int, int]:
        """Return the number of the stored text to continue, and the positions that it shares."""
        if len(texts) > 1 or self._images is not None:  # Equal placeholders may be other images.
            return 0, 0
        counts = []
        stored = self._worker.texts
        for text in stored.list_sources():
            has_other_rope = any((text.length > x) != (texts.shape[1] > x) for x in self._switches)
            is_comparable = text.variant == stored.variant and not has_other_rope
            counts.append(text.count_shared(texts[0]) if is_comparable else 0)
        # A few more tokens are not worth the upload of a displaced text.
        source = counts.index(max(counts)) if max(counts) > counts[0] + OPENING_TOKENS else 0
        return source, counts[source]

    def _list_stops(self, length: int) -> Sequence[int]:
        """Return the ends of the passes that bring the open texts to ``length``."""
        opening = self._opening
        if opening.takes_pieces:
            return pieces.list_stops(
                self._position, length, opening.rows, opening.unbroken, self._marks
            )
        return range(max(self._position + 1, opening.length), length + 1)

    def _cut_piece(self, texts: Tensor, stop: int, wants_tokens: bool) -> Piece:
        inputs = texts[:, max(self._position, self._opening.shared) : stop]
        if self._images is not None:
            inputs = self._images.table.to_plain(inputs)
        return Piece(
            stop,
            wants_tokens=wants_tokens,
            is_marked=stop in self._marks,
            inputs=inputs if inputs.numel() else None,
        )

    def _ask_capacity(self, context: int, joins: bool) -> Capacity:
        sample = torch.zeros(1, SAMPLE_POSITIONS, dtype=torch.int64)
        self._pass_on(Capacity(context, joins=joins, inputs=sample))
        reply = self._receive(Capacity)
        return dataclasses.replace(reply, context=min(reply.context, context))

    def _count_underway(self) -> int:
        return len(self._own_replies) + self._ring.expected

    def _collect_replies(self) -> list[Tokens]:
        return [self._receive(Tokens) for _ in range(self._count_underway())]

    def _receive(self, expected: type[_Reply]) -> _Reply:
        """Return the next reply. After a failure, let all stages drop their texts, and raise."""
        reply = self._take_reply()
        if isinstance(reply, Failure):
            self._pass_on(reply)  # The stages before the failed one do not know yet.
            while self._count_underway():
                self._take_reply()
            tokens = max(self._position, self._opening.length) * self._opening.rows
            raise StageMemoryError(
                f"stage {reply.stage} has run out of memory for a text of {tokens:,} tokens"
            )
        if not isinstance(reply, expected):
            raise FrameError(f"the last stage has replied with a {type(reply).__name__} message")
        return reply

    def _take_reply(self) -> Message:
        return self._own_replies.popleft() if self._is_last else self._ring.receive_reply()

    # The following methods are for all ranks.

    def _pass_on(self, message: Message) -> None:
        """Let this stage handle a message, and send the result to the stage that needs it."""
        result = self._worker.handle(message)
        is_first = self._stage.stage_index == 0
        has_reply = not isinstance(result, Order)
        if not self._is_last:
            self._ring.send(result)
            if is_first and has_reply:
                self._ring.expect()
        elif has_reply and is_first:
            self._own_replies.append(result)
        elif has_reply:
            self._ring.send(result)

    def serve(self) -> None:
        """Run this stage for the first rank's texts, until that rank calls ``close``.

        Call it on every rank but the first.

        Raises:
            LinkError: A message timed out, or a rank is gone.
            FrameError: A message is corrupt.
        """
        refuse_graph_capture()
        for message in self._ring.iter_messages():
            if isinstance(message, Opening):
                self._ring.flush()
            self._pass_on(message)

    def close(self) -> None:
        """Flush pending messages, and close the transport if this generator created it.

        On the first rank, this also makes ``serve`` return on all other ranks.
        """
        if self._stage.stage_index == 0:
            self._pass_on(Close())
        self._ring.flush()
        if self._owns_transport:
            self._transport.close()

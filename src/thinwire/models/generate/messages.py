"""The messages of generation and their bytes, which docs/formats/wire-format.md describes.

The first stage sends each message, and each stage passes it on with its own results. The last stage
returns each ``Opening``, ``Capacity`` and ``Failure`` to the first, and answers a ``Piece`` with
``Tokens``.
"""

from __future__ import annotations

import dataclasses
import enum
import struct
from collections.abc import Sequence

import torch
from torch import Tensor

from thinwire.codecs import Codec
from thinwire.models.carried_ids import CodecBesideIds
from thinwire.utils.errors import FrameError

MAX_ROWS = 1 << 12
MAX_TOP_K = 1 << 30
_MAX_POSITIONS = 1 << 24  # in all rows of a pass
_MAX_WIDTH = 1 << 20
_MAX_UINT32 = (1 << 32) - 1
_DTYPES = torch.float32, torch.float64, torch.float16, torch.bfloat16
_STATES = struct.Struct("<HIIBB")  # rows, positions, width, dtype, dtype on the link
AnyCodec = Codec | CodecBesideIds


@dataclasses.dataclass(frozen=True)
class Opening:
    """Begins a batch of texts.

    Attributes:
        rows: The number of texts.
        length: The positions of the prompt.
        source: The number of the stored text that the prompt continues; 0 is the last one.
        shared: The positions that the prompt has in common with that text.
        cached: How many of these are in the caches of all stages so far.
        message_end: A prompt that shares so many positions with this one is its next turn.
        unbroken: No pass may end before this position.
        takes_pieces: Whether all stages so far can continue a cache by several positions.
        needs_marks: Whether a stage so far has layers that only a saved state can rewind.
        ids: The prompts' tokens, row by row, if images need them.
    """

    rows: int
    length: int
    source: int = 0
    shared: int = 0
    cached: int = 0
    message_end: int = 0
    unbroken: int = 0
    takes_pieces: bool = True
    needs_marks: bool = False
    ids: Sequence[int] = ()


@dataclasses.dataclass(frozen=True)
class Piece:
    """Asks for one pass, which ends at the position ``stop``.

    Attributes:
        stop: The position behind the last one of the pass.
        wants_tokens: Whether the last stage samples the next token of each row.
        is_marked: Whether a later prompt is likely to continue the text at ``stop``.
        busy_us: The microseconds that the stages so far have computed for this pass.
        inputs: The positions [rows, positions, …] that the stage has not got before, if any.
    """

    stop: int
    wants_tokens: bool = False
    is_marked: bool = False
    busy_us: int = 0
    inputs: Tensor | None = None


@dataclasses.dataclass(frozen=True)
class Tokens:
    """The end of a pass, with the next token of each row if it was wanted."""

    busy_us: int
    ids: Sequence[int] = ()


@dataclasses.dataclass(frozen=True)
class Failure:
    """Says that a stage has run out of memory. A stage that gets it drops its texts."""

    stage: int


@dataclasses.dataclass(frozen=True)
class Capacity:
    """Asks how many tokens the free memory holds. Each stage lowers the numbers to its own.

    Attributes:
        context: The tokens of one text.
        batch_positions: The tokens of all rows of a batch.
        joins: Whether all stages so far can join groups of texts.
        inputs: A few positions, with which a stage can try passes.
    """

    context: int
    batch_positions: int = _MAX_UINT32
    joins: bool = False
    inputs: Tensor | None = None


@dataclasses.dataclass(frozen=True)
class Variant:
    """Chooses the weights for the following texts."""

    number: int


@dataclasses.dataclass(frozen=True)
class Sampling:
    """Chooses how the following texts are sampled. The names are those of transformers.

    Attributes:
        top_k: 0 is no limit.
        grammar: Describes a constraint for the next text alone, unless it is empty.
    """

    temperature: float = 0.0
    top_p: float = 1.0
    seed: int = 0
    top_k: int = 0
    min_p: float = 0.0
    grammar: str = ""


@dataclasses.dataclass(frozen=True)
class Prompts:
    """Gives a logits processor the whole prompt of each row of the next texts.

    Attributes:
        max_tokens: The maximum length of an answer.
        ids: For each row, the length of its prompt and then its tokens.
    """

    max_tokens: int
    ids: Sequence[int] = ()


@dataclasses.dataclass(frozen=True)
class Group:
    """Begins ``rows`` texts that continue the opened one, and that pieces bring to ``length``."""

    rows: int
    length: int


@dataclasses.dataclass(frozen=True)
class Selection:
    """Joins the groups to one batch unless they are joined, and keeps the rows ``ids`` of it."""

    ids: Sequence[int] = ()


@dataclasses.dataclass(frozen=True)
class Close:
    """Ends the generation on all stages."""


#: The messages to which the last stage does not reply.
Order = Variant | Sampling | Prompts | Group | Selection | Close
Message = Opening | Piece | Tokens | Failure | Capacity | Order


class Kind(enum.IntEnum):
    """The number of each type of message. ``ROOM`` announces the size of the next one."""

    OPENING, PIECE, TOKENS, FAILURE, CAPACITY, VARIANT, SAMPLING, CLOSE, ROOM, PROMPTS = range(10)
    GROUP, SELECTION = range(10, 12)


#: The type of each kind, and the layout of its fields but ``ids``, ``inputs`` and ``grammar``.
_LAYOUTS: dict[Kind, tuple[type[Message], struct.Struct]] = {
    Kind.OPENING: (Opening, struct.Struct("<HIBIIII??")),
    Kind.PIECE: (Piece, struct.Struct("<I??Q")),
    Kind.TOKENS: (Tokens, struct.Struct("<Q")),
    Kind.FAILURE: (Failure, struct.Struct("<I")),
    Kind.CAPACITY: (Capacity, struct.Struct("<II?")),
    Kind.VARIANT: (Variant, struct.Struct("<I")),
    Kind.SAMPLING: (Sampling, struct.Struct("<ddQId")),
    Kind.PROMPTS: (Prompts, struct.Struct("<I")),
    Kind.GROUP: (Group, struct.Struct("<HI")),
    Kind.SELECTION: (Selection, struct.Struct("")),
    Kind.CLOSE: (Close, struct.Struct("")),
}
_KINDS = {message_type: kind for kind, (message_type, _) in _LAYOUTS.items()}


def encode_message(message: Message, codec: AnyCodec) -> tuple[Kind, bytes]:
    """Return the kind of a message and its payload."""
    kind = _KINDS[type(message)]
    fields = {field.name: getattr(message, field.name) for field in dataclasses.fields(message)}
    ids = fields.pop("ids", ())
    inputs = fields.pop("inputs", None)
    grammar = fields.pop("grammar", "")
    payload = _LAYOUTS[kind][1].pack(*fields.values()) + grammar.encode()
    if inputs is not None:
        return kind, payload + _encode_states(inputs, codec)
    return kind, payload + struct.pack(f"<{len(ids)}I", *ids)


def decode_message(kind: Kind, payload: bytes, codec: AnyCodec) -> Message:
    """Return the message of a payload. Raises FrameError if that has another layout."""
    message_type, layout = _LAYOUTS[kind]
    if len(payload) >= layout.size:
        fields = layout.unpack_from(payload)
        rest = memoryview(payload)[layout.size :]
        if not rest:
            return message_type(*fields)
        if message_type in (Piece, Capacity) and len(rest) > _STATES.size:
            return message_type(*fields, *[_decode_states(rest, codec)])
        if message_type is Sampling:
            return message_type(*fields, *[str(rest, errors="replace")])
        if message_type in (Opening, Tokens, Prompts, Selection) and not len(rest) % 4:
            return message_type(*fields, *[struct.unpack(f"<{len(rest) // 4}I", rest)])
    raise FrameError(f"a message of the kind {kind.name.lower()} can't have {len(payload)} bytes")


def narrow_exactly(x: Tensor) -> Tensor:
    """Return float32 values in 16 bits if that changes none, as when they were computed so."""
    if x.dtype == torch.float32:
        for dtype in (torch.bfloat16, torch.float16):
            narrow = x.to(dtype)
            if torch.equal(narrow.float(), x):
                return narrow
    return x


def _encode_states(x: Tensor, codec: AnyCodec) -> bytes:
    if len(x) > 1 and torch.equal(x, x[:1].expand_as(x)):  # The rows share a system prompt.
        x = x[:1]
    narrow = narrow_exactly(x)
    head = _STATES.pack(*x.shape, _DTYPES.index(x.dtype), _DTYPES.index(narrow.dtype))
    return head + codec.encode(narrow).numpy().tobytes()


def _decode_states(data: memoryview, codec: AnyCodec) -> Tensor:
    rows, positions, width, *dtypes = _STATES.unpack_from(data)
    if not (0 < rows * positions <= _MAX_POSITIONS and 0 < width <= _MAX_WIDTH):
        raise FrameError(f"a message announces {rows * positions} positions of {width} values")
    if max(dtypes) >= len(_DTYPES):
        raise FrameError(f"a message has values of the unknown type {max(dtypes)}")
    dtype, sent_dtype = (_DTYPES[number] for number in dtypes)
    payload = torch.frombuffer(bytearray(data[_STATES.size :]), dtype=torch.uint8)
    try:
        return codec.decode(payload, (rows, positions, width), sent_dtype).to(dtype)
    except ValueError as error:
        raise FrameError(f"a message has invalid hidden states: {error}") from None

"""Requirements on a codec's values: any shape and dtype, no silent NaN, and invalid payloads only
raise."""

from __future__ import annotations

import math
from collections.abc import Iterator

import torch
from torch import Tensor

import thinwire as tw
from thinwire.app.tools.check.data import (
    FLOATS,
    SHAPES,
    describe,
    encode,
    normal,
    relative_error,
    round_trip,
    seeds,
)
from thinwire.app.tools.check.requirement import (
    Broken,
    NotApplicable,
    need,
    need_spec,
    on,
    requirement,
)
from thinwire.codecs import Codec
from thinwire.utils.spec import forget

_POWERS = range(-60, 61, 6)
_ROUNDING = 0.02  # that a shorter dtype may add to the relative error


@requirement("spec", "its string, parsed, gives an equal codec with the same string")
def spec(codec: Codec) -> None:
    need_spec(codec, "codec", tw.codec)


@requirement("shapes", "any shape comes back, finite: none, empty, odd")
def shapes(codec: Codec) -> None:
    for shape in SHAPES:
        x = normal(*shape)
        with on(describe(x)):
            payload = encode(codec, x)
            need(
                payload.dtype == torch.uint8 and payload.dim() == 1,
                f"a payload of {payload.dtype} {tuple(payload.shape)}",
                "a payload that is 1-D uint8",
            )
            _check_tensor(codec.decode(payload, x.shape, x.dtype), x)
    x = normal(4, 6, 10)
    for rows in (1, 24):
        with on(describe(x, rows=rows)):
            payload_of_rows, reshaped = codec.encode(x.clone(), rows=rows), x.reshape(rows, -1)
            shaped = codec.for_shape(x.shape)
            need(
                torch.equal(payload_of_rows, encode(shaped, reshaped)),
                f"other bytes than of {describe(reshaped)}",
            )
            y = codec.decode(payload_of_rows, x.shape, x.dtype, rows=rows)
            need(torch.equal(y.view_as(reshaped), round_trip(shaped, reshaped)), "other values")


def _check_tensor(y: Tensor, x: Tensor) -> None:
    what = f"{y.dtype} {tuple(y.shape)}"
    need(y.shape == x.shape and y.dtype == x.dtype, what, describe(x))
    need(bool(torch.isfinite(y).all()), "values that are not finite", "finite values")


@requirement("dtypes", "bfloat16, float16 and float64 come back as such, as near as float32")
def dtypes(codec: Codec) -> None:
    values = normal(3, 90)
    usual = relative_error(values, round_trip(codec, values))
    for dtype in FLOATS:
        x = values.to(dtype)
        with on(describe(x)):
            y = round_trip(codec, x)
            _check_tensor(y, x)
            error = relative_error(x, y)
            need(
                error <= usual + _ROUNDING,
                f"a relative error of {error:.3g}, of float32 it is {usual:.3g}",
            )
    x = torch.tensor([[65504.0, -65504.0, 1.0, 65504.0] * 40], dtype=torch.float16)
    with on(f"{describe(x)} with its largest values"):
        _check_tensor(round_trip(codec, x), x)


def takes_bytes(codec: Codec) -> bool:
    """Return whether the codec carries bytes of any dtype without interpreting them."""
    try:
        codec.check_dtype(torch.int64)
    except ValueError:
        return False
    return True


@requirement("nonfinite", "NaN and infinity raise NonFiniteError, which names the index")
def nonfinite(codec: Codec) -> None:
    if takes_bytes(codec):
        raise NotApplicable("it carries the bytes of any dtype as they are")
    if codec.keeps_non_finite:
        raise NotApplicable("it says that it carries them")
    for shape, index in (((1, 1), (0, 0)), ((2, 3, 4), (1, 0, 3)), ((3, 10, 26), (2, 9, 25))):
        for value in (math.nan, math.inf, -math.inf):
            x = normal(*shape)
            x[index] = value
            with on(f"{describe(x)} with {value} at {index}"):
                _check_refused(codec, x, index)
    x = normal(2, 30)
    x[0, 20:], x[1, 4] = torch.nan, torch.inf
    with on(f"{describe(x, lengths=[20, 30])} with inf at (1, 4)"):
        _check_refused(codec, x, (1, 4), [20, 30])


def _check_refused(
    codec: Codec, x: Tensor, index: tuple[int, ...], lengths: list[int] | None = None
) -> None:
    try:
        encode(codec, x, lengths)
    except tw.NonFiniteError as error:
        need(str(index) in str(error), f"NonFiniteError: {error}", f"the index {index} in its text")
    else:
        raise Broken("it was encoded")


@requirement("payloads", "a damaged payload raises ValueError, or decodes to a tensor of the shape")
def payloads(codec: Codec) -> None:
    for shape, lengths in (((1, 1), None), ((1, 8), None), ((3, 50), None), ((3, 50), [50, 7, 0])):
        x = normal(*shape)
        payload = encode(codec, x, lengths, seeds(shape[0]))
        for what, bad in _damage(payload):
            with on(f"{describe(x, lengths=lengths)}, its payload {what}"):
                try:
                    y = codec.decode(bad, x.shape, x.dtype, None, lengths)
                except ValueError:
                    continue
                need(y.shape == x.shape, f"a tensor of {tuple(y.shape)}")


def _damage(payload: Tensor) -> Iterator[tuple[str, Tensor]]:
    size = payload.numel()
    for cut in sorted({0, 1, size // 2, size - 1} & set(range(size))):
        yield f"cut to {cut} bytes", payload[:cut]
    for more in (1, 4, 1000):
        yield f"with {more} bytes more", torch.cat([payload, payload.new_zeros(more)])
    generator = torch.Generator().manual_seed(0)
    for value in (0, 255):
        yield f"of bytes {value}", torch.full_like(payload, value)
    for number in range(20):
        noise = torch.randint(256, (size,), generator=generator, dtype=torch.uint8)
        yield f"of random bytes ({number})", noise
    for number in range(20):
        flipped, index = payload.clone(), number * size // 20
        flipped[index] ^= 1 << number % 8
        yield f"with bit {number % 8} of byte {index} flipped", flipped


@requirement("scales", "tiny and huge values come back finite, or raise NonFiniteError")
def scales(codec: Codec) -> str | None:
    x = normal(2, 64)
    errors: dict[int, float] = {}
    for power in sorted(_POWERS, key=abs):
        scaled = x * 2.0**power
        with on(f"{describe(x)} times 2^{power}"):
            try:
                payload = encode(codec, scaled)
            except tw.NonFiniteError:
                need(power != 0, "standard normal values are refused")
                continue
            y = codec.decode(payload, x.shape, x.dtype)
            need(bool(torch.isfinite(y).all()), "values that are not finite")
            errors[power] = relative_error(scaled, y)
    refused = [power for power in _POWERS if power not in errors]
    best, worst = min(errors.values()), max(errors, key=lambda power: errors[power])
    notes = []
    if errors[worst] > 1.01 * best + 1e-6:
        good_power = next(
            power for power in sorted(errors, key=abs) if errors[power] <= 1.01 * best + 1e-6
        )
        notes.append(
            f"the relative error is {errors[good_power]:.3g} at 2^{good_power}, "
            f"{errors[worst]:.3g} at 2^{worst}"
        )
    if refused:
        notes.append(f"refused are {', '.join(f'2^{power}' for power in refused)}")
    return "; ".join(notes) or None


@requirement("direction", "decoded values do not point away from the input")
def direction(codec: Codec) -> None:
    x = normal(4, 300)
    with on(describe(x)):
        inner = float((x * round_trip(codec, x)).sum())
        need(inner >= 0, f"their inner product is {inner:.3g}: is the sign inverted?")


@requirement("constant", "rows of equal values come back finite")
def constant(codec: Codec) -> str | None:
    notes: dict[float, str] = {}
    for n in (1, 2, 7, 130):
        for value in (0.0, 1.0, -1.0, 1e-3, 100.0):
            x = torch.full((2, n), value)
            with on(f"{describe(x)} of {value:g}"):
                y = round_trip(codec, x)
                need(bool(torch.isfinite(y).all()), "values that are not finite")
                largest = float(y.abs().max())
            if largest > 2 * abs(value):
                notes.setdefault(value, f"{value:g} comes back as up to {largest:.3g} (of {n})")
    return "; ".join(notes.values()) or None


@requirement("pack", "tw.unpack returns the same values as decode")
def pack(codec: Codec) -> None:
    for shape in ((1,), (3, 5, 7)):
        x = normal(*shape)
        with on(describe(x)):
            payload = tw.pack(x.clone(), codec)
            forget()  # the other end knows only the codec's string
            y = tw.unpack(payload)
            need(torch.equal(y, round_trip(codec, x)), "other values than decode's")


@requirement("alias", "decoded values are a tensor of their own, not a view of the payload")
def alias(codec: Codec) -> None:
    for shape in ((1, 8), (3, 48)):
        x = normal(*shape)
        with on(describe(x)):
            payload = encode(codec, x).clone()
            y = codec.decode(payload, x.shape, x.dtype)
            before, kept = y.clone(), payload.clone()
            payload.fill_(0)
            need(torch.equal(y, before), "the values change with the payload")
            payload.copy_(kept)
            y.fill_(7)
            need(torch.equal(payload, kept), "the payload changes with the values")


@requirement("device", "a CUDA device encodes, and decodes bit-identically to the CPU")
def device(codec: Codec) -> str | None:
    if not torch.cuda.is_available():
        raise NotApplicable("there is no CUDA device here")
    note = None
    for shape in ((1, 1), (3, 5, 7), (4, 500)):
        x = normal(*shape)
        with on(f"{describe(x)} on CUDA"):
            payload = encode(codec, x, seed=seeds(shape[0]))
            y = codec.decode(payload.cuda(), x.shape, x.dtype)
            need(y.is_cuda, f"values on {y.device}")
            same = torch.equal(y.cpu(), codec.decode(payload, x.shape, x.dtype))
            need(same, "other values than on the CPU")
            payload_on_gpu = encode(codec, x.cuda(), seed=seeds(shape[0]))
            need(payload_on_gpu.is_cuda, f"a payload on {payload_on_gpu.device}")
            if not torch.equal(payload_on_gpu.cpu(), payload):
                note = f"{describe(x)} has other bytes than on the CPU"
    return note

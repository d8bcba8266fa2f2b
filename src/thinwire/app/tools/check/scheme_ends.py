"""Requirements on the ends of a scheme: their messages and results, and the absence of side
effects."""

from __future__ import annotations

import torch
from torch import Tensor

import thinwire as tw
from thinwire.app.tools.check.codec_bytes import generators_now
from thinwire.app.tools.check.data import (
    FEATURES,
    POSITIONS,
    WIDTH,
    describe_microbatch,
    make_visit,
    normal,
    steps,
)
from thinwire.app.tools.check.ends import Ends, equal, on_the_wire
from thinwire.app.tools.check.requirement import Broken, need, need_spec, on, requirement
from thinwire.frame import MAX_SECTIONS
from thinwire.schemes import Scheme

_SOME = 8


@requirement("spec", "its string, parsed, gives an equal scheme with the same string")
def spec(scheme: Scheme) -> None:
    need_spec(scheme, "scheme", tw.scheme)


@requirement("shapes", "a receiver returns finite floats of the shape that was sent")
def shapes(scheme: Scheme) -> None:
    ends = Ends(scheme)
    for step in steps(_SOME):
        _, received = ends.step(step)
        for (visit, x), y in zip(step, received, strict=True):
            with on(describe_microbatch(visit, x)):
                need(isinstance(y, Tensor), f"a {type(y).__name__}")
                fits = y.shape == x.shape and y.dtype.is_floating_point
                need(fits, f"{y.dtype} {tuple(y.shape)}")
                need(bool(torch.isfinite(y).all()), "values that are not finite")


@requirement("direction", "received values do not point away from the sent ones")
def direction(scheme: Scheme) -> None:
    ends, inner = Ends(scheme), 0.0
    for step in steps(_SOME):
        _, received = ends.step(step)
        for (visit, x), y in zip(step, received, strict=True):
            rows = len(visit.lengths)
            sent, returned = (values.reshape(rows, -1).double() for values in (x, y))
            inner += sum(float(sent[r, :n] @ returned[r, :n]) for r, n in enumerate(visit.lengths))
    need(inner >= 0, f"their inner product is {inner:.3g}: is a sign inverted?")


@requirement("dtypes", "bfloat16, float16 and float64 are coded as float32 is")
def dtypes(scheme: Scheme) -> None:
    for dtype in (torch.bfloat16, torch.float16, torch.float64):
        ends = Ends(scheme)
        for step in steps(_SOME):
            tensors = [(visit, x.to(dtype)) for visit, x in step]
            _, received = ends.step(tensors)
            for (visit, x), y in zip(tensors, received, strict=True):
                with on(describe_microbatch(visit, x)):
                    need(y.numel() == x.numel(), f"{y.numel()} values")
                    need(bool(torch.isfinite(y).all()), "values that are not finite")


@requirement("padding", "values beyond a row's length change no byte and are received as zeros")
def padding(scheme: Scheme) -> None:
    ends, other = Ends(scheme), Ends(scheme)
    for step in steps(_SOME):
        padded = []
        for visit, x in step:
            x = x.flatten(1).clone()
            for row, size in enumerate(visit.lengths):
                x[row, size:] = 1e6
            padded.append((visit, x.view(-1, POSITIONS, FEATURES)))
        (sent, received), (others, _) = ends.step(step), other.step(padded)
        for k, (visit, x) in enumerate(step):
            with on(describe_microbatch(visit, x)):
                need(sent[k] == others[k], "the bytes depend on the padding")
                for row, size in enumerate(visit.lengths):
                    rest = received[k].reshape(len(visit.lengths), WIDTH)[row, size:]
                    need(not rest.any(), f"row {row} has values beyond its length")


@requirement("sizes", "at most row_nbytes are sent of a row, and longer rows never need fewer")
def sizes(scheme: Scheme) -> None:
    ends = Ends(scheme)
    for step in map(ends.announce, steps(_SOME)):
        ends.begin(step)
        for k, (visit, x) in enumerate(step):
            with on(describe_microbatch(visit, x)):
                sections = ends.sender.encode(x.clone(), k, visit)
                total = sum(section.payload.numel() for section in sections)
                limit = len(visit.lengths) * scheme.row_nbytes(WIDTH, torch.float32)
                need(total <= limit, f"{total} payload bytes, {limit} by row_nbytes")
                count = len(sections)
                need(1 <= count <= MAX_SECTIONS, f"{count} sections", f"1 to {MAX_SECTIONS}")
                ends.receiver.decode(sections, k, visit)
        ends.end()
    before = 0
    for n in (*range(70), 127, 128, 129, 1000):
        with on(f"row_nbytes({n}, torch.float32)"):
            size = scheme.row_nbytes(n, torch.float32)
            need(type(size) is int and size >= 0, f"{size!r} is not a number of bytes")
            need(size >= before, f"{size}, but {before} for a shorter row")
            before = size


@requirement("out", "the bytes are the same where `out` has room for them")
def out(scheme: Scheme) -> None:
    ends, other = Ends(scheme), Ends(scheme)
    for step in map(ends.announce, steps(_SOME)):
        ends.begin(step)
        other.begin(step)
        for k, (visit, x) in enumerate(step):
            limit = len(visit.lengths) * scheme.row_nbytes(WIDTH, torch.float32)
            with on(describe_microbatch(visit, x)):
                expected = other.send(x, k, visit)
                # sizes() checks the limit itself
                buffer = torch.full((max(limit, len(expected)) + 40,), 171, dtype=torch.uint8)
                sent = ends.send(x, k, visit, buffer[20:-20])
                need(sent == expected, "other bytes than without it")
                around = torch.cat([buffer[:20], buffer[-20:]])
                need(bool((around == 171).all()), "bytes around it were written")
                ends.take(sent, k, visit)
                other.take(sent, k, visit)
        ends.end()
        other.end()


@requirement("keys", "without sample ids it works, or, if it says needs_keys, raises ValueError")
def keys(scheme: Scheme) -> None:
    ends, visit = Ends(scheme), make_visit(None, [WIDTH])
    x = normal(1, POSITIONS, FEATURES)
    with on(describe_microbatch(visit, x)):
        if not scheme.needs_keys:
            ends.step([(visit, x)])
            return
        try:
            ends.step([(visit, x)])
        except ValueError:
            return
        raise Broken("it was coded, though needs_keys is true")


@requirement("repeatable", "two senders with equal inputs send equal bytes")
def repeatable(scheme: Scheme) -> None:
    ends, other = Ends(scheme), Ends(scheme)
    for number, step in enumerate(steps(2 * _SOME)):
        sections, expected = ends.step(step, shuffled=number), other.step(step, shuffled=number)
        with on(describe_microbatch(*step[0])):
            need(equal(sections, expected), "other bytes or values")


@requirement("generators", "the global generators of torch, numpy and Python are left alone")
def generators(scheme: Scheme) -> None:
    ends = Ends(scheme)
    for step in steps(_SOME):
        before = generators_now()
        ends.step(step)
        with on(describe_microbatch(*step[0])):
            moved = [name for name, state in generators_now().items() if state != before[name]]
            need(not moved, f"the generator of {', '.join(moved)} has moved")


@requirement("input", "a sender neither changes nor keeps the tensor that it is given")
def unchanged(scheme: Scheme) -> None:
    ends, other = Ends(scheme), Ends(scheme)
    for step in map(ends.announce, steps(_SOME)):
        ends.begin(step)
        other.begin(step)
        for k, (visit, x) in enumerate(step):
            with on(describe_microbatch(visit, x)):
                before = x.clone()
                sent = on_the_wire(ends.sender.encode(before, k, visit))
                need(torch.equal(before, x), "it was changed")
                before.zero_()
                need(sent == other.send(x, k, visit), "the message depends on later changes")
                ends.take(sent, k, visit)
                other.take(sent, k, visit)
        ends.end()
        other.end()
        with on(describe_microbatch(*step[0])):
            need(equal(ends.states, other.states), "the state has changed with it, afterwards")


@requirement("alias", "a receiver's result shares no memory with its state")
def alias(scheme: Scheme) -> None:
    ends, other = Ends(scheme), Ends(scheme)
    for step in steps(_SOME):
        sections, expected = ends.step(step), other.step(step)
        with on(describe_microbatch(*step[0])):
            need(equal(sections, expected), "the state has changed with the returned tensor")
        for y in sections[1]:
            y.fill_(7)

"""Requirements on a scheme's state: equal at both ends, changed only by training, and never
aliased."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

import torch
from torch import Tensor

import thinwire as tw
from thinwire.app.tools.check.codec_values import takes_bytes
from thinwire.app.tools.check.data import (
    FEATURES,
    POSITIONS,
    WIDTH,
    Step,
    describe_microbatch,
    make_visit,
    normal,
    steps,
)
from thinwire.app.tools.check.ends import Ends, equal, off_the_wire, on_the_wire
from thinwire.app.tools.check.requirement import Broken, NotApplicable, need, on, requirement
from thinwire.frame import Section
from thinwire.schemes import Scheme
from thinwire.utils.console.words import counted

_MANY, _SOME = 24, 8


@requirement("agree", "both ends have equal digests after each step, in any micro-batch order")
def agree(scheme: Scheme) -> None:
    ends = Ends(scheme)
    for number, step in enumerate(steps(_MANY)):
        ends.step(step, shuffled=number)
        with on(_describe_step(number, step)):
            ends.need_equal_digests()


def _describe_step(number: int, step: Step) -> str:
    parts = counted(len(step), "micro-batch")
    return f"step {number + 1}, {parts}, the first {describe_microbatch(*step[0])}"


@requirement("evaluation", "stateless() codes without begin_step and samples, and moves no state")
def evaluation(scheme: Scheme) -> None:
    ends, reference = Ends(scheme), Ends(scheme)
    for number, step in enumerate(map(ends.announce, steps(_SOME))):
        ends.begin(step)
        reference.begin(step)
        before = ends.states
        evaluated = make_visit(None, [WIDTH] * 2), normal(2, POSITIONS, FEATURES)
        with on(f"{describe_microbatch(*evaluated)}, evaluated"):
            need(_encode_eval(scheme) == _encode_eval(scheme), "other bytes the next time")
            need(equal(ends.states, before), "the state of the training ends has moved")
        with on(_describe_step(number, step)):
            need(
                _exchange(ends, step) == _exchange(reference, step),
                "other bytes than without evaluation",
            )


def _exchange(ends: Ends, step: Step) -> list[bytes]:
    """Exchange the messages of a step that has begun, and return them."""
    sent = [ends.send(x, k, visit) for k, (visit, x) in enumerate(step)]
    for k, (data, (visit, _)) in enumerate(zip(sent, step, strict=True)):
        ends.take(data, k, visit)
    ends.end()
    return sent


def _encode_eval(scheme: Scheme) -> bytes:
    """Return the message for an evaluation."""
    x, visit = normal(2, POSITIONS, FEATURES), make_visit(None, [WIDTH] * 2)
    plain = scheme.stateless()
    sent = on_the_wire(plain.sender().encode(x, 0, visit))
    y = plain.receiver().decode(off_the_wire(sent), 0, visit)
    need(y.shape == x.shape and bool(torch.isfinite(y).all()), f"{y.dtype} {tuple(y.shape)}")
    return sent


@requirement("nonfinite", "NaN and infinity raise NonFiniteError and leave the state as it is")
def nonfinite(scheme: Scheme) -> None:
    codec = scheme.codec_at(0)
    if scheme == scheme.stateless() and codec is not None and takes_bytes(codec):
        raise NotApplicable("the link itself looks for what is not finite before raw")
    ends = Ends(scheme)
    for step in map(ends.announce, steps(_SOME)):
        ends.begin(step)
        for k, (visit, x) in enumerate(step):
            for value in (torch.nan, torch.inf):
                if not visit.lengths[-1]:
                    continue
                bad = x.flatten(1).clone()
                bad[-1, 0] = value
                before = ends.states
                with on(f"{describe_microbatch(visit, x)}, {value} in the last row"):
                    _check_refused(ends, bad.view(x.shape), k, visit)
                    need(equal(ends.states, before), "the state has moved")
        _exchange(ends, step)


def _check_refused(ends: Ends, x: Tensor, k: int, visit: tw.Visit) -> None:
    try:
        ends.sender.encode(x, k, visit)
    except tw.NonFiniteError:
        return
    raise Broken("it was encoded")


@requirement("damage", "sections that do not fit raise ValueError and leave the state as it is")
def damage(scheme: Scheme) -> None:
    ends = Ends(scheme)
    for step in map(ends.announce, steps(_SOME)):
        ends.begin(step)
        for k, (visit, x) in enumerate(step):
            sent = ends.send(x, k, visit)
            for what, bad in _damage(off_the_wire(sent)):
                before = ends.states
                with on(f"{describe_microbatch(visit, x)}, {what}"):
                    try:
                        ends.receiver.decode(bad, k, visit)
                    except ValueError:
                        pass
                    else:
                        raise Broken("it was decoded")
                    need(equal(ends.states, before), "the state has moved")
            with on(describe_microbatch(visit, x)):
                ends.take(sent, k, visit)
        ends.end()


def _damage(sections: list[Section]) -> Iterator[tuple[str, list[Section]]]:
    *others, last = sections
    size = last.payload.numel()
    if size:
        yield "a payload cut by a byte", [*others, replace(last, payload=last.payload[:-1])]
    longer = torch.cat([last.payload, torch.zeros(1, dtype=torch.uint8)])
    yield "a payload with a byte more", [*others, replace(last, payload=longer)]
    short = (last.shape[0] - 1, *last.shape[1:])
    yield "a row less in its shape", [replace(s, shape=short) for s in sections]


@requirement("state", "state_dict() has plain tensors, and ends that load it go on the same way")
def state(scheme: Scheme) -> None:
    ends, loaded = Ends(scheme), Ends(scheme)
    for number, step in enumerate(steps(_SOME)):
        if number:
            with on(f"the state after {counted(number, 'step')}"):
                loaded = _reload(ends)
        actual, expected = loaded.step(step), ends.step(step)
        with on(f"{_describe_step(number, step)}, after loading"):
            need(equal(actual, expected), "other bytes or values than of ends that never stopped")
            need(loaded.digests == ends.digests, "other digests than of ends that never stopped")


def _reload(ends: Ends) -> Ends:
    """Return new ends with the state of ``ends``."""
    fresh = Ends(ends.scheme)
    for old, new in ((ends.sender, fresh.sender), (ends.receiver, fresh.receiver)):
        state = old.state_dict()
        invalid = [name for name, value in state.items() if type(value) is not Tensor]
        need(not invalid, f"{', '.join(map(repr, invalid))} is not a plain tensor")
        new.load_state_dict(state)
    return fresh


@requirement("dense", "dense steps carry values as they are, and both ends agree after them")
def dense(scheme: Scheme) -> None:
    ends = Ends(scheme)
    for number, step in enumerate(steps(_SOME)):
        is_dense = number % 4 < 2
        _, received = ends.step(step, dense=is_dense)
        with on(_describe_step(number, step)):
            ends.need_equal_digests()
        for (visit, x), y in zip(step, received, strict=True):
            with on(f"step {number + 1}, {describe_microbatch(visit, x)}"):
                rows = zip(x.flatten(1), y.reshape(len(x), -1), visit.lengths, strict=True)
                same = all(torch.equal(row[:n], received_row[:n]) for row, received_row, n in rows)
                need(same or not is_dense, "other values in a dense step")

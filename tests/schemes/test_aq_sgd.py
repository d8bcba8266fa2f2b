"""The paper's algorithm is the code that runs, and each fused path gives its bits."""

import collections
import contextlib
import dataclasses
from unittest import mock

import pytest
import torch

from tests.native.kernel_cases import needs_library
from tests.pipeline.test_link import Wire
from thinwire.codecs import codec
from thinwire.codecs.base import RowQuantizer
from thinwire.codecs.reference_format import REFERENCE_FORMATS
from thinwire.codecs.stored_rows import StoredRows
from thinwire.counters import Timers
from thinwire.frame import Direction, Place
from thinwire.native import delta_reference, kernels, library, weighting
from thinwire.pipeline.link import LinkReceiver, LinkSender, Names
from thinwire.pipeline.link.boundary import Boundary, MicroBatch, StepPlan
from thinwire.schemes import scheme
from thinwire.schemes.aq_sgd import algorithm, changes
from thinwire.schemes.aq_sgd.prepared import FastChange, FastFirst
from thinwire.schemes.aq_sgd.prepared_prediction import FastPredicted

SHAPE = 2, 40, 32
STEPS = 5
WEIGHTED = "delta(entropy:2,first=entropy:4,by=token,weighted)"
PREDICTED = "delta(int2,first=int4,by=token)"


class Rounding:
    """Rounds to whole numbers, which are sent as bytes."""

    def encode(self, values):
        return values.round().to(torch.int8).view(torch.uint8)

    def decode(self, payload):
        return payload.view(torch.int8).float()


def test_a_later_visit_sends_only_the_change_and_both_machines_hold_the_sum():
    at_a = at_b = None
    visits = [([3.25, -7.75], [3, -8]), ([3.75, -7.75], [1, 0]), ([1.0, -6.25], [-3, 2])]
    total = torch.zeros(2)
    for activations, sent in visits:
        payload, at_a = algorithm.send(torch.tensor(activations), at_a, Rounding())
        at_b = algorithm.receive(payload, at_b, Rounding())
        total += torch.tensor(sent)
        assert payload.view(torch.int8).tolist() == sent
        assert at_a.tolist() == at_b.tolist() == total.tolist()


def run_link(spec, dtype=torch.float32, lengths=None, has_outliers=False):
    """Return the bytes, the received values and the state of each of a link's steps."""
    wire = Wire()
    boundaries = [Boundary(0, SHAPE, dtype, True, sequence=True)]
    shared = [wire, 1, Place(7, 0, 0, 0, Direction.FORWARD), 3, scheme(spec), boundaries]
    shared += [Timers(), Names("a", "b"), torch.device("cpu")]
    ends = sender, receiver = LinkSender(*shared), LinkReceiver(*shared)
    generator = torch.Generator().manual_seed(0)
    x = torch.randn(SHAPE, generator=generator)
    if has_outliers:
        x[0, 0] *= 300
    tokens = torch.randint(9, SHAPE[:2], generator=generator)
    context = {"token": tokens, "target": tokens - 3}
    microbatch = MicroBatch(SHAPE[0], (4, 9), lengths, context=context)
    records = []
    for step in range(1, STEPS + 1):
        for end in ends:
            end.begin_step(StepPlan(step, True, (microbatch,), SHAPE[1]))
        noise = torch.randn(SHAPE, generator=generator)
        sender.send(0, [(x + 0.3 * noise).to(dtype)])
        (y,) = receiver.receive(0)
        sender.states[0].observe_gradient(0, noise * x)
        for end in ends:
            end.end_step()
        digests = [end.states[0].digest() for end in ends]
        records.append((wire.sent.pop(), y.view(torch.uint8).numpy().tobytes(), digests))
    return records


@contextlib.contextmanager
def count_calls(*functions):
    """Count the calls of each (owner, name), which still take place."""
    counts = collections.Counter()

    def wrap(key, function):
        def counted(*arguments, **options):
            counts[key] += 1
            return function(*arguments, **options)

        return counted

    with contextlib.ExitStack() as stack:
        for owner, name in functions:
            counted = wrap((owner, name), getattr(owner, name))
            stack.enter_context(mock.patch.object(owner, name, counted))
        yield counts


PLAIN = [(algorithm, "send"), (algorithm, "receive")]
KERNEL = [(kernels, "delta_encode"), (kernels, "delta_decode")]
PADDED = {"lengths": (40, 23)}
#: The functions of each fused path, and a link whose messages take it.
FUSED = {
    "kernel": (KERNEL, "delta(int4)", PADDED),
    "kernel with prediction": (KERNEL, PREDICTED, PADDED),
    "kernel with outliers": (KERNEL, PREDICTED, {"has_outliers": True}),
    "prepared first": ([(FastFirst, "_keep")], "delta(int4)", {}),
    "prepared first, converted": ([(FastFirst, "_keep")], "delta(int4,ref=bf16)", {}),
    "prepared change": ([(FastChange, "encode"), (FastChange, "decode")], "delta(int4)", {}),
    "prepared predicted change": ([(FastPredicted, "_commit")], PREDICTED, {}),
    "prepared predicted value": ([(FastPredicted, "_commit")], "predicted(int4,by=token)", {}),
    "weighted": (
        [(weighting, "weigh_changes"), (weighting, "add_changes")],
        WEIGHTED,
        PADDED | {"has_outliers": True},
    ),
}


@needs_library
@pytest.mark.long_except("*dtype0*")
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("path", FUSED)
def test_a_fused_path_has_the_bits_of_the_algorithm(path, dtype):
    functions, spec, options = FUSED[path]
    with count_calls(*functions) as counts:
        fused = run_link(spec, dtype, **options)
    assert set(counts) == set(functions)

    with library.forced("eager"), count_calls(*functions, *PLAIN) as counts:
        plain = run_link(spec, dtype, **options)
    assert counts == dict.fromkeys(PLAIN, STEPS)
    assert fused == plain


@pytest.mark.parametrize("spec", ["delta(topk:0.5)", "delta(bf16,by=token)", "ef21(int4:zstd)"])
def test_a_codec_without_a_fused_kernel_runs_the_algorithm_at_each_visit(spec):
    with count_calls(*PLAIN) as counts:
        run_link(spec, **PADDED)
    assert counts == dict.fromkeys(PLAIN, STEPS)


def test_the_twin_that_gpu_kernels_are_held_to_has_the_bits_of_the_algorithm():
    int4 = codec("int4")
    generator = torch.Generator().manual_seed(0)
    a, m = torch.randn(2, 3, 300, generator=generator)
    out = torch.empty(3, int4.row_nbytes(300, torch.float32), dtype=torch.uint8)
    seeds = torch.zeros(3, dtype=torch.int64)
    twin = delta_reference.delta_encode_rows(a, m, int4.format, seeds, out)
    payload, m = algorithm.send(a, m, RowQuantizer(int4, a.shape, None))
    assert torch.equal(payload, out.flatten())
    assert torch.equal(m, twin)


@pytest.mark.parametrize("name", ["raw", "bf16", "int4", "int4:zstd", "topk:0.1"])
def test_the_public_step_of_a_codec_has_the_bits_of_the_algorithm(name):
    coder, fp32 = codec(name), REFERENCE_FORMATS["fp32"]
    a, m = torch.randn(2, 3, 300, generator=torch.Generator().manual_seed(0))
    sent, received, y = torch.empty(3, 3, 300)
    with library.forced("eager"):
        payload, _ = coder.encode_change(a, None, 0, list(m), list(sent), fp32)
        coder.decode_change(payload, None, list(m), list(received), fp32, y)
    q = RowQuantizer(coder, a.shape, None)
    expected_payload, expected_m = algorithm.send(a, m.clone(), q)
    assert torch.equal(payload, expected_payload)
    assert torch.equal(sent, expected_m)
    assert torch.equal(received, algorithm.receive(payload, m.clone(), q))
    assert torch.equal(y, received)


@pytest.mark.parametrize("name", ["bf16", "int4"])
def test_a_codec_that_overrides_the_public_step_is_called_and_can_call_its_base(name):
    calls = []

    class Own(type(codec(name))):
        def encode_change(self, *arguments):
            calls.append("encode")
            return super().encode_change(*arguments)

        def decode_change(self, *arguments):
            calls.append("decode")
            return super().decode_change(*arguments)

    own = Own(**dataclasses.asdict(codec(name)))
    stored = StoredRows([torch.ones(4)], [torch.empty(4)], REFERENCE_FORMATS["fp32"])
    q = RowQuantizer(own, (1, 4), None)
    payload, _ = changes.send_changes(torch.full((1, 4), 3.0), stored, q)
    y = torch.empty(1, 4)
    changes.receive_changes(payload, stored, q, y)
    assert calls == ["encode", "decode"]
    assert q.decode(payload).tolist() == [[2.0] * 4]
    assert y.tolist() == [[3.0] * 4]

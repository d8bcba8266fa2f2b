"""A prediction never makes a message worse than no prediction does, whatever was sent before."""

import random

import pytest
import torch

import thinwire as tw
from tests.schemes.links import Link, normal, off_the_wire, on_the_wire
from tests.schemes.test_foreseen_expectations import Ends
from tests.schemes.test_weighted import step
from thinwire.app.tools.check.ends import equal
from thinwire.frame import Kind
from thinwire.native import library
from thinwire.schemes.prediction import FrozenExpectations
from thinwire.schemes.prediction.fit import Fit

ROWS, POSITIONS, WIDTH = 4, 32, 64
DROP_IN = "delta(entropy:4,first=entropy:6,second=entropy:5,by=mean)"
CENTERED = "predicted(entropy:4,by=mean)"
WEIGHTED = "predicted(entropy:3.2,by=token,weighted)"
CACHING = "delta(entropy:1.4,first=entropy:3.2,second=entropy:2,by=token,weighted)"
#: Each scheme's codec for first visits. The weights and headers of these messages take 0.2 bits.
PLAIN = {
    DROP_IN: "entropy:6",
    CENTERED: "entropy:4",
    WEIGHTED: "entropy:3",
    CACHING: "entropy:3",
    "predicted(int4,by=token+previous)": "int4",
    "predicted(tile,by=target)": "tile",
    "predicted(entropy:4,by=token)": "entropy:4",
    "delta(int4,first=int4,by=token+drift)": "int4",
}
SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 25))]


def message(number, samples=1000):
    """Return a visit, and activations whose variance is 4 for the mean, 4 by token and 1 apart."""
    keys = [(number * ROWS + row) % samples for row in range(ROWS)]
    tokens = torch.tensor([random.Random(key).choices(range(40), k=POSITIONS) for key in keys])
    x = 2 * normal(WIDTH, seed=-2) + 2 * normal(40, WIDTH, seed=-1)[tokens]
    x += torch.stack([normal(POSITIONS, WIDTH, seed=key) for key in keys])
    x += 0.1 * normal(*x.shape, seed=10_000 + number)
    context = {"token": tokens, "target": tokens}
    lengths = (POSITIONS * WIDTH,) * ROWS
    return tw.Visit(tuple(keys), lengths, torch.tensor(keys), False, context), x


def send(link, visit, x, gradient=None):
    """Return the error of each row, in a step that leaves both ends equal."""
    _, y = step(link, visit, x, torch.ones_like(x) if gradient is None else gradient)
    assert len(set(link.digests)) == 1
    return (y.double() - x.double()).flatten(1).norm(dim=1)


def spoil(x, draw, dtype):
    """Make a part of ``x`` huge or tiny, in place, and return the rows that stay ordinary."""
    size = 1e3 if dtype == torch.float16 else 10 ** draw.uniform(4, 30)
    rows = draw.choice([1, 1, 2, ROWS, ROWS])
    part = draw.choice([x[:rows], x[:rows], x[:rows, :, 3], x[:rows, : POSITIONS // 2]])
    draw.choice([part.mul_, part.mul_, part.add_, part.div_])(size)
    return slice(rows, None)


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("spec", PLAIN)
def test_ordinary_rows_are_never_worse_than_without_prediction_and_soon_better(spec, seed):
    draw = random.Random(f"{spec} {seed}")
    dtype = draw.choice([torch.float32, torch.float32, torch.bfloat16, torch.float16])
    first = draw.choice([0, 1, 3])
    spoiled = range(first, first + draw.choice([1, 1, 3]))
    link = Link(spec)
    for number in range(spoiled.stop + 6):
        visit, x = message(number)
        ordinary = spoil(x, draw, dtype) if number in spoiled else slice(None)
        x = x.to(dtype)
        errors = send(link, visit, x)[ordinary]
        plain = send(Link(PLAIN[spec]), visit, x)[ordinary]
        assert (errors <= 1.15 * plain).all()
    # The mean alone leaves 5 of the variance of 9.
    assert errors.norm() < 0.9 * plain.norm()
    Link(spec).sender.load_state_dict(link.sender.state_dict())


@pytest.mark.parametrize("spec", [DROP_IN, CENTERED, WEIGHTED])
def test_evaluation_after_a_huge_batch_is_as_without_prediction(spec):
    link = Link(spec)
    for number, size in enumerate([1, 1e8]):
        visit, x = message(number)
        send(link, visit, size * x)
    evaluation = Link(str(link.scheme.evaluated()))
    evaluation.sender.learned = FrozenExpectations(link.sender.learned)
    evaluation.receiver.learned = FrozenExpectations(link.receiver.learned)
    visit, x = message(2)
    evaluation.begin(visit)
    error = (evaluation.move(x, 0, visit) - x).norm()
    assert error < 1.1 * send(Link(PLAIN[spec]), visit, x).norm()


@pytest.mark.parametrize("part", [(0,), (0, 2)], ids=["row", "token"])
@pytest.mark.parametrize("spec", [DROP_IN, CACHING, "delta(int4)", "delta(int4,by=token+drift)"])
def test_a_sample_whose_last_visit_was_huge_is_sent_anew(spec, part):
    link = Link(spec)
    for number in range(3):
        visit, x = message(number, samples=ROWS)
        x[part] *= 1e30 if number == 1 else 1
        errors = send(link, visit, x)
    codec = link.scheme.second
    plain = codec.decode(codec.encode(x[:1]), x[:1].shape, x.dtype)
    assert errors[0] < 1.1 * (plain - x[:1]).norm()


def test_a_sample_with_the_id_of_another_is_sent_anew_in_spite_of_sinks():
    link = Link(CACHING)
    visit, x = message(0)
    other_visit, other = message(1)
    other = -other
    x[:, 0, 5] = other[:, 0, 5] = 20_000
    send(link, visit, x)
    link.begin(visit._replace(context=other_visit.context))
    link.move(other, 0, visit._replace(context=other_visit.context))
    assert link.kinds[0] == Kind.RESEED


@pytest.mark.parametrize("size", [1e-30, 1e30])
@pytest.mark.parametrize("spec", ["delta(int4)", "delta(int4,by=token)", "ef21(int4)"])
def test_a_change_whose_square_is_beyond_float32_is_still_sent(spec, size):
    link = Link(spec)
    for number in range(3):
        visit, x = message(number, samples=ROWS)
        x *= size * (1 + number)
        errors = send(link, visit, x)
    assert errors.norm() < 0.1 * x.double().norm()


def test_an_offset_that_the_codec_sends_anyway_does_not_mislead_the_gain():
    ends = Ends.of("predicted(int4,by=token)")
    for number in range(4):
        visit, x = message(number)
        x += 1e4
        ends.begin([visit])
        _, y = ends.quick(x, 0, visit) if number else ends.long(x, 0, visit)
        ends.end()
        assert (y - x).norm() <= 1.01 * send(Link("int4"), visit, x).norm()


@pytest.mark.parametrize("size", [1e4, 1e30])
def test_a_huge_gradient_leaves_the_weights_sound(size):
    link = Link(WEIGHTED)
    for number in range(8):
        visit, x = message(number)
        gradient = normal(*x.shape, seed=number)
        gradient[0, :, :8] *= size if number in (0, 4) else 1
        errors = send(link, visit, x, gradient)
        assert errors.norm() < 1.15 * send(Link(PLAIN[WEIGHTED]), visit, x).norm()


@pytest.mark.parametrize("sizes", [(1e8, 1), (1, 1e8), (1e30, 1e30)])
def test_a_map_is_fitted_as_if_a_huge_step_had_not_come(sizes):
    fit = Fit()
    weights = normal(8, 8)
    fit.add(sizes[0] * normal(64, 8, seed=1), sizes[1] * normal(64, 8, seed=2))
    for seed in range(3, 13):
        source = normal(64, 8, seed=seed)
        fit.add(source, source @ weights)
        fit.sent(10_000)
    fitted = fit.due()(torch.eye(8), torch.ones(8))
    assert torch.allclose(fitted, weights, atol=0.05)


def test_a_map_that_overflows_leaves_the_row_to_its_codec():
    link = Link("delta(int4,first=int4,by=token+drift)")
    visit, x = message(0)
    send(link, visit, 1e30 * x)
    for end in (link.sender, link.receiver):
        state = end.state_dict()
        state["learned.changes.map.codes"] = torch.ones(WIDTH, WIDTH, dtype=torch.int8)
        state["learned.changes.map.exponents"] = torch.full((WIDTH,), 60, dtype=torch.int8)
        end.load_state_dict(state)
    assert send(link, visit, x).norm() <= send(Link("int4"), visit, x).norm()


@pytest.mark.long_except("delta(entropy:1.4*")
@pytest.mark.parametrize("spec", [DROP_IN, CENTERED, CACHING])
def test_the_kernels_and_their_twin_leave_out_the_same_predictions(spec):
    found = []
    for level in ["eager", *library.levels()[-1:]]:
        link = Link(spec)
        with library.forced(level):
            messages = [message(number, samples=2 * ROWS) for number in range(3)]
            messages[0][1].mul_(1e8)
            found.append([step(link, visit, x, torch.ones_like(x)) for visit, x in messages])
    assert equal(found[0], found[-1])


@pytest.mark.parametrize("flags", [[1, 1, 1], [1, 1, 1, 2]])
@pytest.mark.parametrize("spec", [CENTERED, WEIGHTED])
def test_an_invalid_list_of_unpredicted_rows_is_refused(spec, flags):
    link = Link(spec)
    visit, x = message(0)
    send(link, visit, 1e8 * x)
    link.begin(visit)
    sections = link.sender.encode(x, 0, visit)
    sections[-1].payload = torch.tensor(flags, dtype=torch.uint8)
    with pytest.raises(tw.FrameError, match="without a prediction"):
        link.receiver.decode(off_the_wire(on_the_wire(sections)), 0, visit)

"""Steps whose micro-batches differ in their rows, widths and number, beside one plain pass."""

import contextlib

import pytest
import torch
from torch import nn

import thinwire as tw
from thinwire.pipeline.single_process import process_group

LENGTHS = torch.tensor([2, 3, 3, 9, 5, 1])
SHAPES = [(3, 3), (1, 9), (2, 5)]
TOKENS = torch.arange(6 * 12).view(6, 12) * 7 % 11
TARGET = (TOKENS * 3 % 11).masked_fill(torch.arange(12) >= LENGTHS[:, None], -100)
SCHEDULES = ["Ahead1F1B", "GPipe", "1F1B", "Interleaved1F1B", "LoopedBFS", "ZBV", "V1F1B"]


def layers(count):
    torch.manual_seed(0)
    widths = [*[8] * (count - 2), 11]
    firsts = [nn.Embedding(11, 8), *(nn.Linear(8, width) for width in widths)]
    return [nn.Sequential(first, nn.Tanh()) for first in firsts]


def pipeline_of(modules, indices, schedule, slots, plan=("raw", "raw"), **options):
    hidden = torch.empty(1, 12, 8, requires_grad=True)
    ends = [TOKENS[:1], *[hidden] * (len(modules) - 1), torch.empty(1, 12, 11, requires_grad=True)]
    stages = [
        tw.PipelineStage(modules[k], k, len(modules), input_args=ends[k], output_args=ends[k + 1])
        for k in indices
    ]
    made = tw.build_schedule(schedule, stages, slots, tw.TokenLoss())
    return contextlib.closing(tw.Pipeline(made, stages, tw.Plan(*plan), deadline=30, **options))


def step(pipeline, shapes=SHAPES):
    return pipeline.step(
        TOKENS,
        target=TARGET,
        lengths=LENGTHS,
        sample_ids=torch.arange(6),
        context={"token": TOKENS, "target": TARGET},
        microbatch_shapes=shapes,
    )


def assert_takes_the_plain_step(rank, size, schedule, slots, **options):
    count = 2 * size if schedule in SCHEDULES[3:] else size
    modules = layers(count)
    indices = tw.stages_of_rank(schedule, rank, size, count)
    whole = nn.Sequential(*layers(count))
    loss = nn.functional.cross_entropy(whole(TOKENS).flatten(0, 1), TARGET.flatten())
    loss.backward()
    seen = []
    modules[indices[0]].register_forward_hook(lambda module, x, y: seen.append(tuple(y.shape[:2])))
    with pipeline_of(modules, indices, schedule, slots, **options) as pipeline:
        for shapes in (SHAPES, [(6, 9)], [(1, length) for length in LENGTHS.tolist()]):
            seen.clear()
            assert step(pipeline, shapes).loss == pytest.approx(loss.item())
            assert seen == shapes
            for index in indices:
                torch.testing.assert_close(
                    modules[index][0].weight.grad, whole[index][0].weight.grad
                )
                modules[index].zero_grad()
        result = pipeline.eval(TOKENS, target=TARGET, lengths=LENGTHS, microbatch_shapes=SHAPES)
        assert result.loss_sum / result.tokens == pytest.approx(loss.item())


@pytest.fixture
def pipeline():
    plan = "delta(int8,by=token)", "int8"
    options = {"transport": tw.MemoryTransport()}
    with process_group(), pipeline_of(layers(2), (0, 1), "LoopedBFS", 6, plan, **options) as made:
        yield made


@pytest.mark.parametrize("schedule", SCHEDULES[3:])
def test_uneven_micro_batches_give_the_gradient_of_one_pass(schedule):
    with process_group():
        assert_takes_the_plain_step(0, 1, schedule, 6, transport=tw.MemoryTransport())


def test_a_sample_keeps_its_reference_in_another_micro_batch(pipeline):
    step(pipeline)
    step(pipeline, [(1, 2), (5, 9)])
    forward = pipeline.link_reports()[0]
    assert forward["kinds"]["first"]["values"] == 8 * LENGTHS.sum()
    digests = pipeline.state_digests()
    assert digests["edge 0 forward 0 sender"] == digests["edge 0 forward 0 receiver"]


@pytest.mark.parametrize(
    ("shapes", "message"),
    [
        ([], "0 microbatch_shapes"),
        ([(1, 9)] * 7, "the schedule runs 1 to 6"),
        ([(5, 9)], "5 rows in all, but the batch has 6"),
        ([(6, 13)], r"up to \(6, 12\)"),
        ([(6, 9), (0, 9)], "from 1 up to"),
        ([(6,)], "give the rows and the positions"),
        ([(6, 9.0)], "give the rows and the positions"),
        ([(6, 8)], "for a row of 9 positions"),
        (3, "cannot be read"),
    ],
)
def test_shapes_that_do_not_divide_the_batch_are_refused(pipeline, shapes, message):
    with pytest.raises(ValueError, match=message):
        step(pipeline, shapes)
    assert step(pipeline).tokens == LENGTHS.sum()

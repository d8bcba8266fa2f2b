"""Activations that do not have their rows first, in pipelines whose stages are in this process."""

import contextlib
import math
from unittest import mock

import pytest
import torch
from torch import nn

import thinwire as tw
from tests.pipeline.layouts import (
    LENGTH,
    ROWS,
    SAMPLES,
    VOCAB,
    WIDTH,
    make_pipeline,
    make_stages,
    take_step,
    train,
)
from thinwire.pipeline import assembly
from thinwire.pipeline.single_process import process_group

PLANS = {
    "delta": ("delta(int4)", "int8"),
    "raw": ("raw", "raw"),
    "predicted": ("delta(int4,by=token+drift)", "predicted(int4,by=token+activation)"),
    "weighted": ("delta(entropy:3,first=entropy:4,by=token,weighted)", "entropy:4"),
    "mask": ("topk:0.5", "topk:0.5,mask=shared"),
    "feedback": ("ef21(int4)", "ef(int4)"),
    "stochastic": ("randk:0.5", "tile"),
}
BATCH = [0, 1, 2, 3, 4, 5]


@pytest.fixture(scope="module", autouse=True)
def _process_group():
    with process_group():
        yield


def open_pipeline(stages, plan="delta", **options):
    return contextlib.closing(make_pipeline(stages, PLANS[plan], **options))


def run(layout, plan="delta", **options):
    """Return the losses of training and evaluation, the payload bytes, and the links' states."""
    with open_pipeline(make_stages(layout), plan) as pipeline:
        losses = train(pipeline, **options)
        tokens = SAMPLES[:4]
        context = {"token": tokens, "target": tokens}
        losses.append(pipeline.eval(tokens, target=tokens, context=context).loss)
        losses.append(pipeline.eval(tokens, target=tokens, codec=False).loss)
        sizes = [end.training.payload_bytes for end in pipeline.link_counters()[:2]]
        return losses, sizes, pipeline.state_digests()


def are_ends_equal(pipeline):
    digests = pipeline.state_digests()
    return all(digests[name] == digests[name.replace("sender", "receiver")] for name in digests)


class Apply(nn.Module):
    """Calls a function with its layer and its inputs."""

    def __init__(self, layer, function):
        super().__init__()
        self.layer, self.function = layer, function

    def forward(self, *inputs):
        return self.function(self.layer, *inputs)


def join(first, second, inputs=(SAMPLES[:ROWS],), is_frozen=False):
    """Return two stages: the functions ``first`` of an embedding and ``second`` of a head."""
    torch.manual_seed(0)
    sender = Apply(nn.Embedding(VOCAB, WIDTH).requires_grad_(not is_frozen), first)
    receiver = Apply(nn.Linear(WIDTH, VOCAB), second)
    hidden = sender(*inputs)
    logits = receiver(*hidden) if isinstance(hidden, tuple) else receiver(hidden)
    return [
        tw.PipelineStage(sender, 0, 2, "cpu", inputs, hidden),
        tw.PipelineStage(receiver, 1, 2, "cpu", hidden, logits),
    ]


@pytest.mark.long_except("positions-delta", "folded-delta")
@pytest.mark.parametrize("plan", PLANS)
@pytest.mark.parametrize("layout", ["positions", "folded", "one_row"])
def test_a_layout_trains_to_the_bit_as_with_rows_first(layout, plan):
    assert run(layout, plan) == run("rows", plan)


@pytest.mark.long_except("shorter-folded", "padded-positions")
@pytest.mark.parametrize(
    ("layout", "options"),
    [
        pytest.param(layout, options, id=f"{name}-{layout}")
        for name, options in {
            "shorter": {"length": 5},
            "padded": {"padded": True},
            "dense": {"dense": True},
            "scaled": {"loss_scale": 64.0},
            "measured": {"measure": True},
        }.items()
        for layout in ("positions", "folded")
        if (name, layout) != ("padded", "folded")
    ],
)
def test_the_options_of_a_step_act_as_with_rows_first(layout, options):
    assert run(layout, **options) == run("rows", **options)


@pytest.mark.long
@pytest.mark.parametrize("layout", ["positions", "folded"])
@pytest.mark.parametrize(
    ("count", "rows", "schedule", "shapes"),
    [
        (2, 1, "LoopedBFS", None),
        (2, ROWS, "V1F1B", None),
        (4, ROWS, "Interleaved1F1B", None),
        (2, ROWS, "LoopedBFS", [(1, 8), (3, 5)]),
    ],
)
def test_other_pipelines_train_as_with_rows_first(layout, count, rows, schedule, shapes):
    losses = []
    for name in (layout, "rows"):
        with open_pipeline(make_stages(name, count, rows), schedule=schedule) as pipeline:
            ids = BATCH[: rows + 1]
            losses.append([take_step(pipeline, ids, microbatch_shapes=shapes) for _ in range(3)])
    assert losses[0] == losses[1]


@pytest.mark.long_except("folded_by_position")
@pytest.mark.parametrize("layout", ["folded_by_position", "unpadded", "positions"])
def test_valid_tokens_arrive_exactly_over_raw_links(layout):
    assert run(layout, "raw", padded=True)[0] == run("rows", "raw", padded=True)[0]


@pytest.mark.long_except("delta")
@pytest.mark.parametrize("plan", PLANS)
def test_unpadded_tokens_leave_the_state_of_both_ends_as_it_was(plan):
    with open_pipeline(make_stages("unpadded"), plan) as pipeline:
        take_step(pipeline, BATCH)
        digests = pipeline.state_digests()
        take_step(pipeline, BATCH, padded=True)
        assert pipeline.state_digests() == digests
        assert math.isfinite(take_step(pipeline, BATCH).loss)


def test_unpadded_tokens_are_sent_in_the_codec_of_first_visits_with_one_warning(caplog):
    stages = make_stages("unpadded")
    tokens = SAMPLES[:ROWS].masked_fill(
        torch.arange(LENGTH) >= LENGTH - torch.arange(ROWS)[:, None], 0
    )
    exact = stages[0].submod(tokens)[0].detach()[None]
    with open_pipeline(stages) as pipeline:
        take_step(pipeline, BATCH, padded=True)
    int8 = tw.codec("int8")
    expected = int8.decode(int8.encode(exact), exact.shape, exact.dtype)
    assert torch.equal(stages[1].submod.received[0], expected[0])
    assert len(caplog.records) == 1


@pytest.mark.long
def test_unpadded_tokens_are_exact_in_a_dense_step():
    options = {"padded": True, "dense": True}
    assert run("unpadded", **options)[0][:3] == run("rows", "raw", **options)[0][:3]


@pytest.mark.long
@pytest.mark.parametrize("plan", ["predicted", "weighted"])
def test_a_tensor_that_does_not_fit_the_context_is_not_refused(plan):
    assert run("heads", plan)[0] == pytest.approx(run("rows", "raw")[0], rel=0.01)


@pytest.mark.long_except("delta--10000.0")
@pytest.mark.parametrize("blocked", [-math.inf, -1e4])
@pytest.mark.parametrize("plan", ["delta", "mask"])
def test_a_table_and_a_learned_bias_with_a_mask_arrive_exactly(plan, blocked):
    table = torch.randn(ROWS * LENGTH, WIDTH)
    mask = torch.full((ROWS * LENGTH, WIDTH), blocked).triu(1)
    received = []

    def send(embed, x):
        return table, embed(x), embed(x).flatten(0, 1) + mask

    def receive(head, table, hidden, bias):
        received[:] = table, bias.detach()
        return head(hidden + bias.softmax(1).view_as(hidden))

    stages = join(send, receive)
    expected = stages[0].submod(SAMPLES[3:6])
    with open_pipeline(stages, plan) as pipeline:
        take_step(pipeline, BATCH)
    assert torch.equal(received[0], table)
    assert torch.equal(received[1], expected[2])


@pytest.mark.long
def test_the_lengths_of_the_first_input_do_not_cut_the_positions_of_another():
    tokens = SAMPLES[:6]
    stages = join(
        lambda embed, source, x: embed(x.T),
        lambda head, h: head(h.transpose(0, 1)),
        (tokens[:ROWS], tokens[:ROWS]),
    )
    logits = stages[1].submod(stages[0].submod(tokens, tokens))
    expected = nn.functional.cross_entropy(logits.flatten(0, 1), tokens.flatten()).item()
    with open_pipeline(stages, "raw") as pipeline:
        for source in (tokens, tokens[:, :4]):
            result = pipeline.step(source, tokens, target=tokens, lengths=torch.full((6,), 2))
            assert result.loss == pytest.approx(expected)


@pytest.mark.long
@pytest.mark.parametrize("layout", ["positions", "folded", "unpadded"])
def test_a_gradient_that_is_not_finite_is_an_overflow(layout):
    stages = make_stages(layout)
    with open_pipeline(stages, "feedback") as pipeline:
        hook = stages[1].submod.linear.register_full_backward_hook(
            lambda module, inputs, outputs: (inputs[0] * math.inf,)
        )
        assert take_step(pipeline, BATCH, padded=True, loss_scale=8.0).overflow
        hook.remove()
        assert not take_step(pipeline, BATCH, padded=True, loss_scale=4.0).overflow


def train_frozen(send, receive, skip_frozen):
    stages = join(send, receive, is_frozen=True)
    plan = "delta(raw,first=raw,ref=fp32)", "raw"
    with contextlib.closing(make_pipeline(stages, plan, skip_frozen=skip_frozen)) as pipeline:
        return train(pipeline), pipeline.link_counters()[0].rested


def test_a_frozen_stage_with_positions_first_is_skipped():
    model = (lambda embed, x: embed(x.T), lambda head, h: head(h.transpose(0, 1)))
    assert train_frozen(*model, True) == (train_frozen(*model, False)[0], 4)


def test_a_frozen_stage_is_not_replaced_by_folded_references_of_other_samples():
    model = (
        lambda embed, x: embed(x.T).flatten(0, 1),
        lambda head, h: head(h.view(LENGTH, -1, WIDTH).transpose(0, 1)),
    )
    assert train_frozen(*model, True) == train_frozen(*model, False)


def test_the_cache_has_a_limit_by_default():
    with (
        mock.patch("thinwire.pipeline.pipeline.RAM", 1000),
        open_pipeline(make_stages("positions")) as pipeline,
    ):
        train(pipeline)
        sizes = [store.nbytes for _, store in pipeline._references.stores]
    assert 0 < max(sizes) <= 1000


@pytest.mark.long
@pytest.mark.parametrize("layout", ["positions", "folded", "unpadded"])
def test_a_restored_run_continues_to_the_bit(layout, tmp_path):
    stages = make_stages(layout)
    storage = tw.Storage(ram=2500)  # This is too little for all samples.
    with open_pipeline(stages, references=storage) as pipeline:
        train(pipeline, padded=True)
        take_step(pipeline, [5, 4, 6, 7])
        saved = pipeline.checkpoint(tmp_path)
        copies = make_stages(layout)
        for copy, stage in zip(copies, stages, strict=True):
            copy.submod.load_state_dict(stage.submod.state_dict())
        expected = train(pipeline)
    with open_pipeline(copies, references=storage) as pipeline:
        assert pipeline.restore(tmp_path, saved) == []
        assert train(pipeline) == expected


@pytest.mark.long
@pytest.mark.parametrize("plan", ["delta", "predicted", "weighted"])
def test_a_checkpoint_from_a_link_that_did_not_compress_is_restored(plan, tmp_path):
    with (
        mock.patch.object(assembly, "_find_rows", return_value=None),
        open_pipeline(make_stages("positions"), plan) as pipeline,
    ):
        train(pipeline)
        saved = pipeline.checkpoint(tmp_path)
    with open_pipeline(make_stages("positions"), plan) as pipeline:
        assert "samples are sent as first visits" in pipeline.restore(tmp_path, saved)[0]
        train(pipeline)
        assert are_ends_equal(pipeline)


@pytest.mark.long
def test_positions_first_still_train_with_as_many_rows_as_positions():
    with open_pipeline(make_stages("positions", rows=LENGTH)) as pipeline:
        losses = [take_step(pipeline, [*range(12), *range(4)]).loss for _ in range(3)]
    assert losses == sorted(losses, reverse=True)


@pytest.mark.parametrize(("plan", "count"), [("delta", 1), ("raw", 0)])
def test_an_edge_that_cannot_compress_names_the_shape(plan, count, caplog):
    stages = join(
        lambda embed, x: embed(x).permute(2, 1, 0), lambda head, h: head(h.permute(2, 1, 0))
    )
    with open_pipeline(stages, plan):
        assert caplog.text.count(str([WIDTH, LENGTH, ROWS])) == count

"""The adapter of ``examples/megatron_pipeline.py`` compresses Megatron-Core's schedules.

The suite ``megatron`` runs this file, with the newest release of Megatron-Core for this Python.
"""

from __future__ import annotations

import dataclasses
import re
from functools import partial

import pytest
import torch
import torch.distributed as dist
from torch import nn

from tests.forks import as_ranks, script

pytest.importorskip("megatron.core")

from examples import megatron_pipeline as example

EPOCHS = 2
#: The options of the links in each run. The adapter can't be removed, so the run without is first.
RUNS = {"uncompressed": None, "raw": {"forward": "raw", "backward": "raw"}, "compressed": {}}


@dataclasses.dataclass
class Layout:
    """The ranks, the stages on each of them, and further settings of Megatron."""

    ranks: int
    chunks: int
    settings: dict[str, bool]


LAYOUTS = {
    # A middle stage forwards the samples' ids. The shapes are sent ahead of the tensors.
    "1F1B": Layout(3, 1, {"variable_seq_lengths": True}),
    # Activations and gradients go to the same rank, and several receives are under way at once.
    "interleaved": Layout(2, 2, {"batch_p2p_comm": False, "overlap_p2p_comm": True}),
}


@dataclasses.dataclass
class Run:
    """The results of one run on one rank. The reports are from before and after its evaluation."""

    losses: list[float]
    held_out_loss: float
    weights: torch.Tensor
    trained: dict[str, int]
    evaluated: dict[str, int]


def train(layout: Layout, options: dict[str, str] | None) -> Run:
    torch.manual_seed(0)
    model = example.build_model(
        # As in Megatron-LM, an output is freed when its send has started. With gloo's own sends,
        # that would spoil the message.
        deallocate_pipeline_outputs=options is not None,
        # The default would refuse `variable_seq_lengths`, even without experts.
        moe_token_dispatcher_type="alltoall",
        **layout.settings,
    )
    optimizer = example.build_optimizer(model)
    links = None if options is None else example.compress_megatron(model, **options)
    report = dict if links is None else links.report
    text, held_out = example.generate_text()
    losses = [example.train_epoch(model, optimizer, text, epoch) for epoch in range(EPOCHS)]
    trained = report()
    held_out_loss = example.evaluate(model, held_out)
    weights = nn.utils.parameters_to_vector(nn.ModuleList(model).parameters()).detach()
    run = Run(losses, held_out_loss, weights, trained, report())
    if links is not None:
        links.close()
    return run


def save_runs(layout: Layout) -> None:
    example.start_megatron(layout.chunks)
    runs = {name: train(layout, options) for name, options in RUNS.items()}
    torch.save(runs, f"rank-{dist.get_rank()}.pt")
    dist.destroy_process_group()


@pytest.fixture(scope="module", params=LAYOUTS.values(), ids=list(LAYOUTS))
def layout(request) -> Layout:
    return request.param


@pytest.fixture(scope="module")
def ranks(layout, tmp_path_factory) -> list[dict[str, Run]]:
    folder = tmp_path_factory.mktemp("runs")
    as_ranks(partial(save_runs, layout), layout.ranks, folder)
    return [torch.load(folder / f"rank-{k}.pt", weights_only=False) for k in range(layout.ranks)]


def test_raw_links_give_the_weights_and_losses_of_megatron_to_the_bit(ranks):
    for runs in ranks:
        assert torch.equal(runs["raw"].weights, runs["uncompressed"].weights)
        assert runs["raw"].losses == runs["uncompressed"].losses
        assert runs["raw"].held_out_loss == runs["uncompressed"].held_out_loss


def test_each_rank_sends_under_a_quarter_of_the_bytes(ranks):
    for runs in ranks:
        report = runs["compressed"].trained
        assert 0 < report["sent_bytes"] < report["uncompressed_bytes"] / 4


def test_each_sample_is_revisited_on_each_link_from_the_second_epoch_on(layout, ranks):
    edges = layout.ranks * layout.chunks - 1
    revisits = sum(runs["compressed"].trained["revisits"] for runs in ranks)
    assert revisits == edges * (EPOCHS - 1) * example.SAMPLES


def test_an_evaluation_sends_compressed_activations_and_no_gradients(layout, ranks):
    def count(name: str) -> int:
        runs = [runs["compressed"] for runs in ranks]
        return sum(run.evaluated[name] - run.trained[name] for run in runs)

    edges = layout.ranks * layout.chunks - 1
    values = edges * example.HELD_OUT * example.LENGTH * example.WIDTH
    # A first visit takes 3.7 bits a value with two ranks and 4 with three, and its tokens.
    assert 3.6 <= 8 * count("forward_bytes") / values < 4.3
    assert count("backward_bytes") == 0


def test_an_evaluation_leaves_the_cache_as_it_is(ranks):
    # Megatron's outputs have a `grad_fn` even under `torch.no_grad()`.
    for runs in ranks:
        run = runs["compressed"]
        assert run.evaluated["cache_bytes"] == run.trained["cache_bytes"]


def test_compressed_training_ends_near_the_uncompressed_loss(ranks):
    result = ranks[-1]["compressed"]
    expected = ranks[-1]["uncompressed"]
    # The comparison would mean nothing if the model did not learn.
    assert expected.held_out_loss < 0.75 * expected.losses[0]
    assert result.losses[-1] == pytest.approx(expected.losses[-1], rel=0.01)
    assert result.held_out_loss == pytest.approx(expected.held_out_loss, rel=0.01)


def test_the_example_learns_from_under_a_quarter_of_the_bytes(tmp_path):
    run = script(example.__file__, "--epochs", "2", "--chunks", "2")
    lines = as_ranks(run, 2, tmp_path).splitlines()
    first, second = (float(line.split()[-1]) for line in lines if line.startswith("epoch "))
    assert second < first
    percent = re.fullmatch(r"the stages have sent (.+)% of the uncompressed bytes", lines[-1])
    assert float(percent[1]) < 25

"""A stored spec counts by its meaning, since another release may have printed it otherwise."""

import json

import pytest
import torch
from torch import nn

import thinwire as tw


def tied_pipeline(rank):
    """Return a pipeline whose two stages share a weight, and whose links learn predictions."""
    torch.manual_seed(0)
    layer = nn.Linear(64, 64)
    x = torch.empty(2, 4, 64, device="meta", requires_grad=True)
    stage = tw.PipelineStage(layer, rank, 2, input_args=x, output_args=x)
    schedule = tw.build_schedule("GPipe", [stage], 2, nn.MSELoss())
    plan = tw.Plan("predicted(int4,by=position)", "int8", tied="ef(int4)")
    return tw.Pipeline(schedule, [stage], plan, tied={"weight": layer.weight})


def restored(rank, world, folder, old, new):
    """Return the notes of a restore after ``old`` became ``new``, and whether counters go on."""
    first = tied_pipeline(rank)
    x = torch.randn(4, 4, 64)
    inputs = [] if rank else [x]
    first.step(*inputs, target=x, sample_ids=torch.arange(4))
    saved = json.dumps(first.checkpoint(folder / str(rank)))
    counted = [counter.state() for counter in first.link_counters()[:-1]]
    first.close()
    assert old in saved
    second = tied_pipeline(rank)
    notes = second.restore(folder / str(rank), json.loads(saved.replace(old, new)))
    goes_on = [counter.state() for counter in second.link_counters()[:-1]] == counted
    second.close()
    return notes, goes_on


def test_a_link_keeps_its_state_if_its_spec_names_a_default(pool, tmp_path):
    found = pool.run(restored, tmp_path, "(int4", "(int4:round=nearest")
    assert found == [([], True)] * 2


@pytest.mark.parametrize(
    ("old", "new", "says"),
    [
        ("predicted(int4", "predicted(int5", "learns its predictions from scratch"),
        ("ef(int4", "ef(gone", "the error feedback of tied gradients is dropped"),
    ],
)
def test_a_link_drops_the_state_of_another_spec_and_says_so(old, new, says, pool, tmp_path):
    (notes, goes_on), _ = pool.run(restored, tmp_path, old, new)
    assert says in "\n".join(notes)
    assert not goes_on

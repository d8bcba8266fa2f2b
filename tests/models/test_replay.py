"""An output that was traced without values is recomputed from the tensors that it depends on."""

import torch

from thinwire.models.tracing.replay import Recording


def biases(table, hidden):
    """Return a tensor that depends on ``table`` alone, and one that depends on ``hidden`` too."""
    bias = table[torch.arange(3, device=table.device)] * 2.0
    bias.add_(1.0)
    bias[0] = -1.0
    return bias, hidden + bias


def test_a_replay_repeats_in_place_operations_and_needs_no_other_input():
    table, hidden = torch.empty(5, device="meta"), torch.empty(3, device="meta")
    with Recording() as recording:
        bias, _ = biases(table, hidden)
    replay = recording.trace_back(bias)
    assert id(hidden) not in replay.needed_ids
    assert replay({id(table): torch.arange(5.0)}, torch.device("cpu")).tolist() == [-1, 3, 5]

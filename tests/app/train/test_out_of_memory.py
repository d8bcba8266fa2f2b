"""The settings that need less memory, and the advice when none is left."""

import re

import pytest
import torch

from thinwire.app.config import by_name
from thinwire.app.planning.resolve import resuming
from thinwire.app.train import out_of_memory

ERROR = torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 20.00 MiB.")
LORA = {"model.kind": "causal-lm", "model.path": "base", "lora.rank": 8, "nproc": 2}


def ladder(values):
    """Return the settings of a run after each time that it runs out of memory."""
    configs = [by_name.build(values)]
    while changes := out_of_memory.next_memory_saving(configs[-1]):
        values = values | changes
        configs.append(by_name.build(values))
    return configs


@pytest.mark.parametrize("more", [{}, {"pipeline.microbatches": 2}, {"train.recompute_above": "9"}])
def test_relief_ends_with_single_samples_and_changes_only_what_a_resumed_run_may(more):
    first, *_, last = ladder(LORA | {"train.batch": 8} | more)
    assert not [*resuming.iter_forbidden_changes(first, last)]
    assert last.train.recompute
    assert last.pipeline.microbatch_tokens == 1 or last.microbatch_rows == 1


@pytest.mark.parametrize("config", [*ladder(LORA), by_name.build({})])
def test_a_run_with_a_checkpoint_is_advised_only_what_it_accepts_and_lacks(config):
    line = out_of_memory.explain_oom(ERROR, "--model.context", config, is_saved=True)
    named = {name.replace("-", "_") for name in re.findall(r"--([\w.-]+\w)", line)}
    for entry in by_name.iter_settings():
        assert entry.name not in named or entry.resumable or entry.name.startswith("pipeline.")
    assert not (config.train.recompute and "train.recompute" in named)


def test_a_run_without_a_checkpoint_is_also_advised_a_narrower_dtype():
    line = out_of_memory.explain_oom(ERROR, "--model.context", by_name.build(LORA))
    assert line.endswith("set --model.dtype nf4, or lower --model.context")


@pytest.mark.parametrize("device", ["cpu", "cuda"])
def test_offloading_is_the_last_advice_where_it_frees_memory(device):
    *_, last = ladder(LORA | {"device": device})
    line = out_of_memory.explain_oom(ERROR, "--model.context", last, is_saved=True)
    assert ("--train.offload" in line) == (device == "cuda")

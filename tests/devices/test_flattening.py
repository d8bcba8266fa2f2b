"""Flattened texts on a device: their results, their launches and their memory."""

import pytest
import torch
import transformers

from tests.devices.common import KIND, on_an_accelerator, on_cuda, simulated
from tests.devices.test_memory import peak_of
from tests.devices.test_quantized import Kernels, computing_in, with_weights
from tests.models import test_flattening, todays
from thinwire.models import loading

pytestmark = on_an_accelerator


@simulated
@pytest.mark.parametrize("family", ["qwen3.5", "gpt-oss", "granitemoehybrid"])
def test_a_shared_prefix_has_the_loss_and_gradient_of_separate_chats(family):
    test_flattening.check_shared_prefix(test_flattening.build(family).train(), KIND)


@simulated
@pytest.mark.parametrize("family", ["qwen3.5", "gpt-oss"])
def test_branches_have_the_loss_and_gradient_of_separate_texts(family):
    test_flattening.check_branches(test_flattening.build(family).train(), KIND)


def quantized_stage(family):
    """Return a model of this year as one stage in NF4, with LoRA and micro-batches of 512."""
    config = todays.config_of(family).get_text_config()
    model = loading.build_skeleton("", transformers.AutoModelForCausalLM, config, torch.float32)
    targets = ["in_proj", "q_proj", "v_proj"] if family == "nemotron-h" else "all-linear"
    stage = with_weights(model, "nf4", target_modules=targets)
    stage.tokens_per_pass = 512
    return stage


def train_once(stage, lengths, **options):
    ids = torch.randint(20, 64, (len(lengths), max(lengths))).to(KIND)
    with computing_in(torch.bfloat16):
        logits = stage(ids, lengths=torch.tensor(lengths), **options)
    logits.float().sum().backward()


@simulated
@on_cuda
@pytest.mark.parametrize("family", ["qwen3.5", "gpt-oss", "nemotron-h"])
def test_four_chats_take_about_the_launches_of_one_of_their_joint_length(family):
    stage = quantized_stage(family)
    train_once(stage, [3, 9])  # This tries the attention kernels.
    launches = []
    for lengths in ([512], [41, 90, 150, 231]):
        with Kernels() as kernels:
            train_once(stage, lengths)
        launches.append(kernels.launches)
    assert launches[1] <= 1.2 * launches[0]


@simulated
@on_cuda
def test_recurrent_layers_keep_no_activations_for_the_copies_of_a_prefix():
    stage = quantized_stage("qwen3.5")
    alone = peak_of(lambda: train_once(stage, [768]))
    shared = peak_of(lambda: train_once(stage, [64] * 12, prefix_rows=4))
    assert shared <= 1.1 * alone

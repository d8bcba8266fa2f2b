"""Texts that share a row, and a prefix, have the logits and gradients that they have alone."""

import pytest
import torch
import transformers
from torch.nn.utils.rnn import pad_sequence
from transformers import masking_utils

import thinwire as tw
from tests.models import todays
from thinwire.models.flattening import masks, mixers
from thinwire.models.flattening.texts import FlatTexts
from thinwire.models.flattening.trial import try_flattening
from thinwire.models.shells import edit_copy
from thinwire.models.tracing.watched import trace_model

SIZES = {
    "vocab_size": 64,
    "hidden_size": 32,
    "intermediate_size": 32,
    "num_hidden_layers": 4,
    "num_attention_heads": 2,
    "num_key_value_heads": 1,
    "pad_token_id": 0,
    "initializer_range": 0.1,
}
MAMBA = {"mamba_n_heads": 4, "mamba_d_state": 8, "mamba_chunk_size": 8}
#: Families with other layers than this year's, whose names the source does not know either.
OTHERS = {
    "lfm2": {"layer_types": ["conv", "conv", "full_attention", "conv"]},
    "granitemoehybrid": {
        "layer_types": ["mamba", "attention"] * 2,
        "num_local_experts": 0,
        "shared_intermediate_size": 32,
        **MAMBA,
    },
    "falcon_h1": {"mamba_d_ssm": 32, **MAMBA},
    "gemma2": {"head_dim": 16, "sliding_window": 16, "attn_implementation": "eager"},
    "llama4_text": {
        "head_dim": 16,
        "attention_chunk_size": 16,
        "intermediate_size_mlp": 32,
        "num_local_experts": 2,
        "attn_temperature_tuning": False,
    },
}
PREFIX = 50
RESTS = (9, 30, 17, 1)  # With the prefix, some are longer than a window of 64.


def build(family):
    if family == "gemma4-e4b":  # Its twelve blocks amplify the rounding of float32 to about 1e-5.
        return todays.build(family).double()
    if family in todays.FAMILIES:
        return todays.build(family, **{"sliding_window": 64} if family == "gpt-oss" else {})
    torch.manual_seed(0)
    config = transformers.AutoConfig.for_model(family, **SIZES, **OTHERS[family])
    return transformers.AutoModelForCausalLM.from_config(config)


def split(model, count):
    """Return the stages of a model's language model."""
    if not hasattr(model.config, "vision_config"):
        return tw.split(model, count)
    adapter = trace_model(model)
    return tw.split(edit_copy(model, dict.fromkeys(adapter.towers(model))), count, adapter=adapter)


def run_stages(stages, rows, **options):
    inputs = (rows,)
    for stage in stages:
        output = stage(*inputs, **options)
        inputs = output if isinstance(output, tuple) else (output,)
    return output


def assert_same_step(model, found, expected, targets, tolerance=1e-5):
    """Compare the losses of these logits, and their gradients relative to the largest."""
    weights = [*model.parameters()]
    results = []
    for logits in (found, expected):
        loss = torch.nn.functional.cross_entropy(torch.cat(logits), torch.cat(targets))
        model.zero_grad()
        loss.backward()
        results.append((loss.item(), [x.grad.cpu() for x in weights if x.grad is not None]))
    (loss, gradients), (expected_loss, expected_gradients) = results
    assert loss == pytest.approx(expected_loss, abs=1e-5)
    largest = max(float(x.abs().max()) for x in expected_gradients)
    torch.testing.assert_close(gradients, expected_gradients, atol=tolerance * largest, rtol=0)


def draw_texts(sizes, device="cpu"):
    generator = torch.Generator().manual_seed(1)
    return [torch.randint(20, 64, (size,), generator=generator).to(device) for size in sizes]


def check_shared_prefix(model, device="cpu", tolerance=1e-5):
    stages = [stage.to(device) for stage in split(model, 2)]
    prefix, *rests = draw_texts([PREFIX, *RESTS], device)
    expected = [
        model(input_ids=torch.cat([prefix, rest])[None], use_cache=False).logits[0, PREFIX:]
        for rest in rests
    ]
    rows = pad_sequence([*prefix.chunk(2), *rests], batch_first=True)
    lengths = torch.tensor([PREFIX // 2, PREFIX // 2, *RESTS])
    logits = run_stages(stages, rows, lengths=lengths, prefix_rows=2)
    found = [row[:size] for row, size in zip(logits[2:], RESTS, strict=True)]
    assert_same_step(model, found, expected, rests, tolerance)


@pytest.mark.long_except("lfm2-True")
@pytest.mark.parametrize("is_checkpointed", [False, True])
@pytest.mark.parametrize("family", [*todays.FAMILIES, *OTHERS])
def test_chats_with_a_shared_prefix_have_the_loss_and_gradient_of_separate_ones(
    family, is_checkpointed
):
    model = build(family).train()
    if is_checkpointed:
        model.activation_checkpointing_enable()
    # On some CPUs, one of its 65,536 values is rounded to 1.04e-5 of the largest.
    check_shared_prefix(model, tolerance=2e-5 if family == "gemma4-moe" else 1e-5)


@pytest.mark.long_except("lfm2")
@pytest.mark.parametrize("family", [*todays.FAMILIES, *OTHERS])
def test_packed_rows_have_the_loss_and_gradient_of_separate_texts(family):
    model = build(family).train()
    stages = split(model, 2)
    assert all(stage.packs for stage in stages)
    lengths = torch.tensor([[70, 1, 2, 3, 4], [30, 40, 0, 0, 0]])
    texts = draw_texts(lengths[lengths > 0].tolist())
    expected = [model(input_ids=text[None], use_cache=False).logits[0] for text in texts]
    rows = pad_sequence([torch.cat(texts[:5]), torch.cat(texts[5:])], batch_first=True)
    logits = run_stages(stages, rows, lengths=lengths)
    assert_same_step(model, [logits[0], logits[1, :70]], expected, texts)


def check_branches(model, device="cpu", prefix_rows=0):
    """Two chats with one prefix: one has branches at three depths, and the other has none."""
    stages = [stage.to(device) for stage in split(model, 2)]
    prefix, *parts = draw_texts([20, 50, 30, 25, 9, 12], device)
    texts = [torch.cat([prefix, parts[0]])]
    for shared, part in zip((30, 55, 22, 20), parts[1:], strict=True):
        texts.append(torch.cat([texts[-1][:shared], part]))
    whole = [model(input_ids=text[None], use_cache=False).logits[0] for text in texts]
    expected = [logits[-len(part) :] for logits, part in zip(whole, parts, strict=True)]
    rows = [torch.cat([prefix, *parts[:4]]), texts[4]]
    lengths = [[70, -30, 30, -55, 25, -22, 9], [32, *[0] * 6]]
    start = 20
    if prefix_rows:
        rows = [prefix, *(row[20:] for row in rows)]
        lengths = [[20, *[0] * 6], *([first - 20, *rest] for first, *rest in lengths)]
        start = 0
    rows = pad_sequence(rows, batch_first=True)
    logits = run_stages(stages, rows, lengths=torch.tensor(lengths), prefix_rows=prefix_rows)
    found = [logits[-2, start : start + 114], logits[-1, start : start + 12]]
    # Gemma 4 amplifies the rounding of float32 over these lengths.
    assert_same_step(model, found, expected, parts, tolerance=3e-5)


@pytest.mark.long_except("lfm2-1")
@pytest.mark.parametrize("prefix_rows", [0, 1])
@pytest.mark.parametrize("family", [*todays.FAMILIES, *OTHERS])
def test_branches_have_the_loss_and_gradient_of_separate_texts(family, prefix_rows):
    check_branches(build(family).train(), prefix_rows=prefix_rows)


@pytest.mark.parametrize("attention", ["sdpa", "eager"])
@pytest.mark.parametrize("sizes", [[7, 2, 5], [4, 3]], ids=str)
def test_each_text_of_a_row_has_the_masks_of_transformers(sizes, attention):
    rules = {
        "full_attention": masking_utils.causal_mask_function,
        "sliding_attention": masking_utils.sliding_window_causal_mask_function(3),
        "chunked_attention": masking_utils.chunked_causal_mask_function(2, torch.tensor([0])),
    }
    config = transformers.LlamaConfig(attn_implementation=attention)
    config.update({"layer_types": [*rules], "sliding_window": 3, "attention_chunk_size": 2})
    texts = FlatTexts([sizes], sum(sizes))
    arguments = masks.make_arguments(config, masks.MaskForm.BY_LAYER_TYPE, texts, torch.zeros(()))
    positions = [torch.arange(size) for size in sizes]
    assert arguments["position_ids"].tolist() == [torch.cat(positions).tolist()]
    for kind, rule in rules.items():
        expected = torch.block_diag(*(rule(0, 0, x[:, None], x) for x in positions))
        mask = arguments["attention_mask"][kind][0, 0]
        visible = mask == 0 if attention == "eager" else mask
        assert visible.tolist() == expected.tolist(), kind


def test_a_model_that_shares_no_prefix_runs_each_branch_as_a_whole_text():
    torch.manual_seed(0)
    config = transformers.BloomConfig(vocab_size=64, hidden_size=32, n_layer=2, n_head=2)
    check_branches(transformers.BloomForCausalLM(config))


def test_a_call_of_a_mixer_has_at_most_twice_the_positions_of_its_row():
    model = build("lfm2")
    (stage,) = tw.split(model, 1)
    shapes = []
    layer = model.model.layers[0].conv
    forward = layer.forward

    def note_shape(hidden_states, **arguments):
        shapes.append(hidden_states.shape[:2])
        return forward(hidden_states, **arguments)

    layer.forward = note_shape
    rows = torch.ones(21, 60, dtype=torch.int64)
    stage(rows, lengths=torch.tensor([60] + [2] * 20), prefix_rows=1)
    assert sum(texts for texts, _ in shapes) == 20
    assert max(shape.numel() for shape in shapes) <= mixers.MAX_MIXER_FACTOR * 100
    assert layer.forward is note_shape


def test_a_cpu_pads_no_short_text_to_a_far_longer_one():
    model = build("lfm2")
    shapes = []
    layer = model.model.layers[0].conv
    layer.in_proj.register_forward_pre_hook(lambda _, inputs: shapes.append(inputs[0].shape[:2]))
    texts = mixers.WholeTexts(FlatTexts([[30, 200, 20]], 250), torch.device("cpu"), planned=512)
    with texts.apply_to(model, (type(layer),)):
        layer(torch.zeros(1, 250, model.config.hidden_size))
    assert shapes == [(1, 200), (2, 30)]


def test_a_model_that_fails_the_trial_says_why_and_runs_text_by_text():
    # ALiBi counts distances in the row, and not by the positions.
    torch.manual_seed(0)
    config = transformers.BloomConfig(vocab_size=64, hidden_size=32, n_layer=2, n_head=2)
    model = transformers.BloomForCausalLM(config)
    stages = tw.split(model, 2)
    assert not stages[0].packs
    assert "small copy" in stages[0].flattening.obstacle
    texts = draw_texts([5, 7])
    logits = run_stages(stages, torch.cat(texts)[None], lengths=torch.tensor([[5, 7]]))
    assert_same_step(model, [logits[0]], [model(text[None]).logits[0] for text in texts], texts)


def test_a_leak_in_the_last_of_many_blocks_fails_the_trial():
    class Leaking(transformers.LlamaForCausalLM):
        def __init__(self, config):
            super().__init__(config)
            attention = self.model.layers[-1].self_attn
            attention.leaks = True
            attention.o_proj.register_forward_hook(lambda *call: call[-1].cumsum(1))

    config = transformers.LlamaConfig(**SIZES | {"num_hidden_layers": 12})
    assert try_flattening(transformers.LlamaForCausalLM, config).shares_prefixes
    assert not try_flattening(Leaking, config).packs


def test_the_trial_draws_no_random_numbers_of_the_run():
    config = todays.config_of("qwen3.5", num_hidden_layers=8)
    before = torch.get_rng_state()
    assert try_flattening(transformers.Qwen3_5ForConditionalGeneration, config).shares_prefixes
    assert torch.equal(torch.get_rng_state(), before)


@pytest.mark.long
@pytest.mark.parametrize("family", todays.FAMILIES)
def test_the_published_sizes_pass_the_trial(family):
    config = todays.published_config(family)
    assert try_flattening(getattr(transformers, config.architectures[0]), config).shares_prefixes

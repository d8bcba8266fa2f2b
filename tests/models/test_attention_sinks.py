"""Fused attention with sinks gives the results of transformers' eager attention."""

import copy

import torch
from transformers.models.gpt_oss import modeling_gpt_oss

from tests.app.tasks.pretrained.test_adapters import configured
from tests.models import todays
from thinwire.app.tasks.pretrained.meta_model import build_meta_model
from thinwire.models import attention_sinks
from thinwire.models.attention_kernels import Heads

POSITIONS = 37


def train(model, device):
    """Return the logits and gradients of a padded batch, and whether scores were kept."""
    ids = torch.randint(512, (2, POSITIONS), generator=torch.Generator().manual_seed(0))
    mask = torch.ones_like(ids)
    mask[0, 20:] = 0
    mask[1, :3] = 0  # These positions see nothing but the sink.
    saved = []
    with torch.autograd.graph.saved_tensors_hooks(lambda x: saved.append(x) or x, lambda x: x):
        logits = model.to(device)(ids.to(device), attention_mask=mask.to(device)).logits
    gradients = torch.autograd.grad(logits.square().mean(), [*model.parameters()])
    scores = 2, model.config.num_attention_heads, POSITIONS, POSITIONS + 1
    keeps_scores = any(x.shape == scores and x.requires_grad for x in saved)
    return [x.cpu() for x in (logits, *gradients)], keeps_scores


def test_logits_and_gradients_are_those_of_eager_attention_without_its_scores(device):
    eager = todays.build("gpt-oss", num_hidden_layers=2, sliding_window=8)
    eager.set_experts_implementation("eager")
    for layer in eager.model.layers:
        layer.self_attn.sinks.data = torch.tensor([-3.0, 0.0, 1.0, 6.0])
    fused = copy.deepcopy(eager)
    attention_sinks.fuse_attention_with_sinks(fused)
    expected, keeps_scores = train(eager, "cpu")
    assert keeps_scores
    results, keeps_scores = train(fused, device)
    assert not keeps_scores
    torch.testing.assert_close(results, expected, rtol=1e-4, atol=1e-5)


def test_another_kind_of_sink_fails_the_trial():
    def with_twice_the_values(layer, query, key, value, *args, **kwargs):
        attend = modeling_gpt_oss.eager_attention_forward
        return attend(layer, query, key, 2 * value, *args, **kwargs)

    layer = modeling_gpt_oss.GptOssAttention(todays.config_of("gpt-oss"), 0)
    kind = attention_sinks._Kind(torch.device("cpu"), torch.float32, Heads(4, 2, 8, 8), False)
    assert attention_sinks._passes_trial(modeling_gpt_oss.eager_attention_forward, layer, kind)
    assert not attention_sinks._passes_trial(with_twice_the_values, layer, kind)


def test_eager_attention_replaces_a_kernel_with_wrong_gradients(device, monkeypatch, caplog):
    def attend(query, *args, **kwargs):
        return attention(2 * query.detach() - query, *args, **kwargs)

    attention = torch.nn.functional.scaled_dot_product_attention
    monkeypatch.setattr(torch.nn.functional, "scaled_dot_product_attention", attend)
    monkeypatch.setattr(attention_sinks, "_faults", {})
    model = todays.build("gpt-oss", num_hidden_layers=2)
    model.set_experts_implementation("eager")
    attention_sinks.fuse_attention_with_sinks(model)
    _, keeps_scores = train(model, device)
    assert keeps_scores
    assert sum("its gradient of query differs" in line for line in caplog.messages) == 1


def test_a_run_fuses_its_attention(tmp_path):
    todays.save("gpt-oss", tmp_path / "base", num_hidden_layers=1)
    model = build_meta_model(configured(tmp_path))
    assert model.model.layers[0].self_attn.fuses_sinks

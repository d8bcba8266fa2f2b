"""Collaborative Compression, and token merging."""

import copy

import pytest
import torch
from torch import nn
from torch.utils.flop_counter import FlopCounterMode

import thinwire as tw
from tests.models import families
from thinwire.app.tasks.vision.resnet import ResNetStage
from thinwire.models.shrinking.rates import order_stepwise


def cnn():
    return nn.Sequential(
        *(nn.Conv2d(3, 24, 3), nn.BatchNorm2d(24), nn.ReLU(), nn.Conv2d(24, 24, 3, groups=24)),
        *(nn.Conv2d(24, 32, 3, 2, 1), nn.ReLU(), nn.Flatten(), nn.Linear(128, 5)),
    )


def mlp():
    return nn.Sequential(nn.Flatten(), nn.Linear(192, 128), nn.ReLU(), nn.Linear(128, 5))


def resnet():
    return ResNetStage("resnet8", 0, 0, 3, 3, 5)


def batches():
    torch.manual_seed(0)
    return [(torch.randn(8, 3, 8, 8), torch.randint(5, (8,))) for _ in range(3)]


def flops(model, x):
    with FlopCounterMode(display=False) as counter:
        model(x)
    return counter.get_total_flops()


@pytest.mark.long_except("mlp-0.5")
@pytest.mark.parametrize("budget", [0.25, 0.5, 0.8])
@pytest.mark.parametrize("make", [cnn, mlp, resnet])
def test_the_budget_is_met_and_the_layout_rebuilds_the_model(make, budget):
    data, model = batches(), make().eval()
    x, before = data[0][0], copy.deepcopy(model.state_dict())
    shrunk = tw.collaborative_compress(model, budget, data)
    assert flops(shrunk.model, x) / flops(model, x) == pytest.approx(budget, rel=0.01)
    torch.testing.assert_close(model.state_dict(), before, rtol=0, atol=0)
    tw.apply_layout(model, shrunk.layout)
    model.load_state_dict(shrunk.model.state_dict())
    assert torch.equal(model(x), shrunk.model(x))


@pytest.mark.long
def test_dead_channels_and_low_rank_are_both_found():
    data, model = batches(), nn.Sequential(*mlp()[:3], nn.Linear(128, 128))
    model[1].weight.data = torch.randn(128, 16) @ torch.randn(16, 192) / 20
    model[3].weight.data[:, 32:] = 0
    x, errors = data[0][0], {}
    data = [(x, model(x).detach() + 0.01 * torch.randn(8, 128)) for x, _ in data]

    def loss(model, batch):
        return nn.functional.mse_loss(model(batch[0]), batch[1])

    for method in ("both", "prune", "decompose"):
        shrunk = tw.collaborative_compress(model, 0.2, data, loss=loss, method=method)
        errors[method] = float((shrunk.model(x) - model(x)).detach().norm())
    assert errors["both"] < 1e-3 * min(errors["prune"], errors["decompose"])


@pytest.mark.long
@pytest.mark.parametrize("name", ["GPT2LMHeadModel", "LlamaForCausalLM"])
def test_a_tied_head_is_named_and_the_rest_is_pruned(name, caplog):
    model, ids = families.made(name), families.tokens(4)
    model.lm_head.weight = model.get_input_embeddings().weight
    shrunk = tw.collaborative_compress(
        model, 0.7, [{"input_ids": ids, "labels": ids}], method="prune"
    )
    assert "not shrunk: lm_head: its weight is tied" in caplog.text
    assert all(".mlp." in layer for layer in shrunk.layout)
    assert shrunk.after.flops / shrunk.before.flops == pytest.approx(0.7, rel=0.01)


def test_the_stepwise_choice_drops_a_channel_whose_components_have_gone():
    # Ten channels share one strong component. The last is larger than each, but has two weak ones.
    matrix = torch.zeros(3, 11, 2)
    matrix[0, :10, 0] = 1
    matrix[1:, 10] = 0.8 * torch.eye(2)
    assert matrix.square().sum((0, 2)).argmax() == 10
    assert order_stepwise(matrix.flatten(1), 11)[-1] == 10


def test_a_layer_whose_weight_is_read_stays():
    class Reads(nn.Sequential):
        def forward(self, x):
            return super().forward(x.to(self[3].weight.dtype))

    shrunk = tw.collaborative_compress(Reads(*mlp()), 0.5, batches())
    assert (list(shrunk.left), list(shrunk.layout)) == (["3"], ["1"])


def test_what_is_in_a_kept_module_stays_and_a_misspelt_name_is_refused():
    model = nn.Sequential(mlp()[:3], nn.Sequential(nn.Linear(128, 128), nn.Linear(128, 5)))
    assert list(tw.collaborative_compress(model, 0.7, batches(), keep="1").layout) == ["0.1"]
    with pytest.raises(ValueError, match="'head' names no module"):
        tw.collaborative_compress(model, 0.7, batches(), keep="head")


def test_channels_stay_that_a_head_reads_in_training_alone():
    class Auxiliary(nn.ModuleList):
        def forward(self, x):
            x = self[0](x)
            return self[1](x) + (self[2](x) if self.training else 0)

    model, data = Auxiliary([mlp()[:3], nn.Linear(128, 5), nn.Linear(128, 5)]), batches()
    assert tw.collaborative_compress(model, 0.5, data).model(data[0][0]).shape == (8, 5)


@pytest.mark.parametrize(("budget", "why"), [(50, "not a fraction"), (1e-4, "out of reach")])
def test_budgets_that_cannot_be_are_refused(budget, why):
    with pytest.raises(ValueError, match=why):
        tw.collaborative_compress(mlp(), budget, batches())


def test_equal_tokens_are_merged_first_and_the_order_stays():
    x = torch.eye(5)[None]
    assert torch.equal(tw.merge_tokens(x[:, [0, 1, 2, 3, 1, 4, 3]], 2), x)


def test_the_last_token_is_the_mean_of_all():
    x = torch.randn(3, 12, 4)
    expected = torch.stack([x[:, 0], x[:, 1:].mean(1)], 1)
    torch.testing.assert_close(tw.merge_tokens(x, 10), expected)


@pytest.mark.long
@pytest.mark.parametrize("name", ["timm vit", "torchvision vit"])
def test_stages_go_on_with_fewer_tokens(name):
    stages, x = tw.split(families.IMAGES[name](), 2), torch.randn(2, 3, 32, 32)
    tokens = stages[0](x).shape[1]
    for stage in stages:
        stage.merge_tokens(2)
    assert stages[0](x).shape[1] == stages[1].arguments(x)[0][0].shape[1] == tokens - 2
    assert stages[1](stages[0](x)).shape == (2, families.CLASSES)

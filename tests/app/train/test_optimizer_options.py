"""The options of optimizers: those that a subclass inherits, and Trainer's settings of Adam."""

import pytest
import torch
from torch import nn

import thinwire as tw
from thinwire.app.config.config import ConfigError, TrainConfig
from thinwire.app.train.build import build_optimizer
from thinwire.optim import optimizer


class Heavy(torch.optim.SGD):
    def __init__(self, params, lr, momentum: float = 0.75, **others):
        super().__init__(params, lr, momentum=momentum, **others)


def settings_of(spec):
    tw.register_optimizer("heavy")(Heavy)
    return optimizer(spec).over([nn.Parameter(torch.ones(1))], lr=0.1).defaults


@pytest.mark.usefixtures("registry")
def test_a_subclass_keeps_the_default_that_it_has_changed():
    assert settings_of("heavy")["momentum"] == 0.75


@pytest.mark.usefixtures("registry")
def test_a_subclass_has_the_options_that_it_passes_on():
    assert settings_of("heavy(dampening=0.5)")["dampening"] == 0.5


@pytest.mark.parametrize(
    ("given", "betas", "eps"),
    [
        ({"adam_beta1": 0.5}, (0.5, 0.95), 1e-8),
        ({"adam_beta2": 0.5}, (0.9, 0.5), 1e-8),
        ({"adam_epsilon": 0.5}, (0.9, 0.95), 0.5),
    ],
)
def test_a_setting_of_adam_replaces_only_its_own_default(given, betas, eps):
    made = build_optimizer(TrainConfig(**given), [nn.Linear(2, 2)])
    assert (made.defaults["betas"], made.defaults["eps"]) == (betas, eps)


def test_a_setting_of_adam_is_refused_for_sgd():
    with pytest.raises(ConfigError, match="sgd has no betas"):
        build_optimizer(TrainConfig(optimizer="sgd", adam_beta1=0.5), [nn.Linear(2, 2)])

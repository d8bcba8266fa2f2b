"""What names an optimizer, what of it a string gives, and what is refused."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch

import thinwire as tw
from tests.app.train_line import read_arguments
from tests.blocks import PLUGINS
from thinwire.app.config import plugins
from thinwire.app.config.config import ConfigError
from thinwire.app.planning.resolve.resolve import resolve
from thinwire.optim import optimizer


@pytest.mark.parametrize(
    ("spec", "kind", "options"),
    [
        ("adamw", torch.optim.AdamW, {"betas": (0.9, 0.95), "eps": 1e-8}),
        ("adamw(betas=0.8/0.99,eps=1e-6)", torch.optim.AdamW, {"betas": (0.8, 0.99), "eps": 1e-6}),
        ("sgd", torch.optim.SGD, {"momentum": 0.9, "nesterov": True}),
        ("sgd(momentum=0)", torch.optim.SGD, {"momentum": 0.0, "nesterov": False}),
        ("quantized-adam(int8,warmup=3)", tw.QuantizedAdam, {"eps": 1e-8}),
        ("onebit-adam(warmup=3)", tw.OneBitAdam, {"betas": (0.9, 0.999)}),
    ],
)
def test_a_string_names_an_optimizer_and_its_options(
    spec: str, kind: type, options: dict[str, Any]
) -> None:
    named = optimizer(spec)
    assert optimizer(str(named)) == named
    groups = [{"params": [torch.nn.Parameter(torch.ones(2, 2))], "weight_decay": 0.5}]
    made = named.over(groups, 0.25, transport=tw.MemoryTransport(1), seed=3)
    assert isinstance(made, kind)
    (group,) = made.param_groups
    assert (group["lr"], group["weight_decay"]) == (0.25, 0.5)
    assert {name: group[name] for name in options} == options


@pytest.mark.parametrize(
    ("spec", "message"),
    [
        ("adam", "unknown optimizer 'adam'; did you mean 'adamw'?"),
        ("int4", "unknown optimizer 'int4'"),
        ("sgd:momentum=0", "in parentheses, as sgd(momentum=…)"),
        ("sgd(momentun=0)", "did you mean 'momentum'?"),
        ("sgd(int4)", "sgd has no option 'int4'"),
        ("adamw(betas=0.9)", "betas=0.9 is not 2 numbers with / between them"),
        ("quantized-adam", "needs warmup, as in quantized-adam(warmup=…)"),
    ],
)
def test_a_mistake_is_told_in_one_line(spec: str, message: str) -> None:
    with pytest.raises(tw.SpecError) as caught:
        optimizer(spec)
    assert message in str(caught.value)


@pytest.mark.usefixtures("registry")
def test_one_of_ones_own_has_the_options_that_its_class_takes() -> None:
    assert plugins.load(PLUGINS / "lion.py") == ["optimizer lion"]
    made = optimizer("lion(betas=0.8/0.9)").over([torch.nn.Parameter(torch.ones(2))], 0.1)
    assert made.param_groups[0]["betas"] == (0.8, 0.9)


def test_a_codec_may_have_an_optimizers_name() -> None:
    with pytest.raises(tw.SpecError, match="unknown codec or scheme 'sgd'"):
        tw.codec("sgd")


@pytest.mark.usefixtures("registry")
def test_a_function_is_an_optimizer_too_and_what_no_string_can_give_is_refused() -> None:
    @tw.register_optimizer("plain", momentum=0.5)
    def plain(params: Any, lr: float, momentum: float, name: str = "x") -> torch.optim.Optimizer:
        return torch.optim.SGD(params, lr, momentum)

    made = optimizer("plain").over([torch.nn.Parameter(torch.ones(2))], 0.1)
    assert made.param_groups[0]["momentum"] == 0.5
    assert str(optimizer("plain(momentum=0.5,name=y)")) == "plain(name=y)"

    def without(params: Any) -> torch.optim.Optimizer:
        return torch.optim.SGD(params)

    def odd(params: Any, lr: float, norm: Callable[..., Any]) -> torch.optim.Optimizer:
        return torch.optim.SGD(params, lr)

    with pytest.raises(ValueError, match="without does not take lr"):
        tw.register_optimizer("without")(without)
    with pytest.raises(ValueError, match="odd: a string cannot express norm"):
        tw.register_optimizer("odd")(odd)
    with pytest.raises(ValueError, match="taken by"):
        tw.register_optimizer("sgd")(plain)


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["--train.optimizer=adamw2"], "unknown optimizer 'adamw2'; did you mean 'adamw'?"),
        (["--train.optimizer=adamw(betas=2/3)"], "Invalid beta parameter at index 0: 2.0"),
        (
            ["--train.optimizer=onebit-adam(warmup=3)", "--parallel.data=2", "--gradients=int8"],
            "averages over all replicas by itself, in every step; leave either out",
        ),
        (["--forward=powersgd:4"], "powersgd:4 is neither a codec nor a scheme"),
        (["--parallel.data=2", "--gradients=dgc:0.1"], "--train.optimizer 'sgd(momentum=0)'"),
        (["--parallel.data=2", "--gradients=local(every=0)"], "every=0 is not a number of steps"),
        (
            ["--parallel.data=2", "--gradients=local(every=3)", "--parallel.sync-every=4"],
            "says when; leave --parallel.sync-every out",
        ),
    ],
)
def test_what_does_not_go_together_is_refused_before_a_run(words: list[str], message: str) -> None:
    with pytest.raises(ConfigError) as caught:
        resolve(read_arguments(words))
    assert message in str(caught.value)


def test_gradients_say_when_they_are_averaged() -> None:
    words = ["--parallel.data=2", "--gradients=local(int8,every=3,lr=1,momentum=0)"]
    config = resolve(read_arguments(words))
    parallel = config.parallel
    assert (parallel.sync_every, parallel.outer_lr, parallel.outer_momentum) == (3, 1.0, 0.0)
    assert config.plan.gradients == "int8"
    words = ["--parallel.data=2", "--gradients=dgc:0.1", "--train.optimizer=sgd(momentum=0)"]
    resolve(read_arguments(words))

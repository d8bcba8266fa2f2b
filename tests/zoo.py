"""The architectures that people use most, each trained in stages: ``make test-all SUITES=zoo``."""

from __future__ import annotations

import math
import tomllib
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor
from torch.nn.functional import cross_entropy

import thinwire as tw
from tests.models.families import VOCAB
from thinwire.models.tracing.inputs import get_input_names, get_logits, make_example
from thinwire.pipeline.single_process import process_group

SIZES = {
    "hidden_size": 16,
    "num_hidden_layers": 4,
    "num_attention_heads": 2,
    "intermediate_size": 32,
    "vocab_size": VOCAB,
    "max_position_embeddings": 64,
    "bos_token_id": 1,
    "eos_token_id": 2,
    "pad_token_id": 0,
}
MODELS = tomllib.loads(Path(__file__).parent.joinpath("models", "zoo.toml").read_text())
ROWS, PARTS = 4, 2
#: Its convolutions round by how their input lies in memory, which no message tells.
ROUNDED = ("ConvNextForImageClassification",)


def made(name: str) -> Any:
    import transformers

    more = dict(MODELS[name])
    sizes = dict(SIZES) if more.pop("sizes", True) else {}
    if more.pop("no_positions", False):
        del sizes["max_position_embeddings"]
    kind = getattr(transformers, name)
    config = kind.config_class(**(sizes | more))
    for key, value in vars(config).items():
        if "drop" in key and isinstance(value, float):
            setattr(config, key, 0.0)
    config.use_cache = False  # with it some attend in another order
    if name.startswith("DebertaV2"):
        config._attn_implementation = "eager"
    torch.manual_seed(3)
    model = kind(config).eval()
    with torch.no_grad():  # what begins as 0 or 1 would hide a mistake
        for parameter in model.parameters():
            parameter.add_(torch.randn_like(parameter), alpha=0.05)
    return model


def entering(model: Any) -> dict[str, Tensor]:
    """A batch of each input, of unlike lengths."""
    inputs = {}
    for number, name in enumerate(get_input_names(model)):
        x = make_example(name, model.config)[:1]
        shape = ROWS, *x.shape[1:]
        if not x.is_floating_point():
            inputs[name] = torch.randint(3, VOCAB, (ROWS, x.shape[1] - number))
        elif name == "pixel_values" and x.shape[-1] == 224:  # any size will do
            inputs[name] = torch.randn(ROWS, 3, 64, 64)
        else:
            inputs[name] = torch.randn(shape)
    return inputs


def loss_of(output: Tensor, target: Tensor) -> Tensor:
    """The mean of cross-entropies; of all but its last dimension a target has one class each."""
    return cross_entropy(output.reshape(-1, output.shape[-1]), target.reshape(-1))


def whole(model: Any, inputs: dict[str, Tensor]) -> tuple[Tensor, float, dict[str, Any]]:
    """Classes to learn, and loss and gradients of one process in as many micro-batches."""
    with torch.no_grad():
        target = get_logits(model(**inputs)).argsort(-1)[..., 0]
    losses = []
    for cut in torch.arange(ROWS).chunk(PARTS):
        part = {name: x[cut] for name, x in inputs.items()}
        loss = loss_of(get_logits(model(**part)), target[cut]) / PARTS
        loss.backward()
        losses.append(loss.item())
    gradients = {name: p.grad for name, p in model.named_parameters()}
    model.zero_grad()
    return target, math.fsum(losses), gradients


def trained(
    stages: Sequence[tw.ModelStage], batch: Any, codec: str, steps: int, **more: Any
) -> list[float]:
    """The losses of some steps through the real links; the last one's gradients stay."""
    inputs, target = batch
    placed = [stage.on_pipeline(*(x[: ROWS // PARTS] for x in inputs)) for stage in stages]
    schedule = tw.build_schedule("Interleaved1F1B", placed, PARTS, loss_of)
    pipeline = tw.Pipeline(schedule, placed, tw.Plan(codec, codec), **more)
    parameters = dict.fromkeys(p for s in stages for p in s.parameters())  # some are tied
    optimizer = torch.optim.Adam(parameters, 3e-3)
    losses = []
    for _ in range(steps):
        optimizer.zero_grad()
        given = inputs if stages[0].stage_index == 0 else ()
        losses.append(pipeline.step(*given, target=target).loss)
        if steps > 1:
            optimizer.step()
    pipeline.close()
    return losses


@pytest.fixture(scope="module")
def group() -> Iterator[None]:
    with process_group():
        yield


@pytest.mark.parametrize("name", MODELS)
def test_two_stages_train_as_the_model_does(name: str, group: None) -> None:
    model = made(name)
    inputs = entering(model)
    target, loss, gradients = whole(model, inputs)
    batch = tuple(inputs.values()), target
    stages = tw.split(model, 2, example=batch[0])
    (exact,) = trained(stages, batch, "raw", 1, transport=tw.MemoryTransport())
    assert exact == pytest.approx(loss, rel=1e-6) if name in ROUNDED else exact == loss
    largest = max(float(g.abs().max()) for g in gradients.values() if g is not None)
    for key, parameter in model.named_parameters():
        if gradients[key] is None:
            assert parameter.grad is None or not parameter.grad.any()
        else:
            assert float((parameter.grad - gradients[key]).abs().max()) <= 1e-5 * largest, key
    losses = trained(stages, batch, "int4", 4, transport=tw.MemoryTransport())
    assert losses[-1] < losses[0]

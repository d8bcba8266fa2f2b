"""Models in stages compute what they compute as a whole."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn

import thinwire as tw
from tests.models.families import CLASSIFIERS, EAGER, FAMILIES, IMAGES, LENGTH, made, tokens
from thinwire.app.config import plugins


def run(stages: list[tw.ModelStage], x: Tensor, lengths: Tensor | None = None) -> Tensor:
    with torch.no_grad():
        for stage in stages:
            x = stage(x, lengths=lengths)
    return x


@pytest.mark.long_except(
    "Llama*-sdpa", "Qwen2For*-sdpa", "Qwen3Moe*-sdpa", "GPT2*-sdpa", "Bert*-sdpa"
)
@pytest.mark.parametrize("attention", ["eager", "sdpa"])
@pytest.mark.parametrize("name", FAMILIES)
def test_stages_compute_the_same_logits_to_the_bit(name: str, attention: str) -> None:
    if name in EAGER and attention != "eager":
        pytest.skip("it attends in one way alone")
    model = made(name, attention).eval()
    x, lengths = tokens(3), torch.tensor([LENGTH, 5, 1])
    mask = (torch.arange(LENGTH) < lengths[:, None]).long()
    with torch.no_grad():
        whole, padded = model(x).logits, model(x, attention_mask=mask).logits
    for count in (1, 2, 4):
        stages = tw.split(model, count)
        assert torch.equal(run(stages, x), whole)
        assert torch.equal(run(stages, x, lengths), padded)


@pytest.mark.parametrize("name", FAMILIES)
def test_the_parts_of_a_model_have_its_names_and_its_very_weights(name: str) -> None:
    model = made(name)
    found: dict[str, Tensor] = {}
    for stage in tw.split(model, 3):
        found |= stage.state_dict(keep_vars=True)
    expected = model.state_dict(keep_vars=True)
    assert found.keys() == expected.keys()
    assert all(found[key] is expected[key] for key in expected)


@pytest.mark.long_except("torchvision vit-params", "torchvision vit-time", "torchvision vit-memory")
@pytest.mark.parametrize("balance", ["params", "time", "memory"])
@pytest.mark.parametrize("name", IMAGES)
def test_networks_on_images_are_cut_wherever_it_balances(name: str, balance: Any) -> None:
    model, x = IMAGES[name]().eval(), torch.randn(2, 3, 32, 32)
    stages = tw.split(model, 3, balance, example=x)
    with torch.no_grad():
        assert torch.equal(run_plain(stages, x), model(x))
    assert set().union(*(stage.state_dict() for stage in stages)) == set(model.state_dict())


def run_plain(stages: list[tw.ModelStage], x: Tensor) -> Tensor:
    for stage in stages:
        x = stage(x)
    return x


def test_a_cut_before_what_works_in_place_leaves_the_other_stage_alone() -> None:
    inner = nn.Sequential(nn.ReLU(inplace=True), nn.Linear(4, 4))
    model = nn.Sequential(nn.Linear(4, 4), inner, nn.Linear(4, 2))
    first, second = tw.split(model, 2, [1, 2])
    hidden = first(torch.randn(3, 4)).detach().requires_grad_()
    before = hidden.detach().clone()
    second(hidden).sum().backward()
    assert torch.equal(hidden.detach(), before)
    assert hidden.grad is not None


def sizes(stages: list[tw.ModelStage]) -> list[int]:
    """How many modules each stage has."""
    return [len(list(stage.children())) for stage in stages]


def test_pieces_are_shared_out_as_asked_or_by_what_they_cost() -> None:
    model = nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 8), nn.Linear(8, 8), nn.Linear(8, 800))
    assert sizes(tw.split(model, 2)) == [3, 1]
    assert sizes(tw.split(model, 2, [1, 3])) == [1, 3]
    wide = nn.Sequential(nn.Embedding(10_000, 8), *(nn.Linear(8, 8) for _ in range(4)))
    example = torch.zeros(4, 16, dtype=torch.int64)
    assert sizes(tw.split(wide, 2)) == [1, 4]
    assert sizes(tw.split(wide, 2, "time", example=example)) == [3, 2]


@pytest.mark.parametrize(
    ("count", "balance", "says"),
    [
        (4, "params", "can't be cut into 4 stages: it has 3 pieces"),
        (0, "params", "can't be cut into 0 stages"),
        (2, [3, 3], "add up to 3"),
        (2, "speed", "'params', 'time', 'memory', or a list"),
        (2, "time", "needs example="),
    ],
)
def test_a_cut_that_is_none_is_refused(count: int, balance: Any, says: str) -> None:
    model = nn.Sequential(*(nn.Linear(2, 2) for _ in range(3)))
    with pytest.raises(ValueError, match=says):
        tw.split(model, count, balance)


class Own(nn.Module):
    """A model that nobody knows."""

    def __init__(self) -> None:
        super().__init__()
        self.embed, self.blocks = nn.Linear(3, 4), nn.ModuleList([nn.Linear(4, 4)] * 3)
        self.scale, self.head = nn.Parameter(torch.tensor(2.0)), nn.Linear(4, 2)

    def forward(self, x: Tensor) -> Tensor:
        x = self.embed(x) * self.scale
        for block in self.blocks:
            x = x + block(x)
        logits: Tensor = self.head(x)
        return logits


def test_an_unknown_model_is_refused_with_what_to_write_and_taken_once_that_is_written() -> None:
    model, x = Own(), torch.randn(2, 3)
    with pytest.raises(ValueError, match=r"\(Own, tw.Chain\('embed', 'blocks.\*', 'head'"):
        tw.split(model, 2)

    def block(place: int) -> tw.Step:
        return tw.Step(lambda own, x: x + own.blocks[place](x), (f"blocks.{place}",))

    first = tw.Step(lambda own, x: own.embed(x) * own.scale, ("embed", "scale"))
    tw.register_adapter(Own, tw.Chain(first, *map(block, range(3)), "head"))
    stages = tw.split(model, 3)
    with torch.no_grad():
        assert torch.equal(run_plain(stages, x), model(x))
    # one module three times: its weights are those of several stages
    assert [list(stage.tied) for stage in stages] != [[], [], []]


def test_a_chain_names_the_modules_that_there_are() -> None:
    with pytest.raises(ValueError, match="no module 'body'; its children are embed, blocks, head"):
        tw.split(Own(), 2, adapter=tw.Chain("embed", "body.*", "head"))


def test_shapes_at_the_cuts_and_where_gradients_flow_are_found_without_memory() -> None:
    model = made("LlamaForCausalLM")
    model.model.embed_tokens.requires_grad_(False)
    model.model.layers[0].requires_grad_(False)
    stages = tw.split(model, 4, [1, 1, 1, 1])
    crossing = [stage.arguments(tokens(5)) for stage in stages]
    assert [tuple(out[0].shape) for _, out in crossing] == [(5, LENGTH, 16)] * 3 + [(5, LENGTH, 61)]
    assert [out[0].requires_grad for _, out in crossing] == [False, True, True, True]
    assert all(tensor.is_meta for args, out in crossing for tensor in (*args, *out))


@pytest.mark.parametrize("name", CLASSIFIERS)
def test_a_row_without_tokens_has_finite_logits(name: str) -> None:
    logits = run(tw.split(made(name).eval(), 2), tokens(2), torch.tensor([4, 0]))
    assert logits.isfinite().all()


def test_an_adapter_in_a_plugin_counts_as_what_it_registers(tmp_path: Path, registry: None) -> None:
    file = tmp_path / "mine.py"
    file.write_text(
        "import thinwire as tw\ntw.register_adapter('mine.Model', tw.Chain('a', 'b'))\n"
    )
    assert plugins.load(file) == []
    assert plugins.list_sources(file) == ["mine.Model"]


@pytest.mark.long
def test_a_stage_may_be_compiled() -> None:
    model = made("LlamaForCausalLM").eval()
    stages = tw.split(model, 4)
    for stage in (stages[0], stages[-1]):
        stage.compile(backend="eager")
    x = tokens(2)
    with torch.no_grad():
        assert torch.allclose(run(stages, x), model(x).logits, atol=1e-6)


def test_a_module_that_stands_in_two_places_is_called_twice() -> None:
    twice, lin = nn.Tanh(), nn.Linear(4, 4)
    plain = nn.Sequential(nn.Linear(4, 4), twice, nn.Linear(4, 4), twice, nn.Linear(4, 2))
    listed = nn.ModuleDict({"blocks": nn.ModuleList([lin] * 3), "head": nn.Linear(4, 2)})
    llama, x = made("LlamaForCausalLM").eval(), torch.randn(3, 4)
    llama.model.layers[3] = llama.model.layers[0]
    with torch.no_grad():
        assert torch.equal(run_plain(tw.split(plain, 2), x), plain(x))
        stages = tw.split(listed, 2, adapter=tw.Chain("blocks.*", "head"))
        assert torch.equal(run_plain(stages, x), listed["head"](lin(lin(lin(x)))))
        whole = llama(tokens(2), use_cache=False).logits
        assert torch.equal(run(tw.split(llama, 3), tokens(2)), whole)


class Residual(nn.Sequential):
    """It looks like a plain sequence."""

    def forward(self, x: Tensor) -> Tensor:
        result: Tensor = x + super().forward(x)
        return result


def test_a_subclass_that_runs_in_another_way_is_another_model() -> None:
    with pytest.raises(ValueError, match="Residual is not a known architecture"):
        tw.split(Residual(nn.Linear(4, 4), nn.Linear(4, 4)), 2)

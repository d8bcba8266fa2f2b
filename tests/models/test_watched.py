"""Models that nobody has described, cut by watching them run."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import Tensor, nn

import thinwire as tw
from tests.models import todays
from tests.models.families import CLASSES, LENGTH, VOCAB, tokens
from thinwire.models import find_adapter

SIZES = {
    "hidden_size": 16,
    "num_hidden_layers": 4,
    "num_attention_heads": 2,
    "intermediate_size": 32,
    "vocab_size": VOCAB,
    "max_position_embeddings": 32,
    "pad_token_id": 0,
    "num_labels": CLASSES,
}
EXPERTS = {"num_local_experts": 4, "num_key_value_heads": 1}
MODELS: dict[str, dict[str, Any]] = {
    "DistilBertForSequenceClassification": {"dim": 16, "n_layers": 4, "n_heads": 2},
    "AlbertForSequenceClassification": {"embedding_size": 8},  # one block, four times
    "LlamaForSequenceClassification": {"num_key_value_heads": 1},  # looks where texts end
    "OPTForCausalLM": {"ffn_dim": 32, "word_embed_proj_dim": 16},  # looks at its mask's values
    "GemmaForCausalLM": {"num_key_value_heads": 1, "head_dim": 8},
    "MixtralForCausalLM": EXPERTS,  # looks at which experts are taken
    "ViTForImageClassification": {"image_size": 32, "patch_size": 8},
}


def made(name: str, **more: Any) -> Any:
    import transformers

    kind = getattr(transformers, name)
    torch.manual_seed(3)
    config = kind.config_class(**SIZES, **MODELS.get(name, {}), **more)
    for key, value in vars(config).items():
        if "drop" in key and isinstance(value, float):
            setattr(config, key, 0.0)
    return kind(config)


def entering(model: Any) -> Tensor:
    return tokens(3) if model.main_input_name == "input_ids" else torch.randn(3, 3, 32, 32)


def run(stages: list[tw.ModelStage], x: Tensor, **more: Any) -> Tensor:
    for stage in stages:
        x = stage(x, **more)
    return x


@pytest.mark.long_except("DistilBertForSequenceClassification", "GemmaForCausalLM")
@pytest.mark.parametrize("name", MODELS)
def test_stages_compute_what_the_model_does(name: str) -> None:
    model = made(name)
    x = entering(model)
    whole = model(x).logits
    whole.square().sum().backward()
    expected = {name: p.grad for name, p in model.named_parameters()}
    model.zero_grad()
    for count in (2, 4):
        stages = tw.split(model, count)
        output = run(stages, x)
        assert torch.equal(output, whole)
        output.square().sum().backward()
        for key, parameter in model.named_parameters():
            torch.testing.assert_close(parameter.grad, expected[key], msg=key)
        model.zero_grad()
        owned = [{*stage.state_dict()} for stage in stages]
        assert set.union(*owned) == {*model.state_dict()}
        if name != "AlbertForSequenceClassification":
            assert sum(map(len, owned)) == len(model.state_dict())


@pytest.mark.long_except("DistilBert*", "Gemma*")
@pytest.mark.parametrize("name", [n for n in MODELS if not n.startswith("ViT")])
def test_padding_counts_nowhere(name: str) -> None:
    model, x, lengths = made(name).eval(), tokens(3), torch.tensor([LENGTH, 5, 2])
    mask = (torch.arange(LENGTH) < lengths[:, None]).long()
    x[mask == 0] = 0
    with torch.no_grad():
        whole = model(x, attention_mask=mask).logits
        assert torch.equal(run(tw.split(model, 3), x, lengths=lengths), whole)


def test_a_text_goes_on_token_by_token() -> None:
    model, x = made("OPTForCausalLM").eval(), tokens(2)
    stages = tw.split(model, 2)
    caches = [stage.new_cache() for stage in stages]
    with torch.no_grad():
        for first, last in ((0, 5), (5, 6), (6, 7), (7, LENGTH)):
            y = x[:, first:last]
            for stage, cache in zip(stages, caches, strict=True):
                y = stage(y, cache=cache)
            torch.testing.assert_close(y, model(x[:, :last]).logits[:, first:])


def test_shapes_are_known_without_memory_and_say_where_gradients_flow() -> None:
    model = made("DistilBertForSequenceClassification")
    model.distilbert.embeddings.requires_grad_(False)
    model.distilbert.transformer.layer[0].requires_grad_(False)
    stages = tw.split(model, 4)
    example = torch.zeros(2, 9, dtype=torch.int64)
    leaving = [stage.arguments(example)[1][0] for stage in stages]
    assert [tuple(x.shape) for x in leaving] == [(2, 9, 16)] * 3 + [(2, CLASSES)]
    assert [x.requires_grad for x in leaving] == [False, True, True, True]


SEQUENCE_TO_SEQUENCE: dict[str, dict[str, Any]] = {
    "T5ForConditionalGeneration": {"d_model": 16, "d_kv": 8, "num_layers": 2, "num_heads": 2},
    "BartForConditionalGeneration": {
        "d_model": 16,
        "encoder_layers": 2,
        "decoder_layers": 2,
        "decoder_start_token_id": 1,
        "encoder_attention_heads": 2,
        "decoder_attention_heads": 2,
    },
}


@pytest.mark.long
@pytest.mark.parametrize("name", SEQUENCE_TO_SEQUENCE)
def test_an_encoder_and_its_decoder_take_two_inputs(name: str) -> None:
    model = made(name, **SEQUENCE_TO_SEQUENCE[name]).eval()
    x, y, lengths = tokens(3), tokens(3, seed=1)[:, :7], torch.tensor([LENGTH, 5, 2])
    mask = (torch.arange(LENGTH) < lengths[:, None]).long()
    whole = model(x, attention_mask=mask, decoder_input_ids=y).logits
    whole.square().sum().backward()
    expected = {name: p.grad for name, p in model.named_parameters()}
    for count in (2, 4):
        model.zero_grad()
        sent: Any = x, y
        for stage in tw.split(model, count):
            sent = stage(*sent, lengths=lengths)
        assert torch.equal(sent, whole)
        sent.square().sum().backward()
        for key, parameter in model.named_parameters():
            torch.testing.assert_close(parameter.grad, expected[key], msg=key)


def test_position_biases_are_not_sent() -> None:
    model = made("T5ForConditionalGeneration", **SEQUENCE_TO_SEQUENCE["T5ForConditionalGeneration"])
    encoder, decoder = tw.split(model, 2, [2, 4])
    ids = torch.zeros(2, 9, dtype=torch.int64), torch.zeros(2, 7, dtype=torch.int64)
    assert [tuple(x.shape) for x in encoder.arguments(*ids)[1]] == [(2, 9, 16), (2, 7)]
    bias = "encoder.block.0.layer.0.SelfAttention.relative_attention_bias.weight"
    assert bias in encoder.tied.keys() & decoder.tied.keys()


class Mine(nn.Module):
    """A model of somebody; ``way`` says what it does between its blocks."""

    def __init__(self, way: str) -> None:
        super().__init__()
        self.way, self.embed = way, nn.Linear(3, 8)
        self.blocks = nn.ModuleList([nn.Linear(8, 8) for _ in range(4)])
        self.scale, self.head = nn.Parameter(torch.tensor(2.0)), nn.Linear(8, 2)

    def forward(self, x: Tensor) -> Tensor:
        y = self.embed(x) * self.scale
        size = y.detach().abs().mean()
        is_large = self.way == "decides" and bool(size > 5)
        for number, block in enumerate(self.blocks):
            if self.way == "skips" and number == 2 and y.mean() > 5:
                continue
            y = block(y).relu()
        if self.way == "remembers":
            y = y * size
        if is_large:
            y = y / 2
        if self.way == "looks back":
            y = y + x.mean()
        logits: Tensor = self.head(y)
        return logits


def test_a_model_of_ones_own_needs_an_example() -> None:
    model, x = Mine("plain"), torch.randn(5, 3)
    with pytest.raises(ValueError, match="give example="):
        tw.split(model, 2)
    stages = tw.split(model, 3, example=x)
    assert torch.equal(run(stages, x), model(x))
    assert [*stages[2].state_dict()][-2:] == ["head.weight", "head.bias"]


class Plain(nn.Module):
    """A model without a list of blocks."""

    def __init__(self) -> None:
        super().__init__()
        self.embed, self.recurrent = nn.Embedding(9, 8), nn.GRU(8, 8, batch_first=True)
        self.mixed = nn.Sequential(nn.Linear(8, 8), nn.ReLU(), nn.LayerNorm(8))
        self.head = nn.Linear(8, 9)

    def forward(self, tokens: Tensor) -> Tensor:
        x = self.embed(tokens)
        logits: Tensor = self.head(x + self.mixed(self.recurrent(x)[0]))
        return logits


def test_a_model_without_lists_is_cut_between_its_modules() -> None:
    model, x = Plain(), torch.randint(9, (4, 6))
    stages = tw.split(model, 2, example=x)
    assert torch.equal(run(stages, x), model(x))
    owned = [{name.partition(".")[0] for name in stage.state_dict()} for stage in stages]
    assert owned[0]
    assert owned[1]
    assert owned[0] | owned[1] == {"embed", "recurrent", "mixed", "head"}


@pytest.mark.parametrize(
    ("way", "why"),
    [("remembers", "too much would have to be sent"), ("decides", "on values after 'embed'")],
)
def test_what_later_stages_would_not_know_is_found(way: str, why: str) -> None:
    with pytest.raises(ValueError, match=f"it has 1 piece, since .*{why}"):
        tw.split(Mine(way), 2, example=torch.randn(5, 3))


def test_an_input_that_later_stages_need_is_sent() -> None:
    model, x = Mine("looks back"), torch.randn(5, 3)
    first, last = tw.split(model, 2, example=x)
    sent = first(x)
    assert torch.equal(sent[1], x)
    assert torch.equal(last(*sent), model(x))


def test_a_way_that_depends_on_values_is_refused_with_the_module() -> None:
    model, x = Mine("skips"), torch.randn(5, 3)
    stages = tw.split(model, 2, [3, 1], example=x)
    assert torch.equal(run(stages, x), model(x))
    with torch.no_grad():
        for part in (model.embed, model.blocks[0], model.blocks[1]):
            part.bias += 99
    with pytest.raises(ValueError, match=r"blocks\.3 is called at another place"):
        run(stages, x)


class Counting(nn.Module):
    """A block with a state of its own: counts its calls, works in place, and has dropout."""

    def __init__(self) -> None:
        super().__init__()
        self.linear, self.dropout = nn.Linear(8, 8), nn.Dropout(0.5)
        self.register_buffer("calls", torch.zeros(()))

    def forward(self, x: Tensor) -> Tensor:
        self.calls += 1
        x += 1
        y: Tensor = self.dropout(self.linear(x)) / self.calls
        return y


def test_blocks_may_count_work_in_place_and_drop_values() -> None:
    torch.manual_seed(0)
    model = Mine("plain")
    model.blocks = nn.ModuleList([Counting() for _ in range(4)])
    x = torch.randn(5, 3)
    stages = tw.split(model, 3, example=x)
    assert all(int(block.calls) == 0 for block in model.blocks)  # looking changes nothing
    torch.manual_seed(1)
    expected = [model(x) for _ in range(2)]
    for block in model.blocks:
        block.calls.zero_()
    torch.manual_seed(1)
    assert all(torch.equal(run(stages, x), output) for output in expected)


def test_cuts_and_shapes_are_found_without_logits() -> None:
    words = 1 << 16
    model = made("GemmaForCausalLM")
    model.resize_token_embeddings(words, mean_resizing=False)
    widths = set()

    class Widths(torch.overrides.TorchFunctionMode):
        def __torch_function__(self, func, types, args=(), kwargs=None):
            output = func(*args, **(kwargs or {}))
            if isinstance(output, Tensor) and output.dim() == 3 and not output.is_meta:
                widths.add(output.shape[2])
            return output

    with Widths():
        _, (logits,) = tw.split(model, 2, "time")[1].arguments(tokens(2))
    assert logits.shape == (2, LENGTH, words)
    assert words not in widths


def test_one_odd_place_among_equal_blocks_is_not_cut() -> None:
    class Skipping(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.blocks = nn.ModuleList(nn.Linear(4, 4) for _ in range(9))

        def forward(self, x: Tensor) -> Tensor:
            for number, block in enumerate(self.blocks):
                x = block(x)
                if number == 2:
                    hidden_from_autograd = x.detach()
                if number == 5:
                    x = x + hidden_from_autograd
            return x

    model, x = Skipping(), torch.randn(3, 4)
    # The cuts before the blocks 4, 5 and 6 would lose the detached tensor.
    pieces = find_adapter(model, x).pieces(model)
    assert pieces > 1
    assert torch.equal(run(tw.split(model, pieces, example=x), x), model(x))


def test_tracing_neither_gives_nor_uses_up_a_warning_about_kernels(caplog) -> None:
    from transformers.utils import logging

    class Warner(nn.Linear):
        def forward(self, x: Tensor) -> Tensor:
            logging.get_logger("kernels_of_a_test").warning_once("the kernel is missing")
            return super().forward(x)

    class Model(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.blocks = nn.ModuleList(Warner(4, 4) for _ in range(2))

        def forward(self, x: Tensor) -> Tensor:
            return self.blocks[1](self.blocks[0](x))

    x = torch.randn(3, 4)
    stages = tw.split(Model(), 2, "time", example=x)
    stages[1].arguments(x)
    assert not caplog.messages
    run(stages, x)
    assert caplog.messages == ["the kernel is missing"]


@pytest.mark.long
def test_the_shapes_for_a_long_context_are_found_without_its_masks():
    """The mask of a sliding window over a million positions would take a terabyte."""
    _, last = tw.split(todays.build("gemma4"), 2)
    (hidden,), (logits,) = last.arguments(torch.empty(2, 2**20, dtype=torch.int64, device="meta"))
    assert (hidden.shape, logits.shape) == ((2, 2**20, 128), (2, 2**20, 512))
    assert hidden.requires_grad

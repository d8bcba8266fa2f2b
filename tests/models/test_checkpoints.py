"""Checkpoints that differ from their model are read as ``from_pretrained`` reads them."""

import pytest
import torch
import transformers
from safetensors.torch import load_file, save_file

import thinwire as tw
from tests.models.families import configured, made, tokens


def mixtral(**changes):
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 4, "vocab_size": 61}
    heads = {"num_attention_heads": 2, "num_key_value_heads": 1, "initializer_range": 0.2}
    torch.manual_seed(5)
    config = transformers.MixtralConfig(**sizes, **heads, num_local_experts=12, **changes)
    return transformers.MixtralForCausalLM(config)


def assert_read_alike(folder):
    x = tokens(2)
    with torch.no_grad():
        expected = transformers.AutoModelForCausalLM.from_pretrained(folder)(x).logits
        for stage in range(2):
            x = tw.load(folder, stage, 2).eval()(x)
    assert torch.equal(x, expected)


def rewrite(folder, change):
    weights = load_file(folder / "model.safetensors")
    change(weights)
    save_file(weights, folder / "model.safetensors", metadata={"format": "pt"})


def test_experts_are_stacked_in_the_order_of_their_numbers(tmp_path):
    mixtral().save_pretrained(tmp_path, max_shard_size="30KB")
    assert_read_alike(tmp_path)


def test_a_missing_expert_is_one_line(tmp_path):
    mixtral().save_pretrained(tmp_path)
    rewrite(tmp_path, lambda w: w.pop("model.layers.0.block_sparse_moe.experts.3.w1.weight"))
    with pytest.raises(ValueError, match="gate_up_proj do not fit together"):
        tw.load(tmp_path, 0, 2)


@pytest.mark.parametrize("stored", ["other values", "the same values", "the head alone"])
def test_a_stored_head_counts_though_the_configuration_ties_it(stored, tmp_path):
    config = configured("LlamaForCausalLM")
    config.tie_word_embeddings = True
    transformers.LlamaForCausalLM(config).save_pretrained(tmp_path)

    def change(weights):
        embedding = weights["model.embed_tokens.weight"]
        weights["lm_head.weight"] = embedding + (stored == "other values") * embedding.flip(0)
        if stored == "the head alone":
            del weights["model.embed_tokens.weight"]

    rewrite(tmp_path, change)
    assert_read_alike(tmp_path)
    assert bool(tw.load(tmp_path, 1, 2).tied) == (stored != "other values")


@pytest.mark.parametrize(
    "rope",
    [
        {"rope_type": "dynamic", "factor": 2.0},
        {
            "rope_type": "longrope",
            "original_max_position_embeddings": 8,
            "short_factor": [1.0] * 4,
            "long_factor": [3.0] * 4,
        },
    ],
    ids=["dynamic", "long"],
)
def test_a_model_whose_rope_follows_the_length_has_shapes_and_logits(rope, tmp_path):
    config = configured("LlamaForCausalLM")
    config.rope_parameters = rope | {"rope_theta": 1e4}
    transformers.LlamaForCausalLM(config).save_pretrained(tmp_path)
    _, (logits,) = tw.load(tmp_path, 1, 2).arguments(tokens(2))
    assert logits.shape == (*tokens(2).shape, config.vocab_size)
    assert_read_alike(tmp_path)


@pytest.mark.long
@pytest.mark.parametrize("model", [mixtral, lambda: made("LlamaForCausalLM")])
def test_an_example_may_be_a_batch_by_keywords(model):
    model, x = model().eval(), tokens(2)
    batch = {"attention_mask": torch.ones_like(x), "labels": x, "input_ids": x}
    first, last = tw.split(model, 2, "time", example=transformers.BatchEncoding(batch))
    assert torch.equal(last(first(x)), model(x).logits)


@pytest.mark.parametrize(
    ("batch", "says"),
    [
        ({"ids": tokens(2)}, "has no tensor 'input_ids'"),
        ({"input_ids": tokens(2), "token_type_ids": tokens(2)}, "take only input_ids"),
    ],
)
def test_an_example_that_stages_cannot_take_is_refused(batch, says):
    with pytest.raises(ValueError, match=says):
        tw.split(made("LlamaForCausalLM"), 2, example=batch)

"""The hyperparameters, tensors and tokens that a GGUF export describes, without llama.cpp."""

from __future__ import annotations

import math
from typing import Any

import pytest
import tokenizers
import torch
import transformers

from tests.app.export.gguf_runs import SPACED
from thinwire.app.config.config import ConfigError
from thinwire.app.tasks.pretrained.chats.template import ChatTemplate

gguf = pytest.importorskip("gguf")

from thinwire.app.export.gguf.architecture import GgufConverter  # noqa: E402
from thinwire.app.export.gguf.families import build_converter  # noqa: E402
from thinwire.app.export.gguf.vocabulary import Vocabulary  # noqa: E402

SIZES = {
    "hidden_size": 32,
    "intermediate_size": 48,
    "num_hidden_layers": 6,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "max_position_embeddings": 512,
    "head_dim": 8,
}
SLIDING, FULL = "sliding_attention", "full_attention"


def described(kind: str, **options: Any) -> GgufConverter:
    return build_converter(transformers.AutoConfig.for_model(kind, **SIZES | options))


def rope(kind: str, **options: Any) -> dict[str, Any]:
    return {"rope_type": kind, "rope_theta": 1e4, **options}


def test_linear_rope_scaling_keeps_its_factor() -> None:
    metadata = described("llama", rope_parameters=rope("linear", factor=4.0)).metadata
    assert metadata["llama.rope.scaling.type"] == "linear"
    assert metadata["llama.rope.scaling.factor"] == 4
    assert metadata["llama.rope.freq_base"] == 1e4


def test_yarn_leaves_out_the_attention_factor_that_llama_cpp_applies_itself() -> None:
    yarn = rope("yarn", factor=4.0, original_max_position_embeddings=128, attention_factor=2.0)
    metadata = described("qwen2", rope_parameters=yarn).metadata
    usual = 0.1 * math.log(4) + 1  # YaRN, equation 22
    assert metadata["qwen2.rope.scaling.attn_factor"] == pytest.approx(2 / usual)
    assert metadata["qwen2.rope.scaling.factor"] == 4
    assert metadata["qwen2.rope.scaling.original_context_length"] == 128


def test_llama_3_divides_only_the_low_frequencies_by_its_factor() -> None:
    scaling = rope("llama3", factor=8.0, low_freq_factor=1.0, high_freq_factor=4.0)
    scaling["original_max_position_embeddings"] = 256
    divisors = described("llama", rope_parameters=scaling).constants["rope_freqs.weight"]
    # The wavelengths are 6, 63, 628 and 6,283 tokens, and the limits are 64 and 256.
    assert divisors.tolist() == pytest.approx([1, 1, 8, 8])


@pytest.mark.parametrize(("window", "context"), [(64, 64), (1024, 512), (None, 512)])
def test_a_sliding_window_that_llama_cpp_lacks_limits_the_context(window, context) -> None:
    model = described("mistral", sliding_window=window)
    assert model.metadata["llama.context_length"] == context
    assert bool(model.notes) == (context < 512)


@pytest.mark.parametrize(("period", "written"), [(6, None), (3, 3)])
def test_gemma_names_the_period_of_its_windows_if_it_is_unusual(period, written) -> None:
    layers = ([SLIDING] * (period - 1) + [FULL]) * (6 // period)
    metadata = described("gemma3_text", layer_types=layers, sliding_window=64).metadata
    assert metadata["gemma3.attention.sliding_window"] == 64
    assert metadata.get("gemma3.attention.sliding_window_pattern") == written


def test_gemma_3_has_a_rope_base_for_each_kind_of_layer() -> None:
    metadata = described("gemma3_text").metadata
    assert metadata["gemma3.rope.freq_base"] == 1e6
    assert metadata["gemma3.rope.freq_base_swa"] == 1e4


def test_gemma_2_keeps_its_caps_and_gets_a_harmless_one_for_none() -> None:
    model = described("gemma2", attn_logit_softcapping=50.0, final_logit_softcapping=None)
    assert model.metadata["gemma2.attn_logit_softcapping"] == 50
    cap = model.metadata["gemma2.final_logit_softcapping"]
    assert cap * math.tanh(100 / cap) == pytest.approx(100)


def test_a_norm_of_gemma_is_written_as_the_factor_that_it_applies() -> None:
    name = "model.layers.1.pre_feedforward_layernorm.weight"
    written = dict(described("gemma2").convert_tensor(name, torch.tensor([0.5, -1.0])))
    assert written["blk.1.ffn_norm.weight"].tolist() == [1.5, 0.0]


def test_the_queries_of_gemma_give_the_scores_of_transformers() -> None:
    model = described("gemma2", query_pre_attn_scalar=32)
    written = dict(model.convert_tensor("model.layers.0.self_attn.q_proj.weight", torch.ones(1)))
    # llama.cpp divides the scores by the root of the head's width.
    assert written["blk.0.attn_q.weight"].item() / 8**0.5 == pytest.approx(32**-0.5)


def test_fused_experts_are_written_as_gates_and_then_up_projections() -> None:
    fused = torch.arange(24.0).view(2, 4, 3)
    written = dict(
        described("mixtral").convert_tensor("model.layers.0.mlp.experts.gate_up_proj", fused)
    )
    assert torch.equal(written["blk.0.ffn_gate_exps.weight"], fused[:, :2])
    assert torch.equal(written["blk.0.ffn_up_exps.weight"], fused[:, 2:])


@pytest.mark.parametrize(
    ("kind", "name", "options"),
    [
        ("mixtral", "llama", {"num_local_experts": 5}),
        ("qwen2_moe", "qwen2moe", {"num_experts": 5}),
        ("qwen3_moe", "qwen3moe", {"num_experts": 5, "norm_topk_prob": True}),
    ],
)
def test_experts_are_counted(kind: str, name: str, options: dict[str, Any]) -> None:
    metadata = described(kind, num_experts_per_tok=3, **options).metadata
    assert metadata[f"{name}.expert_count"] == 5
    assert metadata[f"{name}.expert_used_count"] == 3


def test_smollm3_may_leave_out_rope_in_every_fourth_block() -> None:
    assert described("smollm3", no_rope_layers=[1, 1, 1, 0, 1, 1]).name == "smollm3"


@pytest.mark.parametrize(
    ("kind", "option", "value"),
    [
        ("llama", "hidden_act", "relu"),
        ("qwen2", "head_dim", 16),
        ("qwen2_moe", "norm_topk_prob", True),
        ("smollm3", "no_rope_layers", [1] * 6),
        ("gemma3_text", "use_bidirectional_attention", True),
        ("gemma2", "layer_types", [FULL] + [SLIDING] * 5),
    ],
)
def test_an_option_that_llama_cpp_would_ignore_is_refused(kind, option, value) -> None:
    with pytest.raises(ConfigError, match=option):
        described(kind, **{option: value})


@pytest.mark.parametrize(
    ("kind", "name"),
    [("qwen2", "model.layers.0.mlp.up_proj.bias"), ("gemma2", "lm_head.weight")],
)
def test_a_tensor_that_llama_cpp_would_ignore_is_refused(kind: str, name: str) -> None:
    with pytest.raises(ConfigError, match="can't run"):
        dict(described(kind).convert_tensor(name, torch.ones(2)))


PIECES = ["<unk>", "<s>", "</s>", "<0xFF>", "▁", "a", "b", "ab", "▁a"]


def sentencepiece(
    prepend: str = "always",
    stops: tuple[int, ...] = (),
    template: str | None = None,
    is_adapter: bool = False,
) -> Vocabulary:
    """Describe a tokenizer like Llama 2's, with one added token, for an embedding of 11 rows."""
    letters = "useritn:\n" if template else ""  # The templates write these.
    numbers = {piece: number for number, piece in enumerate([*PIECES, *letters])}
    inner = tokenizers.Tokenizer(tokenizers.models.BPE(numbers, [("▁", "a"), ("a", "b")]))
    inner.pre_tokenizer = tokenizers.pre_tokenizers.Metaspace(prepend_scheme=prepend)
    inner.post_processor = tokenizers.processors.TemplateProcessing(
        "<s> $A", special_tokens=[("<s>", 1)]
    )
    tokenizer = transformers.PreTrainedTokenizerFast(
        tokenizer_object=inner, unk_token="<unk>", bos_token="<s>", eos_token="</s>"
    )
    tokenizer.add_tokens(["<tool>"])
    tokenizer.chat_template = template
    chats = ChatTemplate(tokenizer, False) if template else None
    return Vocabulary(tokenizer, 11, stops, chats, is_adapter)


def test_each_token_of_sentencepiece_has_its_type() -> None:
    types = sentencepiece().metadata["tokenizer.ggml.token_type"]
    names = [gguf.TokenType(number).name for number in types]
    assert names[:4] == ["UNKNOWN", "CONTROL", "CONTROL", "BYTE"]
    assert names[4:] == ["NORMAL"] * 5 + ["USER_DEFINED", "UNUSED"]


def test_an_earlier_merge_has_a_higher_score() -> None:
    scores = dict(zip(PIECES, sentencepiece().metadata["tokenizer.ggml.scores"], strict=False))
    assert scores["▁a"] > scores["ab"] > scores["a"]


@pytest.mark.parametrize(
    ("prepend", "has_prefix", "notes"),
    [("always", True, 0), ("first", True, 1), ("never", False, 0)],
)
def test_a_space_precedes_a_text_if_the_tokenizer_adds_one(prepend, has_prefix, notes) -> None:
    vocabulary = sentencepiece(prepend)
    assert vocabulary.metadata["tokenizer.ggml.add_space_prefix"] is has_prefix
    assert len(vocabulary.notes) == notes


@pytest.mark.parametrize(
    ("prepend", "template", "has_prefix", "differs"),
    [
        ("first", "marks", False, False),
        ("first", "spaces", False, False),
        ("first", "text", True, False),
        ("first", "text and marks", False, True),
        ("always", "marks", True, False),
        ("always", "spaces", False, False),
        ("always", "text and marks", True, False),
        ("never", "marks", False, False),
    ],
)
def test_the_chat_decides_on_spaces(prepend, template, has_prefix, differs) -> None:
    vocabulary = sentencepiece(prepend, template=SPACED[template])
    notes = " ".join(vocabulary.notes)
    assert vocabulary.metadata["tokenizer.ggml.add_space_prefix"] is has_prefix
    assert ("tokens of a chat differ" in notes) == differs
    assert ("plain prompt" in notes) == (prepend != "never" and not has_prefix)


def test_an_adapter_names_the_option_that_its_base_needs() -> None:
    (note,) = sentencepiece("first", template=SPACED["marks"], is_adapter=True).notes
    assert "--override-kv tokenizer.ggml.add_space_prefix=bool:false" in note


def test_stop_tokens_of_the_embedding_follow_eos_once_each() -> None:
    vocabulary = sentencepiece(stops=(9, 2, 11))
    assert vocabulary.stops == ["</s>", "<tool>"]
    assert vocabulary.metadata["tokenizer.ggml.eot_token_id"] == 9


def test_bos_precedes_a_prompt_if_the_tokenizer_adds_it() -> None:
    assert sentencepiece().bos == "<s>"

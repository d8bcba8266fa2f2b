"""Registers the adapters of the architectures that can be split out of the box."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn

from thinwire.models.adapter import Adapter, Chain, Step, Transformer
from thinwire.models.registry import register_adapter
from thinwire.utils._torch_internals import get_children

# Causal language models, by the name of their base model.

_DECODER = Transformer(
    "model.layers", first=("model.embed_tokens",), last=("model.norm", "lm_head")
)
for _name in ("Llama", "Mistral", "Qwen2", "Qwen3", "Qwen3Moe", "SmolLM3", "Phi3", "Olmo2"):
    register_adapter(f"transformers.{_name}ForCausalLM", _DECODER)

register_adapter(
    "transformers.GPT2LMHeadModel",
    Transformer(
        "transformer.h",
        first=("transformer.wte", "transformer.drop"),
        added=("transformer.wpe",),
        last=("transformer.ln_f", "lm_head"),
    ),
)


def _make_neox_adapter(model: nn.Module) -> Adapter:
    head = "lm_head" if hasattr(model, "lm_head") else "embed_out"  # in older transformers
    return Transformer(
        "gpt_neox.layers",
        first=("gpt_neox.embed_in", "gpt_neox.emb_dropout"),
        last=("gpt_neox.final_layer_norm", head),
    )


register_adapter("transformers.GPTNeoXForCausalLM", _make_neox_adapter)

# Encoders that classify a sequence.

register_adapter(
    "transformers.BertForSequenceClassification",
    Transformer(
        "bert.encoder.layer",
        first=("bert.embeddings",),
        last=("bert.pooler", "dropout", "classifier"),
    ),
)
for _name in ("Roberta", "XLMRoberta"):
    register_adapter(
        f"transformers.{_name}ForSequenceClassification",
        Transformer("roberta.encoder.layer", first=("roberta.embeddings",), last=("classifier",)),
    )
register_adapter(
    "transformers.DebertaV2ForSequenceClassification",
    Transformer(
        "deberta.encoder.layer",
        first=("deberta.embeddings",),
        last=("pooler", "dropout", "classifier"),
        once=("deberta.encoder.conv",),
        masked=True,
    ),
)

# Images.

# A module that occurs twice is called twice.
register_adapter(nn.Sequential, lambda model: Chain(*get_children(model)))

_STAGES = "layer1.*", "layer2.*", "layer3.*", "layer4.*"
register_adapter(
    "torchvision.ResNet",
    Chain("conv1", "bn1", "relu", "maxpool", *_STAGES, "avgpool", nn.Flatten(), "fc"),
)
register_adapter(
    "timm.ResNet",
    Chain(
        "conv1",
        "bn1",
        "act1",
        "maxpool",
        *_STAGES,
        Step(lambda model, x: model.forward_head(x), ("global_pool", "fc")),
    ),
)


def _embed_vit(model: Any, x: Tensor) -> Tensor:
    """Run the layers of torchvision's vision transformer that precede its first block."""
    x = model._process_input(x)  # noqa: SLF001
    x = torch.cat([model.class_token.expand(len(x), -1, -1), x], dim=1)
    embedded: Tensor = model.encoder.dropout(x + model.encoder.pos_embedding)
    return embedded


register_adapter(
    "torchvision.VisionTransformer",
    Chain(
        Step(
            _embed_vit,
            ("conv_proj", "class_token", "encoder.pos_embedding", "encoder.dropout"),
        ),
        "encoder.layers.*",
        "encoder.ln",
        Step(lambda model, x: model.heads(x[:, 0]), ("heads",)),
    ),
)


def _embed_timm(model: Any, x: Tensor) -> Tensor:
    """Run the layers of timm's vision transformer that precede its first block."""
    embedded: Tensor = model.norm_pre(model.patch_drop(model._pos_embed(model.patch_embed(x))))  # noqa: SLF001
    return embedded


register_adapter(
    "timm.VisionTransformer",
    Chain(
        Step(
            _embed_timm,
            (
                "patch_embed",
                "cls_token",
                "reg_token",
                "pos_embed",
                "pos_drop",
                "patch_drop",
                "norm_pre",
            ),
        ),
        "blocks.*",
        "norm",
        Step(lambda model, x: model.forward_head(x), ("attn_pool", "fc_norm", "head_drop", "head")),
    ),
)
